"""The frames of a link, and what waits for a peer."""

import math
from contextlib import suppress
from dataclasses import replace
from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st

from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey, topic_namespace
from luxrelay.bus import constants as c
from luxrelay.bus.proofs.storage_receipt import NONCE_BYTES
from luxrelay.bus.records.pack import pack
from luxrelay.client import LaneSigner
from luxrelay.errors import FrameError
from luxrelay.node.cluster.link import backlog, push_queue, wire
from luxrelay.node.cluster.link.backlog import PeerBacklog, WorkKind
from luxrelay.node.cluster.link.push_queue import STALE_S
from luxrelay.node.cluster.link.pushes import TopicFraming, parts_of
from luxrelay.node.cluster.link.selection import Selection, Share
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.commit.receipt_requests import SEED_BYTES, ReceiptRequest, ReceiptRequests

NOW, PEER = 1_700_000_000_000, b"peer"
KEY = SigningKey.from_seed(SignatureScheme.ED25519, bytes(32))


class Waiting:
    """A backlog whose first comparison is over."""

    def __init__(self, **selection):
        self.names = {topic_namespace(each): each for each in ("/fleet/1", "/other")}
        self.woken, self.signers, self.clock = [], {}, count(NOW)
        self.backlog = PeerBacklog(
            Selection(patterns=("/fleet/*",), **selection),
            lambda topic: self.names.get(topic, ""),
            self.woken.append,
            peer=(PEER, "peer"),
            cursor=b"cursor",
            unnamed_max=2,
        )
        self.backlog.attach()
        assert self.backlog.take_comparison(0) == (0, 0)

    def add(
        self, name, count=1, *, fresh=True, source=b"", now=0, blob=b"on", receipt_requests=None
    ):
        """Commit the next messages of a topic's only lane."""
        parent, batch = topic_namespace(name), Batch()
        signer = self.signers.setdefault(name, LaneSigner(KEY, parent))
        for _ in range(count):
            header = MsgHeader.decode(signer.sign(blob, next(self.clock)).header)
            batch.add(header, parent, blob, source=source)
        for receipt_request in receipt_requests.receipt_requests if receipt_requests else ():
            receipt_request.ids = [each.content_id for each in batch.headers]
        self.backlog.add(batch, receipt_requests, now, fresh=fresh)

    def pushed(self, now=0):
        return [[x.seq for x in each.entries] for each in self.backlog.take_pushes(10**9, now)]

    def offered(self, now=0):
        entries = self.backlog.take_late(now) + self.backlog.take_offers(math.inf)
        return [each.seq for each in entries]


def test_only_what_the_peer_subscribes_to_and_has_not_sent_is_queued():
    waiting = Waiting(whole=frozenset({topic_namespace("/unnamed")}))
    waiting.add("/other"), waiting.add("/fleet/1", source=PEER)
    assert (len(waiting.backlog), waiting.woken) == (0, [])
    waiting.add("/fleet/1", 2), waiting.add("/unnamed")
    assert (waiting.pushed(), waiting.woken) == ([[2, 3], [1]], [WorkKind.PUSH])


def test_what_the_peer_gets_from_the_same_source_is_offered_later():
    waiting = Waiting()
    waiting.backlog.sources = frozenset({b"third"})
    waiting.add("/fleet/1", 2, source=b"third"), waiting.add("/fleet/1", source=b"fourth")
    assert waiting.backlog.take_offers(0) == []
    assert waiting.backlog.offers_due == backlog.OFFER_DELAY_S
    assert (waiting.pushed(), waiting.offered()) == ([[3]], [1, 2])


def test_the_lag_of_a_partner_counts_records(monkeypatch):
    monkeypatch.setattr(PeerBacklog, "is_partner", True)
    waiting = Waiting()
    waiting.add("/fleet/1", 2, blob=pack([(b"", b"")] * 700))
    waiting.add("/fleet/1")
    assert waiting.backlog.lag(NOW) == (1401, NOW)

    first, *_ = waiting.backlog.take_pushes(10**9, 0)
    waiting.backlog.answered(first.entries[:1], b"", 0)

    assert waiting.backlog.lag(NOW)[0] == 701


def test_what_a_break_leaves_unanswered_is_offered_without_a_comparison():
    waiting = Waiting()
    waiting.add("/fleet/1")
    unanswered = waiting.backlog.take_pushes(1, 0)
    waiting.add("/fleet/1", 2)
    waiting.backlog.detach(unanswered)
    waiting.add("/fleet/1", 3)
    waiting.backlog.attach()
    assert (waiting.pushed(), waiting.offered()) == ([], [1, 2, 3, 4, 5, 6])
    assert waiting.backlog.take_comparison(0) == (None, math.inf)


def test_a_push_that_has_waited_long_is_offered_with_the_rest_of_its_lane():
    waiting = Waiting(others=Share.WHOLE)
    waiting.add("/fleet/1", 2), waiting.add("/fleet/1", now=1), waiting.add("/other", now=1)
    assert (waiting.pushed(STALE_S), waiting.offered(STALE_S)) == ([[1]], [1, 2, 3])


