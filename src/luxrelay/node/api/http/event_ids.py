"""The ids of Server-Sent Events, from which a subscription resumes. Pure.

An event's id has the position in each lane after that event, so the relay keeps no state and an id
is valid after a restart and at another relay. If there is room, a lane appears twice, first with
its newest timestamp, which reveals sequences that were signed again. An id must fit into a
request's head, so it names the ``event_id_lanes_max`` lanes that moved last. The others are
repeated after a resume, never skipped, and the subscriber gets an ``inexact`` event. The id of a
stream that began with ``last`` or ``since`` starts with the time from which those others are read.
That of a stream by pattern may end with a `JournalCursor`, by which the same relay knows their
positions.

A lane moves with the last record of a pack. Until then the id names the pack and the next index.
After a resume other lanes may come first, so it names up to `PACKS_MAX`.

Source: WHATWG HTML §9.2.
"""

import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.model.requests import HANDLED_BYTES
from luxrelay.bus.seq_ranges import NAMED_MAX
from luxrelay.node.api.http.parameters import ParameterForm

_ENTRY: Final = r"[A-Za-z0-9_-]{27}\.[0-9]{1,20}"
"""One lane of an id: its 20 bytes in base64url, and its position."""
_CURSOR: Final = r"~m[0-9a-f]{32}-[0-9]{1,19}"
_PACK: Final = rf"~r([0-9a-f]{{{2 * HANDLED_BYTES}}})-([0-9]{{1,4}})"
PACKS_MAX: Final = 4
_LANES: Final = rf"(0|(t[0-9]{{1,19}}|{_ENTRY})(~{_ENTRY})*)"
_ID: Final = rf"({_LANES}({_PACK}){{0,{PACKS_MAX}}}({_CURSOR})?)?"
Positions = Mapping[NamespaceId, int]


class JournalCursor(NamedTuple):
    """A point in a stream's journal."""

    key: str
    moves: int


class _Resume(dict[NamespaceId, int]):
    """The positions of an id."""

    timestamps: dict[NamespaceId, int]
    packs: dict[bytes, int]
    since_ms = 0
    cursor: JournalCursor | None = None


class Move(NamedTuple):
    """How an event moves the id."""

    positions: Positions
    timestamps: Positions = MappingProxyType({})
    """The timestamps of lanes in ``positions``; a lane that moves without one loses its own."""
    back: bool = False
    """The positions hold although they are lower."""
    since_ms: int = 0
    """The time from which a resumed stream reads the lanes that the id does not name."""
    cursor: JournalCursor | None = None
    packs: Mapping[bytes, int] = MappingProxyType({})
    """The next index in packs, by the start of their ids; 0 once a pack is sent."""


def _positions_of(text: str) -> _Resume | None:
    """Return the positions of an id; None for an empty one, which is no id."""
    if not text:
        return None
    if re.fullmatch(_ID, text):
        entries = (each.split(".") for each in text.split("~") if "." in each)
        found = _Resume()
        if "." not in (first := text.partition("~")[0]):
            found.since_ms = int(first.removeprefix("t"))
        if "." not in (last := text.rpartition("~")[2]) and last.startswith("m"):
            key, moves = last[1:].split("-")
            found.cursor = JournalCursor(key, int(moves))
        found.timestamps = {}
        found.packs = {bytes.fromhex(x): int(index) for x, index in re.findall(_PACK, text)}
        for name, number in entries:
            lane = NamespaceId(urlsafe_b64decode(name + "="))
            if lane in found:
                found.timestamps[lane] = found[lane]
            found[lane] = int(number)
        if all(seq <= MAX_U64 for seq in (*found.values(), *found.timestamps.values())):
            return found
    raise ValueError("the id of an event")


EVENT_ID: Final = ParameterForm({"type": "string", "pattern": f"^{_ID}$"}, _positions_of)
"""The form of an event's id in a request."""


