"""`SubscriberQueue`: what the feeds have decided, and the application has yet to take."""

from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice

from luxrelay.bus.records.pack import RECORDS_MAX, expanded_size
from luxrelay.bus.records.stored_records import stated_records
from luxrelay.client.config import READ_AHEAD, SubscriberConfig
from luxrelay.client.core.reader.actions import Passed
from luxrelay.client.core.subscriptions.feed import Queued
from luxrelay.client.values import Message


def _size_bytes(event: Queued) -> int:
    message = event.message if isinstance(event, Passed) else event
    return expanded_size(message.blob or message.excerpt) if isinstance(message, Message) else 0


def _weight(event: Queued) -> int:
    """Return what an event counts towards ``queue_max``."""
    message = event.message if isinstance(event, Passed) else event
    if isinstance(message, Message):
        return stated_records(message.header, message.blob, message.excerpt)
    return 1


class SubscriberQueue(deque[Queued]):
    """Read it as a deque; only its own methods keep the counts of records and bytes.

    It includes what is handed over to threads, until that is taken back.
    """

    def __init__(self, config: SubscriberConfig, notify: Callable[[], None]) -> None:
        super().__init__()
        self._config = config
        self._notify = notify
        self._bytes = 0
        self._records = 0
        # Each refill costs a change of threads, which one pack at a time would not repay.
        self._records_max = RECORDS_MAX if config.queue_max == READ_AHEAD else config.queue_max
        self.drains = 0
        """Counts the times that the application has made room."""

    @property
    def is_full(self) -> bool:
        """Whether it has reached one of its limits."""
        config = self._config
        is_over = len(self) >= config.queue_max or self._records >= self._records_max
        is_over = is_over or self._bytes >= config.queue_bytes_max
        return is_over and bool(self)

    def put(self, event: Queued) -> None:
        """Add an event without waiting, so that the queue has the order of the decisions."""
        self._bytes += _size_bytes(event)
        self._records += _weight(event)
        self.append(event)
        self._notify()

    def put_at(self, index: int, event: Queued) -> None:
        """Add an event ahead of others."""
        self._bytes += _size_bytes(event)
        self._records += _weight(event)
        self.insert(index, event)

    def first_half(self) -> Iterable[Queued]:
        """Return the events that leave the feeds half of the room."""
        return islice(self, self._config.queue_max // 2)

    def drop_first(self) -> None:
        """Remove the first event."""
        event = self.popleft()
        self._bytes -= _size_bytes(event)
        self._records -= _weight(event)
        # The reader refills in batches.
        if len(self) <= self._config.queue_max // 2 and self._records <= self._records_max // 2:
            self.drains += not self.is_full
            self._notify()
