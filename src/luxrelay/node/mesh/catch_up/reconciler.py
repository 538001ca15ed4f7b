"""`Reconciler`: compares contents with other relays, and fetches what their heads do not show.

Source: LP-6421 §2.2, §2.3; decisions J7, P25.
"""

import logging
import random
from collections import OrderedDict
from collections.abc import Callable, Container, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.errors import LuxRelayError, SyncProtocolError
from luxrelay.node.core.log import field_log
from luxrelay.node.mesh.catch_up.context import CatchUpContext, log_name
from luxrelay.node.mesh.catch_up.linked_peers import LATE_MS
from luxrelay.node.sync.reconcile_driver import (
    ContentPart,
    ContentTurns,
    ReconcilePlan,
    ReconcileReport,
    fetch_missing,
    reconcile_with,
)
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.report import (
    PeerReport,
)
from luxrelay.sync.transfer import LinkWindow

log = field_log(logging.getLogger("luxrelay.node.catch_up"))

WINDOWS_MAX: Final = 256
"""Peers whose transfer rates are remembered; the least recently compared is forgotten."""
RECONCILE_TRIES: Final = 3
"""Peers tried for one comparison: some are away, or do not know the stream."""
RECONCILE_SOONER: Final = 16
"""After a comparison that brought messages, more may be missing: the pause is divided by this."""
RECONCILE_RESTS: Final = 4
"""The pause is at least this many times its duration, or a peer could keep it running."""
LINKED_SETTLE_MS: Final = LATE_MS + 5_000
"""Younger messages are left to a peer's link, or they would cross a slow one twice. While the link
brings older ones, nothing is compared."""
_ALONE_MS: Final = 5_000
"""A repair waits this long for a round that would bring the same messages."""


