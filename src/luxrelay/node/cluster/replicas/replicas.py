"""Collects storage receipts for what a client publishes.

A request that names no ``replicas`` gets the relay's default, which is two in a cluster. Its client
sees only the usual receipts, or an error without them.

The batch is published as any other, with a `ReceiptRequest`. This relay signs for the commit's
receipt requests in the thread that synced it, and each linked peer in its answer to the commit's
frame. So the usual request has no task and asks nobody.

What that leaves open is asked for, again and again, until each stored message has enough signatures
or the time is over: a message that was stored before, a fetched payload, a peer without a link. The
client verifies the receipts itself; they are verified here too, so that a lying peer cannot end the
wait. Nothing is remembered between requests.
"""

import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import count
from typing import Final, Literal

import trio

from luxrelay.base.metrics import counter
from luxrelay.base.observers import Observers
from luxrelay.base.pause import doubled
from luxrelay.bus import NamespaceId
from luxrelay.bus.proofs.storage_receipt import (
    MESSAGES_MAX,
    NONCE_BYTES,
    ReplicaRequest,
    ReplicatedAnswer,
    StorageReceipt,
    copies_text,
    peer_key,
)
from luxrelay.errors import GatewayError, NetError
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.node.cluster.replicas.links import StorageLinks
from luxrelay.node.cluster.replicas.storage_signer import StorageSigner
from luxrelay.node.cluster.replicas.wire import Copy, Holding, copies
from luxrelay.node.core.commit.batch import Batch, Commit
from luxrelay.node.core.commit.receipt_requests import SEED_BYTES, ReceiptRequest, ReceiptRequests
from luxrelay.node.core.commit.request import CommitOutcome, PublishRequest
from luxrelay.node.net.guarded import Faults
from luxrelay.sync.messages import PublishReceipt, WireMessage

WantedReplicas = ReplicaRequest | Literal[1] | None
"""What a publisher asks for: storage receipts, this relay's disk alone, or the relay's default."""

CLUSTER_REPLICAS: Final = 2
"""The default of a cluster: any one disk may be lost, and any one relay of three may be away."""
DEFAULT_WAIT_MS: Final = 2_000
"""How long a request waits for the default replicas; its client may then try the next relay."""
REQUESTS_MAX: Final = 1024
"""Requests that wait for replicas; one caller has half of them at most."""
USER_REQUESTS_MAX: Final = 32
"""Most concurrent requests of one end user, or of one address without a token."""
_PATIENCE_S: Final = 0.5
"""How long a request relies on links that could give it enough copies, before it asks others."""
_SWEEP_S: Final = 0.05
"""One timer serves all requests, and a timeout is late by this at most."""
_IDLE_SWEEPS: Final = 20
_PAUSE_S: Final = 0.1
"""Least time between two questions to one peer about one request; it doubles with each."""
_PAUSE_MAX_S: Final = 1.0
_LACKS: Final = "does not carry the topic (`luxrelay topic create` adds it at every relay)"
_COPIES_MAX: Final = 8
"""Times that a peer gets one message, which it drops while it waits for its provider or a policy.

The pauses between them outlast a provider's default timeout.
"""
_FAULTS: Final = Faults(logger=logging.getLogger("luxrelay.node.gateway"))


@dataclass(slots=True, kw_only=True)
class ReplicaCounters:
    """The outcomes of requests for replicas."""

    replicated: int = counter(
        "luxrelay_replica_requests",
        "Publish requests that asked for replicas, by outcome.",
        series=("outcome", "replicated"),
    )
    timed_out: int = counter("luxrelay_replica_requests", series=("outcome", "timeout"))
    asked: int = counter(
        "luxrelay_replica_questions",
        "Questions to peers for a storage receipt that no link has brought.",
    )


