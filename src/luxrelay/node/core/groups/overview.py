"""`GroupOverview`: one group as operators and the other relays see it."""

from collections.abc import Sequence, Sized
from contextlib import suppress
from dataclasses import asdict
from typing import Final

import trio

from luxrelay.bus import ContentId, MsgHeader, NamespaceId, topic_namespace
from luxrelay.bus.model.groups import Blocked
from luxrelay.errors import StoreError
from luxrelay.node.core.groups.jobs.labels import record_key_of
from luxrelay.node.core.groups.jobs.oldest import overdue_job
from luxrelay.node.core.groups.keys.driver import KeyDriver
from luxrelay.node.core.groups.lanes.reading import heads_of, messages_in
from luxrelay.node.core.groups.ports import GroupRole, Peers
from luxrelay.node.core.groups.state import GroupMachine
from luxrelay.node.core.groups.values import (
    GroupActivity,
    GroupKey,
    GroupRecord,
    GroupStatus,
    JobStatus,
)
from luxrelay.node.core.groups.waiting.driver import WaitingDriver
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.store.quotas import WARN_BYTES_PERCENT

BLOCKED_SHOWN: Final = 8
"""The blocked jobs that the list of groups names."""
_BLOCKED_SENT_MAX: Final = 256
PAUSED_S: Final = 40.0
"""How long a group counts as paused after a job was put off; the next request may hang for 30 s."""
_EXPIRING_SHARE: Final = 3
"""A job is *expiring* once it has been due for a third of the time to live. A delay takes half of
that time at most, so a sixth is always left."""
_EXPIRING_CHECKS: Final = 30
"""Checks within a time to live, since each may read a backlog."""
_EXPIRING_PAUSE_MS_MAX: Final = 60_000


