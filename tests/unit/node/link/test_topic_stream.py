"""The frames of the topic stream, and what waits for a peer."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from luxrelay._relay.batch import Batch
from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.bus import constants as c
from luxrelay.bus._patterns import TopicPattern
from luxrelay.client import LaneSigner
from luxrelay.errors import FrameError
from luxrelay.node._link import backlog, wire
from luxrelay.node._link.backlog import PeerBacklog, WorkKind
from luxrelay.sync import WireMessage

NOW, PEER = 1_700_000_000_000, b"peer"


class Waiting:
    """A backlog whose first comparison is over."""

    def __init__(self):
        self.names = {topic_namespace(each): each for each in ("/fleet/1", "/other")}
        self.woken = []
        self.backlog = PeerBacklog(
            [TopicPattern.parse("/fleet/*")],
            lambda topic: self.names.get(topic, ""),
            self.woken.append,
            unnamed_max=2,
        )
        assert self.backlog.take_comparison(0) == (0, 0)

    def add(self, name, count=1, *, own=True, source=b"", now=0):
        parent, batch = topic_namespace(name), Batch()
        signer = LaneSigner(SigningKey.generate(), parent)
        for number in range(count):
            header = MsgHeader.decode(signer.sign(b"on", NOW + number).header)
            batch.add(header, parent, b"on", source=source)
        self.backlog.add(batch, PEER, lambda _: own, now)


def test_only_what_the_peer_subscribes_to_and_has_not_sent_is_queued():
    waiting = Waiting()
    waiting.add("/other")
    waiting.woken.clear()
    waiting.add("/fleet/1", own=False, source=PEER)
    assert (len(waiting.backlog), waiting.woken) == (0, [])
    waiting.add("/fleet/1", 2, own=False)
    assert waiting.backlog.take_relayed(0) == ([], backlog.OFFER_DELAY_S)
    entries, due = waiting.backlog.take_relayed(1)
    assert ([each.seq for each in entries], due, waiting.woken) == (
        [1, 2],
        math.inf,
        [WorkKind.OFFER],
    )


def test_the_name_of_a_topic_outside_the_patterns_is_repeated_while_messages_come():
    waiting, repeated = Waiting(), []
    for now in (0, 1, backlog.REPEAT_NAME_S):
        waiting.add("/other", now=now), waiting.add("/fleet/1", now=now)
        repeated.append(waiting.backlog.take_names())
    assert repeated == [["/other"], [], ["/other"]]


def test_names_do_not_pile_up_for_a_peer_that_takes_none(monkeypatch):
    monkeypatch.setattr(backlog, "QUEUED_MAX", 2)
    waiting = Waiting()
    for name in ("/a", "/b", "/c"):
        waiting.names[topic_namespace(name)] = name
        waiting.add(name)
    assert sorted(waiting.backlog.take_names()) == ["/a", "/b"]
    waiting.add("/c")
    assert waiting.backlog.take_names() == ["/c"]


def test_a_slow_peer_costs_payloads_first_and_then_a_comparison(monkeypatch):
    monkeypatch.setattr(backlog, "PAYLOAD_BYTES_MAX", 1)
    monkeypatch.setattr(backlog, "QUEUED_MAX", 3)
    waiting = Waiting()
    waiting.add("/fleet/1", 5)
    taken = [[(x.seq, bool(y)) for x, y in waiting.backlog.take_own()] for _ in range(3)]
    assert taken == [[(1, True)], [(2, False), (3, False)], []]
    assert waiting.backlog.take_comparison(backlog.AGAIN_S)[0] == NOW + 3


def test_the_pause_between_comparisons_grows_until_one_calls_for_no_other():
    waiting, pauses = Waiting().backlog, []
    for settled in (False, False, True, False):
        waiting.compare_again(NOW, 0)
        pauses.append(waiting.take_comparison(0)[1])
        assert waiting.take_comparison(pauses[-1])[0] == NOW
        assert not settled or waiting.take_comparison(pauses[-1]) == (None, math.inf)
    assert pauses == [1, 2, 4, 1]


def test_only_a_name_that_comes_after_its_messages_calls_for_a_comparison():
    waiting = Waiting()
    waiting.add("/fleet/2"), waiting.add("/else")
    waiting.backlog.named(["/fleet/1", "/fleet/3", "/else"], 0)
    assert not waiting.woken
    waiting.backlog.named(["/fleet/2"], 0)
    assert waiting.backlog.take_comparison(backlog.AGAIN_S)[0] == 0


def test_unnamed_topics_are_not_remembered_without_bound():
    waiting = Waiting()
    for number in range(3):
        waiting.add(f"/fleet/1{number}")
    assert waiting.woken == [WorkKind.COMPARE]


def test_frames_stay_within_their_limits():
    small = WireMessage(header=b"h", blob=b"")
    largest = WireMessage(
        header=bytes(c.MAX_HEADER_BYTES),
        blob=bytes(c.MAX_WIRE_BLOB_BYTES),
        sidecar=bytes(c.MAX_BLOB_BYTES),
    )
    messages = [*[("/a", small)] * 1500, ("n" * 512, largest), ("/b", small)]
    frames = [wire.encode(wire.Kind.LIVE, each) for each in wire.batches(messages)]
    assert len(frames) == 4
    assert max(map(len, frames)) <= wire.FRAME_BYTES_MAX
    assert [x for each in frames for x in wire.messages_of(wire.decode(each)[1])] == messages


@given(st.integers(0, 12), st.lists(st.binary(max_size=5), max_size=5), st.binary(max_size=6))
def test_a_frame_has_one_encoding_and_any_other_is_refused(kind, fields, tail):
    data = wire.encode(kind, fields) + tail
    try:
        decoded = wire.decode(data)
    except FrameError:
        assert tail or kind >= len(wire.Kind)
    else:
        assert wire.encode(*decoded) == data


@pytest.mark.parametrize("fields", [[b"/a"], [b"", b"", b"", b""], [b"\xff", b"", b"", b""]])
def test_malformed_messages_are_refused(fields):
    with pytest.raises(FrameError):
        wire.messages_of(fields)
