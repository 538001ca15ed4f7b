"""The limits that an application may set for publishing and subscribing."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from luxrelay.client.core.backoff import WAIT_S
from luxrelay.errors import ClientArgumentError

IN_FLIGHT: Final = 64
"""Jobs that an application with explicit acknowledgements may hold, by default."""
READ_AHEAD: Final = 512
"""Events in a subscriber's queue, by default."""
RETRY_DELAYS_S: Final = (1.0, 5.0, 30.0, 120.0)
"""Seconds before a failed job's further attempts, by default."""


class DefaultLimit(int):
    """A limit that the application has not chosen, and that may therefore grow."""


QUEUE_MAX: Final[int] = DefaultLimit(4096)


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class PublisherConfig:
    """Limits of a publisher."""

    queue_max: int = QUEUE_MAX
    """Most messages without a final receipt; `send` and `publish` wait while the queue is full.

    Each record of a pack counts, except with ``pack=True``. The default grows to the records that
    a topic has stored in the last half second. A topic may always use an equal share of both
    limits, even if one that is stuck has filled the queue.
    """
    queue_bytes_max: int = 32 * 1024 * 1024
    """Most payload bytes in the queue; a single message always fits."""
    batch_bytes_max: int = 1024 * 1024
    """Size in bytes at which a request stops taking more messages."""
    wait_s: float = WAIT_S
    """Seconds that a call waits without progress; ``math.inf`` for no limit. The default grows to
    five minutes while the relay answers that it is busy."""
    clock_ms: Callable[[], int] = _wall_ms
    """The wall clock, Unix milliseconds."""
    remember: bool | None = None
    """Whether to remember the last acknowledged sequence; None means yes if the key is a file.

    It is saved under ``$XDG_STATE_HOME/luxrelay``, so that it is not signed again even if a relay
    loses its store. With more than one replica and no ``state``, each signed batch is recorded
    there too before it is sent.
    """

    def __post_init__(self) -> None:
        """Refuse bounds that hold nothing."""
        sizes: tuple[int, ...] = self.queue_max, self.queue_bytes_max, self.batch_bytes_max
        if not min(self.wait_s, *sizes) > 0:
            raise ClientArgumentError("limits must be above zero", where="PublisherConfig")


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriberConfig:
    """Options and limits of a subscriber."""

    queue_max: int = READ_AHEAD
    """Records and events read ahead at which reading pauses; the rest wait at the relay.

    The default grows to 4,096 for the records of packs.
    """
    save_every: int = 1
    """Messages between writes to the position file; up to this many may repeat after a crash."""
    refill_s: float = 5.0
    """Seconds between attempts to fetch missing messages."""
    lanes_max: int | None = None
    """Most lanes whose positions are saved, the latest active; a later run may repeat others. None,
    and any value with a pattern, means as many as the relay takes: more than its
    ``store.lanes_max``, and at least 100,000. Lanes that have expired are dropped anyway."""
    queue_bytes_max: int = 16 * 1024 * 1024
    """Payload bytes read ahead at which reading pauses."""

    def __post_init__(self) -> None:
        """Refuse bounds that hold nothing."""
        sizes: tuple[int, ...] = self.queue_max, self.queue_bytes_max, self.save_every
        sizes += () if self.lanes_max is None else (self.lanes_max,)
        if not min(self.refill_s, *sizes) > 0:
            raise ClientArgumentError("limits must be above zero", where="SubscriberConfig")
