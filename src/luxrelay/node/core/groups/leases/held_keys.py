"""The lanes or record keys that bare leases hold; no I/O.

The key of a running job that was erased is stored nowhere, so a new coordinator cannot look it up.
Until that job ends, its lease holds every key that it may have.
"""

from collections.abc import Container, Iterable
from dataclasses import dataclass
from typing import Final

from luxrelay.bus.erasure.orders import Erasures
from luxrelay.node.core.groups.jobs.records import BareLease


class _EveryKey:
    def __contains__(self, key: object) -> bool:
        return isinstance(key, bytes)


EVERY_KEY: Final = _EveryKey()


@dataclass(frozen=True, slots=True)
class ErasedKeys:
    """The record keys of a topic that erasure orders name, by their hashes."""

    orders: Erasures
    topic: bytes

    def __contains__(self, key: object) -> bool:
        return (self.topic, key) in self.orders.group_hashes


class HeldKeys:
    """The keys that some bare leases have or may have, and some ``others``."""

    def __init__(self, leases: Iterable[BareLease], others: Iterable[bytes] = ()) -> None:
        self._known: set[bytes | None] = set(others)
        self._possible: set[Container[object]] = set()
        for lease in leases:
            self._known.add(lease.key)
            if lease.possible_keys is not None:
                self._possible.add(lease.possible_keys)

    def __contains__(self, key: object) -> bool:
        if key in self._known:
            return True
        return bool(self._possible and key) and any(key in each for each in self._possible)