class _Collection:
    """The `ReplicaWait` of one request: its stored messages, and the receipts for them so far."""

    def __init__(
        self,
        collector: ReplicaCollector,
        request: ReplicaRequest,
        receipt_request: ReceiptRequest,
        places: Sequence[Hashable],
        *,
        is_default: bool,
    ) -> None:
        self.is_default = is_default
        """Its client has not asked for storage receipts, and gets none."""
        self._collector, self.request, self.receipt_request, self.places = (
            collector,
            request,
            receipt_request,
            places,
        )
        self.submitted: PublishRequest | None = None
        """The request, once it is stored."""
        self.batch = Batch()
        """The stored messages, once the request is committed."""
        self.published: Sequence[PublishReceipt] = ()
        self.positions: list[int] | None = None
        """Where each stored message is in the request; None if all are stored."""
        self.stored_at = math.inf
        self.troubles: dict[str, str] = {}
        self.asking: dict[str, trio.CancelScope] = {}
        self.exhausted: set[str] = set()
        """The relays that it is pointless to ask again."""
        self.unheard = 0
        """Tasks whose first result a timeout must report."""

    def receipt_for(self, batch: Batch) -> None:
        """See `ReplicaWait`."""
        if batch.input_count > MESSAGES_MAX:
            what = f"more than {MESSAGES_MAX} messages with replicas"
            raise GatewayError(what, where="messages", code="gateway.size")
        self.batch, self.receipt_request.ids = batch, [each.content_id for each in batch.headers]
        if batch and not batch.malformed:
            batch.receipt_requests = [self.receipt_request]

    def collect(self, request: PublishRequest, receipts: Sequence[PublishReceipt]) -> None:
        """Wait for the copies of those messages that the receipts report as stored."""
        self.submitted, self.published, self.stored_at = request, receipts, trio.current_time()
        if not all([each.stored for each in receipts]):  # noqa: C419  a generator costs more
            inputs = enumerate(self.batch.inputs())
            rows = {at: row for at, row in inputs if isinstance(row, int) and receipts[at].stored}
            self.positions, self.batch = list(rows), self.batch.select(list(rows.values()))
            self.receipt_request.ids = [each.content_id for each in self.batch.headers]
            self.receipt_request.receipts.clear()
            self.receipt_request.awaited.clear()
        self._collector.watch(self)

    def close(self) -> None:
        """See `ReplicaWait`."""
        self.receipt_request.over = True
        for scope in self.asking.values():
            scope.cancel()
        self._collector.forget(self)

    def whole(self) -> list[str]:
        """Return the relays that have signed for every message."""
        size = len(self.receipt_request.ids)
        return [
            relay for relay, x in self.receipt_request.receipts.items() if len(x.messages) == size
        ]

    def copies(self) -> int:
        """Return the number of copies of the message that has the fewest."""
        receipts = self.receipt_request.receipts
        if len(self.whole()) == len(receipts):
            return len(receipts)
        counts = Counter(at for each in receipts.values() for at in each.messages)
        return min(counts.values()) if len(counts) == len(self.receipt_request.ids) else 0

    def copies_of(self, wanted: Iterable[int]) -> Iterator[Copy]:
        """Return the frames that bring a peer some of the stored messages."""
        batch = self.batch

        def message(row: int) -> WireMessage:
            blob, sidecar = batch.blobs[row] or b"", batch.sidecars[row] or b""
            return WireMessage(header=batch.headers[row].encode(), blob=blob, sidecar=sidecar)

        return copies((batch.parents[row], message(row)) for row in wanted)

    def answer(self, relays: Sequence[str]) -> ReplicatedAnswer:
        """Return the receipts with the positions that their messages have in the request."""
        receipts, fewest = list(self.receipt_request.receipts.values()), self.copies()
        if (positions := self.positions) is not None:
            receipts = [
                replace(each, messages=tuple([positions[at] for at in each.messages]))
                for each in receipts
            ]
        short = self.receipt_request.ids and fewest < self.request.replicas
        return ReplicatedAnswer(
            receipts=self.published,
            storage_receipts=receipts,
            relays=relays,
            shortfall=self._shortfall() if short else "",
            copies=fewest,
        )

    def _shortfall(self) -> str:
        lacking = [each for each in self.receipt_request.counted if each not in self.whole()]
        return "; ".join(f"{x} {self._trouble_of(x)}" for x in lacking)

    def _trouble_of(self, relay: str) -> str:
        if self._collector.lacks_any(relay, set(self.batch.parents)):
            return _LACKS
        return self.troubles.get(relay, "has not answered")


