"""Explicit acknowledgements outside a group: what the position may not pass yet.

A position is one point in the order of delivery. So it stops before the first message that is not
acknowledged, and every later change waits behind that one; inside a pack, that is a record. A set
of records is a number with a bit for each index, and a plain message has index 0. There is no I/O.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from dataclasses import replace
from typing import Any, Final, NamedTuple

from luxrelay.bus.seq_ranges import SeqRanges, of_seqs
from luxrelay.client.core.message import DONE, BoundMessage
from luxrelay.client.core.reader.actions import Passed
from luxrelay.client.core.subscriptions.feed import Queued
from luxrelay.client.core.subscriptions.handled_records import Records
from luxrelay.client.core.subscriptions.open_pack import Handling, OpenPack
from luxrelay.client.values import Message
from luxrelay.errors import ClientArgumentError

UNACKNOWLEDGED_MAX: Final = 250_000
"""Signed messages and other changes that may wait; each keeps its header in memory."""


class _Owed(NamedTuple):
    """What has to be acknowledged of a message."""

    bits: int = 1
    records: Records | None = None
    """The message's records, if it is a pack."""
    is_whole: bool = True

    @classmethod
    def of(cls, handling: Handling | None) -> _Owed:
        if not isinstance(handling, OpenPack):
            return _PLAIN
        due = handling.due
        ranges = handling.records.indexes if isinstance(due, range) else of_seqs(due)
        return cls(_bits(ranges), handling.records, handling.is_whole)


_PLAIN: Final = _Owed()


def _bits(indexes: SeqRanges) -> int:
    return sum((2 << last) - (1 << first) for first, last in indexes)


def _lowest(bits: int) -> int:
    return (bits & -bits).bit_length() - 1


class PendingAcks:
    """Keeps received messages, and the changes behind them, until they are acknowledged.

    Signed messages are numbered from 0 as they are received. Any thread may call `acknowledge`.
    """

    def __init__(self, save: Callable[[], Awaitable[None]]) -> None:
        self.save = save
        self.wake: Callable[[], None] = lambda: None
        """Has the loop take the acknowledgements."""
        self.block_on: Callable[[Callable[[], Coroutine[Any, Any, None]]], None]
        """Runs a coroutine function on the loop while the calling thread waits."""
        self.count = self._released = self._acknowledged_below = 0
        self._waiting: deque[Queued] = deque()
        self._packs: dict[int, _Owed] = {}
        self._new: deque[tuple[int, int]] = deque()
        self._is_woken = False
        self._acknowledged: dict[int, int] = {}

    @property
    def first(self) -> Queued | None:
        """The message before which the position waits, if there is one."""
        return self._waiting[0] if self._waiting else None

    def first_lacking(self, in_hand: Handling) -> tuple[int, int]:
        """Return the number and the index of the first message that is not acknowledged."""
        return self._released, _lowest(self._lacking(self._released, self._first_owed(in_hand)))

    def is_overtaken(self, in_hand: Handling) -> bool:
        """Return whether a message after the first unacknowledged one has been acknowledged."""
        number, index = self.first_lacking(in_hand)
        if index < 0:
            return False
        return any(x > number or bits >> index for x, bits in self._acknowledged.items())

    def _first_owed(self, in_hand: Handling | None) -> _Owed:
        return self._packs.get(self._released, _PLAIN) if self._waiting else _Owed.of(in_hand)

    def add(self, item: Queued, handling: Handling | None = None) -> None:
        """Keep a message that was received, or a change that follows one; payloads are dropped."""
        if isinstance(item, Message):
            if isinstance(handling, OpenPack):
                self._packs[self.count] = _Owed.of(handling)
            item, self.count = replace(item, blob=None, excerpt=b""), self.count + 1
        elif isinstance(item, Passed):
            item = Passed(replace(item.message, blob=None))
        self._waiting.append(item)

    def require_room(self) -> None:
        """Raise at the limit: a caller that waited there could never acknowledge."""
        if len(self._waiting) >= UNACKNOWLEDGED_MAX:
            what = f"{UNACKNOWLEDGED_MAX:,} messages have come since one that is not acknowledged"
            hint = "call the subscriber's ack() after each batch, or ack() of every message"
            raise ClientArgumentError(what, where="receive", hint=hint)

    def acknowledge(self, number: int, index: int) -> None:
        """Acknowledge one message."""
        self._new.append((number, index))
        if not self._is_woken:  # waking the loop costs more than all else that a record does
            self._is_woken = True
            self.wake()

    def acknowledge_all(self, in_hand: Records | None) -> None:
        """Acknowledge the messages that were added, and some records of the pack in hand."""
        self._acknowledged_below = self.count
        if in_hand is not None:
            self._note(self.count, _bits(in_hand.indexes))

    def is_acknowledged(self, in_hand: Handling) -> bool:
        """Return whether all of the message in hand is acknowledged."""
        return not self._lacking(self.count, _Owed.of(in_hand))

    def _note(self, number: int, bits: int) -> None:
        if number >= self._released:
            self._acknowledged[number] = self._acknowledged.get(number, 0) | bits

    def _lacking(self, number: int, owed: _Owed) -> int:
        self._is_woken = False
        while self._new:
            new, index = self._new.popleft()
            self._note(new, 1 << index)
        if number < self._acknowledged_below:
            return 0
        return owed.bits & ~self._acknowledged.get(number, 0)

    def release(self, in_hand: Handling | None) -> Iterator[Queued | Records]:
        """Remove and yield all before the first message that is not acknowledged."""
        while True:
            if not self._waiting or isinstance(self._waiting[0], Message):
                owed = self._first_owed(in_hand)
                lacking = self._lacking(self._released, owed)
                if lacking and owed.records:
                    yield owed.records.below(_lowest(lacking))
                if lacking or not self._waiting:
                    return
                self._acknowledged.pop(self._released, None)
                self._packs.pop(self._released, None)
                self._released += 1
                if owed.records and not owed.is_whole:
                    self._waiting.popleft()
                    yield owed.records
                    continue
            yield self._waiting.popleft()


class UnackedMessage(BoundMessage):
    """A message that the application acknowledges itself, outside a group."""

    __slots__ = ("_acks", "_number")
    _acks: PendingAcks
    _number: int

    def belongs_to(self, acks: PendingAcks, number: int) -> None:
        """Name the place of its signed message among the received ones."""
        object.__setattr__(self, "_acks", acks)
        object.__setattr__(self, "_number", number)

    def ack(self, *, wait: bool = False) -> Awaitable[None]:
        """Acknowledge the message; with ``wait``, block until that is durable."""
        if wait:
            self._acks.block_on(self._ack_durably)
        else:
            self._acks.acknowledge(self._number, self.index)
        return DONE

    async def _ack_durably(self) -> None:
        self.ack()
        await self._acks.save()
