"""`KeyOrder`: lets each job begin when it is its key's turn; no I/O.

A group that is ordered by key reads like one without an order. But a job with a key is *held*, and
begins only when

1. `KeyLines` has it next: no other job of its key has begun, and none in memory is older;
2. `KeyRows` knows of no older job of its key on disk;
3. no lane can still bring an older message: the *frontier* has passed it;
4. the peers were asked after it had arrived, and what they had then is here;
5. its key is not parked.

In a group with ``ordered=True`` a lane chooses its next message by sequence. The records of that
message have the lane as their key, and only the first condition applies.

Nothing of this is saved but the parks. A held job is simply unfinished, so a restart or another
coordinator finds the same order by reading again. A message in which no job can run is *idle*, and
`waiting` moves many of them to the group's table.
"""

import math
from collections.abc import Callable, Container, Iterable
from typing import Final, NamedTuple, Protocol

from luxrelay.bus import ContentId
from luxrelay.bus.model.groups import id_of_job
from luxrelay.bus.records.index_sets import bits_of, first_index, indexes_of
from luxrelay.node.core.groups.jobs.records import GroupJob
from luxrelay.node.core.groups.keys.begun import BegunKeys
from luxrelay.node.core.groups.keys.early_acks import EarlyAcks
from luxrelay.node.core.groups.keys.lines import PLACE, KeyedMessage, KeyLines
from luxrelay.node.core.groups.keys.message_keys import entries_of
from luxrelay.node.core.groups.keys.opening import OpeningKeys
from luxrelay.node.core.groups.keys.parks import ORDER_BYTES, PARKS_MAX, ParkedKeys
from luxrelay.node.core.groups.keys.rows import KeyRows
from luxrelay.node.core.groups.values import KeyEntry, MessageKeys

RECORD_KEY_BYTES: Final = 256
"""The approximate bytes that a record with a key takes in memory."""
NOTHING: Final = b""
EVERYTHING: Final = b"\xff" * 9
"""The frontiers below and above all places."""
_ROUNDING_S: Final = 0.002


class HeldJobs(Protocol):
    """Where the jobs go whose turn has come."""

    repeats_ms: int

    def allow(self, job: GroupJob, late: int, now: float) -> None:
        """Offer a plain message, or the records of a pack that are no longer held."""

    def finish(self, content_id: ContentId, now: float) -> None:
        """End a job."""


class _Arrival(NamedTuple):
    """A message with record keys, and when it came to this relay."""

    found: MessageKeys
    at: float


