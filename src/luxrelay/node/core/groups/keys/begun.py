"""`BegunKeys`: how far each key has run, which shows the jobs that are late; no I/O."""

from collections import OrderedDict
from typing import Final

from luxrelay.node.core.groups.keys.message_keys import time_of
from luxrelay.node.core.groups.keys.parks import ORDER_BYTES
from luxrelay.node.store import StoredMessage

KEYS_MAX: Final = 65_536
"""Keys that are remembered, those that have run last."""
PROMPT_MS: Final = 1000
"""A message of a forgotten key is taken for late only if it took longer to arrive."""


class BegunKeys:
    """Since this relay last began to coordinate the group."""

    def __init__(self, since_ms: int = 0) -> None:
        self._places = OrderedDict[bytes, bytes]()
        self._forgotten_ms = since_ms
        """No other key has run a job with a later date."""

    def __contains__(self, key: bytes) -> bool:
        return key in self._places

    def begin(self, key: bytes, place: bytes, message: StoredMessage, repeats_ms: int) -> bool:
        """Note that a job begins; return whether a newer one of its key may have gone before.

        What was here by ``repeats_ms`` is marked as a possible repeat, so nothing is guessed of it.
        """
        places = self._places
        if (newest := places.get(key)) is not None:
            places.move_to_end(key)
            if place[:ORDER_BYTES] < newest[:ORDER_BYTES]:
                return True
            places[key] = place
            return False
        places[key] = place
        if len(places) > KEYS_MAX:
            self._forgotten_ms = max(self._forgotten_ms, time_of(places.popitem(last=False)[1]))
        was_slow = message.received_at - message.header.timestamp > PROMPT_MS
        return (
            was_slow and message.received_at > repeats_ms and time_of(place) <= self._forgotten_ms
        )
