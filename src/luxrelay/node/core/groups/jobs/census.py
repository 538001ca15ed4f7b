"""`JobCensus`: how many jobs a group has left, how many are not due yet, and the oldest due one.

A job is *delayed* while it waits for its delay, its next attempt or another job with its id or key,
or in an ordered group behind such a job. Its age counts from the end of its delay.

Only a message shows its delay and its records, and a group reads messages only while it has members
here. So the census reads the others itself, and remembers a summary of each block of them. A block
is read again when one of its jobs becomes due, expires, is erased or is finished. The census
changes no job; it only tells the group the sizes of the packs, in case they are lost.
"""

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.records.pack import pack_head
from luxrelay.bus.seq_ranges import SeqRanges, inside, minus, of_seqs, union, within
from luxrelay.errors import StoreError
from luxrelay.node.core.groups.jobs.oldest import job_status
from luxrelay.node.core.groups.jobs.open_packs import records_in
from luxrelay.node.core.groups.jobs.records import GroupJob
from luxrelay.node.core.groups.lanes import reading
from luxrelay.node.core.groups.state import GroupMachine
from luxrelay.node.core.groups.values import JobStatus, SavedJob, SavedPack, WaitingRow
from luxrelay.node.core.groups.waiting.ids import since_ms
from luxrelay.node.core.groups.waiting.table import WaitingTable
from luxrelay.node.store import NamespaceHead, RelayStore, StoredMessage

BLOCK_MAX: Final = 64
"""Messages that one summary stands for."""
READ_MAX: Final = 32_768
"""Messages that one count reads. Until a later count has read the others, they count as due, and
as having the mean number of records of their lane."""
_ROW_BYTES: Final = 2048
"""A message counts once more for each such part of its payload."""


class JobFigures(NamedTuple):
    """The result of a count; each record is a job."""

    lag: int
    delayed: int
    oldest: JobStatus | None


class _Due(NamedTuple):
    """A job that may run now."""

    since_ms: int
    seq: int
    lane: NamespaceId
    attempts: int = 0


class _Block(NamedTuple):
    """Consecutive unread messages of a lane."""

    first: int
    last: int
    delayed: int
    first_is_delayed: bool
    oldest: _Due | None
    until_ms: int
    """When this no longer holds."""
    packs: Mapping[int, int]
    """The number of records, by sequence."""


