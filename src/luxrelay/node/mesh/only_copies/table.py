"""`OnlyCopies`: the messages published at this node that no peer has confirmed. Pure.

An entry is *held* while the store has its message, and *lost* afterwards. A confirmation removes
it in either state: a peer may have fetched a message just before its eviction, or just before a
cut. A lost entry is reported for `SHOWN_MS`.

*Bounds*: `ENTRIES_MAX` entries. Beyond it the largest topic gives up its oldest entry. The fate of
a held one is unknown from then on, and is reported as such.
"""

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from luxrelay.bus import ContentId, MsgHeader, NamespaceId

if TYPE_CHECKING:
    from random import Random

ENTRIES_MAX: Final = 65_536
SHOWN_MS: Final = 3_600_000
SETTLE_MS: Final = 5_000
"""A deleted message is reported only after this time, in which a peer is asked for it again."""


class OnlyCopy(NamedTuple):
    """What finds a message here and at a peer. The sender's key, which may be long, is left out."""

    content_id: ContentId
    lane: NamespaceId
    seq: int
    timestamp: int
    commitment: bytes
    blob_len: int
    size_bytes: int
    received_ms: int

    @classmethod
    def of(cls, header: MsgHeader, received_ms: int) -> OnlyCopy:
        """Return the entry of a message that was stored at ``received_ms``."""
        place = header.content_id, header.namespace_id, header.seq, header.timestamp
        size_bytes = len(header.encode()) + header.blob_len
        return cls(*place, header.blob_commitment, header.blob_len, size_bytes, received_ms)


class Presence(Enum):
    """What the store says of a message."""

    STORED = auto()
    DELETED = auto()
    """It has expired or was evicted, or its payload has."""
    WITHDRAWN = auto()
    """It was erased, finished as a job, or displaced; none of these is a loss to report here."""


@dataclass(slots=True)
class TopicCopies:
    """The entries of one topic, the oldest first."""

    held: OrderedDict[ContentId, OnlyCopy] = field(default_factory=OrderedDict)
    held_bytes: int = 0
    lost: OrderedDict[ContentId, tuple[OnlyCopy, int]] = field(default_factory=OrderedDict)
    """Each with the time at which it was found deleted."""
    confirmed_ms: int = 0
    """When the newest confirmed message was received."""

    def __len__(self) -> int:
        return len(self.held) + len(self.lost)

    def waiting_ms(self, now_ms: int) -> int:
        """Return the age of the oldest message that no confirmed one has overtaken.

        A single message that peers refuse thus says nothing about the topic's later ones.
        """
        times = (each.received_ms for each in self.held.values())
        return now_ms - next((at for at in times if at > self.confirmed_ms), now_ms)

    def entries(self) -> list[OnlyCopy]:
        """Return all entries, the held ones first."""
        return [*self.held.values(), *(each for each, _ in self.lost.values())]

    def sample(self, count: int, rng: Random) -> list[OnlyCopy]:
        """Return entries to ask about: the oldest held, which peers fetch first, and any others."""
        entries = self.entries()
        if len(entries) <= count:
            return entries
        return entries[: count // 2] + rng.sample(entries[count // 2 :], count - count // 2)


class OnlyCopies:
    """Tracks the messages published at this node that no peer has confirmed.

    Times are Unix milliseconds. ``lost`` is a count from an earlier run, with its time.
    """

    def __init__(self, lost: int = 0, lost_ms: int = 0, entries_max: int = ENTRIES_MAX) -> None:
        self.topics: dict[NamespaceId, TopicCopies] = {}
        self.held_bytes = 0
        self._count, self._max = 0, entries_max
        self._written_off, self._written_off_ms = lost, lost_ms
        self.unfollowed = self._unfollowed_ms = 0
        """Held entries that the full table has lately given up."""

    def add(self, topic: NamespaceId, entries: Iterable[OnlyCopy], now_ms: int) -> None:
        """Add messages that have been stored, in that order."""
        copies = self.topics.setdefault(topic, TopicCopies())
        for each in entries:
            if each.content_id not in copies.held:
                self._count += copies.lost.pop(each.content_id, None) is None
                copies.held[each.content_id] = each
                copies.held_bytes += each.size_bytes
                self.held_bytes += each.size_bytes
        while self._count > self._max:
            largest = max(self.topics.values(), key=len)
            for content_id in list(islice(largest.lost or largest.held, self._count - self._max)):
                if content_id in largest.lost:
                    self.write_off(1, now_ms)
                else:
                    self.unfollowed, self._unfollowed_ms = self.unfollowed + 1, now_ms
                self._remove(largest, content_id)

    def write_off(self, count: int, now_ms: int) -> None:
        """Count messages as lost that have no entry."""
        if count > 0:
            self._written_off, self._written_off_ms = self._written_off + count, now_ms

    def confirm(self, topic: NamespaceId, content_ids: Iterable[ContentId]) -> None:
        """Remove the messages that a peer has."""
        if (copies := self.topics.get(topic)) is not None:
            for content_id in content_ids:
                if (entry := self._remove(copies, content_id)) is not None:
                    copies.confirmed_ms = max(copies.confirmed_ms, entry.received_ms)

    def gone(self, topic: NamespaceId, entry: OnlyCopy, how: Presence, now_ms: int) -> None:
        """Note that the store no longer has a message."""
        copies = self.topics.get(topic)
        if (
            copies is not None
            and self._remove(copies, entry.content_id)
            and how is Presence.DELETED
        ):
            copies.lost[entry.content_id] = entry, now_ms
            self._count += 1

    def forget(self, now_ms: int) -> None:
        """Drop the losses that have been reported for long enough, and topics without entries."""
        for topic, copies in list(self.topics.items()):
            while copies.lost and now_ms - next(iter(copies.lost.values()))[1] > SHOWN_MS:
                self._remove(copies, next(iter(copies.lost)))
            if not copies:
                del self.topics[topic]
        if now_ms - self._written_off_ms > SHOWN_MS:
            self._written_off = 0
        if now_ms - self._unfollowed_ms > SHOWN_MS:
            self.unfollowed = 0

    def losses(self, until_ms: int) -> tuple[dict[NamespaceId | None, int], int]:
        """Return the losses up to a time by topic, None for unknown ones; and the latest's time."""
        found: dict[NamespaceId | None, int] = {None: self._written_off}
        latest_ms = self._written_off_ms
        for topic, copies in self.topics.items():
            later = takewhile(lambda each: each[1] > until_ms, reversed(copies.lost.values()))
            found[topic] = len(copies.lost) - sum(1 for _ in later)
            if copies.lost:
                latest_ms = max(latest_ms, next(reversed(copies.lost.values()))[1])
        return {topic: count for topic, count in found.items() if count}, latest_ms

    def _remove(self, copies: TopicCopies, content_id: ContentId) -> OnlyCopy | None:
        if (entry := copies.held.pop(content_id, None)) is not None:
            copies.held_bytes -= entry.size_bytes
            self.held_bytes -= entry.size_bytes
        elif content_id in copies.lost:
            entry = copies.lost.pop(content_id)[0]
        self._count -= entry is not None
        return entry
