"""Exchanges policy versions with other relays.

With a gossip peer: when it connects, after each change, before a comparison of messages, and every
`INTERVAL_S` unless it has a link. With a sync peer: before each catch-up. Either way both sides
learn. A relay without signed policies asks nobody.
"""

import logging
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from luxrelay.base.limits.cost import Price, price_of_bytes
from luxrelay.base.limits.metering import PAYER
from luxrelay.base.limits.peer_meter import PeerMeter, peer_payer
from luxrelay.bus import NamespaceId
from luxrelay.bus.policy import RetentionClass
from luxrelay.errors import FrameError, LuxRelayError, NetError, PolicyError
from luxrelay.gossip import PeerId
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.log import field_log
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.topics.policy_store import PolicyStore
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.net.addresses import peer_id_from_text, peer_text
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.peer_streams import OutboundStream
from luxrelay.node.net.streams import RelayStream, encode_frame, read_frame
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.policy_exchange import FRAME_BYTES_MAX, POLICIES, ROUNDS_MAX, encode, openings
from luxrelay.sync.rpc.stream_kinds import PREFIX

if TYPE_CHECKING:
    from luxrelay.node.config.loading import NodeConfig

log = field_log(logging.getLogger("luxrelay.node._policy_sync"))

INTERVAL_S: Final = 30.0
STREAM_S: Final = 120.0
"""The longest life of a stream: a full frame at 64 kbit/s."""
PEER_STREAMS_MAX: Final = 2
_BEFORE_COMPARISON_S: Final = 5.0
_THREADS: Final = 4
_AGREED: Final = encode(())
_BROKEN: Final = (FrameError, PolicyError, trio.BrokenResourceError, trio.TooSlowError)


def exchange_over_grpc(store: PolicyStore, clients: Sequence[RelaySyncClient]) -> bool:
    """Exchange with the sync peers that answer; return whether a chain changed. Blocks."""

    def exchange(client: RelaySyncClient) -> None:
        answer = partial(store.answer, peer=client.address, configured=True)
        try:
            for request in map(encode, openings(store.chains)):
                client._exchange_policies(request, answer)  # noqa: SLF001
        except LuxRelayError as error:  # the catch-up reports a peer that is away
            log(logging.DEBUG, "no policy exchange", peer=client.address, error=str(error))

    before = store.chains
    if before and clients:
        with ThreadPoolExecutor(len(clients), thread_name_prefix="policies") as pool:
            list(pool.map(exchange, clients))
    return store.chains is not before


def policy_problems(store: PolicyStore, config: NodeConfig) -> Iterator[Problem]:
    """Yield warnings only, because an owner must not be able to make a relay unhealthy."""
    found = store.troubles()
    for entry in config.namespaces:
        chain = store.chains.get(entry.namespace_id) if entry.thin_ratio else None
        if chain and chain.records[-1].policy.retention_class is not RetentionClass.EPHEMERAL:
            what = "its newest version is not Ephemeral, but the relay thins its messages"
            found.append((entry.namespace_id, what, "remove thin_ratio and restart the relay"))
    for name, what, remedy in found:
        yield Problem("policy", f"the policy of {name.hex()}: {what}", remedy, failing=False)


