"""The positions of event streams by pattern, which have more lanes than an id can name. No I/O.

An `EventSource` sends nothing but its last id when it reconnects. So the relay keeps the positions,
and the id ends with a `JournalCursor` of how far they had moved. The last moves can be undone,
because a broken connection loses events that were sent. A cursor that the relay cannot resolve, as
after a restart, is ignored: the lanes that the id does not name are then repeated. A lane is
dropped when the horizon has passed it.
"""

import secrets
from collections import OrderedDict, deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import islice
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.model.requests import PATTERN_LANES_MAX, BulkPositions, SubscribeRequest
from luxrelay.node.api.http.event_ids import JournalCursor, Move

ENDED_MAX: Final = 250_000
"""Positions that are kept of ended streams; those that ended first go first."""
_UNDO_MAX: Final = 4096
_UNDO_PER_LANE: Final = 4
"""Undo entries for each lane, so that a stream's memory is bounded by its budget of lanes."""

_Position = tuple[int, int]
"""A sequence, and the newest timestamp up to it or 0."""
_NONE: Final[_Position] = 0, 0


class StreamJournal:
    """Keeps one stream's positions and latest moves; an id itself names ``named_max`` lanes."""

    def __init__(self, named_max: int, positions_max: int = PATTERN_LANES_MAX) -> None:
        self.key = secrets.token_hex(16)
        self._named_max = named_max
        self._positions: OrderedDict[NamespaceId, _Position] = OrderedDict()
        self._undo: deque[tuple[NamespaceId, _Position]] = deque()
        self._moves = 0
        self._positions_max = positions_max
        self.horizon_ms = 0
        """The lanes that are dated up to this have gone."""

    def __len__(self) -> int:
        return len(self._positions) + len(self._undo)

    @property
    def needed(self) -> bool:
        """Whether it has more lanes than an id names, or has dropped some."""
        return len(self._positions) > self._named_max or self.horizon_ms > 0

    def moved(self, move: Move) -> JournalCursor | None:
        """Record an event's positions; return the cursor after it, or None unless `needed`."""
        for lane, seq in move.positions.items():
            position, known_ms = self._positions.get(lane, _NONE)
            newest_ms = move.timestamps.get(lane, 0)
            if seq > position or move.back:
                self._set(lane, (seq, newest_ms and max(newest_ms, known_ms)))
            elif newest_ms > known_ms > 0:
                self._set(lane, (position, newest_ms))
        return JournalCursor(self.key, self._moves) if self.needed else None

    def _set(self, lane: NamespaceId, new: _Position) -> None:
        if self.needed:
            self._undo.append((lane, self._positions.get(lane, _NONE)))
            if len(self._undo) > min(_UNDO_MAX, _UNDO_PER_LANE * len(self._positions)):
                self._undo.popleft()
        self._moves += 1
        self._positions[lane] = new
        self._positions.move_to_end(lane)
        if len(self._positions) > self._positions_max:
            self._positions.popitem(last=False)

    def forget(self, horizon_ms: int) -> None:
        """Drop the lanes that a horizon has passed."""
        if not self.needed:
            return
        passed = (x for x, (_, ms) in self._positions.items() if 0 < ms <= horizon_ms)
        for lane in list(passed):
            del self._positions[lane]
            self.horizon_ms = max(self.horizon_ms, horizon_ms)

    def at(self, moves: int) -> dict[NamespaceId, _Position]:
        """Return the positions after ``moves`` moves; none if that is too long ago."""
        if not 0 <= (since := self._moves - moves) <= len(self._undo):
            return {}
        found = {**self._positions, **dict(islice(reversed(self._undo), since))}
        return {lane: each for lane, each in found.items() if each != _NONE}


class Journals:
    """The journals of a listener's open and recently ended streams; on the loop."""

    def __init__(self) -> None:
        self._open: dict[str, StreamJournal] = {}
        self._ended: OrderedDict[str, tuple[StreamJournal, int]] = OrderedDict()
        """Each with the size that it is counted with."""
        self._ended_size = 0

    def completed(
        self, request: SubscribeRequest, cursor: JournalCursor | None
    ) -> SubscribeRequest:
        """Return a request with the positions at a cursor added, if they are known."""
        if cursor is None:
            return request
        # The stream is still open here if only its client has noticed the break.
        journal = (
            self._ended[cursor.key][0] if cursor.key in self._ended else self._open.get(cursor.key)
        )
        known = {} if journal is None else journal.at(cursor.moves)
        found = {lane: each for lane, each in known.items() if lane not in request.positions}
        return replace(
            request,
            positions=BulkPositions(
                {x: at[0] for x, at in found.items()} | dict(request.positions)
            ),
            timestamps=BulkPositions(
                {x: at[1] for x, at in found.items()} | dict(request.timestamps)
            ),
            horizon_ms=journal.horizon_ms if journal is not None and known else 0,
        )

    @contextmanager
    def keeping(self, named_max: int, positions_max: int) -> Iterator[StreamJournal]:
        """Enclose a stream, and yield its journal."""
        journal = StreamJournal(named_max, positions_max)
        self._open[journal.key] = journal
        try:
            yield journal
        finally:
            del self._open[journal.key]
            if journal.needed:
                self._ended[journal.key] = journal, len(journal)
                self._ended_size += len(journal)
            while self._ended_size > ENDED_MAX:
                self._ended_size -= self._ended.popitem(last=False)[1][1]
