"""`StreamLimiter`: limits the number and lifetime of concurrent streams.

A gRPC stream occupies a server thread while its client is slow or silent. The limiter has
``streams_max`` slots and cancels streams that exceed their lifetime. When all slots are taken, the
first rule that applies to a new stream decides:

1. If clients have sent nothing for ``silent_s`` (Publish only), evict the longest silent stream of
   the network that has most silent ones.
2. Evict the oldest stream of the network that has most streams, if that has two more than the new
   stream's network, or the new stream has a token or certificate.
3. Refuse it, and report the number of streams, its network's part of them and a retry time.

An unauthenticated client never evicts an authenticated one. An address has at most ``share_max``
streams, so that it cannot evict others only to be refused. An evicted stream is cancelled and loses
its slot at once, but keeps its thread until the cancellation reaches it. So the evictions in
progress are limited to a quarter of the slots.

Source: architecture, rule 4; decision P34.
"""

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

_FOR_EVER: Final = float("inf")
_AGAIN_S: Final = 1.0
"""The retry time, in seconds, when no stream is about to expire."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamOwner:
    """The client of a stream."""

    share: str = ""
    """The key for ``share_max``: token, key or address."""
    network: str = ""
    """The group for fair eviction: token, key, or the /16 (IPv6: /48) of its address."""
    known: bool = False
    """It has a verified token or certificate."""


ANYBODY: Final = StreamOwner()


@dataclass(slots=True, kw_only=True)
class _LimitedStream:
    holder: StreamOwner
    cancel: Callable[[], object]
    end: float
    """When it expires."""
    heard: float
    """When its client last sent something."""


class StreamLimiter:
    """Admits ``streams_max`` streams and cancels each after ``life_s`` seconds.

    A timer thread starts with the first stream and ends with `close`.

    Args:
        streams_max: Streams at once.
        life_s: The lifetime of a stream in seconds; `renew` restarts it.
        name: The name of the timer thread.
        kind: What the streams are called in refusals, in the plural.
        share_max: Streams of one `StreamOwner.share` at once; 0 for no bound.
        silent_s: A stream without `renew` for this many seconds may be evicted; 0 if silence is no
            reason to evict.

    """

    def __init__(
        self,
        streams_max: int,
        life_s: float,
        *,
        name: str,
        kind: str = "streams",
        share_max: int = 0,
        silent_s: float = 0.0,
    ) -> None:
        self._max = streams_max
        self._life_s = life_s
        self._name = name
        self._kind = kind
        self._share_max = share_max
        self._silent_s = silent_s
        self._changed = threading.Condition()
        self._active: dict[int, _LimitedStream] = {}
        self._leaving: set[int] = set()
        self._next = 0
        self._closed = False
        self._watcher: threading.Thread | None = None
        self._idle = False
        self._crowded = 0

    def enter(
        self, cancel: Callable[[], object], holder: StreamOwner = ANYBODY
    ) -> tuple[int | None, str]:
        """Return a ticket for a stream that ``cancel`` ends, or None and why it is refused."""
        with self._changed:
            now = time.monotonic()
            why = self._refusal(holder)
            if why:
                return None, why
            evicted: _LimitedStream | None = None
            if len(self._active) >= self._max:
                ticket = self._choose_victim(holder, now)
                if ticket is None:
                    return None, self._full(holder, now)
                evicted = self._active.pop(ticket)
                self._leaving.add(ticket)
                self._crowded += 1
            self._next += 1
            self._active[self._next] = _LimitedStream(
                holder=holder, cancel=cancel, end=now + self._life_s, heard=now
            )
            if self._watcher is None:
                self._watcher = threading.Thread(target=self._watch, name=self._name, daemon=True)
                self._watcher.start()
            # All lifetimes are equal, so a timer that is already set fires early enough.
            if self._idle:
                self._changed.notify()
            ticket = self._next
        if evicted is not None:
            evicted.cancel()
        return ticket, ""

    def renew(self, ticket: int) -> None:
        """Restart a stream's lifetime, unless it has already expired or been evicted."""
        with self._changed:
            stream = self._active.get(ticket)
            if stream is not None and stream.end != _FOR_EVER:
                stream.heard = time.monotonic()
                stream.end = stream.heard + self._life_s

    def leave(self, ticket: int) -> None:
        """Free the stream's slot."""
        with self._changed:
            self._active.pop(ticket, None)
            self._leaving.discard(ticket)

    @property
    def active(self) -> int:
        """The number of open streams."""
        with self._changed:
            return len(self._active)

    @property
    def crowded(self) -> int:
        """The number of streams evicted so far."""
        with self._changed:
            return self._crowded

    def close(self) -> None:
        """Stop admitting streams and end the timer thread."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        if self._watcher is not None:
            self._watcher.join()

    def _refusal(self, holder: StreamOwner) -> str:
        if self._closed:
            return "this relay is stopping"
        if not self._max:
            return f"this relay takes no {self._kind}"
        if self._share_max:
            mine = sum(each.holder.share == holder.share for each in self._active.values())
            if mine >= self._share_max:
                return (
                    f"a peer has {self._share_max} {self._kind} at most; "
                    f"ask again in {_AGAIN_S:.1f} s"
                )
        return ""

    def _choose_victim(self, newcomer: StreamOwner, now: float) -> int | None:
        """Return the ticket of the stream to evict for a new one, or None."""
        if len(self._leaving) >= max(1, self._max // 4):
            return None  # each keeps its thread until the cancellation reaches it
        evictable = {
            ticket: each
            for ticket, each in self._active.items()
            if each.end != _FOR_EVER and (newcomer.known or not each.holder.known)
        }
        if self._silent_s:
            silent = {
                t: each for t, each in evictable.items() if now - each.heard >= self._silent_s
            }
            if silent:
                network_name, _ = _largest(silent.values())
                mine = {
                    t: each for t, each in silent.items() if each.holder.network == network_name
                }
                return min(mine, key=lambda each: mine[each].heard)
        weighed = {t: each for t, each in evictable.items() if not each.holder.known}
        if not weighed:
            return None
        network_name, size = _largest(weighed.values())
        if newcomer.known or size >= self._of(newcomer) + 2:
            return min(t for t, each in weighed.items() if each.holder.network == network_name)
        return None

    def _of(self, holder: StreamOwner) -> int:
        """Return the number of streams in an owner's network."""
        return sum(each.holder.network == holder.network for each in self._active.values())

    def _full(self, holder: StreamOwner, now: float) -> str:
        mine = self._of(holder)
        soonest = min((each.end - now for each in self._active.values()), default=_AGAIN_S)
        again_s = min(max(soonest, 0.1), self._silent_s or _AGAIN_S)
        return (
            f"all {self._max} {self._kind} of this relay are taken, {mine} of them by your "
            f"network; ask again in {again_s:.1f} s"
        )

    def _watch(self) -> None:
        seen = 0
        while True:
            with self._changed:
                if self._closed:
                    return
                now = time.monotonic()
                overdue = [each for each in self._active.values() if each.end <= now]
                for each in overdue:  # it keeps its slot until its thread returns
                    each.end = _FOR_EVER
                if not overdue:
                    soonest = min((each.end for each in self._active.values()), default=_FOR_EVER)
                    self._idle = soonest == _FOR_EVER and seen == self._next
                    seen = self._next
                    self._changed.wait(None if self._idle else min(soonest - now, self._life_s))
            for each in overdue:
                each.cancel()


def _largest(streams: Iterable[_LimitedStream]) -> tuple[str, int]:
    """Return the network with the most of these streams, and their number."""
    return Counter(each.holder.network for each in streams).most_common(1)[0]
