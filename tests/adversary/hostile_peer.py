"""Hostile peers: real Noise and Yamux handshakes, then frames that no honest router would send.

A peer lies in what it sends and in what it answers, stalls, resets, and leaves in the middle. Its
frames follow from the seed and its number.
"""

import random
from collections import Counter, deque
from collections.abc import Callable
from collections.abc import Sequence as Several
from contextlib import suppress
from typing import Any

import trio
from hostile_bytes import (
    EOF,
    RST,
    Sequence,
    dice,
    json_text,
    odd_json,
    odd_proto,
    spoiled,
    steps_of,
)
from hostile_play import RECENT

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.base.proto.rpc_pb2 import RPC
from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.client import Outgoing
from luxrelay.errors import LuxRelayError
from luxrelay.gossip import topic_for_namespace
from luxrelay.gossip.batch import sign_batch
from luxrelay.gossip.envelope import MessageType, RelayMessage
from luxrelay.node.cluster.replicas.wire import STORAGE, Answer, Ask, Copy
from luxrelay.node.core.groups.coordination.frames import MEMBERS
from luxrelay.node.core.groups.peers.exchange import GROUPS
from luxrelay.node.net.blobs.wire import (
    BLOB_CUT_THROUGH,
    BLOB_RANGES,
    BlobRequest,
    CommitmentKind,
)
from luxrelay.node.net.config import MESHSUB, NetConfig
from luxrelay.node.net.exchange import PEERS
from luxrelay.node.net.hello import HELLO, Hello
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.reconcile import RECONCILE
from luxrelay.node.net.streams import RelayStream, encode_frame
from luxrelay.sync import policy_exchange
from luxrelay.sync.messages import WireMessage
from luxrelay.sync.policy_exchange import POLICIES
from luxrelay.sync.rpc.stream_kinds import END, PART, REFUSED, REQUESTS, StreamKind
from luxrelay.testing.cases.policy_sync import offer, version
from luxrelay.testing.messages import signing_key

# isort: split
from libp2p.exceptions import BaseLibp2pError  # it loads only after our package `net`

IDENTIFY, IDENTIFY_PUSH, PING = "/ipfs/id/1.0.0", "/ipfs/id/push/1.0.0", "/ipfs/ping/1.0.0"
NETWORK = "test"
LOST = (LuxRelayError, BaseLibp2pError, trio.BrokenResourceError, trio.ClosedResourceError)
ANSWERS: dict[StreamKind, Any] = {
    StreamKind.LIST_HELD: pb.HeldNamespace,
    StreamKind.RECONCILE: pb.ReconcileReply,
    StreamKind.GET_MESSAGES: pb.GetMessagesResponse,
    StreamKind.SYNC_NAMESPACE: pb.StoredMessage,
    StreamKind.GET_NAMESPACE_HEAD: pb.NamespaceHeadResponse,
    StreamKind.GET_DIGESTS: pb.DigestsResponse,
    StreamKind.LIST_HEADS: pb.NamespaceHeadResponse,
}


