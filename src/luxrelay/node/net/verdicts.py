"""The bounded queue of gossip messages that wait for validation, in batches."""

from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import islice
from typing import Final

import trio

from luxrelay.bus import VerdictKind
from luxrelay.gossip import (
    Validate,
)
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.stats import DriverCounters

Validator = Callable[[list[Validate]], Awaitable[list[VerdictKind]]]
"""Gives one verdict for each message, in order: `Validate.count` for each item."""

FED_BYTES: Final = 1024 * 1024
"""Bytes fed to the router before it is drained: a quarter of what it gathers for a peer."""


class VerdictInbox:
    """A bounded queue that gives up all it holds, at most `batch_max` at once, judged.

    Args:
        validate: Judges a batch.
        config: `inbox_max` and `batch_max`.
        counters: Where overflows, batches and failures are counted.

    """

    def __init__(self, validate: Validator, config: NetConfig, counters: DriverCounters) -> None:
        self._validate = validate
        self._config = config
        self._counters = counters
        self._waiting: deque[Validate] = deque()
        self._count = 0
        """Messages that wait."""
        self._filled = trio.Event()

    def put(self, item: Validate) -> bool:
        """Queue an item for validation; return False if `inbox_max` messages are waiting."""
        if self._count >= self._config.inbox_max:
            self._counters.inbox_overflows += item.count
            return False
        self._count += item.count
        self._waiting.append(item)
        self._filled.set()
        return True

    async def take(self) -> list[tuple[Validate, list[VerdictKind]]]:
        """Validate the next items, and return each with its verdicts; IGNORE if `validate` fails.

        Our own trouble is never a peer's fault (G19), so a failure is counted and not raised.
        """
        while not self._waiting:
            self._filled = trio.Event()
            await self._filled.wait()
        batch, size = list[Validate](), 0
        while self._waiting and size < self._config.batch_max:
            batch.append(self._waiting.popleft())
            size += batch[-1].count
        self._count -= size
        self._counters.batches += 1
        try:
            verdicts = await self._validate(batch)
        except Exception:  # noqa: BLE001 - see the docstring
            verdicts = []
        if len(verdicts) != size:
            self._counters.validate_errors += 1
            verdicts = [VerdictKind.IGNORE] * size
        each = iter(verdicts)
        return [(item, list(islice(each, item.count))) for item in batch]


def slices[T](
    items: Sequence[T], count_max: int, size: Callable[[T], int], *, bytes_max: int = FED_BYTES
) -> Iterator[Sequence[T]]:
    """Yield the items in order, in slices of at most ``count_max`` and about ``bytes_max``."""
    start = weight = 0
    for index, item in enumerate(items):
        weight += size(item)
        if weight >= bytes_max or index + 1 - start >= count_max:
            yield items[start : index + 1]
            start, weight = index + 1, 0
    if start < len(items):
        yield items[start:]
