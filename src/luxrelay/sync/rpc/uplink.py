"""`BlobUplink`: decides which blob requests are served now and which are deferred.

Theory of operation
===================

*Decides*: whether a peer gets a blob now or must ask again later. All peers learn of a new blob at
the same time and ask its origin first. If a narrow uplink serves them all, it sends each byte once
for every peer, and no peer has the blob until all have it. So once one peer has been given a blob,
others are deferred while more is in flight than the uplink carries in ``ahead_s``. By then that
peer has announced the blob, and they fetch it there. Otherwise they are invited back when the
uplink has capacity (`next_askers`).

A blob that was `fetched` has other holders, and is deferred only above `RELAYED_WINDOWS` times that
limit. The same holds for our own blob once it was given and no first copy is in flight. Such a blob
is not deferred at all while fewer than `FEW_PEERS` are served, because the queue may be on their
links. A further copy of our own blob that began before the uplink was known to be narrow
(`may_end_early`) ends early while other blobs wait for their first copy (`has_first_copies`).

All this applies only to an uplink that has recently had a queue: a distant peer is slow to serve
too, and that is no reason to refuse others. Detecting a queue takes some round trips, in which two
copies of a large blob would overflow it. So the first copy gets `HEAD_START_S`; other peers are
deferred once, and usually get the blob by cut-through meanwhile.

*Does not know*: stores, streams, clocks, or more of a peer than its name. All ports that serve
blobs share one instance, because they share the uplink.

*Bounds*: a peer is deferred for at most `PUT_OFF_S` for one blob, so one slow reader that makes the
uplink look narrow delays the others no longer than that. `PUT_OFF_MAX` deferred requests are
remembered, and `GIVEN_MAX` each of given and of fetched blobs.

*Related code*: ``node/net/blobs``, ``reading.py``, ``sync/fetch.py``.

Source: LP-6421 §5.2.
"""

import threading
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final

from luxrelay.sync.transfer import LinkWindow, TransferConfig

UPLINK: Final = TransferConfig(ahead_s=0.25, window_first=64 * 1024, window_min=32 * 1024)
"""The window above which requests are deferred: a quarter of a second of the uplink."""
RELAYED_WINDOWS: Final = 14
"""The factor on that window for a blob with other holders, since finding one takes about a
second."""
FEW_PEERS: Final = 3
"""With fewer peers being served, a queue may be on their links while ours has capacity."""
LARGE_BYTES: Final = 512 * 1024
HEAD_START_S: Final = 0.25
"""The head start, in seconds, of the first copy of our own blob of at least `LARGE_BYTES`."""
NARROW_S: Final = 60.0
"""An uplink counts as narrow for this many seconds after data has waited in a queue."""
LATER_MIN_S: Final = 2.0
LATER_MAX_S: Final = 10.0
"""The shortest and longest retry delay for a deferred peer, in seconds."""
PUT_OFF_S: Final = 40.0
"""The longest total time for which a peer is deferred for one blob, in seconds."""
INVITED_AT_ONCE: Final = 4
"""The most deferred peers that are invited back at once."""
GIVEN_MAX: Final = 1_024
"""The most blobs that are remembered as given; the same limit applies to fetched ones."""
HANDED_MAX: Final = 256
"""The most answers that are counted after the kernel has buffered them; further ones are not."""
PUT_OFF_MAX: Final = 4_096
"""The most deferred requests that are remembered; the oldest is forgotten."""


@dataclass(frozen=True, slots=True)
class _DeferredRequest:
    until: float
    told: bool
    """Whether the peer can be invited back."""


@dataclass(frozen=True, slots=True)
class _Handed:
    until: float
    size: int


