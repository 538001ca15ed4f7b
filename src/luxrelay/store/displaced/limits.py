"""Which displaced messages are dropped when there are too many. Pure.

Any sender can displace its own messages at will, so each has a limit in each topic. When all
together exceed the store's limit, the space is shared equally among topics and then among a topic's
senders; whoever is below its share loses nothing.

A sender's oldest messages go first. That order is the same at every relay, so relays that fetch
each other's lists come to rest.

A displaced message is dropped only if validators have finalized the winner, or for lack of space.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, TypeVar

from luxrelay.bus import NamespaceId
from luxrelay.store.displaced.rows import Displacement

SENDER_BYTES_MAX: Final = 16 * 1024 * 1024
"""Most bytes of one sender in one topic."""
BYTES_MAX: Final = 128 * 1024 * 1024
"""Most bytes of all, beside max_storage_bytes; a tenth of that where it is less."""
LOSSES_MAX: Final = 16_384
"""Lanes whose dropped messages are on record; the records that expire first make room."""

_Key = TypeVar("_Key")


def low_water(limit_bytes: int) -> int:
    """Return the size to which an exceeded limit is trimmed, so that sorting for it is rare."""
    return limit_bytes - limit_bytes // 10


def oldest_beyond(entries: Iterable[Displacement], size_bytes: int) -> Iterator[Displacement]:
    """Yield those of one sender's entries that do not fit into a size beside its newer ones."""
    for entry in sorted(entries, key=lambda x: (x.timestamp, x.seq, x.content_id), reverse=True):
        size_bytes -= entry.size_bytes
        if size_bytes < 0:
            yield entry


def beyond_fair_shares(entries: Iterable[Displacement], size_bytes: int) -> Iterator[Displacement]:
    """Yield the entries that do not fit when topics and their senders share a size."""
    topics: dict[NamespaceId, dict[bytes, list[Displacement]]] = {}
    for entry in entries:
        topics.setdefault(entry.parent, {}).setdefault(entry.sender, []).append(entry)
    sizes = {name: sum(map(size_of, senders.values())) for name, senders in topics.items()}
    for name, topic_bytes in _shares(sizes, size_bytes):
        senders = topics[name]
        for sender, share in _shares({k: size_of(v) for k, v in senders.items()}, topic_bytes):
            yield from oldest_beyond(senders[sender], share)


def size_of(entries: Iterable[Displacement]) -> int:
    """Return the bytes that entries are charged."""
    return sum(entry.size_bytes for entry in entries)


def _shares(sizes: Mapping[_Key, int], size_bytes: int) -> Iterator[tuple[_Key, int]]:
    """Yield the max-min fair share of each key that needs more than it."""
    ranked: Sequence[_Key] = sorted(sizes, key=sizes.__getitem__)
    for index, key in enumerate(ranked):
        share = min(sizes[key], size_bytes // (len(ranked) - index))
        size_bytes -= share
        if share < sizes[key]:
            yield key, share
