"""What a group's dispatcher keeps of each job and each member."""

import math
from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import Final, NamedTuple

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.constants import HASH_BYTES, MAX_U64
from luxrelay.bus.model.events import Missed
from luxrelay.bus.model.groups import LEASE_WINDOW_MAX, Blocked, id_of_job
from luxrelay.bus.records.index_sets import bits_of, first_index, indexes_of, lowest
from luxrelay.bus.records.pack import INDEX_BYTES
from luxrelay.bus.records.recent_packs import RecentPacks
from luxrelay.node.core.groups.values import JobId, LaneKey, SavedJob
from luxrelay.node.store import StoredMessage

OUTPUT_BYTES_MAX: Final = 1024 * 1024
"""A member gets no further job while payloads of this size wait to be sent to it."""
RUN_MIN: Final = 16
"""Fewer records do not begin a run: a member that takes so few is slow, and reports each anyway."""

Order = tuple[int, NamespaceId, int, ContentId]
"""Timestamp, lane, sequence and content: the order of history. A record's index follows the id."""


@dataclass(slots=True, eq=False, kw_only=True)
class Lease:
    """What a member can hold, with the times that decide for how long."""

    content_id: ContentId = ContentId(b"")  # noqa: RUF009  immutable
    holder: MemberRecord | None = None
    held_since: float = 0.0
    """When its holder got it; neither a sign of progress nor a reconnect changes this."""
    given_at: float = 0.0
    """When its own timer last started."""
    resumed: bool = False
    """That was for a reconnect, and not for a sign of progress."""
    deadline: float = math.inf
    """When the caller stops waiting, if the job is a request."""
    suspect: bool = False
    """The job may have killed a member."""


@dataclass(slots=True, eq=False, kw_only=True)
class BareLease(Lease):
    """A lease on a job that the group has not read, or whose turn has not come.

    The member got it from another coordinator, or before the group was reset or reordered.
    """

    is_void: bool = False
    """The group was reset since, so the outcome does not count, and the job runs again."""
    is_erased: bool = False
    """It is void for another reason: its job was erased."""
    key: bytes | None = None
    """The job's lane or the hash of its record key, as the group is ordered. It is None until it
    has been looked up, and empty if the job has none."""
    possible_keys: Container[object] | None = None
    """The keys that it holds instead, if an erasure has removed its own from the store."""
    find_at: float = 0.0
    """When that is tried a second time; 0 before the first."""


