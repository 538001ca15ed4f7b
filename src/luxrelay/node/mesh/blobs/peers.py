"""Lets worker threads fetch blobs from gossip peers, whose streams run on the trio loop.

Only connected peers are asked; `luxrelay.node.mesh.blobs.providers` connects to others.

Source: LP-6420 §3.2, §4.2; decisions G10, P28.
"""

import random
from collections.abc import Callable, Coroutine, Generator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import trio

from luxrelay.bus import constants as c
from luxrelay.errors import FrameError, NetError, SyncProtocolError, SyncUnreachableError
from luxrelay.gossip import PeerId
from luxrelay.node.core.blobs.missing import WantedBlob, WantedBlobs
from luxrelay.node.mesh.blobs.hints import HintCache
from luxrelay.node.net.addresses import peer_id_from_text, peer_text
from luxrelay.node.net.blobs.batch import BatchAnswer, ask_batch
from luxrelay.node.net.blobs.exchange import BlobExchange
from luxrelay.node.net.blobs.response import BlobAnswerStream
from luxrelay.node.net.blobs.wire import BLOB_BATCHES, BlobRequest, BlobStatus, CommitmentKind
from luxrelay.node.net.gossip_state import GossipState
from luxrelay.node.net.host import RelayHost
from luxrelay.sync.fetch import AskBlob
from luxrelay.sync.messages import BlobAnswer
from luxrelay.sync.rpc.scope import CallScope
from luxrelay.sync.rpc.stream_kinds import PREFIX

NAMED_MAX: Final = 6
"""The most peers that are asked first, because they announced, sent or hinted at the blob."""
BUSY_AGAIN_MS: Final = 500
"""The delay before a busy peer is asked again, in milliseconds; the fetcher doubles it."""
OTHERS_MAX: Final = 6
"""The most further connected peers that are asked, chosen at random."""


