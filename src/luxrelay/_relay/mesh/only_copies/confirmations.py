"""Asks a peer which messages it has stored with their payloads, and answers such questions.

    request  = one frame: a content id for each message
    response = one frame: a byte for each, 1 if it is stored whole

A peer that has used up its CPU budget gets no response. Relays before 0.7.0 lack the protocol, so
their answer is derived from the sequences that they list and the payloads that they have.

A confirmation is the peer's word. No proof could keep a peer from deleting a message afterwards.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from luxrelay._relay.core.rounds import abandoned_on_cancel
from luxrelay._relay.mesh.only_copies.table import OnlyCopy
from luxrelay._relay.net._blobs.wire import CONFIRMATIONS, BlobRequest, BlobStatus
from luxrelay._relay.net.blobs import BlobExchange
from luxrelay._relay.net.host import RelayHost
from luxrelay._relay.net.peer_streams import BROKEN, InboundStreams
from luxrelay._relay.net.reconcile import ReconcileStreams
from luxrelay._relay.net.streams import RelayStream, encode_frame, read_frame
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.seq_ranges import SeqRanges, inside
from luxrelay.gossip import PeerId

if TYPE_CHECKING:
    from random import Random

IDS_MAX: Final = 1_024
TIMEOUT_S: Final = 15.0
"""On a narrow link a question waits behind the messages that it is about."""
_LOOKUPS_MAX: Final = 2
_PROBES_MAX: Final = 8
"""Payloads that one round asks an older relay for; it answers 20 requests a second."""


class PeerConfirmations:
    """Both sides of the protocol; on the loop.

    Args:
        host: Has the connections.
        is_whole: Returns whether the store has a message with its payload; blocks.
        is_cut_off: Returns whether the node has lost the network. It then confirms nothing, because
            the light nodes that it still has would take their messages for delivered.

    """

    def __init__(
        self,
        host: RelayHost,
        is_whole: Callable[[ContentId], bool],
        is_cut_off: Callable[[], bool] = bool,
    ) -> None:
        self._host, self._is_whole, self._is_cut_off = host, is_whole, is_cut_off
        self._inbound, self._lookups = InboundStreams(), trio.CapacityLimiter(_LOOKUPS_MAX)
        host.handle(CONFIRMATIONS, self._serve)

    async def ask(self, peer: PeerId, content_ids: Sequence[ContentId]) -> set[ContentId]:
        """Return those of up to `IDS_MAX` messages that a peer has; none if it does not answer."""
        with suppress(*BROKEN), trio.fail_after(TIMEOUT_S):
            question = encode_frame(b"".join(content_ids))
            stream = await self._host.open_stream(peer, CONFIRMATIONS, first=question)
            try:
                answer = await read_frame(stream, len(content_ids))
            finally:
                await stream.reset()
            return {each for each, has in zip(content_ids, answer, strict=False) if has == 1}
        return set()

    async def _serve(self, stream: RelayStream) -> None:
        with self._inbound.serving(stream), trio.fail_after(TIMEOUT_S):
            question = await read_frame(stream, IDS_MAX * HASH_BYTES)
            if len(question) % HASH_BYTES:
                return
            address, look_up = self._host.remote_host(stream.peer), partial(self._answer, question)
            answer = await self._host.charges.look_up(stream.peer, address, look_up, self._lookups)
            if answer is not None:
                await stream.send_all(encode_frame(answer))
                await stream.receive_some(1)  # a reset could overtake the frame

    def _answer(self, question: bytes) -> bytes:
        starts = range(0, len(question), HASH_BYTES)
        if self._is_cut_off():
            return bytes(len(starts))
        return bytes(self._is_whole(ContentId(question[at : at + HASH_BYTES])) for at in starts)


class DerivedConfirmations:
    """Finds out the same of a peer without the protocol; on the loop.

    Args:
        streams: Lists the sequences that a peer has.
        exchange: Asks it for the first byte of a payload; None if blob streams are off.
        was_fetched: Returns whether a payload has lately been served to some peer.
        inline_blob_max: Largest payload that goes with its header to a topic's subscribers, bytes.
        rng: Chooses the payloads to ask for.

    """

    def __init__(
        self,
        streams: ReconcileStreams,
        exchange: BlobExchange | None,
        *,
        was_fetched: Callable[[bytes], bool],
        inline_blob_max: int,
        rng: Random,
    ) -> None:
        self._streams, self._exchange = streams, exchange
        self._was_fetched, self._inline_blob_max, self._rng = was_fetched, inline_blob_max, rng

    async def ask(
        self, peer: PeerId, topic: NamespaceId, entries: Sequence[OnlyCopy], *, follows: bool
    ) -> set[ContentId]:
        """Return those messages of a topic that a peer has; ``follows`` if it subscribes to it."""
        confirmed, inline_max = set[ContentId](), self._inline_blob_max if follows else 0
        with suppress(*BROKEN), trio.fail_after(TIMEOUT_S), self._streams.client(peer) as client:
            held: Mapping[NamespaceId, SeqRanges] = await abandoned_on_cancel(
                lambda: {
                    lane.namespace_id: [(x.first, x.last) for x in lane.spans]
                    for lane in client.list_held(topic)
                }
            )
            doubtful = []
            for each in entries:
                if not inside(held.get(each.lane, ()), each.seq):
                    continue
                if each.blob_len <= inline_max or self._was_fetched(each.commitment):
                    confirmed.add(each.content_id)
                else:
                    doubtful.append(each)
            for each in self._rng.sample(doubtful, min(len(doubtful), _PROBES_MAX)):
                if await self._has_payload(peer, each):
                    confirmed.add(each.content_id)
        return confirmed

    async def _has_payload(self, peer: PeerId, entry: OnlyCopy) -> bool:
        if self._exchange is None:
            return False
        request = BlobRequest(commitment=entry.commitment, length=entry.blob_len, count=1)
        return (await self._exchange.ask(peer, request))[0] in {BlobStatus.FOUND, BlobStatus.LATER}
