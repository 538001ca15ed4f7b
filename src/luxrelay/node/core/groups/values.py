"""The values that the parts of a consumer group exchange."""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import batched
from typing import Final, NamedTuple

import numpy as np

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus.constants import HASH_BYTES, NAMESPACE_BYTES
from luxrelay.bus.model.groups import Blocked, Ordered, id_of_job
from luxrelay.bus.records.pack import INDEX_BYTES
from luxrelay.bus.seq_ranges import SeqRanges, union
from luxrelay.node.store import NamespaceHead, StoredMessage
from luxrelay.node.store.ranges import ReleasedRange, spans

ID_KEY_BYTES: Final = 16
ENTRY_IDS_MAX: Final = 16
"""The ids in one entry of a frame for a peer."""
_RECORD_IDS_MAX: Final = 1024
"""The ids in one `RecordIds` that is to be sent, since no frame has only a part of one."""
TIME_MS_MAX: Final = 2**53
"""Later timestamps of jobs count as this one, so that sums of them fit a table's integers."""
NEVER_MS: Final = 2**62
"""When a row is due whose jobs all wait for others of their keys."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupSettings:
    """The settings that decide how a group orders, repeats and gives up its deliveries."""

    ordered: bool = False
    """A lane's next message is delivered only after the one before it is finished."""
    ack_wait_ms: int = 30_000
    """How long a member may hold a message without a sign of progress."""
    max_attempts: int = 5
    """Deliveries after which a message is a dead letter; 0 for no limit."""
    dead_letters: str = ""
    """Their topic. Without one they stay in the group, and are retried every ``ack_wait_ms``."""
    ids_per_sender: bool = False
    """Messages of different senders are different jobs, also if they have the same id or key."""
    by_key: bool = False
    """A key's next record is delivered only after the one before it; never with ``ordered``."""


def order_of(group: GroupSettings | GroupStatus) -> Ordered:
    """Return ``ordered`` and ``by_key`` as the one setting that users give."""
    return "key" if group.by_key else group.ordered


GroupKey = tuple[str, str]
"""Topic and name."""
Slot = tuple[NamespaceId, int]
"""A lane and a sequence."""
LaneKey = tuple[int, NamespaceId]
"""A timestamp and a lane: where that lane stands in the order of history."""


def is_visitor(owner: str) -> bool:
    """Return whether a group's owner is a JWT's subject, whose troubles are not the operator's."""
    return owner.startswith("user:")


class Generation(NamedTuple):
    """Rises with each reset and deletion; only progress of the same generation merges."""

    number: int = 0
    relay: str = ""
    """Breaks ties. Empty at creation, so that a group which two relays create is one group."""

    def after(self, relay: str = "") -> Generation:
        """Return the generation that follows this one, begun by ``relay``."""
        return Generation(self.number + 1, relay)


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupRecord:
    """What a group is, apart from its progress."""

    topic: str
    name: str
    owner: str
    """The token holder whose group it is; empty for the operator's applications."""
    settings: GroupSettings
    created_ms: int
    """0 for a group of a queue that nobody has joined yet."""
    latest: bool = False
    """It left out the messages that were stored when it was created."""
    generation: Generation = Generation()  # noqa: RUF009  immutable
    configured_ms: int = 0
    """When the settings were last changed; among relays the latest change wins."""

    @property
    def key(self) -> GroupKey:
        """The topic and the name, which together identify the group."""
        return self.topic, self.name


class Totals(NamedTuple):
    """What a group has done, at whichever relay."""

    redelivered: int = 0
    dead_lettered: int = 0


