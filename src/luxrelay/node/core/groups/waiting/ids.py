"""`JobIds`: which of a group's jobs are copies of each other, as far as memory tells; no I/O.

Two messages are copies if one repeats the other, as `luxrelay.bus.records.repeats` defines it. An
*id* here is the hash of the sender's id together with the record key. Timestamps are signed, so
every relay decides alike, however late it reads them.

One of the copies is the *first*: it may be delivered, and the others wait. They are finished only
when a job with their id was acknowledged or made a dead letter, here or at a peer. If the first is
lost instead, one of them takes its place. So no id ends without a run, even if two relays choose
different firsts and exchange their progress.

A record of a pack becomes a job only when a member has room for it, and the table is not asked a
second time. Nearly every id is *unique*: no other job has it, so it is only a key here, and its
record may be in a run. Any other has a `RecordId`, which learns of the end of its id. A unique one
gets that as soon as a copy appears; see `watch`.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from itertools import count, repeat
from typing import Final

from luxrelay.bus import MsgHeader
from luxrelay.bus.model.groups import hashes_of
from luxrelay.bus.records.envelope import MARKER, read_envelope
from luxrelay.bus.records.index_sets import indexes_of
from luxrelay.bus.records.pack import delay_of
from luxrelay.bus.records.repeats import repeat_name
from luxrelay.node.core.groups.jobs.records import GroupJob, PackOfJobs, RecordId, sent_ms
from luxrelay.node.core.groups.values import (
    TIME_MS_MAX,
    FinishedIds,
    JobId,
    JobMetadata,
    PackIds,
)
from luxrelay.node.core.groups.waiting.id_set import IdSet
from luxrelay.node.store import StoredMessage

UNSAVED_MAX: Final = 262_144
"""Finished ids that wait for a disk that refuses them; beyond it the oldest count as evicted."""

type RecordKeys = Sequence[str | None]
"""The record key that goes with each of some ids; None or empty for a record without one."""
type IdHasher = Callable[[Sequence[str], RecordKeys, MsgHeader], list[bytes]]
"""Returns `JobId.key` for some records of a message."""


def metadata_of(
    message: StoredMessage, hash_ids: IdHasher, *, group: str = "", cluster: Container[str] = ()
) -> JobMetadata | None:
    """Return the id and the delay of a message; None if it has neither.

    ``cluster`` has the names by which a retry can mean the group here, and not a partner's.
    """
    if message.excerpt and (delay_ms := delay_of(None, message.excerpt)):
        return JobMetadata(None, min(message.header.timestamp, TIME_MS_MAX) + delay_ms)
    if not (blob := message.blob or b"").startswith(MARKER):
        return None
    header = message.header
    if (found := read_envelope(blob[: header.blob_len])) is None:  # KZG proofs may follow
        return None
    envelope, time_ms, job_id = found[0], min(header.timestamp, TIME_MS_MAX), None
    is_elsewhere = envelope.cluster and not any(each in cluster for each in envelope.cluster)
    if is_elsewhere or (envelope.groups and group not in envelope.groups):
        return JobMetadata(None, is_foreign=True)
    if envelope.id is not None and not envelope.retry:
        job_id = JobId(hash_ids([envelope.id], [envelope.key], header)[0], time_ms)
    elif envelope.letters:  # a command that was killed before it released the key is run again
        job_id = JobId(id_keys(envelope.letters[:1], [None], header)[0], time_ms)
    not_before_ms = time_ms + envelope.delay_ms if envelope.delay_ms else 0
    return JobMetadata(job_id, not_before_ms) if job_id or not_before_ms else None


def id_keys(
    ids: Sequence[str], record_keys: RecordKeys, header: MsgHeader, *, per_sender: bool = False
) -> list[bytes]:
    """Return `JobId.key` for some records of a message."""
    scope = header.sender_address if per_sender else b""
    return hashes_of(map(repeat_name, ids, record_keys, strict=True), scope)


def since_ms(message: StoredMessage, now_ms: int) -> int:
    """Return from when a message's age counts; that is after ``now_ms`` only for a delay."""
    metadata = metadata_of(message, id_keys)
    return max(min(sent_ms(message), now_ms), metadata.not_before_ms if metadata else 0)


