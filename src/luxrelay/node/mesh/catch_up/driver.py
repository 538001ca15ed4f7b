"""Fetches missed messages from the configured relays: at the start, and periodically after it.

Runs in a worker thread; what arrives goes through `Ingest` like any other message. After
the sequences come the blobs that stored headers still lack. Peers with a link are left out
(`linked_peers.py`), and nothing is fetched while a link brings missed messages.

Source: LP-6421 §2.2, §2.3; decisions J7, P24, P25, P26, P39.
"""

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from luxrelay.base.observers import Observers
from luxrelay.bus import NamespaceId
from luxrelay.errors import LuxRelayError
from luxrelay.gossip.announcements import INLINE_BLOB_MAX
from luxrelay.node.core.commit.startup import StartupBarrier
from luxrelay.node.core.log import field_log
from luxrelay.node.mesh.catch_up.behind import ReplicationLag
from luxrelay.node.mesh.catch_up.blobs import BlobCatchUp
from luxrelay.node.mesh.catch_up.context import CatchUpContext, heads_max_of, log_name
from luxrelay.node.sync.catchup_driver import run_catchup
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.params import CatchUpConfig
from luxrelay.sync.postponed import (
    Spans,
)
from luxrelay.sync.report import (
    CatchUpProgress,
    CatchUpReport,
    ClaimedTail,
)
from luxrelay.sync.transfer import LinkWindow

log = field_log(logging.getLogger("luxrelay.node.catch_up"))

PAUSE_FIRST_S: Final = 0.25
"""The pause between two attempts at the start; it is short because publishers wait meanwhile."""
ENDS_PAUSE_MS: Final = 60_000
"""The pause between two reports of the lane ends that only peers have, so subscribers are not
flooded."""
SPARED_TURNS: Final = 6
"""A sync peer with a slow link is asked in one of this many catch-ups, to spare that link."""
BESIDE_BLOBS: Final = CatchUpConfig(few_blob_bytes=INLINE_BLOB_MAX)
"""The newest blobs would come twice: in a page, and after their header."""


class _Either(NamedTuple):
    """Cancels a catch-up for either of two reasons."""

    one: Callable[[], bool]
    other: Callable[[], bool]

    def is_set(self) -> bool:
        return self.one() or self.other()


def _served(report: CatchUpReport) -> set[str]:
    return {each.peer for each in report.peers if not each.given_up}