@dataclass(slots=True, kw_only=True)
class Counts:
    """A group's counts of redeliveries, dead letters and expiries, saved with each change."""

    redelivered: int = 0
    dead_lettered: int = 0
    expired: int = 0
    elsewhere: Totals = Totals()  # noqa: RUF009  immutable
    """What other coordinators have added; the other numbers are this relay's."""

    @property
    def totals(self) -> Totals:
        """The sums over all relays."""
        redelivered, dead_lettered = self.elsewhere
        return Totals(redelivered + self.redelivered, dead_lettered + self.dead_lettered)

    def hear(self, theirs: Totals) -> bool:
        """Take a peer's totals; return whether ours have risen.

        One relay counts at a time, so the greatest total is the latest. The two sides of a split
        handle the same jobs, which a sum would count twice.
        """
        before = self.elsewhere
        self.elsewhere = Totals(
            max(before.redelivered, theirs.redelivered - self.redelivered),
            max(before.dead_lettered, theirs.dead_lettered - self.dead_lettered),
        )
        return self.elsewhere != before


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupLimits:
    """The limits and time windows that apply to each group."""

    unacknowledged_max: int = 1024
    gap_wait_ms: int = 3000
    id_window_ms: int = 3_600_000
    ttl_ms: int = 3_600_000
    """The time to live of the topic."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobStatus:
    """An unfinished job as an operator sees it."""

    header: MsgHeader
    age_ms: int
    """The time since the job was published."""
    attempts: int = 0
    """Deliveries that have failed."""
    holder: str | None = None
    """The name of the member that has it, empty if that has none; None while the job waits."""
    held_ms: int = 0
    """The time since its member got the job."""
    record: int | None = None
    """Its index, if it is a record of the pack that has the header."""

    @property
    def content_id(self) -> ContentId:
        """The id by which members know it."""
        return id_of_job(self.header.content_id, self.record)


class ParkedKey(NamedTuple):
    """A parked key as an operator sees it."""

    key: str | None
    """None if its dead letter, which alone has the text, is not stored here."""
    letter_id: ContentId
    parked_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupActivity:
    """What only a group's coordinator knows; `GroupStatus` explains the fields."""

    members: int
    """Counts the members at all relays."""
    unacknowledged: int
    totals: Totals
    duplicates: int
    blocked: Sequence[Blocked]
    oldest: JobStatus | None
    overdue: JobStatus | None
    is_paused: bool = False
    """See `GroupOverview.is_paused`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupStatus:
    """A group as an operator sees it."""

    topic: str
    name: str
    owner: str
    """Empty for the operator's tokens that may read and publish; else the token or user."""
    members: int
    """Connected to this relay."""
    lag: int
    """Stored messages and records that are not acknowledged yet, including ``unacknowledged``."""
    unacknowledged: int
    """Messages that members have, or that wait for another attempt."""
    redelivered: int
    dead_lettered: int
    expired: int
    """Messages that left the store before they were handled."""
    ordered: bool
    ack_wait_ms: int
    max_attempts: int
    dead_letters: str
    ids_per_sender: bool = False
    by_key: bool = False
    duplicates: int = 0
    """Messages that were finished undelivered because of their id, since the relay's start."""
    totals: Totals = Totals()  # noqa: RUF009  immutable
    """The group's totals over all relays."""
    dead_letters_evicted: int = 0
    """Messages that were evicted from its dead-letter topic, since the relay's start."""
    peer_members: int = 0
    """Members at the configured peers."""
    blocked: Sequence[Blocked] = ()
    oldest: JobStatus | None = None
    """The oldest job that is due or running."""
    overdue: JobStatus | None = None
    """The job that a member has held longest, if that is so long that its handler may hang."""
    coordinator: str = ""
    """The id of the relay that hands out its jobs; empty while none does, and at a lone relay."""
    at_coordinator: GroupActivity | None = None
    """The activity at the coordinator, if that is another relay. The counters are this relay's, so
    that metrics can be summed."""
    delayed: int = 0
    """The part of ``lag`` that waits for a delay, a retry or another job; see `JobCensus`."""
    running: int = 0
    """The part that members have."""
    created_ms: int = 0
    parked_keys: int = 0
    parked: Sequence[ParkedKey] = ()
    """The first few of them."""
    blocked_keys: Mapping[ContentId, str] = field(default_factory=dict)
    """The record keys of the first few ``blocked`` jobs, if they have one and are stored here."""

    @property
    def due(self) -> int:
        """The part of ``lag`` that waits only for a member."""
        return self.lag - self.delayed - self.running


class Checkpoint(NamedTuple):
    """A position in a lane, with what shows whether a store still has the same lane."""

    seq: int = 0
    content_id: bytes = b""
    """The content id of the message at ``seq``; empty if there was none."""
    newest_ms: int = 0
    """The newest timestamp up to ``seq``."""


