"""A node's own catch-up over real doors and real relays: forks, liars, blobs after a restart."""

import itertools
import logging
import random
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import grpc
import pytest
from tests.support.ingest import IngestPaths, plain_validator

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.bus import MsgHeader, NamespaceId, SigningKey, lane, sha3_commitment, topic_namespace
from luxrelay.bus.policy import default_policy
from luxrelay.node.cluster.link.table import LinkTable
from luxrelay.node.core.commit.startup import StartupBarrier
from luxrelay.node.core.commit.validate import StoreKnowledge, ValidatorConfig
from luxrelay.node.mesh.blobs.fetching import FETCHING
from luxrelay.node.mesh.catch_up.blobs import BlobCatchUp
from luxrelay.node.mesh.catch_up.context import CatchUpContext, heads_max_of
from luxrelay.node.mesh.catch_up.driver import CatchUpLoop
from luxrelay.node.mesh.catch_up.linked_peers import LATE_MS, LinkedPeers
from luxrelay.node.mesh.catch_up.reconciler import Reconciler
from luxrelay.node.mesh.catch_up.side import CatchUpSide
from luxrelay.node.mesh.catch_up.sink import StoreSink
from luxrelay.node.mesh.catch_up.state import CatchUpState
from luxrelay.node.mesh.catch_up.sync_peers import SyncPeers
from luxrelay.node.store import IncomingMessage, RelayStore, RelayStoreConfig, WhenFull
from luxrelay.node.store.queues import Releasable
from luxrelay.node.sync.backing import SyncStore
from luxrelay.node.sync.reconcile_driver import ContentTurns, ReconcilePlan
from luxrelay.sync import RelaySyncClient, SyncClientConfig
from luxrelay.sync.handover import GossipHandover
from luxrelay.sync.postponed import PostponedMessages
from luxrelay.sync.report import PeerReport
from luxrelay.sync.rpc.config import SyncServerConfig
from luxrelay.sync.rpc.stream_calls import StreamClient
from luxrelay.sync.rpc.stream_kinds import END, PART, refusal

if TYPE_CHECKING:
    from tests.integration.sync.conftest import SyncHarness

NOW = 1_800_000_030_000
PARENT = topic_namespace("/chat/1/room")
POLICY = default_policy(PARENT).policy_hash


class Sender:
    """Signs messages that the default policy allows."""

    def __init__(self) -> None:
        self.key = SigningKey.generate()
        self.lane: NamespaceId = lane(PARENT, self.key.public_field)

    def message(
        self, seq: int, blob: bytes = b"hello", *, ahead_ms: int = -20_000
    ) -> IncomingMessage:
        """Return a valid message."""
        header = MsgHeader(
            namespace_id=self.lane,
            seq=seq,
            timestamp=NOW + ahead_ms + seq,
            blob_commitment=sha3_commitment(blob),
            blob_len=len(blob),
            policy_hash=POLICY,
        )
        signed = self.key.sign_header(header)
        return IncomingMessage(header=signed, blob=blob, parent=PARENT, received_at=NOW - 10_000)


