"""Batches in the router: one validation and one frame, with ids, scores and limits by message."""

import random
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from luxrelay.bus import NamespaceId, VerdictKind
from luxrelay.errors import GossipArgumentError
from luxrelay.gossip import (
    GossipParams,
    HeaderAnnouncement,
    MessageType,
    PeerId,
    RelayMessage,
    topic_for_namespace,
)
from luxrelay.gossip.announcements import decode_header_with_blob, header_envelope, parent_named
from luxrelay.gossip.batch import ENTRIES_MAX, Entry, HeaderBatch, is_batch, sign_batch, split
from luxrelay.gossip.envelope import header_message_id
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.gossip.resign import EnvelopeSigner
from luxrelay.gossip.topics import TopicKind, global_topic
from luxrelay.testing.messages import signing_key

if TYPE_CHECKING:
    from tests.unit.gossip.conftest import Drained, Kit

ACCEPT, IGNORE, REJECT = VerdictKind.ACCEPT, VerdictKind.IGNORE, VerdictKind.REJECT
OWN, ORIGIN, OTHER = (signing_key(number=number) for number in (1, 2, 3))
OWN_ID = peer_id_of(OWN.public_field[1:])
PARENT = NamespaceId(b"\x07" * 20)
TOPIC = topic_for_namespace("testnet", PARENT)
HEADERS = global_topic("testnet", TopicKind.HEADERS_GLOBAL)
OWN_MS = 5_000


def entries(*seqs: int, blob: bytes = b"blob") -> list[Entry]:
    """Return entries of one lane, with bytes where a header has its namespace and sequence."""
    return [(b"\x01\x00" + b"\x22" * 20 + seq.to_bytes(8) + bytes(180), blob) for seq in seqs]


def ids(of: list[Entry]) -> list[bytes]:
    """Return the message id of each entry."""
    return [header_message_id(header) for header, _ in of]


def batch(of: list[Entry], stamp_ms: int = 1) -> bytes:
    """Return another relay's batch."""
    return sign_batch(TOPIC, PARENT, of, ORIGIN, stamp_ms)


def single(entry: Entry) -> bytes:
    """Return a third relay's single envelope of an entry."""
    return header_envelope(TOPIC, HeaderAnnouncement.signed(entry[0], OTHER, 2), entry[1]).encode()


class Relay:
    """A router that takes batches, with two mesh peers that do as well and two that do not."""

    def __init__(self, kit: Kit, params: GossipParams | None = None) -> None:
        self.kit = kit
        self.desk = kit.Desk(params, signer=EnvelopeSigner(OWN, lambda: OWN_MS))
        self.router = self.desk.router
        self.router.subscribe(TOPIC, self.desk.now)
        peers = self.desk.peers(4, TOPIC, protocol="/meshsub/1.2.0")
        self.sender, self.new, self.old, self.older = peers
        for peer in (self.sender, self.new):
            self.router.peer_takes_batches(peer)
        assert set(self.router.mesh_peers(TOPIC)) == set(peers)

    def judge(self, data: bytes, *kinds: VerdictKind) -> Drained:
        """Receive a batch and give the verdicts; ACCEPT for all without any."""
        (item,) = self.desk.message(self.sender, TOPIC, data).validate
        self.router.validated_each(item.token, kinds or [ACCEPT] * item.count, self.desk.now)
        return self.desk.drain()

    def signatures(self) -> int:
        """Return how many the router has made."""
        return self.router.stats().resigned


def envelopes(sent: Drained, peer: PeerId) -> list[bytes]:
    """Return the envelopes that a peer is sent."""
    return [data for _, data in sent.rpc(peer).messages]


def own_batch(sent: Drained, peer: PeerId) -> list[Entry]:
    """Return the entries of the one envelope for a peer, which must be a batch that we signed."""
    (data,) = envelopes(sent, peer)
    envelope = RelayMessage.decode(data)
    found = HeaderBatch.decode(envelope.payload)
    assert (found.source, found.timestamp_ms) == (OWN_ID, OWN_MS)
    assert envelope.verify(OWN_ID)
    return list(found.entries)


