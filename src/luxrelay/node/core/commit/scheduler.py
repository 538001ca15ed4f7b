"""`CommitScheduler`: decides when publish requests are committed, and refuses them under overload.

Requests wait in a `WaitingLine` by their kind, and end users in lines of their own, so neither a
large request nor a crowd of users delays the operator's small ones. Only a few batches are
committed at once. More threads would store no more, and would take the interpreter from the loop,
which answers pings and serves subscriptions, and from the messages of peers.
"""

import math
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum, auto
from functools import partial
from operator import attrgetter
from typing import Final, NamedTuple, Protocol

import trio

from luxrelay.base.limits.cost import Payer
from luxrelay.errors import GatewayError
from luxrelay.node.core.commit.replica_window import ReplicaWindow
from luxrelay.node.core.commit.waiting_line import LineEntry, LineLimits, WaitingLine
from luxrelay.node.core.limits.load import PublishLoad

OPERATOR_BYTES: Final = 64 * 1024
"""A batch takes small requests with the operator's tokens until it has this much of them."""
USER_BYTES: Final = 16 * 1024
"""A batch takes at most this much from all end users together, so that the operator never waits
long for them."""
LARGE_BYTES: Final = 128 * 1024
"""A batch takes large requests until it has this much of them."""
LARGE_AT_ONCE: Final = 2
"""Batches of the operator's large requests: one is verified while the other waits for the disk."""
OPERATOR_REQUESTS_MAX: Final = 4096
"""Requests in one line of the operator."""
USER_REQUESTS_MAX: Final = 1024
_USERS_PART: Final = 4
"""A line of end users holds this many times fewer bytes."""
_WAITING: Final = attrgetter("waiting")
_LOOK_S: Final = 0.1
"""The pause between two looks at requests that wait for a `ReplicaWindow`."""


class RequestKind(IntEnum):
    """How long a request would keep others waiting."""

    SMALL = auto()
    LARGE = auto()
    SLOW = auto()
    """It waits for KZG proofs or for the provider, and is a batch by itself."""
    SLOW_AND_LARGE = auto()


class Schedulable(Hashable, Protocol):
    """What the scheduler needs of a request."""

    payer: Payer
    connection: Hashable
    size_bytes: int
    replicated: bool


class QueueLimits(NamedTuple):
    """When requests are refused; by default only for their number."""

    wait_s: float = math.inf
    bytes_max: float = math.inf
    """The most bytes that may wait in one of the operator's lines."""


@dataclass(slots=True, eq=False)
class _Stage[Request: Schedulable]:
    """Threads, and the lines whose requests share a batch in them."""

    kind: RequestKind
    free: int
    lines: dict[WaitingLine[Request], ReplicaWindow] = field(default_factory=dict)

    def has_waiting(self) -> bool:
        """Return whether any request waits."""
        return any(map(_WAITING, self.lines))

    def linger_s(self, now: float) -> float:
        """Return how much longer the next batch waits for more requests."""
        least_s = math.inf
        for line, window in self.lines.items():
            if line.waiting:
                own_s = window.linger_s(now)
                least_s = min(least_s, own_s if own_s and line.may_linger else 0.0)
        return least_s