class EventIds:
    """The positions that a subscriber has been sent, as an id.

    Streams with the same id share one object, so a stream moves only a `copy`.
    """

    def __init__(self, lanes_max: int, chars_max: int = 0) -> None:
        """Name ``lanes_max`` lanes at most, with timestamps as far as ``chars_max`` allows."""
        self._chars_max = chars_max
        self._timestamps: dict[NamespaceId, int] = {}
        self.lanes_max = lanes_max
        self._count = 0
        self._positions: dict[NamespaceId, int] = {}
        self._entries: dict[NamespaceId, str] = {}
        self._since: tuple[str, ...] = ()
        self._packs: Mapping[bytes, int] = {}
        self._lanes_text = self.text = "0"
        """The id after the last event, without its cursor."""

    def __len__(self) -> int:
        """Lanes that have a position, named or not."""
        return self._count

    @property
    def inexact(self) -> bool:
        """Whether the id no longer names every lane."""
        return self._count > self.lanes_max

    def copy(self, *, named_only: bool = False) -> EventIds:
        """Return a copy; with ``named_only`` it holds no more than `text` and `inexact` say."""
        other = EventIds(self.lanes_max, self._chars_max)
        other._timestamps, other._entries = self._timestamps.copy(), self._entries.copy()
        other._count, other._since, other.text = self._count, self._since, self.text
        other._packs, other._lanes_text = self._packs, self._lanes_text
        if named_only and len(self._positions) > len(self._entries):
            other._positions = {lane: self._positions[lane] for lane in self._entries}
        else:
            other._positions = self._positions.copy()
        return other

    def moved(self, move: Move) -> str:
        """Return the id after an event."""
        if move.positions or move.since_ms:
            self._lanes_text = self._lanes_moved(move)
        if move.packs:
            packs = [(x, index) for x, index in {**self._packs, **move.packs}.items() if index]
            self._packs = dict(packs[-PACKS_MAX:])
        self.text = self._lanes_text
        for name, index in self._packs.items():
            self.text += f"~r{name.hex()}-{index}"
        cursor = move.cursor
        return self.text if cursor is None else f"{self.text}~m{cursor.key}-{cursor.moves}"

    def _lanes_moved(self, move: Move) -> str:
        if move.since_ms:
            self._since = (f"t{move.since_ms}",)
        for lane, seq in move.positions.items():
            position, newest_ms = self._positions.get(lane, 0), move.timestamps.get(lane, 0)
            known_ms = self._timestamps.get(lane, 0)
            if seq > position or move.back:
                self._set(lane, seq, newest_ms and max(newest_ms, known_ms))
            elif newest_ms > known_ms > 0:
                self._set(lane, position, newest_ms)
        if len(self._positions) > self.lanes_max + NAMED_MAX:  # lanes come and go without end
            self._positions = {lane: self._positions[lane] for lane in self._entries}
        text = "~".join([*self._since, *self._entries.values()]) or "0"
        excess = len(text) - self._chars_max
        if excess <= 0 or not self._timestamps:
            return text
        while excess > 0 and self._timestamps:  # positions come first
            del self._timestamps[lane := next(iter(self._timestamps))]
            stamp, _, self._entries[lane] = self._entries[lane].partition("~")
            excess -= len(stamp) + 1
        return "~".join([*self._since, *self._entries.values()])

    def _set(self, lane: NamespaceId, seq: int, newest_ms: int) -> None:
        self._count += lane not in self._positions
        self._positions[lane] = seq
        self._entries.pop(lane, None)
        self._timestamps.pop(lane, None)
        name = urlsafe_b64encode(lane).decode().rstrip("=")
        self._entries[lane] = f"{name}.{newest_ms}~{name}.{seq}" if newest_ms else f"{name}.{seq}"
        if newest_ms:
            self._timestamps[lane] = newest_ms
        if len(self._entries) > self.lanes_max:
            del self._entries[oldest := next(iter(self._entries))]
            self._timestamps.pop(oldest, None)
