"""`GroupWarnings`: logs what goes wrong in one group, each kind once a minute."""

import logging
import math
from collections.abc import Callable, Sequence
from typing import Final

import trio

from luxrelay.bus.answers import Gap
from luxrelay.node.core.groups.values import Counts, GroupRecord, is_visitor
from luxrelay.node.core.log import field_log

log = field_log(logging.getLogger("luxrelay.node.gateway"))

_LOG_S: Final = 60.0


class GroupWarnings:
    """Logs one group's problems, each kind at most once a minute; it runs on the loop."""

    def __init__(
        self, record: Callable[[], GroupRecord], counts: Counts, clock_ms: Callable[[], int]
    ) -> None:
        self._record, self._counts, self._clock_ms = record, counts, clock_ms
        self._logged_at: dict[str, float] = {}
        self.expired_at_ms = 0
        """When a message last expired unhandled, or was evicted."""
        self.was_evicted = False

    def warn(self, event: str, **fields: object) -> None:
        """Log an event, unless it was logged lately."""
        self._log(logging.WARNING, event, fields)

    def inform(self, event: str, **fields: object) -> None:
        """Do as `warn` does, for an event that any restart of a relay may cause."""
        self._log(logging.INFO, event, fields)

    def _log(self, level: int, event: str, fields: dict[str, object]) -> None:
        if (now := trio.current_time()) >= self._logged_at.get(event, -math.inf) + _LOG_S:
            self._logged_at[event] = now
            record = self._record()
            level = logging.DEBUG if is_visitor(record.owner) else level
            log(level, event, topic=record.topic, group=record.name, **fields)

    def gaps(self, gaps: Sequence[Gap]) -> None:
        """Warn if some of these gaps are losses."""
        if lost := [gap for gap in gaps if gap.expired]:
            self.was_evicted = lost[-1].reason == "evicted"
            self.expired_at_ms = self._clock_ms()
            words = "messages expired before their group handled them"
            self.warn(words, total=self._counts.expired)
