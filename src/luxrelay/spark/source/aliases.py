"""The ids by which a planner knows the lanes that a cluster has numbered separately (`forks`)."""

from collections.abc import Iterable, Iterator, Mapping
from hashlib import sha256
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import NAMESPACE_BYTES

_NUMBERINGS_MAX: Final = 8
"""Further numberings of one lane that an archive recognises in its tables."""


def alias_of(lane: bytes, number: int) -> bytes:
    """Return the id of a lane's further numbering; offsets depend on it."""
    return sha256(b"luxrelay fork %d " % number + lane).digest()[:NAMESPACE_BYTES]


def possible_aliases(lanes: Iterable[bytes]) -> dict[bytes, bytes]:
    """Return the aliases that some lanes may have had, each with its lane."""
    numbers = range(1, _NUMBERINGS_MAX + 1)
    return {alias_of(lane, number): lane for lane in lanes for number in numbers}


def with_aliases(lanes: Iterable[bytes]) -> set[bytes]:
    """Return some lanes and their `possible_aliases`."""
    real = set(lanes)
    return real | possible_aliases(real).keys()


def fork_key(lane: bytes, relay: str) -> str:
    """Return a key of `Position.forks`."""
    return f"{lane.hex()}:{relay}"


def forked_lanes(forks: Mapping[str, int]) -> Iterator[tuple[str, bytes, str, int]]:
    """Yield the key, the lane, the relay and the number of each fork."""
    for key, number in forks.items():
        lane, _, relay = key.partition(":")
        yield key, bytes.fromhex(lane), relay, number


class Aliases:
    """Swaps the real ids of one relay's forked lanes with their aliases, in either direction."""

    def __init__(self, forks: Mapping[str, int], relay: str) -> None:
        own = {x: alias_of(x, number) for _, x, at, number in forked_lanes(forks) if at == relay}
        self._swapped = own | {alias: lane for lane, alias in own.items()}

    def __bool__(self) -> bool:
        return bool(self._swapped)

    def swap(self, name: bytes) -> NamespaceId:
        """Return the id for the other side."""
        return NamespaceId(self._swapped.get(name, name))
