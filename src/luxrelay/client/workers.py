"""Runs an application's handler on the jobs of a group, or on the requests of a service.

A fixed number of threads or tasks take turns to receive, so nothing is taken that cannot be
started. The caller's own thread or task supervises: it keeps long jobs alive, and learns when to
stop. What was fetched ahead goes back to the group when the subscriber closes.
"""

import inspect
import math
import os
import signal
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from types import CoroutineType, FrameType
from typing import Any, Final, NamedTuple, Protocol

import anyio
import anyio.lowlevel

from luxrelay.base.foreign import describe_at
from luxrelay.bus.model.groups import WINDOW_MAX
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.groups.job import Job
from luxrelay.client.core.groups.member import GroupMember
from luxrelay.client.core.message import DONE, TopicMessage
from luxrelay.client.core.requests.envelopes import Request
from luxrelay.client.group import Group, milliseconds
from luxrelay.client.io.forks import THIS_THREAD
from luxrelay.client.responder import AsyncResponder, Responder
from luxrelay.client.subscriber import AsyncSubscriber, Subscriber
from luxrelay.errors import ClientArgumentError, PublishError, RequestFailedError

_LOOK_S: Final = 0.1
"""How often a stop is looked for; a signal handler can safely do no more than set a flag."""
_RECEIVE_S: Final = 0.25
_BUSY_S: Final = 0.001
"""How long handlers that never wait may keep other tasks from running."""
_SLOW_STOP_S: Final = 10.0
"""A stop that waits longer for a handler says so, before a supervisor kills it after 30 s."""
ABANDONED_MAX: Final = 100
"""Threads that may still run a handler after its time limit; only the process's end frees them."""
_FAILED: Final = "attempt %d of job %s of %s has failed"


class StopFlag(Protocol):
    """An event of `threading`, asyncio, trio or anyio."""

    def is_set(self) -> bool:
        """Return whether the worker is to stop."""


class WorkerRun:
    """The checked arguments of one worker, and why it ends."""

    def __init__(
        self, handler: object, concurrency: int, stop: StopFlag | None, *, blocking: bool
    ) -> None:
        if not callable(handler):
            raise ClientArgumentError("a function is expected", where="handler")
        if blocking and inspect.iscoroutinefunction(handler):
            raise _needs_a_loop()
        if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
            raise _yields()
        if type(concurrency) is not int or not 1 <= concurrency <= WINDOW_MAX:
            what = f"a whole number from 1 to {WINDOW_MAX} is expected"
            raise ClientArgumentError(what, where="concurrency")
        self.concurrency = concurrency
        self._stop = stop
        self.ending = False
        self.failure: BaseException | None = None

    @property
    def goes_on(self) -> bool:
        """Whether further work is taken."""
        return not (self.ending or (self._stop is not None and self._stop.is_set()))

    def fail(self, error: BaseException) -> None:
        """End the run, which raises the first such error."""
        self.failure, self.ending = self.failure or error, True


class _Sigterm:
    """Ends every run of the process at the first SIGTERM; a second one acts as it did before."""

    def __init__(self) -> None:
        self._runs: set[WorkerRun] = set()
        self._before: Any = None
        self._forking = threading.local()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(
                before=self._block, after_in_parent=self._unblock, after_in_child=self._in_child
            )

    def _block(self) -> None:
        """Hold back a SIGTERM for a child until it has its own handler; Python would drop it."""
        if self._before is not None:
            self._forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def _unblock(self) -> None:
        if (mask := vars(self._forking).pop("mask", None)) is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _in_child(self) -> None:
        """The runs are the parent's; a child that only noted SIGTERM could not be terminated."""
        self._runs.clear()
        try:
            self._restore()
        finally:
            self._unblock()

    @contextmanager
    def ending(self, run: WorkerRun) -> Iterator[None]:
        self._runs.add(run)
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and self._before is None and signal.getsignal(signal.SIGTERM) is not None:
            self._before = signal.signal(signal.SIGTERM, self._heard)
        try:
            yield
        finally:
            self._runs.discard(run)
            if is_main and not self._runs:
                self._restore()

    def _heard(self, number: int, frame: FrameType | None) -> None:
        runs, before = list(self._runs), self._restore()
        for run in runs:
            run.ending = True
        if callable(before):
            before(number, frame)
        elif not runs:  # the last one has ended in another thread, which could not restore it
            signal.raise_signal(number)

    def _restore(self) -> Any:
        before, self._before = self._before, None
        if before is not None and signal.getsignal(signal.SIGTERM) == self._heard:
            signal.signal(signal.SIGTERM, before)
        return before


