"""`run_catchup`: the catch-up machine over real relays, a table from action to effect.

Requests run in a few threads; their answers come back through one queue to the calling thread,
which alone feeds the machine and the sink. So the sink is never called twice at once, and what is
under way in memory is bounded by ``pages_max`` pages of ``page_bytes``.

Source: LP-6421 §2.3; decisions P24, P25, P26; 21-25 to 21-28, 21-56.
"""

import queue
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import Final, Protocol

from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.header import NamespaceId
from luxrelay.errors import LuxRelayError, SyncUnreachableError
from luxrelay.node.sync.workers import Workers
from luxrelay.sync.actions import AskHeads, AskPage, Fault, Finished, SkipTo
from luxrelay.sync.catchup import CatchUp
from luxrelay.sync.heads import PeerHead, SeqRange, without_erased_end
from luxrelay.sync.messages import LaneRange, PageFlow, SyncPage, WireMessage
from luxrelay.sync.params import CatchUpConfig
from luxrelay.sync.postponed import Spans
from luxrelay.sync.report import AcceptResult, CatchUpProgress, CatchUpReport
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.deadlines import MARGIN_S
from luxrelay.sync.rpc.scope import CallScope
from luxrelay.sync.transfer import LinkWindow, Transfer

POLL_S: Final = 0.1
"""How soon a cancelled catch-up notices, seconds."""
PROGRESS_S: Final = 0.5
"""Time between two reports of progress, seconds."""
PART_S: Final = 0.2
"""Shortest time between two parts of one call, seconds: each costs a sync of the disk."""
_HEADS_A_STEP: Final = 100
"""Heads of a listing that count as progress."""


class CatchUpSink(Protocol):
    """The node's side: what it holds, and what it does with what arrives. One thread calls it."""

    def heads(self, parent: NamespaceId | None) -> Iterable[PeerHead]:
        """Return our heads of a parent and its lanes, or of every namespace."""
        ...

    def gaps(self, namespace_id: NamespaceId, limit: int) -> Sequence[tuple[int, int]]:
        """Return the lowest missing ``(first, last)`` between contiguous head and latest."""
        ...

    def accept(
        self, peer: str, parent: NamespaceId, messages: Sequence[WireMessage]
    ) -> AcceptResult:
        """Validate the messages of one namespace by the sync rules and store the valid ones.

        Returns when they are durable; never called without a message. The namespace is ``parent``
        or claims to be a lane of it.

        Source: docs/reference/verdicts.md; P39, H14; 21-27.
        """
        ...

    def skip_to(self, namespace_id: NamespaceId, parent: NamespaceId, seq: int) -> None:
        """Report that no peer that answered has the holes up to ``seq``; the run continues above.

        They may still exist elsewhere. A sink that moves its contiguous head never asks again.
        """
        ...


class Cancelled(Protocol):
    """Tells whether to stop; `threading.Event` fits."""

    def is_set(self) -> bool:
        """True when the catch-up should end."""
        ...


@dataclass(frozen=True, slots=True)
class _Listed:
    request: int
    heads: list[PeerHead]
    held: Spans


@dataclass(frozen=True, slots=True)
class _Received:
    request: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class _Fetched:
    request: int
    """The first of the call's."""
    pages: list[tuple[AskPage, SyncPage]]
    passed_over: Sequence[AskPage] = ()
    """The pages that the call did not reach."""


@dataclass(frozen=True, slots=True)
class _Failed:
    request: int
    fault: Fault
    error: BaseException | None = None
    """An unexpected exception, to be raised in the calling thread."""
    reason: str = ""
    """What happened, in words."""


@dataclass(frozen=True, slots=True)
class _PartialPage:
    """Messages of a call that is still under way."""

    request: int
    lanes: list[tuple[AskPage, Sequence[WireMessage]]]
    """Maps each lane to all messages received so far."""


_Answer = _Listed | _Received | _PartialPage | _Fetched | _Failed
_NOTHING: Final = AcceptResult(outcomes=(), contiguous_seq=0)


