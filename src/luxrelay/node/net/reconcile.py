"""The reconcile stream: comparison with a peer, and transfer of missing messages.

`/lux/relay/reconcile/1.0.0` carries interval lists, Merkle sync and range-based reconciliation, and
the messages that they find, between peers whose gRPC address is unknown. A frame is an unsigned
varint length and that many bytes; `luxrelay.sync.rpc.stream_kinds` defines the contents.

*Server*: the same servicer as over gRPC, in worker threads, with the same turns and rates. Streams
are limited per peer, address and subnet, and in all; each has a limit on its requests, a timeout
for each and a lifetime. When all slots are taken, or those of the peer's address or subnet, the
oldest stream among them is evicted if it has run for `yield_s`. A peer that exceeds a limit, sends
too long a frame or stops inside one loses only the stream.

*Client*: `StreamClient` in a worker thread, over a carrier that returns to the loop for each frame,
with limits on the frames and duration of an answer.

Source: docs/development/architecture.md; decisions J4, J5, J11; retention document, "Merkle Tree
Implications".
"""

import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, fields, replace
from random import Random
from typing import Final

import trio

from luxrelay.base.metrics import counter
from luxrelay.errors import ConfigError, FrameError, NetError
from luxrelay.gossip import PeerId
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.config import COALESCED_BYTES
from luxrelay.node.net.connections import ConnectionLimits
from luxrelay.node.net.host import RelayHost, declined
from luxrelay.node.net.streams import FrameCutError, FrameDecoder, RelayStream, encode_frame
from luxrelay.node.sync.reading import SyncServicer
from luxrelay.node.sync.stream_answers import AnsweringStream
from luxrelay.sync.rpc.config import FRAME_BYTES_MAX, SyncClientConfig
from luxrelay.sync.rpc.stream_calls import CarrierError, StreamClient
from luxrelay.sync.rpc.stream_kinds import PREFIX, StreamKind

RECONCILE: Final = "/lux/relay/reconcile/1.0.0"
PIECE_BYTES: Final = 16 * 1024
"""Bytes of an answer that a peer must read within `ReconcileStreamConfig.idle_s`: 13 kbit/s."""
_READ_BYTES: Final = 262_144
_NO_STREAM: Final = "the stream is gone"
_PART: Final = b"\x00"


@dataclass(frozen=True, slots=True, kw_only=True)
class ReconcileStreamConfig:
    """Bounds of the stream, for both sides; every number is positive."""

    streams_max: int = 4
    """Streams of all peers that are answered at one time; a further one is reset."""
    peer_streams_max: int = 2
    """Streams of one peer that are answered at one time: one, and one that is just ending."""
    address_streams_max: int = 2
    """Streams of one IPv4 address or IPv6 /64 that are answered at one time."""
    subnet_streams_max: int = 2
    """Streams of one IPv4 /24 or IPv6 /56 that are answered at one time."""
    yield_s: float = 20.0
    """Seconds after which a stream may be evicted for a new one when all slots are taken."""
    questions_max: int = 512
    """Requests on one stream; then it ends."""
    question_bytes_max: int = FRAME_BYTES_MAX
    """The largest request in bytes; reconciliation messages are the largest."""
    frame_bytes_max: int = FRAME_BYTES_MAX + 1024
    """Largest frame of an answer, bytes; nothing that a servicer makes is larger than 4 MiB."""
    answer_frames_max: int = 65_536
    """The most frames that are accepted in one answer; a listing has one for each namespace."""
    idle_s: float = 10.0
    """The timeout in seconds for the next byte of a request, and for writing each piece of an
    answer; on the client, for the next byte of an answer."""
    question_s: float = 30.0
    """Seconds for a whole request."""
    answer_s: float = 10.0
    """Seconds allowed for building one answer; a page is cut short then."""
    stream_s: float = 120.0
    """Longest life of a stream, seconds, and of one comparison on the asking side."""
    heads_max: int = 65_536
    """The most namespaces accepted from one peer; one that lists more is abandoned."""
    gaps_max: int = 1_000
    """Intervals of one namespace taken from a peer, and gaps of one page."""
    asked_max: int = 3
    """Connected peers, chosen at random, that may be asked for one comparison."""

    def __post_init__(self) -> None:
        """Validate the fields."""
        for each in fields(self):
            if not getattr(self, each.name) > 0:
                raise ConfigError(
                    f"{each.name} must be above zero",
                    where="ReconcileStreamConfig",
                    hint="see its docstring",
                )


