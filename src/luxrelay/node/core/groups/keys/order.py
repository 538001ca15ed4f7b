"""`KeyOrder`: holds each job back until it is its key's turn; no I/O.

A group that is ordered by key reads like one without an order. But a job with a key is *held*, and
begins only when

1. no other job of its key is queued, running, or waiting for a retry or for its dead letter;
2. it is the oldest unfinished job of its key, in memory and on disk;
3. no lane can still bring an older message: the *frontier* has passed it;
4. the peers were asked after it had arrived, and what they had then is here;
5. its key is not parked.

Nothing of this is saved but the parks. A held job is simply unfinished, so a restart or another
coordinator finds the same order by reading again.

A message in which no job can run is *idle*, and `waiting` moves many of them to the group's table.
That has an index by key. Here, a key is known only while it has a message in memory. It then has
the first of its places on disk, and the driver makes that row due when its turn comes.
"""

import math
from bisect import insort
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Final, Protocol

from luxrelay.bus import ContentId
from luxrelay.bus.model.groups import id_of_job
from luxrelay.bus.records.index_sets import bits_of, indexes_of
from luxrelay.node.core.groups.jobs.records import GroupJob, PackOfJobs
from luxrelay.node.core.groups.keys.begun import BegunKeys
from luxrelay.node.core.groups.keys.early_acks import EarlyAcks
from luxrelay.node.core.groups.keys.message_keys import entries_of
from luxrelay.node.core.groups.keys.opening import OpeningKeys
from luxrelay.node.core.groups.keys.parks import ORDER_BYTES, ParkedKeys
from luxrelay.node.core.groups.values import KeyEntry, MessageKeys

RECORD_KEY_BYTES: Final = 256
"""About what a record with a key takes in memory."""
NOTHING: Final = b""
EVERYTHING: Final = b"\xff" * 9
"""The frontiers below and above all places."""
_UNKNOWN: Final = NOTHING
"""The first place on disk of a key that is yet to be looked up."""
_ROUNDING_S: Final = 0.002


class HeldJobs(Protocol):
    """Where the jobs go whose turn has come."""

    repeats_ms: int

    def allow(self, job: GroupJob, bits: int, late: int, now: float) -> None:
        """Offer a plain message, or some records of a pack."""

    def finish(self, content_id: ContentId, now: float) -> None:
        """End a job."""


@dataclass(slots=True, eq=False)
class _Message:
    """A message in memory that has keys; bit ``i`` of a number stands for index ``i``."""

    job: GroupJob
    pack: PackOfJobs | None
    found: MessageKeys
    arrived: float
    held: int = 0
    begun: int = 0
    blocked: dict[bytes, None] = field(default_factory=dict)
    """The keys whose turn it is, while the frontier or the peers keep it back."""

    @property
    def unfinished(self) -> int:
        return 1 if self.pack is None else self.pack.unfinished


type _Entry = tuple[bytes, int, _Message]
"""Place, index and message of a held job."""
_ORDER: Final = itemgetter(0, 1)


@dataclass(slots=True, eq=False)
class _Key:
    on_disk: bytes | None
    """The first of its places there."""
    held: deque[_Entry] = field(default_factory=deque)
    is_running: bool = False
    is_coming: bool = False
    """Its first row is due, or will be."""
    has_dropped: bool = False
    """``held`` may have entries of messages that have left memory."""

    def first(self) -> _Entry | None:
        held = self.held
        if self.has_dropped:
            self.held = held = deque(each for each in held if each[2].held)
            self.has_dropped = False
        while held and not held[0][2].unfinished >> held[0][1] & 1:
            held.popleft()
        return held[0] if held else None