class CatchUpLoop:
    """One round of catching up, for every namespace this node carries.

    Args:
        context: The relay's context for catching up.
        barrier: Opened by the first round in which a peer has answered.
        blobs: Fetches what the messages have come without.
        exchange_policies: Exchanges policy versions with these peers; returns whether ours have
            changed.
        lacking: Called with the ends of lanes that only peers have.

    """

    def __init__(
        self,
        context: CatchUpContext,
        barrier: StartupBarrier,
        blobs: BlobCatchUp,
        *,
        exchange_policies: Callable[[Sequence[RelaySyncClient]], bool],
        lacking: Callable[[Sequence[ClaimedTail]], None],
    ) -> None:
        self._store, self._sink = context.store, context.sink
        self._peers, self._state = context.peers, context.state
        self._parents, self._stopping = context.parents, context.stopping
        self._clock_ms, self._steady_ms = context.clock_ms, context.steady_ms
        self._linked = context.linked
        self.barrier = barrier
        self._blobs = blobs
        self._exchange_policies = exchange_policies
        self._lacking = lacking
        self.behind = ReplicationLag(context.parents, context.steady_ms)
        """Says when catching up does not keep up."""
        self.ended: Observers[dict[NamespaceId | None, CatchUpReport]] = Observers()
        """Notified after each catch-up of the reports of the namespaces that it finished."""
        self._heads_max = heads_max_of(context.store)
        self._windows = {peer: LinkWindow() for peer in context.peers.addresses}
        self._ends: dict[NamespaceId | None, tuple[ClaimedTail, ...]] = {}
        self._ends_due_ms: dict[NamespaceId | None, int] = {}

    def once(self) -> None:
        """Bring every namespace level with the peers, as far as they can be reached."""
        clients = self._peers.clients()  # opens them for this round
        due = {each.address for each in self._linked.due(clients, complete=self._state.complete)}
        if due and not self._linked.links.is_bringing():
            self._round(due)
        else:
            self.ended.notify({})

    def _round(self, due: set[str]) -> None:
        self._state.begin()
        complete = answered = True
        away = set(self._peers.away)
        self._exchange_policies([x for x in self._best_first(due) if x.address not in away])
        postponed = self._sink.postponed(self._clock_ms())
        reports: dict[NamespaceId | None, CatchUpReport] = {}
        for parent in self._parents():
            if self._stopping.is_set():
                return
            try:
                report = self._run(parent, postponed, due)
            except LuxRelayError as error:
                log(logging.ERROR, "catch-up failed", namespace=log_name(parent), error=str(error))
                complete = answered = False
                continue
            if report is None:
                return
            if len(due) < len(self._peers.addresses) and all(x.given_up for x in report.peers):
                self._peers.note(report)  # the links of the others keep this relay level
                self._state.note_progress(None)
                self.ended.notify({})
                return
            complete &= report.complete
            answered &= not (report.cancelled or all(peer.given_up for peer in report.peers))
            self._note(parent, report)
            if not report.cancelled:
                reports[parent] = report
        self._ends_due_ms = {each: self._ends_due_ms.get(each, 0) for each in self._parents()}
        self._ends = {each: self._ends.get(each, ()) for each in self._parents()}
        self._lacking([end for ends in self._ends.values() for end in ends])
        returned = [x for x in self._peers.open_clients() if x.address in away - self._peers.away]
        if self._exchange_policies(returned):
            complete = answered = False  # a returned peer's messages came before their policy
            reports.clear()
        if answered:
            self.barrier.open()
            if complete or not any(each.stored for each in reports.values()):
                self._linked.listed(due.intersection(*map(_served, reports.values())))
        self._state.note_messages_fetched()
        self._blobs.fetch_due()
        self._state.end(complete=complete)
        self.ended.notify(reports)

    def pause_s(self) -> float:
        """Return the seconds until the next round."""
        return self._state.pause_s(PAUSE_FIRST_S if self.barrier.left_ms() else math.inf)

    def _run(
        self, parent: NamespaceId | None, postponed: Mapping[str, Spans], due: set[str]
    ) -> CatchUpReport | None:
        """Catch one parent up; None if it stopped because gossip is bringing the same messages."""
        # After a complete one only the newest lack, whose headers gossip is about to bring.
        beside_blobs = self._state.complete or self._blobs.under_way()
        config = BESIDE_BLOBS if beside_blobs else CatchUpConfig()
        config = replace(config, heads_max=self._heads_max, lanes_max=self._heads_max)

        def progressed(progress: CatchUpProgress) -> None:
            self._state.note_progress(progress)
            self.behind.progressed(parent, progress)

        self.behind.began()
        with self._state.running():
            report = run_catchup(
                self._best_first(due),
                self._sink,
                self._state.handover.listing(config),
                parent=parent,
                windows=self._windows,
                postponed=postponed,
                cancelled=_Either(self._stopping.is_set, self._linked.links.is_bringing),
                gives_way=self._state.handover.gives_way,
                on_progress=progressed,
                own_head=partial(self._sink.own_head, now_ms=self._clock_ms()),
            )
        if self._state.handover.pause_ms is None:
            return report
        self._state.note_progress(None)
        with self._state.counting() as totals:
            totals.gave_way += 1
        return None

    def _best_first(self, due: set[str]) -> list[RelaySyncClient]:
        # Each listing costs a full link messages; while nothing is missing it can wait.
        with self._state.counting() as totals:
            spare_slow = self._state.complete and totals.runs % SPARED_TURNS != 0
        return self._peers.best_first(due, spare_slow=spare_slow)

    def _note(self, parent: NamespaceId | None, report: CatchUpReport) -> None:
        self._peers.note(report)
        self.behind.ended(parent, report)
        self._note_ends(parent, report)
        self._state.note_report(parent, report)
        if report.stored or report.rejected:
            log(
                logging.INFO,
                "caught up",
                namespace=log_name(parent),
                stored=report.stored,
                rejected=report.rejected,
                skipped=len(report.skipped),
                complete=report.complete,
                seconds=round(report.seconds, 3),
            )

    def _note_ends(self, parent: NamespaceId | None, report: CatchUpReport) -> None:
        """Keep what lanes lack at their ends, and say once what is new of it."""
        if report.cancelled or not any(peer.heads for peer in report.peers):
            return  # what peers have named stays lacking while they are away
        # Gossip may have brought them since the catch-up read our heads.
        ends = tuple(e for e in report.ends if e.last > self._store.head(e.namespace_id).latest_seq)
        new = set(ends).difference(self._ends.get(parent, ()))
        if new and self._steady_ms() < self._ends_due_ms.get(parent, 0):
            return  # a peer may invent lanes without end; what is true is named again
        self._ends[parent] = ends
        if new:
            self._ends_due_ms[parent] = self._steady_ms() + ENDS_PAUSE_MS
            log(
                logging.WARNING,
                "peers name last messages of lanes that this node lacks",
                namespace=log_name(parent),
                lanes=len(new),
                messages=sum(end.last - end.first + 1 for end in new),
                lanes_unlisted=report.ends_unlisted,
            )