class KeyOrder:
    """The held jobs of one group.

    Args:
        jobs: Gets those whose turn has come.
        parks: The group's parked keys.
        has_rows: The group's table may have keys.

    """

    def __init__(self, jobs: HeldJobs, parks: ParkedKeys, *, has_rows: bool) -> None:
        self._jobs = jobs
        self._parks = parks
        self.lines = KeyLines()
        self.rows = KeyRows(self.lines.owners, has_rows=has_rows)
        self._arrivals: dict[GroupJob, _Arrival] = {}
        """The messages of ``lines`` that go by record keys."""
        self._blocked: dict[KeyedMessage, None] = {}
        """The messages with due keys that the frontier or the peers keep back."""
        self._leaving: set[GroupJob] = set()
        self._begun = BegunKeys()
        self._frontier = NOTHING
        self._opening = OpeningKeys()
        self.early = EarlyAcks()
        self.size_bytes = 0
        self.peers_asked_at = -math.inf
        """All that the peers had at this time is here, or is no longer waited for."""

    # Messages with record keys.

    def add(self, job: GroupJob, found: MessageKeys, now: float, now_ms: int) -> None:
        """Hold the jobs of a message that the dispatcher does not have."""
        age_s = max(0.0, (now_ms - job.message.received_at) / 1000 - _ROUNDING_S)
        keys = dict(found.keys)
        if (pack := job.pack) is not None:
            for index in indexes_of(((2 << max(keys, default=0)) - 1) & ~pack.unfinished):
                keys.pop(index, None)
            if not job.attempts:  # the wait of its row was that of one record
                job.due = 0.0
        self._arrivals[job] = _Arrival(found._replace(keys=keys), now - age_s)
        self.rows.add(self.lines.add(job, found.place, keys))
        self.size_bytes += RECORD_KEY_BYTES * len(keys)
        job.late |= found.is_late
        job.may_repeat |= found.has_run

    def drop(self, job: GroupJob) -> None:
        """Forget a message that has ended or leaves memory."""
        if (arrival := self._arrivals.pop(job, None)) is not None:
            self.size_bytes -= RECORD_KEY_BYTES * len(arrival.found.keys)
            self._blocked.pop(self.lines[job], None)
        self.lines.drop(job)

    def _message_of(self, job: GroupJob) -> KeyedMessage | None:
        whole = job.pack.job if job.pack else job
        return self.lines.get(whole) if whole in self._arrivals else None

    def detach(self, job: GroupJob) -> None:
        """Let the key of a job that has begun go on without it, unless it is that key's retry."""
        message, index = self._message_of(job), job.record or 0
        if message is None or self._arrivals[message.job].found.has_run:
            return
        if message.begun >> index & 1:
            self.lines.end(message.job, 1 << index)
            del message.keys[index]
            self.size_bytes -= RECORD_KEY_BYTES

    def held_in(self, job: GroupJob) -> int:
        """Return the bits of a message's held jobs; any thread may call it."""
        message = self.lines.get(job) if job in self._arrivals else None
        return 0 if message is None else message.held

    def size_of(self, job: GroupJob) -> int:
        """Return the bytes that a message with keys takes; 0 for another."""
        if (arrival := self._arrivals.get(job)) is None:
            return 0
        payload_bytes = job.pack.size_bytes if job.pack else 0
        return payload_bytes + RECORD_KEY_BYTES * len(arrival.found.keys)

    def key_of(self, job: GroupJob) -> tuple[bytes, bytes] | None:
        """Return the key of a plain message or a record, and its `message_order`."""
        message = self._message_of(job)
        if message is None or (key := message.keys.get(job.record or 0)) is None:
            return None
        return key, message.place[:ORDER_BYTES]

    def records_with(self, job: GroupJob, keys: Container[bytes | None]) -> int:
        """Return the bits of the records of a job or a run that have some keys."""
        if (message := self._message_of(job)) is None:
            return 0
        own = message.keys
        return bits_of(x for x in indexes_of(job.run) or [job.record or 0] if own.get(x, 0) in keys)

    # Turns.

    def take_over(self, newest_ms: int) -> None:
        """Begin to coordinate; any key may have run a job that is dated up to a time."""
        self._begun = BegunKeys(newest_ms)

    @property
    def awaits_peers(self) -> bool:
        """Whether a job waits for a question to the peers."""
        if self._opening.awaits_peers(self.peers_asked_at):
            return True
        return any(self._arrivals[each.job].at > self.peers_asked_at for each in self._blocked)

    @property
    def has_news(self) -> bool:
        """Whether `release` has something new."""
        return bool(self.lines.changed or self.lines.left or self.rows.changed)

    def release(self, frontier: Callable[[], bytes], now: float) -> None:
        """Let the jobs begin whose turn it is; no unread message is below ``frontier()``."""
        self._note_released(now)
        self.early.expire(now)
        if not (self.has_news or self._blocked or self._opening):
            return
        if self._arrivals or self._opening:
            self._frontier = frontier()
        self._reopen(self._opening.take_open(self._frontier, self.peers_asked_at))
        self._follow_rows()
        changed, self.lines.changed = self.lines.changed, {}
        changed |= dict.fromkeys(filter(self._is_clear, self._blocked))
        for message in sorted(changed, key=PLACE):
            self._blocked.pop(message, None)
            if message.due:
                self._take_turn(message, now)

    def _note_released(self, now: float) -> None:
        if released := self._parks.newly_released:
            self._parks.newly_released = {}
            self._opening.add({key: ms for key, ms in released.items() if ms}, now)
            self._reopen(released)

    def _reopen(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self.rows.changed.add(key)
            if key not in self.lines.owners:
                self.rows.add([key])

    def _follow_rows(self) -> None:
        """Look again at the keys that have left memory, and at those with news of their rows."""
        lines, rows = self.lines, self.rows
        for key in rows.changed | (rows.places.keys() & lines.left):
            if key in lines.owners:
                lines.look_again(key)
            else:
                rows.follow(key, is_closed=self._is_closed(key))
        rows.changed.clear()
        lines.left.clear()

    def _is_closed(self, key: bytes) -> bool:
        return key in self._parks or key in self._opening

    def _is_clear(self, message: KeyedMessage) -> bool:
        """Return whether no older message can still come, and this one stays in memory."""
        return (
            message.place < self._frontier
            and self._arrivals[message.job].at <= self.peers_asked_at
            and message.job not in self._leaving
        )

    def _take_turn(self, message: KeyedMessage, now: float) -> None:
        if message.job not in self._arrivals:  # its key is its lane
            self.lines.begin(message, message.due)
            self._jobs.allow(message.job, 0, now)
            return
        # These become due again by `_follow_rows`.
        if self._parks.room < PARKS_MAX or self._opening:
            message.due = {key for key in message.due if not self._is_closed(key)}
        message.due -= self.rows.before(message.place, message.due)
        if not message.due:
            return
        if self._is_clear(message):
            self._begin(message, now)
        else:
            self._blocked[message] = None

    def _begin(self, message: KeyedMessage, now: float) -> None:
        job, keys = message.job, message.due
        finished = self._acknowledged(message) if self.early else {}
        running = keys - finished.keys() if finished else keys
        late = self._begun.begin(running, message.place, job.message, self._jobs.repeats_ms)
        late_records = message.firsts_of(late)
        self.lines.begin(message, keys)
        if len(finished) < len(keys):
            self._jobs.allow(job, late_records, now)
        for content_id in finished.values():
            self._jobs.finish(content_id, now)

    def _acknowledged(self, message: KeyedMessage) -> dict[bytes, ContentId]:
        """Return the due jobs that a member has finished, unless their keys have gone back."""
        found, job = {}, message.job
        for key in sorted(message.due):
            index = first_index(message.chains[key] & message.held)
            content_id = id_of_job(job.content_id, index if job.pack else None)
            if self.early.take(content_id) and key not in self._begun:
                found[key] = content_id
        return found

    # The table.

    def is_needed(self, job: GroupJob, unread: bytes) -> bool:
        """Return whether it is a key's turn in a message, and no read needs its room."""
        message = self.lines.get(job)
        return message is not None and message in self._blocked and message.place < unread

    def leave(self, job: GroupJob, timed: Iterable[GroupJob]) -> list[KeyEntry]:
        """Return the keys of a message that becomes a row; `stay` must follow."""
        if (arrival := self._arrivals.get(job)) is None:
            return []
        self._leaving.add(job)
        bits = bits_of(each.record or 0 for each in timed)
        return list(entries_of(arrival.found, job.pack.unfinished if job.pack else 1, bits))

    def stay(self) -> None:
        """Let the messages go on that have not left after all."""
        self._leaving.clear()

    def questions(self) -> dict[bytes, bytes]:
        """Return the keys that are asked for, each with the place below which rows are wanted."""
        owners = self.lines.owners
        return {x: owners[x].place if x in owners else EVERYTHING for x in self.rows.asked}
