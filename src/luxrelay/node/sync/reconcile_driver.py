"""`reconcile_with`: fetches what a store lacks from one relay, by the cheapest comparison.

It first compares interval lists, a few bytes per namespace. Sequences are dense, so these settle
nearly everything. It then compares ranges of (timestamp, content id), which also finds forks of a
slot. For the whole store it compares the Merkle roots before that, which costs 33 bytes if they are
equal. Missing messages are fetched and passed to the sink, which verifies them like any other.

Only what both sides should have is compared: neither what may have expired on one side nor what may
still be in transit, with a margin for clock skew. Comparing contents costs both sides a read of
every id, and a million exceed a peer's CPU budget, so periodic comparisons take them a part at a
time (`ContentTurns`). Interval lists still cover the whole window in every round.

Source: decisions J4, J5, J11, P26; ADR 0006 §8.
"""

import time
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, fields, replace
from itertools import chain, islice
from typing import Final, NamedTuple, Protocol

from luxrelay.bus.header import ContentId, MsgHeader, NamespaceId
from luxrelay.bus.seq_ranges import minus, named, union
from luxrelay.errors import HeaderError, SyncArgumentError, SyncProtocolError
from luxrelay.node.store import NamespaceHead
from luxrelay.node.sync.backing import ComparedStore
from luxrelay.node.sync.reconciling import StoreTree, first_ids_of
from luxrelay.sync.heads import SeqRange
from luxrelay.sync.held import held_spans
from luxrelay.sync.messages import LaneRange, PageFlow, WireMessage
from luxrelay.sync.negentropy import Initiator, ReconcileConfig
from luxrelay.sync.postponed import Spans
from luxrelay.sync.reconcile import TreeConfig, TreeInitiator
from luxrelay.sync.report import AcceptResult, Outcome
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.config import LANES_MAX, WITHOUT_MAX
from luxrelay.sync.rpc.scope import CallScope
from luxrelay.sync.transfer import LinkWindow, TransferConfig

