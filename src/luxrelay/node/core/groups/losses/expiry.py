"""`Expiry`: finds what has left the store before a group handled it, and which lanes are idle.

If the coordinator has deleted a job that a peer still has, that peer takes over within 30 seconds,
also if no worker lists it. The job is lost only when no connected peer has it. In an ordered group
its sender's later jobs wait; after a minute they follow a ``Gap``, and the job comes ``late``.
"""

import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.seq_ranges import SeqRanges, minus, union
from luxrelay.errors import StoreError
from luxrelay.node.core.groups.jobs.records import GroupJob
from luxrelay.node.core.groups.lanes import comparison, reading
from luxrelay.node.core.groups.lanes.lane_table import HeadsSurvey
from luxrelay.node.core.groups.state import GroupMachine
from luxrelay.node.core.groups.values import Checkpoint, LostJobs
from luxrelay.node.store import NamespaceHead, RelayStore
from luxrelay.node.store.ranges import spans

_RUNS_MAX: Final = 4096
"""Released ranges of one lane that a check reads."""


class Findings(NamedTuple):
    """The result of one scan of the store."""

    survey: HeadsSurvey
    gone: Sequence[tuple[GroupJob, NamespaceHead]]
    """The jobs whose messages have expired or were deleted."""
    lag: int
    reused: Sequence[LostJobs]
    """The confirmed losses whose sequences are in use again."""


class Expiry:
    """The periodic check of one group.

    Args:
        store: The relay's store.
        topic: The group's topic.
        state: The group.
        idle_max: How many lanes without messages it remembers.
        ask: Offers lanes to the peers; returns False if none is connected.

    """

    def __init__(
        self,
        store: RelayStore,
        topic: NamespaceId,
        state: GroupMachine,
        idle_max: int,
        ask: Callable[[Collection[NamespaceId]], bool],
    ) -> None:
        self._store, self._topic, self._state = store, topic, state
        self._idle_max, self._ask = idle_max, ask
        self._asked: set[NamespaceId] = set()
        """The lanes with a loss that were offered in the last check."""
        self._asking: set[NamespaceId] = set()

    def find_released(self) -> dict[NamespaceId, SeqRanges]:
        """Return what a queue has released of the sequences that its group still awaits; blocks.

        These are holes that were finished at peers, and ranges that were joined at their limit.
        """
        store, found = self._store, dict[NamespaceId, SeqRanges]()
        for name, lane in self._state.lanes.items():
            progress = lane.progress
            if progress.elsewhere and store.expected(name, 1):
                with suppress(StoreError):  # a full disk must not stop the group that empties it
                    store.close_finished_holes(name)
            if awaited := union(progress.unread, progress.missing):
                runs = store.released_ranges(name, awaited[0][0], awaited[-1][1], _RUNS_MAX)
                if minus(awaited, spans(runs)) != awaited:
                    found[name] = spans(runs)
        return found

    def pass_released(self, found: Mapping[NamespaceId, SeqRanges]) -> None:
        """Count the result of `find_released` as finished."""
        lanes = self._state.lanes
        for name, released in found.items():
            lanes[name].progress.skip(released, Checkpoint())
            lanes[name].forget_read()
            lanes.changed.add(name)

    def look(self, jobs: Sequence[GroupJob], now_ms: int) -> Findings:
        """Begin a check, while no lane is added to the group; blocks."""
        store, topic, lanes = self._store, self._topic, self._state.lanes
        self._asked, self._asking = self._asking, set()
        gone = self._gone(jobs, now_ms)
        horizon_ms = store.horizon_ms(topic, now_ms)
        heads = [self._served(head, now_ms) for head in reading.heads_of(store, topic)]
        others = sorted(lanes.keys() - {head.namespace_id for head in heads})
        unlisted = (replace(store.head(name), parent=topic) for name in others)
        displaced = {x.namespace_id for x in store.losers.entries(now_ms, topic)}
        return Findings(
            lanes.survey(heads, unlisted, displaced, horizon_ms, self._idle_max),
            gone,
            self._state.lag(heads),
            self.reused(self._state.told.ranges),
        )

    def expired_ms(self, now_ms: int) -> int:
        """Return the time up to which messages have expired; 0 after a jump of the wall clock."""
        return now_ms if self._store.believes(now_ms, time.monotonic()) else 0

    def with_heads(self, jobs: Iterable[GroupJob]) -> list[tuple[GroupJob, NamespaceHead]]:
        """Return lost jobs, each with the head that dates its gap; blocks."""
        heads = ((job, self._store.head(job.message.namespace_id)) for job in jobs)
        return [
            (job, replace(head, floor_ms=max(head.floor_ms, job.message.timestamp)))
            for job, head in heads
        ]

    def _gone(self, jobs: Sequence[GroupJob], now_ms: int) -> list[tuple[GroupJob, NamespaceHead]]:
        store, expired_ms = self._store, self.expired_ms(now_ms)
        return self.with_heads(
            job
            for job in jobs
            if job.expires_ms <= expired_ms
            or not (store.has(job.content_id) or store.losers.entry(job.content_id, now_ms))
        )

    def _served(self, head: NamespaceHead, now_ms: int) -> NamespaceHead:
        """Return a head without the unread messages that have expired."""
        lane = self._state.lanes.get(head.namespace_id)
        if lane is None or not (owed := lane.progress.owed(head.latest_seq)):
            return head
        return reading.without_expired(self._store, head, owed[0][0] - 1, now_ms)

    def reused(self, losses: Iterable[LostJobs]) -> list[LostJobs]:
        """Return the losses of lanes that have begun again since; blocks."""
        store = self._store
        heads = ((each, store.head(each.lane)) for each in losses)
        return [
            loss
            for loss, head in heads
            if 0 < head.earliest_seq <= loss.last
            and comparison.has_begun_again(store, head, loss.last, loss.newest_ms)
        ]

    def account(self, heads: Sequence[NamespaceHead]) -> list[Gap]:
        """Report the losses of some lanes, once the peers could say that they were finished."""
        new = (x for x in heads if x.namespace_id not in self._asked)
        names = {x.namespace_id for x in new if self._state.lanes.would_lose(x)}
        if names and self._ask(names):
            self._asking |= names
            heads = [head for head in heads if head.namespace_id not in names]
        return self._state.reports.expire(heads)