class LaneExtent(NamedTuple):
    """What a group knows a lane to have had, read or not."""

    first: int = 1
    """The lowest sequence that was stored here; 0 if none was."""
    last: int = 0
    """The highest; what lies between the position and it is owed."""
    newest_ms: int = 0
    """No message that the group knows of is dated later; 0 if that is not known."""


class Forgotten(NamedTuple):
    """Stands for all lanes that a group has dropped; timestamps of messages."""

    newest_ms: int = 0
    """None of them had a later message."""
    lost_ms: int = 0
    """None of them had a later message that the group did not finish."""


class SavedJob(NamedTuple):
    """What has happened to a job that has failed or waits."""

    due_ms: int = 0
    """The end of its delay, Unix milliseconds."""
    suspect: bool = False
    reason: str = ""
    """How the last attempt ended, if that made the job a dead letter."""
    error: str = ""


class SavedPack(NamedTuple):
    """The unfinished records of a pack."""

    seq: int
    content_id: ContentId
    unfinished: int
    """Bit ``i`` stands for the record with index ``i``."""
    attempts: Mapping[int, int] = {}
    """Failed attempts, by index."""
    states: Mapping[int, SavedJob] = {}

    @property
    def due_ms(self) -> int:
        """When the first record is due, if all of them wait; else 0."""
        if len(self.states) < self.unfinished.bit_count():
            return 0
        return min((each.due_ms for each in self.states.values()), default=0)

    def merged(self, other: SavedPack) -> SavedPack:
        """Return what two states of one pack say together; itself if the other adds nothing."""
        unfinished = self.unfinished & other.unfinished
        later = {
            index: count
            for index, count in other.attempts.items()
            if count > self.attempts.get(index, 0) and unfinished >> index & 1
        }
        if unfinished == self.unfinished and not later:
            return self
        attempts = {x: n for x, n in {**self.attempts, **later}.items() if unfinished >> x & 1}
        states = {x: state for x, state in self.states.items() if unfinished >> x & 1}
        states |= {x: other.states[x] for x in later.keys() & other.states.keys()}
        return SavedPack(self.seq, self.content_id, unfinished, attempts, states)


class JobId(NamedTuple):
    """The id that a sender has given a job."""

    key: bytes
    """Its hash, with the sender if the group keeps senders apart."""
    sent_ms: int
    """The timestamp of its message."""


class FinishedIds(NamedTuple):
    """Ids for which a message, or records of it, have run; see `JobId`."""

    content_id: ContentId
    sent_ms: int
    keys: Sequence[bytes]


class RecordIds(NamedTuple):
    """Some ids of a pack's records, as relays tell each other."""

    keys: bytes
    """One after the other."""
    sent_ms: int