def singles(sent: Drained, peer: PeerId) -> list[Entry]:
    """Return what a peer is sent, which must be LP-6420's envelopes with us as their source."""
    found = []
    for data in envelopes(sent, peer):
        envelope = RelayMessage.decode(data)
        assert envelope.type is MessageType.HEADER_WITH_BLOB
        announcement, blob = decode_header_with_blob(envelope.payload)
        assert announcement == HeaderAnnouncement.signed(announcement.header_bytes, OWN, OWN_MS)
        found.append((announcement.header_bytes, blob))
    return found


def test_an_accepted_batch_goes_on_unchanged_and_unsigned(kit: Kit) -> None:
    """Among relays that take batches nobody but the origin signs."""
    relay, sent = Relay(kit), entries(*range(1, 65))
    for peer in (relay.old, relay.older):
        relay.router.peer_takes_batches(peer)

    out = relay.judge(batch(sent))

    assert out.receivers(batch(sent)) == {relay.new, relay.old, relay.older}
    assert relay.signatures() == 0
    assert [each.message_id for each in out.deliver] == ids(sent)
    stats = relay.router.stats()
    assert (stats.batches, stats.received, stats.accepted, stats.forwarded) == (1, 64, 64, 3 * 64)
    assert (stats.peers[relay.sender].accepted, stats.pending) == (64, 0)


def test_older_peers_get_single_envelopes_that_are_signed_once_and_after_validation(
    kit: Kit,
) -> None:
    """However many they are and however often they ask."""
    relay, sent = Relay(kit), entries(1, 2, 3)
    waiting = relay.desk.message(relay.sender, TOPIC, batch(sent))
    assert not relay.desk.receive(relay.old, kit.frame(iwant=[ids(sent)])).frames
    assert (waiting.frames, relay.signatures()) == ({}, 0)

    out = relay.desk.verdict(waiting.validate[0], ACCEPT)

    assert singles(out, relay.old) == singles(out, relay.older) == sent
    assert envelopes(out, relay.new) == [batch(sent)]
    assert singles(relay.desk.receive(relay.old, kit.frame(iwant=[ids(sent)])), relay.old) == sent
    assert relay.signatures() == 3


@pytest.mark.parametrize("kind", [REJECT, IGNORE])
def test_a_bad_message_costs_neither_the_good_ones_nor_the_forwarder(
    kit: Kit, kind: VerdictKind
) -> None:
    """The good ones go on under our signature; no peer sees the bad one, so none blames us."""
    relay, sent = Relay(kit), entries(1, 2, 3, 4)
    good = [sent[0], sent[2], sent[3]]

    out = relay.judge(batch(sent), ACCEPT, kind, ACCEPT, ACCEPT)

    assert own_batch(out, relay.new) == singles(out, relay.old) == good
    assert [each.message_id for each in out.deliver] == ids(good)
    assert not relay.desk.receive(relay.new, kit.frame(iwant=[ids(sent[1:2])])).frames
    peer = relay.router.stats().peers[relay.sender]
    assert (peer.accepted, peer.rejected, peer.ignored) == (3, kind is REJECT, kind is IGNORE)


def test_everyone_who_sent_a_batch_answers_for_each_bad_message(kit: Kit) -> None:
    """Whether its copy came during the validation or after it; the bytes are judged once."""
    relay, data = Relay(kit), batch(entries(1, 2, 3))
    (item,) = relay.desk.message(relay.sender, TOPIC, data).validate
    assert not relay.desk.message(relay.new, TOPIC, data).validate
    relay.router.validated_each(item.token, [REJECT, ACCEPT, REJECT], relay.desk.now)
    assert relay.new not in relay.desk.drain().frames

    assert not relay.desk.message(relay.old, TOPIC, data).validate

    peers = relay.router.stats().peers
    assert [peers[each].rejected for each in (relay.sender, relay.new, relay.old)] == [2, 2, 2]
    assert peers[relay.older].rejected == 0


