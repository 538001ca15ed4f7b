"""Links between simulated nodes: latency, loss, bandwidth, reordering, corruption.

A pair of nodes has one base latency, drawn log-normal when they connect; each frame takes it
times a jitter of its own. Frames of one direction keep their order, as on a stream, unless
`reorder` picks one. All frames that a node sends share its uplink.

Deviations from a real transport: a lost frame is lost for good, and a corrupted one is delivered,
where TCP would send it again and Noise would end the connection. Both are harder on the router.
"""

import random
from typing import Final

from luxrelay.sim.node import SimLink
from luxrelay.sim.plans import LinkPlan

FRAME_OVERHEAD: Final = 60
"""Bytes that a frame costs on the wire besides itself: TCP/IP, Noise, Yamux, length."""
_JITTERS: Final = 4096
"""Jitter factors drawn once and picked from: a log-normal draw a frame costs ten times as much."""


class Weather:
    """Draws the random latency and faults of frames.

    Args:
        plan: How links behave.
        rng: The only source of chance.

    """

    __slots__ = ("_jitters", "_rng", "corrupted", "held_back", "lost", "plain", "plan")

    def __init__(self, plan: LinkPlan, rng: random.Random) -> None:
        self.plan = plan
        self._rng = rng
        self._jitters = [rng.lognormvariate(0, plan.jitter_sigma) for _ in range(_JITTERS)]
        self.plain = not (plan.loss or plan.reorder or plan.corrupt)
        """True when nothing happens to frames but that they take their time."""
        self.lost = 0
        """Frames lost, also for want of room at an uplink."""
        self.held_back = 0
        """Frames that others may have overtaken."""
        self.corrupted = 0
        """Frames in which a byte was changed."""

    def base_latency_s(self) -> float:
        """Return the latency of a new connection or call."""
        plan = self.plan
        return plan.latency_ms / 1000 * self._rng.lognormvariate(0, plan.latency_sigma)

    def arrival(self, link: SimLink, size: int, now: float) -> float | None:
        """Return when a frame of ``size`` bytes arrives, or None when it is lost."""
        plan, depart = self.plan, now
        if plan.bandwidth_bytes_s:
            source = link.source
            depart = max(now, source.uplink_free_at) + size / plan.bandwidth_bytes_s
            if depart - now > plan.uplink_queue_s:
                self.lost += 1
                return None
            source.uplink_free_at = depart
        draw = self._rng.random
        if not self.plain and plan.loss and draw() < plan.loss:
            self.lost += 1
            return None
        arrive = depart + link.latency_s * self._jitters[int(draw() * _JITTERS)]
        arrive = max(arrive, link.last_at)
        if not self.plain and plan.reorder and draw() < plan.reorder:
            self.held_back += 1
            return arrive + draw() * plan.reorder_ms / 1000
        link.last_at = arrive
        return arrive

    def through(self, data: bytes) -> bytes:
        """Return a frame as it arrives: now and then with one byte changed."""
        if self.plain or not data or self._rng.random() >= self.plan.corrupt:
            return data
        self.corrupted += 1
        changed = bytearray(data)
        changed[self._rng.randrange(len(data))] ^= self._rng.randrange(1, 256)
        return bytes(changed)