class JobCensus:
    """Counts a group's unfinished and delayed jobs, and finds the oldest that is due.

    Any thread may call it, while the loop changes the jobs; ``table`` returns the group's.
    """

    def __init__(
        self, group: GroupMachine, store: RelayStore, table: Callable[[], WaitingTable]
    ) -> None:
        self._group, self._store, self._table = group, store, table
        self._blocks: dict[NamespaceId, list[_Block]] = {}
        self._erasures_seen = store.eraser.changes
        self._reading = threading.Lock()

    def oldest_read(self, now: float, now_ms: int) -> JobStatus | None:
        """Return the oldest due job of those that the group has read; blocks."""
        due = (job for job in list(self._group.jobs.values()) if not self._waits(job, now))
        if job := min(due, key=lambda each: each.since_ms, default=None):
            records = (each for each in job.parts[1:] if not _is_delayed(each, now))
            job = min(records, key=lambda each: each.order, default=job)
        found = [job_status(job, now, now_ms) if job else None]
        with suppress(StoreError, OSError):  # the metrics must go on, to report the damage
            if row := self._table().oldest_due(now_ms):
                name, seq = row.slot
                found.append(self._status(_Due(row.since_ms, seq, name, row.attempts), now_ms))
        return _oldest(found)

    def oldest_failed(self, now_ms: int) -> JobStatus | None:
        """Return the oldest of each lane's first job that has failed; blocks."""
        found = []
        for name, lane in list(self._group.lanes.items()):
            seqs = [*lane.attempts, *(pack.seq for pack in lane.packs.values() if pack.attempts)]
            seqs += (x.seq for x in list(lane.jobs.values()) if any(y.attempts for y in x.parts))
            if lane.on_disk.failed:
                seqs.append(lane.on_disk.first)
            first = of_seqs(seqs)[:1]
            with suppress(StoreError):
                for each in islice(
                    reading.messages_in(self._store, name, first, now_ms, page=1), 1
                ):
                    age_ms = max(0, now_ms - since_ms(each, now_ms))
                    found.append(JobStatus(header=each.header, age_ms=age_ms))
        return _oldest(found)

    def count(self, heads: Sequence[NamespaceHead], now: float, now_ms: int) -> JobFigures:
        """Count all jobs, given the heads of the topic's lanes; blocks."""
        group, oldest, due = self._group, [self.oldest_read(now, now_ms)], list[_Due]()
        ordered, lag, delayed = group.dispatcher.settings.ordered, 0, 0
        heads = sorted((x for x in heads if group.lag([x])), key=lambda x: x.latest_timestamp)
        unread = {head.namespace_id: self._unread(head, now_ms) for head in heads}
        with self._reading, suppress(StoreError):
            self._summarize({name: ranges for name, (ranges, _) in unread.items()}, now_ms)
        for head in heads:
            lane, blocks = group.lanes.get(name := head.namespace_id), self._blocks.get(name, [])
            current, waiting = lane and lane.current, unread[name][1]
            own_lag = group.lag([head]) + self._further_records(head, unread[name][0])
            lag += own_lag
            if ordered and (
                self._waits(current, now) if current else _begins_late(blocks, waiting)
            ):
                delayed += own_lag
                continue
            jobs = list(lane.jobs.values()) if lane else []
            packs = self._saved_packs(head)
            delayed += sum(self._delayed_in(job, now) for job in jobs)
            delayed += len(set(waiting) - {pack.seq for pack in packs})
            delayed += sum(_is_later(x, now_ms) for pack in packs for x in pack.states.values())
            delayed += sum(block.delayed for block in blocks)
            due += filter(None, (block.oldest for block in ([] if current else blocks)))
        with suppress(StoreError, OSError):
            delayed += self._table().count_delayed(now_ms)
            lag += self._table().count_further_records()
            for head in heads:
                for row, erased in self._erased_on_disk(head):
                    lag -= erased
                    delayed -= erased * (max(row.due_ms, row.since_ms) > now_ms)
        with suppress(StoreError):
            oldest += [self._status(min(due), now_ms)] if due else []
        return JobFigures(max(0, lag), delayed, _oldest(oldest))

    # Saved state learns of an erasure only when its message is read again, which needs a member.

    def _saved_packs(self, head: NamespaceHead) -> list[SavedPack]:
        """Return the begun packs of a lane that are not in memory, without the erased records."""
        lane = self._group.lanes.get(head.namespace_id)
        packs = list(lane.packs.values()) if lane else []
        return [self._without_erased(x) for x in packs if not inside(head.erased, x.seq)]

    def _without_erased(self, pack: SavedPack) -> SavedPack:
        erased = sum(1 << index for index in self._store.erasures.records_of(pack.content_id))
        return pack.merged(SavedPack(pack.seq, pack.content_id, ~erased))

    def _erased_on_disk(self, head: NamespaceHead) -> Iterator[tuple[WaitingRow, int]]:
        """Yield the waiting rows of a lane's partly erased packs, each with its erased records."""
        lane = self._group.lanes.get(head.namespace_id)
        if lane is None or not lane.on_disk.rows:
            return
        ranges = within(head.partly_erased, *lane.on_disk.span)
        for slot in self._table().slots(head.namespace_id, ranges, READ_MAX):
            for row in self._table().rows(slot):
                if (pack := row.pack) is not None:
                    left = self._without_erased(pack).unfinished
                    yield row, (pack.unfinished & ~left).bit_count()

    def _further_records(self, head: NamespaceHead, unread: SeqRanges) -> int:
        """Return how many records a lane's unfinished packs have beyond one each, but for rows."""
        name = head.namespace_id
        lane, blocks = self._group.lanes.get(name), self._blocks.get(name, [])
        sizes = {seq: size for block in blocks for seq, size in block.packs.items()}
        further = 0
        if sizes:
            read = sum(block.last - block.first + 1 for block in blocks)
            rest = within(minus(unread, [x[:2] for x in blocks]), blocks[-1].last + 1, MAX_U64)
            not_read = sum(last - first + 1 for first, last in rest)
            further = not_read * (sum(sizes.values()) - len(sizes)) // read
        if lane is not None:
            sizes |= {pack.seq: pack.unfinished.bit_count() for pack in self._saved_packs(head)}
            further += sum(job.size - 1 for job in list(lane.jobs.values()))
        self._group.losses.sizes.note(name, sizes)
        return further + sum(sizes.values()) - len(sizes)

    def _waits(self, job: GroupJob, now: float) -> bool:
        lane = self._group.lanes.get(job.message.namespace_id)
        first = (lane and lane.current) or job
        if self._group.dispatcher.settings.ordered:
            return any(_is_delayed(each, now) for each in first.parts)
        return self._delayed_in(first, now) >= max(1, first.size)

    def _delayed_in(self, job: GroupJob, now: float) -> int:
        """Return how many records of a message are delayed."""
        if _is_delayed(job, now):
            return job.size
        held = self._group.jobs.key_order.held_in(job).bit_count()
        return held + sum(_is_delayed(each, now) for each in job.parts[1:])

    def _unread(self, head: NamespaceHead, now_ms: int) -> tuple[SeqRanges, list[int]]:
        """Return a lane's unread sequences: those to look at, and those that wait to retry."""
        if (lane := self._group.lanes.get(head.namespace_id)) is None:
            return [(head.earliest_seq, head.latest_seq)], []
        above = [(lane.progress.position + 1, head.latest_seq)]
        ranges = within([*lane.progress.unread, *above], head.earliest_seq, head.latest_seq)
        waiting = [seq for seq, x in lane.saved_jobs.items() if _is_later(x, now_ms)]
        waiting = [seq for seq in waiting if not inside(head.erased, seq)]
        ordered = self._group.dispatcher.settings.ordered
        for pack in self._saved_packs(head):
            later = sum(_is_later(each, now_ms) for each in pack.states.values())
            if later and (ordered or later == pack.unfinished.bit_count()):
                waiting.append(pack.seq)
        return minus(union(ranges), of_seqs(waiting)), waiting

    def _summarize(self, unread: dict[NamespaceId, SeqRanges], now_ms: int) -> None:
        """Make the blocks cover these sequences, as far as `READ_MAX` allows."""
        lanes, left = dict[NamespaceId, list[_Block]](), READ_MAX
        if self._erasures_seen != (changes := self._store.eraser.changes):
            self._erasures_seen, self._blocks = changes, {}
        for name, ranges in unread.items():
            known = (x for x in self._blocks.get(name, ()) if now_ms < x.until_ms)
            lanes[name] = [x for x in known if within(ranges, x.first, x.last) == [x[:2]]]
        self._blocks = lanes
        # The beginning of every lane comes first, since that is where its oldest job is.
        for most in (BLOCK_MAX, READ_MAX):
            for name, ranges in unread.items():
                if left > 0 and (rest := minus(ranges, [x[:2] for x in lanes[name]])):
                    messages = reading.messages_in(self._store, name, rest, now_ms, page=most)
                    new = list(_blocks_of(islice(messages, min(most, left)), now_ms, left))
                    left -= max(1, sum(cost for _, cost in new))
                    lanes[name] = sorted(
                        [*lanes[name], *(x for x, _ in new)], key=lambda x: x.first
                    )

    def _status(self, due: _Due, now_ms: int) -> JobStatus | None:
        found = reading.contents(self._store, due.lane, [(due.seq, due.seq)], 1, now_ms)
        if not (found and (data := self._store.encoded_header(found[due.seq][0]))):
            return None
        lane = self._group.lanes.get(due.lane)
        attempts = due.attempts or (lane.attempts.get(due.seq, 0) if lane else 0)
        age_ms = max(0, now_ms - due.since_ms)
        return JobStatus(header=MsgHeader.decode(data), age_ms=age_ms, attempts=attempts)


