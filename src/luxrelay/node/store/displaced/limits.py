"""Which displaced messages are dropped when there are too many. Pure.

Any sender can displace its own messages at will. When all together exceed a limit, the room is
shared equally among topics and then among a topic's senders; whoever is below its share loses
nothing.

A sender's oldest messages go first. That order is the same at every relay, so relays that fetch
each other's lists come to rest.

A displaced message is dropped only if validators have finalized the winner, or for lack of space.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.node.store.displaced.rows import Displacement

BYTES_MAX: Final = 1024 * 1024 * 1024
"""Displaced messages take this much beside max_storage_bytes, or a tenth of that if it is less.
Each start reads them all."""
MESSAGES_MAX: Final = 100_000
"""Each takes about 1 KiB of memory."""
LOSSES_MAX: Final = 16_384
"""Lanes whose dropped messages are on record; the records that expire first make room."""

_Size = Callable[[Displacement], int]


def room_bytes(store_bytes_max: int) -> int:
    """Return the bytes that displaced messages may take beside a store."""
    return min(BYTES_MAX, store_bytes_max // 10)


def low_water(limit_bytes: int) -> int:
    """Return the size to which an exceeded limit is trimmed, so that sorting for it is rare."""
    return limit_bytes - limit_bytes // 10


def beyond_fair_shares(
    entries: Iterable[Displacement], room: int, size_of: _Size
) -> Iterator[Displacement]:
    """Yield the entries that do not fit when topics and their senders share some room."""
    topics: dict[NamespaceId, dict[bytes, list[Displacement]]] = {}
    for entry in entries:
        topics.setdefault(entry.parent, {}).setdefault(entry.sender, []).append(entry)
    sizes = {
        name: {sender: sum(map(size_of, own)) for sender, own in senders.items()}
        for name, senders in topics.items()
    }
    for name, topic_room in _shares({k: sum(v.values()) for k, v in sizes.items()}, room):
        for sender, share in _shares(sizes[name], topic_room):
            yield from _oldest_beyond(topics[name][sender], share, size_of)


def _oldest_beyond(
    entries: list[Displacement], room: int, size_of: _Size
) -> Iterator[Displacement]:
    """Yield those of one sender's entries that do not fit beside its newer ones."""
    for entry in sorted(entries, key=lambda x: (x.timestamp, x.seq, x.content_id), reverse=True):
        room -= size_of(entry)
        if room < 0:
            yield entry


def _shares[Key](sizes: Mapping[Key, int], size_bytes: int) -> Iterator[tuple[Key, int]]:
    """Yield the max-min fair share of each key that needs more than it."""
    ranked: Sequence[Key] = sorted(sizes, key=sizes.__getitem__)
    for index, key in enumerate(ranked):
        share = min(sizes[key], size_bytes // (len(ranked) - index))
        size_bytes -= share
        if share < sizes[key]:
            yield key, share
