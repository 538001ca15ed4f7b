"""`Sink`: a transport's end of one subscription."""

from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from types import MappingProxyType
from typing import Protocol

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.node.core.subscriptions.horizon import StartTimes
from luxrelay.node.core.subscriptions.live_chunks import ChunkEvent, EncodingCache, LiveBatch
from luxrelay.node.core.subscriptions.values import Event


class DirectSocket(Protocol):
    """A socket that the live feed can write to without waking the subscriber's task."""

    def write(self, batch: LiveBatch) -> bool | None:
        """Write a batch without waiting.

        Returns:
            True if all is written, False if a rest is left for `flush`, and None if the socket is
            busy and has taken nothing.

        """
        ...

    async def flush(self) -> None:
        """Send the rest of a `write`."""
        ...


class Sink:
    """Encodes and sends events; all methods are called on the loop."""

    direct: DirectSocket | None = None
    wakeups = 1
    """Tasks or threads that wake for one delivery; a subscriber earns the CPU time of each."""
    turn: Callable[[], AbstractAsyncContextManager[None]] = nullcontext
    """Encloses each read with its `send`; a transport with flow control waits on entering it."""
    page_bytes: Callable[[], int] | None = None
    """Returns the size for the next page, of a transport that holds pages for a slow link."""
    topic_of: Callable[[NamespaceId], str] | None = None
    """Set for a subscriber by pattern, who needs the name of each message's topic."""
    forgets = False
    """Its client takes a lane that begins again without a `Beyond`, even without `Progress`."""
    takes_missed = False
    """It gets the losses of partners without asking for them."""
    skips: Mapping[ContentId, int] = MappingProxyType({})
    """Set before `subscribed`: the packs that the start lies in, each with its first index."""

    async def subscribed(
        self,
        positions: Mapping[NamespaceId, int],
        timestamps: Mapping[NamespaceId, int],
        since_ms: int = 0,
        times: StartTimes | None = None,
    ) -> None:
        """Confirm the subscription, which starts after ``positions``; see `StartResolver`.

        Only with ``times`` are there more positions than one frame of a topic names.
        """

    def forget(self, horizon_ms: int) -> None:
        """Drop what it keeps of the lanes that a horizon has passed."""

    @abstractmethod
    async def send(
        self, events: Sequence[Event | ChunkEvent], cache: EncodingCache, *, last: bool
    ) -> None:
        """Send events, and return when the client has room for more.

        Args:
            events: At least one.
            cache: Shared with the subscribers that get the same messages.
            last: Nothing else is ready to be sent.

        """

    def expansion_bytes(self, events: Sequence[Event | ChunkEvent]) -> int:
        """Return the memory that `send` keeps for the records of packs, if it expands them."""
        del events
        return 0

    def count_cached(self, messages: int) -> None:
        """Count messages that were read from the store's memory."""
