"""`JobCensus`: how many of a group's unfinished jobs are not due yet, and which due one is oldest.

A job is *delayed* while it waits for its delay, its next attempt or another job with its id, or in
an ordered group behind such a job. Its age counts from the end of its delay.

Only a message shows its delay, and a group reads messages only while it has members here. So the
census reads the others itself, and remembers a summary of each block of them. A block is read again
when one of its jobs becomes due, expires or is finished. The census changes nothing in the group.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from luxrelay._relay.core.groups import reading
from luxrelay._relay.core.groups.oldest import job_status
from luxrelay._relay.core.groups.records import GroupJob
from luxrelay._relay.core.groups.state import GroupMachine
from luxrelay._relay.core.groups.values import JobStatus
from luxrelay._relay.core.groups.waiting.ids import since_ms
from luxrelay._relay.core.groups.waiting.table import WaitingTable
from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.seq_ranges import SeqRanges, minus, of_seqs, union, within
from luxrelay.errors import StoreError
from luxrelay.store import NamespaceHead, RelayStore, StoredMessage

BLOCK_MAX: Final = 64
"""Messages that one summary stands for."""
READ_MAX: Final = 32_768
"""Messages that one count reads. The others count as due, until a later count has read them."""
_ROW_BYTES: Final = 2048
"""A message counts once more for each such part of its payload."""


class JobFigures(NamedTuple):
    """The result of a count."""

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


class JobCensus:
    """Any thread may call it, while the loop changes the jobs; ``table`` returns the group's."""

    def __init__(
        self, group: GroupMachine, store: RelayStore, table: Callable[[], WaitingTable]
    ) -> None:
        self._group, self._store, self._table = group, store, table
        self._blocks: dict[NamespaceId, list[_Block]] = {}
        self._reading = threading.Lock()

    def oldest_read(self, now: float, now_ms: int) -> JobStatus | None:
        """Return the oldest due job of those that the group has read; blocks."""
        due = (job for job in list(self._group.jobs.values()) if not self._waits(job, now))
        job = min(due, key=lambda each: each.since_ms, default=None)
        found = [job_status(job, now, now_ms) if job else None]
        with suppress(StoreError, OSError):  # the metrics must go on, to report the damage
            if row := self._table().oldest_due(now_ms):
                name, seq = row.slot
                found.append(self._status(_Due(row.since_ms, seq, name, row.attempts), now_ms))
        return _oldest(found)

    def count(self, heads: Sequence[NamespaceHead], now: float, now_ms: int) -> JobFigures:
        """Count all jobs, given the heads of the topic's lanes; blocks."""
        group, oldest, due = self._group, [self.oldest_read(now, now_ms)], list[_Due]()
        ordered, delayed = group.dispatcher.settings.ordered, 0
        heads = sorted((x for x in heads if group.lag([x])), key=lambda x: x.latest_timestamp)
        unread = {head.namespace_id: self._unread(head, now_ms) for head in heads}
        with self._reading, suppress(StoreError):
            self._summarize({name: ranges for name, (ranges, _) in unread.items()}, now_ms)
        for head in heads:
            lane, blocks = group.lanes.get(name := head.namespace_id), self._blocks.get(name, [])
            current, waiting = lane and lane.current, unread[name][1]
            if ordered and (
                self._waits(current, now) if current else _begins_late(blocks, waiting)
            ):
                delayed += group.lag([head])
                continue
            jobs = list(lane.jobs.values()) if lane else []
            delayed += sum(self._waits(job, now) for job in jobs) + len(waiting)
            delayed += sum(block.delayed for block in blocks)
            due += filter(None, (block.oldest for block in ([] if current else blocks)))
        with suppress(StoreError, OSError):
            delayed += self._table().count_delayed(now_ms)
        with suppress(StoreError):
            oldest += [self._status(min(due), now_ms)] if due else []
        return JobFigures(delayed, _oldest(oldest))

    def _waits(self, job: GroupJob, now: float) -> bool:
        lane = self._group.lanes.get(job.message.namespace_id)
        first = (lane and lane.current) or job
        # A dead letter that cannot be stored has a wait too, but is overdue.
        return first.is_early or first.is_copy or (first.due > now and not first.reason)

    def _unread(self, head: NamespaceHead, now_ms: int) -> tuple[SeqRanges, list[int]]:
        """Return a lane's unread sequences: those to look at, and those that wait to retry."""
        if (lane := self._group.lanes.get(head.namespace_id)) is None:
            return [(head.earliest_seq, head.latest_seq)], []
        above = [(lane.progress.position + 1, head.latest_seq)]
        ranges = within([*lane.progress.unread, *above], head.earliest_seq, head.latest_seq)
        saved = lane.saved_jobs.items()
        waiting = [seq for seq, x in saved if x.due_ms > now_ms and not x.reason]
        return minus(union(ranges), of_seqs(waiting)), waiting

    def _summarize(self, unread: dict[NamespaceId, SeqRanges], now_ms: int) -> None:
        """Make the blocks cover these sequences, as far as `READ_MAX` allows."""
        lanes, left = dict[NamespaceId, list[_Block]](), READ_MAX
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
        cost += 1 + len(message.blob or b"") // _ROW_BYTES
    if block:
        yield _summary(block, now_ms), cost


def _summary(messages: Sequence[StoredMessage], now_ms: int) -> _Block:
    times = [since_ms(each, now_ms) for each in messages]
    later, name = [x for x in times if x > now_ms], messages[0].namespace_id
    due = (_Due(x, y.seq, name) for x, y in zip(times, messages, strict=True) if x <= now_ms)
    until_ms = min([*later, *(x.expires_at for x in messages if x.expires_at > now_ms)], default=0)
    span = messages[0].seq, messages[-1].seq
    return _Block(*span, len(later), times[0] > now_ms, min(due, default=None), until_ms)


def _begins_late(blocks: Sequence[_Block], waiting: Sequence[int]) -> bool:
    """Return whether the first unread job of a lane is delayed."""
    if waiting and (not blocks or min(waiting) < blocks[0].first):
        return True
    return bool(blocks) and blocks[0].first_is_delayed


def _oldest(jobs: Iterable[JobStatus | None]) -> JobStatus | None:
    # The messages of a batch may have one timestamp.
    return max(filter(None, jobs), key=lambda each: (each.age_ms, -each.header.seq), default=None)