class GroupOverview:
    """Describes one group for operators and for the other relays.

    It is created on the loop; any thread may call it. ``members`` are those that this relay serves.
    """

    def __init__(
        self,
        parts: RelayParts,
        key: GroupKey,
        state: GroupMachine,
        waiting: WaitingDriver,
        members: Sized,
        *,
        keys: KeyDriver,
        peers: Peers,
        role: GroupRole | None,
    ) -> None:
        self._parts, self._key, self._state, self._waiting = parts, key, state, waiting
        self._members, self._peers, self._role = members, peers, role
        self._keys = keys
        self._clock = trio.lowlevel.current_clock()
        self.expiring: tuple[MsgHeader, int] | None = None
        """The oldest job and when it expires, if it has waited for long; see `check_expiring`."""
        self.is_expiring_job_failing = False
        self._checked_ms = 0
        self.filled_percent = 0
        """How much of a queue's quota the group's unfinished jobs fill; 0 while there is much
        room."""

    def _at_coordinator(self) -> GroupActivity | None:
        return self._role.activity(self._key) if self._role else None

    def members_elsewhere(self) -> int:
        """Return how many members other relays serve."""
        shared = self._at_coordinator()
        return max(self._peers.members(self._key), shared.members if shared else 0)

    @property
    def ids_unsure_at_ms(self) -> int:
        """When a job was last read whose id may have been evicted."""
        return self._waiting.ids.unsure_at_ms

    def blocked(self) -> list[Blocked]:
        """Return the messages that it can neither deliver nor finish."""
        if shared := self._at_coordinator():
            return list(shared.blocked)
        return list(self._state.dispatcher.blocked.copy().values())

    def _keys_of(self, blocked: Sequence[Blocked], now_ms: int) -> dict[ContentId, str]:
        """Return the record keys of the first jobs; a notice has none, as health is public."""
        keys = {}
        with suppress(StoreError):
            for name, seq, job_id, *_ in blocked[:BLOCKED_SHOWN]:
                for message in messages_in(self._parts.store, name, [(seq, seq)], now_ms):
                    if key := record_key_of(message, job_id):
                        keys[job_id] = key
        return keys

    def overdue(self) -> JobStatus | None:
        """Return a job that a member has held so long that its handler may hang."""
        if shared := self._at_coordinator():
            return shared.overdue
        return overdue_job(self._state, self._clock.current_time(), self._parts.clock_ms())

    def is_paused(self) -> bool:
        """Return whether a member has lately put off a job, as one does whose URL is down."""
        if shared := self._at_coordinator():
            return shared.is_paused
        return self._clock.current_time() < self._state.put_off_at + PAUSED_S

    def activity(self) -> GroupActivity:
        """Return what its coordinator sends to the other relays; blocks."""
        state, now, now_ms = self._state, self._clock.current_time(), self._parts.clock_ms()
        return GroupActivity(
            members=len(self._members),
            unacknowledged=state.unacknowledged,
            totals=state.counts.totals,
            duplicates=state.jobs.ids.duplicates,
            blocked=self.blocked()[:_BLOCKED_SENT_MAX],
            oldest=self._waiting.census.oldest_read(now, now_ms),
            overdue=overdue_job(state, now, now_ms),
            is_paused=self.is_paused(),
        )

    def _running(self, shared: GroupActivity | None) -> int:
        if self._peers.members(self._key):
            return self._peers.running(self._key)
        if shared:  # a coordinator that is no peer of this relay does not count them apart
            return max(0, shared.unacknowledged - self._state.unacknowledged)
        jobs = *self._state.jobs.with_records(), *self._state.retry_jobs.by_id.copy().values()
        return sum(job.places for job in jobs if job.holder)

    def has_due_jobs(self, now: float) -> bool:
        """Return whether a job waits for a member; blocks."""
        if any(x.due_ms <= self._parts.clock_ms() for x in self._state.retries.pending()):
            return True
        heads = heads_of(self._parts.store, topic_namespace(self._key[0]))
        return self._waiting.census.count(heads, now, self._parts.clock_ms()).oldest is not None

    def check_expiring(self, record: GroupRecord, lag: int) -> None:
        """Renew `filled_percent`, and `expiring` if that is due; blocks."""
        ttl_ms = self._parts.store.config.ttl_ms_of(topic_namespace(record.topic), record.topic)
        pause_ms = min(ttl_ms // _EXPIRING_CHECKS, _EXPIRING_PAUSE_MS_MAX)
        self.filled_percent = self._filled_percent(topic_namespace(record.topic), lag)
        if not lag:
            self.expiring = None
        elif self.expiring or abs(self._parts.clock_ms() - self._checked_ms) >= pause_ms:
            self._checked_ms, status = self._parts.clock_ms(), self.status(record, 0)
            # A job that waits between its attempts is not due, and expires all the same.
            failed = self._waiting.census.oldest_failed(self._checked_ms)
            jobs = filter(None, (failed, status.oldest if status.due else None))
            job = max(jobs, key=lambda each: each.age_ms, default=None)
            self.is_expiring_job_failing = job is failed
            if job is not None and _EXPIRING_SHARE * job.age_ms >= ttl_ms:
                self.expiring = job.header, job.header.timestamp + ttl_ms
            else:
                self.expiring = None

    def _filled_percent(self, topic: NamespaceId, lag: int) -> int:
        """Return an estimate, for which all jobs have the same size."""
        store = self._parts.store
        if topic not in store.config.queues or not (quota := store.quota_of(topic)):
            return 0
        percent = 100 * store._size_of(topic) // quota  # noqa: SLF001
        if percent < WARN_BYTES_PERCENT:
            return 0
        jobs = sum(each.messages for each in heads_of(store, topic))
        return percent * min(lag, jobs) // max(jobs, 1)

    def status(self, record: GroupRecord, dead_letters_evicted: int) -> GroupStatus:
        """Return its numbers; blocks."""
        state, store, members = self._state, self._parts.store, len(self._members)
        heads, shared = heads_of(store, topic_namespace(record.topic)), self._at_coordinator()
        now, now_ms = self._clock.current_time(), self._parts.clock_ms()
        clients = self._role.clients(record.key) if self._role else members
        figures = self._waiting.census.count(heads, now, now_ms)
        retries = state.retries.pending()
        lag = figures.lag + len(retries)
        delayed = figures.delayed + sum(each.due_ms > now_ms for each in retries)
        running = min(lag, self._running(shared))
        parks = self._keys.parked()
        blocked = self.blocked()
        return GroupStatus(
            topic=record.topic,
            name=record.name,
            owner=record.owner,
            created_ms=record.created_ms,
            members=clients,
            lag=lag,
            delayed=min(delayed, lag - running),
            running=running,
            unacknowledged=(shared or state).unacknowledged,
            redelivered=state.counts.redelivered,
            dead_lettered=state.counts.dead_lettered,
            totals=(shared or state.counts).totals,
            dead_letters_evicted=dead_letters_evicted,
            expired=state.counts.expired,
            duplicates=state.jobs.ids.duplicates,
            peer_members=max(0, members + self.members_elsewhere() - clients),
            blocked=blocked,
            blocked_keys=self._keys_of(blocked, now_ms),
            oldest=(shared and shared.oldest) or figures.oldest,
            # The same reading of the clock, or the overdue job could seem older than the oldest.
            overdue=shared.overdue if shared else overdue_job(state, now, now_ms),
            coordinator=self._role.coordinator(record.key) if self._role else "",
            at_coordinator=shared,
            parked_keys=len(parks),
            parked=self._keys.shown(parks),
            **asdict(record.settings),
        )
