"""`BlobFetch`: decides which peer to ask for which part of a blob, without I/O.

Theory of operation
===================

*Decides*: which peer is asked for which blob and from which offset, when a request is hedged by one
to another peer, when a blob is given up, and for how long it then counts as absent.

*Does not know*: stores, streams, clocks. The driver checks its own store first, and answers peers
only from that store. Requests are never forwarded, so an unknown commitment costs each node of a
network only a few of them.

*States*: a **wanted** blob has peers left to ask, received parts (`BlobParts`) and requests in
flight, at most one of which has begun to deliver. A **request** times out when it is silent for too
long (`Transfer`); the next peer resumes at the offset reached. A **link** is a peer with its
`LinkWindow`. The outstanding requests of a peer are limited to what its link carries in a few
seconds, oldest blob first, so that many blobs do not starve each other. A fetch ends with
`BlobFetched`, or with `GivenUp` when no peer is left; concurrent requests for one blob share that
result. A blob that was given up is *absent* for a while, and its parts are kept for the next try.

*Inputs*: ``want`` asks the first peer. ``began`` cancels the blob's other requests, which would
send the same bytes over our link. ``came`` may complete the blob: if it matches it is delivered; if
not, a sole sender is blamed, and among several senders the liar is searched for. ``missing``,
``failed``, ``busy``, ``wrong`` and ``wake`` ask the next peer. So does ``later``, and that peer is
asked again after its delay. ``heard`` adds a peer that announced the blob. ``have`` ends a fetch
that is no longer needed. ``keep`` takes parts that have come another way.

*Timers*: a request ends ``silence_s`` after its last byte, or when it is slower than
``crawl_bytes_per_s`` and another peer is available. A request without a first byte is hedged after
``hedge_s`` or `HEDGE_LATENCIES` times the peer's usual latency, whichever is longer. It is not
hedged while that peer delivers another blob, which explains a late answer on a narrow link.

*Cut-through*: a peer may forward a blob that it is still receiving. If it stops early, its bytes
are kept as unverified. If the complete blob then does not match, those parts are dropped first and
without blame, and for `PLAIN_S` that peer is asked only for blobs that it has stored.

*Moving*: an answer may be slowed by its sender's own source, or by other requests on its link. If
it needs more than another ``hedge_s``, a peer with an idle or much faster link is asked as well. If
that peer has the blob and begins, the first answer is cancelled. A blob moves only once.

*Bounds*: the fields of `FetchConfig`.

*Deviations from the specification*: LP-6421 §5.2 asks one peer after the other without limits.

*Related code*: ``node/sync/blob_driver.py``, ``node/net/blobs``.

Source: LP-6421 §5.2; decision P28; 21-37, 21-38.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from enum import IntEnum
from math import inf
from typing import Final

from luxrelay.bus import constants as c
from luxrelay.errors import SyncArgumentError
from luxrelay.sync.blob_parts import BlobParts
from luxrelay.sync.transfer import LinkWindow, Transfer, TransferConfig

HEDGE_LATENCIES: Final = 3.0
"""A request is hedged after this multiple of the peer's usual time to the first byte."""
BUSY_S: Final = 0.5
"""Pause before a busy peer is asked again, seconds; it doubles each time up to `BUSY_MAX_S`."""
BUSY_MAX_S: Final = 8.0
"""Longest such pause, seconds."""
SCAN_MAX: Final = 256
"""The most waiting blobs that one scheduling pass considers, oldest first."""
SCHEDULE_S: Final = 0.1
"""The shortest interval between scheduling passes caused by arriving bytes or timers, in
seconds."""
PLAIN_S: Final = 600.0
"""Seconds without cut-through from a peer whose unverified bytes were part of a corrupt blob."""
LINK_REQUESTS_MIN: Final = 2
"""Requests that every link accepts, whatever its window. With only one it would idle between
requests, which behind a narrow link's queue takes a second."""
FASTER: Final = 3.0
"""A running request moves to a busy link only if that is expected to be this many times faster."""
LINKS: Final = TransferConfig(window_first=256 * 1024)
"""Link windows; before any measurement, four seconds at half a megabit a second."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FetchConfig:
    """Limits and timeouts of blob fetching; every number is positive."""

    parallel_max: int = 3
    """The most peers that are asked for one blob at once, until its first byte arrives."""
    requests_max: int = 24
    """The most requests in flight, over all blobs."""
    silence_s: float = 15.0
    """A request times out after this many seconds without a byte."""
    hedge_s: float = 1.5
    """Another peer is asked after this many seconds without a first byte."""
    crawl_bytes_per_s: float = 256.0
    """A peer that is slower over ``silence_s`` is replaced, if another is available."""
    absent_s: float = 30.0
    """A blob that no peer had is not requested again for this many seconds."""
    wanted_max: int = 4_096
    """Blobs wanted at once; further ones are refused."""
    absent_max: int = 4_096
    """Absent blobs remembered; the oldest is forgotten."""
    peers_max: int = 16
    """Peers asked for one blob altogether."""
    tries_max: int = 32
    """The most requests to one peer for one blob; enough to resume over an unreliable link."""
    link_requests_max: int = 4
    """Requests to one peer at once; what a relay serves to one (`BlobConfig.peer_streams_max`)."""
    links_max: int = 256
    """Peers whose rate is remembered; the least recently used is forgotten."""
    partial_bytes_max: int = 32 * 1024 * 1024
    """The total size of the incomplete blobs, including their missing parts."""

    def __post_init__(self) -> None:
        """Validate the fields."""
        for each in fields(self):
            if not getattr(self, each.name) > 0:
                raise SyncArgumentError(f"{each.name} must be positive", where="FetchConfig")
        if self.partial_bytes_max < c.MAX_BLOB_BYTES:
            raise SyncArgumentError(
                "partial_bytes_max is below one blob of 2 MiB", where="FetchConfig"
            )
        if self.links_max <= self.requests_max:
            raise SyncArgumentError("links_max must be above requests_max", where="FetchConfig")


class WantedRange(IntEnum):
    """The result of `BlobFetch.want`."""

    ASKED = 0
    """A fetch has started; an action will report its end."""
    SHARED = 1
    """A fetch was already running; one action will report its end."""
    ABSENT = 2
    """No peer had it recently; no action follows."""
    REFUSED = 3
    """Too many blobs are wanted, or there is no peer to ask; no action follows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AskBlob:
    """Ask ``peer`` for ``count`` bytes of a blob, from ``offset`` on."""

    request: int
    """The request's id, which the answer must repeat."""
    peer: str
    """The peer to ask."""
    commitment: bytes
    """The blob's commitment."""
    length: int
    """The blob's expected size."""
    exact: bool = True
    """False if ``length`` is only an upper bound, as for a sidecar."""
    offset: int = 0
    """The first byte that is asked for."""
    count: int = 0
    """Bytes asked for; fewer when the blob ends before."""
    cut_through: bool = False
    """The peer may forward the blob while it is still receiving it."""


