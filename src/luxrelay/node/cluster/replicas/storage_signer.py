"""Signs storage receipts for what this relay has synced, for its own clients and for its peers.

`sign_receipts` answers a commit, in the thread that synced it. The rest answers questions. A peer
without a link asks right after it has gossiped the messages, so the answer waits up to `GRACE_S`
for them. What is still missing then is wanted from a peer that the configuration names, which sends
a copy; that enters as history. So replication does not depend on the mesh or on the next catch-up.

Any connected peer may ask. One that is not named pays with its CPU budget, and all such peers
together have half of the table and of the threads.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import trio

from luxrelay.base.limits.cost import Payer
from luxrelay.base.limits.metering import PAYER
from luxrelay.base.limits.peer_meter import PeerMeter, peer_payer
from luxrelay.base.metrics import counter
from luxrelay.bus import ContentId, NamespaceId, SigningKey, Verdict
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.proofs.storage_receipt import StorageReceipt
from luxrelay.errors import StoreError
from luxrelay.gossip import PeerId
from luxrelay.node.cluster.replicas.links import IDLE_S
from luxrelay.node.cluster.replicas.wire import (
    ASK_BYTES_MAX,
    COPY_BYTES_MAX,
    Answer,
    Ask,
    Copy,
    FrameSource,
    Holding,
)
from luxrelay.node.core.commit.batch import Batch, Commit
from luxrelay.node.core.commit.receipt_requests import ReceiptDigests, Signed
from luxrelay.node.core.fitness.monitor import FitnessMonitor
from luxrelay.node.core.limits.threads import SharedThread
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.peer_streams import InboundStreams
from luxrelay.node.net.streams import RelayStream, encode_frame
from luxrelay.node.store import RelayStore
from luxrelay.sync.rpc.stream_kinds import PREFIX

GRACE_S: Final = 0.5
"""How long an answer waits for gossip and for blobs."""
ASKS_MAX: Final = 1024
"""Requests of all peers that are being answered; a further one is answered as missing at once."""
UNNAMED_ASKS_MAX: Final = 32
"""The most requests that are being answered for one peer that the configuration does not name."""
_THREADS: Final = 4
_SHARED_IDS_MAX: Final = 64
"""Requests about at most this many messages share a thread hop, and so a sync."""
_COPIES_BYTES: Final = 512 * 1024
"""Copies share a write up to this size; each frame has those of only one topic."""
_SILENCE_S: Final = 2 * IDLE_S
"""A stream without a whole frame for this long is closed; its peer would have done so before."""

_NO_ID: Final = ContentId(bytes(HASH_BYTES))


@dataclass(slots=True, kw_only=True)
class SignerCounters:
    """What a relay has done for the replicas of others, and of its own clients."""

    signed: int = counter("luxrelay_storage_receipts_signed", "Storage receipts signed.")
    busy: int = counter(
        "luxrelay_storage_requests_refused",
        "Requests of peers for a storage receipt that were over a limit.",
    )
    copied: int = counter(
        "luxrelay_storage_copies_stored",
        "Messages stored from a peer's copy because gossip had not brought them.",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyIntake:
    """How a relay takes the messages that a named peer wants replicated; all block."""

    follows: Callable[[NamespaceId], bool]
    """Whether it follows a namespace's topic already, so that gossip is worth waiting for."""
    accepts: Callable[[NamespaceId], bool]
    """Whether it stores a namespace's messages with blobs; an open relay begins to follow it."""
    fetching: Callable[[ContentId], bool]
    """Whether a message's payload is on its way; a copy would halve a slow link for it."""
    ingest: Callable[[Batch, str], Sequence[Verdict]]


def _size_bytes(copy: Copy) -> int:
    """Return about the memory that a copy takes; an empty one counts too."""
    return 256 + sum(256 + len(x.header) + len(x.blob) + len(x.sidecar) for x in copy.messages)


