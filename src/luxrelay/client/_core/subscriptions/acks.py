"""Explicit acknowledgements outside a group: what the position may not pass yet.

A position is one point in the order of delivery. So it stops before the first message that is not
acknowledged, and every later change waits behind that one. There is no I/O here.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from dataclasses import replace
from typing import Any, Final

from luxrelay.client._core.message import DONE, BoundMessage
from luxrelay.client._core.reader.actions import Passed
from luxrelay.client._core.subscriptions.feed import Queued
from luxrelay.client.values import Message
from luxrelay.errors import ClientArgumentError

UNACKNOWLEDGED_MAX: Final = 250_000
"""Messages and other changes that may wait; each keeps its header in memory."""


class PendingAcks:
    """Messages are numbered from 0 as they are received. Only `acknowledge` is for any thread."""

    def __init__(self, save: Callable[[], Awaitable[None]]) -> None:
        self.save = save
        self.wake: Callable[[], None] = lambda: None
        """Has the loop take the acknowledgements."""
        self.block_on: Callable[[Callable[[], Coroutine[Any, Any, None]]], None]
        """As `GroupMember.block_on`."""
        self.count = self._released = self._acknowledged_below = 0
        self._waiting: deque[Queued] = deque()
        self._new: deque[int] = deque()
        self._acknowledged: set[int] = set()

    @property
    def first(self) -> Queued | None:
        """The message before which the position waits, if there is one."""
        return self._waiting[0] if self._waiting else None

    @property
    def released(self) -> int:
        """The number of the first message that is not released."""
        return self._released

    @property
    def is_overtaken(self) -> bool:
        """Whether a message after `first` has been acknowledged."""
        return not self.is_acknowledged(self._released) and bool(self._acknowledged)

    def add(self, item: Queued) -> None:
        """Keep a message that was received, or a change that follows one; payloads are dropped."""
        if isinstance(item, Message):
            item, self.count = replace(item, blob=None), self.count + 1
        elif isinstance(item, Passed):
            item = Passed(replace(item.message, blob=None))
        self._waiting.append(item)

    def require_room(self) -> None:
        """Raise at the limit: a caller that waited there could never acknowledge."""
        if len(self._waiting) >= UNACKNOWLEDGED_MAX:
            what = f"{UNACKNOWLEDGED_MAX:,} messages have come since one that is not acknowledged"
            hint = "call the subscriber's ack() after each batch, or ack() of every message"
            raise ClientArgumentError(what, where="receive", hint=hint)

    def acknowledge(self, number: int) -> None:
        """Acknowledge one message."""
        self._new.append(number)
        self.wake()

    def acknowledge_all(self) -> None:
        """Acknowledge the messages that were added."""
        self._acknowledged_below = self.count

    def is_acknowledged(self, number: int) -> bool:
        """Return whether a message that is not released yet may be."""
        while self._new:
            if (new := self._new.popleft()) >= self._released:
                self._acknowledged.add(new)
        return number < self._acknowledged_below or number in self._acknowledged

    def release(self) -> Iterator[Queued]:
        """Remove and yield all before the first message that is not acknowledged."""
        while self._waiting:
            if isinstance(self._waiting[0], Message):
                if not self.is_acknowledged(self._released):
                    return
                self._acknowledged.discard(self._released)
                self._released += 1
            yield self._waiting.popleft()


class UnackedMessage(BoundMessage):
    """A message that the application acknowledges itself, outside a group."""

    __slots__ = ("_acks", "_number")
    _acks: PendingAcks
    _number: int

    def belongs_to(self, acks: PendingAcks, number: int) -> None:
        """Name its place among the received messages."""
        object.__setattr__(self, "_acks", acks)
        object.__setattr__(self, "_number", number)

    def ack(self, *, wait: bool = False) -> Awaitable[None]:
        """See `TopicMessage.ack`."""
        if wait:
            self._acks.block_on(self._ack_durably)
        else:
            self._acks.acknowledge(self._number)
        return DONE

    async def _ack_durably(self) -> None:
        self.ack()
        await self._acks.save()