class OwnNode(IngestPaths):
    """Store, doors and catch-up of one node, without a network of its own."""

    def __init__(self, path: Path, peers: Sequence[str], **changes: int) -> None:
        config = replace(RelayStoreConfig.small(), **changes)  # type: ignore[arg-type]  # passed on
        self.store = RelayStore.open(path, config, now_ms=NOW)
        policies = {PARENT: frozenset({POLICY})}
        knowledge = StoreKnowledge(self.store)
        self.now = NOW
        self.validator = plain_validator(
            knowledge, policies, ValidatorConfig(ttl_ms=600_000), lambda: self.now
        )
        super().__init__(self.store, self.validator, lambda: self.now)
        self.blamed: list[PeerReport] = []
        self.steady_ms: Callable[[], int] = lambda: 0
        self.slow_hosts: set[str] = set()

        def steady_ms() -> int:
            return self.steady_ms()

        self.state = CatchUpState(
            has_peers=bool(peers), interval_ms=5_000, handover=GossipHandover(), steady_ms=steady_ms
        )
        self.peers = SyncPeers(
            peers,
            heads_max=heads_max_of(self.store),
            tls=None,
            identity_proof=b"",
            slow_hosts=self.slow_hosts.copy,
            blamed=self.blamed.append,
            steady_ms=steady_ms,
        )
        postponed = PostponedMessages(65_536)
        context = CatchUpContext(
            linked=LinkedPeers(LinkTable((), b""), int),
            store=self.store,
            sink=StoreSink(self.store, self.ingest, postponed, counts=self.state.received),
            peers=self.peers,
            state=self.state,
            parents=lambda: [PARENT],
            stopping=threading.Event(),
            clock_ms=lambda: self.now,
            steady_ms=steady_ms,
        )
        self.blobs = BlobCatchUp(
            context, self.ingest, others=None, config=FETCHING, kept=lambda *_: None
        )
        self.loop = CatchUpLoop(
            context,
            StartupBarrier(),
            self.blobs,
            exchange_policies=lambda _: False,
            lacking=lambda _: None,
        )
        plan = ReconcilePlan(ttl_ms=600_000)
        self.reconciler = Reconciler(context, plan, ContentTurns(), lambda *_: None)
        self.side = CatchUpSide(context, self.loop, self.reconciler, self.blobs)

    def close(self) -> None:
        """End everything."""
        self.side.close()
        self.validator.close()
        self.store.close()


@pytest.fixture
def nodes() -> Iterator[list[OwnNode]]:
    """Nodes that are closed afterwards, before their relays."""
    opened: list[OwnNode] = []
    yield opened
    for node in opened:
        node.close()