def test_a_commit_is_held_until_the_offer_before_it_is_over():
    waiting = Waiting()
    waiting.backlog.detach([]), waiting.add("/fleet/1"), waiting.backlog.attach()
    assert waiting.offered() == [1]
    waiting.add("/fleet/1")
    assert waiting.pushed() == []
    waiting.woken.clear()
    assert (waiting.offered(), waiting.woken, waiting.pushed()) == ([], [WorkKind.PUSH], [[2]])


def test_a_commit_overtakes_only_while_a_request_waits_for_its_receipt():
    waiting = Waiting()
    waiting.add("/fleet/1")
    for over in (True, False):
        receipt_request = ReceiptRequest(
            bytes(NONCE_BYTES), True, {"peer"}, lambda _: None, over=over
        )
        waiting.add(
            "/fleet/1",
            now=STALE_S,
            receipt_requests=ReceiptRequests([receipt_request], bytes(SEED_BYTES)),
        )
    assert waiting.pushed(STALE_S) == [[3]]


def test_an_offer_in_case_a_source_has_died_delays_no_commit():
    waiting = Waiting()
    waiting.backlog.sources = frozenset({b"third"})
    waiting.add("/fleet/1", source=b"third"), waiting.add("/fleet/1")
    assert waiting.pushed() == [[2]]


def test_a_slow_link_carries_a_lane_in_order_and_pushes_again_once_it_is_fast():
    """Each tenth of a second has a commit; the link carries a third of that, and later twice."""
    waiting, arrived, path, offer = Waiting(), [], [], []
    for tick in range(400):
        waiting.add("/fleet/1", now=(now := tick / 10))
        while len(path) < 2 and (pushed := waiting.backlog.take_pushes(1, now)):
            path += [entry.seq for entry in pushed[0].entries]
        if set(offer) <= set(arrived):
            path += (offer := waiting.offered(now))
        carried = 2 if tick >= 150 else tick % 3 == 0
        arrived, path = arrived + path[:carried], path[carried:]
    assert arrived == list(range(1, 401))
    assert offer == []


def test_held_commits_do_not_fill_the_room_of_other_lanes(monkeypatch):
    monkeypatch.setattr(push_queue, "PAYLOAD_BYTES_MAX", 1)
    waiting = Waiting(others=Share.WHOLE)
    waiting.add("/fleet/1")
    assert waiting.offered(STALE_S) == [1]
    waiting.add("/fleet/1", now=STALE_S)
    assert waiting.pushed(STALE_S) == waiting.pushed(2 * STALE_S) == []
    waiting.add("/other", now=2 * STALE_S)
    assert waiting.pushed(2 * STALE_S) == [[1]]


@pytest.mark.parametrize(
    ("selection", "inline"),
    [
        ({"fetches": True}, [True, False]),
        ({"fetches": False}, [True, True]),
        ({"headers": frozenset({topic_namespace("/fleet/1")})}, [False, False]),
    ],
)
def test_payloads_are_left_to_a_peer_that_fetches_them(selection, inline):
    waiting = Waiting(**selection)
    for size in (wire.INLINE_BYTES_MAX, wire.INLINE_BYTES_MAX + 1):
        waiting.add("/fleet/1", blob=bytes(size))
    pushes = waiting.backlog.take_pushes(10**9, 0)
    assert [len(each.messages) > wire.INLINE_BYTES_MAX for each in pushes] == inline


LARGE = bytes(wire.INLINE_BYTES_MAX + 1)


def _with_pieces():
    waiting = Waiting(others=Share.WHOLE, fetches=True)
    waiting.backlog.pieces_from = 0
    return waiting


def test_only_its_own_lane_and_further_large_payloads_wait_behind_a_large_payload():
    waiting = _with_pieces()
    waiting.add("/fleet/1", blob=LARGE), waiting.add("/fleet/1"), waiting.add("/other", 3)
    waiting.add("/other", blob=LARGE), waiting.add("/other")
    assert (waiting.pushed(), waiting.pushed()) == ([[1], [1, 2, 3]], [])
    receipt_request = ReceiptRequest(bytes(NONCE_BYTES), True, ["peer"], lambda _: None)
    waiting.add("/fleet/1", receipt_requests=ReceiptRequests([receipt_request], bytes(SEED_BYTES)))
    assert waiting.pushed() == [[3]]
    waiting.backlog.payloads_sent()
    assert waiting.pushed() == [[2], [4]]
    waiting.backlog.payloads_sent()
    assert (waiting.pushed(), len(waiting.backlog)) == ([[5]], 0)


def test_other_lanes_of_a_commit_get_a_frame_ahead_of_its_large_payloads():
    waiting, batch = _with_pieces(), Batch()
    signers = {x: LaneSigner(KEY, topic_namespace(x)) for x in ("/fleet/1", "/other")}
    for name, blob in ("/fleet/1", b"on"), ("/fleet/1", LARGE), ("/other", b"on"):
        header = MsgHeader.decode(signers[name].sign(blob, next(waiting.clock)).header)
        batch.add(header, topic_namespace(name), blob)
    waiting.backlog.add(batch, None, 0, fresh=True)
    small, large = waiting.backlog.take_pushes(10**9, 0)
    assert (len(small.entries), small.payloads) == (1, [])
    assert large.payloads == [(wire.payload_field(1, sidecar=False), LARGE)]