def _is_delayed(job: GroupJob, now: float) -> bool:
    # A dead letter that cannot be stored has a wait too, but is overdue.
    return job.is_early or job.is_copy or (job.due > now and not job.reason)


def _is_later(state: SavedJob, now_ms: int) -> bool:
    return state.due_ms > now_ms and not state.reason


def _blocks_of(
    messages: Iterable[StoredMessage], now_ms: int, left: int
) -> Iterator[tuple[_Block, int]]:
    """Yield the blocks of ascending messages, each with its cost, until that reaches ``left``."""
    block: list[StoredMessage] = []
    cost = 0
    for message in messages:
        step = message.seq - block[-1].seq if block else 0
        if step > 1 or (step and (len(block) >= BLOCK_MAX or cost >= left)):
            yield _summary(block, now_ms), cost
            if (left := left - cost) <= 0:
                return
            block, cost = [], 0
        block.append(message)
        cost += 1 + len(message.blob or message.excerpt) // _ROW_BYTES
    if block:
        yield _summary(block, now_ms), cost


def _summary(messages: Sequence[StoredMessage], now_ms: int) -> _Block:
    times = [since_ms(each, now_ms) for each in messages]
    later, name = [x for x in times if x > now_ms], messages[0].namespace_id
    due = (_Due(x, y.seq, name) for x, y in zip(times, messages, strict=True) if x <= now_ms)
    until_ms = min([*later, *(x.expires_at for x in messages if x.expires_at > now_ms)], default=0)
    span = messages[0].seq, messages[-1].seq
    packs = {x.seq: count for x in messages if (count := _count_records(x))}
    return _Block(*span, len(later), times[0] > now_ms, min(due, default=None), until_ms, packs)


def _count_records(message: StoredMessage) -> int:
    """Return 0 for a plain message. Every relay counts a backlog, so no whole pack is expanded."""
    if message.excerpt:
        return records_in(message).bit_count()
    head = pack_head(message.blob or b"", message.header.blob_len)
    return 0 if head is None else head.records


def _begins_late(blocks: Sequence[_Block], waiting: Sequence[int]) -> bool:
    """Return whether the first unread job of a lane is delayed."""
    if waiting and (not blocks or min(waiting) < blocks[0].first):
        return True
    return bool(blocks) and blocks[0].first_is_delayed


def _oldest(jobs: Iterable[JobStatus | None]) -> JobStatus | None:
    # The messages of a batch may have one timestamp.
    return max(filter(None, jobs), key=lambda each: (each.age_ms, -each.header.seq), default=None)
