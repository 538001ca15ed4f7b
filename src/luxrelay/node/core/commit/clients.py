"""`ClientIngest`: the way of what clients publish into `Ingest`, and on to the mesh.

`check` admits and validates a batch, `commit` stores a group of them, `prepare` issues the receipts
and signs the announcements, and `announce` sends those. The calls are synchronous and thread-safe.
Callers allow no cancellation between them, so what a cancelled request has committed is still
gossiped.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from luxrelay.bus import Code
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.model.publishing import PublishItem
from luxrelay.bus.verdict import Receipt, ignore, reject
from luxrelay.errors import GatewayError
from luxrelay.node.core.access.budgets import UserBudgets
from luxrelay.node.core.commit.audience import Announcer, Envelopes, OnlyCopyGuard
from luxrelay.node.core.commit.batch import Batch, Checked, Commit, Origin
from luxrelay.node.core.commit.payload_limit import PayloadLimit
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.commit.receipts import ReceiptIssuer
from luxrelay.node.core.commit.shared_lanes import ContestedLanes
from luxrelay.node.core.commit.startup import StartupBarrier
from luxrelay.node.core.fitness.assessment import RETRY_MS, Fitness
from luxrelay.node.core.fitness.rules import DISK_FULL, MEMORY_FULL
from luxrelay.node.core.log import field_log
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.hosted import HostedNamespaces

log = field_log(logging.getLogger("luxrelay.node.ingress"))

_NO_SIDECAR: Final = reject(
    Code.SIDECAR_INVALID,
    "the header refers to a TFHE sidecar that did not come with it: publish both together "
    "(LP-6411 §2.10)",
)

_CLIENT: Final = Origin.CLIENT.value

AdmissionRule = Callable[[Batch], Batch]
"""Returns a client's batch without the rows that it refuses; see `Batch.without`."""


class Publication(NamedTuple):
    """A commit of clients that is ready to be announced."""

    receipts: list[Receipt]
    """One for each input; they count only the linked peers yet."""
    envelopes: Envelopes | None = None
    """None if gossip has nobody to announce them to."""
    positions: Sequence[int] = ()
    """The index in the receipts of each stored row."""


