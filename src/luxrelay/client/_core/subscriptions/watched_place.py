"""`WatchedPlace`: the place of a feed's stream, with what the stream has said of itself."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from luxrelay._model.events import Progress, Waiting
from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.client._core.subscriptions.queued import FeedTarget
from luxrelay.client._core.subscriptions.resume import Checkpoints, ResumeCheck
from luxrelay.client._core.topics import Topics
from luxrelay.client._wire.events import Began
from luxrelay.client.session import Jump, Place
from luxrelay.client.values import Event, Message

CLOCK_ERROR_MS: Final = 60_000
"""By how much a message's timestamp may differ from the client's clock."""
_RECENT_MS: Final = 600_000
"""No relay's horizon makes a reader believe that it has read a message as young as this."""
_WAITING_MAX: Final = 4096


class WatchedPlace(Place):
    """It refuses messages of other topics.

    Args:
        positions: A copy of the saved ones.
        checkpoints: Of the lanes that were read.
        topics: The feed's.
        into: Its subscription.
        lanes_max: How many lanes are kept.
        clock_ms: The client's clock.
        began: Is called when a relay has taken the subscription.
        forgot: Is called with each lane that is dropped.
    """

    def __init__(
        self,
        positions: dict[NamespaceId, int],
        checkpoints: Checkpoints,
        topics: Topics,
        into: FeedTarget,
        *,
        lanes_max: int,
        clock_ms: Callable[[], int],
        began: Callable[[WatchedPlace, Began], None],
        forgot: Callable[[NamespaceId], None],
    ) -> None:
        super().__init__(positions, _lanes_max=lanes_max)
        self.topics, self._handled, self._senders = topics, into.position.ids, into.senders
        self._clock_ms, self._on_began, self._forgot = clock_ms, began, forgot
        self.check = ResumeCheck(self, checkpoints, into.is_unknown)
        self.before_gap = 0
        """The position of the last gap's lane before that gap."""
        self.jump: Jump | None = None
        """What the last gap was made of; None if the relay has declared it."""
        self.began = Began({})
        """The times of the stream's relay."""
        self.has_begun = False
        self.expired_ms = 0
        """That relay has declared that it lacks what is dated up to here."""
        self.waiting: dict[NamespaceId, int] = {}
        """Up to where it has declared that it lacks the ends of lanes."""
        self.doubted: OrderedDict[NamespaceId, Gap] = OrderedDict()
        """The unreported gaps of lanes that started afresh, which another relay may yet fill."""
        self.start_ms = 0
        """A lane that the relay did not name at the start is not wanted, unless it is newer."""
        self.taken = 0
        """Counts the messages that have moved a lane."""
        self.paused_at = -math.inf
        """When the stream was last not read for long, as during a search at other relays."""

    @property
    def read_ms(self) -> int:
        """The horizon, as far as the client's own clock makes it plausible."""
        return min(self.horizon_ms, self._clock_ms() - _RECENT_MS)

    @property
    def latest_ms(self) -> int:
        """No relay accepts a message now that is dated later."""
        return self._clock_ms() + CLOCK_ERROR_MS

    def _named_timestamps(self) -> dict[NamespaceId, int]:
        # What is read again is compared by `ResumeCheck`, which works with every release.
        return {x: time_ms for x, time_ms in self.timestamps.items() if not self.check.rereads(x)}

    def _forget(self, lane: NamespaceId) -> None:
        super()._forget(lane)
        self.check.forget(lane)
        self.doubted.pop(lane, None)
        self._forgot(lane)

    def _named_handled(self) -> list[bytes]:
        return self._handled.named()

    def _jump(self, jump: Jump) -> bool:
        if isinstance(jump.cause, Message):
            self.topics.of(jump.cause)
            self._senders.wants(jump.cause)  # which tells whose lane the gap is in
        seen = self.take(jump.gap)
        self.jump = jump
        return seen

    def take(self, event: Event | Began | Progress) -> bool:
        """Advance past an event; False if the subscription need not see it."""
        if isinstance(event, Message):
            self.topics.of(event)  # raised inside the stream, it leads to the next relay
            seen = super().take(event)
            self.taken += seen
            return seen
        if isinstance(event, Began):
            self.began, self.waiting = replace(event, positions={}, timestamps={}), {}
            self.has_begun, self.expired_ms = True, min(event.expired_ms, self._clock_ms())
            self._on_began(self, event)
        elif isinstance(event, Gap):
            self.before_gap, self.jump = self.positions.get(event.namespace_id, 0), None
        elif isinstance(event, Waiting) and len(self.waiting) < _WAITING_MAX:
            self.waiting[event.namespace_id] = event.last
        return super().take(event)
