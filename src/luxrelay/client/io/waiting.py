"""Timeouts of the client: one for each step, extended while data moves.

Theory of operation
-------------------
*Decides* when a wait has lasted too long. *Does not know* sockets; the clock is handed in.
A step (the connection, an answer, a whole frame of a stream) has ``timeout_s`` seconds, and one
second more for each ``BYTES_PER_S`` bytes that came or went: a large answer over a slow line has
its time, and one that drips has not. Bytes that came restore ``timeout_s`` at most, so it counts
from the last progress; those that went may still be in a buffer, and keep their time. Only waiting
counts, so a caller may take its time between two frames. A silent stream is pinged.
*Bounds*: no step has more than `PAID_BYTES_MAX` bytes that pay; ``LOOKUPS_MAX`` name
lookups hang at once in the process.

Source: architecture, rule 4.
"""

import math
import os
import socket
import threading
import time
from collections.abc import Callable
from functools import cache
from ipaddress import ip_address
from typing import Any, Final

from luxrelay.bus.model.pacing import MIN_BYTES_PER_S
from luxrelay.errors import ClientUnreachableError

BYTES_PER_S: Final = MIN_BYTES_PER_S
"""Bytes that pay for one further second."""
PAID_BYTES_MAX: Final = 64 * 1024 * 1024
"""Bytes of one step that pay."""
LOOKUPS_MAX: Final = 16
"""Lookups of names that may hang at once; while there are that many, no further one is begun."""
QUIET_S: Final = 7.0
"""Silence after which a stream pings its relay."""
_PONG_PART: Final = 3
"""A stream's timeout, divided by this, is the time within which something must follow a ping."""
_SLOW_MEMORY_S: Final = 60.0
_HINT: Final = (
    "check that this is the gateway's address (gateway.listen), with https:// if it uses TLS; to "
    "wait longer, raise the client's timeout_s or a command's --timeout-s"
)


@cache
def _lookups(pid: int) -> threading.BoundedSemaphore:
    """Return the slots of a process; a forked child has none of the threads that hold them."""
    del pid
    return threading.BoundedSemaphore(LOOKUPS_MAX)


class LateError(ClientUnreachableError):
    """A relay has not answered in time."""