ROUND_IDS: Final = 131_072
"""Ids that a node compares in one round: well within the burst of an unauthenticated peer's
budget."""
_HEADS_READ: Final = 1_000
_PAGE_MESSAGES: Final = 1_000
_UNWANTED_GAPS: Final = 8
"""Gaps of a lane that are left out one by one; the others as one, with what lies between."""
_TRANSIT_S: Final = 0.2
_TRANSIT_LOOKS: Final = 5
_Wanted = dict[NamespaceId, tuple[NamespaceId, list[SeqRange]]]
"""The parent and the missing sequences of each namespace."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReconcilePlan:
    """The limits and methods of one reconciliation; times are in milliseconds."""

    ttl_ms: int = 600_000
    """Time to live of the store: what is older may be gone on one side."""
    skew_ms: int = 30_000
    """Clocks may be this far apart (H14)."""
    settle_ms: int = 2_000
    """Messages younger than this may still be in transit."""
    fetch_max: int = 10_000
    """Most messages fetched in one reconciliation; the next one continues."""
    spans_max: int = 4_096
    """Intervals of missing sequences asked for in one reconciliation: a relay that claims more than
    it sends costs no more questions; the next one goes on."""
    fetch_ids: int = 256
    """Messages asked for by content id in one call."""
    intervals_max: int = 1_000
    """Intervals of one namespace that are looked at."""
    without_max: int = WITHOUT_MAX
    """Ranges that the relay is asked to leave out of its set."""
    ranges: ReconcileConfig = field(default_factory=ReconcileConfig)
    """Bounds of the range method."""
    tree: TreeConfig = field(default_factory=TreeConfig)
    """Bounds of the tree method."""

    def __post_init__(self) -> None:
        """Refuse what cannot work."""
        for each in fields(self):
            value = getattr(self, each.name)
            if isinstance(value, int) and value < (0 if each.name.endswith("_ms") else 1):
                raise SyncArgumentError(f"{each.name} is too small", where="ReconcilePlan")


@dataclass(slots=True, kw_only=True)
class ReconcileReport:
    """The differences that one reconciliation found, and the messages that it fetched."""

    peer: str
    """The peer that was compared with."""
    methods: list[str] = field(default_factory=list)
    """What was compared: ``intervals``, ``tree``, ``ranges``."""
    rounds: int = 0
    """Questions asked."""
    bytes_sent: int = 0
    """Bytes of the questions, fetches apart."""
    bytes_received: int = 0
    """Bytes of the answers, fetches apart."""
    lacking: int = 0
    """Sequences that the relay says it holds and we lack."""
    need: int = 0
    """Contents that the relay has and we lack, forks among them."""
    have: int = 0
    """Contents that we have and the relay lacks; it finds them when it asks us."""
    fetched: int = 0
    """Messages that were received."""
    stored: int = 0
    """Fetched messages that were new and valid."""
    rejected: int = 0
    """Fetched messages that were invalid."""
    withheld: int = 0
    """Contents that the relay claimed and did not send."""
    unnamed: int = 0
    """Ranges that we would not keep, beyond ``without_max``; their messages come again."""
    compared: int = 0
    """Our contents that were compared by ranges."""
    next_ms: int = 0
    """Timestamp from which on contents are still to be compared, Unix milliseconds; 0 for none."""
    cut: bool = False
    """Whether a limit ended it early; the next one continues."""
    from_ms: int = 0
    """Timestamp from which on contents were to be compared, Unix milliseconds."""

    @property
    def equal(self) -> bool:
        """True when all was compared and nothing differed."""
        return not (self.lacking or self.need or self.have or self.cut or self.next_ms)


class ContentPart(NamedTuple):
    """The contents that one reconciliation compares."""

    from_ms: int
    """Lowest timestamp, Unix milliseconds; the beginning of the window where that is later."""
    ids: int
    """Our ids to compare, plus the rest of their last millisecond; 0 compares only intervals."""


class ContentTurns:
    """Chooses the contents that each round compares: parents take turns, and each resumes.

    Args:
        ids_max: Ids of one round, of all parents together.

    """

    def __init__(self, ids_max: int = ROUND_IDS) -> None:
        self.ids_max = self._left = ids_max
        self._from_ms: dict[NamespaceId | None, int] = {}
        """The time at which each parent resumes; the one that has waited longest first."""

    def begin(self, parents: Iterable[NamespaceId | None]) -> list[NamespaceId | None]:
        """Begin a round; return the parents in the order of their turns."""
        followed = dict.fromkeys(parents, 0)
        known = {parent: at_ms for parent, at_ms in self._from_ms.items() if parent in followed}
        # Known parents keep their order and their resume times; new ones follow them.
        self._from_ms, self._left = known | followed | known, self.ids_max
        return list(self._from_ms)

    def take(self, parent: NamespaceId | None) -> ContentPart:
        """Return what is due of a parent; its turn is used, whether or not the comparison ends."""
        if self._left:
            self._from_ms[parent] = self._from_ms.pop(parent)
        return ContentPart(self._from_ms[parent], self._left)

    def went(self, parent: NamespaceId | None, report: ReconcileReport) -> None:
        """Advance a parent past what was compared, or back to the start after the end."""
        self._from_ms[parent] = report.next_ms
        self._left = max(0, self._left - report.compared)


class ReconcileSink(Protocol):
    """Judges and stores what comes (`CatchUpSink` fits)."""

    def accept(
        self, peer: str, parent: NamespaceId, messages: Sequence[WireMessage]
    ) -> AcceptResult:
        """Validate the messages of one namespace and store the valid ones."""
        ...


def reconcile_with(
    client: RelaySyncClient,
    store: ComparedStore,
    sink: ReconcileSink,
    *,
    parent: NamespaceId | None,
    now_ms: int,
    plan: ReconcilePlan | None = None,
    window: LinkWindow | None = None,
    clock: Callable[[], float] = time.monotonic,
    postponed: Spans | None = None,
    losers: Container[bytes] = (),
    part: ContentPart | None = None,
    scope: CallScope | None = None,
    settled_only: bool = False,
) -> ReconcileReport:
    """Compare with one relay and fetch what we lack.

    Args:
        client: The relay.
        store: What we hold.
        sink: Where what is fetched goes.
        parent: A namespace and its lanes; None for everything.
        now_ms: Wall clock, Unix milliseconds.
        plan: Bounds.
        window: What is known of the link to the relay; it is kept up to date.
        clock: Monotonic seconds.
        postponed: Sequences that the relay is not asked for (G36).
        losers: Content ids that have lost their slots here; they are not fetched.
        part: Which contents are compared; None for as many as a set may hold.
        scope: Lets another thread cancel the calls.
        settled_only: Fetch only what the contents show, and so nothing younger than
            ``plan.settle_ms``. Intervals of sequences have no times.

    Raises:
        SyncUnreachableError: no answer in time.
        SyncRemoteError: an answer that cannot be used.
        LuxRelayError: whatever the sink raises.

    """
    plan = plan or ReconcilePlan()
    run = _ReconcileRun(client, store, sink, parent=parent, plan=plan, scope=scope)
    run.measure(window or LinkWindow(), clock)
    run.postponed = postponed or {}
    wanted = run.by_intervals()
    if not settled_only:
        run.fetch(wanted)
    run.by_contents(now_ms, losers, part or ContentPart(0, plan.ranges.set_max))
    return run.report


def fetch_missing(
    client: RelaySyncClient,
    store: ComparedStore,
    sink: ReconcileSink,
    *,
    parent: NamespaceId | None,
    among: Container[NamespaceId | None] | None,
    plan: ReconcilePlan,
    window: LinkWindow,
    postponed: Spans | None,
    contents: tuple[int, Container[bytes], ContentPart] | None,
    sleep: Callable[[float], object],
) -> ReconcileReport:
    """Do as `reconcile_with` does, but leave to gossip what it is about to bring.

    Only the parents ``among`` are fetched, if that is given. Contents are compared only if
    ``contents`` gives the time, the losers and the part.
    """
    run = _ReconcileRun(client, store, sink, parent=parent, plan=plan, scope=None)
    run.measure(window, time.monotonic)
    run.postponed = postponed or {}
    run.fetch(run.after_transit(run.by_intervals(among), sleep))
    if contents is not None:
        run.by_contents(*contents)
    return run.report


class _ReconcileRun:
    """The state of one reconciliation of the store with one relay."""

    def __init__(
        self,
        client: RelaySyncClient,
        store: ComparedStore,
        sink: ReconcileSink,
        *,
        parent: NamespaceId | None,
        plan: ReconcilePlan,
        scope: CallScope | None,
    ) -> None:
        self._client = client
        self._store = store
        self._sink = sink
        self._parent = parent
        self._plan = plan
        self._scope = scope
        self._rejected: set[ContentId] = set()
        self._listed = False
        """Whether the relay holds anything of the parent."""
        self._theirs: dict[NamespaceId, tuple[NamespaceId, int]] = {}
        """Parent and first sequence at the relay, of lanes that we know or ask for."""
        self._silence_s = TransferConfig().silence_s
        self._window = LinkWindow()
        self._clock = time.monotonic
        self.postponed: Spans = {}
        self.report = ReconcileReport(peer=client.address)

    def measure(self, window: LinkWindow, clock: Callable[[], float]) -> None:
        """Ask for as much as the link carries, by what is known of it."""
        self._window, self._clock = window, clock

    def by_intervals(self, among: Container[NamespaceId | None] | None = None) -> _Wanted:
        """Return the sequences that the relay holds and we lack."""
        report = self.report
        report.methods.append("intervals")
        report.rounds += 1
        wanted: _Wanted = {}
        noted = 0
        for lane in self._client.list_held(self._parent, scope=self._scope):
            report.bytes_received += lane.wire_bytes
            if among is not None and lane.parent_id not in among:
                continue
            self._listed |= bool(lane.spans)
            name, ours = lane.namespace_id, self._ours(lane.namespace_id)
            spans = named(minus(minus(lane.spans, ours), self.postponed.get(name, ())))
            report.lacking += sum(span.size for span in spans)
            if spans and noted > self._plan.spans_max:  # a list of 2 KB is 128 KB in memory
                report.cut = True
            elif spans:
                wanted[name] = (lane.parent_id, spans)
                noted += len(spans)
            if lane.spans and (ours or name in wanted or name in self.postponed):
                self._theirs[name] = lane.parent_id, lane.spans[0].first
        return wanted

    def after_transit(self, wanted: _Wanted, sleep: Callable[[float], object]) -> _Wanted:
        """Wait briefly while missing sequences arrive by themselves; return the others.

        Intervals have no times, so under load every listing shows messages that are in transit.
        """
        for _ in range(_TRANSIT_LOOKS if self.report.lacking < self._plan.fetch_max else 0):
            if not wanted:
                break
            sleep(_TRANSIT_S)
            before, wanted = wanted, {}
            for name, (parent, spans) in before.items():
                if left := named(minus(spans, self._ours(name))):
                    wanted[name] = parent, left
            if wanted == before:
                break
        return wanted

    def fetch(self, wanted: _Wanted) -> None:
        """Fetch sequences, as far as the plan allows."""
        report = self.report
        numbered = [
            (number, parent, LaneRange(namespace_id=name, from_seq=s.first - 1, to_seq=s.last))
            for name, (parent, spans) in wanted.items()
            for number, s in enumerate(spans)
        ]
        numbered.sort(key=lambda each: each[0])  # a call names each namespace once
        asked = deque((parent, lane) for _, parent, lane in numbered)
        report.cut = report.cut or len(asked) > self._plan.spans_max
        left = self._plan.spans_max
        while asked and left > 0:
            room = self._plan.fetch_max - report.fetched
            if room <= 0:
                report.cut = True
                return
            left -= self._fetch_spans(asked, min(left, LANES_MAX), min(room, _PAGE_MESSAGES))

    def _fetch_spans(
        self, asked: deque[tuple[NamespaceId, LaneRange]], lanes_max: int, rows_max: int
    ) -> int:
        """Fetch the first spans, each namespace once, in one call; return how many it ended.

        Spans that the call did not reach, and the rest of a span that it cut, are requeued first.
        """
        chosen: dict[NamespaceId, tuple[NamespaceId, LaneRange]] = {}
        while asked and len(chosen) < lanes_max:
            parent, lane = asked[0]
            if lane.namespace_id in chosen:
                break
            chosen[lane.namespace_id] = (parent, lane)
            asked.popleft()
        with self._asking() as flow:
            pages = self._client.sync_lanes(
                [lane for _, lane in chosen.values()],
                rows_max,
                max_bytes=flow.page_bytes,
                flow=flow,
                scope=self._scope,
            )
        if not pages:
            raise SyncProtocolError("a page without a lane", where=self._client.address)
        by_parent: dict[NamespaceId, list[WireMessage]] = defaultdict(list)
        again: list[tuple[NamespaceId, LaneRange]] = []
        for (parent, lane), page in zip(chosen.values(), pages, strict=False):
            by_parent[parent] += page.messages
            if page.status.has_more:
                again.append((parent, replace(lane, from_seq=page.status.last_seq)))
        for parent, messages in by_parent.items():
            self._hand_over(parent, messages)
        ended = len(pages) - len(again)
        asked.extendleft(reversed([*again, *list(chosen.values())[len(pages) :]]))
        return ended

    @contextmanager
    def _asking(self) -> Iterator[PageFlow]:
        """Yield how the next answer is to come, and measure how it does."""
        window, clock = self._window, self._clock
        expected = left = window.page_bytes

        def took(size_bytes: int) -> None:
            nonlocal left
            part = min(size_bytes, left)
            left -= part
            window.came(size_bytes, clock(), part)

        window.asked(expected, clock())
        late = True
        try:
            yield PageFlow(
                silence_s=self._silence_s,
                page_bytes=expected,
                frame_bytes=window.frame_bytes,
                blob_bytes=window.blob_bytes,
                took=took,
            )
            late = False
        finally:
            window.ended(left, clock(), late=late)

    def _ours(self, namespace: NamespaceId) -> tuple[SeqRange, ...]:
        """Return what we hold, and what is below everything we expect still."""
        head, limit = self._store.head(namespace), self._plan.intervals_max
        gaps = self._store.expected(namespace, limit)
        spans, _ = held_spans(1 if head.latest_seq else 0, head.latest_seq, gaps, limit)
        return spans

    def by_contents(self, now_ms: int, losers: Container[bytes], part: ContentPart) -> None:
        """Compare content ids, and fetch those we lack."""
        plan, report = self._plan, self.report
        from_ms = report.from_ms = max(part.from_ms, now_ms - plan.ttl_ms + plan.skew_ms)
        to_ms = max(1, now_ms - plan.settle_ms)
        # A node that is far behind could fetch no more, and the relay would read all it has for
        # nothing.
        if not part.ids or (report.cut and report.fetched >= plan.fetch_max):
            report.next_ms = max(1, from_ms)
            return
        if self._parent is None and self._same_tree(now_ms):
            return
        unwanted = chain.from_iterable(self._unwanted(name, from_ms) for name in self._theirs)
        without = list(islice(unwanted, plan.without_max))
        report.unnamed = sum(1 for _ in unwanted)
        most = plan.ranges.set_max
        held, last_ms = first_ids_of(
            self._store,
            self._parent,
            (from_ms, to_ms),
            enough=min(part.ids, most),
            limit=most,
            without=without,
        )
        initiator = Initiator(held, plan.ranges)
        self._exchange(initiator, "ranges", from_ms, last_ms, without)
        # What was invalid a moment ago is not asked for again, nor held against the relay twice.
        need = [each for each in initiator.need if each not in self._rejected]
        stored = report.stored
        self._fetch_contents([each for each in need if each not in losers])
        report.compared, report.next_ms = len(held), last_ms + 1 if last_ms < to_ms else 0
        # The part is due again while it brings messages, and after a relay that has none of it.
        if (report.cut and report.stored > stored) or (held and not self._listed):
            report.next_ms = max(1, from_ms)

    def _unwanted(self, name: NamespaceId, from_ms: int) -> list[LaneRange]:
        """Return what the relay holds of a lane and our store would not keep.

        A content id says nothing of its slot, so the relay has to leave these out.
        """
        (parent, first), store = self._theirs[name], self._store
        spans = list(self.postponed.get(name, ()))
        if not store.keeps_older(name, parent):
            head, limit = store.head(name), self._plan.intervals_max
            held, _ = held_spans(head.earliest_seq, head.latest_seq, store.gaps(name, limit), limit)
            # Deleted messages that are too old to be compared need no mention, and what the relay
            # has in their slots then belongs to a lane that has begun again.
            if isinstance(head, NamespaceHead) and 0 < head.floor_ms < from_ms:
                first = max(first, head.floor + 1)
            # A queue also releases above a hole. The list of holes ends at its limit.
            holes = store.expected(name, limit)
            last = head.contiguous_seq if len(holes) >= limit else head.latest_seq
            gone = named(minus([(first, last)], union(held, holes)))
            spans += gone[:_UNWANTED_GAPS]
            if rest := gone[_UNWANTED_GAPS:]:
                spans.append(SeqRange(rest[0].first, rest[-1].last))
        return [
            LaneRange(namespace_id=name, from_seq=span.first - 1, to_seq=span.last)
            for span in named(union(spans))
        ]

    def _same_tree(self, now_ms: int) -> bool:
        """Compare the roots alone."""
        initiator = TreeInitiator(StoreTree(self._store, lambda: now_ms), TreeConfig(rounds_max=1))
        self._exchange(initiator, "tree", 0, 0)
        equal = not initiator.cut
        if not equal:
            self.report.cut = False  # the ranges say where
        return equal

    def _exchange(
        self,
        initiator: Initiator | TreeInitiator,
        method: str,
        from_ms: int,
        to_ms: int,
        without: Sequence[LaneRange] = (),
    ) -> None:
        report = self.report
        report.methods.append(method)
        sent, received = self._client.reconcile(
            initiator,
            parent=self._parent,
            from_ms=from_ms,
            to_ms=to_ms,
            without=without,
            scope=self._scope,
        )
        report.rounds += initiator.rounds
        report.bytes_sent += sent
        report.bytes_received += received
        report.need += len(initiator.need)
        report.have += len(initiator.have)
        report.cut = report.cut or initiator.cut

    def _fetch_contents(self, wanted: Sequence[bytes]) -> None:
        room = max(0, self._plan.fetch_max - self.report.fetched)
        self.report.cut = self.report.cut or len(wanted) > room
        parents: dict[NamespaceId, NamespaceId] = {}
        for start in range(0, min(room, len(wanted)), self._plan.fetch_ids):
            asked = wanted[start : min(room, start + self._plan.fetch_ids)]
            with self._asking() as flow:
                for found, missing in self._client.iter_contents(
                    asked, flow=flow, scope=self._scope
                ):
                    self.report.withheld += len(missing)
                    self._take_contents(found, parents)

    def _take_contents(
        self, found: Sequence[WireMessage], parents: dict[NamespaceId, NamespaceId]
    ) -> None:
        by_lane: dict[NamespaceId, list[WireMessage]] = defaultdict(list)
        for message in found:
            by_lane[message.namespace_id].append(message)
        for namespace, messages in by_lane.items():
            if namespace not in parents:
                parents[namespace] = self._parent_of(namespace)
            messages.sort(key=lambda message: message.seq)
            self._hand_over(parents[namespace], messages)

    def _parent_of(self, namespace: NamespaceId) -> NamespaceId:
        """Return the parent from our store, else from the relay; the sink verifies it."""
        head = self._store.head(namespace)
        if head.latest_seq:
            return head.parent
        return self._parent or self._client.get_head(namespace).parent_id

    def _hand_over(self, parent: NamespaceId, messages: Sequence[WireMessage]) -> None:
        if not messages:
            return
        if self._parent is not None and parent != self._parent:
            raise SyncProtocolError(
                "the relay's answer cannot be used: a namespace of another parent",
                where=self._client.address,
            )
        result = self._sink.accept(self._client.address, parent, messages)
        self.report.fetched += len(messages)
        self.report.stored += result.count(Outcome.STORED)
        for message, outcome in zip(messages, result.outcomes, strict=True):
            if outcome is Outcome.REJECTED:
                self.report.rejected += 1
                with suppress(HeaderError):  # what is no header has no content id
                    self._rejected.add(MsgHeader.decode(message.header).content_id)
