"""`WaitingLine`: the publish requests that wait for a commit, and admission by their delay.

Theory of operation
===================

*Decides* which requests are committed next, which are refused, and when those should come again.

*Does not know* threads, clocks or messages.

*Delay*: a request is refused when a batch is taken without it after it has waited ``wait_s``. No
capacity is estimated, so the line is never empty while clients are refused. A pause of the disk
refuses nothing that the next batch has room for.

*Fairness*: start-time fair queueing by bytes, first among callers, then among the connections of
each. A connection keeps its tag while it is away, so after a refusal it comes before all that were
served meanwhile. A line that fits into one batch is taken whole, and nothing is counted.

*Retry time* grows with the bytes refused for each byte served. More clients therefore come less
often, and refusals stay a small part of the relay's work.

*Bounds*: `LineLimits` and `SHARES_MAX`. A full line refuses the requests that would be served last.
"""

import math
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, NamedTuple

SHARES_MAX: Final = 16_384
"""Callers and connections whose tags are kept; beyond that, all begin as equals."""
RETRY_MIN_MS: Final = 100
RETRY_MAX_MS: Final = 5_000
"""Well below the minute after which a client without progress gives up."""
_RETRY_MS: Final = 500
"""The retry time while as much is refused as is served."""
_MEMORY_S: Final = 3.0
"""Time constant of the two sums that are compared."""
_TRIMMED_PART: Final = 8
"""A full line loses this part at once, so that it is not sorted again for each arrival."""
_REPLICATED: Final = attrgetter("replicated")


class LineLimits(NamedTuple):
    """The bounds of one line."""

    batch_bytes: int
    """A batch takes requests until it has this much."""
    requests_max: int
    bytes_max: float
    """One request always fits."""
    wait_s: float


@dataclass(slots=True, eq=False)
class LineEntry[Request]:
    """A request in a line."""

    request: Request
    caller: Hashable
    connection: Hashable
    size_bytes: int
    since: float
    replicated: bool = False
    """Whether the request asks for replicas."""


@dataclass(slots=True)
class _Share:
    """The line, a caller or a connection; times are virtual, in bytes."""

    tag: float = 0.0
    """When its next request is due, by the clock of the share that it is a part of."""
    clock: float = 0.0
    parts: dict[Hashable, _Share] = field(default_factory=dict)

    def charge(self, key: Hashable, size_bytes: int) -> _Share:
        part = self.parts[key]
        self.clock = max(self.clock, part.tag)
        part.tag = self.clock + size_bytes
        return part


class WaitingLine[Request]:
    """Queues publish requests for a commit, and refuses them when their delay is too long.

    ``now`` is in monotonic seconds.
    """

    def __init__(self, limits: LineLimits) -> None:
        self._limits = limits
        self.waiting: list[LineEntry[Request]] = []
        """The entries of one connection are in their order of arrival."""
        self._bytes = 0
        self._root, self._shares = _Share(), 0
        self._served_bytes = self._refused_bytes = 0.0
        self._counted_at = -math.inf

    @property
    def retry_after_ms(self) -> int:
        """When the requests that were just refused should come again."""
        ratio = self._refused_bytes / max(self._served_bytes, self._limits.batch_bytes)
        return round(min(max(_RETRY_MS * ratio, RETRY_MIN_MS), RETRY_MAX_MS))

    @property
    def may_linger(self) -> bool:
        """Whether a batch has room for more, and all that wait ask for replicas."""
        return self._bytes < self._limits.batch_bytes and all(map(_REPLICATED, self.waiting))

    def add(self, new: LineEntry[Request]) -> list[LineEntry[Request]]:
        """Queue a request; return those that are refused for lack of room, perhaps this one."""
        self.waiting.append(new)
        self._bytes += new.size_bytes
        _, requests_max, bytes_max, _ = self._limits
        if len(self.waiting) <= requests_max and self._bytes <= bytes_max:
            return []
        self.waiting, refused = self._in_order(), []
        requests_max -= requests_max // _TRIMMED_PART
        bytes_max *= 1 - 1 / _TRIMMED_PART
        while len(self.waiting) > (1 if self._bytes > bytes_max else requests_max):
            refused.append(self.waiting.pop())
            self._bytes -= refused[-1].size_bytes
        self._count(0, sum([each.size_bytes for each in refused]), new.since)
        return refused

    def take(
        self, now: float, *, replicated: bool = True
    ) -> tuple[list[LineEntry[Request]], list[LineEntry[Request]]]:
        """Return the next batch, and the requests that are refused for their delay.

        Without ``replicated``, those that ask for replicas are passed over.
        """
        limits = self._limits
        if replicated and (self._bytes <= limits.batch_bytes or len(self.waiting) == 1):
            self._count(self._bytes, 0, now)
            taken, self.waiting, self._bytes = self.waiting, [], 0
            return taken, []
        ordered, self.waiting, taken, refused = self._in_order(), [], [], []
        taken_bytes = refused_bytes = 0
        for each in ordered:
            size = each.size_bytes
            if taken_bytes < limits.batch_bytes and (replicated or not each.replicated):
                self._root.charge(each.caller, size).charge(each.connection, size)
                taken.append(each)
                taken_bytes += size
            elif now - each.since > limits.wait_s:
                refused.append(each)
                refused_bytes += size
            else:
                self.waiting.append(each)
        self._bytes -= taken_bytes + refused_bytes
        self._count(taken_bytes, refused_bytes, now)
        return taken, refused

    def _count(self, served_bytes: int, refused_bytes: int, now: float) -> None:
        kept, self._counted_at = math.exp((self._counted_at - now) / _MEMORY_S), now
        self._served_bytes = kept * self._served_bytes + served_bytes
        self._refused_bytes = kept * self._refused_bytes + refused_bytes

    def _in_order(self) -> list[LineEntry[Request]]:
        """Return the line in the order in which it would be served."""
        if self._shares > SHARES_MAX:
            self._root, self._shares = _Share(), 0
        found: dict[Hashable, dict[Hashable, list[LineEntry[Request]]]] = {}
        for each in self.waiting:
            found.setdefault(each.caller, {}).setdefault(each.connection, []).append(each)
        by_caller = {}
        for caller, connections in found.items():
            share = self._part(self._root, caller, next(iter(connections.values()))[0])
            by_caller[caller] = self._merged(share, connections)
        return self._merged(self._root, by_caller)

    def _merged(
        self, share: _Share, parts: Mapping[Hashable, list[LineEntry[Request]]]
    ) -> list[LineEntry[Request]]:
        tagged: list[tuple[float, int, LineEntry[Request]]] = []
        for key, requests in parts.items():
            tag = self._part(share, key, requests[0]).tag
            for each in requests:
                tagged.append((tag, len(tagged), each))
                tag = max(tag, share.clock) + each.size_bytes
        return [each for _, _, each in sorted(tagged)]

    def _part(self, share: _Share, key: Hashable, first: LineEntry[Request]) -> _Share:
        if key not in share.parts:
            # As if it had just been served, or new connections could keep the others waiting.
            share.parts[key] = _Share(share.clock + first.size_bytes)
            self._shares += 1
        return share.parts[key]
