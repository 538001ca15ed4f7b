"""`FinishedSlots`: the contents that a queue's group has finished while a peer may not know it.

A queue deletes finished jobs, and then tells a peer's copy from a new job by its timestamp. But a
sender without a state file signs sequences again when the relay that has them is away. That relay
returns with other jobs for the same slots, which are dated earlier, and so look like copies. Only
the content ids show the difference.

They reach the group's table before the save that lets the queue delete their jobs, so only the
table is asked. They matter until all peers have been connected for `KEEP_MS`. If the table has had
to drop some, a message in an unknown slot within their span counts as another job: a copy then runs
again, and no job is lost. The span is of sequences, because the other job may have any date.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.seq_ranges import SeqRanges, inside
from luxrelay.node.core.groups.values import FinishedMessage
from luxrelay.node.core.groups.waiting.table import WaitingTable

KEEP_MS: Final = 60_000
"""Longer than it takes to notice a silent peer, or to compare with one that has returned."""
_UNSAVED_MAX: Final = 131_072
"""Reached only while the disk refuses every save."""


class FinishedSlots:
    """Remembers the messages that a queue's group has finished, while a peer may not know.

    It runs on the loop, except for the methods that block; ``table`` returns the group's present
    one.
    """

    def __init__(self, table: Callable[[], WaitingTable], now_ms: int) -> None:
        self._table = table
        self.unsaved: list[FinishedMessage] = []
        self._apart_ms = now_ms
        """When a peer was last missing; one may have been before this relay started."""

    def add(self, messages: Sequence[FinishedMessage]) -> None:
        """Have the next save remember finished messages."""
        self.unsaved += messages[: _UNSAVED_MAX - len(self.unsaved)]

    def needed_from_ms(self, now_ms: int, horizon_ms: int, *, all_connected: bool) -> int:
        """Return the time before which a peer has compared what was finished, or it has expired."""
        if not all_connected:
            self._apart_ms = now_ms
        return now_ms - KEEP_MS if abs(now_ms - self._apart_ms) >= KEEP_MS else horizon_ms

    def within(
        self, name: NamespaceId, ranges: SeqRanges, limit: int
    ) -> dict[int, list[ContentId]]:
        """Return the finished contents of the lowest known slots in some ranges; blocks."""
        with suppress(OSError):  # the group reports and replaces a table that it cannot use
            return self._table().finished(name, ranges, limit)
        return {}

    def is_other(self, name: NamespaceId, seq: int, content_id: ContentId) -> bool:
        """Return whether a slot may have been finished with other contents; blocks."""
        known = self.within(name, [(seq, seq)], 1).get(seq)
        return inside(self.dropped(name), seq) if known is None else content_id not in known

    def dropped(self, name: NamespaceId) -> SeqRanges:
        """Return where it lacks slots that a peer may need; blocks."""
        with suppress(OSError):
            return self._table().dropped(name)
        return []