_SIGTERM: Final = _Sigterm()


class JobRules(NamedTuple):
    """When a job has failed, and when it comes again."""

    delays_s: Sequence[float]
    timeout_s: float

    @classmethod
    def checked(cls, delays_s: object, timeout_s: object) -> JobRules:
        """Return those of a worker's arguments, or raise `ClientArgumentError`."""
        if not isinstance(delays_s, Sequence) or not delays_s:
            raise ClientArgumentError("a list of seconds is expected", where="retry_delays_s")
        return cls(
            [milliseconds(each, "retry_delays_s") / 1000 for each in delays_s],
            math.inf
            if timeout_s is None
            else milliseconds(timeout_s, "timeout_s", low_ms=1) / 1000,
        )

    def fail(self, job: TopicMessage, error: str) -> None:
        """End an attempt; the job comes again after its delay."""
        job.nak(self.delays_s[min(job.attempt, len(self.delays_s)) - 1], error)

    def fail_and_log(self, job: TopicMessage, error: str) -> None:
        """Do as `fail` does, for a failure that is no exception."""
        LOG.error(f"{_FAILED}: %s", job.attempt, job.header.content_id.hex(), job.topic, error)
        self.fail(job, error)

    def time_out(self, job: TopicMessage) -> None:
        """End an attempt that has run for too long."""
        self.fail_and_log(job, f"the handler ran longer than {self.timeout_s:g} s")


type _Abandon = Callable[[], None]
"""Called by the supervisor at a handler's time limit."""


type _TakeReady = Callable[[float], TopicMessage | None]
"""Returns a job that can begin at a time, without the checks and the waits of ``receive``."""


class _Running:
    """The jobs that handlers have; any thread may use it."""

    def __init__(self, jobs: AsyncSubscriber, rules: JobRules, run: WorkerRun) -> None:
        member = jobs._reader  # noqa: SLF001
        assert isinstance(member, GroupMember)
        self._member = member
        self.holdings = member.holdings
        self.holdings.prefetch.slots = run.concurrency
        self._rules, self._run = rules, run
        self._warn_at: float | None = None
        self._attempts: dict[int, tuple[Job, float, _Abandon]] = {}
        """Each with the time at which it began."""
        self._ending = threading.Lock()
        """This lock ensures that no handler is abandoned after its thread has gone on to the next
        job."""
        self._reported_at = 0.0

    def begin(self, job: Job, abandon: _Abandon) -> float:
        """Return the time at which a handler gets a job; `finish` or `fail` must follow."""
        began = time.monotonic()
        self._attempts[id(job)] = job, began, abandon
        return began

    def finish(self, job: Job, began: float) -> None:
        """Acknowledge a job, unless the handler or the time limit has settled it."""
        now = time.monotonic()
        if self._attempts.pop(id(job), None) is None:
            self._await_abandoning()
        elif now - began < self._rules.timeout_s:
            self.holdings.finish(job._leased, now)  # noqa: SLF001
        else:  # a blocked event loop has kept the supervisor out
            self._rules.time_out(job)

    def fail(self, job: Job, raised: BaseException) -> None:
        """Fail a job whose handler has raised; raise again what concerns more than the job."""
        try:
            if isinstance(raised, _NotRunError) or not isinstance(raised, Exception):
                raise raised
            if isinstance(raised, MayBeStopError):
                self._fail_unless_stopped(job, *raised.args)
                return
            error = _original(raised)
            LOG.error(_FAILED, job.attempt, job.header.content_id.hex(), job.topic, exc_info=error)
            self._rules.fail(job, describe_at(error))  # its text may hold secrets, and is stored
        finally:
            if self._attempts.pop(id(job), None) is None:
                self._await_abandoning()

    def _await_abandoning(self) -> None:
        """Return once the supervisor, which has ended an attempt, has abandoned its handler."""
        with self._ending:
            pass

    def _fail_unless_stopped(self, job: Job, error: str, wait_s: float) -> None:
        until = time.monotonic() + wait_s
        while self._run.goes_on and time.monotonic() < until:
            time.sleep(_LOOK_S / 4)
        if self._run.goes_on:
            self._rules.fail_and_log(job, error)
        else:
            words = "message %d of %s goes back to its group, because the worker is stopping: %s"
            LOG.warning(words, job.header.seq, job.topic, error)
            job._release()  # noqa: SLF001

    def supervise(self) -> float:
        """Fail jobs at their time limit, keep the others; return the seconds to the next call."""
        every_s, now = self._member.ack_wait_s / 4, time.monotonic()
        with self._ending:
            for job, began, abandon in list(self._attempts.values()):
                is_late = now - began >= self._rules.timeout_s
                if is_late and self._attempts.pop(id(job), None) is not None:
                    self._rules.time_out(job)
                    abandon()
        due = [job for job, began, _ in list(self._attempts.values()) if now - began >= every_s]
        if now >= self._reported_at + every_s and due:
            self._reported_at = now
            for job in due:
                job.in_progress()
        if not self._run.goes_on:
            self._warn_of_slow_stop(now)
        return min(_LOOK_S, every_s)

    def _warn_of_slow_stop(self, now: float) -> None:
        if self._warn_at is None:
            self._warn_at = now + _SLOW_STOP_S
        elif now >= self._warn_at and (attempts := list(self._attempts.values())):
            self._warn_at = math.inf
            job, began, _ = min(attempts, key=lambda each: each[1])
            LOG.warning(
                "the worker is stopping, but message %d of %s has been running for %d s; "
                "a second SIGTERM or Ctrl-C does not wait for it",
                job.header.seq, job.topic, now - began,
            )  # fmt: skip