class ReplicaCollector:
    """Publishes with replicas, for every transport; on the loop, but for `written` and `committed`.

    Args:
        signer: Signs this relay's own receipts.
        links: Asks peers for theirs.
        relays: This relay's peer id, then those that its configuration names.
        random: Returns so many unpredictable bytes.
        may_have: Whether a peer may learn anything of a topic; None if all may.
        holds_back: Whether a peer must get no copies for now.
        default: The replicas of a request that names none; None for those of a cluster.

    """

    def __init__(
        self,
        signer: StorageSigner,
        links: StorageLinks,
        relays: Sequence[str],
        random: Callable[[int], bytes],
        may_have: Callable[[bytes, NamespaceId], bool] | None = None,
        *,
        holds_back: Callable[[bytes], bool] = lambda _: False,
        lacks: Callable[[bytes, NamespaceId], bool] = lambda _peer, _topic: False,
        default: int | None = 1,
    ) -> None:
        self._may_have, self._holds_back = may_have, holds_back
        self._lacks = lacks
        self.counters = ReplicaCounters()
        self.signer = signer
        self.links = links
        self._default = default
        self._named = tuple(dict.fromkeys(relays))
        self._light: set[str] = set()
        self.relays = self._named
        """The relays whose receipts count, unless a request lists its own."""
        self.writes: Observers[Commit, ReceiptRequests] = Observers()
        """Notified of a commit that the cluster's peers may store while this relay syncs it."""
        self.commits: Observers[Commit, ReceiptRequests | None] = Observers()
        """Notified of each commit with its receipt requests, in the thread that wrote it."""
        self._random = random
        self._places: Counter[Hashable] = Counter()
        self._waiting: dict[ReceiptRequest, _Collection] = {}
        """The requests that are stored, the oldest first."""
        self._sweeping = False

    def lacks_any(self, relay: str, topics: Iterable[NamespaceId]) -> bool:
        """Return whether a relay is known not to carry one of some topics."""
        return any(self._lacks(peer_id_of(peer_key(relay)), each) for each in topics)

    @property
    def default_replicas(self) -> int:
        """The number of disks that a receipt means if its publisher has named none."""
        return self._default or min(CLUSTER_REPLICAS, len(self.relays))

    def note_role(self, relay: str, *, is_light: bool) -> None:
        """Leave out a named peer while it is a light node, which keeps messages for minutes."""
        if relay in self._named[1:]:
            (self._light.add if is_light else self._light.discard)(relay)
            self.relays = tuple(each for each in self._named if each not in self._light)

    def written(self, commit: Commit) -> None:
        """Have the links send a commit before its sync, so that the disks work together."""
        batch = commit.batch
        batch.sent_ahead = ReceiptRequests(batch.receipt_requests, self._random(SEED_BYTES))
        self.writes.notify(commit, batch.sent_ahead)

    def committed(self, commit: Commit) -> None:
        """Have the links send a commit, and sign for its receipt requests; any thread."""
        receipt_requests = commit.batch.sent_ahead
        if receipt_requests is None and commit.batch.receipt_requests:
            stored = {each.content_id for each in commit.stored.headers}
            if new := [
                each for each in commit.batch.receipt_requests if stored.issuperset(each.ids)
            ]:
                receipt_requests = ReceiptRequests(new, self._random(SEED_BYTES))
        self.commits.notify(commit, receipt_requests)
        if receipt_requests is not None:
            receipt_requests.add(
                self.relays[0], self.signer.sign_receipts(receipt_requests.statements)
            )

    def open(
        self, wanted: WantedReplicas, caller: Hashable, *, user: bytes = b""
    ) -> _Collection | None:
        """Return the wait for a request's replicas, which counts against limits until its `close`.

        None if this relay's disk is enough. If ``caller`` stands for many untrusted ones, ``user``
        says which of them this is.

        Raises:
            GatewayError: this relay names too few peers, or too many requests wait.

        """
        request = self._default_request() if wanted is None else wanted
        if not isinstance(request, ReplicaRequest):
            return None
        counted = tuple(dict.fromkeys(request.relays)) if request.relays else self.relays
        if len(counted) < request.replicas:
            raise GatewayError(
                f"{request.replicas} replicas were asked for, but this relay names only "
                f"{len(counted)}, itself included",
                where="replicas",
                hint="add relays to its gossip.peers, or give the peer ids that you trust",
            )
        limits: dict[Hashable, int] = {None: REQUESTS_MAX, caller: REQUESTS_MAX // 2}
        if user:
            limits[caller, user] = USER_REQUESTS_MAX
        for place, most in limits.items():
            if self._places[place] >= most:
                what = "too many requests wait for replicas"
                raise GatewayError(what, where="replicas", code="gateway.busy")
        for place in limits:
            self._places[place] += 1
        receipt_request = ReceiptRequest(request.nonce, request.proof, counted, self._on_changed)
        receipt_request.lacking = request.replicas - (self.relays[0] in counted)
        return _Collection(self, request, receipt_request, list(limits), is_default=wanted is None)

    def _default_request(self) -> ReplicaRequest | None:
        if (replicas := self.default_replicas) == 1:
            return None
        # With proofs, all requests of a commit share one signature of each relay.
        nonce = self._random(NONCE_BYTES)
        return ReplicaRequest(
            replicas=replicas, nonce=nonce, timeout_ms=DEFAULT_WAIT_MS, proof=True
        )

    def forget(self, collection: _Collection) -> None:
        """Stop counting a wait that has ended."""
        self._waiting.pop(collection.receipt_request, None)
        for place in collection.places:
            self._places[place] -= 1
            if not self._places[place]:
                del self._places[place]

    def watch(self, collection: _Collection) -> None:
        """Answer a stored request when enough relays have signed, or its time is over."""
        self._waiting[collection.receipt_request] = collection
        self._advance(collection)
        if self._waiting and not self._sweeping:
            self._sweeping = True
            trio.lowlevel.spawn_system_task(self._sweep)

    def _on_changed(self, receipt_request: ReceiptRequest) -> None:
        if (collection := self._waiting.get(receipt_request)) is not None:
            self._advance(collection)

    def _advance(self, collection: _Collection, *, patient: bool = True) -> None:
        """Answer a request that has its copies, or ask those from which none is on its way."""
        receipt_request, wanted = collection.receipt_request, collection.request.replicas
        if not receipt_request.ids or (
            len(receipt_request.receipts) >= wanted and collection.copies() >= wanted
        ):
            self._finish(collection)
            return
        settled = {*collection.whole(), *receipt_request.awaited}
        if patient and len(settled) >= wanted:
            return
        for relay in receipt_request.counted:
            if relay not in settled and relay not in collection.asking:
                collection.asking[relay] = trio.CancelScope()
                collection.unheard += 1
                work = self._sign if relay == self.relays[0] else self._ask
                trio.lowlevel.spawn_system_task(self._run, work, collection, relay)

    def _finish(self, collection: _Collection) -> None:
        if collection.receipt_request.over or collection.submitted is None:
            return
        answer = collection.answer(self.relays)
        self.counters.timed_out += bool(answer.shortfall)
        self.counters.replicated += bool(collection.receipt_request.ids) and not answer.shortfall
        confirmed = answer.copies >= collection.request.replicas
        outcome = _plain(answer, collection.request) if collection.is_default else answer
        try:
            collection.submitted.answer(outcome, confirmed=confirmed)
        except Exception as fault:  # noqa: BLE001  the others must still be answered
            _FAULTS.note("publish", fault)

    async def _sweep(self) -> None:
        """End the waits that are over; it outlasts a short lull, to spare the next request."""
        idle = 0
        try:
            while idle < _IDLE_SWEEPS:
                await trio.sleep(_SWEEP_S)
                idle = 0 if self._waiting else idle + 1
                now = trio.current_time()
                for each in list(self._waiting.values()):
                    waited_s = now - each.stored_at
                    timed_out = 1000 * waited_s >= each.request.timeout_ms and not each.unheard
                    if timed_out or (each.submitted is not None and each.submitted.withdrawn):
                        self._finish(each)
                    elif waited_s >= _PATIENCE_S:
                        self._advance(each, patient=False)
        finally:
            self._sweeping = False

    async def _run(
        self,
        work: Callable[[_Collection, str], Awaitable[None]],
        collection: _Collection,
        relay: str,
    ) -> None:
        with collection.asking[relay], _FAULTS.contained("replicas"):
            await work(collection, relay)
            collection.exhausted.add(relay)
            if collection.exhausted.union(collection.whole()).issuperset(
                collection.receipt_request.counted
            ):
                self._finish(collection)

    def _add(self, collection: _Collection, receipt: StorageReceipt) -> None:
        collection.receipt_request.receipts[receipt.relay] = receipt
        self._on_changed(collection.receipt_request)

    async def _sign(self, collection: _Collection, relay: str) -> None:
        try:
            receipt = await self.signer.sign(
                collection.receipt_request.nonce, collection.receipt_request.ids
            )
        finally:
            collection.unheard -= 1
        collection.troubles[relay] = "has not kept the message with its blob"
        if receipt is not None:
            self._add(collection, receipt)

    async def _ask(self, collection: _Collection, relay: str) -> None:
        """Ask one peer until it has signed for everything."""
        collection.unheard -= 1  # that it is not connected is known without a wait
        peer, nonce, ids = (
            peer_id_of(peer_key(relay)),
            collection.receipt_request.nonce,
            collection.receipt_request.ids,
        )
        wanted: list[int] = []
        may_have, topics = self._may_have, set(collection.batch.parents)
        if may_have is not None and not all(may_have(peer, each) for each in topics):
            collection.troubles[relay] = "is no relay that this topic is shared with"
            return
        sent: Counter[int] = Counter()
        for attempt in count(1):
            # A client may name relays that never sign, and nobody pays for these turns of the loop.
            again_at = trio.current_time() + doubled(_PAUSE_S, attempt, _PAUSE_MAX_S)
            self.counters.asked += 1
            try:
                answer = await self.links.ask(
                    peer, nonce, collection.batch.parents, ids, collection.copies_of(wanted)
                )
            except NetError as error:
                collection.troubles[relay], wanted = error.what, []
            else:
                sent.update(wanted)
                collection.troubles[relay] = "has not stored the message with its blob"
                if synced := tuple(answer.positions(Holding.SYNCED)):
                    receipt = StorageReceipt(
                        relay=relay, messages=synced, signature=answer.signature
                    )
                    if not receipt.verify(nonce, ids):
                        collection.troubles[relay] = "has sent an invalid storage receipt"
                        return
                    self._add(collection, receipt)
                    if len(synced) == len(ids):
                        return
                wanted = [at for at in answer.positions(Holding.WANTED) if sent[at] < _COPIES_MAX]
            wanted = [] if self._holds_back(peer) else wanted
            if all(sent[at] for at in wanted):  # only a first copy goes at once
                await trio.sleep_until(again_at)


def _plain(answer: ReplicatedAnswer, request: ReplicaRequest) -> CommitOutcome:
    """Return the receipts, or an error without them: a client would take them for success."""
    if (error := shortfall_error(answer, request)) is None:
        return answer.receipts
    error.hint = (
        "send the same bytes again, to any relay; check that the peers are up and carry the topic, "
        "or accept one disk with replicas=1"
    )
    return error


def shortfall_error(answer: ReplicatedAnswer, request: ReplicaRequest) -> GatewayError | None:
    """Return the error for a stored message with too few copies, if there is one."""
    if not answer.shortfall:
        return None
    error = GatewayError(
        copies_text(answer.copies, request.replicas),
        where=answer.shortfall,
        code="gateway.replicas",
    )
    error.retry_after_ms = round(1000 * _PAUSE_S)
    return error
