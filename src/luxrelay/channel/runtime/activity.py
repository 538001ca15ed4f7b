"""`ChannelActivity`: what an `AsyncChannel` runs, as a subscriber runs a subscription.

Of the channel's events the application gets the messages; the others are counted for `flush`, or
logged.
"""

from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Any

from luxrelay.channel.events import (
    ChannelEvent,
    MessageDispatched,
    MessageLost,
    MessageReceived,
    MessageSendError,
    MessageSent,
    ReliableSendId,
)
from luxrelay.channel.runtime.channel import ReliableChannel
from luxrelay.client.core.activity import LOG, Activity, Receiving, interrupted
from luxrelay.client.core.client import ClientCore
from luxrelay.errors import MessagingError, PublishError


class ChannelActivity(Activity):
    """Follows what was sent on a reliable channel, and offers its messages one at a time.

    Args:
        core: The client.
        topic: For errors.
        opening: Opens the channel.
        wait_s: Seconds that `flush` waits without progress.
    """

    def __init__(
        self,
        core: ClientCore[Any],
        topic: str,
        opening: AbstractAsyncContextManager[ReliableChannel],
        wait_s: float,
    ) -> None:
        super().__init__(core)
        self._topic, self._opening, self._wait_s = topic, opening, wait_s
        self._stack = AsyncExitStack()
        self._channel: ReliableChannel
        self._open_ids: set[ReliableSendId] = set()
        """The sends that are neither acknowledged nor failed."""
        self._stored: set[ReliableSendId] = set()
        self._failed: dict[bool, tuple[int, str]] = {}
        """The count of failures that `flush` is to raise, and the first reason, by whether the
        messages were stored."""
        self._offered: MessageReceived | None = None
        self._receiving: Receiving | None = None
        """The call that took the offered message."""

    async def open(self) -> None:
        """Open the channel, and take over the sends of an earlier run."""
        channel = self._channel = await self._stack.enter_async_context(self._opening)
        channel.watch, channel.requested = self._watch, self._open_ids.add
        for each in channel.open_requests:
            self._open_ids.add(each)
            if all(segment.dispatched for segment in channel.requests_of(each)):
                self._stored.add(each)
        self._spawn(self._offer_messages)

    async def close(self, error: BaseException | None) -> None:
        """Flush, unless the block was interrupted or a flush has just failed."""
        try:
            if interrupted(error) or isinstance(error, PublishError):
                self.warn_of_unsent()
            else:
                await self.flush(acknowledged=False)
                # Acknowledgements leave through the client, which still runs.
                await self._channel.close()
        finally:
            self.closed = True
            self._changes.notify()

    async def stop(self) -> None:
        """End the task and close the channel."""
        async with self._stack:
            await super().stop()

    def warn_of_unsent(self) -> None:
        """Log how many messages are not stored, if any."""
        if left := self._left(acknowledged=False):
            LOG.warning("the channel was closed with %d messages not stored", left)

    # Sending.

    async def send(self, payload: bytes) -> None:
        """Queue a payload."""
        try:
            await self._channel.send(payload)
        except MessagingError as error:  # the subscription has ended
            raise PublishError(error.what, where=self._topic, hint=error.hint) from error

    async def flush(self, *, acknowledged: bool) -> None:
        """Wait until all that was sent is stored, or acknowledged; see `AsyncChannel.flush`."""
        goal = "acknowledged" if acknowledged else "stored"
        sds = self._channel.session.sds
        while self._left(acknowledged=acknowledged):
            before = self._segments_left(acknowledged=acknowledged)
            progress = sds.progress
            with self._runtime.timeout(self._wait_s):
                while self._left(acknowledged=acknowledged) and not self._is_over:
                    await self._changes.wait()
            left = self._left(acknowledged=acknowledged)
            is_queued = acknowledged and sds.progress != progress
            if left and not is_queued and before == self._segments_left(acknowledged=acknowledged):
                failure = self._channel.failure or self.failure
                why = f": {failure}" if failure else f" after {self._wait_s:g} s"
                raise PublishError(
                    f"{left:,} messages ({before:,} segments) are not {goal}{why}",
                    where=self._topic,
                    hint=(
                        "they are retried while the channel is open, and by a later run with its "
                        "state"
                    ),
                )
        failed = [self._failed.pop(each) for each in {False, acknowledged} & set(self._failed)]
        if failed:
            count = sum(count for count, _ in failed)
            raise PublishError(f"{count:,} messages were not {goal}: {failed[0][1]}", hint="")

    @property
    def _is_over(self) -> bool:
        return self.closed or self._channel.closed

    def _left(self, *, acknowledged: bool) -> int:
        return len(self._open_ids if acknowledged else self._open_ids - self._stored)

    def _segments_left(self, *, acknowledged: bool) -> int:
        return sum(
            not (segment.acknowledged if acknowledged else segment.dispatched)
            for each in self._open_ids
            for segment in self._channel.requests_of(each)
        )

    def _watch(self, event: ChannelEvent) -> bool:
        """Follow the requests and take their events, also while the application takes none."""
        if isinstance(event, MessageDispatched) and event.request_id in self._open_ids:
            self._stored.add(event.request_id)
        elif (
            isinstance(event, MessageSent | MessageSendError) and event.request_id in self._open_ids
        ):
            stored = event.request_id in self._stored
            self._open_ids.discard(event.request_id)
            self._stored.discard(event.request_id)
            if isinstance(event, MessageSendError):
                count, reason = self._failed.get(stored, (0, event.error))
                self._failed[stored] = count + 1, reason
        self._changes.notify()
        return isinstance(event, MessageDispatched | MessageSent | MessageSendError)

    # Receiving.

    async def take(self, timeout_s: float | None, receiving: Receiving) -> MessageReceived | None:
        """Return the message that is not `handled` yet; None after the timeout or closing."""
        with self._runtime.timeout(timeout_s):
            while not self.closed and not receiving.raised:
                if self._offered is not None:
                    self._receiving = receiving
                    return self._offered
                await self._change()
        return None

    def handled(self) -> None:
        """Count the offered message as handled, if it has reached the application."""
        if self._offered is not None and self._receiving and not self._receiving.raised:
            self._channel.message_events.take(self._offered)
            self._offered = self._receiving = None
            self._changes.notify()

    async def _offer_messages(self) -> None:
        async for event in self._channel.events():
            if isinstance(event, MessageLost):
                LOG.warning("a message of %r is lost: %s", event.sender_id, event.reason)
            elif isinstance(event, MessageReceived):
                self._offered = event
                self._changes.notify()
                while self._offered is not None:
                    await self._changes.wait()