@dataclass(slots=True, eq=False)
class GroupJob(Lease):
    """A message that was read and is not finished, a record of one, or a run of its records."""

    message: StoredMessage
    order: Order
    late: bool = False
    attempts: int = 0
    """Deliveries that have failed."""
    reason: str = ""
    """How the last attempt ended, if that made it a dead letter."""
    error: str = ""
    """What a member has reported of the last failure."""
    contested: bool = False
    """Its slot may have another content."""
    due: float = 0.0
    """The end of its delay; 0 without one."""
    lacks_payload: bool = False
    """The store had only its header."""
    kept_bytes: int = 0
    """What it counts towards `KEPT_BYTES_MAX`."""
    job_id: JobId | None = None
    is_first: bool = False
    """Whether this job is the one that runs for its id."""
    is_copy: bool = False
    """It waits for another job with its id."""
    is_void: bool = False
    """It is finished without a delivery when its turn in an ordered group comes."""
    first_due_ms: int | None = None
    """When the first of its id is due, if that was on disk when this one was read."""
    not_before_ms: int = 0
    """The end of the delay that its sender has asked for, Unix milliseconds."""
    is_early: bool = False
    """It waits for that time."""
    pack: PackOfJobs | None = None
    """The pack that it is, or that it is a record of."""
    record: int | None = None
    """Its index, if it is a record; the lowest of a run."""
    run: int = 0
    """The records of a run, as in `PackOfJobs`. No member knows a run's ``content_id``."""
    chained_by: str = ""
    """In a run with several records of a key, ``key``; or ``all`` if that key is the lane."""
    may_repeat: bool = False
    """It may have run without a counted attempt; that of a pack holds for its records."""
    is_retry: bool = False
    """It comes from a dead letter, and is in no lane and no pack; see `letters/retry_jobs.py`."""
    seq: int = field(init=False)

    def __post_init__(self) -> None:
        _, _, self.seq, self.content_id = self.order
        if self.record is not None and not self.run:
            self.content_id = id_of_job(ContentId(self.content_id[:HASH_BYTES]), self.record)

    @property
    def parts(self) -> list[GroupJob]:
        """Itself, and the jobs of its records; any thread may read it."""
        pack = self.pack
        return [self] if pack is None or pack.job is not self else [self, *pack.made]

    @property
    def is_held(self) -> bool:
        """Whether a member has it, or one of its records."""
        return any(each.holder is not None for each in self.parts)

    @property
    def size(self) -> int:
        """How many unfinished records it stands for."""
        pack = self.pack
        return self.places if pack is None or pack.job is not self else pack.unfinished.bit_count()

    @property
    def places(self) -> int:
        """How much of a window it takes; a pack that is delivered whole takes one."""
        return self.run.bit_count() or 1

    @property
    def records(self) -> int:
        """The bits of a run's records, or the bit of one record; 0 for a whole message."""
        return self.run or (0 if self.record is None else 1 << self.record)

    @property
    def may_begin_chain(self) -> bool:
        """Whether it has no state of its own, and is of a pack with records that are held."""
        if self.pack is None or self.record is None or not self.pack.held:
            return False
        is_late = self.pack.late & self.records
        return not (self.attempts or self.may_repeat or self.job_id or is_late)

    @property
    def since_ms(self) -> int:
        """The time from which the job's age counts, in Unix milliseconds."""
        return max(sent_ms(self.message), self.not_before_ms)

    @property
    def expires_ms(self) -> float:
        """When its message expires, Unix milliseconds."""
        return self.message.expires_at or math.inf

    def retry_ms(self, epoch_ms: int) -> int:
        """Return the end of a wait that its message does not show, Unix milliseconds; or 0."""
        is_retry = self.due and not (self.is_early or self.is_copy)
        return round(epoch_ms + 1000 * self.due) if is_retry else 0


@dataclass(slots=True, eq=False)
class RecordId:
    """The id of an unfinished record."""

    job_id: JobId
    is_finished: bool
    """Another job has run for it."""
    first_due_ms: int | None
    """When the first job with this id is due, if that job was on disk when this record was read."""