def test_a_forged_batch_does_not_keep_its_genuine_messages_out(kit: Kit) -> None:
    """What failed is remembered together with the envelope that it came in."""
    relay, sent = Relay(kit), entries(1, 2)
    relay.judge(batch(sent)[:-1] + b"?", REJECT, REJECT)

    (item,) = relay.desk.message(relay.new, TOPIC, batch(sent)).validate

    assert item.count == 2
    assert relay.router.stats().peers[relay.new].rejected == 0


def test_old_messages_do_not_ride_on_a_new_one(kit: Kit) -> None:
    """Known and repeated entries are neither validated nor forwarded again."""
    relay = Relay(kit)
    relay.judge(batch(entries(1, 2, 3)))

    out = relay.judge(batch(entries(1, 2, 4, 3, 4, 5)), ACCEPT, ACCEPT)

    assert own_batch(out, relay.new) == entries(4, 5)
    assert relay.router.stats().duplicates == 4


def test_a_message_is_a_duplicate_in_whatever_envelope_it_comes_again(kit: Kit) -> None:
    """Signed by another relay, alone or in a batch; other content for its slot is validated."""
    relay, (first, second, third) = Relay(kit), entries(1, 2, 3)
    relay.judge(batch([first, second]))
    relay.desk.accept(relay.old, TOPIC, single(third))

    for data in (single(first), batch([second, third], stamp_ms=9)):
        assert not relay.desk.message(relay.new, TOPIC, data).validate
    assert relay.router.stats().peers[relay.new].duplicates == 3
    for data in (single((first[0], b"other")), batch([(third[0], b"other")])):
        assert relay.desk.message(relay.new, TOPIC, data).validate


def test_ids_are_announced_and_served_one_by_one(kit: Kit) -> None:
    """An answer to IWANT is one new batch, and each message may be asked for three times."""
    relay, sent = Relay(kit), entries(1, 2, 3, 4)
    far = kit.peer_id(9)
    relay.router.peer_connected(far, "/meshsub/1.2.0", False, relay.desk.now)
    relay.router.peer_takes_batches(far)
    relay.desk.receive(far, kit.frame(subscribe=[TOPIC]))
    relay.judge(batch(sent))
    assert relay.desk.heartbeat().rpc(far).ihave == [(TOPIC, ids(sent))]
    before, request = relay.signatures(), kit.frame(iwant=[ids(sent[1:3])])

    for _ in range(3):
        assert own_batch(relay.desk.receive(far, request), far) == sent[1:3]

    assert not relay.desk.receive(far, request).frames
    assert relay.signatures() == before + 3


def test_a_batch_keeps_the_promise_of_each_id(kit: Kit) -> None:
    """And who announced a message, before or during its validation, is not sent it."""
    relay, sent = Relay(kit), entries(1, 2, 3)
    assert relay.desk.receive(relay.sender, kit.frame(ihave=[(TOPIC, ids(sent))])).frames
    relay.desk.receive(relay.old, kit.frame(ihave=[(TOPIC, ids(sent[:1]))]))
    (item,) = relay.desk.message(relay.sender, TOPIC, batch(sent)).validate
    assert not relay.desk.receive(relay.old, kit.frame(ihave=[(TOPIC, ids(sent[2:]))])).frames
    relay.desk.receive(relay.new, kit.frame(idontwant=[ids(sent)]))

    out = relay.desk.verdict(item, ACCEPT)

    assert singles(out, relay.old) == sent[1:2]
    assert not envelopes(out, relay.new)
    assert relay.router.stats().wanted == 0


def test_the_limit_on_validations_counts_messages(kit: Kit) -> None:
    """What is over it is ignored without blame, and the places are free after a timeout."""
    relay = Relay(kit, GossipParams(pending_peer_max=5))
    (first,) = relay.desk.message(relay.sender, TOPIC, batch(entries(1, 2, 3))).validate
    (second,) = relay.desk.message(relay.sender, TOPIC, batch(entries(4, 5, 6, 7))).validate
    stats = relay.router.stats()
    assert (first.count, second.count, stats.pending, stats.busy) == (3, 2, 5, 2)

    assert own_batch(relay.desk.verdict(second, ACCEPT), relay.new) == entries(4, 5)
    relay.desk.beat(relay.desk.params.validation_timeout_s + 1)

    stats = relay.router.stats()
    assert (stats.pending, stats.ignored, stats.rejected) == (0, 3, 0)