@dataclass(slots=True, kw_only=True)
class ReconcileStreamCounters:
    """The server's counters; they only grow."""

    streams: int = counter(
        "luxrelay_reconcile_stream_streams", "Reconcile streams served to peers."
    )
    refused: int = counter(
        "luxrelay_reconcile_stream_refused", "Reconcile streams refused at the stream limit."
    )
    yielded: int = counter(
        "luxrelay_reconcile_stream_yielded",
        "Reconcile streams evicted for a new one at the stream limit.",
    )
    questions: int = counter(
        "luxrelay_reconcile_stream_questions", "Requests received on reconcile streams."
    )
    cut: int = counter(
        "luxrelay_reconcile_stream_cut",
        "Reconcile streams ended by a limit, a timeout or a malformed frame.",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class _ServedStream:
    """An inbound reconcile stream that is being served."""

    peer: PeerId
    host: str
    since: float
    life: trio.CancelScope


class ReconcileStreams:
    """The server and the clients of reconcile streams.

    Args:
        host: The host that carries the streams.
        servicer: Answers the requests; None serves no peer.
        config: Bounds.
        among: Ids of the peers that are answered, base58; None for all.

    """

    def __init__(
        self,
        host: RelayHost,
        servicer: SyncServicer | None,
        config: ReconcileStreamConfig | None = None,
        *,
        among: Container[str] | None = None,
    ) -> None:
        self._among = among
        self._host = host
        self._servicer = servicer
        self._config = config or ReconcileStreamConfig()
        self._places: OrderedDict[int, _ServedStream] = OrderedDict()
        """Streams that are answered, the oldest first."""
        self._number = 0
        self._limits = ConnectionLimits(
            replace(
                host.config,
                address_connections_max=self._config.address_streams_max,
                subnet_connections_max=self._config.subnet_streams_max,
                private_address_connections_max=self._config.address_streams_max,
                private_subnet_connections_max=self._config.subnet_streams_max,
            )
        )
        self.counters = ReconcileStreamCounters()

    def listen(self) -> None:
        """Register the protocol's handler with the host."""
        if self._servicer is not None:
            self._host.handle(RECONCILE, self.serve)

    async def serve(self, stream: RelayStream) -> None:
        """Answer one stream until it ends or a bound is reached."""
        config, peer = self._config, stream.peer
        host, life = self._host.remote_host(peer), trio.CancelScope()
        allowed = self._among is None or peer_text(peer) in self._among
        if self._servicer is None or not allowed or not self._find_slot(peer, host):
            self.counters.refused += 1
            return
        self._number += 1
        number, now = self._number, trio.current_time()
        self._places[number] = _ServedStream(peer=peer, host=host, since=now, life=life)
        self._limits.opened(host)
        self.counters.streams += 1
        session = AnsweringStream(self._servicer, peer_text(peer), config.answer_s, host, peer)
        life.deadline = now + config.stream_s
        try:
            with life:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(_let_go, session)
                    await self._answer(stream, session)
                    nursery.cancel_scope.cancel()
            self.counters.cut += life.cancelled_caught
        finally:
            self._leave(number)
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(session.close)

    def _find_slot(self, peer: PeerId, host: str) -> bool:
        """Find a slot for a peer's stream, evicting the oldest if it has run for `yield_s`."""
        held = sum(place.peer == peer for place in self._places.values())
        if held >= self._config.peer_streams_max:
            return False
        rivals = list(self._places.items())
        if self._limits.refusal(host):  # or two neighbours could keep a peer out for ever
            rivals = [
                (number, place)
                for number, place in rivals
                if place.peer != peer and self._limits.frees(place.host, host)
            ]
        elif len(rivals) < self._config.streams_max:
            return True
        if not rivals:
            return False
        number, oldest = rivals[0]
        if trio.current_time() - oldest.since < self._config.yield_s:
            return False
        self.counters.yielded += 1
        self._leave(number)
        oldest.life.cancel()
        return True

    def _leave(self, number: int) -> None:
        place = self._places.pop(number, None)
        if place is not None:
            self._limits.closed(place.host)

    async def _answer(self, stream: RelayStream, session: AnsweringStream) -> None:
        try:
            await self._questions(stream, session)
        except FrameError, trio.BrokenResourceError, trio.TooSlowError:
            self.counters.cut += 1

    async def _questions(self, stream: RelayStream, session: AnsweringStream) -> None:
        config = self._config
        decoder = FrameDecoder(config.question_bytes_max)
        for _ in range(config.questions_max):
            with trio.fail_after(config.question_s):
                question = await _frame(stream, decoder, config.idle_s)
            if question is None:
                return
            self.counters.questions += 1
            frames = session.answer(question)
            while data := await trio.to_thread.run_sync(_chunk, frames):
                view = memoryview(data)  # one message may be the whole of a large frame
                for start in range(0, len(view), PIECE_BYTES):
                    with trio.fail_after(config.idle_s):
                        await stream.send_all(view[start : start + PIECE_BYTES])
        self.counters.cut += 1

    def client(self, peer: PeerId) -> StreamClient:
        """Return a client for worker threads; called on the loop, closed anywhere."""
        config = self._config
        deadlines = SyncClientConfig(
            call_s=config.idle_s,
            page_s=config.idle_s,
            reconcile_s=config.idle_s,
            transfer_s=config.idle_s,
            heads_page=min(1_000, config.answer_frames_max),
            heads_max=config.heads_max,
            gaps_max=config.gaps_max,
        )
        token = trio.lowlevel.current_trio_token()
        carrier = _Carrier(self._host, peer, config, token)
        return StreamClient(PREFIX + peer_text(peer), carrier, deadlines)

    async def is_declined_by(self, peer: PeerId) -> bool:
        """Return whether a peer does not serve the protocol, so that asking again is pointless."""
        try:
            await _reset(await self._host.open_stream(peer, RECONCILE))
        except NetError as error:
            return declined(error)
        return False

    @asynccontextmanager
    async def clients(
        self, rng: Random, among: Container[str] | None = None
    ) -> AsyncIterator[list[StreamClient]]:
        """Yield clients of a few connected peers; closed afterwards, and when this is cancelled.

        Closing ends what a worker thread waits for, so that a node that stops need not wait.
        With ``among`` only peers of these ids, base58, are chosen.
        """
        peers = sorted(self._host.connected())
        if among is not None:
            peers = [peer for peer in peers if peer_text(peer) in among]
        chosen = rng.sample(peers, min(len(peers), self._config.asked_max))
        made = [self.client(peer) for peer in chosen]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_close_after, made)
            yield made
            nursery.cancel_scope.cancel()


