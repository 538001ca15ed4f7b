"""`BlobServer`: answers peers' requests for blobs, within `BlobConfig`.

A relay answers only with blobs that it has stored or is receiving, so a request is never forwarded
and an unknown commitment costs one lookup.

Limits: a response is no longer than the length requested. Serving is limited in concurrent streams,
in total and per peer, and in requests and bytes per second per peer. A request above a limit gets
BUSY, which costs one byte and no lookup. A request and its length are charged before the lookup;
MISSING refunds the bytes but not the request. A batch (`batch.py`) is one request. A peer
that has used up its CPU budget gets BUSY as well.

A response may take as long as its link needs, but a peer that reads nothing for ``stall_s`` is
reset. When all slots are in use, a new request evicts the slowest response older than ``grace_s``;
that requester continues with a range.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate
from math import ceil
from typing import Final

import trio

from luxrelay.bus.crypto.kzg_blob import claims
from luxrelay.bus.rules.limits import LimitConfig, Rate, RateLimiter
from luxrelay.errors import AddressError, FrameError, LuxRelayError
from luxrelay.gossip import PeerId
from luxrelay.node.net.addresses import peer_id_from_text, peer_text
from luxrelay.node.net.blobs.batch import BATCH_REQUEST_BYTES_MAX, decode_batch
from luxrelay.node.net.blobs.cut_through import ArrivingBlob, CutThrough
from luxrelay.node.net.blobs.notifier import BlobNotifier
from luxrelay.node.net.blobs.wire import (
    BLOB_BATCHES,
    BLOB_CUT_THROUGH,
    RANGE,
    TOTAL,
    BlobRequest,
    BlobStatus,
    CommitmentKind,
)
from luxrelay.node.net.config import BlobConfig
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.stats import BlobCounters
from luxrelay.node.net.streams import RelayStream, read_frame
from luxrelay.sync.rpc.uplink import FEW_PEERS, BlobUplink

PIECE_BYTES: Final = 16 * 1024
"""Bytes of a response that are written at a time: one second at 128 kbit/s."""
NARROW_PIECE_BYTES: Final = 4 * 1024
"""Bytes that are written at a time of a slow response, where each piece delays the connection's
other frames and any peer that forwards the blob."""
PIECES_BYTES_PER_S: Final = 16 * PIECE_BYTES
"""Above this rate, full pieces cause no delay and save CPU time."""
END_STALLS: Final = 4
"""The wait for the end of a response, in ``stall_s``; a window of bytes is still in flight then."""


Held = Callable[[bytes, int], bytes | None]
"""Looks a commitment up in the local store, in a worker thread; returns only whole blobs."""


@dataclass(slots=True)
class _Served:
    """The slot of a request that is being served."""

    peer: PeerId
    since: float
    scope: trio.CancelScope
    sent: int = 0
    commitment: bytes = b""
    """The blob being sent; empty before the response begins."""
    gives_way: Callable[[], bool] = bool
    """Returns whether the response must end early in favour of a first copy."""
    arrival: ArrivingBlob | None = None
    """The source of the bytes, if the blob is not stored yet."""


_Pieces = Callable[[int, int], Awaitable[bytes | memoryview]]
"""Returns up to the given number of bytes from an offset; empty if the response must end."""


class BlobServer:
    """Serves stored blobs, and those in ``arrivals`` while they arrive; see `BlobExchange`."""

    def __init__(
        self,
        host: RelayHost,
        held: Held,
        *,
        arrivals: Mapping[bytes, ArrivingBlob],
        notifier: BlobNotifier,
        heard: Callable[[PeerId, bytes], object],
        uplink: BlobUplink,
        config: BlobConfig,
        clock: Callable[[], float],
        unmetered: Callable[[PeerId], bool],
        counters: BlobCounters,
    ) -> None:
        self._host = host
        self._held = held
        self._arrivals = arrivals
        self._notifier = notifier
        self._heard = heard
        self._uplink = uplink
        self._config = config
        self._clock = clock
        self._unmetered = unmetered
        self._counters = counters
        self._serving: dict[int, _Served] = {}
        self._next = 0
        rate = Rate(config.peer_requests_per_s, config.peer_bytes_per_s)
        self._limits = RateLimiter(
            LimitConfig(peer=rate, burst_factor=config.burst_s, keys_max=config.peers_max)
        )
        self._lookups = trio.CapacityLimiter(config.lookups_max)

    @property
    def serving(self) -> int:
        """The number of requests being served."""
        return len(self._serving)

    def forwarded(self, commitment: bytes) -> list[ArrivingBlob]:
        """Return the arrivals of a blob from which responses are being sent."""
        served = self._serving.values()
        return [x.arrival for x in served if x.commitment == commitment and x.arrival is not None]

    async def serve(self, stream: RelayStream) -> None:
        """Answer the request of a stream."""
        with trio.CancelScope() as scope, self._take_slot(stream.peer, scope) as place:
            try:
                with trio.fail_after(self._config.request_timeout_s):
                    requests = await _read_requests(stream)
            except FrameError, trio.TooSlowError:
                self._counters.malformed += 1
                return
            here = requests[0].kind is CommitmentKind.HERE
            size = 0 if here else sum(each.asked for each in requests)
            full = place is None and not here  # a notification needs no slot
            if full or not self._within_rates(stream.peer, size):
                await self._refuse(stream)
            elif place is None or here:
                self._heard(stream.peer, requests[0].commitment)
            else:
                address = self._host.remote_host(stream.peer)
                try:
                    if stream.protocol == BLOB_BATCHES:
                        await self._answer_batch(stream, requests, place)
                    else:
                        await self._answer(stream, requests[0], place)
                finally:
                    self._host.charges.sent(stream.peer, address, place.sent)
        if scope.cancelled_caught:
            self._counters.unfinished += 1
            self._counters.crowded += 1
            await stream.reset()

    async def _read_stored(self, request: BlobRequest) -> bytes | None:
        """Return the requested blob from the local store, or None."""
        return await trio.to_thread.run_sync(self._stored, request, limiter=self._lookups)

    def _stored(self, request: BlobRequest) -> bytes | None:
        try:
            blob = self._held(request.commitment, request.length)
        except LuxRelayError:  # our disk, not the peer's fault; others may hold it
            return None
        if blob and request.kind is not CommitmentKind.KZG and claims(request.commitment, blob):
            return None  # the peer would check it by SHA3, and blame us
        return blob if blob is not None and request.fits(len(blob)) else None

    async def _answer(self, stream: RelayStream, request: BlobRequest, place: _Served) -> None:
        before = self._arrivals.get(request.commitment)
        blob = await self._read_stored(request)
        if blob is None and before is not None and before.stored.is_set():
            blob = await self._read_stored(request)  # it was stored meanwhile
        # Check after the lookup, or an arrival that began during it would be missed.
        arrival = self._arrivals.get(request.commitment) if blob is None else None
        takes = stream.protocol == BLOB_CUT_THROUGH
        if takes and arrival is not None and arrival.serves(stream.peer, request):
            place.arrival = arrival
            head = bytes([BlobStatus.ARRIVING]) + TOTAL.pack(request.length)
            pieces = CutThrough(arrival, request, partial(self._read_stored, request))
            await self._send_range(stream, request, place, head, pieces)
            if place.sent < request.asked and not arrival.stored.is_set():
                self._notifier.remember(request.commitment, stream.peer)
            return
        if blob is None:
            self._counters.unknown += 1
            self._limits.give_back_peer(stream.peer, request.asked)
            self._notifier.remember(request.commitment, stream.peer)
            await self._send_status(stream, BlobStatus.MISSING)
            return
        head = bytes([BlobStatus.FOUND]) + TOTAL.pack(len(blob))
        given = replace(request, length=len(blob))
        self._limits.give_back_peer(stream.peer, request.asked - given.asked)
        await self._send_range(stream, given, place, head, partial(_slice, memoryview(blob)))

    async def _answer_batch(
        self, stream: RelayStream, requests: list[BlobRequest], place: _Served
    ) -> None:
        """Send those blobs that are stored, and that the uplink does not defer."""
        peer, asker, counters = stream.peer, peer_text(stream.peer), self._counters
        look_up = partial(self._stored_batch, requests)
        address, asked = self._host.remote_host(peer), sum(each.length for each in requests)
        found = await self._host.charges.look_up(peer, address, look_up, self._lookups)
        if found is None:
            self._limits.give_back_peer(peer, asked)
            await self._refuse(stream)
            return
        given = {
            row: blob
            for row, blob in found.items()
            if not self._uplink.begin(requests[row].commitment, asker, len(blob))
        }
        body = b"".join(given.values())
        counters.unknown += len(requests) - len(found)
        counters.later += len(found) - len(given)
        self._limits.give_back_peer(peer, asked - len(body))
        head = bytes([BlobStatus.FOUND, *(row in given for row in range(len(requests)))])
        whole = BlobRequest(commitment=b"", length=len(body))
        write = partial(self._write, stream, whole, place, partial(_slice, memoryview(body)))
        try:
            if await self._send(stream, head, write):
                counters.served += len(given)
                counters.served_bytes += len(body)
        finally:
            for (row, blob), end in zip(
                given.items(), accumulate(map(len, given.values())), strict=True
            ):
                left = min(len(blob), max(0, end - place.sent))
                self._uplink.ended(requests[row].commitment, left, most=True)
            self._invite_deferred()

    def _stored_batch(self, requests: list[BlobRequest]) -> dict[int, bytes]:
        """Return the stored blobs by their position; blocks."""
        found = ((row, self._stored(request)) for row, request in enumerate(requests))
        return {row: blob for row, blob in found if blob is not None}

    async def _refuse(self, stream: RelayStream) -> None:
        self._counters.busy += 1
        await self._send_status(stream, BlobStatus.BUSY)

    def _within_rates(self, peer: PeerId, size: int) -> bool:
        if size and self._host.charges.is_in_debt(peer, self._host.remote_host(peer)):
            return False
        return self._unmetered(peer) or self._limits.admit_peer(peer, size, self._clock())

    async def _send_range(
        self,
        stream: RelayStream,
        request: BlobRequest,
        place: _Served,
        head: bytes,
        pieces: _Pieces,
    ) -> None:
        """Send the requested range of a blob, unless the uplink defers the request."""
        commitment, size, counters = request.commitment, request.asked, self._counters
        asker = peer_text(stream.peer)
        takes = stream.protocol == BLOB_CUT_THROUGH
        if self._uplink.may_end_early(commitment):
            place.gives_way = partial(self._must_yield, place, cut_through=takes)
        served = {each.peer for each in self._serving.values() if each.commitment}
        later_s = self._uplink.begin(
            commitment,
            asker,
            size,
            far=takes and self._host.far(stream.peer),
            few=stream.peer not in served and len(served) < FEW_PEERS,
        )
        if later_s:
            counters.later += 1
            self._limits.give_back_peer(stream.peer, size)
            await self._send(stream, bytes([BlobStatus.LATER]) + TOTAL.pack(ceil(1000 * later_s)))
            return
        place.commitment = commitment
        counters.cut_through += place.arrival is not None
        try:
            if await self._send(stream, head, partial(self._write, stream, request, place, pieces)):
                counters.served += 1
                counters.served_bytes += size
        finally:
            self._uplink.ended(commitment, size - place.sent, most=2 * size >= request.length)
            self._invite_deferred()

    def _invite_deferred(self) -> None:
        for wanted, peer in self._uplink.next_askers():
            with suppress(AddressError):
                self._notifier.invite(wanted, peer_id_from_text(peer))

    def _must_yield(self, place: _Served, *, cut_through: bool) -> bool:
        """Whether a copy of our own blob must end early, because the uplink has proven narrow.

        A further copy yields to the first copy of another blob. Among several copies of one blob,
        the one that is ahead continues, and its receiver forwards it by cut-through.
        """
        uplink = self._uplink
        if not uplink.narrow:
            return False
        same = (x for x in self._serving.values() if x.commitment == place.commitment)
        behind = any(x.sent > place.sent for x in same)
        spare = behind or uplink.was_given(place.commitment)
        return (behind and cut_through) or (spare and uplink.has_first_copies(place.commitment))

    async def _send_status(self, stream: RelayStream, status: BlobStatus) -> None:
        await self._send(stream, bytes([status]))

    async def _send(
        self, stream: RelayStream, head: bytes, body: Callable[[], Awaitable[bool]] | None = None
    ) -> bool:
        """Send a response; return whether the peer received all of it without stalling."""
        stall_s = self._config.stall_s
        stream.credit_wait_s = stall_s
        try:
            with trio.fail_after(stall_s):
                await stream.send_all(head)
            whole = body is None or await body()
            await stream.send_eof()  # if it ended early, the peer keeps the part
            if whole:
                with trio.fail_after(END_STALLS * stall_s):
                    await stream.receive_some(1)  # end of stream: the peer has it all
        except trio.TooSlowError, trio.BrokenResourceError:
            self._counters.unfinished += 1
            return False
        return whole

    async def _write(
        self, stream: RelayStream, request: BlobRequest, place: _Served, pieces: _Pieces
    ) -> bool:
        """Write the requested range piece by piece; return False if it ends early."""
        while left := request.asked - place.sent:
            wide = place.sent > 2 * PIECE_BYTES + PIECES_BYTES_PER_S * (self._clock() - place.since)
            size = PIECE_BYTES if wide else NARROW_PIECE_BYTES
            piece = await pieces(request.offset + place.sent, min(size, left))
            if not piece:
                self._counters.unfinished += 1
                return False
            with trio.fail_after(self._config.stall_s):
                await stream.send_all(piece)
            place.sent += len(piece)
            self._uplink.sent(len(piece), narrow=self._host.crowded(stream.peer))
            if left - len(piece) > PIECE_BYTES and place.gives_way():
                self._counters.later += 1
                place.commitment = b""  # it no longer counts as ahead of other copies
                return False
        return True

    @contextmanager
    def _take_slot(self, peer: PeerId, scope: trio.CancelScope) -> Iterator[_Served | None]:
        """Take a slot for a request of this peer; yield None if there is none."""
        serving, config, now = self._serving, self._config, self._clock()
        own = sum(each.peer == peer for each in serving.values())
        if own < config.peer_streams_max and len(serving) >= config.streams_max:
            self._evict_slowest(now)
        place = None
        if own < config.peer_streams_max and len(serving) < config.streams_max:
            self._next += 1
            number, place = self._next, _Served(peer, now, scope)
            serving[number] = place
        try:
            yield place
        finally:
            if place is not None:
                serving.pop(number, None)

    def _evict_slowest(self, now: float) -> None:
        """Evict the slowest response that is older than ``grace_s``."""
        old = {
            number: each.sent / (now - each.since)
            for number, each in self._serving.items()
            if now - each.since >= self._config.grace_s
        }
        if old:
            self._serving.pop(min(old, key=old.__getitem__)).scope.cancel()


async def _read_requests(stream: RelayStream) -> list[BlobRequest]:
    """Return the blobs that a stream asks for, at least one; raises `FrameError`."""
    if stream.protocol == BLOB_BATCHES:
        return decode_batch(await read_frame(stream, BATCH_REQUEST_BYTES_MAX))
    return [BlobRequest.decode(await read_frame(stream, RANGE.size))]


async def _slice(blob: memoryview, offset: int, size: int) -> memoryview:
    return blob[offset : offset + size]