@dataclass(slots=True, eq=False)
class PackOfJobs:
    """The records of a job that is a pack; bit ``i`` of a number stands for index ``i``.

    An unfinished record is unmade, has a job, or is in one *run*: a job that stands for many
    records, none of which has failed or needs anything of its own.
    """

    job: GroupJob
    unfinished: int
    unmade: int = field(init=False)
    """The unfinished ones that have no job."""
    held: int = 0
    """Has a bit for each record that gets no job until `OpenPacks.allow`."""
    late: int = 0
    """Has a bit for each record that is delivered as late, even if the pack is not."""
    stored: int = 0
    """Has a bit for each record that the message has; 0 while its payload is missing."""
    is_open: bool = False
    """Its records are delivered, and the dispatcher does not have the pack itself."""
    taker: MemberRecord | None = None
    """The member that was last given some of its records, and has therefore expanded it."""
    jobs: dict[int, GroupJob] = field(default_factory=dict)
    runs: dict[GroupJob, None] = field(default_factory=dict)
    attempts: dict[int, int] = field(default_factory=dict)
    """Maps the index of each record that has no job to its attempts."""
    states: dict[int, SavedJob] = field(default_factory=dict)
    ids: dict[int, RecordId] = field(default_factory=dict)
    """The ids of the records that have a copy, or may have one, by index. `JobIds` changes this
    field and the next two."""
    unique_ids: dict[int, bytes] = field(default_factory=dict)
    """The keys of the ids of all others."""
    sent_ms: int = 0
    size_bytes: int = 0

    def __post_init__(self) -> None:
        self.unmade = self.unfinished

    @property
    def is_begun(self) -> bool:
        """Whether its message alone would not restore it."""
        return bool(self.attempts or self.states or self.unmade != self.stored)

    @property
    def free(self) -> int:
        """The records that may get a job."""
        return self.unmade & ~self.held

    @property
    def made(self) -> list[GroupJob]:
        """The jobs and the runs of its records; any thread may read it."""
        return [*self.jobs.copy().values(), *self.runs.copy()]

    def with_state(self, records: int) -> int:
        """Return those of some records that have failed, wait or may have a copy."""
        if not (self.attempts or self.states or self.ids):
            return 0
        own = set(indexes_of(records))
        return bits_of(
            self.attempts.keys() & own | self.states.keys() & own | self.ids.keys() & own
        )

    def make_job(self, index: int) -> GroupJob:
        """Return the new job of a record."""
        job = self.jobs[index] = self._new_job(index, 0)
        self.unmade &= ~(1 << index)
        return job

    def make(self, records: int) -> list[GroupJob]:
        """Return a new run of records, or a job for each if they are few."""
        if records.bit_count() < RUN_MIN:
            return list(map(self.make_job, indexes_of(records)))
        return [self.make_run(records)]

    def make_run(self, records: int) -> GroupJob:
        """Return a new run of records."""
        self.runs[run := self._new_job(first_index(records), records)] = None
        self.unmade &= ~records
        return run

    def unmake(self, job: GroupJob) -> None:
        """Forget a run or the job of a record, which the dispatcher does not have."""
        if job.run:
            del self.runs[job]
        else:
            del self.jobs[first_index(job.records)]
        self.unmade |= job.records

    def _new_job(self, index: int, run: int) -> GroupJob:
        whole = self.job
        time_ms, name, seq, pack_id = whole.order
        place = pack_id + index.to_bytes(INDEX_BYTES) + b"run" * bool(run)
        order = time_ms, name, seq, ContentId(place)
        late = whole.late or bool(self.late >> index & 1)
        return GroupJob(whole.message, order, late, pack=self, record=index, run=run)

    def split(self, run: GroupJob, count: int) -> list[GroupJob]:
        """Replace a run with jobs for its first ``count`` records, and for the others."""
        del self.runs[run]
        first = lowest(run.run, count)
        return [*self.make(first), *self.make(run.run ^ first)]

    def shorten(self, run: GroupJob, records: int) -> bool:
        """Take records out of a run; return whether it has others."""
        run.run &= ~records
        if run.run:
            run.record = first_index(run.run)
        else:
            del self.runs[run]
        return bool(run.run)

    def keep(self, records: int) -> None:
        """Forget all other records of a pack that is not open."""
        self.unmade = self.unfinished = self.unfinished & records
        self.attempts = {x: n for x, n in self.attempts.items() if self.unfinished >> x & 1}
        self.states = {x: state for x, state in self.states.items() if self.unfinished >> x & 1}


def sent_ms(message: StoredMessage) -> int:
    """Return when a message was published."""
    # The arrival alone would make old jobs new at a relay that has refilled its store.
    return min(message.header.timestamp, message.received_at)


class JobQueue:
    """Jobs, the oldest first; each record of a run counts."""

    def __init__(self) -> None:
        self._orders: list[Order] = []
        self._jobs: dict[ContentId, GroupJob] = {}
        self._runs: dict[GroupJob, None] = {}

    def __len__(self) -> int:
        return len(self._orders) + (_further(self._runs) if self._runs else 0)

    def __iter__(self) -> Iterator[GroupJob]:
        return iter(self._jobs.values())

    def __contains__(self, job: GroupJob) -> bool:
        return job.order[3] in self._jobs

    def add(self, job: GroupJob) -> None:
        """Add a job that it does not have."""
        self._jobs[job.order[3]] = job
        insort(self._orders, job.order)
        if job.run:
            self._runs[job] = None

    def discard(self, job: GroupJob) -> None:
        """Remove a job, if it has it."""
        if self._jobs.pop(job.order[3], None) is not None:
            del self._orders[bisect_left(self._orders, job.order)]
            self._runs.pop(job, None)

    def first(self) -> GroupJob:
        """Return the oldest."""
        return self._jobs[self._orders[0][3]]

    def count_of_first_pack(self) -> int:
        """Return how many of the oldest are records of the same pack."""
        pack = self.first().pack
        jobs = (self._jobs[order[3]] for order in self._orders)
        return sum(job.places for job in takewhile(lambda job: job.pack is pack, jobs))

    def count_up_to(self, job: GroupJob) -> int:
        """Return how many come before a message, or are records of it."""
        return self._count_before((*job.order[:3], ContentId(job.content_id + b"\xff")))

    def take(self) -> GroupJob:
        """Remove and return the oldest."""
        job = self._jobs.pop(self._orders.pop(0)[3])
        self._runs.pop(job, None)
        return job

    def take_like(self, job: GroupJob, most: int) -> Iterator[GroupJob]:
        """Remove and yield the oldest, while they may begin chains with a job and fit ``most``."""
        while self._orders and (first := self.first()).pack is job.pack and first.may_begin_chain:
            if (most := most - first.places) < 0:
                return
            yield self.take()

    def count(self, until: LaneKey | None) -> int:
        """Return how many are not after a timestamp and lane, or with None how many it has."""
        if until is None:
            return len(self)
        return self._count_before((*until, MAX_U64 + 1, ContentId(b"")))

    def _count_before(self, order: Order) -> int:
        return bisect_left(self._orders, order) + _further(x for x in self._runs if x.order < order)


