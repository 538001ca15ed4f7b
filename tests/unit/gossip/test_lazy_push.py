"""Large messages are forwarded as their ids (G42)."""

from dataclasses import replace
from typing import Any

import pytest

from luxrelay.bus import VerdictKind
from luxrelay.gossip import GossipParams, ScoreParams
from luxrelay.gossip.score_params import TopicScoreParams

Kit = Any
LARGE = bytes(GossipParams().lazy_push_size_min)
V12 = "/meshsub/1.2.0"


def desk_of(kit: Kit, params: GossipParams | None = None) -> tuple[Any, str, list[bytes]]:
    """Return a router, its topic and three mesh peers; the last one says nothing of lazy push."""
    desk = kit.Desk(params)
    desk.router.subscribe(topic := kit.topic_of(1), desk.now)
    peers = desk.peers(3, topic, protocol=V12)
    for peer in peers[:2]:
        desk.router.peer_takes_lazy_push(peer)
    return desk, topic, peers


def lazily(kit: Kit, topic: str, data: bytes) -> bytes:
    """Return the frame that forwards a message as its id."""
    return kit.frame(idontwant=[[kit.id_of(data)]], ihave=[(topic, [kit.id_of(data)])])


def pushed_later(desk: Any, data: bytes) -> list[bytes]:
    """Return who is sent a message by the heartbeats for which it is kept."""
    beats = [desk.heartbeat() for _ in range(desk.params.history_length + 1)]
    return [peer for beat in beats for peer in beat.receivers(data)]


def test_a_large_message_goes_as_its_id_to_who_takes_it_so(kit: Kit) -> None:
    """A peer without it is sent the message; so is everybody a small one, and our own."""
    desk, topic, (source, new, old) = desk_of(kit)
    large, small = kit.envelope(topic, 1, blob=LARGE), kit.envelope(topic, 2, blob=LARGE[:4000])

    sent = desk.accept(source, topic, large)

    assert sent.receivers(large) == {old}
    assert len(sent.frames[new]) == 1
    assert sent.rpc(new).ihave == [(topic, [kit.id_of(large)])]
    assert sent.rpc(new).idontwant == [kit.id_of(large)]
    assert desk.accept(source, topic, small).receivers(small) == {new, old}
    desk.router.publish(topic, own := kit.envelope(topic, 3, blob=LARGE), desk.now)
    assert desk.drain().receivers(own) == {source, new, old}


@pytest.mark.parametrize("answer", ["iwant", "idontwant", ""])
def test_who_neither_asks_nor_declines_is_sent_it_after_all(kit: Kit, answer: str) -> None:
    """A forged copy in validation there, or a full table, keeps no message away."""
    desk, topic, (source, new, _) = desk_of(kit)
    data = kit.envelope(topic, blob=LARGE)
    desk.accept(source, topic, data)

    said = desk.receive(new, kit.frame(**{answer: [[kit.id_of(data)]]} if answer else {}))

    assert said.receivers(data) == ({new} if answer == "iwant" else set())
    assert pushed_later(desk, data) == ([] if answer else [new])
    assert desk.router.stats().lazy_push_overdue == (not answer)
    assert not desk.router._peers.get(new).lazy_pushed


def test_nothing_overdue_goes_to_a_peer_that_left_the_mesh(kit: Kit) -> None:
    """A peer whose link is slow prunes us in that time, and would get what it left for."""
    desk, topic, (source, new, _) = desk_of(kit)
    desk.accept(source, topic, data := kit.envelope(topic, blob=LARGE))
    desk.receive(new, kit.frame(prune=[(topic, 10)]))

    assert pushed_later(desk, data) == []


def test_one_is_asked_and_the_others_are_told_when_it_has_come(kit: Kit) -> None:
    """Else they would send their copies after all."""
    desk, topic, (first, second, _) = desk_of(kit)
    data = kit.envelope(topic, blob=LARGE)

    assert desk.receive(first, lazily(kit, topic, data)).rpc(first).iwant == [kit.id_of(data)]
    assert desk.receive(second, lazily(kit, topic, data)).frames == {}
    (validate,) = desk.message(first, topic, data).validate
    told = desk.verdict(validate, VerdictKind.ACCEPT).rpc(second)

    assert (told.idontwant, told.ihave, told.messages) == ([kit.id_of(data)], [], [])


def test_a_second_message_of_a_slot_is_pushed(kit: Kit) -> None:
    """Its id would be passed over by whoever has the first one (G1)."""
    desk, topic, (source, new, old) = desk_of(kit)
    desk.accept(source, topic, kit.envelope(topic, blob=LARGE))
    twin = kit.envelope(topic, salt=5, blob=LARGE)

    assert desk.accept(source, topic, twin).receivers(twin) == {new, old}


def test_lazy_pushes_are_bounded_by_the_cap_on_declined_ids(kit: Kit) -> None:
    """They come one a frame, far more than frames with IHAVE may (20-36)."""
    desk, topic, (peer, *_) = desk_of(kit, replace(GossipParams(), idontwant_ids_max=30))
    messages = [kit.envelope(topic, seq) for seq in range(1, 41)]

    asked = [desk.receive(peer, lazily(kit, topic, data)).rpc(peer).iwant for data in messages]

    assert [len(each) for each in asked] == [1] * 30 + [0] * 10
    assert desk.router.stats().control_floods == 1


def test_we_decline_no_more_than_a_peer_hears(kit: Kit) -> None:
    """Beyond half of its cap messages are pushed, and not declined: we would be a flood there."""
    desk, topic, (source, new, old) = desk_of(kit, replace(GossipParams(), idontwant_ids_max=10))
    messages = [kit.envelope(topic, seq, blob=LARGE) for seq in range(1, 10)]

    sent = [desk.accept(source, topic, data) for data in messages[:8]]

    assert [len(each.rpc(new).messages) for each in sent] == [0] * 5 + [1] * 3
    for peer in (new, old):
        assert [len(each.rpc(peer).idontwant) for each in sent] == [1] * 5 + [0] * 3
    desk.heartbeat()
    assert desk.accept(source, topic, messages[8]).receivers(messages[8]) == {old}


def test_who_scores_mesh_deliveries_takes_no_lazy_push(kit: Kit) -> None:
    """Honest mesh peers would deliver nothing there (P3)."""
    assert kit.Desk().router.takes_lazy_push
    scores = ScoreParams(namespace=TopicScoreParams(mesh_deliveries_weight=0.5))
    assert not kit.Desk(scores=scores).router.takes_lazy_push