@pytest.fixture(autouse=True)
def heard_by_tests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Log lines reach pytest, whatever a node that ran in this process before has set."""
    monkeypatch.setattr(logging.getLogger("luxrelay"), "propagate", True)


def test_a_fork_comes_by_reconciliation(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path
) -> None:
    """J5, J11: what heads do not show is found by comparing the window."""
    sender = Sender()
    messages = [sender.message(seq) for seq in range(1, 31)]
    other = sender.message(10, b"another")
    kept = min((messages[9], other), key=lambda m: m.header.content_id)
    lost = other if kept is messages[9] else messages[9]
    theirs = harbour.store([*messages[:9], kept, *messages[10:]])
    node = OwnNode(tmp_path / "own", [harbour.serve(theirs, now_ms=NOW)])
    nodes.append(node)
    node.store.put_many([*messages[:9], lost, *messages[10:]], NOW)

    node.loop.once()
    assert node.store.tree_root() != theirs.tree_root()  # heads are equal, contents are not
    node.reconciler.reconcile()

    assert node.store.tree_root() == theirs.tree_root()
    totals = node.state.totals()
    assert (totals["reconciliations"], totals["reconcile_stored"]) == (1, 1)
    assert totals["reconcile_bytes"] > 0


def test_a_reconciliation_leaves_recent_messages_to_the_peers_link(
    harbour, nodes, tmp_path, monkeypatch
):
    sender = Sender()
    messages = [sender.message(1), sender.message(2, ahead_ms=-LATE_MS)]
    node = OwnNode(tmp_path / "own", [harbour.serve(harbour.store(messages), now_ms=NOW)])
    nodes.append(node)

    with monkeypatch.context() as patch:
        patch.setattr(LinkedPeers, "has_compared", lambda *_: True)
        node.reconciler.reconcile()
    assert node.store.head(sender.lane).latest_seq == 1
    node.reconciler.reconcile()
    assert node.store.head(sender.lane).latest_seq == 2


@pytest.mark.parametrize("count", [2, 5])
def test_a_lane_that_has_begun_again_at_a_peer_is_fetched(harbour, nodes, tmp_path, count):
    sender = Sender()
    theirs = harbour.store([sender.message(seq) for seq in range(1, count + 1)])
    node = OwnNode(tmp_path / "own", [harbour.serve(theirs, now_ms=NOW)])
    nodes.append(node)
    old = [sender.message(seq, b"old", ahead_ms=-700_000) for seq in (1, 2, 3)]
    node.store.put_many(old, NOW - 600_000)
    node.store.expire(NOW)

    node.loop.once()
    node.loop.once()

    assert node.store.tree_root() == theirs.tree_root()
    assert node.state.totals()["received"] == count


def test_released_jobs_do_not_come_back_from_a_peer(harbour, nodes, tmp_path):
    jobs = [Sender().message(1) for _ in range(12)]
    peers = [harbour.serve(harbour.store(jobs), now_ms=NOW)]
    node = OwnNode(tmp_path / "own", peers, namespaces_max=2, queues=frozenset({PARENT}))
    nodes.append(node)
    node.reconciler._first_plan = replace(node.reconciler._first_plan, without_max=1)
    node.store.queues.released = lambda _queue, head: Releasable(head.latest_seq, NOW)
    node.store.put_many(jobs, NOW)
    node.store.expire(NOW)
    before = node.store.tree_root()
    assert node.store.stats().unlisted > 0

    node.loop.once()
    assert node.state.totals()["received"] == 0
    node.reconciler.reconcile()

    assert node.store.tree_root() == before


def _release_behind_the_first(store: RelayStore) -> None:
    store.queues.released = lambda _queue, head: Releasable(0, NOW, [(2, head.latest_seq)])
    store._writer.release_finished()


def test_jobs_released_behind_an_unfinished_one_do_not_come_back(harbour, nodes, tmp_path):
    sender = Sender()
    jobs = [sender.message(seq) for seq in range(1, 11)]
    peers = [harbour.serve(harbour.store([*jobs[:2], *jobs[3:]]), now_ms=NOW)]
    nodes.append(node := OwnNode(tmp_path / "own", peers, queues=frozenset({PARENT})))
    node.store.put_many([*jobs[:2], *jobs[3:]], NOW)  # some are released above a hole
    _release_behind_the_first(node.store)

    node.loop.once()
    node.reconciler.reconcile()

    assert node.store.head(sender.lane).messages == 2
    assert node.state.received.pages <= 1  # the question for the hole
    assert node.state.totals()["received"] == 0


def test_a_peer_that_has_released_jobs_withholds_nothing(harbour, nodes, tmp_path):
    sender = Sender()
    nodes.append(peer := OwnNode(tmp_path / "peer", [], queues=frozenset({PARENT})))
    peer.store.put_many([sender.message(seq) for seq in range(1, 11)], NOW)
    _release_behind_the_first(peer.store)
    nodes.append(node := OwnNode(tmp_path / "own", [harbour.serve(peer.store, now_ms=NOW)]))

    for _ in range(2):
        node.loop.once()
        assert (node.state.complete, node.state.expects(PARENT)) == (True, False)
    assert (node.store.head(sender.lane).messages, node.state.totals()["withheld"]) == (2, 0)


def test_lanes_that_a_peer_only_remembers_are_not_reported_as_lacking(
    harbour, nodes, tmp_path, caplog
):
    theirs = harbour.store([])
    for age_ms in (700_000, 1_000_000):
        theirs.put_many([Sender().message(1, ahead_ms=-age_ms)], NOW - age_ms)
    theirs.expire(NOW)
    nodes.append(node := OwnNode(tmp_path / "own", [harbour.serve(theirs, now_ms=NOW)]))

    node.loop.once()

    (warning,) = [each for each in caplog.records if "this node lacks" in each.getMessage()]
    assert warning.fields["lanes"] == 1


def test_a_catch_up_that_took_long_is_followed_at_once(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path
) -> None:
    """P24: five seconds from begin to begin; level is who lacks nothing and keeps that pace."""
    sender = Sender()
    theirs = harbour.store([])
    node = OwnNode(tmp_path / "own", [harbour.serve(theirs, now_ms=NOW)])
    nodes.append(node)
    assert not node.state.level()

    def round_of(taken_ms: int, seq: int = 0) -> None:
        if seq:
            theirs.put_many([sender.message(seq)], NOW)
        node.steady_ms = partial(next, itertools.chain([0], itertools.repeat(taken_ms)))
        node.loop.once()

    for seq, taken_ms, pause_s, level in ((1, 1_200, 3.8, True), (2, 7_000, 0.1, False)):
        round_of(taken_ms, seq)
        assert node.loop.pause_s() == pytest.approx(pause_s)
        assert node.state.level() is level
    for taken_ms in (7_000, 0):  # a relay that answers late and has nothing
        round_of(taken_ms)
        assert node.loop.pause_s() == 5.0
        assert node.state.level()
    assert node.state.totals()["stored"] == 2


def test_nobody_is_level_while_the_first_page_of_a_long_catch_up_is_on_its_way(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """G41: a node that lives by it would else take part again over the same narrow link."""
    sender = Sender()
    theirs = harbour.store([sender.message(1)])
    node = OwnNode(tmp_path / "own", [harbour.serve(theirs, now_ms=NOW)])
    nodes.append(node)
    node.loop.once()
    assert node.state.level()
    theirs.put_many([sender.message(2)], NOW)
    node.steady_ms = partial(next, itertools.chain([0], itertools.repeat(7_000)))
    accept, seen = node.loop._sink.accept, []

    def looking(*page: Any) -> Any:
        seen.append(node.state.level())
        return accept(*page)

    monkeypatch.setattr(node.loop._sink, "accept", looking)
    node.loop.once()

    assert seen == [False]


def test_what_gossip_still_brings_over_a_slow_link_is_not_fetched_again(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path
) -> None:
    """No page is asked for while bytes of gossip come beside the listing."""
    sender = Sender()
    messages = [sender.message(seq) for seq in range(1, 11)]
    node = OwnNode(tmp_path / "own", [harbour.serve(harbour.store(messages), now_ms=NOW)])
    nodes.append(node)
    came = itertools.chain([0], itertools.repeat(48_000))
    node.state.handover = GossipHandover(lambda: True, partial(next, came))

    node.loop.once()

    assert (node.state.totals()["gave_way"], node.loop.pause_s()) == (1, 0.1)
    assert not node.state.level()
    assert node.state.expects(PARENT)
    node.store.put_many(messages[:4], NOW)
    node.loop.once()
    totals = node.state.totals()
    assert (totals["gave_way"], totals["received"], totals["stored"]) == (1, 6, 6)
    assert node.state.level()


def test_the_newest_large_blob_is_left_to_the_fetcher_although_that_is_idle(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path
) -> None:
    """Gossip may bring its header while the page is asked for, and it would come twice."""
    sender, theirs = Sender(), harbour.store([])
    node = OwnNode(tmp_path / "own", [harbour.serve(theirs, now_ms=NOW)])
    nodes.append(node)
    node.loop.once()
    theirs.put_many([sender.message(1, bytes(100_000))], NOW)

    node.loop.once()

    assert (node.state.totals()["stored"], node.blobs.stats()["asked"]) == (1, 1)


def test_a_peer_behind_a_slow_link_is_asked_in_one_catch_up_of_six(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path
) -> None:
    """Unless nobody else is there to ask."""
    sender, theirs = Sender(), harbour.store([])
    slow = harbour.serve(theirs, now_ms=NOW)
    other = harbour.serve(harbour.store([]), now_ms=NOW).replace("127.0.0.1", "localhost")
    nodes += [OwnNode(tmp_path / "two", [slow, other]), OwnNode(tmp_path / "one", [slow])]
    for node in nodes:
        node.slow_hosts.add("127.0.0.1")
        node.loop.once()
    theirs.put_many([sender.message(1)], NOW)

    stored, spared = [], []
    for _ in range(6):
        for node in nodes:
            node.loop.once()
        spared.append(nodes[0].side.view()["spared"])
        stored.append([node.state.totals()["stored"] for node in nodes])

    assert stored == [[0, 1]] * 5 + [[1, 1]]
    assert spared == [[slow]] * 5 + [[]]


def test_without_sync_peers_a_comparison_that_brought_messages_is_followed_soon(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path
) -> None:
    """The pause doubles with each that brings none, and is long after a costly one."""
    sender = Sender()
    theirs = harbour.store([sender.message(1)])
    node = OwnNode(tmp_path / "own", [])
    nodes.append(node)
    pauses = [node.reconciler.pause_s(64)]

    with RelaySyncClient(harbour.serve(theirs, now_ms=NOW)) as other:
        for _ in range(6):
            node.reconciler.reconcile([other])
            pauses.append(node.reconciler.pause_s(64))
        theirs.put_many([sender.message(2)], NOW)
        node.steady_ms = partial(next, itertools.chain([0], itertools.repeat(5_000)))
        node.reconciler.reconcile([other])

    assert pauses == [64, 4, 8, 16, 32, 64, 64]
    assert (node.state.totals()["reconcile_stored"], node.reconciler.pause_s(64)) == (2, 20)


AHEAD_MS = 300_000


def test_messages_of_the_future_are_asked_once_and_again_when_they_are_due(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path
) -> None:
    """By catch-up and by comparison: one fetch a relay, told in numbers, then none (G36)."""
    sender = Sender()
    early = [sender.message(seq) for seq in range(1, 6)]
    late = [sender.message(seq, ahead_ms=AHEAD_MS) for seq in range(6, 26)]
    relay = harbour.serve(harbour.store([*early, *late]), now_ms=NOW + AHEAD_MS)
    node = OwnNode(tmp_path / "own", [relay])
    nodes.append(node)
    node.is_unlisted = lambda _address: True

    node.loop.once()
    totals = node.state.totals()
    assert (totals["received"], totals["stored"], totals["early"]) == (25, 5, 20)
    for _ in range(5):
        node.loop.once()
        node.reconciler.reconcile()
    again = node.state.totals()
    assert (again["received"], again["early"], again["rejected"]) == (25, 20, 0)
    view = node.side.view()
    assert (view["complete"], view["postponed"]) == (False, 20)
    assert sum(node.side.lag().values()) == 20

    node.now = NOW + AHEAD_MS
    node.loop.once()
    assert node.store.head(sender.lane).contiguous_seq == 25
    assert node.state.totals()["received"] == 45
    assert (node.side.view()["complete"], node.side.view()["postponed"]) == (True, 0)


def test_a_configured_peers_message_of_the_future_leaves_no_hole(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path
) -> None:
    """That peer has acknowledged it, and its sender has gone on (H14)."""
    sender = Sender()
    messages = [sender.message(1), sender.message(2, ahead_ms=AHEAD_MS), sender.message(3)]
    nodes.append(node := OwnNode(tmp_path / "own", [harbour.serve(harbour.store(messages))]))
    node.loop.once()
    assert node.store.head(sender.lane).contiguous_seq == 3
    assert node.side.view()["complete"]


def test_a_message_of_the_future_keeps_no_other_relays_message_away(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path
) -> None:
    """What one relay is not asked for is asked of the others (G36)."""
    sender = Sender()
    honest = [sender.message(seq) for seq in range(1, 6)]
    planted = [*honest[:2], *(sender.message(seq, ahead_ms=AHEAD_MS) for seq in (3, 4, 5))]
    first = harbour.serve(harbour.store(planted), now_ms=NOW + AHEAD_MS)
    node = OwnNode(tmp_path / "own", [first])
    nodes.append(node)
    node.is_unlisted = lambda _address: True
    node.loop.once()
    node.side.close()
    assert node.store.head(sender.lane).contiguous_seq == 2
    node.peers.addresses = [first, harbour.serve(harbour.store(honest), now_ms=NOW)]

    node.loop.once()

    assert node.store.head(sender.lane).contiguous_seq == 5


class Answers:
    """Answers every question over a stream with the same frames."""

    def __init__(self, frames: Sequence[bytes]) -> None:
        self._frames = frames

    def ask(self, question: bytes, timeout_s: float) -> Iterator[bytes]:
        """Yield the frames."""
        del question, timeout_s
        yield from self._frames

    def drop(self) -> None:
        """Nothing to drop."""


def held_lanes(count: int) -> list[bytes]:
    """Return an answer that lists so many lanes of the parent, with nothing in them."""
    lanes = [pb.HeldNamespace(namespace_id=bytes([n] * 20), parent_id=PARENT) for n in range(count)]
    return [*(PART + each.SerializeToString() for each in lanes), END]


@pytest.mark.parametrize(
    ("frames", "blamed"),
    [
        ([refusal(grpc.StatusCode.UNIMPLEMENTED, "this relay holds no messages")], 0),
        ([refusal(grpc.StatusCode.INTERNAL, "a fault of this relay")], 0),
        (held_lanes(9), 0),  # more than our heads_max
        ([PART + b"\xff", END], 1),
        ([b"rubbish"], 1),
        ([PART + pb.HeldNamespace(namespace_id=b"short").SerializeToString(), END], 1),
    ],
    ids=["unimplemented", "internal", "long", "unreadable", "no frame", "short id"],
)
def test_only_a_broken_protocol_is_blamed(
    nodes: list[OwnNode], tmp_path: Path, frames: list[bytes], blamed: int
) -> None:
    """A refusal or an answer above our own bound costs a peer nothing (G19)."""
    node = OwnNode(tmp_path / "own", [])
    nodes.append(node)
    peer = StreamClient("p2p:peer", Answers(frames), SyncClientConfig(heads_max=8))

    node.reconciler.reconcile([peer])

    assert node.state.totals()["failures"] == 1
    assert [report.unusable for report in node.blamed] == [1] * blamed


class Later:
    """A relay that lists nothing before the first one has served a page."""

    def __init__(self, store: RelayStore, harbour: SyncHarness) -> None:
        self._store = store
        self._harbour = harbour

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def heads(self, *asked: Any) -> Any:
        """Return the heads."""
        first = self._harbour.servers[0]
        self._harbour.eventually(lambda: ("SyncNamespace", "OK") in first.stats().requests)
        return self._store.heads(*asked)


def test_a_liar_is_named_and_asked_last(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """21-27, 21-28: it stands in log and status; over a plain port nobody is a liar (G38)."""
    sender = Sender()
    messages = [sender.message(seq) for seq in range(1, 21)]
    forged = replace(messages[4], header=replace(messages[4].header, signature=bytes(64)))
    liar = harbour.serve(harbour.store([*messages[:4], forged, *messages[5:]]), now_ms=NOW)
    good = harbour.serve(Later(harbour.store(messages), harbour), now_ms=NOW)
    node = OwnNode(tmp_path / "own", [liar, good])
    nodes.append(node)

    with caplog.at_level("WARNING"):
        node.loop.once()

    assert "responses received without TLS are invalid" in caplog.text
    assert "lies" not in caplog.text
    view = node.side.view()
    assert list(view["penalties"]) == [liar]
    assert view["complete"]
    assert node.store.head(sender.lane).contiguous_seq == 20
    assert node.side.lag() == {PARENT: 0}
    assert [client.address for client in node.loop._best_first({good, liar})] == [good, liar]


@pytest.mark.parametrize("forged", [True, False])
def test_a_liar_in_a_reconciliation_is_blamed(
    forged: bool, harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path
) -> None:
    """21-28: what a peer forged is passed on; a time that does not fit is nobody's fault."""
    sender = Sender()
    messages = [sender.message(seq) for seq in range(1, 6)]
    header = messages[4].header
    changed = (
        replace(header, signature=bytes(64))
        if forged
        else sender.key.sign_header(replace(header, timestamp=NOW + 60_000))
    )
    last = replace(messages[4], header=changed)
    peer = harbour.serve(harbour.store([*messages[:4], last]), now_ms=NOW)
    node = OwnNode(tmp_path / "own", [peer])
    nodes.append(node)
    node.is_unlisted = lambda _address: True

    node.reconciler.reconcile()

    (report,) = node.blamed
    assert report.peer == peer
    assert (report.rejected > 0) is forged
    assert node.store.stats().messages == 4