def _further(runs: Iterable[GroupJob]) -> int:
    """Return the records of some runs beyond one each."""
    return sum(run.places - 1 for run in runs)


class Delivery(NamedTuple):
    """A message for a member; ``attempt`` counts from 1."""

    message: StoredMessage
    attempt: int
    late: bool
    record: int | None = None
    """The index of the one record of a pack that is delivered; None for the whole message."""
    run: int = 0
    """The records of a run, of which ``record`` is the first."""
    chained_by: str = ""
    """Which of them run in order; see `GroupJob`."""

    @property
    def content_id(self) -> ContentId:
        """The id by which the member reports it, unless it is a run."""
        return id_of_job(self.message.header.content_id, self.record)

    @property
    def indexes(self) -> Sequence[int]:
        """The records that it delivers; none for a whole message."""
        return () if self.record is None else indexes_of(self.run) or [self.record]

    def singles(self) -> list[Delivery]:
        """Return itself, or a delivery for each record of a run; the first has the payload."""
        if not self.run:
            return [self]
        first, *others = indexes_of(self.run)
        bare = self._replace(message=_without_content(self.message), run=0)
        return [self._replace(record=first, run=0), *(bare._replace(record=x) for x in others)]


def _without_content(pack: StoredMessage) -> StoredMessage:
    return replace(pack, blob=None, excerpt=b"")


@dataclass(slots=True, kw_only=True)
class Output:
    """What is to be sent to a member, in this order."""

    revoked: bool = False
    """All earlier deliveries are void, and its window is 0."""
    timed_out: list[ContentId] = field(default_factory=list)
    """These deliveries are void, and its window is 0."""
    gaps: list[Gap] = field(default_factory=list)
    missed: list[Missed] = field(default_factory=list)
    blocked: list[Blocked] = field(default_factory=list)
    deliveries: list[Delivery] = field(default_factory=list)
    size_bytes: int = 0
    """The total size of the delivered payloads."""

    @property
    def places(self) -> int:
        """How many jobs it delivers."""
        return sum([each.run.bit_count() or 1 for each in self.deliveries])

    def singles(self) -> list[Delivery]:
        """Return its deliveries with one for each record of a run."""
        return [single for each in self.deliveries for single in each.singles()]

    @property
    def is_full(self) -> bool:
        """Whether it has to be sent before the member gets more."""
        return self.size_bytes >= OUTPUT_BYTES_MAX

    def add(self, job: GroupJob) -> None:
        """Add a delivery; consecutive records of a pack share its payload."""
        message = job.message
        if job.record is None or not (self.deliveries and self.deliveries[-1].message is message):
            self.size_bytes += len(message.blob or message.excerpt)
        if job.is_retry and message.excerpt:
            # Consecutive records of a pack go in one frame, and this excerpt proves no other.
            self.size_bytes = max(self.size_bytes, OUTPUT_BYTES_MAX)
        may_repeat = job.may_repeat or (job.pack is not None and job.pack.job.may_repeat)
        attempt = max(job.attempts, may_repeat) + 1
        self.deliveries.append(
            Delivery(message, attempt, job.late, job.record, job.run, job.chained_by)
        )

    def cancel(self, ids: Container[ContentId]) -> None:
        """Remove some deliveries, before `MemberRecord.drain` has left out any payload."""
        self.deliveries = [
            single._replace(message=each.message)
            for each in self.deliveries
            for single in each.singles()
            if single.content_id not in ids
        ]


