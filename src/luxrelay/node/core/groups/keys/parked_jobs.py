"""`ParkedJobs`: counts the jobs that wait behind the parked keys which a group's status names.

A group reads only while it has members, and only at its coordinator. So the count comes from the
store, and is the same at every relay: it is the number of the key's records that follow the failed
one. Each message is read once, and only while somebody asks.
"""

import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from luxrelay.bus import ContentId, NamespaceId, topic_namespace
from luxrelay.bus.model.history import cursor_of
from luxrelay.bus.records.dead_letter import letter_of_line
from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.errors import StoreError
from luxrelay.node.core.groups.keys.message_keys import keys_of
from luxrelay.node.core.groups.keys.parks import ParkedKeys
from luxrelay.node.core.groups.lanes.reading import heads_of
from luxrelay.node.core.groups.values import GroupKey, GroupStatus, Park
from luxrelay.node.store import NamespaceHead, NamespaceQuery, RelayStore, StoredMessage

READ_MAX: Final = 16_384
"""Messages that one call reads for all groups; the next call goes on from there."""
_ROW_BYTES: Final = 1024
"""A message counts once more for each such part of its blob."""
_PAGE_BYTES: Final = 1024 * 1024


class GroupParks(NamedTuple):
    """What an operator is told about a group's parked keys, by the ids of their dead letters."""

    jobs: Mapping[ContentId, int] = {}
    cursors: Mapping[ContentId, str] = {}
    """Where each letter is in the history of its topic, if it is stored."""
    has_unread: bool = False
    """The numbers of jobs are lower bounds."""
    is_oldest_parked: bool = False
    """The group's oldest job has a parked key."""


@dataclass(slots=True)
class _LaneCount:
    read_to: int = 0
    first_seq: int = 0
    """The first message that was counted; 0 for none."""
    gap_after: int | None = None
    """The lane's contiguous sequence when it was read, if it had a gap."""
    jobs: Counter[ContentId] = field(default_factory=Counter)

    def is_outdated(self, head: NamespaceHead) -> bool:
        """Return whether a counted message has gone, or a missing one has come."""
        has_expired = self.first_seq and (self.first_seq < head.earliest_seq or not head.messages)
        return bool(has_expired) or self.gap_after not in {None, head.contiguous_seq}


type _Failed = Mapping[Park, int]
"""Parks, each with the failed job's index in its message."""


class ParkedJobs:
    """Counts the jobs that wait behind the parked record keys in a group's status.

    Any thread may call it; ``parks_of`` returns None for a group that is gone.
    """

    def __init__(
        self, store: RelayStore, parks_of: Callable[[GroupKey], ParkedKeys | None]
    ) -> None:
        self._store = store
        self._parks_of = parks_of
        self._counts: dict[GroupKey, tuple[object, dict[NamespaceId, _LaneCount]]] = {}
        """The counts of each group's lanes, with what they are valid for."""
        self._rows_left = 0
        self._lock = threading.Lock()

    def describe(self, statuses: Sequence[GroupStatus], now_ms: int) -> dict[GroupKey, GroupParks]:
        """Return the parks of each group, given all groups; blocks."""
        found = {(each.topic, each.name): GroupParks() for each in statuses}
        parking = {(each.topic, each.name): each for each in statuses if each.parked}
        with self._lock:
            self._counts = {key: x for key, x in self._counts.items() if key in parking}
            self._rows_left = READ_MAX
            for key, status in parking.items():
                found[key] = GroupParks(has_unread=True)
                if (parks := self._parks_of(key)) is not None:
                    with suppress(StoreError):  # the list of groups must go on, to report damage
                        found[key] = self._describe(status, parks, now_ms)
        return found

    def _describe(self, status: GroupStatus, parks: ParkedKeys, now_ms: int) -> GroupParks:
        failed, cursors = {}, {}
        for park in filter(None, (parks.of_letter(x.letter_id.hex()) for x in status.parked)):
            index = None
            for message in self._store.get_contents([park.letter_id], now_ms)[0][:1]:
                cursors[park.letter_id] = cursor_of(message.header)
                letter = letter_of_line(message.blob or b"")
                index = None if letter is None else letter.index
            failed[park] = RECORDS_MAX if index is None else index
        jobs, has_unread = self._count(status, failed, now_ms)
        return GroupParks(jobs, cursors, has_unread, self._is_oldest_parked(status, parks, now_ms))

    def _is_oldest_parked(self, status: GroupStatus, parks: ParkedKeys, now_ms: int) -> bool:
        if (job := status.oldest) is None or job.holder is not None:
            return False
        for message in self._store.get_contents([job.header.content_id], now_ms)[0]:
            if found := keys_of(message, _no_park, per_sender=status.ids_per_sender):
                key = found.keys.get(job.record or 0)
                return key is not None and key in parks
        return False

    def _count(
        self, status: GroupStatus, failed: _Failed, now_ms: int
    ) -> tuple[Counter[ContentId], bool]:
        """Return the jobs behind each letter, and whether messages are left to read."""
        key, valid_for = (status.topic, status.name), (set(failed), self._store.eraser.changes)
        was_valid_for, before = self._counts.get(key, (None, {}))
        lanes: dict[NamespaceId, _LaneCount] = {}
        jobs, has_unread = Counter[ContentId](), False
        since_ms = min((park.job_ms for park in failed), default=0)
        for head in heads_of(self._store, topic_namespace(status.topic)):
            if max(head.newest_ms, head.latest_timestamp) < since_ms:
                continue
            lane = before.get(head.namespace_id)
            if lane is None or was_valid_for != valid_for or lane.is_outdated(head):
                lane = _LaneCount()
            while lane.read_to < head.latest_seq and self._rows_left > 0:
                for message in self._next_page(head, lane, since_ms, now_ms):
                    _add(message, lane, failed, per_sender=status.ids_per_sender)
            lanes[head.namespace_id] = lane
            jobs += lane.jobs
            has_unread |= lane.read_to < head.latest_seq
        self._counts[key] = valid_for, lanes
        return jobs, has_unread

    def _next_page(
        self, head: NamespaceHead, lane: _LaneCount, since_ms: int, now_ms: int
    ) -> Sequence[StoredMessage]:
        query = NamespaceQuery(
            namespace_id=head.namespace_id,
            from_seq=lane.read_to,
            to_seq=head.latest_seq,
            from_time=since_ms,
            limit=self._rows_left,
            max_bytes=_PAGE_BYTES,
        )
        page = self._store.query(query, now_ms)
        size_bytes = sum(len(each.blob or b"") for each in page.messages)
        self._rows_left -= max(1, len(page.messages) + size_bytes // _ROW_BYTES)
        lane.read_to = max(lane.read_to, page.last_seq) if page.has_more else head.latest_seq
        lane.gap_after = head.contiguous_seq if head.contiguous_seq < lane.read_to else None
        return page.messages


def _no_park(_letter_id: str) -> None:
    """Leave a retry its own key; it repeats a failed job, and does not wait behind one."""


def _add(message: StoredMessage, lane: _LaneCount, failed: _Failed, *, per_sender: bool) -> None:
    if (found := keys_of(message, _no_park, per_sender=per_sender)) is None or found.has_run:
        return
    keys = set(found.keys.values())
    for park, failed_index in failed.items():
        if park.key in keys:
            order, place = found.place[: len(park.place)], (park.place, failed_index)
            own = (index for index, key in found.keys.items() if key == park.key)
            if later := sum((order, index) > place for index in own):
                lane.jobs[park.letter_id] += later
                lane.first_seq = lane.first_seq or message.seq