@dataclass(frozen=True, slots=True)
class DropRequest:
    """Cancel a request whose answer is no longer needed."""

    request: int
    """The request's id."""


@dataclass(frozen=True, slots=True)
class BlobFetched:
    """The blob is here and matches its commitment."""

    commitment: bytes
    """The blob's commitment."""
    blob: bytes
    """Its bytes."""


@dataclass(frozen=True, slots=True)
class GivenUp:
    """No peer that was asked has the blob, or it is no longer needed."""

    commitment: bytes
    """The blob's commitment."""


@dataclass(frozen=True, slots=True)
class Blame:
    """A peer sent something that is not the blob."""

    peer: str
    """The peer's name."""
    commitment: bytes
    """The commitment of the blob that was requested."""
    why: str
    """What was wrong."""


FetchAction = AskBlob | DropRequest | BlobFetched | GivenUp | Blame


@dataclass(slots=True)
class FetchTotals:
    """Counters of all fetches; they only grow."""

    bytes: int = 0
    """Blob bytes received."""
    useful_bytes: int = 0
    """The received bytes that belong to delivered blobs."""
    resumed: int = 0
    """Requests that resumed where another had ended."""
    hedged: int = 0
    """Requests sent because another for the same blob had not delivered a byte."""
    moved: int = 0
    """Running requests that were cancelled in favour of an idle or faster peer."""
    silent: int = 0
    """Requests that timed out."""
    put_off: int = 0
    """Requests that a peer postponed because it was sending the blob to another peer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UnderWay:
    """A blob that is being fetched, for the status page."""

    commitment: bytes
    """The blob's commitment."""
    length: int
    """Its size in bytes."""
    position: int
    """Bytes received so far."""
    peers: tuple[str, ...]
    """The peers with a request in flight."""


