"""`HoleFinder`: counts the sequences of a plain stream, so that a relay skips none in silence.

After its start a reader lets only a verified message or a declared gap move a lane, and only to
the next sequence. Whatever else would move it further is preceded by a ``missing`` gap.
There is no I/O here.

Nothing is counted under a filter, since the relay then leaves messages out as asked.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from luxrelay.bus import NamespaceId
from luxrelay.bus._model.events import Live
from luxrelay.bus.answers import Gap
from luxrelay.client._wire.events import Began, StreamEvent
from luxrelay.client.session import Place, Subscribe
from luxrelay.client.values import Message


class HoleFinder:
    """Of one stream, which was opened with ``request``."""

    def __init__(self, wanted: Subscribe, place: Place, request: Mapping[str, Any]) -> None:
        self._place, self._positions = place, place.positions
        self._counts = not wanted._filters  # noqa: SLF001
        after = request.get("after", 0)
        self._has_start = bool(after or request.get("last") or request.get("since"))
        self._first: int | None = after if isinstance(after, int) else 0
        """Where a lane without a position begins; None if only the relay knows."""

    def split(self, event: StreamEvent) -> Sequence[StreamEvent]:
        """Return an event after the gaps that it would pass over."""
        if not self._counts:
            return (event,)
        if isinstance(event, Message):
            lane, below = event.header.namespace_id, event.header.seq - 1
            # A late one moves no position, but proves that the sequences below it exist.
            is_unread = (event.late or event.completes) and lane not in self._positions
            if below <= self._positions.get(lane, 0) or is_unread:
                return (event,)
            return *self._jumps({lane: below}, event.parent), event
        if isinstance(event, Gap) and event.reason != "displaced":
            return *self._jumps({event.namespace_id: event.first - 1}, event.parent_id), event
        if isinstance(event, Live):
            if self._first is None:
                new = {x: seq for x, seq in event.positions.items() if x not in self._positions}
                self._place.take(Live(new))
            return *self._jumps(event.positions, None), event
        if isinstance(event, Began):
            return self._began(event)
        return (event,)

    def _jumps(self, ends: Mapping[NamespaceId, int], parent: NamespaceId | None) -> list[Gap]:
        found = []
        for lane, last in ends.items():
            reached = self._positions.get(lane, self._first)
            # A lane without a position may have been dropped after it was read.
            is_dropped = not self._positions.get(lane) and self._place._has_dropped  # noqa: SLF001
            if reached is not None and last > reached and not is_dropped:
                found.append(Gap(lane, reached + 1, last, "missing", None, parent))
        return found

    def _began(self, began: Began) -> list[StreamEvent]:
        """Only a start that was asked for sets positions, and only of lanes that have none."""
        if self._has_start and not began.now_ms:  # an earlier release names only some lanes
            self._first = None
        self._place._has_dropped = False  # noqa: SLF001  a new stream declares what it skips
        positions = self._positions
        false = {
            lane: seq
            for lane, seq in began.positions.items()
            if seq > positions.get(lane, 0) and (lane in positions or not self._has_start)
        }
        if not false:
            return [began]
        believed = {lane: seq for lane, seq in began.positions.items() if lane not in false}
        return [replace(began, positions=believed), *self._jumps(false, None)]
