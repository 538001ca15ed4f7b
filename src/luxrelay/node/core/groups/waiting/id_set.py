"""`IdSet`: finished ids in memory, added and looked up many at a time; no I/O."""

from collections.abc import Collection


class IdSet:
    """The keys of ids, each with the timestamps of the messages for which it has run."""

    def __init__(self) -> None:
        self._times: dict[bytes, tuple[int, ...]] = {}

    def __len__(self) -> int:
        return len(self._times)

    def add(self, keys: Collection[bytes], sent_ms: int) -> None:
        """Add the ids of one message."""
        known = {key: tuple({*self._times[key], sent_ms}) for key in self._times.keys() & keys}
        self._times |= dict.fromkeys(keys, (sent_ms,))
        self._times |= known

    def near(self, keys: Collection[bytes], sent_ms: int, window_ms: int) -> set[bytes]:
        """Return those keys that have run for a message less than a window from a time."""
        return {
            key
            for key in self._times.keys() & keys
            if any(abs(each - sent_ms) < window_ms for each in self._times[key])
        }
