"""Deadlines for calls to a relay, enforced by our own clock in addition to gRPC's.

Theory of operation
  gRPC ends a call at its deadline, on cancellation, and when its channel is closed, unless its core
  loses the event, as after a GOAWAY. The thread that waits in the call then blocks for ever, and so
  does closing the channel. So callers never wait inside gRPC: a daemon thread reads a call's frames
  and passes them on one by one, and the caller waits for them with a deadline slightly later than
  gRPC's. The thread of a cancelled or late call is abandoned. A stream with a single request needs
  no thread where gRPC's own wait can be given that deadline.
  *Bounds*: a stream holds ``FRAMES_AHEAD`` frames that the caller has not taken; ``STUCK_MAX``
  threads may be left behind in the process, and while there are that many no call is begun.
  *Pace*: `MinimumRate` covers a read of many calls that are each in time: after a grace period it
  must return a minimum of rows per second.

Source: decisions P24, P37; architecture, rule 4.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import cached_property, partial
from typing import Any, Final, NoReturn, Self

import grpc

from luxrelay.errors import SyncUnreachableError
from luxrelay.sync.rpc.faults import CallFault

MARGIN_S: Final = 1.0
"""Seconds that we wait after gRPC's own deadline, because its error is more informative."""
CLOSE_S: Final = 1.0
"""Seconds to wait for a channel to close; it then finishes in the background."""
FRAMES_AHEAD: Final = 2
"""Frames of a stream that are read before they are asked for; 4 MiB each at most."""
STUCK_MAX: Final = 64
"""Threads that may hang in gRPC at once; further calls fail while there are that many."""


