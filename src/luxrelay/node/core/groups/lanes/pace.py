"""`ReadPace`: keeps a group that is ordered by key from reading more than fits in memory; no I/O.

Such a group reads on while its jobs wait for their keys, or one slow key would hold up all others.
But what does not fit in memory is written to the group's table and read again, which costs more
than a fast job does. So reading pauses while the members work the waiting jobs off quickly.
"""

from collections.abc import Iterable
from typing import Final

from luxrelay.node.core.groups.jobs.records import MemberRecord

FULL_BYTES: Final = 6 * 1024 * 1024
"""With one more read, the messages with keys still fit in what `WaitingJobs` keeps in memory."""
PAUSE_S: Final = 0.5
RENEWING_RECORDS: Final = 1024
"""This many finished records begin the pause again, unless a member has had nothing to do."""


class ReadPace:
    """Decides when one group's reading pauses; times are monotonic seconds."""

    def __init__(self) -> None:
        self.paused_until: float | None = None
        self._ended: int | None = None
        """How many records had ended when the last pause began; None while memory is not full."""

    def update(
        self, now: float, size_bytes: int, ended: int, members: Iterable[MemberRecord]
    ) -> None:
        """Take the size of the messages with keys, and the number of records that have ended."""
        if size_bytes < FULL_BYTES:
            self.paused_until = self._ended = None
        elif self._ended is None or (
            ended >= self._ended + RENEWING_RECORDS and _are_busy(members, now)
        ):
            self.paused_until, self._ended = now + PAUSE_S, ended
        elif self.paused_until is not None and self.paused_until <= now:
            self.paused_until = None


def _are_busy(members: Iterable[MemberRecord], now: float) -> bool:
    return all(x.jobs or now < x.active_at + PAUSE_S for x in members if x.window)
