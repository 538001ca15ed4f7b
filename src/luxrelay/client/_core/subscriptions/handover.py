"""`ThreadHandover`: messages that application threads take without calling the event loop.

The loop owns a subscriber's queue and position. With a message it hands over those that follow it
in order. A `receive` then appends the previous message's record to the position log and claims the
next message, which is one atomic step. Before the loop changes anything it takes the rest back, and
applies the claimed messages to the position.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from luxrelay.client._core.activity import Receiving
from luxrelay.client._core.sealable import SealableList
from luxrelay.client._core.subscriptions.position import message_record
from luxrelay.client.values import Message

if TYPE_CHECKING:
    from luxrelay.client._state.position_log import PositionLog


class ThreadHandover:
    """Consecutive messages, each in order and with its payload.

    Args:
        messages: The first is the one that the loop itself returns.
        receiving: The call that gets the first.
        log: Has no snapshot due.
        number: With explicit acknowledgements, that of the first; nothing is saved here then.

    """

    def __init__(
        self,
        messages: Sequence[Message],
        receiving: Receiving,
        log: PositionLog,
        number: int | None,
    ) -> None:
        self._messages, self._number = messages, number or 0
        self._calls: SealableList[Receiving] = SealableList()
        self._calls.put(0, receiving)
        self._appender, self._every = log.appender if number is None else None, log.save_every
        self._unwritten = tuple(log.unwritten)

    def take(self, receiving: Receiving) -> tuple[Message, int] | None:
        """Save the previous message, and return the next with its number; None if the loop must."""
        index = self._calls.end()
        if index is None or index == len(self._messages) or self._call(index - 1).raised:
            return None
        appender, every = self._appender, self._every
        if appender is not None and appender.free_bytes < 0:  # only the loop compacts the log
            return None
        due = (len(self._unwritten) + index) % every == 0
        if appender is not None and due and not appender.append(self._last(index, every)):
            return None
        taken = self._messages[index], self._number + index
        return taken if self._calls.put(index, receiving) else None

    def take_back(self, log: PositionLog) -> tuple[Sequence[Message], Receiving]:
        """Return the claimed messages, all handled but the last, and the last one's call."""
        claimed = self._calls.seal()
        if self._appender is not None:
            handled = claimed - 1
            log.unwritten = self._last(handled, (len(self._unwritten) + handled) % self._every)
        return self._messages[:claimed], self._call(claimed - 1)

    def _call(self, index: int) -> Receiving:
        call = self._calls.get(index)
        assert call is not None
        return call

    def _last(self, handled: int, count: int) -> list[bytes]:
        """Return the last ``count`` records once ``handled`` messages are handled."""
        own = self._messages[max(0, handled - count) : handled]
        earlier = self._unwritten if count > handled else ()
        return [*earlier, *[message_record(each.header) for each in own]]