@dataclass(slots=True)
class _Blob:
    parts: BlobParts
    peers: list[str]
    """Still to be asked, the next one last."""
    aliases_at: float
    """Until this time, a peer's alias is asked only when no primary name is left."""
    requests: list[int] = field(default_factory=list)
    tries: dict[str, int] = field(default_factory=dict)
    later: dict[str, float] = field(default_factory=dict)
    """Maps each link whose peer postponed the request to the end of that wait, in monotonic
    seconds."""
    waited: bool = False
    """A peer has postponed it briefly, to give another copy a head start."""
    moved: bool = False
    """A running request was already cancelled in favour of another peer."""
    plain: bool = False
    """Cut-through is off, because unverified parts may have been wrong."""
    running: bool = False
    """One of its requests is delivering."""
    begun: bool = False
    """Its size counts against ``partial_bytes_max``."""

    def is_put_off(self, now: float) -> bool:
        """Whether a peer has postponed its request until after ``now``."""
        return any(until > now for until in self.later.values())


@dataclass(slots=True)
class _ChunkRequest:
    commitment: bytes
    peer: str
    line: str
    """The name of its link: the peer's primary name at the time of the request."""
    offset: int
    count: int
    transfer: Transfer
    asked_at: float
    hedge_at: float
    check_at: float
    checked_position: int = 0
    arriving: bool = False
    """The peer is still receiving the blob."""
    heard: bool = False
    """The peer has announced the blob since this request was sent."""
    paced: int = 0
    """Its position at the last speed check; once it has begun, ``hedge_at`` is the next check."""
    skip: int = 0
    """Bytes to discard at the start of its answer, because another request has delivered them."""

    @property
    def left(self) -> int:
        return max(0, self.count - self.transfer.position)


@dataclass(slots=True)
class _BlobPeer:
    window: LinkWindow
    requests: int = 0
    latency_s: float = 0.0
    """The smoothed time to the first byte, in seconds."""
    came_at: float = float("-inf")
    blocked_until: float = float("-inf")
    plain_until: float = float("-inf")
    refusals: int = 0


