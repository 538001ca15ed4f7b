"""`IdKeeper`: looks up a group's finished ids in its file, and decides how long they stay there.

An id stays for two windows, and longer only while it is near the timestamp of a message that may
yet be checked against it. A job that is stuck therefore keeps its own hours at most, and not all
that follow.

A backlog or a flood can still need more than the group's share of the relay's room. The oldest ids
are then *evicted*, since a group that stood still would lose jobs instead. No repeat runs unawares:
a job that could be a copy of an evicted id is delivered as a later attempt, and the relay warns.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Final

from luxrelay.bus import MsgHeader, NamespaceId, topic_namespace
from luxrelay.bus.seq_ranges import SeqRanges, minus, union, within
from luxrelay.errors import StoreError
from luxrelay.node.core.groups.lanes import reading
from luxrelay.node.core.groups.state import GroupMachine
from luxrelay.node.core.groups.storage.file import GroupFile
from luxrelay.node.core.groups.values import TIME_MS_MAX, JobMetadata, PackIds
from luxrelay.node.core.groups.waiting import id_table
from luxrelay.node.core.groups.waiting.id_room import IdRoom
from luxrelay.node.core.groups.waiting.ids import RecordKeys, id_keys
from luxrelay.node.core.parts import RelayParts

_CHECKS_MAX: Final = 12
"""Checks for expiry from one `IdKeeper.tidy` to the next, which make its batches larger."""
_WINDOW_MS_PER_CHECK: Final = 300_000
_FREED_PART: Final = 16
"""An eviction frees this part of the share too, so that the next is not due at once."""
_HOLES_MAX: Final = 64
"""Unread ranges of a lane that are dated one by one; more count as one range."""


class IdKeeper:
    """Looks up and expires the finished ids of one group.

    It runs on the loop, unless a method blocks.
    """

    def __init__(
        self,
        parts: RelayParts,
        state: GroupMachine,
        file: GroupFile,
        room: IdRoom,
    ) -> None:
        self._parts = parts
        self._state = state
        self._file = file
        self._room = room
        self._topic = topic_namespace(state.topic)
        self._window_ms = state.jobs.ids.window_ms
        self._share_bytes = room.share_of(self, 0)
        self._checks_left = 0
        self._tidied_row = file.ids.totals.last_row
        self.unsure_at_ms = 0
        """When a job was last read whose id may have been evicted."""

    def close(self) -> None:
        """Give up its share of the room."""
        self._room.leave(self)

    # Look-ups, which block.

    def hash_ids(
        self, ids: Sequence[str], record_keys: RecordKeys, header: MsgHeader
    ) -> list[bytes]:
        """Return `JobId.key` for some records of a message."""
        per_sender = self._state.dispatcher.settings.ids_per_sender
        ids = self._after_removals(ids, record_keys)
        keys = id_keys(ids, record_keys, header, per_sender=per_sender)
        # Files of 0.9.0 have hashes of the id alone, which still have to stop their repeats. The
        # second window is for those that peers finish during a rolling upgrade.
        if header.timestamp < self._file.ids.totals.without_keys_ms + 2 * self._window_ms:
            alone = id_keys(ids, [None] * len(ids), header, per_sender=per_sender)
            finished, _ = self._find(alone, header.timestamp)
            return [old if old in finished else new for old, new in zip(alone, keys, strict=True)]
        return keys

    def _after_removals(self, ids: Sequence[str], record_keys: RecordKeys) -> Sequence[str]:
        """Rename the ids of a deleted topic or an erased key, so that they suppress no new job."""
        store, topic = self._parts.store, self._topic
        deleted_ms = store.config.cut_offs.of(topic).table_ms
        if not (deleted_ms or topic in store.erasures.keyed_topics):
            return ids
        times = (max(deleted_ms, store.erasures.key_until_ms(topic, x)) for x in record_keys)
        # No sender's id has a zero character.
        return [f"{name}\0{ms}" if ms else name for name, ms in zip(ids, times, strict=True)]

    def look_up(self, metadata: JobMetadata) -> JobMetadata:
        """Return the metadata of a message with what the table has of its id."""
        if metadata.job_id is None:
            return metadata
        key, sent_ms = metadata.job_id
        finished, due_ms = self._find([key], sent_ms)
        if finished:
            return metadata._replace(is_finished=True)
        return metadata._replace(first_due_ms=due_ms.get(key), may_repeat=self._is_unsure(sent_ms))

    def look_up_records(self, metadata: JobMetadata, ids: PackIds) -> JobMetadata:
        """Return the metadata of a pack with the ids of its records, and what the table has."""
        finished, due_ms = self._find(ids.keys.values(), ids.sent_ms)
        records = ids._replace(finished=finished, first_due_ms=due_ms)
        return metadata._replace(records=records, may_repeat=self._is_unsure(ids.sent_ms))

    def _find(self, keys: Collection[bytes], sent_ms: int) -> tuple[set[bytes], dict[bytes, int]]:
        with suppress(OSError):  # a repeated job is better than a group that stands still
            finished = self._file.ids.finished(keys, sent_ms, self._window_ms)
            return finished, self._file.table.firsts(keys, sent_ms, self._window_ms)
        return set(), {}

    def _is_unsure(self, sent_ms: int) -> bool:
        evicted_ms = max(self._file.ids.totals.evicted_ms, self._state.jobs.ids.dropped_ms)
        if is_unsure := evicted_ms > max(0, sent_ms - self._window_ms):
            self.unsure_at_ms = self._parts.clock_ms()
        return is_unsure

    # Upkeep.

    @property
    def is_urgent(self) -> bool:
        """Whether `tidy` cannot wait for a check."""
        ids = self._file.ids
        # Half a batch, so that old ids leave faster than new ones come.
        rows = max(ids.unindexed, ids.totals.last_row - self._tidied_row)
        return 2 * rows >= id_table.BATCH_MAX or ids.totals.size_bytes > self._share_bytes

    def check(self) -> bool:
        """Renew the group's share; return whether `tidy` is due at this check for expiry."""
        self._share_bytes = self._room.share_of(self, self._file.ids.totals.size_bytes)
        self._checks_left -= 1
        return self._checks_left <= 0

    def tidy(self) -> None:
        """Index the latest ids, and delete the old ones and those without room; blocks."""
        ids, now_ms = self._file.ids, self._parts.clock_ms()
        ids.index()
        if ids.unindexed >= id_table.BATCH_MAX:  # after a start, the index comes first
            return
        self._checks_left = min(_CHECKS_MAX, self._window_ms // _WINDOW_MS_PER_CHECK)
        self._tidied_row = ids.totals.last_row
        # A second window is for the copies that a catch-up brings late. It also runs from the end
        # of a job, since the copies of one that has waited long may wait as long.
        margin_ms = 2 * self._window_ms
        before_ms = now_ms - margin_ms
        if (oldest_ms := ids.oldest_ms()) is not None and oldest_ms < before_ms:
            times = self._unchecked_times(oldest_ms - margin_ms, now_ms)
            try:
                needed = union((first - margin_ms, last + margin_ms) for first, last in times)
            except StoreError:  # a read of the jobs will report it
                needed = [(oldest_ms, before_ms)]
            if ids.expire(minus([(oldest_ms, before_ms)], needed), before_ms):
                self._checks_left = 0
        if (excess_bytes := ids.totals.size_bytes - self._share_bytes) > 0:
            ids.evict(excess_bytes + self._share_bytes // _FREED_PART)

    def _unchecked_times(self, from_ms: int, now_ms: int) -> Iterator[tuple[int, int]]:
        """Yield the spans of the timestamps of messages that may yet need finished ids."""
        state = self._state
        for job in list(state.jobs.values()):
            # These have not been looked up, or would be found to be copies again after a restart.
            if job.lacks_payload or job.is_void or job.is_copy or (job.pack and job.pack.ids):
                yield job.message.timestamp, job.message.timestamp
        table = self._file.table
        while (first_ms := table.first_since(from_ms)) is not None and first_ms <= now_ms:
            from_ms = first_ms + self._window_ms
            yield first_ms, from_ms
        for head in reading.heads_of(self._parts.store, self._topic):
            if state.lag([head]):
                lane = state.lanes.get(head.namespace_id)
                holes = lane.progress.unread if lane else ()
                holes = [(holes[0][0], holes[-1][1])] if len(holes) > _HOLES_MAX else holes
                ahead = (lane.progress.position + 1 if lane else 1), head.latest_seq
                unread = within([*holes, ahead], head.earliest_seq, head.latest_seq)
                yield from self._times_of(head.namespace_id, unread, now_ms)

    def _times_of(
        self, name: NamespaceId, ranges: SeqRanges, now_ms: int
    ) -> Iterator[tuple[int, int]]:
        def first_ms(first: int, last: int) -> int | None:
            found = reading.messages_in(self._parts.store, name, [(first, last)], now_ms, page=1)
            return next((each.timestamp for each in found), None)

        for first, last in ranges:
            if (begin_ms := first_ms(first, last)) is not None:
                end_ms = begin_ms if first == last else first_ms(last, last) or TIME_MS_MAX
                yield min(begin_ms, end_ms), max(begin_ms, end_ms)