class MayBeStopError(Exception):
    """A blocking handler's failure that costs no attempt if the worker is stopping.

    Its arguments are the cause, and the seconds for which the worker's own signal is waited for.
    """


class _NotRunError(ClientArgumentError):
    """A handler has returned its work undone, as an awaitable or a generator."""


class _EscapedError(Exception):
    """Carries a handler's `BaseException`, so that it fails the job or request as any error does.

    A job that went back without an attempt would end one worker after another.
    """


def _escaped(error: BaseException, run: WorkerRun) -> _EscapedError:
    """Return its carrier, and end the run if the handler has asked the program to end."""
    if _has(error, SystemExit, KeyboardInterrupt):
        run.fail(error)
    return _EscapedError(error)


def _has(error: BaseException, *kinds: type[BaseException]) -> bool:
    return BaseExceptionGroup("", [error]).subgroup(kinds) is not None


def _original(error: Exception) -> BaseException:
    original: BaseException = error.args[0] if isinstance(error, _EscapedError) else error
    return original


def _needs_a_loop() -> ClientArgumentError:
    hint = "use AsyncClient for an async function"
    return _NotRunError("the handler returns an awaitable", where="handler", hint=hint)


def _yields() -> ClientArgumentError:
    hint = "calling it runs none of its code; use return instead of yield"
    return _NotRunError("the handler is a generator", where="handler", hint=hint)


def _outcome(result: Any) -> Any:
    """Return a handler's result, or raise if that is work which nobody would do."""
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise _yields()
    return None if result is DONE else result


def _never_awaits(handler: Any) -> bool:
    """Return whether a handler is a plain ``def``; a lambda may return an awaitable."""
    while isinstance(handler, partial):
        handler = handler.func
    forms = handler, inspect.unwrap(handler), type(handler).__call__
    is_lambda = getattr(handler, "__name__", "") == "<lambda>"
    return not (is_lambda or any(map(inspect.iscoroutinefunction, forms)))


def checked_group(group: Group | str) -> Group:
    """Return a group; None, which `subscribe` would take for no group, is refused."""
    return group if isinstance(group, Group) else Group(group)


def _reason(error: BaseException, topic: str) -> str:
    """Return what a caller is told; the text of an unforeseen error may hold secrets."""
    if isinstance(error, RequestFailedError):
        return error.reason or error.what
    LOG.error("a request to %s has failed", topic, exc_info=error)
    return f"the service has failed with {type(error).__name__}"


@contextmanager
def _reply_may_fail(topic: str) -> Iterator[None]:
    try:
        yield
    except PublishError as error:
        LOG.warning("a reply of %s was not stored: %s", topic, error)


# In threads.