def run_catchup(
    clients: Sequence[RelaySyncClient],
    sink: CatchUpSink,
    config: CatchUpConfig | None = None,
    *,
    parent: NamespaceId | None = None,
    windows: Mapping[str, LinkWindow] | None = None,
    postponed: Mapping[str, Spans] | None = None,
    clock: Callable[[], float] = time.monotonic,
    cancelled: Cancelled | None = None,
    gives_way: Callable[[], bool] | None = None,
    on_progress: Callable[[CatchUpProgress], None] | None = None,
    own_head: Callable[[PeerHead], PeerHead | None] = lambda _theirs: None,
) -> CatchUpReport:
    """Bring the sink level with the relays, as far as they have what is missing.

    Blocks until done; call it in a worker thread from an event loop. What arrived is in the sink
    whatever happens, and a later call goes on from there. The clients stay open.

    Args:
        clients: Relays to ask, best first, each address once; ``peer`` is the address.
        sink: What we hold, and where messages go.
        config: Bounds.
        parent: Catch up this namespace and its lanes; None for every namespace.
        windows: What is known of the links to relays, by address; it is kept up to date.
        postponed: What each relay is not asked for, by address (G36).
        clock: Monotonic seconds.
        cancelled: Set to end early, within a moment.
        gives_way: Asked once, before the first page; True cancels the catch-up.
        on_progress: Called in this thread now and then, and at the end.
        own_head: Given a relay's head of a lane in which the sink has listed no messages, returns
            the head to compare it with; None keeps the listed one, if any.

    Raises:
        SyncArgumentError: too many clients, or one address twice.
        LuxRelayError: whatever the sink raises, a full disk for example; calls under way are ended.

    Source: P24, P25, P26.

    """
    run = _CatchUpRun(
        clients,
        sink,
        CatchUp(
            [client.address for client in clients],
            parent=parent,
            windows=windows,
            postponed=postponed,
            config=config,
        ),
        config or CatchUpConfig(),
        parent=parent,
        clock=clock,
        gives_way=gives_way,
        own_head=own_head,
    )
    try:
        return run.to_end(cancelled, on_progress)
    finally:
        run.close()


