"""Address book of peers to dial: addresses, sources, time of the next attempt. Pure.

Source: LP-6420 §1.2; requirements 20-02, 20-03, 20-05; decisions G21, G22.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import TYPE_CHECKING, Final

from luxrelay.gossip import PeerId
from luxrelay.net.config import NetConfig
from luxrelay.pause import doubled, jittered

if TYPE_CHECKING:
    from random import Random


KEPT_MAX: Final = 6
"""The most addresses kept for one peer: those of its newest record, then earlier ones."""


class Source(IntEnum):
    """The source of a peer's address; a higher one is more trusted."""

    EXCHANGE = 1
    """Another peer, by a signed record."""
    HELLO = 2
    """The peer itself, while it was connected."""
    BOOTSTRAP = 3
    """The operator."""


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
    """The same after we disconnected it; a dial that is in progress does not reset this."""


class AddressBook:
    """At most ``book_max`` peers, each redialled with exponential backoff.

    Above the limit, the entry of the least trusted source is evicted, and among those the one with
    most failures. A peer is forgotten after ``dial_failures_max`` failures, unless the operator
    named it.

    Args:
        config: `book_max`, `redial_min_s`, `redial_max_s`, `dial_failures_max`.
        rng: Order of candidates and jitter of re-dials.

    """

    def __init__(self, config: NetConfig, rng: Random) -> None:
        self._config = config
        self._rng = rng
        self._entries: dict[PeerId, BookEntry] = {}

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
            others = (peer for peer in self._entries if peer != new)
            del self._entries[max(others, key=lambda peer: _worthless(self._entries[peer]))]

    def candidates(self, count: int, without: Collection[PeerId], now: float) -> list[PeerId]:
        """Return up to ``count`` peers to dial now: the operator's first, the rest at random.

        Peers that were once connected alternate with those that were only named, so an attacker
        that fills the book with invented peers gets at most every other dial.
        """
        ready: dict[Source, list[PeerId]] = {source: [] for source in Source}
        for peer, entry in self._entries.items():
            if max(entry.retry_at, entry.away_until) <= now and peer not in without:
                ready[entry.source].append(peer)
        for peers in ready.values():
            self._rng.shuffle(peers)
        met, named = ready[Source.HELLO], ready[Source.EXCHANGE]
        turns = [peer for pair in zip(met, named, strict=False) for peer in pair]
        shared = min(len(met), len(named))
        chosen = [*ready[Source.BOOTSTRAP], *turns, *met[shared:], *named[shared:]]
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
        if entry.source is not Source.BOOTSTRAP and (
            entry.failures >= self._config.dial_failures_max
        ):
            del self._entries[peer]
            return entry.failures
        delay = doubled(self._config.redial_min_s, entry.failures, self._config.redial_max_s)
        entry.retry_at = now + jittered(delay, self._rng)
        return entry.failures

    def forget(self, peer: PeerId) -> None:
        """Remove a peer until it is named again, unless the operator named it."""
        entry = self._entries.get(peer)
        if entry is not None and entry.source is not Source.BOOTSTRAP:
            del self._entries[peer]


def _worthless(entry: BookEntry) -> tuple[int, int]:
    return -int(entry.source), entry.failures