def test_large_payloads_beyond_the_limit_are_left_to_the_fetcher_and_take_no_room(monkeypatch):
    monkeypatch.setattr(push_queue, "PAYLOAD_BYTES_MAX", 2 * len(LARGE))
    waiting, sizes = _with_pieces(), []
    for _ in range(4):
        waiting.add("/fleet/1", blob=LARGE)
    while pushes := waiting.backlog.take_pushes(10**9, 0):
        sizes += [each.payload_bytes for each in pushes]
        waiting.backlog.payloads_sent()
    assert (sizes, waiting.offered()) == ([len(LARGE), len(LARGE), 0, 0], [])


def test_what_waits_behind_a_large_payload_is_offered_after_a_break():
    waiting = _with_pieces()
    waiting.add("/fleet/1", blob=LARGE), waiting.add("/fleet/1")
    waiting.backlog.detach(waiting.backlog.take_pushes(10**9, 0))
    waiting.backlog.attach()
    assert (waiting.offered(), waiting.offered()) == ([1, 2], [])
    waiting.add("/fleet/1", blob=LARGE)  # the peer may now take no pieces
    assert [each.payloads for each in waiting.backlog.take_pushes(10**9, 0)] == [[]]


def test_a_lasting_refusal_costs_little_and_delays_no_other_topic():
    waiting = Waiting(others=Share.WHOLE)
    waiting.add("/fleet/1", 100), waiting.add("/other", 50)
    for push in waiting.backlog.take_pushes(10**9, 0):
        waiting.backlog.answered(
            push.entries, bytes([wire.Disposition.AGAIN] * len(push.entries)), 0
        )
    assert [each.seq for each in waiting.backlog.take_refused(())] == [1, 2, 1, 2]
    assert len(waiting.backlog.take_refused([topic_namespace("/other")])) == 48 + 2


def test_only_a_wider_selection_calls_for_a_comparison():
    waiting = Waiting(whole=frozenset({topic_namespace("/other")}))
    waiting.backlog.select(narrower := Selection(patterns=("/fleet/*",)), 0)
    assert not waiting.woken
    wider = Selection.decode(replace(narrower, whole=frozenset({bytes(20)})).encode())
    waiting.backlog.select(wider, 0)
    assert waiting.backlog.take_comparison(backlog.AGAIN_S)[0] == 0


def test_a_slow_peer_costs_payloads_first_and_then_a_comparison(monkeypatch):
    monkeypatch.setattr(push_queue, "PAYLOAD_BYTES_MAX", 1)
    monkeypatch.setattr(push_queue, "QUEUED_MAX", 3)
    waiting = Waiting()
    waiting.add("/fleet/1")
    unanswered = waiting.pushed()
    waiting.add("/fleet/1"), waiting.add("/fleet/1", 2)
    assert (unanswered, waiting.pushed(), waiting.offered()) == ([[1]], [], [2, 3, 4])
    waiting.add("/fleet/1"), waiting.add("/fleet/1", 5)
    assert waiting.offered() == [6, 7, 8]
    assert waiting.backlog.take_comparison(backlog.AGAIN_S)[0] == NOW + 4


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
    terms = TopicFraming(b"n" * 512, wire.FRAME_BYTES_MAX)
    small = terms.packed(b"h", None, None)
    sizes = c.MAX_HEADER_BYTES, c.MAX_WIRE_BLOB_BYTES, c.MAX_BLOB_BYTES
    packed = [*[small] * 1500, terms.packed(*map(bytes, sizes)), small]
    parts = parts_of(list(map(len, packed)), 2 * wire.BATCH_BYTES)
    frames = [wire.encode(wire.Kind.COMMIT, [b""]) + b"".join(packed[each]) for each in parts]
    assert max(map(len, frames)) <= wire.FRAME_BYTES_MAX
    assert [len(wire.messages_of(wire.decode(x)[1][1:])) for x in frames] == [1024, 476, 1, 1]


@given(st.integers(0, 20), st.lists(st.binary(max_size=5), max_size=5), st.binary(max_size=6))
def test_a_frame_has_one_encoding_and_any_other_is_refused(kind, fields, tail):
    data = wire.encode(kind, fields) + tail
    try:
        decoded = wire.decode(data)
    except FrameError:
        assert tail or kind >= len(wire.Kind)
    else:
        assert wire.encode(*decoded) == data


@given(st.binary(max_size=80))
def test_a_malformed_field_raises_only_the_error_of_frames(field):
    for parse in (wire.topic_of, wire.loss_of, lambda x: wire.receipt_requests_of(x, [b"id"])):
        with suppress(FrameError):
            assert parse(field)
