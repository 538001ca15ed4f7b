"""The blobs and sidecars that stored headers lack: when to request each, and from which peers.

A large blob is not gossiped with its header, which would send it over every link of the mesh, and a
peer may strip a small one. Each is requested at once, then after pauses that double, so a blob that
is on its way comes soon and one that no peer has costs little. The list is in memory only.

The code that stores a blob calls `arrived`, and an expired entry is dropped when its turn comes, so
the list is never compared with the store. A TFHE sidecar counts as a second blob of its header.
Headers and keys are cheap to make, so each sender has a share of the list. When the list is full,
an entry is evicted from the peer that brought the most, and there from the sender with the most:
the one requested most often in vain, then the oldest. The store still has its header, so it is
listed again when there is room (`take_overflow`, `offer`).

Source: LP-6421 §2.2; decisions J7, P28.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Final

from luxrelay.base.observers import Observers
from luxrelay.base.pause import doubled
from luxrelay.bus import ContentId, MessageId, MsgHeader, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.crypto.kzg_blob import has_proofs

WANTED_MAX: Final = 4096
"""Headers without a blob that are remembered; beyond it the peer that brought most loses one."""
SENDER_MAX: Final = 1024
"""The most remembered headers of one sender; beyond it, one of that sender's is forgotten."""
HOLDERS_MAX: Final = 8
"""Peers remembered that may have one blob."""
PAUSE_MIN_MS: Final = 250
"""Pause after the first question, milliseconds; each further one is twice as long."""
PAUSE_MAX_MS: Final = 30_000
"""Longest pause, milliseconds; a peer may get the blob later without saying so."""
REQUEST_MS: Final = 60_000
"""How long a reader's request keeps a blob on the list: enough to dial a provider."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WantedBlob:
    """A blob to ask for."""

    message_id: MessageId
    """The slot whose header came without it."""
    header: MsgHeader
    commitment: bytes
    """What is asked for: the header's commitment to its blob, or to its sidecar."""
    parent: NamespaceId
    """The namespace that brought the header."""
    until_ms: int
    """When the message is forgotten and its blob with it, Unix milliseconds."""
    holders: tuple[bytes, ...] = ()
    """Peer ids that announced or brought the header."""
    source: bytes = b""
    """The peer that brought the header first; empty for a configured sync peer."""
    ask_at_ms: int = field(default=0, compare=False)
    """When it is asked for next, Unix milliseconds."""
    asked: int = field(default=0, compare=False)
    """How often it was asked for since something new was heard of it."""
    said: tuple[bytes, ...] = field(default=(), compare=False)
    """The peers that have claimed to have it since the last `take`; an empty id is a hint."""
    sidecar: bool = False
    """Whether it is the TFHE sidecar, of which the header says no length (LP-6411 §2.10)."""
    requested: bool = False
    """Only a reader's request fetches it, because the store may not keep it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BlobPrefix:
    """The first bytes of a blob or sidecar, which a peer has sent unasked; not verified."""

    commitment: bytes
    sidecar: bool
    size_bytes: int
    """The size of the whole blob or sidecar, as the peer states it."""
    data: bytes
    peer: bytes


Lack = tuple[ContentId, bool]
"""What is lacking: of which message, and whether it is the sidecar."""


class WantedBlobs:
    """A bounded list, the longest unasked first; any thread may call it."""

    def __init__(
        self,
        *,
        ttl_ms: int,
        wanted_max: int = WANTED_MAX,
        sender_max: int = SENDER_MAX,
        largest: int = c.MAX_BLOB_BYTES,
        news: Callable[[], None] = lambda: None,
        unasked: Callable[[NamespaceId], bool] = lambda _: True,
    ) -> None:
        """Start empty.

        Args:
            ttl_ms: How long the store keeps a blob.
            wanted_max: Headers that are remembered.
            sender_max: The most remembered headers of one sender.
            largest: Bytes of the largest blob that the store keeps; no larger one is asked for.
            news: Called, by any thread, when there is something to ask for at once.
            unasked: Whether a namespace's blobs are asked for although no reader asks for them.

        """
        self._largest = largest
        self._ttl_ms = ttl_ms
        self._max = wanted_max
        self._news = news
        self._unasked = unasked
        self._lock = threading.Lock()
        self._wanted: dict[Lack, WantedBlob] = {}
        self._coming: set[bytes] = set()
        self.arrivals: Observers[bytes] = Observers()
        """Notified, in any thread, of the commitment of a blob that is stored now."""
        self.prefixes: Observers[BlobPrefix] = Observers()
        """Notified, in any thread, of bytes that need not be fetched."""
        self.named: dict[bytes, dict[Lack, None]] = {}
        """The entries by commitment; other modules only test for a key."""
        self._shares = _Shares(sender_max)
        self._sources = _Shares(wanted_max)
        self._brought: dict[bytes, _Shares] = {}
        self.forgotten = 0
        """Blobs that are no longer asked for because the list, or a sender's share, was full."""
        self._overflow_ms: int | None = None
        self.expired = 0
        """Blobs that were fetched unasked, and had not come when their messages expired."""
        self.sidecars = 0
        """How many of those that are wanted are sidecars."""
        self.unfetched: frozenset[ContentId] = frozenset()
        """Messages of shared topics whose payloads the refill could not fetch; replaced whole."""

    def set_ttl(self, ttl_ms: int) -> None:
        """Take another time for which the store keeps a blob."""
        self._ttl_ms = ttl_ms

    @property
    def largest(self) -> int:
        """Bytes of the largest blob that is asked for; a sidecar has no more either."""
        return self._largest

    def __len__(self) -> int:
        with self._lock:
            return len(self._wanted)

    def view(self) -> dict[str, int]:
        """Return how many blobs and sidecars are wanted."""
        with self._lock:
            sidecars = self.sidecars
            return {"blobs": len(self._wanted) - sidecars, "sidecars": sidecars}

    def add(
        self,
        header: MsgHeader,
        parent: NamespaceId,
        holders: Iterable[bytes] = (),
        *,
        source: bytes = b"",
        sidecar: bool = False,
        requested_ms: int = 0,
    ) -> None:
        """Ask for the blob of a stored header from now on, if it would be kept.

        Args:
            header: What was stored.
            parent: The namespace that brought it.
            holders: The ids of peers that claim to have it.
            source: The connected peer that brought it; empty for a relay of the configuration.
            sidecar: Ask for its TFHE sidecar instead.
            requested_ms: When a reader asked for it, if that alone is the reason.

        """
        reference = header.tfhe_sidecar if sidecar else None
        commitment = header.blob_commitment if reference is None else reference.commitment
        if self._largest < (1 if sidecar else header.blob_len):
            return
        with self._lock:
            said = tuple(holders)
            lack = header.content_id, sidecar
            known = self._wanted.get(lack)
            if known is None:
                self._make_room(header.sender_pub_key, source)
                self._charge(header.sender_pub_key, source, lack)
                self.sidecars += sidecar
            else:
                said, source = (*said, *known.holders), known.source
            self._wanted[lack] = WantedBlob(
                message_id=header.message_id,
                header=header,
                commitment=commitment,
                parent=parent,
                until_ms=(
                    requested_ms + REQUEST_MS if requested_ms else header.timestamp + self._ttl_ms
                ),
                holders=tuple(dict.fromkeys(said))[:HOLDERS_MAX],
                source=source,
                sidecar=sidecar,
                requested=bool(requested_ms),
            )
            self.named.setdefault(commitment, {})[lack] = None
        if not requested_ms and self._unasked(parent):
            self._news()

    def received_prefix(self, prefix: BlobPrefix) -> None:
        """Have a blob fetched from the end of ``prefix`` on; call it before `add`."""
        self.prefixes.notify(prefix)

    def take_overflow(self) -> int | None:
        """Return the oldest timestamp of the headers that have found no room since last time."""
        with self._lock:
            from_ms, self._overflow_ms = self._overflow_ms, None
        return from_ms

    def offer(
        self, header: MsgHeader, parent: NamespaceId, source: bytes, *, sidecar: bool
    ) -> None:
        """Do as `add` does for a payload that is not listed, but only if nothing is evicted."""
        with self._lock:
            if (header.content_id, sidecar) in self._wanted:
                return
            if self._shares.full(header.sender_pub_key) or len(self._wanted) >= self._max:
                self._note_overflow(header)
                return
        self.add(header, parent, filter(None, [source]), source=source, sidecar=sidecar)

    def _note_overflow(self, header: MsgHeader) -> None:
        self._overflow_ms = min(self._overflow_ms or header.timestamp, header.timestamp)

    def prefetched(self) -> list[Lack]:
        """Return the payloads that are fetched although no reader asks for them."""
        with self._lock:
            return [lack for lack, each in self._wanted.items() if self._is_prefetched(each)]

    def _is_prefetched(self, wanted: WantedBlob) -> bool:
        return not wanted.requested and self._unasked(wanted.parent)

    def would_fetch(
        self, header: MsgHeader, parent: NamespaceId, now_ms: int, *, sidecar: bool
    ) -> bool:
        """Return whether a payload would be fetched although no reader asks for it."""
        fits = (1 if sidecar else header.blob_len) <= self._largest
        return fits and header.timestamp + self._ttl_ms > now_ms and self._unasked(parent)

    def lists(self, lack: Lack) -> bool:
        """Return whether a payload is on the list."""
        with self._lock:
            return lack in self._wanted

    def is_awaited(self, lack: Lack) -> bool:
        """Return whether a payload is on its way, or has not been asked for yet."""
        with self._lock:
            each = self._wanted.get(lack)
            return each is not None and (not each.asked or each.commitment in self._coming)

    def is_kzg(self, commitment: bytes) -> bool:
        """Return whether any header that lacks this blob says that it has KZG proofs."""
        with self._lock:
            found = map(self._wanted.__getitem__, self.named.get(commitment, ()))
            return any(has_proofs(each.header) and not each.sidecar for each in found)

    def find(self, commitment: bytes) -> WantedBlob | None:
        """Return what is wanted under a commitment."""
        with self._lock:
            found = map(self._wanted.__getitem__, self.named.get(commitment, ()))
            return next(found, None)

    def parents_of(self, commitment: bytes) -> set[NamespaceId]:
        """Return the namespaces that have brought a header which lacks this blob."""
        with self._lock:
            return {self._wanted[each].parent for each in self.named.get(commitment, ())}

    def tell(self) -> None:
        """Wake the fetcher for another round."""
        self._news()

    def hear(self, commitment: bytes, holder: bytes = b"") -> bool:
        """Make a blob due at once because a peer claims to have it; False if it is not wanted.

        Args:
            commitment: Which one.
            holder: The peer id of who says so; empty when it is known otherwise.

        """
        with self._lock:
            heard = tuple(self.named.get(commitment, ()))
            for content in heard:
                known = self._wanted[content]
                before = () if known.ask_at_ms else known.said
                if holder in before:
                    continue
                said = tuple(dict.fromkeys((holder, *known.holders) if holder else known.holders))
                self._wanted[content] = replace(
                    known,
                    ask_at_ms=0,
                    asked=0,
                    holders=said[:HOLDERS_MAX],
                    said=(holder, *before)[:HOLDERS_MAX],
                )
        if heard:
            self._news()
        return bool(heard)

    def hinted(self, commitment: bytes, providers: Iterable[bytes]) -> None:
        """Ask at once for a hinted blob, unless its providers are known holders already."""
        known = self.find(commitment)
        if known is not None and not set(providers) <= set(known.holders):
            self.hear(commitment)

    def sought(self) -> list[bytes]:
        """Return the commitments that are fetched unasked, or that a reader has asked for."""
        with self._lock:
            wanted = self._wanted.values()
            return [each.commitment for each in wanted if each.asked or self._is_prefetched(each)]

    def due(self, commitment: bytes, now_ms: int) -> WantedBlob | None:
        """Return what may be asked for now under a commitment, and put it off as `take` does."""
        with self._lock:
            for content in tuple(self.named.get(commitment, ())):
                each = self._wanted[content]
                if each.until_ms <= now_ms:
                    self._drop(content)
                elif self._due(each, now_ms):
                    return self._put_off(content, now_ms)
        return None

    def _due(self, wanted: WantedBlob, now_ms: int) -> bool:
        if wanted.commitment in self._coming:
            return not wanted.ask_at_ms
        return _come(wanted, now_ms)

    def begun(self, commitment: bytes) -> None:
        """Take note that a blob is being fetched: it is not due until something is heard of it."""
        with self._lock:
            self._coming.add(commitment)

    def ended(self, commitment: bytes, now_ms: int) -> None:
        """Take note that it is fetched no longer; if it is still wanted, its pause begins."""
        with self._lock:
            self._coming.discard(commitment)
            for content in self.named.get(commitment, ()):
                each = self._wanted[content]
                if each.ask_at_ms:  # else somebody said meanwhile to have it
                    pause_ms = int(doubled(PAUSE_MIN_MS, each.asked, PAUSE_MAX_MS))
                    self._wanted[content] = replace(each, ask_at_ms=now_ms + pause_ms)

    def coming(self, commitment: bytes) -> bool:
        """Return True while a blob is being fetched."""
        with self._lock:
            return commitment in self._coming

    def take(
        self, limit: int, now_ms: int, among: Callable[[WantedBlob], bool] = lambda _: True
    ) -> list[WantedBlob]:
        """Return the first entries that are due, and move them to the end of the list.

        Expired entries are dropped. One that is being fetched is returned only if a peer has
        claimed it since.
        """
        with self._lock:
            due: list[Lack] = []
            late: list[Lack] = []
            for content, each in self._wanted.items():
                if len(due) >= limit:
                    break
                if each.until_ms <= now_ms:
                    late.append(content)
                elif self._is_prefetched(each) and self._due(each, now_ms) and among(each):
                    due.append(content)
            for content in late:
                self.expired += self._is_prefetched(self._wanted[content])
                self._drop(content)
            return [self._put_off(content, now_ms) for content in due]

    def arrived(self, commitment: bytes, content_id: ContentId, *, sidecar: bool = False) -> None:
        """Strike off a message whose blob, or sidecar, is stored now.

        Other messages with the same commitment are due at once, so that they get it from the store
        and not from a peer.
        """
        with self._lock:
            named = self.named.get(commitment, ())
            if not named:
                return
            if (content_id, sidecar) in named:
                self._drop((content_id, sidecar))
        self.arrivals.notify(commitment)
        self.hear(commitment)

    def _put_off(self, content: Lack, now_ms: int) -> WantedBlob:
        wanted = self._wanted.pop(content)
        pause_ms = int(doubled(PAUSE_MIN_MS, wanted.asked + 1, PAUSE_MAX_MS))
        put_off = replace(wanted, ask_at_ms=now_ms + pause_ms, asked=wanted.asked + 1)
        self._wanted[content] = put_off
        return put_off

    def _make_room(self, sender: bytes, source: bytes) -> None:
        """Forget one where the list or the sender's share is full."""
        entries: Iterable[Lack] = ()
        if self._shares.full(sender):
            entries = self._shares.of(sender)
        elif len(self._wanted) >= self._max:
            shares = self._brought[self._sources.largest(source)]
            entries = shares.of(shares.largest(sender))
        # The first of equals: the one that came first.
        vain = max(entries, key=lambda content: self._wanted[content].asked, default=None)
        if vain is not None:
            if self._is_prefetched(self._wanted[vain]):
                self._note_overflow(self._wanted[vain].header)
            self._drop(vain)
            self.forgotten += 1

    def _charge(self, sender: bytes, source: bytes, content: Lack) -> None:
        self._shares.add(sender, content)
        self._sources.add(source, content)
        self._brought.setdefault(source, _Shares(self._max)).add(sender, content)

    def _drop(self, content: Lack) -> None:
        wanted = self._wanted.pop(content)
        self.sidecars -= wanted.sidecar
        sender, source = wanted.header.sender_pub_key, wanted.source
        self._shares.remove(sender, content)
        self._sources.remove(source, content)
        self._brought[source].remove(sender, content)
        if not self._sources.of(source):
            del self._brought[source]
        named = self.named[wanted.commitment]
        del named[content]
        if not named:
            del self.named[wanted.commitment]

    def next_ms(self) -> int | None:
        """Return when the next one is to be asked for, Unix milliseconds; None for never."""
        with self._lock:
            waiting = (
                each.ask_at_ms
                for each in self._wanted.values()
                if self._is_prefetched(each)
                and (not each.ask_at_ms or each.commitment not in self._coming)
            )
            return min(waiting, default=None)


