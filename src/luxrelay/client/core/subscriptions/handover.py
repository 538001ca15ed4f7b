"""`ThreadHandover`: messages that application threads take without calling the event loop.

The loop owns a subscriber's queue and position. With a message it hands over those that follow it
in order. A `receive` then appends the previous message's record to the position log and takes the
next message, which is one atomic step. Before the loop changes anything it takes the rest back, and
applies the taken messages to the position. The handling of a pack is its `OpenPack`, which has to
be finished before the next message is taken.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from luxrelay.client.core.activity import Receiving
from luxrelay.client.core.message import TopicMessage
from luxrelay.client.core.sealable import SealableList
from luxrelay.client.core.subscriptions.open_pack import Handling, OpenPack
from luxrelay.client.core.subscriptions.position import message_record
from luxrelay.client.values import Message

if TYPE_CHECKING:
    from luxrelay.client.state.position_log import PositionLog

Opened = tuple[TopicMessage, Handling]
Opener = Callable[[Message, int, Receiving], Opened | None]
"""Given a message, its number and the call, returns what the application gets first, if any."""


class ThreadHandover:
    """Consecutive messages, each in order and with its payload.

    Args:
        messages: The first is the one that the loop itself returns.
        handling: That of the first.
        log: Has no snapshot due.
        number: With explicit acknowledgements, that of the first; nothing is saved here then.

    """

    def __init__(
        self,
        messages: Sequence[Message],
        handling: Handling,
        log: PositionLog,
        number: int | None,
    ) -> None:
        self._messages, self._number = messages, number or 0
        self._handlings: SealableList[Handling] = SealableList()
        self._handlings.put(0, handling)
        self._appender, self._every = log.appender if number is None else None, log.save_every
        self._unwritten = tuple(log.unwritten)

    def take(self, receiving: Receiving, open_message: Opener) -> Opened | None:
        """Save the previous message, and take the next; None if the loop must."""
        index = self._handlings.end()
        if index is None or index == len(self._messages):
            return None
        previous = self._handlings.get(index - 1)
        is_pack = isinstance(previous, OpenPack)
        if previous is None or not previous.is_finished:
            return None
        appender, every = self._appender, self._every
        if appender is not None:
            if appender.free_bytes < 0:  # only the loop compacts the log
                return None
            unwritten = (len(self._unwritten) + index - 1) % every + 1
            # ``save_every`` counts records, so a pack is saved at once.
            is_due = is_pack or unwritten == every
            if is_due and not appender.append(self._last(index, unwritten)):
                return None
        opened = open_message(self._messages[index], self._number + index, receiving)
        if not (opened and self._handlings.put(index, opened[1])):
            return None
        # Kept until the loop looks again, each further pack would need memory that is new and cold.
        if isinstance(previous, OpenPack):
            previous.release()
        return opened

    def take_back(self, log: PositionLog) -> list[tuple[Message, Handling]]:
        """Return the taken messages, of which all but the last are handled."""
        taken = self._handlings.seal()
        if self._appender is not None:
            handled = taken - 1
            log.unwritten = self._last(handled, (len(self._unwritten) + handled) % self._every)
        return list(zip(self._messages, self._handlings.since(0), strict=False))

    def _last(self, handled: int, count: int) -> list[bytes]:
        """Return the last ``count`` records once ``handled`` messages are handled."""
        own = self._messages[max(0, handled - count) : handled]
        earlier = self._unwritten if count > handled else ()
        return [*earlier, *[message_record(each.header) for each in own]]
