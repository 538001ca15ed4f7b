"""`BlockingForm`: the base of the blocking clients."""

import math
import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, Final, Self

from luxrelay.client.blocking.loop_thread import LoopBlockedError, LoopEndedError, LoopThread
from luxrelay.client.blocking.process_exit import ExitHooks
from luxrelay.client.core.activity import Disconnection, ProgramEnd, Receiving
from luxrelay.client.core.backoff import WAIT_S
from luxrelay.client.core.status import STATUS_TIMEOUT_S, ClientStatus, status_of
from luxrelay.client.io.references import alias, when_unreferenced
from luxrelay.client.running import AsyncForm, forked_error
from luxrelay.errors import ClientArgumentError, PublishError

FORKED_SEND_S: Final = 10.0
"""Long enough for a failover, and well below the 30 s after which gunicorn kills a worker."""
_BLOCKED_MIN_S: Final = 3.0
"""A loop that runs nothing for a shorter time may only be waiting for the processor."""
_BLOCKED: Final = "the client's thread is blocked"
_BLOCKED_HINT: Final = "a callback such as on_event must not wait, also for a logging handler"


class BlockingForm[Inner: AsyncForm]:
    """Runs an asynchronous object in a thread; open at once, closed at exit at the latest.

    Args:
        inner: The object, not opened yet.
        borrowed: The thread of the `Client` that it is a part of; by default it starts one.
    """

    def __init__(self, inner: Inner, borrowed: LoopThread | None = None) -> None:
        # `alias` shares this dict, and CPython then reads attributes fast only from a plain one.
        self.__dict__ = dict(self.__dict__.items())
        self._borrowed = borrowed
        self._receiver: threading.Thread | None = None
        self._block_pid = 0
        """The process that is inside the ``with`` block."""
        self._reopening: dict[int, threading.RLock] = {}
        self._run(inner, forked=False)
        self._open = True

    def _run(self, inner: Inner, *, forked: bool) -> None:
        thread = self._borrowed or LoopThread()
        stop = thread.stop if self._borrowed is None else lambda: None
        try:
            thread.call(inner.__aenter__)
        except BaseException:
            stop()
            raise
        self._running, self._thread, self._stop_thread = inner, thread, stop
        self._name = inner._name  # noqa: SLF001
        self._kept: Any = self
        """Hooks refer to this, because they must not keep the form from being dropped."""
        self._unwatch: Callable[[], object] = lambda: None
        if inner._ends_unreferenced:  # noqa: SLF001
            self._kept = kept = alias(self)
            self._unwatch = when_unreferenced(self, lambda: thread.start(kept._dropped))  # noqa: SLF001
        self._exit_hooks = ExitHooks(self._kept._at_exit, forked=forked)  # noqa: SLF001
        self._pid = os.getpid()

    @property
    def _inner(self) -> Inner:
        """The asynchronous object of this process; a fork copies no thread."""
        if self._open and self._pid != os.getpid():
            with self._reopening.setdefault(os.getpid(), threading.RLock()):
                if self._pid != os.getpid():
                    self._reopen()
        return self._running

    def _reopen(self) -> None:
        """Go on in a forked child, where that is safe: two readers would share one position."""
        raise forked_error(self._name)

    def __enter__(self) -> Self:
        self._block_pid = os.getpid()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._finish(error, by_receiver=self._receiver is threading.current_thread())

    def _finish(self, error: BaseException | None, *, by_receiver: bool = False) -> None:
        if not self._open:
            return
        if self._pid != os.getpid():  # its queue and its files are the parent's
            self._open = False
            return
        self._require_other_thread()
        self._exit_hooks.cancel()
        self._unwatch()
        leave = partial(self._running._leave, error, by_receiver=by_receiver)  # noqa: SLF001
        try:
            with suppress(LoopEndedError):  # another thread has closed it meanwhile
                self._thread.call(leave, WAIT_S)
        except LoopBlockedError:
            raise ClientArgumentError(_BLOCKED, where=self._name, hint=_BLOCKED_HINT) from None
        finally:
            self._open = False
            self._stop_thread()

    async def _dropped(self) -> None:
        """Close on the loop, once the application refers to it no more."""
        thread = self._receiver
        await self._running._close_when_unused(  # noqa: SLF001
            lambda: thread if thread and thread.is_alive() else None
        )
        self._open = False
        self._exit_hooks.cancel()
        self._stop_thread()

    def close(self) -> None:
        """Flush or save, then close. Call ``ack`` first to count the last message as handled."""
        self._finish(None)

    def status(self, timeout_s: float = STATUS_TIMEOUT_S) -> ClientStatus:
        """Return whether it is connected, and how far behind; any thread may ask, also once closed.

        It makes one small request, and waits ``timeout_s`` seconds at most for a relay's answer.
        """
        inner, asked_ms = self._inner, time.time_ns() // 1_000_000
        self._require_other_thread()
        try:
            if self._open:
                return self._thread.call(partial(inner.status, timeout_s), _BLOCKED_MIN_S)
        except LoopBlockedError:
            return status_of(Disconnection(asked_ms, _BLOCKED))
        except LoopEndedError:
            pass
        return inner._closed_status()  # noqa: SLF001

    def _at_exit(self) -> None:
        # It is not known whether the program ended well, so no message counts as handled.
        self._finish(getattr(sys, "last_value", None) or ProgramEnd())

    def _secure_queue(self, flush: Callable[[], None]) -> None:
        """Wait for what was just queued if nothing would flush it later."""
        if self._block_pid != self._pid and not self._exit_hooks.flush_at_exit(flush):
            flush()

    def _may_serve_requests(self, wait_s: float) -> bool:
        """Return whether ``send`` has `FORKED_SEND_S`; it keeps a ``wait_s`` that was changed."""
        return self._exit_hooks.in_plain_fork and self._block_pid != self._pid and wait_s == WAIT_S

    @staticmethod
    def _wait_for_room_s(wait_s: float) -> float:
        """Return how long ``send`` waits at a full queue that does not move."""
        # A worker that has imported the application after its fork looks like a main program.
        # Any other program keeps its minute, in which it rides out a relay's restart.
        under_gunicorn = "gunicorn.arbiter" in sys.modules
        return FORKED_SEND_S if under_gunicorn and wait_s == WAIT_S else wait_s

    def _receive[Result, End](
        self,
        take: Callable[[float | None, Receiving], Awaitable[Result | None]],
        timeout_s: float | None,
        otherwise: Callable[[], End],
        take_here: Callable[[Receiving], Result | None] = lambda _: None,
    ) -> Result | End:
        # Callers return the result as it is: Ctrl-C in any further step of theirs would lose it.
        receiving = Receiving()
        try:
            self._require_other_thread()
            self._receiver = threading.current_thread()
            message = take_here(receiving) if self._open else None
            if message is None and self._open:
                blocked_s = math.inf if timeout_s is None else _BLOCKED_MIN_S
                try:
                    call = partial(take, timeout_s, receiving)
                    message = self._thread.call(call, blocked_s, timeout_s or 0.0)
                except LoopEndedError:
                    pass
                except LoopBlockedError:
                    receiving.raised = True  # what the loop still takes for this call is put back
            return otherwise() if message is None else message
        except BaseException:
            receiving.raised = True
            raise

    def _call[Result](
        self, call: Callable[..., Awaitable[Result]], *values: object, publish_s: float = math.inf
    ) -> Result:
        """Return its result; a call that publishes gives its timeout, for a blocked loop."""
        self._require_other_thread()
        try:
            if self._open:
                return self._thread.call(lambda: call(*values), max(publish_s, _BLOCKED_MIN_S))
        except LoopEndedError:
            pass
        except LoopBlockedError:
            what = f"{_BLOCKED}; the message may still be stored"
            raise PublishError(what, where=self._name, hint=_BLOCKED_HINT) from None
        raise ClientArgumentError("it is not open", where=self._name, hint="make another")

    def _require_other_thread(self) -> None:
        if self._thread.is_current:
            raise ClientArgumentError(
                "it was called from its own thread, which would deadlock",
                where=self._name,
                hint="a callback such as on_event must make this call from another thread",
            )
