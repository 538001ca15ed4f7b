"""`GroupLetters`: makes the dead letters of one group, and notices when they are evicted."""

from functools import partial
from itertools import islice
from typing import Final

import trio

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.seq_ranges import minus, union
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.groups.access import MemberTokens
from luxrelay.node.core.groups.jobs.dispatch import MemberRecord
from luxrelay.node.core.groups.jobs.records import GroupJob
from luxrelay.node.core.groups.keys.parks import PARKS_MAX
from luxrelay.node.core.groups.lanes.reading import heads_of
from luxrelay.node.core.groups.letters.dead_letters import DeadLetters, Outcome
from luxrelay.node.core.groups.state import GroupMachine
from luxrelay.node.core.groups.values import GroupRecord
from luxrelay.node.core.groups.warnings import GroupWarnings
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.store import NamespaceHead

_LOOKED_AT_MAX: Final = 1024
"""The most jobs that one step handles, so that the relay's loop goes on."""


class GroupLetters:
    """Publishes the dead letters of one group, and notices when they are evicted.

    It runs on the loop, while nothing else changes the group's lanes.
    """

    def __init__(
        self,
        parts: RelayParts,
        work: WorkerPool,
        letters: DeadLetters,
        state: GroupMachine,
        warnings: GroupWarnings,
    ) -> None:
        self._parts, self._work, self._letters = parts, work, letters
        self._state, self._warnings = state, warnings
        self.tokens = MemberTokens()
        self.callers: dict[MemberRecord, Caller] = {}
        """The present token of each member."""
        self._topic, self._floors = "", dict[NamespaceId, int]()
        self.evicted = self.evicted_at_ms = 0
        """Messages that a full topic or store has evicted since the start, and when it last did."""

    async def publish(self, record: GroupRecord) -> None:
        """Store the dead letters of the jobs that are given up, or have them tried again later."""
        self._state.jobs.packs.divide_dead(trio.current_time())
        if not (jobs := self._with_room_to_park()):
            return
        outcomes = [Outcome("no member has shown a valid token that may publish there")] * len(jobs)
        # A peer may have stopped vouching for a token that a member elsewhere still uses.
        for caller in self.callers.values():
            self.tokens.add(caller)
        if self.tokens.allow(record.settings.dead_letters):
            await self.check_evictions()  # these may be the first, and evict each other
            outcomes = await self._work.wait_and_run(partial(self._letters.publish, record, jobs))
        for job, (fault, letter_id) in zip(jobs, outcomes, strict=False):
            if not fault:
                self._state.park(job, letter_id, self._parts.clock_ms())
            self._state.dead_lettered(job, trio.current_time(), fault=fault)
        if fault := next((each.fault for each in outcomes if each.fault), ""):
            words = "a dead letter is not stored yet, and stays in its group"
            self._warnings.warn(words, why=fault)

    def _with_room_to_park(self) -> list[GroupJob]:
        """Return the first jobs, and block those whose keys cannot be parked and so stay held."""
        state, batch = self._state, []
        room = state.parks.room
        for job in list(islice(state.dispatcher.dead, _LOOKED_AT_MAX)):
            parks_key = state.parks_key(job)
            if room or not parks_key:
                room -= parks_key
                batch.append(job)
            elif not state.parks.room:
                fault = f"the group has {PARKS_MAX:,} parked keys; retry or skip their dead letters"
                state.dead_lettered(job, trio.current_time(), fault=fault)
        return batch

    async def check_evictions(self) -> None:
        """Make room in the dead-letter topic, and count what it has lost since the last call."""
        if not (topic := self._state.dispatcher.settings.dead_letters):
            return
        heads = await self._work.wait_and_run(partial(self._make_room, topic_namespace(topic)))
        evicted = sum(map(self._newly_lost, heads))
        if evicted and topic == self._topic:
            self.evicted, self.evicted_at_ms = self.evicted + evicted, self._parts.clock_ms()
            words = "dead letters were evicted, and cannot be put back"
            self._warnings.warn(words, dead_letters=topic)
        self._topic = topic
        self._floors = {x.namespace_id: max(x.floor, x.evicted_seq) for x in heads}

    def _make_room(self, topic: NamespaceId) -> list[NamespaceHead]:
        heads = heads_of(self._parts.store, topic)
        for head in heads:
            self._letters.retried.make_room(head.namespace_id)
        return heads

    def _newly_lost(self, head: NamespaceHead) -> int:
        # What had expired by the last call is no loss, nor is a letter that was put back or erased.
        first = self._floors.get(head.namespace_id, 0) + 1
        if first > head.evicted_seq:
            return 0
        retried = [(x.first, x.last) for x in self._letters.retried.of_lane(head.namespace_id)]
        lost = minus([(first, head.evicted_seq)], union(retried, head.erased))
        return sum(end - begin + 1 for begin, end in lost)