def _called[Item](handler: Callable[[Item], Any], item: Item, run: WorkerRun) -> Any:
    try:
        result = handler(item)
    except Exception:
        raise
    except BaseException as error:  # the handler's own: no signal is raised in this thread
        raise _escaped(error, run) from error
    if result is not None and inspect.isawaitable(
        result := _outcome(result)
    ):  # its work would never be done
        getattr(result, "close", lambda: None)()
        raise _needs_a_loop()
    return result


def work(
    jobs: Subscriber, handler: Callable[[TopicMessage], object], run: WorkerRun, rules: JobRules
) -> None:
    """Handle jobs until the run ends."""
    running = _Running(jobs._running, rules, run)  # noqa: SLF001

    def handle(job: Job, abandon: _Abandon) -> None:
        began = running.begin(job, abandon)
        try:
            _called(handler, job, run)
        except BaseException as error:  # noqa: BLE001 - `fail` raises what is not the job's
            running.fail(job, error)
        else:
            running.finish(job, began)

    _Threads(jobs, handle, run, running.holdings.take_ready).run(running.supervise)


def serve(
    service: Responder, topic: str, handler: Callable[[Request], bytes | str | None], run: WorkerRun
) -> None:
    """Answer requests until the run ends."""

    def handle(request: Request, _: _Abandon) -> None:
        with _reply_may_fail(topic):
            try:
                answer = _called(handler, request, run)
                with _reply_may_fail(topic):
                    service.reply(request, b"" if answer is None else answer)
            except _NotRunError:
                raise
            except Exception as error:  # noqa: BLE001 - the application's, and only this request's
                service.fail(request, _reason(_original(error), topic))

    service._inner._service.goes_on = lambda: run.goes_on  # noqa: SLF001
    _Threads(service, handle, run).run(lambda: _LOOK_S)


def _next(source: Subscriber | Responder, run: WorkerRun) -> TopicMessage | Request | None:
    """Return what is to be handled next; None at the end, even if something has just come."""
    while run.goes_on and source._open:  # noqa: SLF001
        if (item := source.receive(_RECEIVE_S)) is not None and run.goes_on:
            return item
    return None


class _Threads:
    """The threads of a blocking worker; all methods but `_work` run in the supervising thread."""

    def __init__(
        self,
        source: Subscriber | Responder,
        handle: Callable[[Any, _Abandon], None],
        run: WorkerRun,
        take_ready: _TakeReady = lambda _: None,
    ) -> None:
        self._take_ready = take_ready
        self._source, self._handle, self._run = source, handle, run
        self._turn = threading.Lock()
        self._active: set[threading.Thread] = set()
        self._abandoned: list[threading.Thread] = []

    def run(self, look: Callable[[], float]) -> None:
        """Work until the run ends, and raise why if it has failed."""
        run = self._run
        with _SIGTERM.ending(run), self._source:
            try:
                for _ in range(run.concurrency):
                    self._start()
                self._supervise(look)
            except (KeyboardInterrupt, SystemExit) as error:
                run.fail(error)
                self._supervise(look)  # a second Ctrl-C ends this too
            finally:
                run.ending = True
        if run.failure is not None:
            raise run.failure

    def replace(self, thread: threading.Thread) -> None:
        """Go on without a thread whose handler hangs, since Python cannot stop one."""
        self._active.remove(thread)
        self._abandoned = [each for each in (*self._abandoned, thread) if each.is_alive()]
        if len(self._abandoned) < ABANDONED_MAX:
            self._start()
        else:
            what = f"{ABANDONED_MAX} handlers still run after their time limit"
            hint = "start the worker again, and give the calls in its handler timeouts"
            self._run.fail(ClientArgumentError(what, where="handler", hint=hint))

    def _start(self) -> None:
        thread = threading.Thread(target=self._work, name="luxrelay-worker", daemon=True)
        self._active.add(thread)
        thread.start()

    def _supervise(self, look: Callable[[], float]) -> None:
        while any(each.is_alive() for each in self._active):
            time.sleep(look())

    def _work(self) -> None:
        run, thread, token = self._run, threading.current_thread(), THIS_THREAD.token
        abandon = partial(self.replace, thread)
        try:
            while thread in self._active and run.goes_on:
                # A child that a handler has forked gets the error of ``receive``.
                is_parent = THIS_THREAD.token is token
                item: object = self._take_ready(time.monotonic()) if is_parent else None
                if item is None:
                    with self._turn:
                        item = _next(self._source, run)
                if item is None:
                    return
                self._handle(item, abandon)
        except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
            self._run.fail(error)


