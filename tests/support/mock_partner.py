"""`MockPartner`: a peer on loopback that records all it is sent, and sends what a test chooses.

It has real libp2p and the frames of the link, but no store and no rules. At each relay that it
visits it subscribes to everything, and it accepts every protocol that the source names. Its loop
has a thread of its own, so its methods block. `partner_questions` and `partner_lies` use it.
"""

import json
import re
import threading
import time
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

import grpc
import trio
from ports import held_port

import luxrelay
from luxrelay.bus import MsgHeader, topic_namespace
from luxrelay.bus.model.fitness import Service
from luxrelay.errors import LuxRelayError
from luxrelay.gossip import PeerId
from luxrelay.node.cluster.erasure.streams import ERASURES
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.selection import Selection, Share
from luxrelay.node.cluster.link.wire import Kind
from luxrelay.node.cluster.peer_fitness import FITNESS
from luxrelay.node.cluster.replicas import wire as storage
from luxrelay.node.cluster.revocations import REVOCATIONS, REVOKED_TOKENS
from luxrelay.node.core.groups.peers import exchange as groups
from luxrelay.node.core.resolved.codec import encode_position
from luxrelay.node.core.resolved.values import MarkCursor, MarkPosition, MarkSource
from luxrelay.node.net.addresses import parse_peer_address
from luxrelay.node.net.config import MESHSUB, NetConfig
from luxrelay.node.net.hello import HELLO, Hello
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.peer_streams import BROKEN
from luxrelay.node.net.reconcile import RECONCILE
from luxrelay.node.net.streams import FrameDecoder, RelayStream, encode_frame
from luxrelay.sync import policy_exchange as policies
from luxrelay.sync.rpc.stream_kinds import refusal

NETWORK = "devnet"
WAIT_S = 120
_FRAME_BYTES_MAX = 64 * 1024 * 1024
_PAUSE_S = 0.25
_RAW_DEFLATE = -13


@cache
def protocols() -> tuple[str, ...]:
    """Return those that the source names, so that a new one is recorded without a change here."""
    texts = (each.read_text() for each in Path(luxrelay.__file__).parent.rglob("*.py"))
    named = {x for text in texts for x in re.findall(r'"(/lux/[\w/-]+/\d\.\d\.\d)"', text)}
    return (*sorted(named), *MESHSUB, f"/lux/{NETWORK}/kad/1.0.0")


def peer_of(address: str) -> PeerId:
    parsed, peer = parse_peer_address(address)
    assert parsed.host == "127.0.0.1"
    return peer


class Received(NamedTuple):
    """A message that a link has brought."""

    peer: PeerId
    topic: bytes
    header: MsgHeader
    payload: bytes


class _Tap:
    """A stream whose bytes are recorded before they are parsed."""

    def __init__(self, stream: RelayStream, record: bytearray) -> None:
        self.stream, self._record = stream, record
        self._decoder, self._writing = FrameDecoder(_FRAME_BYTES_MAX, empty_max=2**32), trio.Lock()

    async def read(self) -> bytes:
        self._record += (data := await self.stream.receive_some(wire.BATCH_BYTES))
        return data

    def __aiter__(self) -> _Tap:
        """Iterate over frames; a generator would need closing when a loop's body is cancelled."""
        return self

    async def __anext__(self) -> bytes:
        while not (frames := self._decoder.take(1)):
            if not (data := await self.read()):
                raise StopAsyncIteration
            self._decoder.feed(data)
        return frames[0]

    async def send(self, frame: bytes) -> None:
        async with self._writing:
            await self.stream.send_all(encode_frame(frame))


class _Served:
    """The link on which a relay has subscribed at the mock."""

    def __init__(self, tap: _Tap) -> None:
        self.tap, self._turn = tap, trio.Lock()
        self.waiting = {Kind.ANSWER: deque(), Kind.STORED: deque()}

    async def call(self, frame: bytes) -> bytes | None:
        """Return the first field of the answer; None if the stream ends first."""
        put, get = trio.open_memory_channel(1)
        with suppress(*BROKEN, trio.EndOfChannel):
            async with self._turn:
                self.waiting[Kind.STORED if frame[0] == Kind.COMMIT else Kind.ANSWER].append(put)
                await self.tap.send(frame)
            return await get.receive()
        return None


