"""`PositionRecorder`: applies what the application has handled to the position, and logs it.

*Lanes are retired* when the application has handled all up to a relay's `Progress` whose horizon is
past their newest message. So the position follows what the relay stores, not all that it ever had.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from luxrelay.bus.model.events import Missed, Progress
from luxrelay.client.core.patterns import Patterns
from luxrelay.client.core.reader.actions import Passed
from luxrelay.client.core.reader.saved import HandledLane
from luxrelay.client.core.reader.sweeps import Sweeps
from luxrelay.client.core.subscriptions.feed import Queued, Reached
from luxrelay.client.core.subscriptions.handled_records import Records
from luxrelay.client.core.subscriptions.place import LANES_MAX
from luxrelay.client.core.subscriptions.position import (
    SubscriberPosition,
    lane_record,
    message_record,
)
from luxrelay.client.core.topics import Topics
from luxrelay.client.values import Message
from luxrelay.client.wire.events import Began

if TYPE_CHECKING:
    from luxrelay.client.state.position_log import PositionLog


class PositionRecorder:
    """Applies what the application has handled to the subscription's position.

    It runs on the event loop.

    Args:
        log: The position file.
        topics: Those of this run.
        lanes_max: How many lanes are kept; None for as many as the relays take.
        on_progress: Is called after the position has passed a notice.
    """

    def __init__(
        self,
        log: PositionLog,
        topics: Topics,
        lanes_max: int | None,
        on_progress: Callable[[Progress], None],
    ) -> None:
        self.log = log
        self.position = SubscriberPosition(log.topics)
        self.relay_lanes_max = LANES_MAX
        self._topics = topics
        self._own_lanes_max = lanes_max
        self._on_progress = on_progress
        self._sweeps = Sweeps()
        self._forgotten_ms = 0
        """`Began.forgotten_ms` of the latest stream."""
        self._missed_until_ms = 0
        """`Missed` was reported for an absence up to here."""

    def began(self, began: Began) -> None:
        """Note that a stream has begun."""
        self.relay_lanes_max = max(self.relay_lanes_max, began.positions_max)
        self._forgotten_ms = began.forgotten_ms

    def record(self, message: Message, *, at_once: bool = False) -> None:
        """Move past a message."""
        for record in self.position.handled(message):
            self.log.add(record, at_once=True)
        if not message.late:
            self.log.add(message_record(message.header), at_once=at_once)

    def apply(self, event: Queued | Records) -> None:
        """Make any change of the position."""
        match event:
            case Records():
                if self.position.packs.add(event):
                    self.log.add(event.encode(), at_once=True)
            case Reached():
                self._reach(event)
            case Passed(message) | (Message() as message):
                self.record(message)
            case HandledLane(name, parent):
                # Every feed has a lane whose topic was unknown, and only one reads it.
                if parent is not None or self.position.lanes.get(name, event).parent is None:
                    self.position.set(event)
                    self.log.add(lane_record(event), at_once=True)

    def is_news(self, missed: Missed) -> bool:
        """Return False for a possible loss that has been reported, perhaps by another stream."""
        match missed:
            case Missed(since_ms, source=""):
                return since_ms >= self._missed_until_ms
            case Missed(_, _, loss_id):
                return not (loss_id and self.position.ids.has_contested(bytes.fromhex(loss_id)))

    def reported(self, missed: Missed) -> None:
        """Note that ``on_event`` has had it; a process that ends earlier hears of it again."""
        match missed:
            case Missed(source=""):
                self._missed_until_ms = self._forgotten_ms
            case Missed(_, _, loss_id) if loss_id:
                for record in self.position.remember(bytes.fromhex(loss_id)):
                    self.log.add(record, at_once=True)

    def _reach(self, reached: Reached) -> None:
        self.log.add(self.position.advance_to(reached.progress, reached.topics), at_once=True)
        if self._sweeps.is_due(len(self.position.lanes)):
            self.prune()
        self._on_progress(reached.progress)

    @property
    def lanes_max(self) -> int:
        """How many lanes `prune` leaves."""
        return self._own_lanes_max or self.relay_lanes_max

    def prune(self) -> None:
        """Retire old lanes, and drop those above the limit."""
        # Patterns overlap, so their lanes are not told apart, and one that is left out keeps none.
        by_pattern = isinstance(self._topics, Patterns)
        self.position.prune(self.lanes_max, self._topics.names if by_pattern else self.log.topics)
