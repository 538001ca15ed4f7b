"""Address book of peers to dial: addresses, sources, time of the next attempt. Pure.

*Remembered peers* are those that this relay has had as peers. They are retried for `FORGET_S`, and
are saved over a restart, so that the network outlives its bootstrap relay. Identities cost nothing,
so the set must not be easy to take over: it is small, one network has few places in it, peers that
only connected to us have half of it, and a newcomer replaces only a peer that has long been absent.

Source: LP-6420 §1.2; requirements 20-02, 20-03, 20-05; decisions G21, G22.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import zip_longest
from typing import TYPE_CHECKING, Final, NamedTuple

from luxrelay.base.location import locate
from luxrelay.base.pause import doubled, jittered
from luxrelay.gossip import PeerId
from luxrelay.node.net.config import NetConfig

if TYPE_CHECKING:
    from random import Random


KEPT_MAX: Final = 6
"""The most addresses kept for one peer: those of its newest record, then earlier ones."""
REMEMBERED_MAX: Final = 64
"""Remembered peers, or half of a smaller book."""
GROUP_MAX: Final = 4
"""Remembered peers of one public IPv4 /16 or IPv6 /32."""
REPLACE_S: Final = 3600.0
"""Absence after which a remembered peer gives its place to a new one."""
FORGET_S: Final = 14 * 86_400.0
"""Absence, in running time, after which a remembered peer is forgotten."""
_ABSENCE_PER_PAUSE: Final = 10
"""The pause between dials of a remembered peer is at most a tenth of its absence, so that a cut is
not prolonged much by the backoff."""


class Source(IntEnum):
    """The source of a peer's address; a higher one is more trusted."""

    EXCHANGE = 1
    """The address came from another peer, in a signed record."""
    HELLO = 2
    """The peer itself, while it was connected."""
    BOOTSTRAP = 3
    """The operator."""


class SavedPeer(NamedTuple):
    """What is kept of a remembered peer over a restart."""

    addresses: tuple[str, ...]
    host: str
    """The IP address at which it was last connected."""
    dialled: bool
    """Whether this relay has ever dialled it."""
    absent_s: float = 0.0


@dataclass(slots=True)
class _Remembered:
    host: str
    dialled: bool
    absent_since: float | None
    """None while it is connected."""

    def absent_s(self, now: float) -> float:
        return 0.0 if self.absent_since is None else now - self.absent_since


@dataclass(slots=True)
class BookEntry:
    """One peer that could be dialled."""

    addresses: tuple[str, ...]
    """Multiaddresses with its peer id, tried in this order."""
    source: Source
    """Its most trusted source so far."""
    seq: int = 0
    """Number of the signed record that the addresses are from."""
    given: tuple[str, ...] = ()
    """The addresses that the operator gave, which stay whatever its records say."""
    failures: int = 0
    """Dials that failed since one succeeded."""
    retry_at: float = 0.0
    """Monotonic seconds before which it is not dialled."""
    away_until: float = 0.0
    """The monotonic time before which a peer that we disconnected is not dialled; a dial that is in
    progress does not reset this."""


