"""`Losses`: counts what a subscription drops at its limits, so that the subscriber learns of it."""

from __future__ import annotations

from luxrelay._model.events import Dropped
from luxrelay.bus import NamespaceId


class Losses:
    """The lanes, late messages and late blobs that a subscription will not deliver."""

    __slots__ = ("_lanes", "_lanes_max", "_lanes_reported", "blobs", "late")

    def __init__(self, lanes_max: int) -> None:
        self._lanes_max = lanes_max
        self._lanes: set[NamespaceId] = set()
        self._lanes_reported = 0
        self.late = 0
        self.blobs = 0

    def add_lane(self, namespace_id: NamespaceId) -> None:
        """Count a lane that is not followed; the count stops at ``lanes_max``."""
        if len(self._lanes) < self._lanes_max:
            self._lanes.add(namespace_id)

    def report(self) -> Dropped | None:
        """Return an event if there are new losses. Only its count of lanes is cumulative."""
        if len(self._lanes) <= self._lanes_reported and not (self.late or self.blobs):
            return None
        event = Dropped(len(self._lanes), self.late, self.blobs)
        self._lanes_reported = len(self._lanes)
        self.late = self.blobs = 0
        return event
