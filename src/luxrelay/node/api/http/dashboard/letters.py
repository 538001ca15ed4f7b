"""`OpenLetters`: how many dead letters of each group are stored and not retried.

Only its payload says which group a letter belongs to, and groups may share a topic for theirs. So
each letter is read once, while somebody watches, and its sequence is kept by group. Until all are
read, and beyond `LETTERS_MAX`, a group's count includes those that are unread, as an upper bound.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.records.dead_letter import letter_of_line
from luxrelay.node.core.groups.values import RetriedRange
from luxrelay.node.store import NamespaceHead, NamespaceQuery, RelayStore

LETTERS_MAX: Final = 100_000
"""Messages of dead-letter topics whose groups are remembered."""
READ_MAX: Final = 1000
"""Messages read for one count."""
READ_BYTES_MAX: Final = 8 * 1024 * 1024
LANES_MAX: Final = 1000
"""Lanes looked at of one topic; each relay writes its letters to one."""

type GroupKey = tuple[str, str]
"""A topic, and the name of one of its groups."""
type _Ranges = Sequence[tuple[int, int]]


class LetterCounts(NamedTuple):
    """The open letters of one topic."""

    by_group: Counter[GroupKey]
    unread: int
    """Messages that may be letters of any group."""


@dataclass(slots=True)
class _Lane:
    read_to: int = 0
    sequences: dict[GroupKey | None, list[int]] = field(default_factory=lambda: defaultdict(list))
    """Ascending; None has the messages that begin no letter of a known group."""
    checked: tuple[int, int] = (0, 0)
    """The head's latest sequence and its count when the lane was last read again."""

    def __len__(self) -> int:
        return sum(map(len, self.sequences.values()))


class OpenLetters:
    """Counts each group's dead letters that are stored and not retried.

    Only one thread may use it at a time, and `count` blocks.
    """

    def __init__(self, store: RelayStore) -> None:
        self._store = store
        self._lanes: dict[NamespaceId, _Lane] = {}
        self._rows_left = 0
        self._bytes_left = 0

    def count(
        self,
        topics: Collection[str],
        groups: Collection[GroupKey],
        retried: Collection[RetriedRange],
        now_ms: int,
    ) -> dict[str, LetterCounts]:
        """Return the counts of some dead-letter topics, given all groups that exist."""
        heads = {x: self._store.heads(topic_namespace(x), b"", LANES_MAX)[0] for x in topics}
        names = (head.namespace_id for each in heads.values() for head in each)
        self._lanes = {name: self._lanes.get(name, _Lane()) for name in names}
        self._rows_left = min(READ_MAX, LETTERS_MAX - sum(map(len, self._lanes.values())))
        self._bytes_left = READ_BYTES_MAX
        retried_in = defaultdict[NamespaceId, list[tuple[int, int]]](list)
        for each in sorted(retried) if topics else ():
            retried_in[each.lane].append((each.first, each.last))
        found = {}
        for topic, lanes in heads.items():
            by_group, unread = Counter[GroupKey](), 0
            for head in lanes:
                lane = self._read(head, groups, now_ms)
                ranges = list(_disjoint(retried_in[head.namespace_id]))
                for key, sequences in lane.sequences.items():
                    if key is not None:
                        by_group[key] += len(sequences) - _count_within(sequences, ranges)
                if lane.read_to < head.latest_seq:
                    first = max(lane.read_to + 1, head.earliest_seq)
                    done = sum(
                        max(0, min(b, head.latest_seq) - max(a, first) + 1) for a, b in ranges
                    )
                    unread += max(0, head.messages - len(lane) - done)
            found[topic] = LetterCounts(by_group, unread)
        return found

    def _read(self, head: NamespaceHead, groups: Collection[GroupKey], now_ms: int) -> _Lane:
        """Bring a lane up to date, as far as the limits of this count allow."""
        lane = self._lanes[head.namespace_id]
        for sequences in lane.sequences.values():
            del sequences[: bisect_left(sequences, head.earliest_seq) if head.messages else None]
        extent = head.latest_seq, head.messages
        if (
            lane.read_to >= head.latest_seq
            and len(lane) != head.messages
            and lane.checked != extent
        ):
            # A letter was erased, or has come late.
            lane = self._lanes[head.namespace_id] = _Lane(checked=extent)
        while lane.read_to < head.latest_seq and self._rows_left > 0 and self._bytes_left > 0:
            query = NamespaceQuery(
                namespace_id=head.namespace_id,
                from_seq=lane.read_to,
                to_seq=head.latest_seq,
                limit=self._rows_left,
                max_bytes=self._bytes_left,
                held=True,  # as the head counts them
            )
            page = self._store.query(query, now_ms)
            for message in page.messages:
                letter = letter_of_line(message.blob or b"")
                key = (letter.topic, letter.group) if letter and letter.part != 2 else None
                lane.sequences[key if key in groups else None].append(message.seq)
                self._bytes_left -= len(message.blob or b"")
            self._rows_left -= max(1, len(page.messages))
            lane.read_to = max(lane.read_to, page.last_seq) if page.has_more else head.latest_seq
        return lane


def _disjoint(ranges: _Ranges) -> Iterator[tuple[int, int]]:
    """Yield sorted ranges without their overlaps."""
    reached = 0
    for first, last in ranges:
        if last > reached:
            yield max(first, reached + 1), last
            reached = last


def _count_within(sequences: Sequence[int], ranges: _Ranges) -> int:
    return sum(bisect_right(sequences, b) - bisect_left(sequences, a) for a, b in ranges)