async def _close_after(clients: Sequence[StreamClient]) -> None:
    try:
        await trio.sleep_forever()
    finally:
        for client in clients:
            client.close()


class _Carrier:
    """One stream to a peer, opened on demand; threads call into the loop for each frame."""

    def __init__(
        self,
        host: RelayHost,
        peer: PeerId,
        config: ReconcileStreamConfig,
        token: trio.lowlevel.TrioToken,
    ) -> None:
        self._host = host
        self._peer = peer
        self._config = config
        self._token = token
        self._stream: RelayStream | None = None
        self._decoder = FrameDecoder(config.frame_bytes_max)
        self._until = time.monotonic() + config.stream_s
        self._asked = 0
        """Requests sent on this stream."""

    def ask(self, question: bytes, timeout_s: float) -> Iterator[bytes]:
        """Yield the frames of the answer to one request."""
        if self._asked >= self._config.questions_max // 2 and question[0] != StreamKind.RECONCILE:
            self.drop()  # the server limits requests; a reconciliation must stay on its stream
        whole = False
        try:
            self._run(self._send, question, min(timeout_s, self._left()))
            for _ in range(self._config.answer_frames_max):
                frame = self._run(self._receive, timeout_s, self._left())
                whole = frame[:1] != _PART
                yield frame
                if whole:
                    return
            raise CarrierError("an answer without an end", unusable=True)
        finally:
            if not whole:
                self.drop()

    def _left(self) -> float:
        return max(0.0, self._until - time.monotonic())

    def drop(self) -> None:
        """Reset the stream; the next request opens another."""
        stream, self._stream = self._stream, None
        if stream is None:
            return
        try:
            self._token.run_sync_soon(trio.lowlevel.spawn_system_task, _reset, stream)
        except trio.RunFinishedError:
            return  # the host is closed, and its streams with it

    def _run[Result](self, work: Callable[..., Awaitable[Result]], *values: object) -> Result:
        try:
            return trio.from_thread.run(work, *values, trio_token=self._token)
        except trio.TooSlowError:
            raise CarrierError("no answer in time", late=True) from None
        except (NetError, trio.BrokenResourceError) as error:
            raise CarrierError(str(error) or _NO_STREAM) from None
        except FrameError as error:
            raise CarrierError(str(error), unusable=True) from None
        except trio.RunFinishedError, trio.Cancelled:
            raise CarrierError("this node is stopping") from None

    async def _send(self, question: bytes, timeout_s: float) -> None:
        with trio.fail_after(timeout_s):
            if self._stream is None:
                self._decoder = FrameDecoder(self._config.frame_bytes_max)
                self._asked = 0
                self._stream = await self._host.open_stream(self._peer, RECONCILE)
            self._asked += 1
            await self._stream.send_all(encode_frame(question))

    async def _receive(self, silence_s: float, left_s: float) -> bytes:
        with trio.fail_after(left_s):
            if self._stream is None:
                raise trio.BrokenResourceError("the stream is gone")
            frame = await _frame(self._stream, self._decoder, silence_s)
        if frame is None:
            raise trio.BrokenResourceError("the peer ended the stream")
        return frame