class AddressBook:
    """Keeps at most ``book_max`` peers, and redials each with exponential backoff.

    Above the limit, the entry of the least trusted source is evicted, and among those the one with
    most failures. A peer is forgotten after ``dial_failures_max`` failures, unless the operator
    named it or it is remembered.

    Args:
        config: `book_max`, the ``redial_…`` fields, `dial_failures_max`.
        rng: Order of candidates and jitter of re-dials.

    """

    def __init__(self, config: NetConfig, rng: Random) -> None:
        self._config = config
        self._rng = rng
        self._entries: dict[PeerId, BookEntry] = {}
        self._remembered: dict[PeerId, _Remembered] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, peer: PeerId) -> bool:
        return peer in self._entries

    def learn(
        self, peer: PeerId, addresses: Sequence[str], source: Source, *, seq: int = 0
    ) -> bool:
        """Add addresses for a peer; an older record from a third party changes nothing.

        Its earlier addresses stay after them as a fallback, `KEPT_MAX` in all, and so do the
        operator's. A peer at new addresses is tried at once. A record from the connected peer
        itself is accepted with any number: numbers come from its clock, so a clock that was ahead
        would make the later record look older.

        Returns:
            Whether the peer was known and has a new address.

        """
        if not addresses:
            return False
        entry = self._entries.get(peer)
        if entry is None:
            given = tuple(addresses) if source is Source.BOOTSTRAP else ()
            self._entries[peer] = BookEntry(tuple(addresses), source, seq, given)
            self._keep_bound(peer)
            return False
        if not (
            seq > entry.seq
            or (seq == entry.seq and source > entry.source)
            or (source is Source.HELLO and seq != entry.seq)
        ):
            return False
        if source is Source.BOOTSTRAP:
            entry.given = tuple(addresses)
        moved = not set(addresses) <= {*entry.addresses, *entry.given}
        entry.addresses = tuple(dict.fromkeys([*addresses, *entry.addresses]))[:KEPT_MAX]
        entry.seq, entry.source = seq, max(entry.source, source)
        if moved:
            entry.retry_at = entry.away_until = 0.0
        return moved

    def _keep_bound(self, new: PeerId) -> None:
        if len(self._entries) > self._config.book_max:
            others = (
                peer for peer in self._entries if peer != new and peer not in self._remembered
            )
            del self._entries[max(others, key=lambda peer: _worthless(self._entries[peer]))]

    def met(self, peer: PeerId, host: str, now: float, *, dialled: bool) -> None:
        """Remember a peer of the book that is connected from ``host``, if there is room for it."""
        if peer not in self._entries:
            return
        self.reached(peer)
        known = self._remembered.pop(peer, None)
        self._remember(peer, _Remembered(host, dialled or bool(known and known.dialled), None), now)

    def _remember(self, peer: PeerId, new: _Remembered, now: float) -> None:
        held, most = self._remembered, min(REMEMBERED_MAX, self._config.book_max // 2)
        group = _public_group(new.host)
        limits: tuple[tuple[Callable[[_Remembered], bool], int], ...] = (
            (lambda each: bool(group) and _public_group(each.host) == group, GROUP_MAX),
            (lambda each: not (new.dialled or each.dialled), max(1, most // 2)),
            (lambda _: True, most),
        )
        for competes, limit in limits:
            rivals = [name for name, each in held.items() if competes(each)]
            if len(rivals) >= limit:
                longest = max(rivals, key=lambda name: held[name].absent_s(now))
                if held[longest].absent_s(now) < REPLACE_S:
                    return
                del held[longest]
        held[peer] = new

    def left(self, peer: PeerId, now: float) -> None:
        """Record that a peer is no longer connected."""
        if (known := self._remembered.get(peer)) and known.absent_since is None:
            known.absent_since = now

    @property
    def remembered(self) -> Collection[PeerId]:
        """The remembered peers, connected or not."""
        return self._remembered.keys()

    def was_dialled(self, peer: PeerId) -> bool:
        """Return whether a peer is remembered as one that this relay has dialled."""
        return peer in self._remembered and self._remembered[peer].dialled

    def saved(self, now: float) -> dict[PeerId, SavedPeer]:
        """Return the remembered peers, for `restore` after a restart."""
        return {
            peer: SavedPeer(self._entries[peer].addresses, x.host, x.dialled, x.absent_s(now))
            for peer, x in self._remembered.items()
        }

    def restore(self, saved: Mapping[PeerId, SavedPeer], now: float) -> None:
        """Remember the peers of an earlier run, within the same limits."""
        for peer, each in saved.items():
            self.learn(peer, each.addresses[:KEPT_MAX], Source.HELLO, seq=1)
            if peer in self._entries:
                self._remember(peer, _Remembered(each.host, each.dialled, now - each.absent_s), now)

    def candidates(self, count: int, without: Collection[PeerId], now: float) -> list[PeerId]:
        """Return up to ``count`` peers to dial now: the operator's first, the rest at random.

        Remembered peers, others that were once connected and those that were only named take turns.
        So an attacker that fills the book with invented peers gets at most every other dial, and so
        do remembered peers that are gone.
        """
        ready: dict[Source | None, list[PeerId]] = {kind: [] for kind in (*Source, None)}
        for peer, entry in self._entries.items():
            if max(entry.retry_at, entry.away_until) <= now and peer not in without:
                remembered = peer in self._remembered and entry.source is not Source.BOOTSTRAP
                ready[None if remembered else entry.source].append(peer)
        for peers in ready.values():
            self._rng.shuffle(peers)
        # A dial of a peer that is gone may take the whole timeout, so the likeliest come first.
        ready[None].sort(key=lambda peer: self._remembered[peer].absent_s(now) // REPLACE_S)
        chosen, kinds = ready.pop(Source.BOOTSTRAP), list(ready.values())
        self._rng.shuffle(kinds)  # often only one dial is wanted
        chosen += [peer for turn in zip_longest(*kinds) for peer in turn if peer is not None]
        return chosen[: max(0, count)]

    def addresses(self, peer: PeerId) -> tuple[str, ...]:
        """Return a peer's addresses, in the order of trying."""
        entry = self._entries.get(peer)
        if entry is None:
            return ()
        return tuple(dict.fromkeys([*entry.addresses, *entry.given]))

    def reached(self, peer: PeerId) -> None:
        """Record a successful dial."""
        entry = self._entries.get(peer)
        if entry is not None:
            entry.failures, entry.retry_at = 0, 0.0

    def postpone(self, peer: PeerId, now: float) -> None:
        """Delay redialling a peer that we have just disconnected."""
        entry = self._entries.get(peer)
        if entry is not None:
            entry.away_until = now + self._config.redial_max_s

    def failed(self, peer: PeerId, now: float) -> int:
        """Record a failed dial; return the number of consecutive failures."""
        entry = self._entries.get(peer)
        if entry is None:
            return 0
        entry.failures += 1
        config, known = self._config, self._remembered.get(peer)
        longest_s = config.redial_max_s
        if known is not None and known.absent_s(now) < FORGET_S:
            brief_s = max(config.redial_down_s, known.absent_s(now) / _ABSENCE_PER_PAUSE)
            longest_s = min(longest_s, max(brief_s, config.redial_min_s))
        elif entry.failures >= config.dial_failures_max:
            self.forget(peer)
        delay = doubled(config.redial_min_s, entry.failures, longest_s)
        entry.retry_at = now + jittered(delay, self._rng)
        return entry.failures

    def forget(self, peer: PeerId) -> None:
        """Remove a peer until it is named again, unless the operator named it."""
        self._remembered.pop(peer, None)
        entry = self._entries.get(peer)
        if entry is not None and entry.source is not Source.BOOTSTRAP:
            del self._entries[peer]


def _public_group(host: str) -> str:
    """Return the network of a public address; a private one is usually a single operator's."""
    location = locate(host)
    return "" if location is None or location.private else location.group


def _worthless(entry: BookEntry) -> tuple[int, int]:
    return -int(entry.source), entry.failures