class CommitScheduler[Request: Schedulable]:
    """Queues publish requests, and starts or refuses their commits; it runs on the loop.

    Args:
        limits: The limits of the waiting lines.
        load: Counts commits and refusals, and has the clock.
        slow_at_once: Slow requests of the operator that are under way; end users get half as many.
        start: Begins a batch. It calls its last argument when the batch has ended, in a later turn.
        refuse: Answers a request that had been queued.
    """

    def __init__(
        self,
        limits: QueueLimits,
        load: PublishLoad,
        slow_at_once: int,
        start: Callable[[list[Request], RequestKind, Callable[[], None]], None],
        refuse: Callable[[Request, GatewayError], None],
    ) -> None:
        self._load, self._clock, self._wait_s = load, load.clock, limits.wait_s
        self._start, self._refuse = start, refuse
        self._routes: dict[tuple[int, bool], tuple[_Stage[Request], WaitingLine[Request]]] = {}
        small, large, slow, both = RequestKind
        shared = _Stage[Request](small, 1)
        for stage, known, batch_bytes in (
            (shared, True, OPERATOR_BYTES),
            (shared, False, USER_BYTES),
            (_Stage[Request](large, LARGE_AT_ONCE), True, LARGE_BYTES),
            (_Stage[Request](large, 1), False, LARGE_BYTES),
            (_Stage[Request](slow, slow_at_once), True, 1),
            (_Stage[Request](slow, max(1, slow_at_once // 2)), False, 1),
            (_Stage[Request](both, 2 * LARGE_AT_ONCE), True, 1),
            (_Stage[Request](both, LARGE_AT_ONCE), False, 1),
        ):
            requests_max = OPERATOR_REQUESTS_MAX if known else USER_REQUESTS_MAX
            bytes_max = limits.bytes_max / (1 if known else _USERS_PART)
            line = WaitingLine[Request](
                LineLimits(batch_bytes, requests_max, bytes_max, limits.wait_s)
            )
            stage.lines[line] = ReplicaWindow()
            self._routes[stage.kind, known] = stage, line
        self._watched: set[_Stage[Request]] = set()

    def add(self, request: Request, kind: RequestKind) -> None:
        """Start a request, or queue it.

        Raises:
            GatewayError: its line is full of requests that come before it (``gateway.busy``).

        """
        payer = request.payer
        stage, line = self._routes[kind, payer.known]
        now = self._clock()
        if stage.free and not (request.replicated or stage.has_waiting()):
            self._begin(stage, [request], now)
            return
        size_bytes = request.size_bytes or 1  # an empty request has a cost too
        new = LineEntry(
            request, payer.name, request.connection, size_bytes, now, request.replicated
        )
        if refused := line.add(new):
            why = "too many publish requests wait"
            self._refuse_all([each for each in refused if each is not new], line, why)
            if new in refused:
                raise self._refusal(line, why)
        if not stage.free:
            return
        if request.replicated and not stage.lines[line].is_open(now):
            self._watch(stage)
        else:
            self._advance(stage)

    def await_replicas(self, request: Request, kind: RequestKind) -> Callable[[bool], None]:
        """Count a committed request; call the result with whether it has got its replicas."""
        stage, line = self._routes[kind, request.payer.known]
        window = stage.lines[line]
        window.add(request, request.size_bytes, self._clock())

        def end(confirmed: bool) -> None:
            window.remove(request, confirmed=confirmed)
            if line.waiting and window.is_open(self._clock()):
                self._advance(stage)

        return end

    def _advance(self, stage: _Stage[Request]) -> None:
        while stage.free:
            now, batch, late = self._clock(), [], []
            if stage.linger_s(now):
                break
            for line, window in stage.lines.items():
                if line.waiting:
                    taken, refused = line.take(now, replicated=window.is_open(now))
                    batch += [each.request for each in taken]
                    late += [(refused, line)] if refused else []
            if batch:
                self._begin(stage, batch, now)
            for refused, line in late:
                why = f"publish requests wait for over {1000 * self._wait_s:,.0f} ms"
                self._refuse_all(refused, line, why)
            if not batch:
                break
        if stage.free and stage.has_waiting():
            self._watch(stage)

    def _begin(self, stage: _Stage[Request], batch: list[Request], now: float) -> None:
        stage.free -= 1
        self._start(batch, stage.kind, partial(self._ended, stage, now))

    def _ended(self, stage: _Stage[Request], began: float) -> None:
        self._load.note_commit(began)
        stage.free += 1
        if stage.has_waiting():
            self._advance(stage)

    def _watch(self, stage: _Stage[Request]) -> None:
        """Let time open a window or refuse what waits for it, while peers confirm nothing."""
        if stage not in self._watched:
            self._watched.add(stage)
            trio.lowlevel.spawn_system_task(self._look, stage)

    async def _look(self, stage: _Stage[Request]) -> None:
        while stage.free and stage.has_waiting():
            await trio.sleep(min(stage.linger_s(self._clock()) or _LOOK_S, _LOOK_S))
            self._advance(stage)
        self._watched.remove(stage)

    def _refuse_all(
        self, refused: Sequence[LineEntry[Request]], line: WaitingLine[Request], why: str
    ) -> None:
        for each in refused:
            self._refuse(each.request, self._refusal(line, why))

    def _refusal(self, line: WaitingLine[Request], why: str) -> GatewayError:
        self._load.note_refusal()
        wait_ms = line.retry_after_ms
        error = GatewayError(
            f"the relay is busy: {why}; again in {wait_ms:,} ms",  # gRPC has only this text
            where="gateway.publish_wait_ms",
            hint="nothing was stored; send the same request again after that time",
            code="gateway.busy",
        )
        error.retry_after_ms = wait_ms
        return error
