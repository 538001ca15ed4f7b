"""`JobIds`: which of a group's jobs are copies of each other, as far as memory tells; no I/O.

Two messages are copies if they have one id and their timestamps are less than a window apart.
Timestamps are signed, so every relay decides alike, however late it reads them.

One of the copies is the *first*: it may be delivered, and the others wait. They are finished only
when a job with their id was acknowledged or made a dead letter, here or at a peer. If the first is
lost instead, one of them takes its place. So no id ends without a run, even if two relays choose
different firsts and exchange their progress.

A record of a pack becomes a job only when a member has room for it. Until then it has a `RecordId`,
which learns of the end of its id, since the table is not asked a second time.
"""

from collections import OrderedDict
from collections.abc import Container, Iterable
from hashlib import blake2b
from typing import Final

from luxrelay.bus import ContentId, MsgHeader
from luxrelay.bus.records.envelope import MARKER, read_envelope
from luxrelay.bus.records.pack import delay_of
from luxrelay.node.core.groups.jobs.records import GroupJob, RecordId, sent_ms
from luxrelay.node.core.groups.values import ID_KEY_BYTES, TIME_MS_MAX, JobId, JobMetadata
from luxrelay.node.store import StoredMessage

UNSAVED_MAX: Final = 65_536
"""Finished ids that wait for a disk that refuses them; a further one makes the oldest run again."""


def metadata_of(
    message: StoredMessage, *, per_sender: bool, group: str = "", cluster: Container[str] = ()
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
        job_id = job_id_of(envelope.id, header, per_sender=per_sender)
    not_before_ms = time_ms + envelope.delay_ms if envelope.delay_ms else 0
    return JobMetadata(job_id, not_before_ms) if job_id or not_before_ms else None


def job_id_of(text: str, header: MsgHeader, *, per_sender: bool) -> JobId:
    """Return how a group knows the id of a message, or of one of its records."""
    scope = header.sender_address if per_sender else b""
    digest = blake2b(text.encode(), digest_size=ID_KEY_BYTES, key=scope)
    return JobId(digest.digest(), min(header.timestamp, TIME_MS_MAX))


def since_ms(message: StoredMessage, now_ms: int) -> int:
    """Return from when a message's age counts; that is after ``now_ms`` only for a delay."""
    metadata = metadata_of(message, per_sender=False)
    return max(min(sent_ms(message), now_ms), metadata.not_before_ms if metadata else 0)


class JobIds:
    """The ids of the jobs in memory, and the finished ids that the table may not show yet."""

    def __init__(self, window_ms: int) -> None:
        self.window_ms = window_ms
        self._jobs: dict[bytes, dict[GroupJob, JobId]] = {}
        self._records: dict[bytes, dict[RecordId, None]] = {}
        self._finished: dict[bytes, dict[JobId, None]] = {}
        self.unsaved: OrderedDict[JobId, ContentId] = OrderedDict()
        """Each with the message that has run."""
        self._saved: list[JobId] = []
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

    def add_record(self, metadata: JobMetadata) -> RecordId:
        """Learn of an unfinished record with an id."""
        assert metadata.job_id is not None
        is_finished = metadata.is_finished or self.is_finished(metadata.job_id)
        record = RecordId(metadata.job_id, is_finished, metadata.first_due_ms)
        self._records.setdefault(metadata.job_id.key, {})[record] = None
        return record

    def remove_record(self, record: RecordId) -> None:
        """Forget a record."""
        del (same := self._records[record.job_id.key])[record]
        if not same:
            del self._records[record.job_id.key]

    def has_older_record(self, job_id: JobId) -> bool:
        """Return whether an earlier record is the same as a job with this id."""
        others = (each.job_id for each in self._records.get(job_id.key, ()))
        return any(0 < job_id.sent_ms - each.sent_ms < self.window_ms for each in others)

    def forget_jobs(self) -> None:
        """Forget all jobs; the finished ids stay."""
        self._jobs.clear()
        self._records.clear()

    def forget_finished(self) -> None:
        """Forget the finished ids."""
        self._finished, self.unsaved, self._saved = {}, OrderedDict(), []

    def copies(self, job_id: JobId) -> list[GroupJob]:
        """Return the jobs that are the same as one with this id."""
        same = self._jobs.get(job_id.key, {})
        return [job for job, other in same.items() if self._is_near(job_id, other)]

    def _is_near(self, one: JobId, other: JobId) -> bool:
        return abs(one.sent_ms - other.sent_ms) < self.window_ms

    def is_finished(self, job_id: JobId) -> bool:
        """Return whether a copy was finished lately."""
        return any(self._is_near(job_id, x) for x in self._finished.get(job_id.key, ()))

    def finish(self, job_id: JobId, content_id: ContentId) -> None:
        """Remember that a job was acknowledged or made a dead letter."""
        self._finished.setdefault(job_id.key, {})[job_id] = None
        for record in self._records.get(job_id.key, ()):
            record.is_finished |= self._is_near(job_id, record.job_id)
        self.unsaved[job_id] = content_id
        if len(self.unsaved) > UNSAVED_MAX:
            self.saved([next(iter(self.unsaved))])

    def saved(self, ids: Iterable[JobId]) -> None:
        """Learn that the table has these ids."""
        self._saved += [each for each in ids if self.unsaved.pop(each, None) is not None]

    def forget_saved(self) -> None:
        """Forget what the table has. No look-up may be under way, since it may have missed that."""
        for each in self._saved:
            (same := self._finished.get(each.key, {})).pop(each, None)
            if not same:
                self._finished.pop(each.key, None)
        self._saved = []