class ClientIngest:
    """Admits, stores and passes on what clients publish; any thread may call it.

    Args:
        ingest: Validates and stores.
        barrier: Where batches wait for the relay's first catch-up.
        rules: Applied in order to what has passed the barrier, before it is validated.
        payloads: Refuses payloads that nobody would keep.
        budgets: Refuses what exceeds an end user's share of the store.
        receipts: Answers for each message.
        announcer: Passes stored messages on to gossip.
        names: Takes the names of topics that come with messages.
        hosted: If it is open to all namespaces, it starts to follow those that clients publish to.
        clock_ms: The wall clock, Unix milliseconds.
        only_copies: Warns and slows publishers whose messages no peer gets; None in a cluster.
        shared: Keeps order and turns among the processes of one key.

    """

    def __init__(
        self,
        ingest: Ingest,
        *,
        barrier: StartupBarrier,
        rules: Sequence[AdmissionRule],
        payloads: PayloadLimit,
        budgets: UserBudgets,
        receipts: ReceiptIssuer,
        announcer: Announcer,
        names: TopicDirectory,
        hosted: HostedNamespaces,
        clock_ms: Callable[[], int],
        only_copies: OnlyCopyGuard | None = None,
        shared: ContestedLanes | None = None,
    ) -> None:
        self._shared = shared
        self.only_copies = only_copies
        self._ingest = ingest
        self.barrier, self.under_way = barrier, ingest.under_way
        self._rules = rules
        self._payloads = payloads
        self._budgets = budgets
        self._announcer = announcer
        self._names = names
        self._hosted = hosted
        self._clock_ms = clock_ms
        self._receipts = receipts
        # What `Relay` asks about published messages, so that it needs only this object.
        self.receipts, self.receipt_cache = receipts.look_up, receipts.cache
        self.fitness, self.wanted, self.quotas = ingest.fitness, ingest.wanted, ingest.quotas
        self.policies, self.may_wait = ingest.validator.policies, ingest.validator.may_wait

    def publish(
        self,
        items: Sequence[PublishItem],
        *,
        trusted: bool = False,
        own: bool = False,
        user: str = "",
    ) -> list[Receipt]:
        """Take all four steps for a client, or for the relay's ``own`` messages."""
        batch = Batch.from_items(items, trusted=trusted, own=own, user=user)
        with self._names.giving({item.topic for item in items}, batch.parents):
            ticket = self.under_way.begin()
            try:
                commit = self.commit([self.check(batch)])
            finally:
                self.under_way.end(ticket)
            return self.announce(self.prepare(commit))

    def check(self, batch: Batch, *, hold: bool = True) -> Checked:
        """Admit and validate a batch; with ``hold`` it waits while the relay catches up."""
        fitness = self.fitness.current
        if fitness.refuses(Service.PUBLISH) and not _drains(batch, fitness):
            return Checked(_refused(batch, fitness), Origin.CLIENT, [], [])
        batch = self._with_sidecars(batch)
        if self.barrier.left_ms():
            early = self.barrier.hold() if hold else self.barrier.verdict()
            if not early.accepted:
                return Checked(batch, Origin.CLIENT, [early] * len(batch), [])
        for rule in self._rules:
            batch = rule(batch)
        checked = self._ingest.check(batch, Origin.CLIENT)
        checked.verdicts = self._payloads.check(batch, checked.verdicts)
        if self._shared is not None:
            self._shared.check(checked)
        if batch.user:  # last, so that only valid and new messages count
            self._budgets.reserve(checked)
        return checked

    def refuse(self, batch: Batch, fitness: Fitness) -> list[Receipt]:
        """Return the receipts of a relay that refuses to publish; it does not touch the store."""
        return self.prepare(Commit(_refused(batch, fitness), Origin.CLIENT, [])).receipts

    def commit(self, parts: Sequence[Checked]) -> Commit:
        """Do as `Ingest.commit` does; the commit then goes to `prepare`."""
        try:
            commit = self._ingest.commit(parts)
        finally:
            for each in parts:
                if each.batch.user:
                    self._budgets.settle(each)
        if self._shared is not None:
            self._shared.committed(parts, commit)
        if self._hosted.everything:
            self._follow(commit, parts)
        return commit

    def prepare(self, commit: Commit) -> Publication:
        """Issue the receipts of a commit of clients, and sign its announcements."""
        verdicts = commit.batch.in_input_order(commit.verdicts)
        self._ingest.counts.add_all(_CLIENT, verdicts)
        audience = self._announcer.audience
        # The receipts are cached from here on: a peer may echo a message before `announce` returns.
        receipts = self._receipts.issue(commit, audience.linked)
        if self.only_copies is not None:
            _add_warnings(self.only_copies, commit, receipts)
        if not audience.is_there():
            return Publication(receipts)
        positions = [position for position, verdict in enumerate(verdicts) if verdict.accepted]
        envelopes = self._announcer.sign(commit.stored, self._clock_ms())
        return Publication(receipts, envelopes, positions)

    def announce(self, publication: Publication) -> list[Receipt]:
        """Send the announcements, and return the final receipts; it does not read the store.

        Raises:
            trio.WouldBlock: it was called on the loop while gossip has to wait; nothing was sent.

        """
        receipts = publication.receipts
        if publication.envelopes is None:
            return receipts
        for row, peers in self._announcer.send(publication.envelopes).items():
            at = publication.positions[row]
            sent = replace(receipts[at], peers_sent=receipts[at].peers_sent + peers)
            receipts[at] = self.receipt_cache.note(sent)
        return receipts

    def _with_sidecars(self, batch: Batch) -> Batch:
        """Refuse a header whose sidecar is neither sent nor stored: no peer would have it."""
        lacking = {
            row: _NO_SIDECAR
            for row, header in enumerate(batch.headers)
            if header.tfhe_sidecar is not None
            and batch.sidecars[row] is None
            and not (
                batch.borrows_sidecars and self._ingest.has_sidecar(header.tfhe_sidecar.commitment)
            )
        }
        return batch.without(lacking) if lacking else batch

    def _follow(self, commit: Commit, parts: Sequence[Checked]) -> None:
        trusted = {x for each in parts if each.batch.trusted for x in each.batch.parents}
        for parent in dict.fromkeys(commit.stored.parents):
            try:
                self._hosted.demanded(parent, trusted=parent in trusted)
            except GatewayError as error:  # what is stored is announced anyway
                log(logging.WARNING, "a namespace is not followed", error=str(error))


def _add_warnings(guard: OnlyCopyGuard, commit: Commit, receipts: list[Receipt]) -> None:
    """Give accepted receipts a reason, which clients log."""
    warnings = {topic: guard.warning(topic) for topic in set(commit.stored.parents)}
    if any(warnings.values()):
        for at, row in enumerate(commit.batch.inputs()):
            if isinstance(row, int) and commit.verdicts[row].accepted:
                reason = receipts[at].reason or warnings[commit.batch.parents[row]]
                receipts[at] = replace(receipts[at], reason=reason)


def _drains(batch: Batch, fitness: Fitness) -> bool:
    """Return whether a batch is a full relay's own: a job ends as a dead letter."""
    return batch.own and fitness.impaired[Service.PUBLISH].trouble in {DISK_FULL, MEMORY_FULL}


def _refused(batch: Batch, fitness: Fitness) -> Batch:
    """Return a batch without rows, so that not even a duplicate is called stored.

    Clients take this verdict for "nothing was stored; try the next relay". After a bare error
    they would have to assume that the messages may be here.
    """
    verdict = ignore(Code.CATCHING_UP, fitness.refusal(Service.PUBLISH).what, RETRY_MS)
    return batch.without(dict.fromkeys(range(len(batch)), verdict))