# In tasks.


async def _awaited[Item](handler: Callable[[Item], Any], item: Item, run: WorkerRun) -> Any:
    try:
        result = handler(item)
        if isinstance(result, CoroutineType) or inspect.isawaitable(result):  # the first is quicker
            result = await result
        while isinstance(result, CoroutineType):  # ``return work(job)`` without its ``await``
            result = await result
        return None if result is None else _outcome(result)
    except Exception:
        raise
    except BaseException as error:
        if _has(error, KeyboardInterrupt, GeneratorExit):  # these may strike any code of a loop
            raise
        # These raise if the worker itself is cancelled. A loop that ends cancels each task on its
        # own, so the supervisor first needs a turn to cancel the scope.
        await anyio.lowlevel.checkpoint()
        await anyio.lowlevel.checkpoint_if_cancelled()
        raise _escaped(error, run) from error


async def work_async(
    jobs: AsyncSubscriber,
    handler: Callable[[TopicMessage], Awaitable[object]],
    run: WorkerRun,
    rules: JobRules,
) -> None:
    """Do as `work` does; the subscriber is not open yet."""
    if rules.timeout_s < math.inf and _never_awaits(handler):
        LOG.warning(
            "a handler that is not async cannot be cancelled, so timeout_s fails its job only when "
            "it returns; define it with async def, or use Client.work"
        )
    running = _Running(jobs, rules, run)

    async def handle(job: Job, cancel: _Abandon = lambda: None) -> None:
        began = running.begin(job, cancel)
        try:
            await _awaited(handler, job, run)
        except BaseException as error:  # noqa: BLE001 - `fail` raises what is not the job's
            running.fail(job, error)
        else:
            running.finish(job, began)

    async def handle_in_time(job: Job) -> None:
        with anyio.CancelScope() as scope:
            await handle(job, scope.cancel)

    each = handle_in_time if rules.timeout_s < math.inf else handle
    await _in_tasks(jobs, each, run, running.supervise, running.holdings.take_ready)


async def serve_async(
    service: AsyncResponder,
    handler: Callable[[Request], Awaitable[bytes | str | None]],
    run: WorkerRun,
) -> None:
    """Do as `serve` does; the responder is not open yet."""

    async def handle(request: Request) -> None:
        with _reply_may_fail(service.topic):
            try:
                answer = await _awaited(handler, request, run)
                with _reply_may_fail(service.topic):
                    await service.reply(request, b"" if answer is None else answer)
            except _NotRunError:
                raise
            except Exception as error:  # noqa: BLE001 - the application's, and only this request's
                await service.fail(request, _reason(_original(error), service.topic))

    service._service.goes_on = lambda: run.goes_on  # noqa: SLF001
    await _in_tasks(service, handle, run, lambda: _LOOK_S)


async def _next_in_turn(
    source: AsyncSubscriber | AsyncResponder, run: WorkerRun, turn: anyio.Lock
) -> TopicMessage | Request | None:
    async with turn:
        item = None
        while item is None and run.goes_on and not source._closed:  # noqa: SLF001
            item = await source.receive(_RECEIVE_S)
        return item


async def _in_tasks(
    source: AsyncSubscriber | AsyncResponder,
    handle: Callable[[Any], Awaitable[None]],
    run: WorkerRun,
    look: Callable[[], float],
    take_ready: _TakeReady = lambda _: None,
) -> None:
    turn, left, busy_until = anyio.Lock(), run.concurrency, 0.0

    async def take_and_handle() -> None:
        nonlocal left, busy_until
        try:
            while run.goes_on:
                if (now := time.monotonic()) >= busy_until:
                    await anyio.lowlevel.checkpoint()
                    busy_until = time.monotonic() + _BUSY_S
                    continue
                item = take_ready(now) or await _next_in_turn(source, run, turn)
                if item is None or not run.goes_on:
                    return
                await handle(item)
        except Exception as error:  # noqa: BLE001 - raised below, where no group wraps it
            run.fail(error)
        finally:
            left -= 1

    with _SIGTERM.ending(run):
        async with source, anyio.create_task_group() as tasks:
            for _ in range(run.concurrency):
                tasks.start_soon(take_and_handle)
            while left:  # noqa: ASYNC110 - it has work to do at each look
                await anyio.sleep(look())
    if run.failure is not None:
        raise run.failure