class BlobFetch:
    """Fetches blobs from peers; see the module docstring.

    The driver must call `drain` after each input and run the actions in order, then sleep until
    `wake_at` and call `wake`. An action must never call back into the machine.

    Args:
        matches: Whether bytes are the blob of a commitment; pure.
        config: Bounds.

    """

    def __init__(
        self, matches: Callable[[bytes, bytes], bool], config: FetchConfig | None = None
    ) -> None:
        self.totals = FetchTotals()
        """Counters of all fetches."""
        self._same: Mapping[str, str] = {}
        self._matches = matches
        self._config = config or FetchConfig()
        self._blobs: dict[bytes, _Blob] = {}
        self._requests: dict[int, _ChunkRequest] = {}
        self._links: OrderedDict[str, _BlobPeer] = OrderedDict()
        self._absent: OrderedDict[bytes, float] = OrderedDict()
        self._kept: OrderedDict[bytes, BlobParts] = OrderedDict()
        self._scheduled_at = float("-inf")
        self._waited: set[str] = set()
        """Links whose window an older blob is waiting for."""
        self._next = 1
        self._actions: list[FetchAction] = []

    # Inputs

    def want(
        self,
        commitment: bytes,
        length: int,
        peers: Sequence[str],
        now: float,
        *,
        exact: bool = True,
        same: Mapping[str, str] | None = None,
    ) -> WantedRange:
        """Begin to fetch a blob.

        Args:
            commitment: 32 bytes.
            length: Its size according to the header; 1 byte to 2 MiB.
            peers: The peers to ask, best first; duplicates are ignored.
            now: Monotonic seconds.
            exact: False if ``length`` is only an upper bound.
            same: Maps a peer's alias to its primary name, which identifies its link from now on;
                None keeps the previous mapping.

        """
        if len(commitment) != c.HASH_BYTES or not 0 < length <= c.MAX_WIRE_BLOB_BYTES:
            raise SyncArgumentError(
                f"a blob of {length} bytes with a commitment of {len(commitment)}", where="want"
            )
        if same is not None:
            self._same = same
        if commitment in self._blobs:
            return WantedRange.SHARED
        if self._absent.get(commitment, now) > now:
            return WantedRange.ABSENT
        asked = list(dict.fromkeys(peers))[: self._config.peers_max]
        if not asked or len(self._blobs) >= self._config.wanted_max:
            return WantedRange.REFUSED
        self._absent.pop(commitment, None)
        parts = self._kept.pop(commitment, None)
        if parts is None or (parts.most, parts.exact) != (length, exact):
            parts = BlobParts(length, exact=exact)
        self._blobs[commitment] = blob = _Blob(parts, asked[::-1], now + 2 * self._config.silence_s)
        self._ask_for(commitment, blob, now)
        return WantedRange.ASKED

    def keep(self, commitment: bytes, parts: BlobParts) -> None:
        """Keep parts for the next `want` of a blob, unless it has some or they do not fit."""
        known = commitment in self._blobs or commitment in self._kept
        if not known and parts.bound <= c.MAX_WIRE_BLOB_BYTES and self._fit_in_budget(parts.bound):
            self._kept[commitment] = parts

    def heard(self, commitment: bytes, peers: Iterable[str], now: float) -> None:
        """Add peers that have announced a blob being fetched, even if they lacked it before."""
        blob = self._blobs.get(commitment)
        if blob is None:
            return
        asked = {self._requests[each].peer: self._requests[each] for each in blob.requests}
        for peer in peers:
            if peer in asked:  # an older "missing" answer may still be in flight
                asked[peer].heard = True
            if peer in asked or blob.tries.get(peer, 0) >= self._config.tries_max:
                continue
            blob.later.pop(self._link_name(peer), None)
            if peer in blob.peers:
                blob.peers.remove(peer)
            elif len({*blob.tries, *blob.peers, peer}) > 2 * self._config.peers_max:
                continue
            blob.peers.append(peer)
        self._ask(now)

    def have(self, commitment: bytes, now: float) -> None:
        """Stop fetching a blob, because it has arrived another way."""
        self._kept.pop(commitment, None)
        if commitment in self._blobs:
            self._end(commitment, now)
            self._actions.append(GivenUp(commitment))
            self._ask(now)

    def began(self, request: int, total: int, now: float, *, arriving: bool = False) -> None:
        """Handle the start of a peer's answer, which says that the blob has ``total`` bytes."""
        asked = self._requests.get(request)
        if asked is None or asked.transfer.begun:
            return
        blob = self._blobs[asked.commitment]
        why = blob.parts.told(asked.peer, total)
        if why:
            self._actions.append(DropRequest(request))
            self.wrong(request, why, now)
            return
        ahead = blob.parts.gap(asked.peer)[0] - asked.offset
        if 0 < ahead < asked.count and blob.parts.exact and not blob.parts.doubted:
            self._links[asked.line].window.ended(ahead, now)
            asked.skip, asked.offset, asked.count = ahead, asked.offset + ahead, asked.count - ahead
        elif ahead:  # it reports another length than earlier peers
            self._end_request(request, now)
            self._actions.append(DropRequest(request))
            blob.peers.append(asked.peer)
            self._ask(now)
            return
        blob.moved = blob.moved or blob.running
        self.totals.moved += blob.running
        for each in [each for each in blob.requests if each != request]:
            other = self._end_request(each, now)
            self._actions.append(DropRequest(each))
            self._requeue_peer(blob, other.peer, first=True)
        link = self._links[asked.line]
        took_s = now - asked.asked_at
        link.latency_s = took_s if not link.latency_s else (link.latency_s + took_s) / 2
        link.came_at, link.refusals = now, 0
        count = min(asked.count, blob.parts.length - asked.offset)
        link.window.ended(asked.count - count, now)
        asked.count = count
        asked.transfer.begun, asked.transfer.due = True, now + self._config.silence_s
        asked.check_at = now + self._config.silence_s
        asked.arriving, asked.hedge_at = arriving, now + self._config.hedge_s
        blob.running = True
        blob.parts.begin(asked.peer, asked.offset)

    def came(self, request: int, data: bytes, now: float) -> None:
        """Keep bytes that a peer sent, after `began`."""
        asked = self._requests.get(request)
        self.totals.bytes += len(data)
        if asked is None or not asked.transfer.begun:
            return
        blob, link = self._blobs[asked.commitment], self._links[asked.line]
        skipped = min(asked.skip, len(data))
        if skipped:  # they still count as progress of the link
            asked.skip, asked.checked_position = (
                asked.skip - skipped,
                asked.checked_position - skipped,
            )
            data = data[skipped:]
            asked.transfer.due = now + self._config.silence_s
        if len(data) > asked.left:
            self._actions.append(DropRequest(request))
            self.wrong(request, "more bytes than it was asked for", now)
            return
        blob.parts.add(asked.peer, asked.offset + asked.transfer.position, data)
        asked.transfer.came(len(data), now)
        link.window.came(len(data), now)
        link.came_at, link.refusals = now, 0  # it was busy with our requests, and is free soon
        if asked.left:
            if now - self._scheduled_at >= SCHEDULE_S:
                self._ask(now)
            return
        self._end_request(request, now)
        if blob.parts.gap(asked.peer)[1]:
            blob.peers.append(asked.peer)  # it must also send another part
        else:
            self._verify(asked, blob, now)
        self._ask(now)

    def missing(self, request: int, now: float) -> None:
        """Handle a peer's answer that it lacks the blob, or a failure before the first byte."""
        if request in self._requests:
            asked = self._end_request(request, now)
            if asked.transfer.position or asked.arriving:
                blob = self._blobs[asked.commitment]
                # One peer must send all of a doubted blob before the next one begins.
                self._requeue_peer(blob, asked.peer, first=blob.parts.doubted)
            elif asked.heard:
                self._requeue_peer(self._blobs[asked.commitment], asked.peer, first=True)
            self._ask(now)

    failed = missing
    """Handle a request that ended early; a peer that sent a part is retried after the others."""

    def busy(self, request: int, now: float) -> None:
        """Handle a peer's answer that it is busy; it is retried after a pause."""
        if request in self._requests:
            asked = self._end_request(request, now)
            link = self._links[asked.line]
            pause_s = min(BUSY_S * 2**link.refusals, BUSY_MAX_S)
            link.blocked_until, link.refusals = now + pause_s, min(link.refusals + 1, 16)
            self._requeue_peer(self._blobs[asked.commitment], asked.peer)
            self._ask(now)

    def later(self, request: int, wait_s: float, now: float) -> None:
        """Handle a peer's answer that it is sending the blob to another; ask others meanwhile."""
        if request in self._requests:
            asked = self._end_request(request, now)
            blob = self._blobs[asked.commitment]
            blob.later[asked.line] = now + wait_s
            self.totals.put_off += 1
            blob.tries[asked.peer] -= 1  # it has the blob, so this does not count as a try
            # Prefer it again after a brief delay; only once, or two liars could alternate for ever.
            brief = wait_s < self._config.hedge_s and not blob.waited
            blob.waited = blob.waited or brief
            self._requeue_peer(blob, asked.peer, first=brief)
            self._ask(now)

    def wrong(self, request: int, why: str, now: float) -> None:
        """Blame a peer for an invalid answer."""
        if request in self._requests:
            asked = self._end_request(request, now)
            self._blame(asked.peer, asked.commitment, why)
            self._ask(now)

    def wake(self, now: float) -> None:
        """Handle the timers that are due."""
        for number, each in list(self._requests.items()):
            blob = self._blobs[each.commitment]
            if each.transfer.late(now):
                self.totals.silent += 1
                self._drop(number, now, late=True)
            elif each.transfer.begun and each.check_at <= now:
                brought = each.transfer.position - each.checked_position
                if brought < self._config.crawl_bytes_per_s * self._config.silence_s and blob.peers:
                    self._drop(number, now)
                each.checked_position, each.check_at = (
                    each.transfer.position,
                    now + self._config.silence_s,
                )
            elif each.transfer.begun and each.hedge_at <= now:
                self._hedge_if_slow(each, blob, now)
        self._ask(now)

    # Outputs

    def drain(self) -> list[FetchAction]:
        """Return the actions since the last call, in order."""
        actions, self._actions = self._actions, []
        return actions

    def wake_at(self) -> float | None:
        """Return when `wake` has something to do, monotonic seconds; None for never."""
        times = [
            min(each.transfer.due, each.check_at) if each.transfer.begun else each.transfer.due
            for each in self._requests.values()
        ]
        times += (each.hedge_at for each in self._requests.values() if each.transfer.begun)
        if len(self._requests) < self._config.requests_max:
            times += filter(None, map(self._next_at, self._blobs.values()))
        return min(times, default=None)

    @property
    def wanted(self) -> int:
        """Blobs being fetched."""
        return len(self._blobs)

    @property
    def absent(self) -> int:
        """Blobs remembered as absent."""
        return len(self._absent)

    @property
    def partial_bytes(self) -> int:
        """The total size of the incomplete blobs, including their missing parts."""
        begun = sum(each.parts.bound for each in self._blobs.values() if each.begun)
        return begun + sum(each.bound for each in self._kept.values())

    @property
    def links(self) -> int:
        """Peers whose rate is remembered."""
        return len(self._links)

    def under_way(self, limit: int) -> list[UnderWay]:
        """Return the blobs that are being asked for, the oldest first."""
        found: list[UnderWay] = []
        for commitment, blob in self._blobs.items():
            if len(found) >= limit:
                break
            if blob.requests:
                found.append(
                    UnderWay(
                        commitment=commitment,
                        length=blob.parts.length,
                        position=blob.parts.held,
                        peers=tuple(self._requests[each].peer for each in blob.requests),
                    )
                )
        return found

    # Asking

    def _ask(self, now: float) -> None:
        """Send the requests that fit, oldest blob first; give up blobs that have no peer left."""
        self._scheduled_at = now
        self._waited.clear()
        waiting = 0
        # Postponed blobs go last: a copy of them is already on its way, unlike the others.
        for commitment in sorted(self._blobs, key=lambda each: self._blobs[each].is_put_off(now)):
            blob = self._blobs[commitment]
            if not (blob.peers or blob.requests):
                self._give_up(commitment, now)
            elif not blob.running and waiting < SCAN_MAX:
                self._ask_for(commitment, blob, now)
                waiting += not blob.requests

    def _ask_for(self, commitment: bytes, blob: _Blob, now: float) -> None:
        """Request a blob from a peer with a free window, unless it has enough requests."""
        config = self._config
        full = len(blob.requests) >= config.parallel_max
        if full or not blob.peers or len(self._requests) >= config.requests_max:
            return
        if self._waited.issuperset(blob.peers) or (blob.requests and self._hedge_at(blob) > now):
            return
        peers = self._candidates(blob, now)
        peer = next((peer for peer in reversed(peers) if self._takes(peer, blob, now)), "")
        if not peer or not (blob.begun or self._fit_in_budget(blob.parts.bound)):
            waits_at = [x for x in map(self._link_name, peers) if blob.later.get(x, now) <= now]
            if not blob.requests:
                # Newer blobs must not overtake it, and a burst need not try each full link again.
                self._waited.update(waits_at[-1:] if peer else waits_at)
            return
        self._begin(commitment, blob, peer, now)

    def _candidates(self, blob: _Blob, now: float) -> list[str]:
        """Return the peers to ask, best last; skip aliases, which mostly give the same answer."""
        firsts = [each for each in blob.peers if each not in self._same]
        return firsts if firsts and now < blob.aliases_at else blob.peers

    def _begin(self, commitment: bytes, blob: _Blob, peer: str, now: float) -> None:
        blob.peers.remove(peer)
        blob.begun = True
        blob.tries[peer] = blob.tries.get(peer, 0) + 1
        self.totals.hedged += bool(blob.requests) and not blob.running
        line = self._link_name(peer)
        link = self._links[line]
        offset, count = blob.parts.gap(peer)
        self.totals.resumed += bool(offset)
        silence_s = self._config.silence_s
        wait_s = max(self._config.hedge_s, HEDGE_LATENCIES * link.latency_s)
        request = _ChunkRequest(
            commitment,
            peer,
            line,
            offset,
            count,
            Transfer(silence_s, now),
            asked_at=now,
            hedge_at=now + min(wait_s, silence_s),
            check_at=now + silence_s,
        )
        # No cut-through if doubted (each peer answers for its parts) or of unknown length.
        plain = blob.plain or blob.running or blob.parts.doubted or not blob.parts.exact
        plain_until = inf if plain else link.plain_until
        link.requests += 1
        link.window.asked(count, now)
        self._requests[self._next] = request
        blob.requests.append(self._next)
        self._actions.append(
            AskBlob(
                request=self._next,
                peer=peer,
                commitment=commitment,
                length=blob.parts.most,
                exact=blob.parts.exact,
                offset=offset,
                count=count,
                cut_through=plain_until <= now,
            )
        )
        self._next += 1

    def _hedge_if_slow(self, asked: _ChunkRequest, blob: _Blob, now: float) -> None:
        """Hedge a running request if it is slow and another peer should be faster."""
        config = self._config
        brought, asked.paced = asked.transfer.position - asked.paced, asked.transfer.position
        asked.hedge_at = now + config.hedge_s
        # A lone request for a stored blob is presumably limited by our own link.
        held_up = asked.arriving or self._links[asked.line].requests > 1
        movable = blob.parts.exact and not (blob.moved or blob.parts.doubted)
        room = len(blob.requests) == 1 and len(self._requests) < config.requests_max
        if not (held_up and movable and room and asked.left > brought):
            return
        for peer in reversed([each for each in blob.peers if each not in self._same]):
            link = self._link(peer)
            share = (link.window.rate or 0.0) * config.hedge_s / (link.requests + 1)
            if (not link.requests or share > FASTER * brought) and self._takes(peer, blob, now):
                self._begin(asked.commitment, blob, peer, now)
                return

    def _takes(self, peer: str, blob: _Blob, now: float) -> bool:
        """Whether a peer's link can take a request for the missing part of a blob."""
        link = self._link(peer)
        line = self._link_name(peer)
        if any(line == self._requests[each].line for each in blob.requests):
            return False
        if line in self._waited or max(link.blocked_until, blob.later.get(line, now)) > now:
            return False
        if link.requests >= self._config.link_requests_max:
            return False
        # Cut-through answers run at their source's speed and may leave the link idle.
        filling = sum(x.line == line and not x.arriving for x in self._requests.values())
        return filling < LINK_REQUESTS_MIN or link.window.room >= blob.parts.gap(peer)[1]

    def _link(self, peer: str) -> _BlobPeer:
        line = self._link_name(peer)
        link = self._links.get(line)
        if link is None:
            link = self._links[line] = _BlobPeer(LinkWindow(LINKS))
            if len(self._links) > self._config.links_max:
                idle = (name for name, each in self._links.items() if not each.requests)
                del self._links[next(idle)]
        self._links.move_to_end(line)
        return link

    def _link_name(self, peer: str) -> str:
        return self._same.get(peer, peer)

    def _hedge_at(self, blob: _Blob) -> float:
        """Return when to hedge the blob's requests, in monotonic seconds."""
        newest = self._requests[blob.requests[-1]]
        link = self._links[newest.line]
        if link.requests == 1:
            return newest.hedge_at
        return max(newest.hedge_at, link.came_at + self._config.hedge_s)

    def _next_at(self, blob: _Blob) -> float | None:
        """Return when to try a blob again without any input; None for never."""
        if blob.running or not blob.peers or len(blob.requests) >= self._config.parallel_max:
            return None
        soon = self._scheduled_at + SCHEDULE_S
        if blob.requests:
            return max(soon, self._hedge_at(blob))
        lines = list(map(self._link_name, self._candidates(blob, self._scheduled_at)))
        later = [blob.later[each] for each in lines if each in blob.later]
        if len(later) == len(lines):
            return max(soon, min(later))
        links = filter(None, map(self._links.get, lines))
        blocked = [x.blocked_until for x in links if x.blocked_until > self._scheduled_at]
        if not self._requests:
            blocked.append(max(soon, min(blocked, default=soon)))
        return min(blocked, default=None)

    def _fit_in_budget(self, size: int) -> bool:
        """Whether another blob fits the budget, after evicting parts of abandoned blobs."""
        # The smallest budget is one payload, which has to fit with its KZG proofs.
        over = self.partial_bytes + min(size, c.MAX_BLOB_BYTES) - self._config.partial_bytes_max
        while over > 0 and self._kept:
            over -= self._kept.popitem(last=False)[1].bound
        return over <= 0

    # Completion

    def _verify(self, asked: _ChunkRequest, blob: _Blob, now: float) -> None:
        """Verify a complete blob: deliver it, or look for the peer that sent wrong bytes."""
        whole = blob.parts.whole(asked.peer)
        if self._matches(asked.commitment, whole):
            for peer in blob.parts.liars(whole):
                self._blame(peer, asked.commitment, "other bytes in its part of the blob")
            self.totals.useful_bytes += len(whole)
            self._end(asked.commitment, now)
            self._actions.append(BlobFetched(asked.commitment, whole))
            return
        senders = blob.parts.senders(asked.peer)
        if blob.parts.unchecked:
            blob.plain = True
            for peer in list(blob.parts.unchecked):
                self._link(peer).plain_until = now + PLAIN_S
                blob.parts.forget(peer)
            self._requeue_peer(blob, asked.peer, first=True)
            return
        if len(senders) == 1:
            self._blame(senders[0], asked.commitment, "other bytes than the commitment says")
            return
        blob.parts.doubt()
        others = [each for each in blob.peers if each not in senders]
        # Start with the sender that has least left; a liar costs at most one more fetch.
        blob.peers = [*others, *sorted(senders, key=lambda p: -blob.parts.gap(p)[1])]

    def _blame(self, peer: str, commitment: bytes, why: str) -> None:
        blob = self._blobs[commitment]
        blob.parts.forget(peer)
        blob.tries[peer] = self._config.tries_max
        if peer in blob.peers:
            blob.peers.remove(peer)
        self._actions.append(Blame(peer, commitment, why))

    def _drop(self, number: int, now: float, *, late: bool = False) -> None:
        """Cancel a slow or silent request; a peer that sent a part is retried later."""
        asked = self._end_request(number, now, late=late)
        self._actions.append(DropRequest(number))
        if asked.transfer.position or asked.arriving:
            self._requeue_peer(self._blobs[asked.commitment], asked.peer)

    def _requeue_peer(self, blob: _Blob, peer: str, *, first: bool = False) -> None:
        if blob.tries.get(peer, 0) < self._config.tries_max and peer not in blob.peers:
            blob.peers.insert(len(blob.peers) if first else 0, peer)

    def _end_request(self, number: int, now: float, *, late: bool = False) -> _ChunkRequest:
        """Forget a request."""
        asked = self._requests.pop(number)
        blob, link = self._blobs[asked.commitment], self._links[asked.line]
        blob.requests.remove(number)
        blob.running = blob.running and not asked.transfer.begun
        if asked.arriving and asked.left and asked.transfer.position:
            blob.parts.unchecked[asked.peer] = None
        link.requests -= 1
        link.window.ended(asked.left, now, late=late)
        return asked

    def _give_up(self, commitment: bytes, now: float) -> None:
        parts = self._blobs[commitment].parts
        self._end(commitment, now)
        if parts.held and not parts.doubted:
            self.keep(commitment, parts)
        self._absent[commitment] = now + self._config.absent_s
        if len(self._absent) > self._config.absent_max:
            self._absent.popitem(last=False)
        self._actions.append(GivenUp(commitment))

    def _end(self, commitment: bytes, now: float) -> None:
        for number in list(self._blobs[commitment].requests):
            self._end_request(number, now)
            self._actions.append(DropRequest(number))
        del self._blobs[commitment]