class PolicyStreams:
    """Exchanges policy versions with the gossip peers, or only with the named ones.

    It implements both sides of the exchange. It runs on the loop.
    """

    def __init__(
        self,
        store: PolicyStore,
        host: RelayHost,
        meter: PeerMeter,
        listed: Container[bytes],
        *,
        named_only: bool,
        has_link: Callable[[PeerId], object] = lambda _: False,
        membership: PeerMembership | None = None,
        name_of: Callable[[NamespaceId], str] = lambda _: "",
    ) -> None:
        self._membership = membership or PeerMembership(host.peer_id, ())
        self._name_of = name_of
        self._store = store
        self._host = host
        self._meter = meter
        self._listed = listed
        self._named_only = named_only
        self._has_link = has_link
        self._work = WorkerPool(_THREADS, 0, meter)
        self._serving: Counter[PeerId] = Counter()
        self._due: dict[PeerId, tuple[LoopWakeup, trio.CancelScope]] = {}
        self._announced = store.chains
        store.changed.subscribe(self._changed)
        host.handle(POLICIES, self._serve, partners=True)

    def _changed(self) -> None:
        if self._store.chains is not self._announced:
            self._announced = self._store.chains
            for due, _ in self._due.copy().values():
                due.tell()

    def _admits(self, peer: PeerId) -> bool:
        named = self._meter.is_named(peer) or self._membership.is_partner(peer)
        return named or not self._named_only

    def _is_shown(self, peer: PeerId, topic: NamespaceId) -> bool:
        return self._membership.may_have(peer, self._name_of(topic))

    async def keep(self) -> None:
        """Run a task for each connected peer until cancelled."""
        self._due.clear()
        async with trio.open_nursery() as nursery:
            while True:
                partners = map(PeerId, self._membership.partners)
                connected = {*self._host.connected(), *filter(self._host.is_connected, partners)}
                for peer in self._due.keys() - connected:
                    self._due.pop(peer)[1].cancel()
                for peer in connected - self._due.keys():
                    self._due[peer] = LoopWakeup(), trio.CancelScope()
                    nursery.start_soon(self._keep_peer, peer, *self._due[peer])
                await self._host.wait_changed()

    async def _keep_peer(self, peer: PeerId, due: LoopWakeup, scope: trio.CancelScope) -> None:
        exchanged: object = None

        async def talk(stream: RelayStream) -> None:
            nonlocal exchanged
            exchanged = self._store.chains
            await self._talk(stream)

        def is_due() -> bool:
            changed = self._store.chains is not exchanged or not self._has_link(peer)
            return bool(self._store.chains) and self._admits(peer) and changed

        async def rest() -> None:
            await due.wait(INTERVAL_S)
            while not is_due():
                await due.wait(INTERVAL_S)

        with scope:
            if not is_due():
                await rest()
            await OutboundStream(self._host, peer, [POLICIES], talk, rest=rest).keep()

    async def before_messages(self, peer: PeerId) -> None:
        """Fetch the versions that the messages of a peer may be bound to, if that is quick."""
        if self._store.chains and self._admits(peer):
            with trio.move_on_after(_BEFORE_COMPARISON_S), suppress(NetError, *_BROKEN):
                stream = await self._host.open_stream(peer, POLICIES)
                try:
                    await self._talk(stream)
                finally:
                    await stream.reset()

    async def before_comparison(self, clients: Iterable[RelaySyncClient]) -> None:
        """Do as `before_messages` does, for the peers of these clients."""
        async with trio.open_nursery() as nursery:
            for each in clients:
                peer = peer_id_from_text(each.address.removeprefix(PREFIX))
                nursery.start_soon(self.before_messages, peer)

    async def _talk(self, stream: RelayStream) -> None:
        chains = {k: v for k, v in self._store.chains.items() if self._is_shown(stream.peer, k)}
        with trio.fail_after(STREAM_S):
            for request in map(encode, openings(chains)):
                await self._ask(stream, request)

    async def _ask(self, stream: RelayStream, request: bytes) -> None:
        for _ in range(ROUNDS_MAX):
            await stream.send_all(encode_frame(request))
            sent, request = request, await self._answer_next(stream)
            if request in {sent, _AGREED}:
                return

    async def _serve(self, stream: RelayStream) -> None:
        peer = stream.peer
        if not self._admits(peer) or self._serving[peer] >= PEER_STREAMS_MAX:
            return
        self._serving[peer] += 1
        try:
            with suppress(*_BROKEN), trio.fail_after(STREAM_S):
                while True:
                    await stream.send_all(encode_frame(await self._answer_next(stream)))
        finally:
            self._serving -= Counter([peer])

    async def _answer_next(self, stream: RelayStream) -> bytes:
        """Read a frame and return the answer, at the expense of the peer's CPU budget."""
        peer = stream.peer
        payer = peer_payer(peer, self._host.remote_host(peer))
        frame = await read_frame(stream, FRAME_BYTES_MAX)
        while wait_s := self._meter.take(payer, Price.CALL):  # noqa: ASYNC110 - time refills it
            await trio.sleep(wait_s)
        PAYER.set(None if self._meter.is_named(peer) else payer)
        work = partial(self._store.answer, frame, peer_text(peer), configured=peer in self._listed)
        answer = await self._work.wait_and_run(partial(work, shown=partial(self._is_shown, peer)))
        self._meter.settle(payer, price_of_bytes(len(answer)))
        return answer
