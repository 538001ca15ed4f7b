"""`FinishedSlots`: the contents that a queue's group has finished while a peer may not know it.

A queue deletes finished jobs, and then tells a peer's copy from a new job by its timestamp. But a
sender without a state file signs sequences again when the relay that has them is away. That relay
returns with other jobs for the same slots, which are dated earlier, and so look like copies. Only
the content ids show the difference.

They are in memory, and matter only until all peers have been connected for `KEEP_MS`. The jobs of
an absent peer follow the last that it has sent, so at `SLOTS_MAX` the earliest slots are kept.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

from luxrelay._relay.groups.values import FinishedMessage
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.seq_ranges import SeqRanges, inside

SLOTS_MAX: Final = 32_768
KEEP_MS: Final = 60_000
"""Longer than it takes to notice a silent peer, or to compare with one that has returned."""


class FinishedSlots:
    """On the loop, but any thread may call `is_other`."""

    def __init__(self) -> None:
        self._lanes: dict[NamespaceId, dict[int, tuple[ContentId, ...]]] = {}
        self._order: deque[tuple[int, NamespaceId, int]] = deque()
        self._apart_ms = 0
        """When a peer was last missing; 0 once all have been back for `KEEP_MS`."""

    def add(self, messages: Iterable[FinishedMessage], now_ms: int) -> None:
        """Remember finished messages."""
        for name, seq, content_id, _ in messages:
            if (known := self._lanes.get(name, {}).get(seq)) is None:
                if len(self._order) >= SLOTS_MAX:
                    if self._apart_ms:
                        continue
                    self._forget_oldest()
                self._order.append((now_ms, name, seq))
                self._lanes.setdefault(name, {})[seq] = (content_id,)
            elif content_id not in known:
                self._lanes[name][seq] = (*known, content_id)

    def expire(self, now_ms: int, *, all_connected: bool) -> None:
        """Forget what the peers have had time to compare."""
        if not all_connected:
            self._apart_ms = now_ms
        elif abs(now_ms - self._apart_ms) >= KEEP_MS:
            self._apart_ms = 0
            while self._order and abs(now_ms - self._order[0][0]) >= KEEP_MS:
                self._forget_oldest()

    def _forget_oldest(self) -> None:
        _, name, seq = self._order.popleft()
        del self._lanes[name][seq]
        if not self._lanes[name]:
            del self._lanes[name]

    def is_other(self, name: NamespaceId, seq: int, content_id: ContentId) -> bool:
        """Return whether a slot is known to have been finished with other contents than this."""
        known = self._lanes.get(name, {}).get(seq)
        return known is not None and content_id not in known

    def within(self, name: NamespaceId, ranges: SeqRanges) -> dict[int, tuple[ContentId, ...]]:
        """Return the finished contents of the known slots in some ranges."""
        return {seq: ids for seq, ids in self._lanes.get(name, {}).items() if inside(ranges, seq)}
