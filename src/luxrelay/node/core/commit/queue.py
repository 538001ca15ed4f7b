"""`CommitQueue`: batch commit of what clients publish.

The requests that have arrived since the last commit form a batch. One worker thread validates it,
stores it with one write and one sync, and signs one announcement for each topic; the loop then
sends these and answers each request. A request that finds the queue idle starts at once.

The requests of one caller are validated as one batch, apart from those of others, so that its CPU
time and any failure stay its own. Requests that could keep others waiting have threads of their
own: large ones, those with KZG proofs or a question to the provider, and any while the relay
catches up. `CommitScheduler` forms the batches, and refuses what has waited too long.
"""

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from luxrelay.base.limits.metering import PAYER
from luxrelay.bus import NamespaceId
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.verdict import Receipt
from luxrelay.errors import GatewayError, LuxRelayError, StoreError
from luxrelay.node.core.commit.audience import OnlyCopyGuard
from luxrelay.node.core.commit.batch import Batch, Checked
from luxrelay.node.core.commit.clients import ClientIngest, Publication
from luxrelay.node.core.commit.request import CommitOutcome, PublishRequest, RequestState
from luxrelay.node.core.commit.scheduler import CommitScheduler, QueueLimits, RequestKind
from luxrelay.node.core.fitness.assessment import Fitness
from luxrelay.node.core.limits.load import PublishLoad
from luxrelay.node.core.limits.threads import OwnThread, start_in_thread
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.topics.directory import TopicDirectory

REQUEST_BYTES_MAX: Final = 16 * 1024
"""Largest request that is small: some 50 signatures, or a few milliseconds."""
_REFUSING_THREADS: Final = 2
_REFUSING_MAX: Final = 1024


@dataclass(slots=True, eq=False)
class _Pending:
    """Requests that share a commit, and what has become of each."""

    requests: Sequence[PublishRequest]
    ended: Callable[[], None]
    """Gives its thread to the next batch."""
    failed: dict[PublishRequest, Exception] = field(default_factory=dict)
    slow: list[PublishRequest] = field(default_factory=list)
    """They need a thread of their own."""
    checked: list[PublishRequest] = field(default_factory=list)
    """The checked requests, in the order of the publication's receipts."""
    publication: Publication | None = None