def test_a_batch_is_charged_to_the_quota_of_its_topic(kit: Kit) -> None:
    """Three seconds' worth pass at once; the next batch is ignored."""
    relay = Relay(kit, GossipParams(topic_bytes_per_s=1_000))
    relay.judge(batch(entries(*range(1, 17))))

    assert not relay.desk.message(relay.sender, TOPIC, batch(entries(17, 18))).validate
    assert relay.router.stats().throttled == 2


def test_an_unmetered_peer_neither_meets_the_quota_nor_uses_it_up(kit: Kit) -> None:
    """In batches and in single envelopes; other peers keep the quota."""
    relay = Relay(kit, GossipParams(topic_bytes_per_s=100))
    relay.router.peer_is_unmetered(relay.sender)
    first, second, third, fourth = map(single, entries(11, 12, 13, 14))
    relay.judge(batch(entries(1, 2, 3)))
    relay.desk.accept(relay.sender, TOPIC, first)

    relay.desk.accept(relay.new, TOPIC, second)

    assert not relay.desk.message(relay.new, TOPIC, third).validate
    assert relay.desk.accept(relay.sender, TOPIC, fourth).deliver
    assert relay.judge(batch(entries(4, 5))).deliver


def test_the_limit_on_a_frame_counts_messages(kit: Kit) -> None:
    """Batches do not multiply what one frame may cost."""
    relay = Relay(kit, GossipParams(messages_max=5))
    frame = kit.frame(messages=[(TOPIC, batch(entries(n, n + 1, n + 2))) for n in (1, 4)])

    assert not relay.desk.receive(relay.sender, frame).validate
    assert relay.router.stats().malformed == 1


@pytest.mark.parametrize(
    "bad", [(b"short", b""), entries(9, blob=bytes(8_000))[0]], ids=["short", "long"]
)
def test_an_entry_of_the_wrong_size_is_malformed_alone(kit: Kit, bad: Entry) -> None:
    """The others are validated and go on."""
    relay = Relay(kit)

    out = relay.judge(batch([*entries(1), bad, *entries(2)]))

    assert own_batch(out, relay.new) == entries(1, 2)
    assert relay.router.stats().peers[relay.sender].malformed == 1


@pytest.mark.parametrize(
    ("topic", "data"),
    [
        (TOPIC, sign_batch(TOPIC, NamespaceId(bytes(20)), entries(1), ORIGIN, 1)),
        (TOPIC, sign_batch(HEADERS, PARENT, entries(1), ORIGIN, 1)),
        (HEADERS, sign_batch(HEADERS, PARENT, entries(1), ORIGIN, 1)),
    ],
    ids=["another namespace", "another topic", "blobs among all headers"],
)
def test_a_batch_that_does_not_belong_on_its_topic(kit: Kit, topic: str, data: bytes) -> None:
    """It is malformed from a peer, and an error from us."""
    relay = Relay(kit)
    relay.router.subscribe(HEADERS, relay.desk.now)

    assert not relay.desk.message(relay.sender, topic, data).validate
    assert relay.router.stats().malformed == 1
    with pytest.raises(GossipArgumentError):
        relay.router.publish(topic, data, relay.desk.now)


def test_a_router_without_a_signer_takes_no_batch(kit: Kit) -> None:
    """It does not ask for them in its hello, so a peer that sends one is to blame."""
    desk = kit.Desk()
    desk.router.subscribe(TOPIC, desk.now)
    (peer,) = desk.peers(1, TOPIC)

    assert not desk.router.takes_batches
    assert not desk.message(peer, TOPIC, batch(entries(1, 2))).validate
    assert desk.router.stats().peers[peer].rejected == 1


