"""`ReadSchedule`: which lanes a group reads next; without I/O.

Each lane with unread messages is here with a lower bound of its next timestamp. It is due, or
paused because an ordered group has enough of its jobs, or asleep until its next job is due, or it
waits for a missing message. Only those that are due delay the newer messages of other lanes.

Does no I/O.
"""

import math
from collections import OrderedDict
from collections.abc import Sequence
from heapq import heappop, heappush

from luxrelay.bus import NamespaceId
from luxrelay.node.core.groups.values import LaneKey
from luxrelay.node.core.subscriptions.backlog import UnreadLanes


class ReadSchedule:
    """The read order of one topic's lanes: due, waiting or paused."""

    def __init__(self, topic: NamespaceId) -> None:
        self._topic = topic
        self._due = UnreadLanes()
        self._reading: LaneKey | None = None
        """The oldest of the lanes that are being read."""
        self._paused: dict[NamespaceId, int] = {}
        self._waiting: OrderedDict[NamespaceId, tuple[float, int]] = OrderedDict()
        """Each with the end of its wait, the earliest first."""
        self._asleep: dict[NamespaceId, float] = {}
        self._alarms: list[tuple[float, NamespaceId]] = []
        """A heap. An alarm outlasts a sleep that ends early, and then serves the lane's next."""

    @property
    def is_due(self) -> bool:
        """Whether `take` has a lane."""
        return bool(self._due)

    def oldest(self) -> LaneKey | None:
        """Return the lowest timestamp that a message may have which can be read, and its lane."""
        return min(filter(None, (self._reading, self._due.oldest(self._topic))), default=None)

    def oldest_waiting(self) -> LaneKey | None:
        """Return the same for the lanes that wait for a missing message."""
        return min(((ms, name) for name, (_, ms) in self._waiting.items()), default=None)

    def add(self, name: NamespaceId, from_ms: int) -> None:
        """Schedule a lane for reading, unless it is paused; a waiting lane becomes due."""
        if name in self._paused:
            self._paused[name] = min(from_ms, self._paused[name])
        else:
            _, waiting_ms = self._waiting.pop(name, (0.0, from_ms))
            self._due.add(name, self._topic, min(from_ms, waiting_ms))

    def take(self, most: int) -> tuple[Sequence[LaneKey], LaneKey | None]:
        """Remove and return the oldest lanes that are due, and the first of the others."""
        ((_, keys, until),) = self._due.take(most)
        self._reading = keys[0]
        return keys, until

    def taken_are_read(self) -> None:
        """End what `take` has begun; the lanes that have more must be added again."""
        self._reading = None

    def pause(self, name: NamespaceId, from_ms: int) -> None:
        """Keep a lane that was taken until `resume`."""
        self._paused[name] = from_ms

    def sleep(self, name: NamespaceId, until: float) -> None:
        """Pause a lane until a time at the latest."""
        self.discard(name)
        self.pause(name, 0)
        if until < self._asleep.get(name, math.inf):
            self._asleep[name] = until
            heappush(self._alarms, (until, name))

    def end_sleep(self, name: NamespaceId | None = None) -> None:
        """Resume a lane that may be asleep, or all of them."""
        for each in self._asleep if name is None else self._asleep.keys() & {name}:
            self.resume(each)

    def resume(self, name: NamespaceId) -> None:
        """End a lane's pause, if it has one."""
        if name in self._paused:
            self.add(name, self._paused.pop(name))

    def wait(self, name: NamespaceId, from_ms: int, until: float) -> None:
        """Keep a lane that was taken until a time, which is no earlier than that of any other."""
        self._waiting[name] = until, from_ms

    def discard(self, name: NamespaceId) -> None:
        """Forget a lane."""
        self._due.discard(name)
        self._paused.pop(name, None)
        self._waiting.pop(name, None)

    def wake_at(self) -> float | None:
        """Return when `wake` is due."""
        firsts = next(iter(self._waiting.values()), None), *self._alarms[:1]
        return min((each[0] for each in firsts if each is not None), default=None)

    def wake(self, now: float) -> None:
        """End the waits that are over."""
        while self._alarms and self._alarms[0][0] <= now:
            until, name = heappop(self._alarms)
            if self._asleep.get(name) == until:
                del self._asleep[name]
                self.resume(name)
        while self._waiting:
            name, (until, from_ms) = next(iter(self._waiting.items()))
            if until > now:
                return
            self.add(name, from_ms)