class KeyOrder:
    """The held jobs of one group; it is idle in a group that is not ordered by key.

    Args:
        jobs: Gets those whose turn has come.
        parks: The group's.
        has_rows: The group's table may have keys.

    """

    def __init__(self, jobs: HeldJobs, parks: ParkedKeys, *, has_rows: bool) -> None:
        self._jobs = jobs
        self._parks = parks
        self._has_rows = has_rows
        self._keys: dict[bytes, _Key] = {}
        self._changed: dict[bytes, None] = {}
        self._messages: dict[GroupJob, _Message] = {}
        self._active: dict[_Message, None] = {}
        """The packs that are not idle."""
        self._blocked: dict[_Message, None] = {}
        self._leaving: set[GroupJob] = set()
        self._begun = BegunKeys()
        self._frontier = NOTHING
        self._opening = OpeningKeys()
        self.early = EarlyAcks()
        self.idle: dict[GroupJob, None] = {}
        self.asked: dict[bytes, None] = {}
        """The keys for which the driver has to call `looked_up`."""
        self.needs_sweep = has_rows
        """Whether the driver has to make each key's first row due."""
        self.size_bytes = 0
        self.peers_asked_at = -math.inf
        """All that the peers had at this time is here, or is no longer waited for."""

    # Messages.

    def add(self, job: GroupJob, found: MessageKeys, now: float, now_ms: int) -> None:
        """Hold the jobs of a message that the dispatcher does not have."""
        age_s = max(0.0, (now_ms - job.message.received_at) / 1000 - _ROUNDING_S)
        unfinished = 1 if job.pack is None else job.pack.unfinished
        found = found._replace(
            keys={x: key for x, key in found.keys.items() if unfinished >> x & 1}
        )
        message = self._messages[job] = _Message(job, job.pack, found, now - age_s)
        message.held = bits_of(found.keys)
        for index, key in found.keys.items():
            held = self._key(key).held
            entry = found.place, index, message
            if held and found.place < held[-1][0]:
                insort(held, entry, key=_ORDER)
            else:
                held.append(entry)
        self.size_bytes += RECORD_KEY_BYTES * len(found.keys)
        job.late |= found.is_late
        job.may_repeat |= found.has_run
        if job.pack is None:
            self.idle[job] = None
        else:
            job.pack.held = message.held
            self._active[message] = None
            if not job.attempts:  # the wait of its row was that of one record
                job.due = 0.0

    def _key(self, key: bytes) -> _Key:
        """Return what is known of a key, and have the next `release` look at it."""
        self._changed[key] = None
        if (state := self._keys.get(key)) is None:
            state = self._keys[key] = _Key(_UNKNOWN if self._has_rows else None)
        return state

    def drop(self, job: GroupJob) -> None:
        """Forget a message that has ended or leaves memory."""
        if (message := self._messages.pop(job, None)) is None:
            return
        self._end(message, message.begun)
        if message.held:
            for key in map(message.found.keys.__getitem__, indexes_of(message.held)):
                if key in self._keys:
                    self._key(key).has_dropped = True
        message.held = 0
        self.size_bytes -= RECORD_KEY_BYTES * len(message.found.keys)
        self._active.pop(message, None)
        self._blocked.pop(message, None)
        self.idle.pop(job, None)

    def _end(self, message: _Message, bits: int) -> None:
        message.begun &= ~bits
        for key in map(message.found.keys.__getitem__, indexes_of(bits)):
            self._key(key).is_running = False

    def detach(self, job: GroupJob) -> None:
        """Let the key of a job that has begun go on without it, unless it is that key's retry."""
        message = self._messages.get(job.pack.job if job.pack else job)
        index = job.record or 0
        if message is not None and message.begun >> index & 1 and not message.found.has_run:
            self._end(message, 1 << index)
            del message.found.keys[index]
            self.size_bytes -= RECORD_KEY_BYTES

    def held_in(self, job: GroupJob) -> int:
        """Return the bits of a message's held jobs; any thread may call it."""
        message = self._messages.get(job)
        return 0 if message is None else message.held & message.unfinished

    def size_of(self, job: GroupJob) -> int:
        """Return the bytes that a message with keys takes; 0 for another."""
        if (message := self._messages.get(job)) is None:
            return 0
        payload_bytes = message.pack.size_bytes if message.pack else 0
        return payload_bytes + RECORD_KEY_BYTES * len(message.found.keys)

    def key_of(self, job: GroupJob) -> tuple[bytes, bytes] | None:
        """Return the key of a plain message or a record, and its `message_order`."""
        message = self._messages.get(job.pack.job if job.pack else job)
        if message is None or (key := message.found.keys.get(job.record or 0)) is None:
            return None
        return key, message.found.place[:ORDER_BYTES]

    def records_with(self, job: GroupJob, keys: Container[bytes | None]) -> int:
        """Return the bits of the records of a job or a run that have some keys."""
        if (message := self._messages.get(job.pack.job if job.pack else job)) is None:
            return 0
        own = message.found.keys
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
        return any(each.arrived > self.peers_asked_at for each in self._blocked)

    def note_ended(self) -> bool:
        """Find the records that have ended; return whether `release` has something new."""
        for message in list(self._active):
            unfinished = message.unfinished
            if ended := message.begun & ~unfinished:
                self._end(message, ended)
            if not unfinished & ~message.held:
                del self._active[message]
                self.idle[message.job] = None
        return bool(self._changed)

    def release(self, frontier: Callable[[], bytes], now: float) -> None:
        """Let the jobs begin whose turn it is; no unread message is below ``frontier()``."""
        self._note_released(now)
        self.early.expire(now)
        if not (self.note_ended() or self._blocked or self._opening):
            return
        self._frontier = frontier()
        for key in self._opening.take_open(self._frontier, self.peers_asked_at):
            self._key(key)
        for message in list(filter(self._is_clear, self._blocked)):
            del self._blocked[message]
            self._changed |= message.blocked
            message.blocked = {}
        turns = defaultdict[_Message, list[int]](list)
        changed, self._changed = self._changed, {}
        for key in changed:
            if (entry := self._take_turn(key)) is not None:
                turns[entry[2]].append(entry[1])
        for message in sorted(turns, key=lambda each: each.found.place):
            self._begin(message, turns[message], now)

    def _note_released(self, now: float) -> None:
        if released := self._parks.newly_released:
            self._parks.newly_released = {}
            self._opening.add({key: ms for key, ms in released.items() if ms}, now)
            for key in released:
                self._key(key)

    def _is_clear(self, message: _Message) -> bool:
        """Return whether no older message can still come, and this one stays in memory."""
        return (
            message.found.place < self._frontier
            and message.arrived <= self.peers_asked_at
            and message.job not in self._leaving
        )

    def _take_turn(self, key: bytes) -> _Entry | None:
        """Remove and return the job of a key that may begin, if it has one."""
        if (state := self._keys.get(key)) is None:
            return None
        first = state.first()
        if state.is_running:
            return None
        if key in self._parks or key in self._opening:
            pass
        elif state.on_disk is not None and (first is None or state.on_disk < first[0]):
            if not state.is_coming:
                self.asked[key] = None
                return None
        elif first is not None and self._is_clear(first[2]):
            state.is_running = True
            return state.held.popleft()
        elif first is not None:
            first[2].blocked[key] = None
            self._blocked[first[2]] = None
        if first is None:
            del self._keys[key]
        return None

    def _begin(self, message: _Message, indexes: list[int], now: float) -> None:
        job = message.job
        if job not in self._messages:  # an earlier turn has ended it, as a copy
            for index in indexes:
                self._key(message.found.keys[index]).is_running = False
            return
        place, keys, *_ = message.found
        bits = allowed = late = 0
        finished = []
        for index in indexes:
            bits |= (bit := 1 << index)
            if self.early and (content_id := self._acknowledged(message, index)):
                finished.append(content_id)
                continue
            allowed |= bit
            if self._begun.begin(keys[index], place, job.message, self._jobs.repeats_ms):
                late |= bit
        message.held &= ~bits
        message.begun |= bits
        self.idle.pop(job, None)
        if message.pack is not None:
            self._active[message] = None
        if allowed:
            self._jobs.allow(job, allowed, late, now)
        for content_id in finished:
            self._jobs.finish(content_id, now)

    def _acknowledged(self, message: _Message, index: int) -> ContentId | None:
        """Return the id of a job that a member has finished, unless its key has gone back since."""
        content_id = id_of_job(message.job.content_id, index if message.pack else None)
        counts = self.early.take(content_id) and message.found.keys[index] not in self._begun
        return content_id if counts else None

    # The table.

    def is_needed(self, job: GroupJob, unread: bytes) -> bool:
        """Return whether it is a key's turn in a message, and no read needs its room."""
        message = self._messages.get(job)
        return message in self._blocked and message.found.place < unread

    def leave(self, job: GroupJob, timed: Iterable[GroupJob]) -> list[KeyEntry]:
        """Return the keys of a message that becomes a row; `stay` must follow."""
        if (message := self._messages.get(job)) is None:
            return []
        self._leaving.add(job)
        bits = bits_of(each.record or 0 for each in timed)
        return list(entries_of(message.found, message.unfinished, bits))

    def stay(self) -> None:
        """Let the messages go on that have not left after all."""
        self._leaving.clear()

    def moved(self, entries: Iterable[KeyEntry]) -> None:
        """Learn of the keys of new rows."""
        for key, place, has_timer in entries:
            self._has_rows = True
            if key in self._keys:
                state = self._key(key)
                if state.on_disk is None or place < state.on_disk:
                    state.on_disk = place
                    state.is_coming = has_timer

    def taken(self, entries: Iterable[KeyEntry]) -> None:
        """Learn of the keys of rows that have left the table."""
        for each in entries:
            state = self._key(each.key)
            state.on_disk = _UNKNOWN
            state.is_coming = False

    def table_lost(self) -> None:
        """Learn that the table is empty."""
        self._has_rows = False
        for key in self._keys:
            self._key(key).on_disk = None

    def questions(self) -> dict[bytes, bytes]:
        """Return the `asked` keys, each with the place below which its rows are wanted."""
        states = ((key, self._keys.get(key)) for key in self.asked)
        firsts = ((key, state.first()) for key, state in states if state is not None)
        return {key: first[0] if first else EVERYTHING for key, first in firsts}

    def looked_up(
        self, questions: Mapping[bytes, bytes], firsts: Mapping[bytes, bytes], *, has_rows: bool
    ) -> None:
        """Take the first place on disk of each key that has one; the wanted rows are due."""
        self._has_rows = has_rows
        self.needs_sweep = False
        self.asked = {x: None for x in self.asked if x not in questions and x in self._keys}
        for key, below in questions.items():
            if key in self._keys:
                state = self._key(key)
                state.on_disk = firsts.get(key)
                state.is_coming = state.on_disk is not None and state.on_disk < below