@dataclass(slots=True, eq=False)
class MemberRecord:
    """One connection to a group, or what is left of it while its jobs are reserved."""

    name: str = ""
    job_timers: bool = False
    window: int = 0
    jobs: OrderedDict[ContentId, Lease] = field(default_factory=OrderedDict)
    """Its leases; the one whose timer started first comes first."""
    runs: dict[GroupJob, None] = field(default_factory=dict)
    """The member's jobs that are runs of records."""
    reserved: set[ContentId] = field(default_factory=set)
    """The member's jobs that this connection has not said it works on."""
    reserved_until: float = math.inf
    left_at: float | None = None
    """When its connection ended; None while it has one."""
    replaced: bool = False
    """A newer connection has its name, so this one is to be ended."""
    missed_reset: bool = False
    """The group was reset while it was away, so what it has done before does not count."""
    isolated: bool = False
    """Its only job is a suspect."""
    active_at: float = 0.0
    """When its timer last started."""
    awaits_save: bool = False
    """A report of its is still to be confirmed."""
    reported: bool = False
    """It has set its window, which a client does after it has repeated its acknowledgements."""
    output: Output = field(default_factory=Output)
    failure: str = ""
    """The code of the store's error that ends its connection."""
    takes_records: bool = False
    """Whether each record of a pack is a job for this member; otherwise the whole pack is one."""
    chained: int = 0
    """How many records of one delivery may wait behind another of their key."""
    packs: RecentPacks[int] = field(default_factory=RecentPacks)
    """The last packs that it was sent, each with the hash of its excerpt; 0 for its blob."""
    keeps_excerpts: bool = True
    """False once it has given back a record because it lacked the excerpt that it was sent."""

    @property
    def places(self) -> int:
        """How many jobs it has; each record of a run counts."""
        return len(self.jobs) + (_further(self.runs) if self.runs else 0)

    @property
    def room(self) -> int:
        """How many more jobs it may get; none while it does not read what it was sent."""
        used = max(self.places, self.output.places)
        return 0 if self.isolated or self.output.is_full else max(0, self.window - used)

    @property
    def is_fast(self) -> bool:
        """Whether it asks for as much as it may, which means that a job takes it microseconds."""
        return min(self.window, self.chained) >= LEASE_WINDOW_MAX

    @property
    def has_chains(self) -> bool:
        """Whether it has a run with several records of a key."""
        return any(run.chained_by for run in self.runs)

    @property
    def has_suspect(self) -> bool:
        """Whether one of its jobs may have killed a member."""
        return any(job.suspect for job in self.jobs.values())

    @property
    def timer_began(self) -> float:
        """When the oldest of its timers started; it must have a job."""
        return next(iter(self.jobs.values())).given_at if self.job_timers else self.active_at

    def drain(self) -> Output:
        """Remove and return what is to be sent."""
        output, self.output = self.output, Output()
        if self.takes_records:
            output.deliveries = list(self._with_each_pack_once(output.deliveries))
        return output

    def _with_each_pack_once(self, deliveries: list[Delivery]) -> Iterator[Delivery]:
        """Leave out the blobs and the excerpts that the member has."""
        last = bare = None
        for each in deliveries:
            message = each.message
            if each.record is None:
                last = None
                yield each
            elif bare is not None and message is last:
                yield Delivery(bare, *each[1:])
            else:
                last, bare = message, _without_content(message)
                yield Delivery(bare if self._has_content(message) else message, *each[1:])

    def _has_content(self, pack: StoredMessage) -> bool:
        """Return whether it was sent lately; otherwise it counts as sent from now."""
        if pack.blob is None and not (pack.excerpt and self.keeps_excerpts):
            return False
        version = hash(pack.excerpt) if pack.blob is None else 0
        if self.packs.get(pack.header) == version:
            return True
        self.packs.put(pack.header, version)
        return False
