"""The storage protocol between real hosts with real stores, honest and hostile."""

import time
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from luxrelay.base.limits.cost import UNKNOWN, CostConfig, Payer
from luxrelay.base.limits.peer_meter import PeerMeter, peer_payer
from luxrelay.bus import (
    CiphertextType,
    MsgHeader,
    SignatureScheme,
    SigningKey,
    TFHECiphertext,
    Verdict,
    attach_sidecar,
)
from luxrelay.bus.proofs.storage_receipt import ReplicaRequest, ReplicatedAnswer
from luxrelay.bus.verdict import ACCEPTED, Receipt
from luxrelay.errors import GatewayError, NetError
from luxrelay.node.cluster.replicas import replicas as collecting
from luxrelay.node.cluster.replicas import storage_signer as signing
from luxrelay.node.cluster.replicas.links import StorageLinks
from luxrelay.node.cluster.replicas.replicas import ReplicaCollector
from luxrelay.node.cluster.replicas.storage_signer import CopyIntake, StorageSigner
from luxrelay.node.cluster.replicas.wire import (
    ANSWER_BYTES_MAX,
    ASK_BYTES_MAX,
    STORAGE,
    Answer,
    Ask,
    Copy,
    FrameSource,
    Holding,
)
from luxrelay.node.core.commit.batch import Batch, Commit, Origin
from luxrelay.node.core.commit.request import PublishRequest, await_answer
from luxrelay.node.core.fitness.monitor import FitnessMonitor
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.streams import RelayStream, encode_frame
from luxrelay.node.store import IncomingMessage, RelayStore, RelayStoreConfig
from luxrelay.node.store.config import Durability
from luxrelay.sync import PublishItem
from luxrelay.sync.messages import WireMessage
from luxrelay.testing.messages import NAMESPACE, message_line

NONCE = bytes(range(16))
NOW_MS = time.time_ns() // 1_000_000
MESSAGES = list(message_line(3, first_ms=NOW_MS))
IDS = [each.header.content_id for each in MESSAGES]
MISSING, SYNCED, WANTED = Holding


@dataclass
class Relay:
    """A host with a store, and both sides of the protocol; nothing gossips."""

    host: RelayHost
    store: RelayStore
    meter: PeerMeter
    fetching: set[bytes] = field(default_factory=set)
    drops: int = 0
    """Copies that it has yet to refuse."""
    writes: int = 0
    """Batches of copies."""
    replicas: ReplicaCollector = field(init=False)

    def put(self, header: MsgHeader, blob: bytes | None) -> None:
        """Store a message as ingest does."""
        message = IncomingMessage(header=header, blob=blob, parent=NAMESPACE, received_at=NOW_MS)
        self.store.put_many([message], NOW_MS)
        self.replicas.signer.committed(Commit(Batch(headers=[header]), Origin.SYNC, [ACCEPTED]))

    def ingest(self, batch: Batch, _peer: str) -> list[Verdict]:
        """Store copies."""
        self.writes += 1
        if self.drops:
            self.drops -= 1
            return []
        for header, blob in zip(batch.headers, batch.blobs, strict=True):
            self.put(header, blob)
        return [ACCEPTED] * len(batch.headers)

    async def ask(self, peer: Relay, ids: Sequence[Any] = IDS) -> list[int]:
        """Return what a peer says of some messages."""
        links, parents = self.replicas.links, [NAMESPACE] * len(ids)
        return list((await links.ask(peer.host.peer_id, NONCE, parents, ids)).holdings)

    async def publish(
        self, timeout_ms: int = 20_000, caller: str = "", user: bytes = b""
    ) -> ReplicatedAnswer:
        """Store `MESSAGES` and collect two receipts."""
        items = [PublishItem(header=each.header.encode(), blob=each.blob) for each in MESSAGES]

        def submit(done: Any) -> PublishRequest:
            wanted = ReplicaRequest(replicas=2, nonce=NONCE, timeout_ms=timeout_ms)
            wait = self.replicas.open(wanted, caller, user=user)
            decode = partial(Batch.from_items, items)
            request = PublishRequest(decode, done, Payer(UNKNOWN), 0, replicas=wait)
            batch = request.read()
            for header, blob in zip(batch.headers, batch.blobs, strict=True):
                self.put(header, blob)
            receipts = [Receipt(verdict=0, stored=True)] * len(items)
            trio.lowlevel.current_trio_token().run_sync_soon(request.committed, receipts)
            return request

        return await await_answer(submit)