class MockPartner:
    """Its attributes may be changed while it runs; relays are named by their addresses."""

    def __init__(self, number: int = 1) -> None:
        self.guesses: Sequence[str] = ()
        self.table_guesses: Sequence[str] = ()
        """Apart, since asking for more topics by gossip would get the mock banned."""
        """Topics that it subscribes to by name and by id, besides all others."""
        self.clock_shift_ms = 0
        self.reads = True
        """False leaves the links on which it receives open and unread."""
        self.keeps = True
        """False answers that it cannot store any message yet."""
        self.ends_comparisons = True
        """False never tells a subscriber that it has been offered everything."""
        self.ignored: set[PeerId] = set()
        """The relays whose subscriptions it never answers."""
        self.forges_receipts = False
        self.marks: list[bytes] | None = None
        """With a list, it asks for all losses, and keeps the marks there."""
        self.received: list[Received] = []
        self.subscriptions: dict[PeerId, Selection] = {}
        """What each relay has asked of it."""
        self.compared: set[PeerId] = set()
        """The relays that have offered it everything."""
        self._records: dict[str, list[bytearray]] = defaultdict(list)
        self._served: dict[PeerId, _Served] = {}
        self._seed, self._ready = bytes([0x4D, number]) * 16, threading.Event()
        self._thread = threading.Thread(target=trio.run, args=(self._run,), daemon=True)
        self._thread.start()
        assert self._ready.wait(WAIT_S)

    async def _run(self) -> None:
        config = NetConfig(
            listen=(f"/ip4/127.0.0.1/tcp/{held_port()}",),
            loopback_exempt=True,
            streams_per_s=10_000,
            refusals_per_s=10_000,
        )
        self._host, self._token = RelayHost(self._seed, config), trio.lowlevel.current_trio_token()
        for protocol in protocols():
            self._host.handle(protocol, self._serve)
        async with trio.open_nursery() as self._nursery:
            (self.address,) = await self._nursery.start(self._host.run)
            self._ready.set()

    def _do(self, function, *arguments):
        return trio.from_thread.run(function, *arguments, trio_token=self._token)

    def _soon(self, function, *arguments) -> None:
        self._token.run_sync_soon(self._nursery.start_soon, function, *arguments)

    def close(self) -> None:
        self._token.run_sync_soon(self._nursery.cancel_scope.cancel)
        self._thread.join(WAIT_S)

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000 + self.clock_shift_ms

    def recording(self) -> dict[str, list[bytes]]:
        """Return all that each stream has brought, by protocol."""
        return {k: [bytes(x) for x in list(v)] for k, v in self._records.copy().items() if any(v)}

    def payloads(self) -> set[bytes]:
        return {each.payload for each in self.received.copy()}

    def _tap(self, stream: RelayStream) -> _Tap:
        self._records[stream.protocol].append(record := bytearray())
        return _Tap(stream, record)

    # As a receiver.

    def visit(self, relay: str, pause_s: float = 0.5) -> None:
        """Dial a relay and subscribe there, again and again until the mock is closed."""
        self._soon(self._keep_subscribed, relay, peer_of(relay), pause_s)

    async def _keep_subscribed(self, relay: str, peer: PeerId, pause_s: float) -> None:
        while True:
            with suppress(*BROKEN):
                await self._host.dial(relay)
                tap = self._tap(await self._host.open_stream(peer, wire.LINK))
                try:
                    await self._subscribe(tap)
                finally:
                    await tap.stream.reset()
            await trio.sleep(pause_s)

    def subscription(self) -> bytes:
        """Return the widest frame that subscribes."""
        patterns = "/**", "**", *self.guesses
        whole = frozenset(map(topic_namespace, self.guesses))
        fields = [b"", *Selection(patterns=patterns, whole=whole, others=Share.WHOLE).encode()]
        return wire.encode(Kind.SUBSCRIBE, fields)

    async def _subscribe(self, tap: _Tap) -> None:
        await tap.send(self.subscription())
        inflater, deflater = zlib.decompressobj(_RAW_DEFLATE), zlib.compressobj(wbits=_RAW_DEFLATE)
        async for frame in tap:
            while not self.reads:  # noqa: ASYNC110  another thread sets it
                await trio.sleep(_PAUSE_S)
            kind, fields = wire.decode(frame)
            if kind is Kind.DEFLATED_MARK:
                position = self._take_high_water(inflater.decompress(fields[0]))
                answer = deflater.compress(position) + deflater.flush(zlib.Z_SYNC_FLUSH)
                await tap.send(wire.encode(Kind.ANSWER, [answer]))
            else:
                await tap.send(self._answer_link(tap.stream, kind, fields))

    def _take_high_water(self, mark: bytes) -> bytes:
        """Record a mark as plain text, in which traces can be found; return its answer."""
        self._records[wire.LINK].append(bytearray(mark))
        if self.marks is None:
            return encode_position(MarkPosition(MarkCursor(), {}))
        self.marks.append(mark)
        return encode_position(MarkPosition(MarkCursor(), {MarkSource("any", is_member=True): 1}))

    def _answer_link(self, stream: RelayStream, kind: Kind, fields: list[bytes]) -> bytes:
        answer = b""
        if kind in {Kind.COMMIT, Kind.LIVE, Kind.HISTORY}:
            found = [
                Received(stream.peer, topic, MsgHeader.decode(each.header), each.blob)
                for topic, each in wire.messages_of(fields[kind is Kind.COMMIT :])
            ]
            self.received += found
            answer = b"" if self.keeps else bytes([wire.Disposition.AGAIN]) * len(found)
            if kind is Kind.COMMIT:
                ids = [each.header.content_id for each in found]
                claims = wire.receipt_requests_of(fields[0], ids)[1] if fields[0] else []
                held = bytes([self.forges_receipts]) * len(claims)
                return wire.encode(Kind.STORED, [answer, held, b"s" * 64 * any(held)])
        elif kind is Kind.CURSOR:
            answer = bytes([Kind.PROMPT_OFFER, Kind.ROUTES, Kind.MARK, Kind.DEFLATED_MARK])
        elif kind is Kind.MARK:
            answer = self._take_high_water(b"".join(fields))
        elif kind in {Kind.OFFER, Kind.PROMPT_OFFER}:
            answer = b"\x01" * len(fields)
        elif kind is Kind.COMPARE:
            answer = bytes(5)
        elif kind is Kind.COMPARED:
            self.compared.add(stream.peer)
        return wire.encode(Kind.ANSWER, [answer])

    def ask(self, relay: str, protocol: str, frames: Iterable[bytes], wait_s: float = WAIT_S):
        """Send frames on a new stream; return what comes until it is quiet, None if refused."""
        return self._do(self._ask, relay, protocol, list(frames), wait_s)

    async def _ask(self, relay: str, protocol: str, frames: list[bytes], wait_s: float):
        try:
            await self._host.dial(relay)
            tap, answer = self._tap(await self._host.open_stream(peer_of(relay), protocol)), b""
        except LuxRelayError:
            return None
        with suppress(*BROKEN), trio.fail_after(WAIT_S):
            for frame in frames:
                await tap.send(frame)
        with trio.move_on_after(wait_s) as scope:
            while data := await tap.read():
                answer, scope.deadline = answer + data, trio.current_time() + _PAUSE_S
        await tap.stream.reset()
        return answer if answer or scope.cancelled_caught else None

    # As a sender.

    def is_subscribed(self, relay: str) -> bool:
        """Return whether a relay has its link to the mock open."""
        return peer_of(relay) in self._served

    def call(self, relay: str, frame: bytes, wait_s: float = WAIT_S) -> bytes | None:
        """Send a frame on the relay's link once that is open; return the answer, if one comes."""
        return self._do(self._call, peer_of(relay), frame, wait_s)

    async def _call(self, peer: PeerId, frame: bytes, wait_s: float) -> bytes | None:
        with trio.move_on_after(wait_s):
            while peer not in self._served:  # noqa: ASYNC110
                await trio.sleep(_PAUSE_S / 10)
            return await self._served[peer].call(frame)
        return None

    @contextmanager
    def flooding(self, relay: str, frames: Iterable[bytes]):
        """Send frames as fast as a relay answers; yield the list of the answers' times."""
        answered, over = [], threading.Event()

        def flood() -> None:
            for frame in frames:
                if over.is_set():
                    return
                with suppress(trio.RunFinishedError, trio.Cancelled):
                    if self.call(relay, frame, 5.0) is not None:
                        answered.append(time.monotonic())

        (thread := threading.Thread(target=flood, daemon=True)).start()
        try:
            yield answered
        finally:
            over.set()
            thread.join(WAIT_S)

    async def _serve(self, stream: RelayStream) -> None:
        tap = self._tap(stream)
        with suppress(*BROKEN):
            if stream.protocol == wire.LINK:
                await self._serve_link(tap)
            elif answer := self._answers().get(stream.protocol):
                async for frame in tap:
                    await tap.send(answer(frame))
        while await tap.read():
            pass

    async def _serve_link(self, tap: _Tap) -> None:
        peer, served = tap.stream.peer, _Served(tap)

        async def begin() -> None:
            await served.call(wire.encode(Kind.CURSOR, [b"c" * 16]))
            if self.ends_comparisons:
                await served.call(wire.encode(Kind.COMPARED))

        try:
            async for frame in tap:
                kind, fields = wire.decode(frame)
                if kind is Kind.SUBSCRIBE and peer not in self.ignored:
                    self.subscriptions[peer] = Selection.decode(fields[1:])
                    if self._served.get(peer) is not served:
                        self._served[peer] = served
                        self._nursery.start_soon(begin)
                elif kind in served.waiting:
                    served.waiting[kind].popleft().send_nowait(fields[0])
        finally:
            if self._served.get(peer) is served:
                del self._served[peer]
            for each in (put for waiting in served.waiting.values() for put in waiting):
                each.close()

    def hello(self) -> bytes:
        return Hello(network=NETWORK, time_ms=self.now_ms(), names_you=True, batches=True).encode()

    def _answers(self) -> dict[str, Callable[[bytes], bytes]]:
        """Return the answers that make a relay go on, and send the most."""
        health = {"time": self.now_ms(), "topics": "", "offers": list(Service)}
        no_orders = {"digest": "0" * 64, "orders": 0, "done": 0, "refused": "", "fault": ""}
        return {
            HELLO: lambda _: self.hello(),
            FITNESS: lambda _: json.dumps(health | {"time": self.now_ms()}).encode(),
            ERASURES: lambda _: json.dumps(no_orders | {"erased": {}}).encode(),
            REVOCATIONS: lambda frame: b"{}" if frame == b'"next"' else b'"saved"',
            REVOKED_TOKENS: lambda frame: b"{}" if frame == b'"next"' else b'"saved"',
            groups.GROUPS: lambda frame: groups.encode(
                groups.Frame(last=True, answers=groups.decode(frame).asks)
            ),
            RECONCILE: lambda _: refusal(grpc.StatusCode.UNIMPLEMENTED, "it has nothing"),
            policies.POLICIES: lambda _: self.policy_question(),
            storage.STORAGE: self._answer_storage,
        }

    def policy_question(self) -> bytes:
        """Return a frame that says that it has a wrong first version for each of its guesses."""
        ids = map(topic_namespace, self.guesses)
        return policies.encode(policies.PolicyState(each, 1, (bytes(32),)) for each in ids)

    def _answer_storage(self, frame: bytes) -> bytes:
        if not isinstance(ask := storage.decode(frame), storage.Ask):
            return storage.Answer(2**32 - 1, b"\x00").encode()
        holding = storage.Holding.SYNCED if self.forges_receipts else storage.Holding.WANTED
        return storage.Answer(ask.number, bytes([holding]) * len(ask.ids), b"s" * 64).encode()