class CommitQueue:
    """Commits and answers publish requests; on the loop.

    Args:
        ingest: Validates, stores and announces.
        names: Learns the names of the topics.
        work: Has the threads for slow requests, and the CPU meter.
        limits: When requests are refused.
        load: Counts commits and refusals.
        on_fault: Logs an error that a request has raised while it was answered.

    """

    def __init__(
        self,
        ingest: ClientIngest,
        names: TopicDirectory,
        work: WorkerPool,
        limits: QueueLimits,
        load: PublishLoad,
        *,
        on_fault: Callable[[str, Exception], None],
    ) -> None:
        self._ingest, self._names, self._work, self._on_fault = ingest, names, work, on_fault
        # `float` stands for a clock that does not run.
        self._cpu_clock = float if work.meter is None else work.meter.cpu_clock
        # Slow requests leave some of the threads to reads.
        slow_at_once = max(1, work.at_once_max // 2)
        self._scheduler = CommitScheduler(limits, load, slow_at_once, self._start, self._finish)
        self._thread = OwnThread()
        self._refusing = WorkerPool(_REFUSING_THREADS, _REFUSING_MAX, work.meter)
        """Refusals have a pool apart from ``work``, whose threads may be waiting for the disk."""

    # 1. On the loop: the request waits for its batch.

    def submit(self, request: PublishRequest) -> None:
        """Start a request, or queue it for the next batch.

        Raises:
            GatewayError: too many wait (``gateway.busy``); its ``done`` is not called. That gets
                the same error if the request waits too long.

        """
        if (fitness := self._ingest.fitness.current).refuses(Service.PUBLISH):
            trio.lowlevel.spawn_system_task(self._refuse, request, fitness)
        elif self._ingest.barrier.left_ms():
            trio.lowlevel.spawn_system_task(self._commit_alone, _Pending([request], lambda: None))
        else:
            # Each HTTP connection and each WebSocket is read by one task, which calls this.
            request.connection = id(trio.lowlevel.current_task())
            if request.size_bytes > REQUEST_BYTES_MAX:
                request.kind = RequestKind.LARGE
            self._scheduler.add(request, request.kind)

    def _start(
        self, requests: list[PublishRequest], kind: RequestKind, ended: Callable[[], None]
    ) -> None:
        pending = _Pending(requests, ended)
        if kind >= RequestKind.SLOW:
            trio.lowlevel.spawn_system_task(self._commit_alone, pending)
            return
        store, stored = partial(self._store, pending), partial(self._on_stored, pending)
        try:
            if kind is RequestKind.SMALL:
                # Under load, its write and sync overlap the answers to the last batch.
                self._thread.run(store, stored, now=len(requests) > 1)
            else:
                start_in_thread(store, lambda outcome: stored(getattr(outcome, "error", None)))
        except (RuntimeError, OSError) as error:  # the system has no thread left
            trio.lowlevel.current_trio_token().run_sync_soon(self._end, pending, error)

    async def _commit_alone(self, pending: _Pending) -> None:
        (request,) = pending.requests
        PAYER.set(request.payer if request.metered else None)

        def store() -> None:
            PAYER.set(request.payer)  # in this thread only: no transport prepays KZG proofs
            self._store(pending, shared=False)

        with trio.CancelScope(shield=True):
            try:
                await self._work.run(store)
            except Exception as error:  # noqa: BLE001  it would end the loop
                self._end(pending, error)
            else:
                self._on_stored(pending, None)

    async def _refuse(self, request: PublishRequest, fitness: Fitness) -> None:
        PAYER.set(request.payer if request.metered else None)
        outcome: CommitOutcome
        with trio.CancelScope(shield=True):
            try:
                outcome = await self._refusing.run(
                    lambda: self._ingest.refuse(request.read(), fitness)
                )
            except Exception as error:  # noqa: BLE001  it would end the loop
                outcome = error
        self._finish(request, outcome)

    # 2. In a worker thread: each caller's messages are checked, and all are written together.

    def _store(self, pending: _Pending, *, shared: bool = True) -> None:
        """Commit a batch; the pool measures the CPU time of a thread that is not ``shared``."""
        by_caller: dict[Hashable, list[PublishRequest]] = {}
        for each in pending.requests:
            by_caller.setdefault((each.payer.name, each.payer.share, each.metered), []).append(each)
        clock = self._cpu_clock if shared else float
        parts: list[Checked] = []
        named: list[NamespaceId] = []
        now, ticket = clock(), self._ingest.under_way.begin()
        try:
            for requests in by_caller.values():
                parts += self._check(pending, requests, named, shared=shared)
                if len(by_caller) > 1 or not parts:  # else all of the time is this caller's anyway
                    began, now = now, clock()
                    requests[0].cpu_s += now - began
            if parts:
                pending.publication = self._ingest.prepare(self._ingest.commit(parts))
        except StoreError:
            raise
        except LuxRelayError as error:
            raise _fault(error) from error
        finally:
            self._ingest.under_way.end(ticket)
            if named:
                self._names.release(named)
            _divide(clock() - now, pending.checked)

    def _check(
        self,
        pending: _Pending,
        requests: Sequence[PublishRequest],
        named: list[NamespaceId],
        *,
        shared: bool,
    ) -> list[Checked]:
        """Validate the requests of one caller together; ``named`` gets the topics to release."""
        batches: dict[PublishRequest, Batch] = {}
        names, hold = set[str](), True
        for request in requests:
            try:
                batch = request.read()
                if shared and self._ingest.may_wait(batch):
                    pending.slow.append(request)
                else:
                    batches[request], hold = batch, hold and request.hold
                    names.update(request.names)
            except Exception as error:  # noqa: BLE001  it fails only this request
                pending.failed[request] = error
        if not batches:
            return []
        try:
            batch = Batch.joined(list(batches.values()))
            if names:
                named += self._names.hold(names, batch.parents)
            checked = self._ingest.check(batch, hold=hold)
        except Exception as error:  # noqa: BLE001  it fails only this caller
            pending.failed.update(dict.fromkeys(batches, error))
            return []
        pending.checked += batches
        return [checked]

    # 3. On the loop: the messages are announced, and each request gets its receipts.

    def _on_stored(self, pending: _Pending, failure: Exception | None) -> None:
        try:
            outcome = failure or self._announce(pending)
        except trio.WouldBlock:  # a peer's queue is full, which delays every publisher
            trio.lowlevel.spawn_system_task(self._announce_later, pending)
        except Exception as error:  # noqa: BLE001  it would end the loop
            self._end(pending, error)
        else:
            self._end(pending, outcome)

    def _announce(self, pending: _Pending) -> Sequence[Receipt]:
        try:
            return () if pending.publication is None else self._ingest.announce(pending.publication)
        except StoreError:
            raise
        except LuxRelayError as error:
            raise _fault(error) from error

    async def _announce_later(self, pending: _Pending) -> None:
        outcome: CommitOutcome
        try:
            outcome = await trio.to_thread.run_sync(self._announce, pending)
        except Exception as error:  # noqa: BLE001  it would end the loop
            outcome = error
        self._end(pending, outcome)

    def _end(self, pending: _Pending, outcome: CommitOutcome) -> None:
        if isinstance(outcome, Exception):
            pending.ended()
            for request in pending.requests:
                self._finish(request, pending.failed.get(request, outcome))
            return
        # Before the next batch starts, which lingers while these await their replicas.
        for request in pending.checked:
            if request.replicated:
                request.leave_backlog = self._scheduler.await_replicas(request, request.kind)
        pending.ended()
        for request, error in pending.failed.items():
            self._finish(request, error)
        first, guard = 0, self._ingest.only_copies
        for request in pending.checked:
            receipts = outcome[first : (first := first + request.inputs)]
            if guard is not None and (
                delay_s := guard.delay_s(set(request.topics), request.size_bytes)
            ):
                trio.lowlevel.spawn_system_task(
                    self._finish_late, guard, request, receipts, delay_s
                )
            else:
                self._finish(request, receipts)
        for request in pending.slow:
            self._queue_alone(request)

    async def _finish_late(
        self,
        guard: OnlyCopyGuard,
        request: PublishRequest,
        receipts: Sequence[Receipt],
        delay_s: float,
    ) -> None:
        """Delay an answer while no peer gets the messages: a lane sends its next batch after it."""
        try:
            with trio.move_on_after(delay_s):
                await guard.drained(set(request.topics))
        finally:
            self._finish(request, receipts)

    def _queue_alone(self, request: PublishRequest) -> None:
        small = request.kind is RequestKind.SMALL
        request.kind = RequestKind.SLOW if small else RequestKind.SLOW_AND_LARGE
        request.state = RequestState.WAITING
        try:
            self._scheduler.add(request, request.kind)
        except GatewayError as error:
            self._finish(request, error)

    def _finish(self, request: PublishRequest, outcome: CommitOutcome) -> None:
        try:
            request.committed(outcome)
        except Exception as error:  # noqa: BLE001  the others must still be answered
            self._on_fault("publish", error)


def _divide(cpu_s: float, requests: Sequence[PublishRequest]) -> None:
    """Divide the CPU time of a write among its requests by their size."""
    sizes = [each.size_bytes or 1 for each in requests]
    per_byte_s = cpu_s / (sum(sizes) or 1)
    for request, size_bytes in zip(requests, sizes, strict=True):
        request.cpu_s += per_byte_s * size_bytes


def _fault(error: LuxRelayError) -> RuntimeError:
    """Return an error as a fault, which a `StoreError` is already.

    The messages may be stored, and after a refusal their clients would use the sequences again.
    """
    return RuntimeError(f"a commit has failed: {error}")
