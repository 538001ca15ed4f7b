"""Gossip that waits for the provider's answer.

The router gets IGNORE at once, so the peer's other messages go on. When the answer is there, the
envelope is validated again, and what is accepted is forwarded. What does not fit here, or waits too
long, is left to catch-up.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import compress, islice
from typing import Final, NamedTuple

from luxrelay.base.observers import Observers
from luxrelay.bus import SigningKey, Verdict
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.gossip import Validate
from luxrelay.gossip.batch import sign_batch
from luxrelay.node.core.provider.checks import AwaitingProvider

HELD_MAX: Final = 4096
"""Messages that wait."""
HELD_BYTES_MAX: Final = 16 * 1024 * 1024
"""Bytes of their envelopes."""


class _Held(NamedTuple):
    item: Validate
    waiting: list[AwaitingProvider]
    since_ms: int


class HeldGossip:
    """Envelopes in order of arrival; any thread may add, and one at a time may release.

    Args:
        identity: Signs the accepted part of a batch.
        clock_ms: The wall clock, Unix milliseconds.
    """

    def __init__(self, identity: SigningKey, clock_ms: Callable[[], int]) -> None:
        self._identity = identity
        self._clock_ms = clock_ms
        self._lock = threading.Lock()
        self._held: list[_Held] = []
        self._size_bytes = 0
        self.count = 0
        self.added: Observers[()] = Observers()
        """Notified after an addition, whose answer may have come meanwhile."""

    def add(self, items: Sequence[Validate], verdicts: Sequence[Verdict]) -> None:
        """Hold the messages whose verdict is `AwaitingProvider`, as far as there is room."""
        for item, own in _by_item(items, verdicts):
            waiting = [each for each in own if isinstance(each, AwaitingProvider)]
            if not waiting:
                continue
            part = _part(item, [isinstance(each, AwaitingProvider) for each in own])
            with self._lock:
                count, size = self.count + part.count, self._size_bytes + len(part.data)
                if count <= HELD_MAX and size <= HELD_BYTES_MAX:
                    self.count, self._size_bytes = count, size
                    self._held.append(_Held(part, waiting, self._clock_ms()))
        self.added.notify()

    def release(
        self, ingest: Callable[[Sequence[Validate]], Sequence[Verdict]]
    ) -> list[tuple[str, bytes]]:
        """Ingest what has an answer now; return the (topic, envelope) pairs to forward. Blocks."""
        if not (items := self._take()):
            return []
        envelopes = []
        for item, verdicts in _by_item(items, ingest(items)):
            accepted = [each.accepted for each in verdicts]
            if not any(accepted):
                continue
            data, batch = item.data, _part(item, accepted).batch
            if batch is not None:  # the original may contain entries for which we would be blamed
                data = sign_batch(
                    item.topic, batch.namespace_id, batch.entries, self._identity, self._clock_ms()
                )
            envelopes.append((item.topic, data))
        return envelopes

    def _take(self) -> list[Validate]:
        with self._lock:
            held = list(self._held)
        now_ms, ready, kept = self._clock_ms(), list[Validate](), list[_Held]()
        for each in held:
            if abs(now_ms - each.since_ms) > LIVE_TOLERANCE_MS:
                continue  # the clock rule would refuse it
            if any(verdict.answered() for verdict in each.waiting):
                ready.append(each.item)
            else:
                kept.append(each)
        with self._lock:
            self._held[: len(held)] = kept
            self.count = sum(each.item.count for each in self._held)
            self._size_bytes = sum(len(each.item.data) for each in self._held)
        return ready


def _by_item(
    items: Sequence[Validate], verdicts: Sequence[Verdict]
) -> Iterator[tuple[Validate, list[Verdict]]]:
    rest = iter(verdicts)
    return ((item, list(islice(rest, item.count))) for item in items)


def _part(item: Validate, chosen: Sequence[bool]) -> Validate:
    if item.batch is None:
        return item
    entries = list(compress(item.batch.entries, chosen))
    return replace(item, batch=replace(item.batch, entries=entries))