class JobIds:
    """The ids of the jobs in memory, and the finished ids that the table may not show yet."""

    def __init__(self, window_ms: int) -> None:
        self.window_ms = window_ms
        self._jobs: dict[bytes, dict[GroupJob, JobId]] = {}
        self._records: dict[bytes, dict[RecordId, None]] = {}
        self._unique: dict[bytes, PackOfJobs] = {}
        self._finished = IdSet()
        self.unsaved = OrderedDict[int, FinishedIds]()
        """The batches of finished ids that are not saved yet, by rising numbers."""
        self._numbers = count()
        self._unsaved_keys = 0
        self._has_saved = False
        """`_finished` has more than `unsaved`."""
        self.dropped_ms = 0
        """The latest timestamp of an id that has left `unsaved` for lack of room."""
        self.duplicates = 0
        """Copies that were finished without a delivery."""

    def add(self, job: GroupJob, job_id: JobId) -> None:
        """Learn of a job with an id."""
        job.job_id = job_id
        self._jobs.setdefault(job_id.key, {})[job] = job_id

    def remove(self, job: GroupJob, job_id: JobId) -> None:
        """Forget a job."""
        del (same := self._jobs[job_id.key])[job]
        if not same:
            del self._jobs[job_id.key]

    def add_pack(self, pack: PackOfJobs, ids: PackIds, *, watched: bool) -> None:
        """Learn the ids of a pack's unfinished records; `watch` must have had their keys.

        With ``watched`` none of them counts as unique.
        """
        keys = dict(ids.keys)
        for index in indexes_of(pack.stored & ~pack.unfinished):
            keys.pop(index, None)
        own = set(keys.values())
        finished = self.finished_among(own, ids)
        shared = own if watched else finished | ids.first_due_ms.keys()
        shared |= (self._jobs.keys() & own) | (self._records.keys() & own)
        if len(own) < len(keys):
            shared.update(key for key, times in Counter(keys.values()).items() if times > 1)
        for index in [x for x, key in keys.items() if key in shared] if shared else ():
            key = keys.pop(index)
            record = RecordId(JobId(key, ids.sent_ms), key in finished, ids.first_due_ms.get(key))
            self._add_record(pack, index, record)
        pack.unique_ids, pack.sent_ms = keys, ids.sent_ms
        self._unique.update(zip(keys.values(), repeat(pack)))

    def _add_record(self, pack: PackOfJobs, index: int, record: RecordId) -> None:
        pack.ids[index] = record
        self._records.setdefault(record.job_id.key, {})[record] = None

    def watch(self, keys: Collection[bytes]) -> list[tuple[PackOfJobs, int]]:
        """Give the records whose ids are no longer unique a `RecordId`, and return them."""
        if not self._unique:  # a relay that only follows would hash each key for nothing
            return []
        shared = self._unique.keys() & keys
        packs = dict.fromkeys(map(self._unique.pop, sorted(shared)))
        found = [(x, index) for x in packs for index, key in x.unique_ids.items() if key in shared]
        for pack, index in found:
            job_id = JobId(pack.unique_ids.pop(index), pack.sent_ms)
            self._add_record(pack, index, RecordId(job_id, is_finished=False, first_due_ms=None))
        return found

    def remove_records(self, pack: PackOfJobs, records: int) -> list[bytes]:
        """Forget the ids of some records; return the keys of the unique ones."""
        indexes = indexes_of(records) if pack.ids or pack.unique_ids else ()
        for index in pack.ids.keys() & indexes if pack.ids else ():
            record = pack.ids.pop(index)
            del (same := self._records[record.job_id.key])[record]
            if not same:
                del self._records[record.job_id.key]
        keys = list(filter(None, map(pack.unique_ids.pop, indexes, repeat(None))))
        for key in keys:
            del self._unique[key]
        return keys

    def has_older_record(self, job_id: JobId) -> bool:
        """Return whether an earlier record is the same as a job with this id."""
        others = (each.job_id for each in self._records.get(job_id.key, ()))
        return any(0 < job_id.sent_ms - each.sent_ms < self.window_ms for each in others)

    def forget_jobs(self) -> None:
        """Forget all jobs; the finished ids stay."""
        self._jobs.clear()
        self._records.clear()
        self._unique.clear()

    def forget_finished(self) -> None:
        """Forget the finished ids."""
        self._finished = IdSet()
        self.unsaved.clear()
        self._unsaved_keys = self.dropped_ms = 0

    def copies(self, job_id: JobId) -> Iterator[GroupJob]:
        """Yield the jobs that are the same as one with this id, in the order of their reading."""
        same = self._jobs.get(job_id.key, {})
        return (job for job, other in same.items() if self._is_near(job_id, other))

    def _is_near(self, one: JobId, other: JobId) -> bool:
        return abs(one.sent_ms - other.sent_ms) < self.window_ms

    def is_finished(self, job_id: JobId) -> bool:
        """Return whether a copy was finished lately."""
        return bool(self._finished.near([job_id.key], job_id.sent_ms, self.window_ms))

    def finished_among(self, keys: set[bytes], ids: PackIds) -> set[bytes]:
        """Return which of a pack's ids have run, lately or by the table."""
        lately = self._finished.near(keys, ids.sent_ms, self.window_ms)
        return lately | keys.intersection(ids.finished)

    def finish(self, ids: FinishedIds) -> Sequence[JobId]:
        """Remember ids whose jobs were acknowledged or made dead letters.

        `watch` must have had their keys. Returns those that a job in memory has.
        """
        _, sent, keys = ids
        self._finished.add(keys, sent)
        for key in self._records.keys() & keys if self._records else ():
            for record in self._records[key]:
                record.is_finished |= self._is_near(JobId(key, sent), record.job_id)
        self.unsaved[next(self._numbers)] = ids
        self._unsaved_keys += len(keys)
        while self._unsaved_keys > UNSAVED_MAX:
            oldest = next(iter(self.unsaved))
            self.dropped_ms = max(self.dropped_ms, self.unsaved[oldest].sent_ms)
            self.saved([oldest])
        return [JobId(key, sent) for key in self._jobs.keys() & keys] if self._jobs else ()

    def saved(self, numbers: Iterable[int]) -> None:
        """Record that the table has these of `unsaved`."""
        for ids in filter(None, map(self.unsaved.pop, numbers, repeat(None))):
            self._unsaved_keys -= len(ids.keys)
            self._has_saved = True

    def forget_saved(self) -> None:
        """Forget what the table has. No look-up may be under way, since it may have missed that."""
        if self._has_saved:
            self._finished = IdSet()
            self._has_saved = False
            for _, sent, keys in self.unsaved.values():
                self._finished.add(keys, sent)