class BlobUplink:
    """Accounts for the blobs that all ports of a node send; thread-safe.

    Args:
        clock: Monotonic seconds.
        config: Limits the bytes in flight.

    """

    def __init__(self, clock: Callable[[], float], config: TransferConfig = UPLINK) -> None:
        self._clock = clock
        self._lock = threading.RLock()  # the garbage collector may end an answer in any thread
        self._window = LinkWindow(config)
        self._sending: Counter[bytes] = Counter()
        self._deferred: OrderedDict[tuple[bytes, str], _DeferredRequest] = OrderedDict()
        self._narrow_until = -inf
        self._given: OrderedDict[bytes, None] = OrderedDict()
        self._fetched: OrderedDict[bytes, None] = OrderedDict()
        self._handed: deque[_Handed] = deque()
        self._handed_bytes = 0
        self.put_off = 0
        """Deferred pairs of blob and peer; a retry that comes too early is not counted again."""

    def begin(
        self,
        commitment: bytes,
        asker: str,
        size: int,
        *,
        must: bool = False,
        measured: bool = True,
        far: bool = False,
        few: bool = False,
    ) -> float:
        """Return 0 if a request is served now, otherwise its retry delay in seconds.

        A served request counts until `ended` or `handed`.

        Args:
            commitment: The requested blob.
            asker: The peer's name.
            size: Bytes of the answer.
            must: The peer cannot be deferred.
            measured: The caller reports progress to `sent`, and can invite the peer back.
            far: The peer accepts cut-through, and its path is long enough to be narrow.
            few: Fewer than `FEW_PEERS` peers are being served, and this is not one of them.

        """
        key, now = (commitment, asker), self._clock()
        with self._lock:
            further = commitment in self._given and commitment not in self._fetched
            full = self._full(commitment, now) and not (few and further)
            known = self._deferred.get(key)
            if not must and full and (known is None or now < known.until):
                if known is None:
                    known = _DeferredRequest(now + PUT_OFF_S, measured)
                    self._note(key, known)
                return min(self._wait_s(now), known.until - now)
            if far and known is None and size >= LARGE_BYTES and commitment in self._firsts():
                self._note(key, _DeferredRequest(now + PUT_OFF_S, measured))
                return HEAD_START_S
            self._deferred.pop(key, None)
            self._sending[commitment] += 1
            if measured:
                self._window.asked(size, now)
            return 0.0

    @property
    def narrow(self) -> bool:
        """Whether data has recently waited in a queue."""
        return self._clock() < self._narrow_until

    def fetched(self, commitment: bytes) -> None:
        """Record that a blob came from another node, so that we are not its only source."""
        with self._lock:
            _remember(self._fetched, commitment)

    def may_end_early(self, commitment: bytes) -> bool:
        """Return whether the blob is our own, on an uplink that is not known to be narrow.

        On a narrow uplink `begin` decides, and an answer that it admits is sent in full.
        """
        with self._lock:
            return commitment not in self._fetched and not self.narrow

    def was_given(self, commitment: bytes) -> bool:
        """Whether most of a blob was sent to some peer."""
        with self._lock:
            return commitment in self._given

    def has_first_copies(self, beside: bytes) -> bool:
        """Whether a narrow uplink carries another blob that no other node holds yet."""
        with self._lock:
            return self._busy(self._clock()) and bool(self._firsts() - {beside})

    def sent(self, size: int, *, narrow: bool) -> None:
        """Record that ``size`` bytes of an answer were sent.

        Args:
            size: The number of bytes.
            narrow: They waited in a queue, so the path is saturated.

        """
        with self._lock:
            now = self._clock()
            self._window.came(size, now)
            if narrow:
                self._narrow_until = now + NARROW_S

    def ended(self, commitment: bytes, left: int, *, most: bool) -> None:
        """Record the end of an answer.

        Args:
            commitment: The requested blob.
            left: The bytes of the answer that were not sent.
            most: The answer was most of the blob; a peer that fetched one byte is no holder.

        """
        with self._lock:
            self._window.ended(left, self._clock())
            self._gone(commitment, given=most and not left)

    def handed(self, commitment: bytes, size: int, *, most: bool) -> None:
        """Record the end of an answer whose ``size`` bytes the kernel buffered at once.

        They count as in flight for as long as the measured rate needs for them, but for at most
        `LATER_MAX_S`.
        """
        with self._lock:
            now, rate = self._clock(), self._window.rate
            self._gone(commitment, given=most)
            self._purge(now)
            if rate is not None and len(self._handed) < HANDED_MAX:
                begins = self._handed[-1].until if self._handed else now
                until = min(max(now, begins) + size / rate, now + LATER_MAX_S)
                self._handed.append(_Handed(until, size))
                self._handed_bytes += size

    def next_askers(self) -> list[tuple[bytes, str]]:
        """Return blob and peer of the longest deferred requests, if the uplink has capacity.

        No peer appears twice, and requests take turns. A peer that has the blob by now ignores it.
        """
        found: dict[str, bytes] = {}
        with self._lock:
            now = self._clock()
            if self._busy(now):
                return []
            for (commitment, asker), known in list(self._deferred.items()):
                if known.until + PUT_OFF_S <= now:
                    del self._deferred[commitment, asker]
                elif known.told and asker not in found:
                    found[asker] = commitment
                    self._deferred.move_to_end((commitment, asker))
                if len(found) >= INVITED_AT_ONCE:
                    break
        return [(commitment, asker) for asker, commitment in found.items()]

    def _gone(self, commitment: bytes, *, given: bool) -> None:
        self._sending[commitment] -= 1
        if not self._sending[commitment]:
            del self._sending[commitment]
        if given:
            _remember(self._given, commitment)

    def _purge(self, now: float) -> None:
        while self._handed and self._handed[0].until <= now:
            self._handed_bytes -= self._handed.popleft().size

    def _under_way(self, now: float) -> int:
        self._purge(now)
        return self._window.under_way + self._handed_bytes

    def _full(self, commitment: bytes, now: float) -> bool:
        self._purge(now)
        # Data that the kernel has buffered may be a first copy that is still in flight.
        over = commitment in self._given and not (self._firsts() or self._handed)
        spare = over or commitment in self._fetched
        return self._busy(now, RELAYED_WINDOWS if spare else 1) and self._repeats(commitment)

    def _firsts(self) -> set[bytes]:
        """Return the blobs being sent that no other node holds yet."""
        return {x for x in self._sending if x not in self._given and x not in self._fetched}

    def _repeats(self, commitment: bytes) -> bool:
        return commitment in self._given or self._sending[commitment] > 0

    def _busy(self, now: float, windows: int = 1) -> bool:
        under_way = self._under_way(now)
        return now < self._narrow_until and under_way > windows * self._window.size

    def _wait_s(self, now: float) -> float:
        rate = self._window.rate or self._window.size
        return min(max(self._under_way(now) / rate, LATER_MIN_S), LATER_MAX_S)

    def _note(self, key: tuple[bytes, str], known: _DeferredRequest) -> None:
        self.put_off += 1
        self._deferred[key] = known
        if len(self._deferred) > PUT_OFF_MAX:
            self._deferred.popitem(last=False)


def _remember(blobs: OrderedDict[bytes, None], commitment: bytes) -> None:
    blobs[commitment] = None
    blobs.move_to_end(commitment)
    if len(blobs) > GIVEN_MAX:
        blobs.popitem(last=False)