class MinimumRate:
    """The least rate at which a multi-call read must progress; only time spent waiting counts.

    Args:
        grace_s: Seconds of waiting that are free.
        rows_per_s: Rows that pay for one further second.
        clock: Monotonic seconds.

    """

    def __init__(
        self, grace_s: float, rows_per_s: float, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._grace_s, self._rows_per_s, self._clock = grace_s, rows_per_s, clock
        self._began = clock()
        self._waited_s = 0.0
        self._rows = 0

    def waits(self) -> None:
        """Begin to wait for the relay; so does a new pace."""
        self._began = self._clock()

    def brought(self, rows: int, address: str) -> None:
        """Note what a wait brought; until `waits` the time is the caller's own.

        Raises:
            SyncUnreachableError: all in all it is too little.

        """
        self._waited_s += self._clock() - self._began
        self._rows += rows
        if self._waited_s > self._grace_s + self._rows / self._rows_per_s:
            raise SyncUnreachableError(
                f"the relay is too slow: {self._rows:,} rows in {self._waited_s:.0f} s",
                where=address,
            )


class _Stuck:
    """Counts the threads of this process that hang in gRPC."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._left: list[threading.Thread] = []

    def leave(self, thread: threading.Thread) -> None:
        with self._lock:
            self._left.append(thread)

    def count(self) -> int:
        with self._lock:
            self._left = [each for each in self._left if each.is_alive()]
            return len(self._left)


_STUCK: Final = _Stuck()


def stuck_threads() -> int:
    """Return how many threads of this process were left behind in a call and still hang."""
    return _STUCK.count()


class _Pump:
    """One call: a thread takes its frames, the caller waits for them with a deadline."""

    def __init__(
        self,
        call: Any,
        timeout_s: float | None,
        broken: Callable[[], object],
        forget: Callable[[_Pump], object],
        name: str,
    ) -> None:
        self._call = call
        self._name, self._timeout_s = name, timeout_s
        self.silence_s: float | None = None
        """Longest wait for one frame, seconds."""
        self._until = None if timeout_s is None else time.monotonic() + timeout_s + MARGIN_S
        self._broken = broken
        self._forget = forget
        self._changed = threading.Condition()
        self._frames: deque[Any] = deque()
        self._over = False
        self._error: BaseException | None = None
        self._ended = False

    @cached_property
    def _thread(self) -> threading.Thread:
        return threading.Thread(target=self._take, name="luxrelay-grpc-call", daemon=True)

    def start(self) -> None:
        """Begin to take frames."""
        self._thread.start()

    def __iter__(self) -> Iterator[Any]:
        while (found := self._next()) is not None:
            yield found[0]

    def _next(self) -> tuple[Any] | None:
        silent_at = None if self.silence_s is None else time.monotonic() + self.silence_s
        with self._changed:
            while not self._frames:
                if self._ended:
                    raise CallFault(grpc.StatusCode.CANCELLED, "the call was ended here")
                if self._over:
                    if isinstance(self._error, grpc.RpcError):
                        raise _explained(self._error, self._name, self._timeout_s) from None
                    if self._error is not None:
                        raise self._error
                    return None
                left = self._left(silent_at)
                if left is not None and left <= 0:
                    break
                self._changed.wait(left)
            if self._frames:
                frame = self._frames.popleft()
                self._changed.notify_all()
                return (frame,)
        return self._give_up(silent_at)

    def _left(self, silent_at: float | None) -> float | None:
        ends = [each for each in (self._until, silent_at) if each is not None]
        return min(ends) - time.monotonic() if ends else None

    def _give_up(self, silent_at: float | None) -> NoReturn:
        if silent_at is not None and time.monotonic() >= silent_at:
            self.cancel()
            words = f"{self._name} brought nothing for {self.silence_s:.3g} s (silence_s)"
            raise CallFault(grpc.StatusCode.DEADLINE_EXCEEDED, words)
        self._broken()
        self.cancel()
        raise CallFault(grpc.StatusCode.DEADLINE_EXCEEDED, f"gRPC did not end {self._name}")

    def cancel(self) -> bool:
        """Cancel the call, and release its waiting caller and its thread at once."""
        with self._changed:
            running = not self._over and not self._ended
            self._ended = True
            self._frames.clear()
            self._changed.notify_all()
        if running:
            _STUCK.leave(self._thread)  # until it has ended, in a moment as a rule
            self._call.cancel()
        self._forget(self)
        return True

    def _take(self) -> None:
        error: BaseException | None = None
        try:
            for frame in self._call:
                with self._changed:
                    while len(self._frames) >= FRAMES_AHEAD and not self._ended:
                        self._changed.wait()
                    if self._ended:
                        return
                    self._frames.append(frame)
                    self._changed.notify_all()
        except BaseException as caught:  # noqa: BLE001 - raised where the frames are wanted
            error = caught
        finally:
            with self._changed:
                self._over, self._error = True, error
                self._changed.notify_all()
            self._forget(self)


def _condition_of(call: Any) -> Any:
    """Return the condition on which gRPC's Python layer waits for a frame; None when unknown."""
    found = getattr(getattr(call, "_state", None), "condition", None)
    return found if isinstance(found, threading.Condition) else None


class _DirectPump(_Pump):
    """Pumps without a thread: the caller waits on gRPC's condition, with our deadline.

    gRPC has no public deadline for one frame, so the ``wait`` of this one condition is replaced.
    A thread for each call cost 200 clients a quarter of their CPU time.
    """

    def start(self) -> None:
        """Frames are taken when they are asked for."""

    def _next(self) -> tuple[Any] | None:
        silent_at = None if self.silence_s is None else time.monotonic() + self.silence_s
        condition = _condition_of(self._call)
        condition.wait = partial(self._wait, condition, silent_at)
        try:
            return (next(self._call),)
        except StopIteration:
            self._forget(self)
            return None
        except grpc.RpcError as error:
            self._forget(self)
            if not self._ended:
                raise _explained(error, self._name, self._timeout_s) from None
        except TimeoutError:
            if not self._ended:
                self._give_up(silent_at)
        finally:
            del condition.wait
        raise CallFault(grpc.StatusCode.CANCELLED, "the call was ended here")

    def _wait(self, condition: Any, silent_at: float | None, timeout: float | None = None) -> None:
        del timeout  # gRPC would poll ten times a second, although each change wakes it
        left = self._left(silent_at)
        if self._ended or (left is not None and left <= 0):
            raise TimeoutError
        threading.Condition.wait(condition, left)

    def cancel(self) -> bool:
        """Cancel the call, and release its waiting caller at once."""
        condition = _condition_of(self._call)
        with condition:
            self._ended = True
            condition.notify_all()
        self._call.cancel()
        self._forget(self)
        return True


def with_idle_timeout[Call](call: Call, silence_s: float | None) -> Call:
    """Give a stream an idle timeout of ``silence_s`` seconds; None for no timeout."""
    if silence_s is not None and isinstance(call, _Pump):
        call.silence_s = silence_s
    return call


class DeadlineChannel(grpc.Channel):
    """A channel whose callers never wait beyond a call's deadline.

    Args:
        channel: gRPC's own.
        broken: Called when gRPC did not end a call in time, so that the channel is unreliable.

    """

    def __init__(self, channel: grpc.Channel, broken: Callable[[], object] = bool) -> None:
        self._channel = channel
        self._broken = broken
        self._lock = threading.Lock()
        self._open: set[_Pump] = set()

    def unary_unary(self, *args: Any, **options: Any) -> Callable[..., Any]:  # type: ignore[override]  # what a stub gives
        """Return a call of one question and one response."""
        # A stub names every method of its service for one call; gRPC's is made when it is called.
        inner, name = partial(self._channel.unary_unary, *args, **options), _name(args[0])

        def call(request: Any, timeout: float | None = None) -> Any:
            _check_hung_threads()
            answer = inner().future(request, timeout=timeout)
            try:
                return answer.result(None if timeout is None else timeout + MARGIN_S)
            except grpc.FutureTimeoutError:
                self._broken()
                answer.cancel()
                raise CallFault(
                    grpc.StatusCode.DEADLINE_EXCEEDED, f"gRPC did not end {name}"
                ) from None
            except grpc.RpcError as error:
                raise _explained(error, name, timeout) from None
            except grpc.FutureCancelledError:
                raise CallFault(grpc.StatusCode.CANCELLED, "the call was ended here") from None

        return call

    def unary_stream(self, *args: Any, **options: Any) -> Callable[..., Any]:  # type: ignore[override]  # what a stub gives
        """Return a call of one question and many responses."""
        return self._pumped(
            partial(self._channel.unary_stream, *args, **options), _name(args[0]), _DirectPump
        )

    def stream_stream(self, *args: Any, **options: Any) -> Callable[..., Any]:  # type: ignore[override]  # what a stub gives
        """Return a call of many questions and many responses."""
        # The thread that sends the questions waits on the call's condition too.
        return self._pumped(
            partial(self._channel.stream_stream, *args, **options), _name(args[0]), _Pump
        )

    def stream_unary(self, *args: Any, **options: Any) -> Callable[..., Any]:  # type: ignore[override]  # what a stub gives
        """Raise: no RelaySync method has a streamed request and a single response."""
        del args, options
        raise CallFault(grpc.StatusCode.UNIMPLEMENTED, "no call of this form is waited for here")

    def _pumped(
        self, inner: Callable[..., Any], name: str, kind: type[_Pump]
    ) -> Callable[..., _Pump]:
        def call(request: Any, timeout: float | None = None) -> _Pump:
            _check_hung_threads()
            call = inner()(request, timeout=timeout)
            make = _Pump if _condition_of(call) is None else kind
            pump = make(call, timeout, self._broken, self._forget, name)
            with self._lock:
                self._open.add(pump)
            pump.start()
            return pump

        return call

    def _forget(self, pump: _Pump) -> None:
        with self._lock:
            self._open.discard(pump)

    def subscribe(self, *args: Any, **options: Any) -> None:
        """Register a callback for the connection's state."""
        self._channel.subscribe(*args, **options)

    def unsubscribe(self, *args: Any, **options: Any) -> None:
        """Forget a callback."""
        self._channel.unsubscribe(*args, **options)

    def close(self) -> None:
        """End every call; gRPC's own close, which waits for them, is waited for a moment only."""
        with self._lock:
            pumps = list(self._open)
        for pump in pumps:
            pump.cancel()
        closing = threading.Thread(
            target=self._channel.close, name="luxrelay-grpc-close", daemon=True
        )
        closing.start()
        closing.join(CLOSE_S)
        if closing.is_alive():
            _STUCK.leave(closing)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _name(method: str | bytes) -> str:
    """Return a call's name without its service."""
    text = method.decode() if isinstance(method, bytes) else method
    return text.rpartition("/")[2]


def _explained(error: grpc.RpcError, name: str, timeout_s: float | None) -> grpc.RpcError:
    """Return the error; for a timeout, with the name of the call and how long it waited."""
    if error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED or timeout_s is None:
        return error
    return CallFault(error.code(), f"{name} had {timeout_s:.3g} s; {error.details() or ''}")


def _check_hung_threads() -> None:
    """Return unless too many threads hang.

    Raises:
        CallFault: they do.

    """
    hanging = _STUCK.count()
    if hanging >= STUCK_MAX:
        raise CallFault(
            grpc.StatusCode.UNAVAILABLE,
            f"{hanging} calls hang in gRPC; restart the program if this lasts",
        )