def test_a_missing_blob_is_asked_for_after_a_restart(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path
) -> None:
    """J7: a header that was stored without its blob before a restart gets it afterwards."""
    sender = Sender()
    message = sender.message(1, b"a large payload")
    address = harbour.serve(harbour.store([message]), now_ms=NOW)
    before = RelayStore.open(tmp_path / "own", RelayStoreConfig.small(), now_ms=NOW)
    before.put_many([replace(message, blob=None)], NOW)
    before.close()
    node = OwnNode(tmp_path / "own", [address])
    nodes.append(node)
    assert len(node.wanted) == 0

    node.loop.once()

    commitment = message.header.blob_commitment
    harbour.eventually(lambda: node.store.get_blob(commitment) == b"a large payload")
    harbour.eventually(lambda: not node.side.view()["fetching"] and not len(node.wanted))

    def counted() -> int:
        node.blobs.fetch_due()  # counts what came since; the fetcher tells it last
        return node.state.totals()["blobs"]

    harbour.eventually(lambda: counted() == 1)


def test_the_newest_missing_blobs_are_asked_for_after_a_restart(
    nodes: list[OwnNode],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """J7: more lack than the list holds, in three slices; the oldest is beyond the search."""
    monkeypatch.setattr("luxrelay.node.mesh.catch_up.blobs.LOOK_BACK_MAX", 4)
    monkeypatch.setattr("luxrelay.node.mesh.catch_up.blobs._ROWS_READ", 2)
    sender, node = Sender(), OwnNode(tmp_path / "own", [])
    nodes.append(node)
    node.wanted._max = 2
    bare = [
        replace(sender.message(seq, b"%d" % seq), blob=None, received_at=NOW - age_ms)
        for seq, age_ms in enumerate((500_000, 250_000, 250_000, 0, 0), 1)
    ]
    node.store.put_many(bare, NOW)

    node.blobs.fetch_due()

    wanted = [each.header.blob_commitment in node.wanted.named for each in bare]
    assert (wanted, node.wanted.forgotten) == ([False, False, False, True, True], 2)
    assert "older messages are not searched for blobs" in caplog.text


def test_blobs_that_made_room_do_not_come_back_with_a_restart(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path
) -> None:
    """21-36: what was let go for blob_cache_bytes is not asked for again."""
    sender = Sender()
    messages = [sender.message(seq, b"a large payload") for seq in (1, 2)]
    address = harbour.serve(harbour.store(messages), now_ms=NOW)
    before = OwnNode(tmp_path / "own", [address], blob_cache_bytes=15)
    before.store.put_many(messages, NOW)
    assert before.store.stats().blobs_dropped == 1
    before.close()
    node = OwnNode(tmp_path / "own", [address], blob_cache_bytes=15)
    nodes.append(node)

    node.loop.once()

    assert len(node.wanted) == 0
    assert node.store.stats().blobs_dropped == 0


def test_nothing_is_compared_while_a_catch_up_brings_it(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path
) -> None:
    """What is lacking comes once over a link; a catch-up that stands still is no reason."""
    sender = Sender()
    store = harbour.store([sender.message(seq) for seq in range(1, 61)])
    begun, released, reads = threading.Event(), threading.Event(), itertools.count(1)

    class Stalling:
        def __getattr__(self, name: str) -> Any:
            return getattr(store, name)

        def query(self, *asked: Any) -> Any:
            if next(reads) == 3:
                begun.set()
                released.wait(60)
            return store.query(*asked)

    address = harbour.serve(
        cast("SyncStore", Stalling()), SyncServerConfig(read_messages=8), now_ms=NOW
    )
    node = OwnNode(tmp_path / "own", [address])
    nodes.append(node)

    def compared() -> int:
        return harbour.servers[0].stats().requests.get(("ListHeld", "OK"), 0)

    run = threading.Thread(target=node.loop.once)
    run.start()
    try:
        assert begun.wait(60)
        assert node.state.expects(PARENT)
        node.reconciler.reconcile()
        assert compared() == 0
        node.reconciler.reconcile()  # it has not moved on since
        assert compared() == 1
    finally:
        released.set()
        run.join()
    assert node.store.tree_root() == store.tree_root()
    assert not node.state.expects(PARENT)
    node.reconciler.reconcile()
    assert compared() == 2


def test_a_peer_that_gave_a_gap_up_is_no_liar(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path
) -> None:
    """Its head claims nothing below its floor, which is no proof for us (P25)."""
    sender = Sender()
    theirs = harbour.store([sender.message(seq) for seq in (1, 2, 3, 7, 8)])
    theirs.skip_to(sender.lane, PARENT, 6)
    nodes.append(node := OwnNode(tmp_path / "own", [harbour.serve(theirs, now_ms=NOW)]))
    node.loop.once()
    assert node.state.totals()["withheld"] == 0
    assert (node.store.gaps(sender.lane), node.store.expected(sender.lane)) == ([(4, 6)], [(4, 6)])
    assert node.side.view()["complete"]

    theirs.put_many([sender.message(5)], NOW)
    node.reconciler.reconcile()
    assert node.store.gaps(sender.lane) == [(4, 4), (6, 6)], "with room, it is taken after all"


def test_a_hole_is_given_up_when_a_later_message_expires(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path
) -> None:
    """Not when the peer has forgotten it; but then nobody waits for it (P25)."""
    sender = Sender()
    large = sender.message(1, bytes(3_000), ahead_ms=-25_000)
    theirs = harbour.store([large, sender.message(2)])
    peers = [harbour.serve(theirs, now_ms=NOW)]
    nodes.append(node := OwnNode(tmp_path / "own", peers, namespace_quota_bytes=2_000))
    node.loop.once()
    assert (node.state.totals()["declined"], node.store.expected(sender.lane)) == (1, [(1, 1)])
    theirs.expire(large.header.timestamp + theirs.config.cold_store_ttl_ms)
    node.loop.once()
    assert (node.store.head(sender.lane).floor, node.state.expects(PARENT)) == (0, False)
    node.store.expire(NOW + node.store.config.cold_store_ttl_ms)
    assert (node.store.head(sender.lane).floor, node.store.expected(sender.lane)) == (2, [])


@pytest.mark.parametrize("seed", range(12))
def test_no_message_moves_once_unequal_relays_have_converged(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path, seed: int
) -> None:
    """Whatever their room, way to be full and thinning, with deletion cycles between."""
    rng, senders = random.Random(seed), [Sender() for _ in range(3)]
    messages = [
        sender.message(seq, rng.randbytes(rng.choice([10, 500, 4_000])))
        for sender in senders
        for seq in range(1, rng.randrange(2, 50))
    ]
    bounds: dict[str, Any] = {
        "namespace_quota_bytes": rng.choice([3_000, 20_000, 60_000, 500_000]),
        "when_full": rng.choice(list(WhenFull)),
        "thin_ratios": rng.choice([{}, {PARENT: 2}]),
        "thin_after_ms": 1,
    }
    theirs = harbour.store(messages)
    nodes.append(node := OwnNode(tmp_path / "own", [harbour.serve(theirs, now_ms=NOW)], **bounds))

    def pages_after(rounds: int) -> object:
        for _ in range(rounds):
            node.loop.once()
            node.reconciler.reconcile()
            node.store.expire(NOW)
        return node.side.moved()[0]

    converged = pages_after(10)
    assert converged
    assert pages_after(3) == converged, bounds
    assert node.state.totals()["failures"] == 0


def test_new_ends_of_lanes_are_told_once_a_minute(
    harbour: SyncHarness, nodes: list[OwnNode], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A peer may name more and more that it does not deliver."""
    sender = Sender()
    theirs = harbour.store([sender.message(1, ahead_ms=60_000)])
    nodes.append(node := OwnNode(tmp_path / "own", [harbour.serve(theirs, now_ms=NOW)]))
    node.is_unlisted = lambda _address: True

    def lines_after(steady_ms: int, seq: int) -> int:
        theirs.put_many([sender.message(seq, ahead_ms=60_000)], NOW)
        node.steady_ms = lambda: steady_ms
        node.loop.once()
        node.loop.once()
        return caplog.text.count("this node lacks")

    assert [lines_after(*each) for each in ((0, 2), (59_999, 3), (60_000, 4))] == [1, 1, 2]
