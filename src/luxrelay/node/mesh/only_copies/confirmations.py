"""Asks a peer which messages it has stored with their payloads, and answers such questions.

    request  = one frame: a content id for each message
    response = one frame: a byte for each, 1 if it is stored whole

A peer that has used up its CPU budget gets no response.

A confirmation is the peer's word. No proof could keep a peer from deleting a message afterwards.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from luxrelay.bus import ContentId
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.gossip import PeerId
from luxrelay.node.net.blobs.wire import CONFIRMATIONS
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.peer_streams import BROKEN, InboundStreams
from luxrelay.node.net.streams import RelayStream, encode_frame, read_frame

IDS_MAX: Final = 1_024
TIMEOUT_S: Final = 15.0
"""On a narrow link a question waits behind the messages that it is about."""
_LOOKUPS_MAX: Final = 2


class PeerConfirmations:
    """Asks a peer which messages it has stored with their payloads, and answers the same.

    It implements both sides of the protocol. It runs on the loop.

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
