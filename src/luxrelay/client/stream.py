"""Subscriptions that go on after a lost connection, and publishing over a kept one.

`subscribe` and `subscribe_async` yield messages, gaps and the moment when replay has become live.
When the connection is lost they open another, after a pause that doubles, and go on behind the last
position: nothing is lost or repeated. What came into a reported gap meanwhile is read from the
relay's pages, and is late. They end when the caller stops iterating. A position is valid at every
relay, so with a client of several they continue at the next when one fails or falls behind.

Source: docs/reference/http.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Generator, Sequence
from contextlib import aclosing, closing
from types import TracebackType
from typing import Final, Self

from luxrelay.bus._model.events import Progress
from luxrelay.bus.verdict import Receipt
from luxrelay.client._core.backoff import Retry as Retry  # noqa: PLC0414  its public path
from luxrelay.client._core.relay_choice import may_retry as may_retry  # noqa: PLC0414  its public path
from luxrelay.client._core.subscriptions.follow import Lost, follow
from luxrelay.client._io.blocking_relay import BlockingRelay, BlockingStream
from luxrelay.client._io.failover import relays_of
from luxrelay.client._io.http_relay import HttpRelay
from luxrelay.client._io.no_loop import BlockingRuntime, iterate, result_of
from luxrelay.client._io.runtime import AnyioRuntime
from luxrelay.client._wire.events import Receipts
from luxrelay.client.http import AsyncRelayClient, RelayClient
from luxrelay.client.session import Place, Subscribe
from luxrelay.client.values import Event, Outgoing
from luxrelay.errors import ClientRemoteError

NO_RETRY: Final = Retry(attempts_max=1)
"""Give up at the first failure."""


def subscribe(
    client: RelayClient,
    wanted: Subscribe,
    *,
    place: Place | None = None,
    retry: Retry | None = None,
    lost: Lost | None = None,
) -> Generator[Event, None, None]:
    """Yield the stored messages after the start position, then new ones.

    Args:
        client: Supplies the relay, token and checks; it stays usable for other calls.
        wanted: What to follow.
        place: The position, which advances before each event is yielded. Pass the one of an earlier
            subscription to resume.
        retry: How to reconnect.
        lost: Called with each failure that will be retried, including the first connection.

    Raises:
        ClientUnreachableError: ``attempts_max`` consecutive attempts failed.
        ClientRefusedError: the relay refuses the subscription.
        ClientRemoteError: the relay sent something unusable.
    """
    runtime, relays = BlockingRuntime(), relays_of(client).map(BlockingRelay)
    events = follow(runtime, relays, wanted, place or Place(), retry=retry or Retry(), lost=lost)
    with closing(iterate(events)) as blocking:
        for event in blocking:
            # Not `isinstance`: the place has moved, and Ctrl-C may be raised after any call.
            if event.__class__ is not Progress:
                yield event  # type: ignore[misc]


async def subscribe_async(
    client: AsyncRelayClient,
    wanted: Subscribe,
    *,
    place: Place | None = None,
    retry: Retry | None = None,
    lost: Lost | None = None,
) -> AsyncGenerator[Event, None]:
    """Yield what `subscribe` yields, on asyncio or trio; same arguments, same errors.

    Close it if you stop early: ``async with aclosing(subscribe_async(…)) as events``.
    """
    runtime = AnyioRuntime()
    relays = relays_of(client).map(lambda each: HttpRelay(each, runtime))
    events = follow(runtime, relays, wanted, place or Place(), retry=retry or Retry(), lost=lost)
    async with aclosing(events):
        async for event in events:
            if not isinstance(event, Progress):
                yield event


class PublishStream:
    """Publishes over one WebSocket: no new request per message.

    Raises:
        ClientUnreachableError: the relay cannot be reached.
        ClientRefusedError: it refuses.
    """

    def __init__(self, client: RelayClient) -> None:
        """Open the stream."""
        self._stream = result_of(BlockingStream.open(client))
        self._receipts: deque[Receipts] = deque()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        result_of(self._stream.aclose())

    def publish(self, messages: Sequence[Outgoing]) -> list[Receipt]:
        """Return a receipt for each message, once all have their verdict.

        Raises:
            ClientUnreachableError: no answer; publishing again is safe.
            ClientRefusedError: the messages as a whole were refused.
            ClientRemoteError: the answer cannot be used.

        """
        self.send(messages)
        return self.receive(len(messages))

    def send(self, messages: Sequence[Outgoing]) -> None:
        """Send messages without waiting; one `receive` for each call."""
        result_of(self._stream.publish(messages))

    def receive(self, count: int) -> list[Receipt]:
        """Return the receipts of the oldest unanswered `send`, which had ``count`` messages."""
        while not self._receipts:
            events = result_of(self._stream.receive())
            self._receipts.extend(each for each in events if isinstance(each, Receipts))
        receipts = self._receipts.popleft().receipts
        if len(receipts) != count:
            raise ClientRemoteError("receipts that do not match", where="publish")
        return list(receipts)