def split_keys(keys: bytes) -> list[bytes]:
    """Return the keys of ids that are stored one after the other."""
    found: list[bytes] = np.frombuffer(keys, f"V{ID_KEY_BYTES}", len(keys) // ID_KEY_BYTES).tolist()
    return found


class PackIds(NamedTuple):
    """The ids of a pack's records, with what the group's table has of them."""

    keys: Mapping[int, bytes]
    """The key of each record's id, by record index."""
    sent_ms: int
    finished: Collection[bytes] = ()
    first_due_ms: Mapping[bytes, int] = {}
    """When the job that runs for an id is due, if it waits in the table; by the id's key."""


class MessageKeys(NamedTuple):
    """The keys of a message, in a group that is ordered by key."""

    place: bytes
    """Where it stands among the messages of each of them; begins with a timestamp."""
    keys: dict[int, bytes]
    """The hash of each record's key, by index; a plain message has index 0."""
    is_late: bool = False
    """It repeats an old job, whose place is not known."""
    has_run: bool = False
    """It has the place of a job that has failed, and that may have been late."""


class KeyEntry(NamedTuple):
    """A key that has unfinished jobs in a message on disk."""

    key: bytes
    place: bytes
    has_timer: bool = False
    """The first of them waits for a time, at which the message comes back by itself."""


class Park(NamedTuple):
    """A key whose jobs wait behind a dead letter."""

    key: bytes
    parked_ms: int
    letter_id: ContentId
    released_ms: int
    """When the letter was retried or skipped; 0 until then."""
    letters: NamespaceId
    """The letter's topic."""
    place: bytes
    """The `message_order` of the job that has failed."""
    is_skipped: bool = False
    """Whether the key was released without a retry."""

    @property
    def job_ms(self) -> int:
        """The timestamp of that job."""
        return int.from_bytes(self.place[:8])


class JobMetadata(NamedTuple):
    """The id, delay and keys of a message, with what the group's table has of that id."""

    job_id: JobId | None
    not_before_ms: int = 0
    is_finished: bool = False
    first_due_ms: int | None = None
    """When the job that runs for the id is due, if it waits in the table."""
    is_foreign: bool = False
    """It is the retry of another group's dead letter."""
    records: PackIds | None = None
    may_repeat: bool = False
    """The table has had to delete ids of its time."""
    keys: MessageKeys | None = None
    stored: int = 0
    """A bit for each record of a pack, if the read has had to expand it anyway."""


class WaitingRow(NamedTuple):
    """A waiting job on disk; without a content id, a whole slot that is still to be read."""

    slot: Slot
    content_id: ContentId = ContentId(b"")
    due_ms: int = 0
    since_ms: int = 0
    """The time from which the job's age counts; 0 if it has none."""
    attempts: int = 0
    suspect: bool = False
    reason: str = ""
    error: str = ""
    job_id: JobId | None = None
    is_copy: bool = False
    pack: SavedPack | None = None
    keys: Sequence[KeyEntry] = ()

    @property
    def failed(self) -> int:
        """How many of the jobs that it stands for have had an attempt."""
        return max(self.attempts > 0, len(self.pack.attempts) if self.pack else 0)


class JobFailure(NamedTuple):
    """The attempts of an unfinished job, as relays tell each other; see `GroupJob`.

    With ``unfinished`` it tells of a pack's records, and of the attempts of at most one.
    """

    slot: Slot
    content_id: ContentId
    attempts: int
    due_ms: int = 0
    """When its next attempt may begin, Unix milliseconds by this relay's clock."""
    suspect: bool = False
    reason: str = ""
    error: str = ""
    unfinished: int | None = None
    """A bitmap of the unfinished records, if the job is a pack; bit ``i`` stands for index
    ``i``."""
    record: int | None = None

    @classmethod
    def all_of(cls, row: WaitingRow) -> list[JobFailure]:
        """Return that of a job that waits, if it has failed, and those of its records."""
        found = [cls.of(row)] if row.attempts else []
        if (pack := row.pack) is not None:
            whole = cls(row.slot, pack.content_id, 0, unfinished=pack.unfinished)
            found.append(whole)
            for index, attempts in pack.attempts.items():
                due_ms, *state = pack.states.get(index, SavedJob(suspect=True))
                failure = *whole[:2], attempts, due_ms, *state, pack.unfinished, index
                found.append(cls._make(failure))
        return found

    @classmethod
    def of(cls, row: WaitingRow) -> JobFailure:
        """Return that of a job that waits."""
        state = row.suspect, row.reason, row.error if row.reason else ""
        return cls(row.slot, row.content_id, row.attempts, row.due_ms, *state)

    @property
    def row(self) -> WaitingRow:
        """The job as it waits."""
        state = self.attempts, self.suspect, self.reason, self.error
        return WaitingRow(self.slot, self.content_id, self.due_ms, 0, *state)


def packs_in(failures: Iterable[JobFailure]) -> dict[ContentId, SavedPack]:
    """Return what failures say of the records of each pack."""
    heads: dict[ContentId, SavedPack] = {}
    attempts = defaultdict[ContentId, dict[int, int]](dict)
    states = defaultdict[ContentId, dict[int, SavedJob]](dict)
    for each in failures:
        if each.unfinished is None:
            continue
        pack_id = each.content_id
        head = SavedPack(each.slot[1], pack_id, each.unfinished)
        heads[pack_id] = heads.get(pack_id, head).merged(head)
        if (index := each.record) is not None:
            attempts[pack_id][index] = each.attempts
            states[pack_id][index] = SavedJob(each.due_ms, each.suspect, each.reason, each.error)
    return {
        pack_id: head.merged(head._replace(attempts=attempts[pack_id], states=states[pack_id]))
        for pack_id, head in heads.items()
    }


class OnDisk(NamedTuple):
    """What a lane keeps in memory of its rows in the table of waiting jobs."""

    first: int = 0
    last: int = 0
    rows: int = 0
    failed: int = 0
    """Their jobs that have had an attempt."""

    @property
    def span(self) -> tuple[int, int]:
        """The lowest and the highest sequence; those between them may be finished."""
        return self.first, self.last


class LostJobs(NamedTuple):
    """Jobs of a lane that have left the store unfinished."""

    lane: NamespaceId
    first: int
    last: int
    newest_ms: int
    evicted: bool = False


class LostPeriod(NamedTuple):
    """A period in which a partner's jobs may be missing."""

    source: str
    reason: str
    since_ms: int
    until_ms: int


class PackSum(NamedTuple):
    """The packs in a range of a lane's sequences."""

    first: int
    last: int
    further: int
    """Their records beyond one each."""


class SavedLane(NamedTuple):
    """The durable state of a lane: all up to the checkpoint is finished, except ``unfinished``."""

    checkpoint: Checkpoint
    unfinished: SeqRanges = ()
    attempts: Mapping[int, int] = {}
    """Failed attempts, by sequence."""
    jobs: Mapping[int, SavedJob] = {}
    only: Mapping[int, Sequence[ContentId]] = {}
    """The unfinished contents of each slot in which some other contents are finished."""
    contested: Sequence[ContentId] = ()
    """Lately finished contents of slots that have several."""
    lost: SeqRanges = ()
    """Passed without being handled, because they had left the store."""
    elsewhere: SeqRanges = ()
    """Finished by peers, or before the lane was dropped. Nothing is skipped for that, but its
    absence is no loss."""
    extent: LaneExtent = LaneExtent()
    on_disk: OnDisk = OnDisk()
    """``unfinished`` includes its whole span, so whoever ignores the table skips no job."""
    in_memory: SeqRanges = ()
    """The unfinished sequences that are not rows on disk, if the lane has such rows."""
    unreported: Sequence[LostJobs] = ()
    """The part of ``lost`` that a peer may still have."""
    packs: Sequence[SavedPack] = ()
    """The packs in unfinished slots that a member has begun."""


class Arrival(NamedTuple):
    """A message that was stored in a lane."""

    seq: int
    content_id: ContentId
    timestamp: int = 0


class FinishedMessage(NamedTuple):
    """A message that needs no further delivery."""

    namespace_id: NamespaceId
    seq: int
    content_id: ContentId
    job_id: JobId | None = None
    """The id for which the message has run, if any."""
    records: RecordIds | None = None
    """Only records of this pack have run, for these ids; the message itself may be unfinished."""

    @property
    def is_record(self) -> bool:
        """Whether it has ``records``."""
        return self.records is not None

    @property
    def entries(self) -> int:
        """How many entries of a frame it takes; limits count these, to bound the bytes too."""
        size_bytes = len(self.records.keys) if self.records else 1
        return math.ceil(size_bytes / (ENTRY_IDS_MAX * ID_KEY_BYTES))

    @classmethod
    def of_records(cls, slot: Slot, ids: FinishedIds) -> list[FinishedMessage]:
        """Return what names the ids for which records have run."""
        parts = map(b"".join, batched(ids.keys, _RECORD_IDS_MAX, strict=False))
        return [cls(*slot, ids.content_id, None, RecordIds(keys, ids.sent_ms)) for keys in parts]


class Deleted(NamedTuple):
    """A relay's word that messages of a lane were finished, and have left its store."""

    seq: int
    """The last sequence of the lane's deleted beginning; 0 without one."""
    header_hash: bytes = b""
    """The header hash of the message at ``seq``. If it is empty, the statement only keeps a loss
    from being counted."""
    since_ms: int = 0
    """With ``header_hash``, the statement holds for the messages that are dated after this time."""
    runs: Sequence[ReleasedRange] = ()
    """What its queue has deleted behind unfinished messages."""

    @property
    def ranges(self) -> SeqRanges:
        """All its sequences."""
        return union([(1, self.seq)] if self.seq else (), spans(self.runs))


class RetriedRange(NamedTuple):
    """Consecutive dead letters of one lane that were put back."""

    topic: NamespaceId
    lane: NamespaceId
    first: int
    last: int
    newest_ms: int
    """Later messages with these sequences are other letters, of a lane that has begun again."""


class Retry(NamedTuple):
    """An order to run the job of a dead letter again, and how far that has come."""

    letter_id: ContentId
    letters: NamespaceId
    """The letter's topic."""
    lane: NamespaceId
    first: int
    last: int
    letter_ms: int
    """The lane, the sequences and the timestamp of the letter's one or two messages."""
    place: bytes
    """The `message_order` of the job's message."""
    record: int | None
    """The job's index, if it is a record of a pack."""
    key: bytes
    """The hash of its record key; empty without one."""
    asked_ms: int = 0
    is_again: bool = False
    """The letter had been retried or skipped before."""
    attempts: int = 0
    due_ms: int = 0
    has_ended: bool = False
    is_done: bool = False
    """The job has succeeded or has a new letter, so this letter is no longer needed."""

    @property
    def letter(self) -> RetriedRange:
        """The letter as it is recorded once the retry is done."""
        return RetriedRange(self.letters, self.lane, self.first, self.last, self.letter_ms)

    @property
    def job_id(self) -> ContentId:
        """The id by which members know the job."""
        return id_of_job(ContentId(self.place[-HASH_BYTES:]), self.record)

    @property
    def job_lane(self) -> NamespaceId:
        """The lane of the job's sender."""
        return NamespaceId(self.place[8 : 8 + NAMESPACE_BYTES])

    @property
    def order(self) -> bytes:
        """The job's `record_order`."""
        return self.place + (self.record or 0).to_bytes(INDEX_BYTES)


class RetryReceipt(NamedTuple):
    """What has become of an operator's request for retries."""

    refused: Mapping[ContentId, str]
    """Why some letters were left out."""
    relays: int
    """How many relays have saved the others."""
    relays_needed: int
    obstacle: str = ""
    """Why they may not run although they are saved."""


class StoredSlots(NamedTuple):
    """What the store has in the slots of one lane that a peer has finished."""

    contents: Mapping[int, Sequence[ContentId]]
    """The content ids in each slot, by ascending sequence; empty slots are left out."""
    checkpoint: Checkpoint
    """The checkpoint at the last of these slots."""
    head: NamespaceHead


class GroupRead(NamedTuple):
    """A request for the next messages of one lane."""

    from_ms: int
    """The first of them is dated no earlier."""
    namespace_id: NamespaceId
    after: int
    to: int = 0
    """The last sequence of a range that is read again; 0 for no bound."""
    limit: int = 0
    """The most slots; 0 for no bound."""


class GroupTurn(NamedTuple):
    """The lanes that are read together, the oldest message first."""

    reads: Sequence[GroupRead]
    until: LaneKey | None
    """Where the oldest of the other lanes begins."""
    rows: int
    """The most messages in all."""


class GroupPage(NamedTuple):
    """The store's answer to a `GroupRead`."""

    messages: Sequence[StoredMessage]
    """Ascending, with every candidate and displaced message of each slot."""
    head: NamespaceHead
    """What is absent up to its floor was deleted."""
    next_ms: int | None = None
    """The timestamp from which the lane goes on; None if it has no more."""
    stalled: bool = False
    """The read ended among expired rows."""
    displaced: frozenset[ContentId] = frozenset()
    """The ids of the messages that have lost their slot."""
    released: Sequence[ReleasedRange] = ()
    """What a queue has deleted above the floor."""
    is_queue: bool = False
    """The queue waits for this group, which has therefore finished what was released."""
    metadata: Mapping[ContentId, JobMetadata] = {}
    """The metadata of the messages that have an id or a delay."""
    omitted: Mapping[ContentId, frozenset[int]] = {}
    """The records that a partner has left out of packs, and that no erasure order here names."""

    @property
    def more(self) -> bool:
        """Whether the lane has further messages."""
        return self.next_ms is not None


class Known(NamedTuple):
    """What shows whether a store still has the lane that a group knows."""

    checkpoint: Checkpoint
    top: int
    """The highest sequence that it has heard of."""
    newest_ms: int
    """No message up to that is dated later."""


class LaneChange(NamedTuple):
    """How a lane in the store differs from what a group knows of it."""

    head: NamespaceHead
    rewound: Checkpoint | None = None
    """It is the same only up to this earlier checkpoint."""
    reused_after: int | None = None
    """The sender has signed the sequences above this one again."""
    arrived: Sequence[Arrival] = ()
    """Messages that may have come below the position without a notice."""