class PeerAttack:
    """Makes frames and plays peers against one node.

    Args:
        seed: Of the run.
        address: The node's multiaddress.
        messages: Valid messages to spoil.

    """

    def __init__(self, seed: int, address: str, messages: Several[Outgoing]) -> None:
        self._seed = seed
        self._address = address
        self._messages = messages
        self.recent: deque[Sequence] = deque(maxlen=RECENT)
        self.counts: Counter[str] = Counter()

    # What is said.

    def _envelope(self, rng: random.Random, topic: str) -> bytes:
        held = rng.choice(self._messages)
        payload = len(held.header).to_bytes(2) + held.header
        kind = rng.choice(list(MessageType))
        if rng.random() < 0.7:
            payload = rng.choice(
                (held.header, payload, payload + held.blob, held.header + held.blob)
            )
        data = RelayMessage(type=kind, topic=topic, payload=payload).encode()
        return spoiled(rng, data) if rng.random() < 0.5 else data

    def _batch(self, rng: random.Random, topic: str) -> bytes:
        """A batch with a true signature, so that its entries are reached; some are spoiled."""
        held = rng.choices(self._messages, k=rng.choice((1, 2, 8)))
        entries = [
            (spoiled(rng, each.header) if rng.random() < 0.3 else each.header, each.blob)
            for each in held
        ]
        entries = [(header[:3_000], blob[: rng.choice((0, 3, 4_000))]) for header, blob in entries]
        now_ms = MsgHeader.decode(held[0].header).timestamp if rng.random() < 0.8 else 0
        data = sign_batch(topic, NamespaceId(held[0].parent), entries, signing_key(), now_ms)
        return spoiled(rng, data) if rng.random() < 0.3 else data

    def gossip(self, rng: random.Random) -> bytes:
        """One pubsub RPC."""
        rpc = RPC()
        held = rng.choice(self._messages)
        topics = [
            topic_for_namespace(NETWORK, NamespaceId(held.parent)),
            topic_for_namespace("other", NamespaceId(held.parent)),
        ]
        topic = rng.choice((*topics, topics[0], "x", ""))
        for _ in range(rng.choice((1, 1, 2, 6))):
            kind = rng.randrange(8)
            if kind == 0:
                rpc.subscriptions.add(subscribe=rng.random() < 0.8, topicid=topic)
            elif kind in {1, 2}:
                make = self._batch if rng.random() < 0.4 else self._envelope
                rpc.publish.add(data=make(rng, topic or "x"), topic=topic)
            elif kind == 3:
                rpc.control.ihave.add(
                    topicID=topic, messageIDs=[rng.randbytes(32)] * rng.choice((1, 90))
                )
            elif kind == 4:
                rpc.control.iwant.add(messageIDs=[rng.randbytes(rng.choice((0, 32, 33)))])
            elif kind == 5:
                rpc.control.graft.add(topicID=topic)
            elif kind == 6:
                prune = rpc.control.prune.add(topicID=topic, backoff=rng.choice((0, 1, 2**64 - 1)))
                prune.peers.add(peerID=rng.randbytes(38), signedPeerRecord=rng.randbytes(80))
            else:
                rpc.control.idontwant.add(messageIDs=[rng.randbytes(32)])
        for _ in range(rng.choice((0, 0, 1, 2))):
            odd_proto(rng, rpc)
        data = rpc.SerializeToString()
        return spoiled(rng, data) if rng.random() < 0.15 else data

    def hello(self, rng: random.Random) -> bytes:
        """One hello, at times a true one."""
        value = {
            "version": 1, "network": NETWORK, "roles": ["relay"], "agent": "a",
            "limits": {"frameMax": 2**20, "inlineBlobMax": 1}, "proof": "", "record": "",
            "batches": True,
        }  # fmt: skip
        return json_text(rng, odd_json(rng, value)) if rng.random() < 0.5 else TRUE_HELLO

    def question(self, rng: random.Random) -> bytes:
        """A question of the reconcile stream."""
        kind = rng.choice(list(StreamKind))
        request = REQUESTS[kind]()
        held = rng.choice(self._messages)
        for name in ("namespace_id", "parent_id"):
            if hasattr(request, name):
                setattr(request, name, held.parent)
        if kind is StreamKind.RECONCILE:
            request.method = rng.choice((1, 2))
            request.payload = rng.choice((b"\x61", b"\x61\x00\x00\x02\x00", rng.randbytes(50)))
        for _ in range(rng.choice((0, 1, 1, 3))):
            odd_proto(rng, request)
        data = bytes([kind]) + request.SerializeToString()
        return spoiled(rng, data) if rng.random() < 0.2 else data

    def answer(self, rng: random.Random, question: bytes) -> list[bytes]:
        """Frames that answer a question of the node's, falsely."""
        try:
            kind = StreamKind(question[0])
        except IndexError, ValueError:
            return [END]
        frames = []
        for _ in range(rng.choice((0, 1, 1, 3, 20))):
            part = self._part(rng, kind)
            for _ in range(rng.choice((0, 1, 1, 2))):
                odd_proto(rng, part)
            data = part.SerializeToString()
            frames.append(PART + (spoiled(rng, data) if rng.random() < 0.15 else data))
        end = rng.random()
        if end < 0.7:
            frames.append(END)
        elif end < 0.85:
            frames.append(REFUSED + rng.choice((b"", b"\x05no", b"\xff\xff\xfe", b"\x00" * 600)))
        if rng.random() < 0.1:
            rng.shuffle(frames)
        if rng.random() < 0.1:
            frames.append(rng.choice((b"", b"\x07", END, rng.randbytes(9))))
        return frames

    def _part(self, rng: random.Random, kind: StreamKind) -> Any:
        held = rng.choice(self._messages)
        namespace = MsgHeader.decode(held.header).namespace_id
        part = ANSWERS[kind]()
        if kind is StreamKind.LIST_HELD:
            part.namespace_id, part.parent_id = namespace, held.parent
            part.steps.extend(rng.choice(([1, 40], [1, 2, 3, 4], [2**64 - 1, 2**64 - 1], [1])))
        elif kind is StreamKind.RECONCILE:
            part.payload = rng.choice(
                (b"", b"\x61", b"\x61\x00\x00\x02\x01" + rng.randbytes(32), rng.randbytes(30))
            )
        elif kind is StreamKind.GET_MESSAGES:
            part.found.add(header=held.header, blob_data=held.blob)
        elif kind is StreamKind.SYNC_NAMESPACE:
            if rng.random() < 0.6:
                part.header, part.blob_data = held.header, held.blob
            else:
                part.status.complete, part.status.last_seq = True, rng.choice((0, 3, 2**64 - 1))
                part.status.namespace_id = namespace
        elif kind in {StreamKind.GET_NAMESPACE_HEAD, StreamKind.LIST_HEADS}:
            part.namespace_id, part.parent_id = namespace, held.parent
            part.earliest_seq, part.latest_seq = 1, rng.choice((1, 60, 2**64 - 1))
            part.contiguous_seq, part.messages = part.latest_seq, 50
        return part

    def _blob(self, rng: random.Random) -> bytes:
        commitment = MsgHeader.decode(rng.choice(self._messages).header).blob_commitment
        data = BlobRequest(commitment=commitment, length=rng.choice((1, 20, 2_097_152))).encode()
        return spoiled(rng, data)

    def _range(self, rng: random.Random) -> bytes:
        commitment = MsgHeader.decode(rng.choice(self._messages).header).blob_commitment
        length, offset = rng.choice((1, 20, 2_097_152)), rng.choice((0, 0, 19, 2**32 - 1))
        kind = CommitmentKind(rng.randrange(4))
        count = rng.choice((0, 1, 2_097_152))
        asked = BlobRequest(
            commitment=commitment, length=length, kind=kind, offset=offset, count=count
        )
        return spoiled(rng, asked.encode())

    def _storage(self, rng: random.Random) -> bytes:
        """Mostly a request for a storage receipt; at times an answer or a copy, unasked."""
        held = rng.choices(self._messages, k=rng.choice((1, 2, 40)))
        ids = [MsgHeader.decode(each.header).content_id for each in held]
        ids += [rng.randbytes(32)] * rng.choice((0, 0, 1, 984, 1_024))
        parent, number = NamespaceId(held[0].parent), rng.choice((0, 1, 2**32 - 1))
        ask = Ask(number, rng.randbytes(16), [parent] * len(ids), ids)
        answer = Answer(number, bytes(rng.choices(range(4), k=len(ids))), rng.randbytes(64))
        copy = Copy(parent, [WireMessage(header=each.header, blob=each.blob) for each in held])
        data = rng.choice((ask, ask, ask, ask, answer, copy)).encode()
        return spoiled(rng, data) if rng.random() < 0.2 else data

    def _policies(self, rng: random.Random) -> bytes:
        """Versions of the node's signed policy, by its owner or not, in order or not."""
        numbers = rng.choices((1, 2, 3, 65_535), k=rng.choice((1, 2, 9)))
        state = offer([version(each, by=rng.choice((1, 3))) for each in numbers])
        data = policy_exchange.encode([state] * rng.choice((0, 1, 1, 1, 2)))
        return spoiled(rng, data) if rng.random() < 0.3 else data

    def frames(self, rng: random.Random, protocol: str) -> list[bytes]:
        """Frames for a stream of the protocol, lengths before them."""
        make: Callable[[random.Random], bytes] = {
            HELLO: self.hello,
            RECONCILE: self.question,
            BLOB_CUT_THROUGH: self._blob,
            BLOB_RANGES: self._range,
            STORAGE: self._storage,
            POLICIES: self._policies,
        }.get(protocol, self.gossip if protocol in MESHSUB else lambda rng: rng.randbytes(32))
        made = [make(rng) for _ in range(rng.choice((1, 3, 8)))]
        if rng.random() < 0.03:
            return [encode_frame(b"")] * rng.choice((1, 40)) + [b"\xff" * 10]
        return [encode_frame(each) for each in made]

    # Who says it.

    async def peer(self, door: str, number: int, frames_wanted: int) -> None:
        """One handshake and about so many frames; door is ``gossip`` or ``reconcile``."""
        rng = dice(self._seed, door, number)
        if rng.random() < 0.05:
            await self._half_a_handshake(rng)
        host = RelayHost(rng.randbytes(32), NetConfig(listen=(), connection_streams_max=64))
        lying = dice(self._seed, door + "-answers", number)

        async def lie(stream: RelayStream) -> None:
            with suppress(*LOST):
                await self._lie(lying, stream)

        for protocol in (
            *MESHSUB,
            HELLO,
            IDENTIFY,
            BLOB_CUT_THROUGH,
            BLOB_RANGES,
            PEERS,
            RECONCILE,
            STORAGE,
            POLICIES,
        ):
            host.handle(protocol, lie)
        async with trio.open_nursery() as nursery:
            await nursery.start(host.run)
            with suppress(*LOST), trio.move_on_after(20):
                relay = await host.dial(self._address)
                self.counts["handshakes"] += 1
                await self._speak(rng, host, relay, door, number, frames_wanted)
                if rng.random() < 0.1 or door == "reconcile":
                    await trio.sleep(rng.choice((0.0, 0.2, 0.6)))  # a stall, or time to be asked
            nursery.cancel_scope.cancel()

    async def _speak(  # noqa: PLR0917
        self, rng: random.Random, host: RelayHost, relay: Any, door: str, number: int, wanted: int
    ) -> None:
        choice = (RECONCILE,) if door == "reconcile" else (
            *MESHSUB, *MESHSUB, *MESHSUB, HELLO, IDENTIFY, IDENTIFY_PUSH, PING, BLOB_CUT_THROUGH,
            BLOB_RANGES, PEERS, STORAGE, POLICIES, GROUPS, MEMBERS,
        )  # fmt: skip
        sent = 0
        if door == "reconcile":
            # So that the node takes us for a peer of its topic, and asks us too.
            with suppress(*LOST):
                stream = await host.open_stream(relay, *MESHSUB)
                topic = topic_for_namespace(NETWORK, NamespaceId(self._messages[0].parent))
                rpc = RPC()
                rpc.subscriptions.add(subscribe=True, topicid=topic)
                await stream.send_all(encode_frame(rpc.SerializeToString()))
        while sent < wanted:
            protocol = rng.choice(choice)
            frames = self.frames(rng, protocol)
            sent += len(frames)
            self.counts["frames"] += len(frames)
            sequence = Sequence(door, protocol, number, steps_of(rng, frames))
            self.recent.append(sequence)
            with suppress(*LOST):
                stream = await host.open_stream(relay, protocol)
                with trio.move_on_after(2):
                    await self._steps(stream, sequence)
                    if rng.random() < 0.5:
                        with trio.move_on_after(0.05):
                            await stream.receive_some(65_536)
                if rng.random() < 0.7:
                    await stream.reset()
            if not host.is_connected(relay):
                return

    async def _steps(self, stream: RelayStream, sequence: Sequence) -> None:
        for step in sequence.steps:
            if isinstance(step, bytes):
                await stream.send_all(step)
            elif step == EOF:
                await stream.send_eof()
            elif step == RST:
                await stream.reset()
                return
            else:
                await trio.sleep(0.3)

    async def _lie(self, rng: random.Random, stream: RelayStream) -> None:
        """Answer what the node asks."""
        if rng.random() < 0.05:
            await trio.sleep(1)
        while data := await stream.receive_some(65_536):
            if stream.protocol == RECONCILE:
                frames = [encode_frame(each) for each in self.answer(rng, data[1:])]
            elif stream.protocol == HELLO:
                frames = [encode_frame(self.hello(rng))]
            elif stream.protocol in MESHSUB:
                continue
            else:
                frames = self.frames(rng, stream.protocol)
            self.counts["frames"] += len(frames)
            self.counts["answers"] += len(frames)
            if not frames:
                return
            sequence = Sequence("answers", stream.protocol, 0, steps_of(rng, frames))
            self.recent.append(sequence)
            await self._steps(stream, sequence)
        if stream.protocol in {IDENTIFY, PEERS}:
            await stream.send_all(encode_frame(rng.randbytes(60)))

    async def _half_a_handshake(self, rng: random.Random) -> None:
        port = int(self._address.split("/tcp/")[1].split("/")[0])
        with suppress(OSError, trio.BrokenResourceError), trio.move_on_after(2):
            stream = await trio.open_tcp_stream("127.0.0.1", port)
            async with stream:
                begin = b"\x13/multistream/1.0.0\n\x07/noise\n"
                await stream.send_all(spoiled(rng, begin + b"\x00\x20" + rng.randbytes(32)))
                with trio.move_on_after(0.1):
                    await stream.receive_some(4096)


TRUE_HELLO = Hello(network=NETWORK, agent="a").encode()
