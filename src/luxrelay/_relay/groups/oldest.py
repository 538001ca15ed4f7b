"""Finds a group's oldest unfinished job, and the one that a member has held for too long.

The age of a delayed job counts from the end of its delay.
Any thread may call these functions, while the loop changes the jobs.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from luxrelay._relay.groups.records import GroupJob, sent_ms
from luxrelay._relay.groups.state import GroupMachine
from luxrelay._relay.groups.values import JobStatus
from luxrelay._relay.groups.waiting.ids import marks_of
from luxrelay._relay.groups.waiting.table import WaitingTable
from luxrelay.bus import MsgHeader
from luxrelay.errors import StoreError
from luxrelay.store import NamespaceHead, RelayStore, StoredMessage
from luxrelay.store.reading.merge import LaneFrom

OVERDUE_ACK_WAITS: Final = 4
"""A worker reports progress also while its handler hangs, so no timeout ends such a job. Only the
application knows how long a job may take, and ``ack_wait_ms`` is the nearest thing that it says."""
OVERDUE_S_MIN: Final = 30.0
"""A short ``ack_wait_ms`` is chosen to notice dead workers soon, and not because jobs are short."""
LANES_MAX: Final = 256
"""Lanes whose first unread message is looked up, each with a seek. Beyond them the age may be too
low, but never lower than that of any lane's last message."""
_DELAYED_MAX: Final = 256
"""Unread messages that are looked at if the oldest of them has a delay."""
_DELAYED_BYTES_MAX: Final = 1024 * 1024


def oldest_job(
    group: GroupMachine,
    store: RelayStore,
    heads: Iterable[NamespaceHead],
    now: float,
    now_ms: int,
    *,
    table: WaitingTable | None = None,
) -> JobStatus | None:
    """Return the oldest unfinished job, given the heads of the topic's lanes; blocks."""
    due = (job for job in list(group.jobs.values()) if _is_due(group, job))
    job = min(due, key=lambda each: each.since_ms, default=None)
    found = [] if job is None else [_status(job, now, now_ms)]
    with suppress(StoreError, OSError):  # the metrics must go on, to report the damage
        row = table and table.oldest()
        if row and row.since_ms <= now_ms and (data := store.encoded_header(row.content_id)):
            header, age_ms = MsgHeader.decode(data), now_ms - row.since_ms
            found.append(JobStatus(header=header, age_ms=age_ms, attempts=row.attempts))
    # A group reads the oldest messages first, but only while it has members.
    if job is None or not group.dispatcher.members:
        with suppress(StoreError):
            found += _unread(group, store, heads, now_ms)
    # The messages of a batch may have one timestamp.
    return max(found, key=lambda each: (each.age_ms, -each.header.seq), default=None)


def _is_due(group: GroupMachine, job: GroupJob) -> bool:
    """Return False for a job that waits for its delay or its first, or behind one that does."""
    lane = group.lanes.get(job.message.namespace_id)
    head = (lane and lane.current) or job
    return not (head.is_early or head.is_copy)


def overdue_job(group: GroupMachine, now: float, now_ms: int) -> JobStatus | None:
    """Return the job that a member has held longest, if that is too long; does not block."""
    held = (job for job in list(group.jobs.values()) if job.holder is not None)
    if (job := min(held, key=lambda each: each.held_since, default=None)) is None:
        return None
    most_s = max(OVERDUE_S_MIN, OVERDUE_ACK_WAITS * group.dispatcher.settings.ack_wait_ms / 1000)
    status = _status(job, now, now_ms)
    return status if status.holder is not None and status.held_ms >= 1000 * most_s else None


def _status(job: GroupJob, now: float, now_ms: int) -> JobStatus:
    holder = job.holder
    return JobStatus(
        header=job.message.header,
        age_ms=max(0, now_ms - job.since_ms),
        attempts=job.attempts,
        holder=None if holder is None else holder.name,
        held_ms=0 if holder is None else max(0, round(1000 * (now - job.held_since))),
    )


def _unread(
    group: GroupMachine, store: RelayStore, heads: Iterable[NamespaceHead], now_ms: int
) -> Iterator[JobStatus]:
    """Yield the oldest of the unread messages that are due."""
    behind = (head for head in heads if group.lag([head]))
    lanes, limit = [], int(group.dispatcher.settings.ordered)
    for head in heapq.nsmallest(LANES_MAX, behind, key=lambda each: each.latest_timestamp):
        lane = group.lanes.get(head.namespace_id)
        unread, position = (
            ((), 0) if lane is None else (lane.progress.unread, lane.progress.position)
        )
        if limit and lane is not None and lane.current is not None:
            continue
        stored = (each for each in unread if each[1] >= head.earliest_seq)
        first, last = next(stored, (position + 1, 0))
        lanes.append(LaneFrom(0, head.namespace_id, first - 1, to=last, limit=limit))
    messages = store.merge(lanes, None, 1, 1, now_ms).messages if lanes else []
    if any(_since_ms(each) > sent_ms(each) for each in messages):
        messages = store.merge(lanes, None, _DELAYED_MAX, _DELAYED_BYTES_MAX, now_ms).messages
    for message in messages:
        if (since_ms := _since_ms(message)) <= max(now_ms, sent_ms(message)):
            yield JobStatus(header=message.header, age_ms=max(0, now_ms - since_ms))


def _since_ms(message: StoredMessage) -> int:
    marks = marks_of(message, per_sender=False)
    return max(sent_ms(message), marks.not_before_ms if marks else 0)