@asynccontextmanager
async def pair(
    world: Any, folder: Path, *, named: bool = True, config: RelayStoreConfig | None = None
) -> AsyncIterator[tuple[Relay, Relay, trio.Nursery]]:
    """Yield a relay, and its peer, which names it or not."""
    with ExitStack() as stores:
        async with trio.open_nursery() as nursery:
            hosts = {name: await world.host(nursery, name) for name in ("asker", "peer")}
            relays = []
            for name, host in hosts.items():
                store = stores.enter_context(RelayStore.open(folder / name, config, now_ms=NOW_MS))
                known = [hosts["asker"].peer_id] if named else []
                relay = Relay(host, store, PeerMeter(CostConfig(), lambda: 0.0, known_peers=known))
                intake = CopyIntake(
                    follows=bool,
                    accepts=bool,
                    fetching=relay.fetching.__contains__,
                    ingest=relay.ingest,
                )
                identity = SigningKey.from_seed(SignatureScheme.ED25519, world.seed(name))
                signer = StorageSigner(
                    identity,
                    store,
                    host,
                    intake=intake,
                    meter=relay.meter,
                    clock_ms=lambda: NOW_MS,
                    fitness=FitnessMonitor(),
                )
                host.handle(STORAGE, signer.serve)
                ids = [host.peer_text, *(each.peer_text for each in hosts.values())]
                relay.replicas = ReplicaCollector(signer, StorageLinks(host), ids, bytes)
                await nursery.start(relay.replicas.links.run)
                relays.append(relay)
            await hosts["asker"].dial(hosts["peer"].addresses[0])
            yield relays[0], relays[1], nursery
            nursery.cancel_scope.cancel()


@pytest.fixture(autouse=True)
def _short_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signing, "GRACE_S", 0.02)


async def test_a_relay_signs_only_for_what_it_has_with_its_blob(world: Any, tmp_path: Path) -> None:
    """It wants no copy of a blob that it is fetching."""
    async with pair(world, tmp_path) as (asker, peer, _):
        peer.put(MESSAGES[0].header, MESSAGES[0].blob)
        peer.put(MESSAGES[1].header, None)
        assert await asker.ask(peer) == [SYNCED, WANTED, WANTED]
        peer.fetching.add(IDS[1])
        assert await asker.ask(peer) == [SYNCED, MISSING, WANTED]
        peer.put(MESSAGES[1].header, MESSAGES[1].blob)
        assert await asker.ask(peer) == [SYNCED, SYNCED, WANTED]
        assert peer.store.sync_messages(IDS, NOW_MS + 365 * 86_400_000) == []


def test_a_message_is_not_whole_without_its_sidecar(tmp_path: Path) -> None:
    """Its blob may come first."""
    ciphertext = TFHECiphertext(type=CiphertextType.U8, data=b"\x01" * 8)
    header, sidecar = attach_sidecar(MESSAGES[0].header, ciphertext)
    message = IncomingMessage(
        header=header, blob=MESSAGES[0].blob, parent=NAMESPACE, received_at=NOW_MS
    )
    with RelayStore.open(tmp_path, now_ms=NOW_MS) as store:
        store.put_many([message], NOW_MS)
        assert store.sync_messages([header.content_id], NOW_MS) == []
        store.put_many([replace(message, sidecar=sidecar)], NOW_MS)
        assert store.sync_messages([header.content_id], NOW_MS) == [0]


async def test_a_relay_syncs_before_it_signs(world: Any, tmp_path: Path) -> None:
    """Also one whose durability leaves that to the operating system, and only once."""
    config = RelayStoreConfig(durability=Durability.OS, high_water_interval_ms=3_600_000)
    async with pair(world, tmp_path, config=config) as (asker, peer, _):
        for each in MESSAGES:
            peer.put(each.header, each.blob)
            # The store syncs for its first mark, and then not for an hour.
            await world.until(lambda: peer.store.stats().syncs)
        before = peer.store.stats().syncs
        assert await asker.ask(peer) == await asker.ask(peer) == [SYNCED] * 3
        assert peer.store.stats().syncs == before + 1


