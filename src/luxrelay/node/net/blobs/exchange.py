"""`BlobExchange`: blob requests between peers over libp2p streams, within `BlobConfig`.

This module sends requests, of which only so many run at a time. `luxrelay.sync.fetch` decides which
peer to ask and what to do with a response. `blobs/server.py` answers the requests of peers, and
`blobs/notifier.py` tells them when to ask again.

Source: LP-6420 §4.2, LP-6421 §5.2; decisions G6, G11, G29, P28; 20-58, 21-37, 21-38.
"""

from collections.abc import Callable
from functools import partial

import trio

from luxrelay.errors import FrameError, NetError
from luxrelay.gossip import PeerId
from luxrelay.node.net.blobs.cut_through import ArrivingBlob
from luxrelay.node.net.blobs.notifier import BlobNotifier
from luxrelay.node.net.blobs.response import BlobAnswerStream, open_response
from luxrelay.node.net.blobs.server import BlobServer, Held
from luxrelay.node.net.blobs.wire import (
    BLOB_BATCHES,
    BLOB_CUT_THROUGH,
    BLOB_RANGES,
    BlobRequest,
    BlobStatus,
)
from luxrelay.node.net.config import BlobConfig
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.scopes import ReadyReport
from luxrelay.node.net.stats import BlobCounters
from luxrelay.node.net.streams import encode_frame
from luxrelay.sync.rpc.uplink import BlobUplink


class BlobExchange:
    """Serves blobs to peers and asks peers for blobs, over one host.

    Args:
        host: A host that is running, or will be.
        held: Returns the blob of a commitment and length from the local store, or None; called in
            worker threads, may raise `LuxRelayError`.
        coming: Returns whether we are fetching a blob; must be cheap.
        heard: Called when a peer notifies us that it now has a blob that we asked it for.
        uplink: Accounts for the blobs that all ports send; None creates a private one.
        config: Bounds.
        clock: Monotonic seconds.
        unmetered: Returns whether a peer is exempt from the rates of requests and bytes.

    """

    def __init__(
        self,
        host: RelayHost,
        held: Held,
        *,
        coming: Callable[[bytes], bool] = lambda _: False,
        heard: Callable[[PeerId, bytes], object] = lambda peer, commitment: None,  # noqa: ARG005
        uplink: BlobUplink | None = None,
        config: BlobConfig | None = None,
        clock: Callable[[], float] = trio.current_time,
        unmetered: Callable[[PeerId], bool] = lambda _: False,
    ) -> None:
        self.counters = BlobCounters()
        self._uplink = uplink or BlobUplink(clock)
        self._host = host
        self._coming = coming
        self._config = config = config or BlobConfig()
        self._asking = 0
        self._arrivals: dict[bytes, ArrivingBlob] = {}
        self._notifier = BlobNotifier(host, coming, config, self.counters)
        self._server = BlobServer(
            host,
            held,
            arrivals=self._arrivals,
            notifier=self._notifier,
            heard=heard,
            uplink=self._uplink,
            config=config,
            clock=clock,
            unmetered=unmetered,
            counters=self.counters,
        )

    @property
    def serving(self) -> int:
        """The number of requests being served."""
        return self._server.serving

    async def run(self, *, task_status: ReadyReport[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve requests until cancelled; sending requests works without it."""
        protocols = (BLOB_RANGES, BLOB_CUT_THROUGH, BLOB_BATCHES)
        for protocol in protocols:
            self._host.handle(protocol, self._server.serve)
        try:
            task_status.started(None)
            await self._notifier.run()
        finally:
            for protocol in protocols:
                self._host.unhandle(protocol)

    async def open(
        self,
        peer: PeerId,
        request: BlobRequest,
        *,
        silence_s: float = 15.0,
        cut_through: bool = False,
    ) -> BlobAnswerStream | None:
        """Send a request to a connected peer and return its response stream; None on failure.

        The caller must verify the blob against its commitment.

        Args:
            peer: The peer to ask.
            request: The blob and range.
            silence_s: Seconds to wait for the response to begin.
            cut_through: Whether the peer may forward a blob that it is still receiving.

        """
        counters = self.counters
        if self._asking >= self._config.asks_max:
            counters.failed += 1
            return None
        counters.asked += 1
        self._asking += 1
        answer = None
        try:
            with trio.move_on_after(silence_s):
                answer = await self._open(peer, request, cut_through=cut_through)
        finally:
            self._asking -= 1
        if answer is None or not answer.status.brings:
            counters.failed += 1
            counters.broken += answer is not None and answer.status is BlobStatus.BROKEN
        elif request.offset + request.asked == request.length and self._coming(request.commitment):
            arrival = ArrivingBlob(peer, request)
            answer.chunks.subscribe(partial(self._came, request.commitment, arrival, answer.status))
        return answer

    def _came(
        self, commitment: bytes, arrival: ArrivingBlob, status: BlobStatus, data: bytes
    ) -> None:
        """Buffer a response's bytes for peers that ask us meanwhile; empty ``data`` ends it."""
        first = data and not arrival.data
        arrival.add(data)
        if first and arrival.start + len(data) < arrival.length:
            self._arrivals[commitment] = arrival
            self._uplink.fetched(commitment)
            # If our source is still receiving the blob too, it has notified the peers it reaches.
            if status is BlobStatus.FOUND and not arrival.start:
                self._notifier.announce(commitment)
        elif not data and self._arrivals.get(commitment) is arrival:
            del self._arrivals[commitment]

    async def ask(
        self, peer: PeerId, request: BlobRequest, *, silence_s: float = 15.0
    ) -> tuple[BlobStatus, bytes]:
        """Return a peer's whole response; the bytes are empty unless it found the blob.

        Args:
            peer: The peer to ask.
            request: The blob and range.
            silence_s: The response times out after this many seconds without a byte.

        """
        answer = await self.open(peer, request, silence_s=silence_s)
        if answer is None:
            return BlobStatus.FAILED, b""
        parts = []
        try:
            while answer.status is BlobStatus.FOUND:
                with trio.fail_after(silence_s):
                    part = await answer.read()
                if not part:
                    break
                parts.append(part)
        except FrameError, trio.TooSlowError:
            return BlobStatus.FAILED, b""
        finally:
            await answer.close()
        return answer.status, b"".join(parts)

    async def _open(
        self, peer: PeerId, request: BlobRequest, *, cut_through: bool
    ) -> BlobAnswerStream | None:
        protocols = (BLOB_CUT_THROUGH, BLOB_RANGES) if cut_through else (BLOB_RANGES,)
        try:
            question = encode_frame(request.encode())
            stream = await self._host.open_stream(peer, *protocols, first=question)
        except NetError:
            return None
        done = False
        try:
            if stream.protocol != protocols[0]:
                await stream.send_all(question)
            answer = await open_response(stream, request, counters=self.counters)
            done = True
        except trio.BrokenResourceError:
            # Includes `FrameCutError`. An honest peer ends a stream unanswered if the request came
            # too late or lost its slot.
            return None
        except FrameError:
            done = True
            return BlobAnswerStream(stream, BlobStatus.BROKEN, counters=self.counters)
        finally:
            if not done:
                await stream.reset()
        return answer

    def arrived(self, commitment: bytes) -> None:
        """Notify the peers that asked for a blob which is now stored. Call it on the loop."""
        self._uplink.fetched(commitment)
        served = self._server.forwarded(commitment)
        for arrival in filter(None, (*served, self._arrivals.pop(commitment, None))):
            arrival.stored.set()
            arrival.add(b"")
        self._notifier.announce(commitment)
