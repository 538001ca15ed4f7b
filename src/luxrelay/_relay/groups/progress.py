"""`LaneProgress`: which sequences of one lane a group has read, and which it still has to."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from luxrelay._relay.groups.values import Checkpoint, Page, SavedLane
from luxrelay._relay.subscriptions.values import Read
from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.seq_ranges import SeqRanges, merged
from luxrelay.store import StoredMessage

RANGES_MAX: Final = 256
"""The most ranges in each of a lane's two lists."""


@dataclass(slots=True)
class LaneProgress:
    """Each sequence up to the position was read, has expired, or is in one of two lists."""

    namespace_id: NamespaceId
    checkpoint: Checkpoint = field(default_factory=Checkpoint)
    unread: SeqRanges = ()
    """To be read again, before anything above the position."""
    missing: SeqRanges = ()
    """Reported as missing. They are read again when a message arrives in them."""

    @property
    def position(self) -> int:
        """The highest sequence that was read or reported."""
        return self.checkpoint.seq

    def saved(self, unfinished: Iterable[int], attempts: dict[int, int]) -> SavedLane:
        """Return the durable state, given the sequences that were read and are not finished."""
        read = ((seq, seq) for seq in unfinished if seq <= self.position)
        ranges = merged(sorted((*self.unread, *self.missing, *read)))
        return SavedLane(self.checkpoint, ranges, attempts)

    def reopen(self, ranges: Iterable[tuple[int, int]]) -> None:
        """Have sequences read again; those above the position will be read anyway."""
        self.unread = _bounded((*self.unread, *_within(list(ranges), 1, self.position)))

    def rewind(self, checkpoint: Checkpoint) -> None:
        """Have everything above an earlier checkpoint read again."""
        self.checkpoint = checkpoint
        self.unread = _within(self.unread, 1, checkpoint.seq)
        self.missing = _within(self.missing, 1, checkpoint.seq)

    def expire(self, floor: int) -> list[Gap]:
        """Give up the missing sequences that the store no longer expects."""
        gone = _within(self.missing, 1, floor)
        self.missing = _without(self.missing, 1, floor)
        return [Gap(self.namespace_id, first, last, "expired") for first, last in gone]

    def next_read(self, limit: int) -> Read:
        """Return the read of the lowest sequences that are unread."""
        after, to = (
            (self.unread[0][0] - 1, self.unread[0][1]) if self.unread else (self.position, 0)
        )
        return Read(namespace_id=self.namespace_id, after=after, to=to, cursor=b"", limit=limit)

    def advance(
        self, read: Read, page: Page, waits: Callable[[StoredMessage], bool]
    ) -> tuple[list[StoredMessage], list[Gap]]:
        """Move past a page; return the messages that it has passed, and the gaps among them.

        Args:
            read: The result of `next_read`.
            page: The store's answer.
            waits: Whether a message still waits for the missing one before it.

        """
        taken, gaps, reached = list[StoredMessage](), list[Gap](), read.after

        def pass_gap(last: int, reason: str) -> None:
            nonlocal reached
            if last > reached:
                gaps.append(Gap(self.namespace_id, reached + 1, last, reason))
                reached = last

        for message in page.messages:
            if (seq := message.seq) > reached + 1:
                pass_gap(min(page.floor, seq - 1), "expired")
                if seq > reached + 1 and not read.to and waits(message):
                    break
                pass_gap(seq - 1, "missing")
            taken.append(message)
            reached = seq
        else:
            # Rows may remain below the floor, so it says nothing of a page that is yet to be read.
            if not (page.more and page.messages):
                pass_gap(min(page.floor, read.to or page.floor), "expired")
            if not page.more:
                pass_gap(read.to, "missing")
        self._reach(read.after + 1, reached, taken, gaps)
        return taken, gaps

    def _reach(self, first: int, last: int, taken: list[StoredMessage], gaps: list[Gap]) -> None:
        if last < first:
            return
        self.unread = _without(self.unread, first, last)
        missing = [(gap.first, gap.last) for gap in gaps if not gap.expired]
        self.missing = _bounded((*_without(self.missing, first, last), *missing))
        seq, content_id, newest_ms = self.checkpoint
        if last >= seq:
            at_end = bool(taken) and taken[-1].seq == last
            seq, content_id = last, taken[-1].header.content_id if at_end else b""
        newest_ms = max(newest_ms, taken[-1].timestamp) if taken else newest_ms
        self.checkpoint = Checkpoint(seq, content_id, newest_ms)


def _bounded(ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return `RANGES_MAX` ranges at most; joining the lowest repeats messages and loses none."""
    found = merged(sorted(ranges))
    if len(found) > RANGES_MAX:
        found[: 1 - RANGES_MAX] = [(found[0][0], found[-RANGES_MAX][1])]
    return found


def _within(ranges: SeqRanges, low: int, high: int) -> list[tuple[int, int]]:
    parts = ((max(first, low), min(last, high)) for first, last in ranges)
    return [(first, last) for first, last in parts if first <= last]


def _without(ranges: SeqRanges, low: int, high: int) -> list[tuple[int, int]]:
    if not ranges:
        return []
    return [*_within(ranges, 1, low - 1), *_within(ranges, high + 1, ranges[-1][1])]