def test_a_published_batch_reaches_every_peer_in_its_form_and_is_echoed(kit: Kit) -> None:
    """A peer shows that it has a message also when a third relay has signed for it."""
    relay, sent = Relay(kit), entries(1, 2, 3)
    data = sign_batch(TOPIC, PARENT, sent, OWN, OWN_MS)

    assert relay.router.publish(TOPIC, data, relay.desk.now) == 4

    out = relay.desk.drain()
    assert out.receivers(data) == {relay.sender, relay.new}
    assert singles(out, relay.old) == sent
    assert relay.router.publish(TOPIC, data, relay.desk.now) == 0
    for peer, copy, shown in ((relay.new, data, sent), (relay.old, single(sent[1]), sent[1:2])):
        (echo,) = relay.desk.message(peer, TOPIC, copy).echo
        assert (echo.peer, list(echo.message_ids)) == (peer, ids(shown))


def test_followers_of_all_headers_get_those_of_a_batch_without_blobs(kit: Kit) -> None:
    """A peer without batches that follows both topics gets both copies, signed once."""
    relay, sent = Relay(kit), entries(1, 2, 3)
    far = kit.peer_id(9)
    relay.router.peer_connected(far, "/meshsub/1.2.0", False, relay.desk.now)
    relay.router.peer_takes_batches(far)
    relay.router.peer_passes_on(relay.new)
    relay.router.subscribe(HEADERS, relay.desk.now)
    for peer in (far, relay.new, relay.old):
        relay.desk.receive(peer, kit.frame(subscribe=[HEADERS], graft=[HEADERS]))

    out = relay.judge(batch(sent))

    assert own_batch(out, far) == entries(1, 2, 3, blob=b"")
    assert envelopes(out, relay.new) == [batch(sent)]
    copies = [
        RelayMessage.decode(data) for on, data in out.rpc(relay.old).messages if on == HEADERS
    ]
    assert [(each.type, parent_named(each)) for each in copies] == [
        (MessageType.HEADER, PARENT)
    ] * 3
    assert relay.signatures() == 3 + 1


@pytest.mark.parametrize("blob_len", [0, 100, 6_000])
def test_any_run_of_entries_is_split_into_batches_that_fit_a_frame(blob_len: int) -> None:
    """In order, and with none left out."""
    sent = entries(*range(600), blob=bytes(blob_len))

    runs = list(split(sent, lambda entry: entry))

    assert [entry for run in runs for entry in run] == sent
    assert all(len(run) <= ENTRIES_MAX and len(batch(run)) < 63 * 1024 for run in runs)


@pytest.mark.parametrize("seed", range(4))
def test_damaged_batches_with_any_verdicts_leave_nothing_behind(kit: Kit, seed: int) -> None:
    """Nothing is raised, only accepted entries are sent, and every validation ends."""
    rng, relay = random.Random(seed), Relay(kit, replace(GossipParams(), pending_peer_max=8))
    desk, accepted = relay.desk, set[Entry]()
    for number in range(10, 160):
        peer = kit.peer_id(number)
        relay.router.peer_connected(peer, "/meshsub/1.2.0", False, desk.now)
        data = bytearray(batch(entries(*(rng.randrange(300) for _ in range(rng.randint(1, 12))))))
        for _ in range(rng.randrange(3)):
            data[rng.randrange(2, rng.choice((160, len(data))))] = rng.randrange(256)
        for item in desk.message(peer, TOPIC, bytes(data)).validate:
            assert item.batch is not None
            kinds = rng.choices([ACCEPT, IGNORE, REJECT], [6, 1, 1], k=item.count)
            accepted |= {e for e, k in zip(item.batch.entries, kinds, strict=True) if k is ACCEPT}
            relay.router.validated_each(item.token, kinds, desk.now)
        out = desk.drain()
        assert accepted.issuperset(singles(out, relay.old))
        for sent in filter(is_batch, envelopes(out, relay.new)):
            assert accepted.issuperset(
                HeaderBatch.decode(RelayMessage.decode(sent).payload).entries
            )
        relay.router.peer_disconnected(peer, desk.now)
    stats = relay.router.stats()
    assert stats.accepted
    assert stats.malformed
    assert stats.pending == 0