class _CatchUpRun:
    """One catch-up: the machine, its threads and their answers."""

    def __init__(
        self,
        clients: Sequence[RelaySyncClient],
        sink: CatchUpSink,
        machine: CatchUp,
        config: CatchUpConfig,
        *,
        parent: NamespaceId | None,
        clock: Callable[[], float],
        gives_way: Callable[[], bool] | None,
        own_head: Callable[[PeerHead], PeerHead | None],
    ) -> None:
        self._own_head = own_head
        self._filled: set[NamespaceId] = set()
        """The lanes in which the sink has listed messages."""
        self._gives_way = gives_way
        self._clients = {client.address: client for client in clients}
        self._sink = sink
        self._config = config
        self._parent = parent
        self._clock = clock
        self._machine = machine
        self._plain = {each.address for each in clients if each.config.frame_messages == 1}
        """Relays that answer for one namespace a call."""
        self._answers: queue.SimpleQueue[_Answer] = queue.SimpleQueue()
        self._holed: dict[NamespaceId, int] = {}
        """Our lanes with holes, and the head above which a peer would be asked for several."""
        self._scope = CallScope()
        self._reasons: dict[str, str] = {}
        """Maps each peer to why its last failed call failed."""
        self._due: dict[int, tuple[AskHeads | AskPage, Transfer]] = {}
        """The watchdog of each request, in case its thread never reports; progress extends it."""
        self._stored: dict[int, AcceptResult] = {}
        """The sink's results for the messages received so far, by request in flight."""
        self._few_left = config.few_messages if config.few_blob_bytes < MAX_BLOB_BYTES else 0
        # Listings have threads of their own: a relay that is slow to list delays no page.
        workers = config.pages_max + max(1, len(clients))
        self._pool = Workers(workers, "luxrelay-catchup")

    def to_end(
        self,
        cancelled: Cancelled | None,
        on_progress: Callable[[CatchUpProgress], None] | None,
    ) -> CatchUpReport:
        """Drive the machine until it has finished."""
        heads, gaps = self._own()
        self._filled = {head.namespace_id for head in heads if head.earliest_seq}
        for head in heads:
            if holes := gaps.get(head.namespace_id):
                self._holed[head.namespace_id] = 0 if len(holes) > 1 else head.latest_seq
        self._machine.start(heads, gaps, self._clock())
        reported_at = self._clock()
        while not self._act():
            if cancelled is not None and cancelled.is_set():
                self._machine.cancel(self._clock())
                continue
            self._wait()
            if on_progress is not None and self._clock() - reported_at >= PROGRESS_S:
                reported_at = self._clock()
                on_progress(self._machine.progress())
        if on_progress is not None:
            on_progress(self._machine.progress())
        report = self._machine.report()
        peers = tuple(
            replace(each, reason=self._reasons.get(each.peer, "")) for each in report.peers
        )
        return replace(report, peers=peers)

    def close(self) -> None:
        """End every call under way; a thread that hangs in one is left behind."""
        self._scope.cancel()
        self._pool.close()

    def _own(self) -> tuple[list[PeerHead], Mapping[NamespaceId, list[SeqRange]]]:
        heads = list(self._sink.heads(self._parent))
        gaps: dict[NamespaceId, list[SeqRange]] = {}
        for head in heads:
            if head.latest_seq > head.contiguous_seq:
                found = self._sink.gaps(head.namespace_id, self._config.holes_max)
                gaps[head.namespace_id] = [SeqRange(first, last) for first, last in found]
        return heads, gaps

    def _act(self) -> bool:
        """Run the machine's actions; return whether it has finished."""
        finished = False
        calls: dict[int, list[AskPage]] = {}
        for action in self._machine.drain():
            match action:
                case AskHeads():
                    self._restart_watchdog(action)
                    self._pool.submit(partial(self._list, action))
                case AskPage():
                    self._restart_watchdog(action)
                    calls.setdefault(action.call, []).append(action)
                case SkipTo():
                    self._sink.skip_to(action.namespace_id, action.parent, action.seq)
                case Finished():
                    finished = True
        if calls and (gives_way := self._gives_way) is not None:
            self._gives_way = None
            if gives_way():
                self._machine.cancel(self._clock())
                return True
        for asks in calls.values():
            self._pool.submit(partial(self._fetch, self._lightened(asks)))
        return finished

    def _lightened(self, asks: list[AskPage]) -> list[AskPage]:
        """Return the pages of a call, without large blobs if they are among the few."""
        rows = sum(ask.to_seq - ask.from_seq for ask in asks)
        if rows > self._few_left:
            return asks
        self._few_left -= rows
        most = min(asks[0].max_blob_bytes or MAX_BLOB_BYTES, self._config.few_blob_bytes)
        return [replace(ask, max_blob_bytes=most) for ask in asks]

    def _wait(self) -> None:
        """Feed the next answer, or the passing of time."""
        now = self._clock()
        wake_at = self._machine.wake_at()
        pause = POLL_S if wake_at is None else min(POLL_S, max(0.0, wake_at - now))
        try:
            answer = self._answers.get(timeout=pause)
        except queue.Empty:
            if wake_at is not None and wake_at <= self._clock():
                self._machine.wake(self._clock())
            self._end_overdue()
            return
        waiting = self._due.get(answer.request)
        if waiting is not None and not isinstance(answer, _Failed):
            # Answers of one peer come one after another: those behind it wait for it.
            for ask, _ in list(self._due.values()):
                if ask.peer == waiting[0].peer:
                    self._restart_watchdog(ask)
        self._feed(answer)

    def _feed(self, answer: _Answer) -> None:
        match answer:
            case _Received(request, size_bytes):
                self._machine.came(request, size_bytes, self._clock())
            case _Listed(request, heads, held):
                self._due.pop(request, None)
                others = (each for each in heads if each.namespace_id not in self._filled)
                own = filter(None, map(self._own_head, others))
                self._machine.heads_received(request, heads, self._clock(), held, own)
            case _PartialPage(_, lanes):
                self._store(lanes)
            case _Fetched():
                self._take(answer)
            case _Failed(request):
                self._fail(answer, self._due.pop(request, None))

    def _fail(self, failed: _Failed, asked: tuple[AskHeads | AskPage, Transfer] | None) -> None:
        if failed.error is not None:
            raise failed.error
        if asked is not None:
            self._reasons[asked[0].peer] = failed.reason
        stored = self._stored.pop(failed.request, None)
        self._machine.failed(failed.request, failed.fault, self._clock(), stored)

    def _restart_watchdog(self, ask: AskHeads | AskPage) -> None:
        """Restart a request's watchdog, so that the call's own deadlines expire first."""
        config = self._clients[ask.peer].config
        step_s = config.page_s if isinstance(ask, AskPage) else config.call_s
        whole_s = step_s + config.connect_s + 4 * MARGIN_S
        self._due[ask.request] = ask, Transfer(whole_s, self._clock())

    def _end_overdue(self) -> None:
        """Fail the requests whose threads should have reported long ago."""
        now = self._clock()
        for request in [each for each, (_, due) in self._due.copy().items() if due.late(now)]:
            ask, _ = self._due.pop(request)
            self._reasons[ask.peer] = "the relay did not answer in time, and its call did not end"
            self._machine.failed(request, Fault.UNREACHABLE, now, self._stored.pop(request, None))

    def _store(self, lanes: Iterable[tuple[AskPage, Sequence[WireMessage]]]) -> None:
        """Hand what is new to the sink, all of a parent at once: each time waits for the disk."""
        by_parent: dict[NamespaceId, list[tuple[AskPage, Sequence[WireMessage]]]] = {}
        for ask, came in lanes:
            if new := came[len(self._stored.get(ask.request, _NOTHING).outcomes) :]:
                by_parent.setdefault(ask.parent, []).append((ask, new))
        for parent, parts in by_parent.items():
            messages = [message for _, new in parts for message in new]
            whole = self._sink.accept(parts[0][0].peer, parent, messages)
            alone = whole.contiguous_seq if len(parts) == 1 else 0
            outcomes = iter(whole.outcomes)
            for ask, new in parts:
                before = self._stored.get(ask.request, _NOTHING).outcomes
                self._stored[ask.request] = AcceptResult(
                    outcomes=(*before, *islice(outcomes, len(new))),
                    contiguous_seq=whole.reached.get(ask.namespace_id, alone),
                )

    def _take(self, fetched: _Fetched) -> None:
        """Store the rest of a call's messages, and report its pages to the machine."""
        self._store((ask, page.messages) for ask, page in fetched.pages)
        for ask, page in fetched.pages:
            self._due.pop(ask.request, None)
            seqs = [message.seq for message in page.messages]
            result = self._stored.pop(ask.request, _NOTHING)
            self._machine.page_stored(ask.request, seqs, page.status, result, self._clock())
        for ask in fetched.passed_over:
            self._due.pop(ask.request, None)
            self._machine.passed_over(ask.request, self._clock())

    def _list(self, ask: AskHeads) -> None:
        client = self._clients[ask.peer]

        def work() -> _Answer:
            listed = []
            with closing(client.list_heads(ask.parent, scope=self._scope)) as heads:
                for head in islice(heads, self._config.heads_max + 1):
                    listed.append(without_erased_end(head))
                    if not len(listed) % _HEADS_A_STEP and ask.request in self._due:
                        self._restart_watchdog(ask)
            return _Listed(ask.request, listed, self._held(ask, listed))

        self._answers.put(_guarded(ask.request, work))

    def _held(self, ask: AskHeads, heads: Sequence[PeerHead]) -> Spans:
        """Return what a peer holds of lanes with holes on both sides; no call without such."""
        both = {
            head.namespace_id
            for head in heads
            if head.latest_seq > self._holed.get(head.namespace_id, head.latest_seq)
            and (head.contiguous_seq < head.latest_seq or 0 < head.earliest_seq < head.floor_seq)
        }
        found: dict[NamespaceId, Sequence[SeqRange]] = {}
        if not both:
            return found
        listing = self._clients[ask.peer].list_held(ask.parent, scope=self._scope)
        room = self._config.heads_max
        with suppress(LuxRelayError), closing(listing):  # without it, pages say the same
            for lane in islice(listing, len(heads)):
                if lane.namespace_id in both and not lane.cut and len(lane.spans) <= room:
                    found[lane.namespace_id] = lane.spans
                    room -= len(lane.spans)
        return found

    def _fetch(self, asks: Sequence[AskPage]) -> None:
        """Request pages in one call, or one by one from a relay that lacks multi-lane calls."""
        first = asks[0]
        if len(asks) > 1 and first.peer not in self._plain:
            parts = self._parts(asks)
            answer = _guarded(first.request, partial(self._lanes, asks, parts))
            if parts.handed or not (isinstance(answer, _Failed) and answer.fault is Fault.UNUSABLE):
                self._put(answer, asks)
                return
            if answer.error is None:
                self._plain.add(first.peer)
        for ask in asks:
            self._put(_guarded(ask.request, partial(self._page, ask)), [ask])

    def _put(self, answer: _Answer, asks: Sequence[AskPage]) -> None:
        """Hand an answer over; a failed call has failed for each of its pages."""
        if isinstance(answer, _Failed):
            for ask in asks:
                self._answers.put(replace(answer, request=ask.request))
        else:
            self._answers.put(answer)

    def _page(self, ask: AskPage) -> _Answer:
        page = self._clients[ask.peer].sync_page(
            ask.namespace_id,
            ask.from_seq,
            ask.to_seq,
            ask.max_messages,
            cursor=ask.cursor,
            max_bytes=ask.max_bytes,
            flow=self._flow(ask, self._parts([ask])),
            scope=self._scope,
        )
        return _Fetched(ask.request, [(ask, page)])

    def _lanes(self, asks: Sequence[AskPage], parts: _Parts) -> _Answer:
        first = asks[0]
        lanes = [
            LaneRange(
                namespace_id=ask.namespace_id,
                from_seq=ask.from_seq,
                to_seq=ask.to_seq,
                cursor=ask.cursor,
            )
            for ask in asks
        ]
        pages = self._clients[first.peer].sync_lanes(
            lanes,
            max(ask.max_messages for ask in asks),
            max_bytes=first.max_bytes,
            flow=self._flow(first, parts),
            scope=self._scope,
        )
        served = list(zip(asks, pages, strict=False))
        return _Fetched(first.request, [*served], asks[len(served) :])

    def _parts(self, asks: Sequence[AskPage]) -> _Parts:
        return _Parts(asks, self._answers, self._clock, self._clock() + self._config.store_after_s)

    def _flow(self, ask: AskPage, parts: _Parts) -> PageFlow:
        return PageFlow(
            silence_s=self._config.transfer.silence_s,
            frame_bytes=ask.max_frame_bytes,
            blob_bytes=ask.max_blob_bytes,
            took=lambda size_bytes: self._answers.put(_Received(ask.request, size_bytes)),
            so_far=parts.offer,
        )


@dataclass(slots=True)
class _Parts:
    """Hands the messages of a slow call to the storing thread before its end."""

    asks: Sequence[AskPage]
    answers: queue.SimpleQueue[_Answer]
    clock: Callable[[], float]
    due: float
    handed: bool = False

    def offer(self, lanes: Sequence[Sequence[WireMessage]]) -> None:
        """Pass on the messages received so far, at most every `PART_S`."""
        if (now := self.clock()) >= self.due:
            self.due, self.handed = now + PART_S, True
            copies = map(list, lanes)
            self.answers.put(
                _PartialPage(self.asks[0].request, [*zip(self.asks, copies, strict=False)])
            )


def _guarded(request: int, work: Callable[[], _Answer]) -> _Answer:
    """Return the result of ``work``, or its fault as a value, since a worker cannot raise it."""
    try:
        return work()
    except SyncUnreachableError as failure:
        return _Failed(request, Fault.UNREACHABLE, reason=failure.what)
    except LuxRelayError as failure:
        return _Failed(request, Fault.UNUSABLE, reason=failure.what)
    except BaseException as error:  # noqa: BLE001 - raised again in the calling thread
        return _Failed(request, Fault.UNUSABLE, error)