class StallLimit:
    """How long a client of several relays waits for one byte of one of them.

    The limit doubles at each stall, so that a slow link, or relays that are all slow, still get
    through. It is reset after a minute without a slow wait.
    """

    def __init__(self, first_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._first_s = self._seconds = first_s
        self._clock = clock
        self._slow_at = self._silent_at = -math.inf

    def seconds(self) -> float:
        """Return the limit for a wait that begins now."""
        if self._clock() - self._slow_at > _SLOW_MEMORY_S:
            self._seconds = self._first_s
        return self._seconds

    @property
    def is_raised(self) -> bool:
        """Whether the first limit has proved too short lately."""
        return self.seconds() > self._first_s

    def is_silent(self, within_s: float = math.inf) -> bool:
        """Return whether the relay has timed out lately and has sent nothing since."""
        return 0 <= self._clock() - self._silent_at < min(within_s, _SLOW_MEMORY_S)

    def waited(self, seconds: float) -> None:
        """Note a wait that ended in time."""
        if seconds > self._first_s:
            self._slow_at = self._clock()

    def answered(self) -> None:
        """Note bytes from the relay; the kernel of a frozen one still accepts and takes ours."""
        self._silent_at = -math.inf

    def exceeded(self, limit_s: float) -> None:
        """Note a timeout; ``limit_s`` is 0 if a shorter limit than this one has caused it."""
        self._silent_at = self._clock()
        if limit_s:
            self._seconds, self._slow_at = 2 * limit_s, self._silent_at


class Patience:
    """What one step of a conversation may still take.

    Args:
        timeout_s: Seconds of waiting that each step has.
        where: The relay, for errors.
        clock: Monotonic seconds.
        stall: Also limits each single wait; one for a frame of a stream only after a ping.
    """

    def __init__(
        self,
        timeout_s: float,
        where: str,
        clock: Callable[[], float] = time.monotonic,
        *,
        stall: StallLimit | None = None,
    ) -> None:
        self._stall = self._step_stall = stall
        self._stall_s = 0.0
        """The limit of a stall or a ping, if it is what ends the current wait."""
        self._timeout_s = self._step_s = min(timeout_s or 86_400.0, 86_400.0)
        self._where = where
        self._clock = clock
        self._what = "the connection"
        self._streaming = self._pinged = False
        self._waited_s = 0.0
        self._moved = 0
        self._unanswered = 0
        """Bytes that were sent since the last came."""
        self._since = self._prolonged_s = 0.0

    def begin(self, what: str, least_s: float = 0.0) -> None:
        """Begin a step; ``least_s`` seconds it has at least."""
        self._what = what
        self._streaming, self._pinged = bool(least_s), False
        self._step_stall = None if self._streaming else self._stall
        self._step_s = max(self._timeout_s, least_s)
        self._waited_s, self._moved = 0.0, 0

    def waits(self, to_send: int = 0) -> float:
        """Begin to wait; return how long, seconds, beside what ``to_send`` bytes pay for.

        Raises:
            ClientUnreachableError: the step has had its time.

        """
        left, self._stall_s = self._allowed_s() - self._waited_s, 0.0
        if left <= 0:
            raise self.late()
        self._since = self._clock()
        left += to_send / BYTES_PER_S
        limit_s = self._step_s / _PONG_PART if self._pinged else math.inf
        if (stall := self._step_stall) is not None:
            # Nobody reports on an upload by HTTP. It gets its time once a short one has failed.
            unseen_s = (to_send + self._unanswered) / BYTES_PER_S * stall.is_raised
            # However often it has doubled, a pong is not awaited longer than at a single relay.
            limit_s = min(limit_s, stall.seconds()) + unseen_s
        if limit_s < left:
            self._stall_s = left = limit_s
        return left

    @property
    def waiting_s(self) -> float:
        """The seconds since `waits`."""
        return self._clock() - self._since

    def prolong(self, seconds: float) -> None:
        """Note that the relay was given more time than `waits` had allowed."""
        self._prolonged_s += seconds

    def moved(self, count: int) -> None:
        """Note the end of a wait, and how many bytes came or went."""
        waited_s = self._clock() - self._since
        self._waited_s += waited_s
        if self._step_stall is not None:
            self._step_stall.waited(waited_s)
        self._moved = min(self._moved + count, PAID_BYTES_MAX)
        self._unanswered += count

    def received(self, count: int) -> None:
        """Note the end of a wait in which bytes came."""
        self.moved(count)
        self._waited_s = max(self._waited_s, self._moved / BYTES_PER_S)
        self._unanswered, self._pinged = 0, False
        if self._stall is not None:
            self._stall.answered()
        if self._streaming:
            self._step_stall = None

    def quiet_s(self) -> float:
        """Return the silence after which a stream is to ping its relay, seconds; 0 for never."""
        if not self._streaming or self._pinged:
            return 0.0
        return min(
            QUIET_S, self._step_s / 2, self._stall.seconds() / 2 if self._stall else math.inf
        )

    def pinged(self, quiet_s: float) -> None:
        """Note such a silence; something is due within the stall limit, or a part of the step."""
        self._waited_s += quiet_s
        self._step_stall, self._pinged = self._stall, True

    def late(self) -> ClientUnreachableError:
        """Return the error of a step that has had its time."""
        waited_s = (self._stall_s or self._allowed_s()) + self._prolonged_s
        if self._stall is not None:
            self._stall.exceeded(min(self._stall_s, self._stall.seconds()))
        return LateError(
            f"no answer in time: waited {round(waited_s, 1):g} s for {self._what}",
            where=self._where,
            hint=_HINT,
        )

    def _allowed_s(self) -> float:
        return self._step_s + self._moved / BYTES_PER_S


def is_ip_address(host: str) -> bool:
    """Return whether `addresses_of` has no name to look up, and so does not block."""
    try:
        ip_address(host.partition("%")[0])
    except ValueError:
        return False
    return True


def addresses_of(
    host: str,
    port: int,
    timeout_s: float,
    look_up: Callable[..., list[Any]] | None = None,
) -> list[tuple[Any, ...]]:
    """Return what a name stands for, as `socket.getaddrinfo` does, in time.

    The system's resolver cannot be interrupted, so a thread of its own waits for it.

    Args:
        host: The name, or an address.
        port: The host's port.
        timeout_s: Seconds that the lookup of a name has.
        look_up: The resolver; by default the system's.

    Raises:
        TimeoutError: there is no answer in time.
        OSError: there is no such name, or too many lookups hang.

    """
    # Not as a default: gevent may patch it after our import, and the original would stop the loop.
    look_up, slots = look_up or socket.getaddrinfo, _lookups(os.getpid())
    if is_ip_address(host):
        return look_up(host, port, type=socket.SOCK_STREAM)
    if not slots.acquire(blocking=False):
        raise OSError(f"{LOOKUPS_MAX} host name lookups are still pending")
    found: list[Any] = []
    ended = threading.Event()

    def resolve() -> None:
        try:
            found.append(look_up(host, port, type=socket.SOCK_STREAM))
        except (OSError, UnicodeError) as error:
            found.append(error)
        finally:
            slots.release()
            ended.set()

    threading.Thread(target=resolve, name="luxrelay-lookup", daemon=True).start()
    if not ended.wait(timeout_s):
        raise TimeoutError
    if isinstance(found[0], UnicodeError):
        raise OSError("it is not a valid host name") from found[0]
    if isinstance(found[0], OSError):
        raise found[0]
    addresses: list[tuple[Any, ...]] = found[0]
    return addresses
