"""`ResolvedKeeper`: takes, saves and publishes a relay's table once a second."""

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from operator import attrgetter, is_
from typing import Final

import trio

from luxrelay.bus import NamespaceId
from luxrelay.errors import StoreError
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.fitness.rules import RETIRED
from luxrelay.node.core.resolved import codec
from luxrelay.node.core.resolved.book import Holds
from luxrelay.node.core.resolved.payloads import LackingPayloads, Periods
from luxrelay.node.core.resolved.report import ResolvedReport
from luxrelay.node.core.resolved.retirement import RetirementOrder
from luxrelay.node.core.resolved.service import RECORDS_KEY, TIMES_KEY, ResolvedTime
from luxrelay.node.core.resolved.values import (
    LossReason,
    LostSpan,
    MarkSource,
    ResolvedTable,
    TopicCover,
)
from luxrelay.node.core.rounds import abandoned_on_cancel
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.store import RelayStore
from luxrelay.node.store.durability import copies

INTERVAL_S: Final = 1.0
_REST_MS: Final = 600_000
"""The time between two calls of `copies.claim`, and between two saves of a relay without peers."""
_RECORDS: Final = attrgetter(
    "losses",
    "carried",
    "shared",
    "peer_shares",
    "unheard",
    "pauses",
    "terms",
    "peer_terms",
    "undelivered",
    "vouches_from_ms",
    "settled_ms",
    "headers_only",
)
"""The fields of `codec.encode_records`. Each is replaced only when it changes."""


def spans_by_source(
    resolved: ResolvedTime, draft: ResolvedTable, periods: Periods
) -> Iterator[tuple[MarkSource, list[LostSpan]]]:
    """Yield for each source the periods of the headers that it may have acknowledged."""
    spans = [
        (firms, LostSpan(topic, LossReason.PAYLOAD, oldest, newest + 1))
        for (topic, firms), (oldest, newest) in periods.items()
    ]
    saved = resolved.book.table.rows
    cluster = [row for x, row in saved.items() if not x.is_member and x != draft.own]
    # One key can publish at several firms, so a header in a lane of this firm may be a partner's.
    # It must be, if it has come after the rows of the whole cluster had passed its date.
    spans += [
        (None, x)
        for firms, x in spans
        if firms and "" in firms and all(x.since_ms < row.at(x.topics) for row in cluster)
    ]
    for source in draft.rows.keys() - {draft.own}:
        if source.is_member:
            # A partner can claim another member's message, so any member whose row has not passed
            # the date may be the author.
            row = saved.get(source, draft.rows[source])
            own = (
                x
                for firms, x in spans
                if firms is None
                or source.name in firms
                or (any(firms) and x.until_ms > row.at(x.topics))
            )
            yield source, [x for x in own if resolved.crosses(source.name, x.topics)]
        else:
            yield source, [x for firms, x in spans if firms is None or "" in firms]


class ResolvedKeeper:
    """Saves and publishes the relay's table of resolved times once a second.

    It runs on the event loop.
    """

    def __init__(
        self,
        resolved: ResolvedTime,
        store: RelayStore,
        ingest: Ingest,
        hosted: HostedNamespaces,
        replicas: Callable[[], int],
    ) -> None:
        self.time, self._book, self._store = resolved, resolved.book, store
        self._ingest = ingest
        folder = store._folder.path  # noqa: SLF001  no user needs it
        self.retirement = RetirementOrder(folder, resolved.exchange.is_believed_retired)
        self._payloads = LackingPayloads(
            store, ingest.wanted, self._counts, resolved.topic, time.monotonic
        )
        self.report = ResolvedReport(resolved, replicas)
        self._saved: ResolvedTable | None = None
        self._claimed_ms = 0
        self._searched = self._reopened = self._follows_others = False
        ingest.commits.subscribe(self._payloads.committed)
        ingest.commits.subscribe(self.report.committed)
        store.reopened.subscribe(self._note_reopening)
        hosted.changed.subscribe(self._note_following)

    def _note_reopening(self) -> None:
        self._reopened = True

    def _note_following(self, *_: object) -> None:
        self._follows_others = True

    def _counts(self, topic: NamespaceId, peer: bytes) -> bool:
        # A partner sends whole messages, and is answered that a payload was refused.
        link = self.time.links.get(peer)
        is_of_cluster = not link[0].is_member if link else bool(self.time.links)
        return is_of_cluster and topic not in self.time.headers_only

    async def keep(self) -> None:
        """Publish tables until cancelled."""
        while True:
            due = trio.current_time() + INTERVAL_S
            with suppress(StoreError):  # health reports the store, and the time stands still
                await self._advance()
            await trio.sleep_until(due)

    async def _advance(self) -> None:
        book, clock_ms = self._book, self.time.clock_ms
        if not self._searched and self.time.links:
            from_ms = min(row.floor_ms for row in book.table.rows.values())
            await abandoned_on_cancel(partial(self._payloads.search, from_ms, clock_ms()))
        self._searched = True
        if self._reopened:
            self._reopened, self._saved = False, None
            book.revert()
        if self._follows_others:
            self._follows_others = False
            book.carry(self.time.carried(), clock_ms())
        refuses = await self._follow_retirement()
        draft = self.time.draft()
        # A commit under way may have been validated by an earlier clock than the draft's, or be
        # stored and in no link's list yet.
        await self._ingest.under_way.wait()
        if refuses:  # no commit can follow, so the next table says that the relay is retired
            book.retire(clock_ms())
        table = book.seal(draft, await self._lacking(draft), self._payloads.ids())
        if not self._reopened:
            await self._save(table)
            self.time.publish(table)

    async def _follow_retirement(self) -> bool:
        """Look for the operator's order; return whether the relay refuses publishers for it."""
        await abandoned_on_cancel(self.retirement.look)
        if not self.retirement.is_ordered:
            self._book.resume(self._book.table.own, self.time.clock_ms())
        return self.retirement.is_ordered and RETIRED in self._ingest.fitness.current.troubles

    async def _lacking(self, draft: ResolvedTable) -> Holds:
        holds: dict[MarkSource, list[tuple[TopicCover, int]]] = {}
        if self._payloads:
            cluster = (peer for peer, (x, _) in self.time.links.items() if not x.is_member)
            is_linked = all(map(self.time.is_through, cluster))
            survey = partial(self._payloads.survey, draft.taken_ms, is_linked=is_linked)
            awaited, lost = await abandoned_on_cancel(survey)
            for source, spans in spans_by_source(self.time, draft, lost):
                self._book.lose(source, spans, draft.taken_ms)
            for source, spans in spans_by_source(self.time, draft, awaited):
                holds[source] = [(each.topics, each.since_ms) for each in spans]
        return holds

    async def _save(self, table: ResolvedTable) -> None:
        saved, values = self._saved, {}
        if saved is None or not all(map(is_, _RECORDS(saved), _RECORDS(table), strict=False)):
            values[RECORDS_KEY] = codec.encode_records(table)
        # The only row of a relay without peers follows from its clock, so its disk can rest.
        has_rested = abs(table.taken_ms - self._claimed_ms) >= _REST_MS
        if values or has_rested or len(table.rows) > 1:
            values[TIMES_KEY] = codec.encode_times(table)
            await abandoned_on_cancel(partial(self._store._deliveries.save, values))  # noqa: SLF001
            self._saved = table
            self.report.writes += 1
        if has_rested:  # only now, when the loss of a restored store is saved
            self._claimed_ms = table.taken_ms
            with suppress(OSError):  # health reports the disk
                await abandoned_on_cancel(partial(copies.claim, self._store._folder.path))  # noqa: SLF001
