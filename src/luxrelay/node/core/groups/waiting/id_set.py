"""`IdSet`: finished ids in memory, added and looked up many at a time; no I/O."""

from collections.abc import Collection


class IdSet:
    """The keys of ids, each with the timestamps of the messages for which it has run.

    Ids enter its hash table only when it is asked, which a relay without members never does.
    """

    def __init__(self) -> None:
        self._times: dict[bytes, tuple[int, ...]] = {}
        self._new: list[tuple[Collection[bytes], int]] = []

    def add(self, keys: Collection[bytes], sent_ms: int) -> None:
        """Add ids of one message."""
        self._new.append((keys, sent_ms))

    def near(self, keys: Collection[bytes], sent_ms: int, window_ms: int) -> set[bytes]:
        """Return those keys that have run for a message less than a window from a time."""
        while self._new:
            new, time_ms = self._new.pop()
            known = {x: tuple({*self._times[x], time_ms}) for x in self._times.keys() & new}
            self._times |= dict.fromkeys(new, (time_ms,))
            self._times |= known
        return {
            key
            for key in self._times.keys() & keys
            if any(abs(each - sent_ms) < window_ms for each in self._times[key])
        }