class Reconciler:
    """Compares the store with other relays, and fetches what it lacks; its methods block.

    Args:
        context: The relay's context for catching up.
        plan: The window that is compared.
        turns: Chooses the contents of each comparison.
        compared: Called with the peer of a finished comparison, and whether all missing messages
            were fetched.
    """

    def __init__(
        self,
        context: CatchUpContext,
        plan: ReconcilePlan,
        turns: ContentTurns,
        compared: Callable[[str, bool], None],
    ) -> None:
        self._store, self._sink = context.store, context.sink
        self._peers, self._state = context.peers, context.state
        self._parents, self._stopping = context.parents, context.stopping
        self._clock_ms, self._steady_ms = context.clock_ms, context.steady_ms
        self._linked = context.linked
        self._first_plan = plan
        self._turns = turns
        self.compared = compared
        self._rng = random.Random()  # noqa: S311 - which peer is compared with is no secret
        self._windows: OrderedDict[str, LinkWindow] = OrderedDict()
        self._sooner, self._compared_ms = 1, 0
        self._began_ms: int | None = None

    @property
    def _plan(self) -> ReconcilePlan:
        """The plan for comparing, with a window that covers today's longest time to live."""
        plan = self._first_plan
        return replace(plan, ttl_ms=max(plan.ttl_ms, *self._store.config.ttls_ms()))

    def reconcile(self, others: Sequence[RelaySyncClient] = ()) -> None:
        """Compare the window with a random peer, and fetch what its heads would not have revealed.

        It is skipped while a catch-up is fetching, or messages would cross the link twice.

        Args:
            others: Peers that are reached over streams, beside the configured ones.

        """
        if self._state.is_advancing() or self._linked.links.is_bringing():
            log(logging.DEBUG, "not compared: a catch-up is under way")
            return
        candidates = [*self._peers.clients(), *others]
        self._rng.shuffle(candidates)
        began_ms, stored = self._steady_ms(), self._stored()
        self._began_ms = began_ms
        try:
            for client in candidates[:RECONCILE_TRIES]:
                if self._stopping.is_set() or self._reconciled_with(client):
                    break
        finally:
            self._began_ms = None
        brought = self._stored() > stored and not self._peers.addresses
        self._sooner = RECONCILE_SOONER if brought else max(1, self._sooner // 2)
        self._compared_ms = self._steady_ms() - began_ms

    def has_just_begun(self) -> bool:
        """Return whether `reconcile` is running, and not for so long that a peer may stall it."""
        began_ms = self._began_ms
        return began_ms is not None and self._steady_ms() - began_ms < _ALONE_MS

    def _stored(self) -> int:
        with self._state.counting() as totals:
            return totals.reconcile_stored

    def pause_s(self, usual_s: float) -> float:
        """Return the seconds until the next comparison, at most ``usual_s``.

        Without sync peers nothing else repairs what gossip left out, and one peer may have had only
        a part; so the pause is short after one that brought messages, and doubles with each that
        did not.
        """
        return min(usual_s, max(usual_s / self._sooner, RECONCILE_RESTS * self._compared_ms / 1000))

    def _reconciled_with(self, client: RelaySyncClient) -> bool:
        """Compare with one peer; False when it cannot be had."""
        whole = True
        for parent in self._turns.begin(self._parents()):
            if self._stopping.is_set():
                return True
            report = self._compare(client, parent, self._turns.take(parent))
            if report is None:
                return False
            self._turns.went(parent, report)
            whole &= not report.cut
        self.compared(client.address, whole)
        return True

    def compare(
        self, client: RelaySyncClient, parent: NamespaceId | None, from_ms: int
    ) -> ReconcileReport | None:
        """Compare one part of a namespace, from a timestamp on; None if that fails."""
        if self._stopping.is_set():
            return None
        return self._compare(client, parent, ContentPart(from_ms, self._turns.ids_max))

    def _compare(
        self, client: RelaySyncClient, parent: NamespaceId | None, part: ContentPart
    ) -> ReconcileReport | None:
        linked = self._linked.has_compared(client.address)
        return self._run(
            client,
            parent,
            partial(
                reconcile_with,
                now_ms=self._clock_ms(),
                plan=replace(self._plan, settle_ms=LINKED_SETTLE_MS) if linked else self._plan,
                losers=self._sink.losers,
                part=part,
                settled_only=linked,
            ),
        )

    def fetch_missing(
        self,
        client: RelaySyncClient,
        parent: NamespaceId | None,
        *,
        among: Container[NamespaceId | None] | None = None,
        contents_from_ms: int | None = None,
    ) -> ReconcileReport | None:
        """Fetch the sequences that a peer has and gossip does not bring; None if that fails."""
        contents = None
        if contents_from_ms is not None:
            part = ContentPart(contents_from_ms, self._turns.ids_max)
            contents = self._clock_ms(), self._sink.losers, part
        fetch = partial(fetch_missing, among=among, plan=self._plan, contents=contents)
        return self._run(client, parent, partial(fetch, sleep=self._stopping.wait))

    def _run(
        self,
        client: RelaySyncClient,
        parent: NamespaceId | None,
        compare: Callable[..., ReconcileReport],
    ) -> ReconcileReport | None:
        try:
            report = compare(
                client,
                self._store,
                self._sink,
                parent=parent,
                window=self._window_of(client.address),
                postponed=self._sink.postponed(self._clock_ms()).get(client.address),
            )
        except LuxRelayError as error:
            with self._state.counting() as totals:
                totals.failures += 1
            log(logging.DEBUG, "cannot reconcile", peer=client.address, error=str(error))
            if isinstance(error, SyncProtocolError):
                self._peers.blame(PeerReport(peer=client.address, unusable=1))
            return None
        self._note_reconciled(parent, report)
        return report

    def _window_of(self, peer: str) -> LinkWindow:
        """Return what is known of the link to a peer that is compared with.

        A sync peer has another for it than for its pages: both come by turns, in two threads.
        """
        window = self._windows.pop(peer, None) or LinkWindow()
        self._windows[peer] = window
        if len(self._windows) > WINDOWS_MAX:
            self._windows.popitem(last=False)
        return window

    def _note_reconciled(self, parent: NamespaceId | None, report: ReconcileReport) -> None:
        with self._state.counting() as totals:
            totals.reconciliations += 1
            totals.reconcile_ids += report.compared
            totals.reconcile_passes += not report.next_ms
            totals.reconcile_unnamed += report.unnamed
            totals.reconcile_rounds += report.rounds
            totals.reconcile_bytes += report.bytes_sent + report.bytes_received
            totals.reconcile_stored += report.stored
            totals.rejected += report.rejected
        self._peers.blame(
            PeerReport(peer=report.peer, rejected=report.rejected, withheld=report.withheld)
        )
        if report.stored or report.rejected or report.withheld:
            log(
                logging.INFO,
                "reconciled",
                namespace=log_name(parent),
                peer=report.peer,
                stored=report.stored,
                rejected=report.rejected,
                withheld=report.withheld,
                bytes=report.bytes_sent + report.bytes_received,
            )
