"""`SealStreams`: fetches the seals of the cluster's and the partners' relays, and serves ours.

A request is one frame, and so is its answer: a note, or a refusal. A stream serves any number of
them, one at a time.

Source: docs/development/peer-formats.md.
"""

from dataclasses import dataclass, field
from functools import partial
from struct import Struct
from typing import Final

import trio

from luxrelay.base.limits.cost import Price, price_of_bytes
from luxrelay.base.limits.metering import PAYER
from luxrelay.base.limits.peer_meter import PeerMeter, peer_payer
from luxrelay.bus.proofs.storage_receipt import peer_key
from luxrelay.bus.seals.collect import FETCH_S, SealRequest
from luxrelay.bus.seals.seal import CURSOR_BYTES_MAX, NOTE_BYTES_MAX, SealPeriod
from luxrelay.bus.topics.patterns import NAME_BYTES_MAX
from luxrelay.errors import FrameError
from luxrelay.gossip import PeerId
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.seals.service import no_seal
from luxrelay.node.core.seals.signer import SealSigner
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.peer_streams import BROKEN, InboundStreams, refuse
from luxrelay.node.net.streams import RelayStream, encode_frame, read_frame

SEALS: Final = "/lux/relay/seals/1.0.0"
_IDLE_S: Final = 60.0
_WAITING_MAX: Final = 8
"""Requests for one peer. Each of the sync port takes a thread, which a silent peer would keep."""
_REQUEST: Final = Struct(">20sQQB")
"""Topic, period, and the length of the part's start. That follows, and then the topic's name."""
_REQUEST_BYTES_MAX: Final = _REQUEST.size + CURSOR_BYTES_MAX + NAME_BYTES_MAX
_REFUSED: Final = b"refused"
"""The answer is the same for a private topic and an unknown one, so that a partner cannot probe for
names."""


@dataclass(slots=True)
class _Outbound:
    turn: trio.Lock = field(default_factory=trio.Lock)
    stream: RelayStream | None = None


class SealStreams:
    """Fetches seals from the cluster's and the partners' relays, and serves this relay's.

    It implements both sides of the protocol. It runs on the loop.
    """

    def __init__(
        self, host: RelayHost, signer: SealSigner, membership: PeerMembership, meter: PeerMeter
    ) -> None:
        self._host, self._signer, self._membership, self._meter = host, signer, membership, meter
        self._work = WorkerPool(2, 0, meter)
        self._inbound = InboundStreams()
        self._outbound: dict[PeerId, _Outbound] = {}
        """One for each relay of the cluster or of a roster that has been asked."""

    def listen(self) -> None:
        """Accept streams."""
        self._host.handle(SEALS, self._serve, partners=True)

    async def fetch(self, request: SealRequest) -> str:
        """Return the note of the relay that a request names; raises `GatewayError`."""
        peer = PeerId(peer_id_of(peer_key(request.signer)))
        outbound = self._outbound.setdefault(peer, _Outbound())
        if outbound.turn.statistics().tasks_waiting >= _WAITING_MAX:
            raise no_seal(request, "too many requests are waiting for it")
        head = _REQUEST.pack(request.topic, *request.period, len(request.start))
        frame = encode_frame(head + request.start + request.name.encode())
        try:
            with trio.fail_after(FETCH_S):
                async with outbound.turn:
                    answer = await self._exchange(peer, outbound, frame)
        except BROKEN as error:
            why = "it does not answer" if self._host.is_connected(peer) else "it is not connected"
            raise no_seal(request, why) from error
        if answer == _REFUSED:
            raise no_seal(request, "it does not share the topic with this relay")
        return answer.decode(errors="replace")

    async def _exchange(self, peer: PeerId, outbound: _Outbound, frame: bytes) -> bytes:
        while True:
            kept, outbound.stream = outbound.stream, None
            stream = kept or await self._host.open_stream(peer, SEALS)
            try:
                await stream.send_all(frame)
                answer = await read_frame(stream, NOTE_BYTES_MAX)
            except BaseException as error:
                with trio.move_on_after(1) as resetting:
                    resetting.shield = True  # its late answer would be taken for the next one
                    await stream.reset()
                if kept is None or not isinstance(error, BROKEN):
                    raise
            else:
                outbound.stream = stream
                return answer

    async def _serve(self, stream: RelayStream) -> None:
        peer = stream.peer
        if peer not in self._membership.cluster and not self._membership.is_partner(peer):
            await refuse(stream, _REFUSED)
            return
        with self._inbound.serving(stream):
            while True:
                with trio.fail_after(_IDLE_S):
                    frame = await read_frame(stream, _REQUEST_BYTES_MAX)
                    await stream.send_all(encode_frame(await self._answer(peer, _request(frame))))

    async def _answer(self, peer: PeerId, request: SealRequest) -> bytes:
        """Return a note or the refusal, at the expense of the peer's CPU budget."""
        payer = peer_payer(peer, self._host.remote_host(peer))
        while wait_s := self._meter.take(payer, Price.CALL):  # noqa: ASYNC110  time refills it
            await trio.sleep(wait_s)
        if not self._signer.may_have(peer, request):
            return _REFUSED
        member = self._membership.firm_of(peer)
        PAYER.set(payer if member else None)
        note = (await self._work.wait_and_run(partial(self._signer.sign, request, member))).note
        self._meter.settle(payer, price_of_bytes(len(note)))
        return note.encode()


def _request(frame: bytes) -> SealRequest:
    if len(frame) >= _REQUEST.size:
        topic, since_ms, until_ms, length = _REQUEST.unpack_from(frame)
        period, rest = SealPeriod(since_ms, until_ms), frame[_REQUEST.size :]
        if period.is_within_a_day and length <= CURSOR_BYTES_MAX:
            name = rest[length:].decode(errors="replace")
            # The relay that exports may no longer have what this one has outside the period.
            return SealRequest(topic, period, start=rest[:length], name=name, is_exact=True)
    raise FrameError("the frame is malformed", where="a request for a seal")