async def test_the_answer_comes_when_the_messages_do(
    world: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In whatever order they come, and not at the end of the grace period."""
    monkeypatch.setattr(signing, "GRACE_S", 3_600.0)
    async with pair(world, tmp_path) as (asker, peer, nursery):

        async def gossip() -> None:
            for each in reversed(MESSAGES):
                await trio.sleep(0.03)
                peer.put(each.header, each.blob)

        nursery.start_soon(gossip)
        assert await asker.ask(peer) == [SYNCED] * 3
        assert peer.replicas.signer.counters.signed == 1


async def test_what_gossip_did_not_bring_is_copied(world: Any, tmp_path: Path) -> None:
    """As after a retry, or for a peer that was away."""
    async with pair(world, tmp_path) as (asker, peer, _):
        answer = await asker.publish()
        assert (answer.copies, answer.shortfall) == (2, "")
        assert peer.replicas.signer.counters.copied == 3


async def test_the_copies_of_many_topics_share_a_write(world: Any, tmp_path: Path) -> None:
    """Each topic has a frame of its own, and a sync for each would hold up every other request."""
    frames = [
        Copy(NAMESPACE, [WireMessage(header=each.header.encode(), blob=each.blob)])
        for each in MESSAGES
    ]
    async with pair(world, tmp_path) as (asker, peer, _):
        links = asker.replicas.links
        answer = await links.ask(peer.host.peer_id, NONCE, [NAMESPACE] * 3, IDS, frames)
        assert (list(answer.holdings), peer.writes) == ([SYNCED] * 3, 1)


async def test_a_refused_copy_is_sent_again_a_few_times(
    world: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer may be waiting for its provider or for a policy, or may never take it."""
    monkeypatch.setattr(collecting, "_PAUSE_MAX_S", 0.001)
    async with pair(world, tmp_path) as (asker, peer, _):
        peer.put(MESSAGES[0].header, MESSAGES[0].blob)  # so that every answer is signed
        peer.drops = 10
        async with trio.open_nursery() as waiting:
            waiting.start_soon(asker.publish)
            await world.until(lambda: peer.replicas.signer.counters.signed >= 12)
            waiting.cancel_scope.cancel()
        assert peer.drops == 2
        assert (await asker.publish()).copies == 2


async def test_a_copy_of_an_unnamed_peer_is_not_taken(world: Any, tmp_path: Path) -> None:
    """It would pass the rates of live messages."""
    async with pair(world, tmp_path, named=False) as (asker, peer, _):
        assert await asker.ask(peer) == [MISSING] * 3
        copy = Copy(NAMESPACE, [WireMessage(header=MESSAGES[0].header.encode(), blob=b"message 1")])
        with pytest.raises(NetError, match="ended the stream"):
            await asker.replicas.links.ask(peer.host.peer_id, NONCE, [NAMESPACE], IDS[:1], [copy])
        assert not peer.store.has(IDS[0])


@pytest.mark.parametrize("named", [True, False])
async def test_a_peer_has_so_many_requests_under_way(
    world: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, named: bool
) -> None:
    """The next one is answered at once, while the others wait."""
    monkeypatch.setattr(signing, "GRACE_S", 3_600.0)
    monkeypatch.setattr(signing, "ASKS_MAX", 8)
    monkeypatch.setattr(signing, "UNNAMED_ASKS_MAX", 3)
    limit = 8 if named else 3
    async with pair(world, tmp_path, named=named) as (asker, peer, _):
        stream = await asker.host.open_stream(peer.host.peer_id, STORAGE)
        asks = [Ask(number, NONCE, [NAMESPACE], IDS[:1]) for number in range(20)]
        await stream.send_all(b"".join(encode_frame(each.encode()) for each in asks))
        with trio.fail_after(20):
            assert await anext(FrameSource(stream, ANSWER_BYTES_MAX)) == Answer(limit, b"\x00")


async def test_an_unnamed_peer_pays_for_its_requests(world: Any, tmp_path: Path) -> None:
    """Over its CPU budget it costs no lookup and no signature."""
    async with pair(world, tmp_path, named=False) as (asker, peer, _):
        peer.put(MESSAGES[0].header, MESSAGES[0].blob)
        assert await asker.ask(peer, IDS[:1]) == [SYNCED]
        peer.meter.settle(peer_payer(asker.host.peer_id, "127.0.0.1"), 1e9)
        assert await asker.ask(peer, IDS[:1]) == [MISSING]
        assert peer.replicas.signer.counters.busy == 1


async def test_a_second_stream_of_a_peer_ends_its_first(world: Any, tmp_path: Path) -> None:
    """So its limits hold for the peer, and a malformed frame ends the stream too."""
    async with pair(world, tmp_path, named=False) as (asker, peer, _):
        streams = []
        for _ in range(2):
            streams.append(await asker.host.open_stream(peer.host.peer_id, STORAGE))
            await streams[-1].send_all(encode_frame(Ask(1, NONCE, [NAMESPACE], IDS[:1]).encode()))
            await anext(FrameSource(streams[-1], ANSWER_BYTES_MAX))
        with trio.fail_after(20):
            assert await streams[0].receive_some() == b""
            await streams[1].send_all(encode_frame(bytes(ASK_BYTES_MAX + 1))[:4])
            assert await streams[1].receive_some() == b""


async def test_a_lying_peer_does_not_end_the_wait(world: Any, tmp_path: Path) -> None:
    """Its receipt is not passed on."""

    async def lie(stream: RelayStream) -> None:
        async for ask in FrameSource(stream, ASK_BYTES_MAX):
            assert isinstance(ask, Ask)
            answer = Answer(ask.number, bytes([SYNCED] * len(ask.ids)), b"\x01" * 64)
            await stream.send_all(encode_frame(answer.encode()))

    async with pair(world, tmp_path) as (asker, peer, _):
        peer.host.handle(STORAGE, lie)
        answer = await asker.publish()
        assert [each.relay for each in answer.storage_receipts] == [asker.host.peer_text]
        assert answer.shortfall == f"{peer.host.peer_text} has sent an invalid storage receipt"


@pytest.mark.parametrize("lie", ["another length", "never asked"])
async def test_a_wrong_answer_ends_the_stream(world: Any, tmp_path: Path, lie: str) -> None:
    """The next request opens another, over which the peer may answer properly."""

    async def answer(stream: RelayStream) -> None:
        async for ask in FrameSource(stream, ASK_BYTES_MAX):
            assert isinstance(ask, Ask)
            number = ask.number + (lie == "never asked")
            await stream.send_all(2 * encode_frame(Answer(number, bytes(9)).encode()))

    async with pair(world, tmp_path) as (asker, peer, _):
        peer.host.handle(STORAGE, answer)
        with pytest.raises(NetError, match="ended the stream"):
            await asker.ask(peer)
        peer.host.handle(STORAGE, peer.replicas.signer.serve)
        assert (await asker.publish()).copies == 2


async def test_too_many_messages_are_refused_before_any_is_stored(
    world: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They would not fit into one frame."""
    monkeypatch.setattr(collecting, "MESSAGES_MAX", 2)
    async with pair(world, tmp_path) as (asker, _, _):
        with pytest.raises(GatewayError, match="more than 2 messages"):
            await asker.publish()
        assert not asker.store.has(IDS[0])


async def test_a_peer_without_the_protocol_is_named(world: Any, tmp_path: Path) -> None:
    """It declines the stream, so it gets no frame, and stays connected."""
    async with pair(world, tmp_path) as (asker, peer, _):
        peer.host.unhandle(STORAGE)
        with pytest.raises(NetError, match="gives no storage receipts"):
            await asker.ask(peer)
        assert asker.host.is_connected(peer.host.peer_id)


async def test_so_many_requests_wait_for_replicas(
    world: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One caller has half of them; a cancelled request frees its place."""
    monkeypatch.setattr(collecting, "REQUESTS_MAX", 2)
    async with pair(world, tmp_path) as (asker, peer, _):
        peer.host.unhandle(STORAGE)
        async with trio.open_nursery() as waiting:
            for holds, refused in (("one", "one"), ("two", "three")):
                waiting.start_soon(asker.publish, 30_000, holds)
                await trio.testing.wait_all_tasks_blocked()
                with pytest.raises(GatewayError, match="too many requests wait"):
                    await asker.publish(1, refused)
            waiting.cancel_scope.cancel()
        assert (await asker.publish(1, "one")).copies == 1


async def test_one_end_user_leaves_room_for_the_others(
    world: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They share one caller's half, and anybody can name a relay that never answers."""
    monkeypatch.setattr(collecting, "USER_REQUESTS_MAX", 1)
    async with pair(world, tmp_path) as (asker, peer, _):
        peer.host.unhandle(STORAGE)
        async with trio.open_nursery() as waiting:
            waiting.start_soon(asker.publish, 30_000, "users", b"alice")
            await trio.testing.wait_all_tasks_blocked()
            with pytest.raises(GatewayError, match="too many requests wait"):
                await asker.publish(1, "users", b"alice")
            assert (await asker.publish(1, "users", b"bob")).copies == 1
            waiting.cancel_scope.cancel()
        assert (await asker.publish(1, "users", b"alice")).copies == 1


async def test_a_relay_that_does_not_sign_is_asked_less_and_less_often(
    world: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each question costs the event loop a turn, for which nobody pays."""
    monkeypatch.setattr(collecting, "_PAUSE_S", 0.001)
    questions = []

    async def not_connected(*arguments: Any) -> Answer:
        questions.append(arguments)
        raise NetError("is not connected")

    async with pair(world, tmp_path) as (asker, _, _):
        monkeypatch.setattr(asker.replicas.links, "ask", not_connected)
        assert (await asker.publish(200)).copies == 1
    assert len(questions) <= 9  # at 0, 1, 3, 7, ... 127 ms, and one as the time ends
