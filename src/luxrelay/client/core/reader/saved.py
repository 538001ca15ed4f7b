"""What is saved of a lane while it is read, and after it is retired. There is no I/O here.

A lane that a relay's horizon has passed is no longer named to relays. But the horizon is only a
relay's word, and a reader that forgot the lane could not see a hole before its next message. So the
last `RETIRED_MAX` are remembered. Beyond that only a time remains, up to which an unknown lane may
have been read.
"""

import struct
from base64 import b64decode, b64encode
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.seq_ranges import GAPS_MAX, SeqRanges, minus, union, within, without

RETIRED_MAX: Final = 8192
_KEY_BYTES: Final = 8
_ROW: Final = struct.Struct(f">{_KEY_BYTES}sQQQ")


class Doubt(NamedTuple):
    """Says that up to a sequence, a lane may have been signed again after a time."""

    seq: int
    date_ms: int
    unread_to: int
    """A doubt grows over messages as they are read. Up to here, a newer message is none of them."""
    found_ms: int = 0
    """The date of the oldest of `found`."""
    found: SeqRanges = ()
    """The sequences for which a newer message has been read since."""

    @property
    def unread(self) -> SeqRanges:
        """The sequences whose newer message is new even if its id is forgotten."""
        return minus([(1, self.unread_to)], self.found)

    def after(self, seq: int, time_ms: int) -> Doubt:
        """Return the doubt as it is once a message has been read."""
        if time_ms <= self.date_ms:
            return self
        # A new first message shows that all of the doubt is about another lane than was read. What
        # was found is of that lane only if none of it is older.
        is_anew = not self.found or (seq == 1 and self.found_ms < time_ms)
        return self._replace(
            unread_to=self.seq if seq == 1 else self.unread_to,
            found_ms=time_ms if is_anew else min(self.found_ms, time_ms),
            found=union(() if is_anew else self.found, [(seq, seq)])[:GAPS_MAX],
        )


@dataclass(slots=True)
class HandledLane:
    """The position in one lane."""

    name: NamespaceId
    parent: NamespaceId | None = None
    seq: int = 0
    """Up to this sequence everything is delivered, precedes the start, or was a gap."""
    dated_seq: int = 0
    newest_ms: int = 0
    """Nothing up to `dated_seq` is dated later; 0 if no date is known."""
    origin: tuple[int, int] = 0, 0
    """The start has passed over what is at or below this sequence and timestamp.

    An excused gap sets only the sequence. A lane without any date gets only a time, to retire by.
    """
    gaps: SeqRanges = ()
    """The gaps that are still asked for."""
    quiet: SeqRanges = ()
    """The parts of them whose end is no news: they were reported as final, or precede the start."""
    doubt: Doubt | None = None
    """All relays are asked for it."""
    former: tuple[tuple[int, int, int], ...] = ()
    """The ranges that it had passed before it was set back, each with its date then."""
    told_ms: int = 0
    """The newest date that moves nothing: of a contested message, or of a disputed erasure."""

    @property
    def date_ms(self) -> int:
        """The time by which it is retired; 0 if it has none yet."""
        return self.newest_ms or self.origin[1]

    @property
    def is_blank(self) -> bool:
        """Whether it says nothing; one that has begun again may still have its origin."""
        return not (self.seq or self.origin[0])

    def fields(self) -> tuple[Any, ...]:
        """Return the fields of this class, for a copy."""
        dated, sought = (self.dated_seq, self.newest_ms), (self.gaps, self.quiet, self.doubt)
        past = self.former, self.told_ms
        return self.name, self.parent, self.seq, *dated, self.origin, *sought, *past

    def advance(self, seq: int, time_ms: int) -> None:
        """Move past a message, or take it out of its gap."""
        self.dated_seq, self.newest_ms = max(self.dated_seq, seq), max(self.newest_ms, time_ms)
        if self.doubt:
            self.doubt = self.doubt.after(seq, time_ms)
        if seq > self.seq:
            self.seq = seq
        elif self.gaps:
            self.gaps = without(self.gaps, seq)[-GAPS_MAX:]

    def set_back(self, seq: int) -> None:
        """Expect the sequences above one again, because they may have been signed again."""
        passed = minus([(1, self.seq)], self.gaps)
        kept = (each for each in self.former if minus([each[:2]], passed))
        added = ((*each, self.newest_ms) for each in within(passed, seq + 1, self.seq))
        self.former = (*kept, *added)[-GAPS_MAX:]
        self.seq, self.dated_seq = seq, min(self.dated_seq, seq)
        self.gaps, self.quiet = within(self.gaps, 1, seq), within(self.quiet, 1, seq)

    def is_behind(self, horizon_ms: int, now_ms: int) -> bool:
        """Return whether it may be retired; without a date, it is given the present time."""
        if not self.date_ms and now_ms and not (self.quiet and self.origin[0]):
            self.origin = 0, now_ms
            return False
        return 0 < self.date_ms <= horizon_ms and not (self.gaps or self.doubt)


class RetiredLanes:
    """Remembers where retired lanes ended, keyed by the last bytes of their ids."""

    def __init__(self) -> None:
        self._ends: OrderedDict[bytes, tuple[int, ...]] = OrderedDict()
        self.forgotten_ms = 0
        """The newest date of a lane that is no longer remembered."""

    def get(self, lane: NamespaceId) -> tuple[int, ...] | None:
        """Return the sequence, the date and the origin of a lane, if it is remembered."""
        return self._ends.get(lane[-_KEY_BYTES:])

    def add(self, lane: HandledLane) -> None:
        """Remember the end of a lane; one with an open gap or a doubt is read again instead."""
        self.discard(lane.name)
        if lane.seq and not (lane.gaps or lane.doubt):
            self._ends[lane.name[-_KEY_BYTES:]] = lane.seq, lane.date_ms, lane.origin[0]
        if len(self._ends) > RETIRED_MAX:
            _, (_, date_ms, _) = self._ends.popitem(last=False)
            self.forgotten_ms = max(self.forgotten_ms, date_ms)

    def discard(self, lane: NamespaceId) -> None:
        """Have a lane read from its beginning when it is next met."""
        self._ends.pop(lane[-_KEY_BYTES:], None)

    def snapshot(self) -> list[Any]:
        """Return the state, as JSON."""
        ends = self._ends.items()  # a position file may have any number that a relay sent
        rows = (_ROW.pack(key, *(min(max(0, x), MAX_U64) for x in end)) for key, end in ends)
        return [self.forgotten_ms, b64encode(b"".join(rows)).decode()]

    def restore(self, snapshot: Any) -> None:
        """Load a snapshot; raises what a wrong form raises."""
        forgotten_ms, text = snapshot
        if len(rows := b64decode(text, validate=True)) % _ROW.size:
            raise ValueError("the retired lanes are cut off")
        self._ends = OrderedDict((key, tuple(end)) for key, *end in _ROW.iter_unpack(rows))
        self.forgotten_ms = int(forgotten_ms)