def _come(wanted: WantedBlob, now_ms: int) -> bool:
    """Whether its time has come, or is further away than any pause: the clock was set back."""
    return not now_ms < wanted.ask_at_ms <= now_ms + PAUSE_MAX_MS


class _Shares:
    """Counts entries by sender, and knows the largest count without a scan.

    A sender is a key or a peer.
    """

    def __init__(self, sender_max: int) -> None:
        self._max = sender_max
        self._entries: dict[bytes, dict[Lack, None]] = {}
        self._ranks: list[OrderedDict[bytes, None]] = [OrderedDict()]
        """Senders by their number of entries; the last one is not empty, except rank 0."""

    def of(self, sender: bytes) -> Iterable[Lack]:
        """Return a sender's entries, the oldest first."""
        return self._entries.get(sender, ())

    def full(self, sender: bytes) -> bool:
        """Return True when a sender may have no further entry."""
        return len(self._entries.get(sender, ())) >= self._max

    def largest(self, sender: bytes) -> bytes:
        """Return the sender with the most entries; ``sender`` wins a tie, then the earliest."""
        first: OrderedDict[bytes, None] = self._ranks[-1]
        return sender if sender in first else next(iter(first))

    def add(self, sender: bytes, content: Lack) -> None:
        """Note a new entry."""
        entries = self._entries.setdefault(sender, {})
        entries[content] = None
        self._move(sender, len(entries) - 1, len(entries))

    def remove(self, sender: bytes, content: Lack) -> None:
        """Note that an entry is gone."""
        entries = self._entries[sender]
        del entries[content]
        self._move(sender, len(entries) + 1, len(entries))
        if not entries:
            del self._entries[sender]

    def _move(self, sender: bytes, before: int, after: int) -> None:
        if before:
            del self._ranks[before][sender]
        if after:
            while len(self._ranks) <= after:
                self._ranks.append(OrderedDict())
            self._ranks[after][sender] = None
        while len(self._ranks) > 1 and not self._ranks[-1]:
            self._ranks.pop()
