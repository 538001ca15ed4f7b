"""`BegunKeys`: how far each key has run, which shows the jobs that are late; no I/O."""

from typing import Final

from luxrelay.node.core.groups.keys.message_keys import time_of
from luxrelay.node.core.groups.keys.parks import ORDER_BYTES
from luxrelay.node.store import StoredMessage

KEYS_MAX: Final = 65_536
"""At least this many keys are remembered, those that have run last, and at most twice as many."""
PROMPT_MS: Final = 1000
"""A message of a forgotten key is taken for late only if it took longer to arrive."""


class BegunKeys:
    """Remembers the place of each key's newest job since this relay began to coordinate."""

    def __init__(self, since_ms: int = 0) -> None:
        self._places: dict[bytes, bytes] = {}
        self._older: dict[bytes, bytes] = {}
        """What `_places` had when it was last full. It is forgotten as a whole, which is cheap."""
        self._newest = b""
        self._forgotten_ms = since_ms
        """No other key has run a job with a later date."""

    def __contains__(self, key: bytes) -> bool:
        return key in self._places or key in self._older

    def begin(
        self, keys: set[bytes], place: bytes, message: StoredMessage, repeats_ms: int
    ) -> set[bytes]:
        """Note that jobs of a message begin; return the keys that may have run a newer one.

        What was here by ``repeats_ms`` is marked as a possible repeat, so nothing is guessed of it.
        """
        place, overtaken = place[:ORDER_BYTES], dict[bytes, bytes]()
        if place < self._newest:
            for table in (self._older, self._places):
                overtaken |= {x: table[x] for x in table.keys() & keys if place < table[x]}
        late = set(overtaken)
        was_slow = message.received_at - message.header.timestamp > PROMPT_MS
        if was_slow and message.received_at > repeats_ms and time_of(place) <= self._forgotten_ms:
            late.update(key for key in keys if key not in self)
        self._newest = max(place, self._newest)
        self._places |= dict.fromkeys(keys, place)
        self._places |= overtaken
        if len(self._places) >= KEYS_MAX:
            forgotten = max(self._older.values(), default=b"")
            self._forgotten_ms = max(self._forgotten_ms, time_of(forgotten))
            self._older, self._places = self._places, {}
        return late