class StorageSigner:
    """The answering side of the storage protocol; create it on the loop."""

    def __init__(
        self,
        identity: SigningKey,
        store: RelayStore,
        host: RelayHost,
        *,
        intake: CopyIntake,
        meter: PeerMeter,
        clock_ms: Callable[[], int],
        fitness: FitnessMonitor,
        may_have: Callable[[bytes, NamespaceId], bool] | None = None,
    ) -> None:
        """``may_have`` says whether a peer may learn anything of a topic; None if all may."""
        self._may_have = may_have
        self._fitness = fitness
        self.counters = SignerCounters()
        self._identity = identity
        self._store = store
        self._host = host
        self._intake = intake
        self._meter = meter
        self._clock_ms = clock_ms
        self._work = WorkerPool(_THREADS, ASKS_MAX, meter)
        self._shared = SharedThread()
        self._soon = trio.lowlevel.current_trio_token().run_sync_soon
        self._streams = InboundStreams()
        self._asks = 0
        self._awaited: dict[ContentId, list[trio.Event]] = {}

    async def sign(self, nonce: bytes, ids: Sequence[ContentId]) -> StorageReceipt | None:
        """Return the receipt for those messages that are whole and synced, if any is."""
        return await self._look(lambda: self._sign(nonce, ids, self._synced(ids)), ids, free=True)

    def sign_receipts(self, statements: ReceiptDigests) -> Signed:
        """Sign for a commit's requests whose messages are all whole and synced; it blocks."""
        ids = [
            each for receipt_request in statements.receipt_requests for each in receipt_request.ids
        ]
        synced = {ids[at] for at in self._synced(ids)}
        held = bytes(
            [bool(x.ids) and synced.issuperset(x.ids) for x in statements.receipt_requests]
        )
        signatures = [self._identity.sign(each.root) for each in statements.trees(held)]
        self.counters.signed += len(signatures)
        return Signed(held, signatures)

    async def _look[Result](
        self, call: Callable[[], Result], ids: Sequence[ContentId], *, free: bool
    ) -> Result:
        """Run a call that looks up some messages; unless it is ``free``, the task's peer pays."""
        if not free:
            return await self._work.wait_and_run(call)
        if len(ids) <= _SHARED_IDS_MAX:
            return await self._shared.run(call)
        paying = PAYER.set(None)  # the meter here is that of peers, not of clients
        try:
            return await self._work.wait_and_run(call)
        finally:
            PAYER.reset(paying)

    def _refuses(self) -> bool:
        return self._fitness.current.refuses(Service.RECEIPTS)

    def _synced(self, ids: Sequence[ContentId]) -> list[int]:
        if self._refuses():
            return []
        try:
            return self._store.sync_messages(ids, self._clock_ms())
        except StoreError:  # the health check reports a failing disk
            return []

    def _sign(
        self, nonce: bytes, ids: Sequence[ContentId], synced: Sequence[int]
    ) -> StorageReceipt | None:
        if not synced:
            return None
        self.counters.signed += 1
        return StorageReceipt.signed(self._identity, nonce, ids, synced)

    def committed(self, commit: Commit) -> None:
        """Wake the answers that wait for a message or a payload of this commit; any thread."""
        if self._awaited:
            headers = (*commit.completed.headers, *commit.stored.headers)
            ids = [each.content_id for each in headers if each.content_id in self._awaited]
            if ids:
                with suppress(trio.RunFinishedError):
                    self._soon(self._wake, ids)

    def _wake(self, ids: Sequence[ContentId]) -> None:
        for each in ids:
            for event in self._awaited.get(each, ()):
                event.set()

    async def serve(self, stream: RelayStream) -> None:
        """Answer a peer's stream, which replaces any earlier one of that peer."""
        with self._streams.serving(stream):
            async with trio.open_nursery() as nursery:
                await self._read(stream, nursery)
                nursery.cancel_scope.cancel()

    async def _read(self, stream: RelayStream, nursery: trio.Nursery) -> None:
        named, writing = self._meter.is_named(stream.peer), trio.Lock()
        payer = None if named else peer_payer(stream.peer, self._host.remote_host(stream.peer))
        PAYER.set(payer)
        unsent: list[bytes] = []

        async def send(answer: Answer) -> None:
            unsent.append(encode_frame(answer.encode()))
            async with writing:  # the answers of this turn of the loop leave in one write
                data = b"".join(unsent)
                unsent.clear()
                if data:
                    await stream.send_all(data)

        async def answer(ask: Ask) -> None:
            try:
                await send(
                    await self._answer(await self._within_reach(ask, stream.peer), named=named)
                )
            except trio.BrokenResourceError:
                nursery.cancel_scope.cancel()
            finally:
                self._asks -= 1

        frames = FrameSource(stream, COPY_BYTES_MAX if named else ASK_BYTES_MAX)
        scope = nursery.cancel_scope
        while (ask := await self._next_ask(frames, stream.peer, scope, named=named)) is not None:
            if self._admits(payer, len(nursery.child_tasks)):
                self._asks += 1
                nursery.start_soon(answer, ask)
            else:
                self.counters.busy += 1
                await send(Answer(ask.number, bytes(len(ask.ids))))

    async def _next_ask(
        self, frames: FrameSource, peer: PeerId, silence: trio.CancelScope, *, named: bool
    ) -> Ask | None:
        """Return the next request once the copies before it are stored; None ends the stream."""
        copies: list[Copy] = []
        copies_bytes = 0
        silence.deadline = trio.current_time() + _SILENCE_S
        async for frame in frames:
            silence.deadline = trio.current_time() + _SILENCE_S
            if isinstance(frame, Copy) and named:
                copies.append(frame)
                copies_bytes += _size_bytes(frame)
            elif not isinstance(frame, Ask):
                break
            if copies and (isinstance(frame, Ask) or copies_bytes >= _COPIES_BYTES):
                await self._work.wait_and_run(partial(self._take, copies, peer))
                copies, copies_bytes = [], 0
            if isinstance(frame, Ask):
                return frame
        return None

    def _admits(self, payer: Payer | None, under_way: int) -> bool:
        if payer is None:
            return self._asks < ASKS_MAX
        has_room = under_way < UNNAMED_ASKS_MAX and self._asks < ASKS_MAX // 2
        return has_room and not self._meter.take(payer, 0.0)

    def _take(self, copies: Sequence[Copy], peer: bytes) -> None:
        batch = Batch()
        for copy in copies:
            for message in copy.messages:
                batch.add_served(copy.parent, message)
        with suppress(StoreError):  # it is not signed for
            verdicts = self._intake.ingest(batch, PREFIX + peer_text(peer))
            self.counters.copied += sum(each.accepted for each in verdicts)

    async def _within_reach(self, ask: Ask, peer: PeerId) -> Ask:
        """Return the request with an id that nothing has in place of each that is not the peer's.

        A message that is not stored yet is judged by the topic that the peer names for it.
        """
        if (may_have := self._may_have) is None or self._meter.is_named(peer):
            return ask

        def allowed() -> list[ContentId]:
            stored = map(self._store._topic_of, ask.ids)  # noqa: SLF001  no user needs it
            topics = (x or y for x, y in zip(stored, ask.parents, strict=True))
            return [
                x if may_have(peer, y) else _NO_ID for x, y in zip(ask.ids, topics, strict=True)
            ]

        return replace(ask, ids=await self._work.wait_and_run(allowed))

    async def _answer(self, ask: Ask, *, named: bool) -> Answer:
        if self._refuses():  # without a thread: they may all be waiting for the disk
            return Answer(ask.number, bytes(len(ask.ids)))
        gossiped = all(map(self._intake.follows, set(ask.parents)))
        until = trio.current_time() + (GRACE_S if gossiped or not named else 0)
        awaited = ask.ids[-1]  # messages mostly arrive in order
        while trio.current_time() < until:
            with self._watching(awaited) as arrival:
                found = await self._look(partial(self._if_whole, ask, awaited), ask.ids, free=named)
                if isinstance(found, Answer):
                    return found
                if found == awaited:
                    with trio.move_on_at(until):
                        await arrival.wait()
            awaited = found
        return await self._work.wait_and_run(partial(self._as_it_stands, ask, named=named))

    @contextmanager
    def _watching(self, content_id: ContentId) -> Iterator[trio.Event]:
        """Yield an event for a message's arrival; look into the store inside, or it is missed."""
        event = trio.Event()
        events = self._awaited.setdefault(content_id, [])
        events.append(event)
        try:
            yield event
        finally:
            events.remove(event)
            if not events:
                del self._awaited[content_id]

    def _if_whole(self, ask: Ask, awaited: ContentId) -> Answer | ContentId:
        """Return the answer if every message is there, or else one that is not."""
        with suppress(StoreError):
            if self._store.is_whole(awaited, self._clock_ms()):
                synced = self._synced(ask.ids)
                if len(synced) < len(ask.ids):
                    return ask.ids[max(set(range(len(ask.ids))).difference(synced))]
                return self._signed(ask, synced, bytearray(len(ask.ids)))
        return awaited

    def _as_it_stands(self, ask: Ask, *, named: bool) -> Answer:
        synced, holdings = self._synced(ask.ids), bytearray(len(ask.ids))
        takes_copies = named and not self._refuses()
        accepted = set(filter(self._intake.accepts, set(ask.parents))) if takes_copies else set()
        with suppress(StoreError):
            for position in set(range(len(ask.ids))).difference(synced):
                if ask.parents[position] in accepted and not self._intake.fetching(
                    ask.ids[position]
                ):
                    holdings[position] = Holding.WANTED
        return self._signed(ask, synced, holdings)

    def _signed(self, ask: Ask, synced: Sequence[int], holdings: bytearray) -> Answer:
        receipt = self._sign(ask.nonce, ask.ids, synced)
        if receipt is None:
            return Answer(ask.number, bytes(holdings))
        for position in synced:
            holdings[position] = Holding.SYNCED
        return Answer(ask.number, bytes(holdings), receipt.signature)