class BlobPeers:
    """Makes the gossip peers available to a `BlobFetcher`.

    Create it on the trio loop that runs the host.

    Args:
        host: The host whose peers are asked.
        exchange: Sends the requests.
        wanted: Knows the peers that announced or sent a header.
        hints: Knows the peers that hinted at a blob.
        gossip: Knows what each peer's hello says.
        clock_ms: Unix milliseconds.
        rng: Chooses the other peers.

    """

    def __init__(
        self,
        host: RelayHost,
        exchange: BlobExchange,
        *,
        wanted: WantedBlobs,
        hints: HintCache,
        gossip: GossipState,
        clock_ms: Callable[[], int],
        rng: random.Random,
    ) -> None:
        self._host = host
        self._exchange = exchange
        self._wanted = wanted
        self._hints = hints
        self._clock_ms = clock_ms
        self._rng = rng
        self._gossip = gossip
        self._token = trio.lowlevel.current_trio_token()

    def peers(self, commitment: bytes) -> tuple[Sequence[str], Sequence[str]]:
        """Return the connected peers that should have a blob, and some others."""
        try:
            connected = self._on_loop(self._connected)
        except NetError:
            return (), ()
        wanted = self._wanted.find(commitment)
        said = (
            *(wanted.holders if wanted is not None else ()),
            *self._hints.providers(commitment, self._clock_ms()),  # last: anybody can sign one
        )
        named = [PeerId(each) for each in dict.fromkeys(said) if each in connected][:NAMED_MAX]
        left = [each for each in connected if each not in named]
        others = self._rng.sample(left, min(OTHERS_MAX, len(left)))
        return [source_name(each) for each in named], [source_name(each) for each in others]

    def holders(self, wanted: WantedBlob) -> list[PeerId]:
        """Return the peers that should have a blob, connected or not, the likeliest first."""
        hinted = self._hints.providers(wanted.commitment, self._clock_ms())
        return [*map(PeerId, wanted.holders), *hinted]

    def batch_support(self) -> dict[PeerId, bool]:
        """Return the connected peers, each with whether it serves batches."""
        return {peer: self._gossip.serves(peer, BLOB_BATCHES) for peer in self._gossip.links.copy()}

    def ask_batch(
        self, peer: PeerId, requests: Sequence[BlobRequest], timeout_s: float
    ) -> BatchAnswer:
        """Request some blobs from a peer; raises `NetError` if the node is stopping."""
        ask = partial(ask_batch, timeout_s=timeout_s, counters=self._exchange.counters)
        return self._on_loop(partial(ask, self._host, peer, requests))

    def new_holders(self, commitment: bytes) -> Sequence[str]:
        """Return the peers that just announced a blob; after a hint, all that should have it."""
        wanted = self._wanted.find(commitment)
        if wanted is not None and wanted.said and all(wanted.said):
            return [source_name(PeerId(each)) for each in wanted.said]
        return self.peers(commitment)[0]

    def hosts(self) -> dict[str, str]:
        """Return the connected peers by IP address, one for each address."""
        try:
            return self._on_loop(self._remote_hosts)
        except NetError:
            return {}

    def ask(self, ask: AskBlob, silence_s: float, scope: CallScope) -> BlobAnswer | None:
        """Request a blob from a peer; return None if the peer does not have it.

        Raises:
            NetError: the node is stopping.
            SyncUnreachableError: the peer gives no answer, or is busy.
            SyncProtocolError: its answer violates the protocol.

        """
        kind = CommitmentKind.KZG if self._wanted.is_kzg(ask.commitment) else CommitmentKind.SHA3
        request = BlobRequest(
            commitment=ask.commitment,
            length=ask.length,
            kind=kind if ask.exact else CommitmentKind.SIDECAR,
            offset=ask.offset,
            count=ask.count,
        )
        peer = peer_id_from_text(ask.peer.removeprefix(PREFIX))
        if ask.length > c.MAX_BLOB_BYTES and not self._gossip.takes_kzg(peer):
            return None  # only a KZG blob is so long, and the peer stores none
        dropped = _Dropped(self._token)
        scope.enter(dropped.drop)
        answer = None
        try:
            opened = partial(self._exchange.open, silence_s=silence_s, cut_through=ask.cut_through)
            answer = self._on_loop(lambda: dropped.unless(opened(peer, request)))
            return _taken(answer, ask.peer, self._parts(answer, dropped, silence_s, scope))
        finally:
            if answer is None or not answer.status.brings:
                scope.leave(dropped.drop)
                if answer is not None:
                    self._on_loop(answer.close)

    def _parts(
        self,
        answer: BlobAnswerStream | None,
        dropped: _Dropped,
        silence_s: float,
        scope: CallScope,
    ) -> Generator[bytes]:
        if answer is None:
            return
        try:
            while part := self._on_loop(lambda: dropped.unless(_read(answer, silence_s))):
                yield part
        finally:
            scope.leave(dropped.drop)
            with suppress(NetError):
                self._on_loop(answer.close)

    async def _connected(self) -> tuple[PeerId, ...]:
        return self._host.connected()

    async def _remote_hosts(self) -> dict[str, str]:
        return {self._host.remote_host(each): source_name(each) for each in self._host.connected()}

    def _on_loop[T](self, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        try:
            return trio.from_thread.run(call, trio_token=self._token)
        except (trio.RunFinishedError, trio.Cancelled) as error:
            raise NetError("the node is stopping", where="blob stream") from error


def source_name(peer: PeerId) -> str:
    """Return the name under which the fetchers know a gossip peer."""
    return PREFIX + peer_text(peer)


def _taken(
    answer: BlobAnswerStream | None, peer: str, parts: Generator[bytes]
) -> BlobAnswer | None:
    """Convert a peer's response for the fetcher.

    Raises:
        SyncUnreachableError: there is none, or the peer is busy.
        SyncProtocolError: it breaks the protocol.

    """
    if answer is None:
        raise SyncUnreachableError("the peer does not answer about a blob", where=peer)
    if answer.status.brings:
        return BlobAnswer(answer.total, parts, arriving=answer.status is BlobStatus.ARRIVING)
    if answer.status is BlobStatus.LATER:
        return BlobAnswer(0, parts, answer.total / 1000)
    if answer.status is BlobStatus.BUSY:
        busy = SyncUnreachableError("the peer is busy", where=peer)
        busy.retry_after_ms = BUSY_AGAIN_MS
        raise busy
    if answer.status is BlobStatus.BROKEN:
        raise SyncProtocolError("an answer that breaks the protocol", where=peer)
    return None


async def _read(answer: BlobAnswerStream, silence_s: float) -> bytes:
    """Return the next bytes of a response; empty at its end.

    Raises:
        SyncUnreachableError: it ended early, or nothing came for too long.

    """
    try:
        with trio.fail_after(silence_s):
            return await answer.read()
    except (FrameError, trio.TooSlowError) as error:
        raise SyncUnreachableError("the answer about a blob ended", where="blob stream") from error


class _Dropped:
    """Lets any thread cancel what one request awaits on the loop."""

    def __init__(self, token: trio.lowlevel.TrioToken) -> None:
        self._token = token
        self._over = False
        self._scope: trio.CancelScope | None = None

    def drop(self) -> None:
        """Cancel the current wait and all later ones."""
        self._over = True
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._cancel)

    def _cancel(self) -> None:
        if self._scope is not None:
            self._scope.cancel()

    async def unless[T](self, call: Coroutine[Any, Any, T]) -> T:
        """Await ``call``, unless the request is dropped.

        Raises:
            SyncUnreachableError: it was dropped.

        """
        with trio.CancelScope() as self._scope:
            if self._over:
                self._scope.cancel()
            return await call
        raise SyncUnreachableError("the request was dropped", where="blob stream")
