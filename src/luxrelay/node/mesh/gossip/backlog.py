"""`AnnouncementBacklog`: holds back what `AnnouncementPacer` delays, and announces it later."""

import math
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import trio

from luxrelay.bus import NamespaceId
from luxrelay.bus.rules.validity import PolicyHistory
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.commit.rates import NodeRates
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.mesh.gossip.pacing import AnnouncementPacer, PacedMessage

TURN_S: Final = 0.1
"""The pause between two turns; what fits in one shares envelopes."""


class AnnouncementBacklog:
    """Delays announcements, but no client. Create it on the loop; any thread may call `passes`.

    Args:
        rates: Has the relay's limits, which a reload may change.
        topic_bytes_per_s: The router's quota of a topic.
        inline_blob_max: Largest blob that travels inside an announcement, bytes.
        is_limited: Returns whether a topic's gossip goes to a peer that does not list this relay.
        policies: Returns a topic's policies.
        behind: Called with each topic whose messages the peers should fetch.
        clock_ms: The wall clock, Unix milliseconds.

    """

    def __init__(
        self,
        rates: NodeRates,
        *,
        topic_bytes_per_s: float,
        inline_blob_max: int,
        is_limited: Callable[[NamespaceId], bool],
        policies: Callable[[NamespaceId], PolicyHistory],
        behind: Callable[[NamespaceId], None],
        clock_ms: Callable[[], int],
    ) -> None:
        self._rates = rates
        self._pacer = AnnouncementPacer(rates.config, topic_bytes_per_s)
        self._inline_blob_max = inline_blob_max
        self._is_limited, self._policies = is_limited, policies
        self._behind = behind
        self._clock_ms = clock_ms
        self._lock = threading.Lock()
        self._due = LoopWakeup()

    def passes(self, batch: Batch, rows: Sequence[int]) -> bool:
        """Return True if these rows of one topic may be announced now; otherwise keep them."""
        topic = batch.parents[rows[0]]
        paced = self._is_limited(topic)
        if not (paced or self._pacer):
            return True
        signed, messages = self._policies(topic).known, []
        for row in rows:
            header, blob = batch.headers[row], batch.blobs[row]
            inline = header.blob_len if header.blob_len <= self._inline_blob_max else 0
            size = len(header.encode()) + inline
            messages.append(PacedMessage(header, topic, blob, size, header.policy_hash in signed))
        with self._lock:
            if self._pacer.limits is not self._rates.config:
                self._pacer.reconfigure(self._rates.config)
            passes = self._pacer.passes(messages, time.monotonic(), paced=paced)
        if not passes:
            self._due.tell()
        return passes

    async def keep(
        self,
        sign: Callable[[Batch, int], Sequence[tuple[str, bytes]]],
        publish: Callable[[Sequence[tuple[str, bytes]]], Awaitable[object]],
    ) -> None:
        """Announce what waits, as the rates allow, until cancelled."""

        def turn() -> Sequence[tuple[str, bytes]]:
            now, now_ms, batch = time.monotonic(), self._clock_ms(), Batch()
            with self._lock:
                taken, behind = self._pacer.take(now, now_ms), self._pacer.behind(now)
            for topic in behind:
                self._behind(topic)
            for each in taken:
                batch.add(each.header, each.topic, each.blob)
            return sign(batch, now_ms)

        while True:
            while self._pacer:
                await publish(await trio.to_thread.run_sync(turn))
                await trio.sleep(TURN_S)
            await self._due.wait(math.inf)
