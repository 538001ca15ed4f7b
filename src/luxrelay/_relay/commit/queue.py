"""`CommitQueue`: group commit of what clients publish.

The requests that have arrived since the last commit form a group. One worker thread validates it,
stores it with one write and one sync, and signs one announcement for each topic; the loop then
sends these and answers each request. A request that finds the queue idle starts at once.

The requests of one caller are validated as one batch, apart from those of others, so that its CPU
time and any failure stay its own. Requests that could keep others waiting have threads of their
own: large ones, those with KZG proofs or a question to the provider, and any while the relay
catches up. `CommitScheduler` forms the groups, and refuses what has waited too long.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby, islice
from operator import attrgetter
from typing import TYPE_CHECKING, Final, TypeVar

import trio

from luxrelay._limits.cost import Payer
from luxrelay._limits.metering import PAYER
from luxrelay._model.fitness import Service
from luxrelay._relay.commit.batch import Batch, Checked
from luxrelay._relay.commit.clients import ClientIngest, Publication
from luxrelay._relay.commit.scheduler import CommitScheduler, QueueLimits, RequestKind
from luxrelay._relay.fitness.assessment import Fitness
from luxrelay._relay.limits.load import PublishLoad
from luxrelay._relay.limits.threads import start_in_thread
from luxrelay._relay.limits.work import WorkerPool
from luxrelay._relay.topics.directory import TopicDirectory
from luxrelay.bus.verdict import Receipt
from luxrelay.errors import GatewayError, LuxRelayError, StoreError

if TYPE_CHECKING:
    from outcome import Outcome

REQUEST_BYTES_MAX: Final = 16 * 1024
"""Largest request that is small: some 50 signatures, or a few milliseconds."""
_REFUSING_THREADS: Final = 2
_REFUSING_MAX: Final = 1024

_Answer = TypeVar("_Answer")
PublishOutcome = Sequence[Receipt] | Exception
"""A receipt for each message of a request, or why it has failed."""
_Ended = Callable[[], None]
"""Gives the thread of a group to the next."""


@dataclass(slots=True, eq=False)
class PublishRequest:
    """One call of a client."""

    payer: Payer
    metered: bool
    """False if the transport has charged for the CPU time already."""
    size_bytes: int
    names: Collection[str]
    """The topics that it names."""
    read: Callable[[], Batch]
    """Decodes and authorizes the messages, in a worker thread; it may be called twice."""
    done: Callable[[PublishOutcome], None]
    """Called once, on the loop."""
    withdrawn: bool = False
    """Set it to have the request fail unless a worker has begun with it."""
    hold: bool = True
    """Whether it may wait at the start barrier."""
    replicated: bool = False
    """It asks for replicas, and so waits while the peers are behind."""
    connection: Hashable = None
    """The connections of one caller take turns; `CommitQueue.submit` sets it."""
    kind: RequestKind = RequestKind.SMALL
    """Set by the queue."""


@dataclass(slots=True)
class _Result:
    """What a worker has made of a group."""

    failed: list[tuple[PublishRequest, Exception]] = field(default_factory=list)
    slow: list[PublishRequest] = field(default_factory=list)
    committed: list[tuple[PublishRequest, int]] = field(default_factory=list)
    """In the order of the publication's receipts, each with the number of its own."""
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
        self._on_fault = on_fault
        self._ingest = ingest
        self._names = names
        self._work = work
        # Slow requests leave some of the threads to reads.
        slow_at_once = max(1, work.at_once_max // 2)
        self._scheduler = CommitScheduler(limits, load, slow_at_once, self._start, self._finish)
        self._refusing = WorkerPool(_REFUSING_THREADS, _REFUSING_MAX, work.meter)
        """Apart from ``work``, whose threads may be waiting for the disk."""

    def submit(self, request: PublishRequest) -> None:
        """Start a request, or queue it for the next group.

        Raises:
            GatewayError: too many wait (``gateway.busy``); its ``done`` is not called. That gets
                the same error if the request waits too long.

        """
        if (fitness := self._ingest.fitness.current).refuses(Service.PUBLISH):
            trio.lowlevel.spawn_system_task(self._refuse, request, fitness)
            return
        if self._ingest.barrier.left_ms():
            trio.lowlevel.spawn_system_task(self._commit_alone, request, lambda: None)
            return
        # Each HTTP connection and each WebSocket is read by one task, which calls this.
        request.connection = id(trio.lowlevel.current_task())
        if request.size_bytes > REQUEST_BYTES_MAX:
            request.kind = RequestKind.LARGE
        self._scheduler.add(request, request.kind)

    def await_replicas(self, request: PublishRequest) -> Callable[[bool], None]:
        """Count a committed request as the peers' backlog, which delays others like it.

        The result must be called in the end, with whether it has got its replicas.
        """
        return self._scheduler.await_replicas(request, request.kind)

    def _start(self, group: list[PublishRequest], kind: RequestKind, ended: _Ended) -> None:
        if kind >= RequestKind.SLOW:
            trio.lowlevel.spawn_system_task(self._commit_alone, group[0], ended)
            return
        stored = partial(self._on_stored, group, ended)
        try:
            start_in_thread(partial(self._store, group, shared=True), stored)
        except RuntimeError as error:  # the system has no thread left
            trio.lowlevel.current_trio_token().run_sync_soon(self._on_failed, group, ended, error)

    def _on_stored(
        self, group: list[PublishRequest], ended: _Ended, outcome: Outcome[_Result]
    ) -> None:
        try:
            result = outcome.unwrap()
            receipts = self._announce(result)
        except trio.WouldBlock:  # a peer's queue is full, which delays every publisher
            trio.lowlevel.spawn_system_task(self._announce_later, result, ended)
        except Exception as error:  # noqa: BLE001  it would end the loop
            self._on_failed(group, ended, error)
        else:
            # The next group lingers only once the scheduler knows that these await replicas.
            if replicated := any(map(attrgetter("replicated"), group)):
                self._answer(result, receipts)
            ended()
            if not replicated:
                self._answer(result, receipts)

    def _on_failed(self, group: list[PublishRequest], ended: _Ended, error: Exception) -> None:
        ended()
        self._answer(_Result(failed=[(each, error) for each in group]), ())

    async def _announce_later(self, result: _Result, ended: _Ended) -> None:
        answer = await self._announce_waiting(result)
        ended()
        self._answer(result, answer)

    async def _commit_alone(self, request: PublishRequest, ended: _Ended) -> None:
        PAYER.set(request.payer if request.metered else None)

        def store() -> _Result:
            PAYER.set(request.payer)  # in this thread only: no transport prepays KZG proofs
            return self._store([request], shared=False)

        answer: PublishOutcome = ()
        result = _Result(committed=[(request, 0)])
        with trio.CancelScope(shield=True):
            try:
                result = await self._work.run(store)
                answer = self._announce(result)
            except trio.WouldBlock:
                answer = await self._announce_waiting(result)
            except Exception as error:  # noqa: BLE001  it would end the loop
                answer = error
        ended()
        self._answer(result, answer)

    async def _refuse(self, request: PublishRequest, fitness: Fitness) -> None:
        PAYER.set(request.payer if request.metered else None)
        answer: PublishOutcome
        with trio.CancelScope(shield=True):
            try:
                answer = await self._refusing.run(
                    lambda: self._ingest.refuse(_read(request), fitness)
                )
            except Exception as error:  # noqa: BLE001  it would end the loop
                answer = error
        count = 0 if isinstance(answer, Exception) else len(answer)
        self._answer(_Result(committed=[(request, count)]), answer)

    def _announce(self, result: _Result) -> Sequence[Receipt]:
        with _perhaps_stored():
            return () if result.publication is None else self._ingest.announce(result.publication)

    async def _announce_waiting(self, result: _Result) -> PublishOutcome:
        try:
            return await trio.to_thread.run_sync(self._announce, result)
        except Exception as error:  # noqa: BLE001  it would end the loop
            return error

    def _answer(self, result: _Result, answer: PublishOutcome) -> None:
        answers: list[tuple[PublishRequest, PublishOutcome]] = [*result.failed]
        if isinstance(answer, Exception):
            answers += [(request, answer) for request, _ in result.committed]
        else:
            receipts = iter(answer)
            answers += [(each, list(islice(receipts, count))) for each, count in result.committed]
        for request, own in answers:
            self._finish(request, own)
        for request in result.slow:
            small = request.kind is RequestKind.SMALL
            request.kind = RequestKind.SLOW if small else RequestKind.SLOW_AND_LARGE
            try:
                self._scheduler.add(request, request.kind)
            except GatewayError as error:
                self._finish(request, error)

    def _finish(self, request: PublishRequest, answer: PublishOutcome) -> None:
        try:
            request.done(answer)
        except Exception as error:  # noqa: BLE001  the others must still be answered
            self._on_fault("publish", error)

    # In a worker thread.

    def _store(self, group: list[PublishRequest], *, shared: bool) -> _Result:
        by_caller: dict[Hashable, list[PublishRequest]] = {}
        for each in group:
            by_caller.setdefault((each.payer.name, each.payer.share, each.metered), []).append(each)
        result, parts = _Result(), list[Checked]()
        with ExitStack() as giving:
            for requests in by_caller.values():
                with self._charged(requests if shared else ()):
                    parts += self._check(requests, result, giving, shared=shared)
            if parts:
                payers = [each for each, _ in result.committed] if shared else []
                with self._charged(payers), _perhaps_stored():
                    result.publication = self._ingest.prepare(self._ingest.commit(parts))
        return result

    def _check(
        self,
        requests: Sequence[PublishRequest],
        result: _Result,
        giving: ExitStack,
        *,
        shared: bool,
    ) -> list[Checked]:
        """Validate the requests of one caller together, and enter each in the result."""
        batches: dict[PublishRequest, Batch] = {}
        for request in requests:
            try:
                batch = _read(request)
                if shared and self._ingest.may_wait(batch):
                    result.slow.append(request)
                else:
                    batches[request] = batch
            except Exception as error:  # noqa: BLE001  it fails only this request
                result.failed.append((request, error))
        if not batches:
            return []
        batch = Batch.joined(list(batches.values()))
        try:
            if names := {name for request in batches for name in request.names}:
                giving.enter_context(self._names.giving(names, batch.parents))
            checked = self._ingest.check(batch, hold=all(x.hold for x in batches))
        except Exception as error:  # noqa: BLE001  it fails only this caller
            result.failed += [(request, error) for request in batches]
            return []
        result.committed += [(request, own.input_count) for request, own in batches.items()]
        return [checked]

    def _charged(self, requests: Sequence[PublishRequest]) -> AbstractContextManager[None]:
        """Divide the CPU time of a block among requests by their size."""
        if self._work.meter is None or not requests:
            return nullcontext()
        weights: dict[Payer | None, int] = {}
        for (payer, metered), run in groupby(requests, attrgetter("payer", "metered")):
            key, sizes = payer if metered else None, [each.size_bytes or 1 for each in run]
            weights[key] = weights.get(key, 0) + sum(sizes)
        return self._work.meter.divided(weights)


async def await_receipts(
    submit: Callable[[Callable[[_Answer | Exception], None]], PublishRequest],
) -> _Answer:
    """Return the receipts of a request, or raise its error; ``submit`` gets the request's ``done``.

    A cancelled task waits for a request that is being stored, and withdraws any other.
    """
    await trio.lowlevel.checkpoint_if_cancelled()
    task, answers = trio.lowlevel.current_task(), list[_Answer | Exception]()

    def done(answer: _Answer | Exception) -> None:
        answers.append(answer)
        trio.lowlevel.reschedule(task)

    def withdraw(_: object) -> trio.lowlevel.Abort:
        request.withdrawn = True
        return trio.lowlevel.Abort.FAILED

    request = submit(done)
    await trio.lowlevel.wait_task_rescheduled(withdraw)
    if isinstance(answer := answers.pop(), Exception):
        await trio.lowlevel.checkpoint_if_cancelled()
        raise answer
    return answer


@contextmanager
def _perhaps_stored() -> Iterator[None]:
    """Turn an error into a fault: after a refusal, clients would use their sequences again."""
    try:
        yield
    except StoreError:  # answered as a fault already
        raise
    except LuxRelayError as error:
        raise RuntimeError(f"a commit has failed: {error}") from error


def _read(request: PublishRequest) -> Batch:
    if request.withdrawn:
        raise GatewayError("the request was cancelled", code="gateway.busy")
    return request.read()