async def _reset(stream: RelayStream) -> None:
    with suppress(Exception):  # it may be gone with its connection
        await stream.reset()


async def _let_go(session: AnsweringStream) -> None:
    """When the stream ends, release a thread that is waiting inside an answer."""
    try:
        await trio.sleep_forever()
    finally:
        session.cancel()


def _chunk(frames: Iterator[bytes]) -> bytes:
    """Return the next frames of an answer, about one write's worth; empty at its end."""
    parts: list[bytes] = []
    size = 0
    for frame in frames:
        parts.append(encode_frame(frame))
        size += len(parts[-1])
        if size >= COALESCED_BYTES:
            break
    return b"".join(parts)


async def _frame(stream: RelayStream, decoder: FrameDecoder, silence_s: float) -> bytes | None:
    """Return the next frame; None at the end of the stream.

    Raises:
        trio.TooSlowError: no byte arrived for ``silence_s``; the whole frame has no deadline.
        FrameCutError: the stream ended inside a frame.
        FrameError: the bytes are no frame, or too many.

    """
    while True:
        frames = decoder.take(1)
        if frames:
            await trio.lowlevel.checkpoint()
            return frames[0]
        with trio.fail_after(silence_s):
            data = await stream.receive_some(_READ_BYTES)
        if not data:
            if decoder.unfinished:
                raise FrameCutError("The stream ended inside a frame")
            return None
        decoder.feed(data)
