"""Logs what a channel receives and cannot read, which would otherwise look like silence."""

import logging
from typing import Final

from luxrelay.channel.session import SessionStats

REPEAT_S: Final = 60.0
"""Shortest time between two warnings of one cause; anybody who may publish can provoke them."""
_LOG: Final = logging.getLogger("luxrelay.channel")
_CAUSES: Final = {
    "undecryptable": (
        "decryption failed; the sender has another key or none, or uses another channel on this "
        "topic"
    ),
    "malformed": "not in a channel's format; the sender encrypts and we do not, or uses no channel",
    "bad_segments": "no valid segment; the sender encrypts, or uses another segment revision",
    "unproven": "no valid rate limit proof",
}
"""Counters of `SessionStats`, and what each means to a user."""


class UnreadableWarnings:
    """Warns at the first unreadable message of each cause, and then with the total so far."""

    def __init__(self, topic: str, stats: SessionStats) -> None:
        self._topic, self._stats = topic, stats
        self._reported = dict.fromkeys(_CAUSES, 0)
        self._next_at = dict.fromkeys(_CAUSES, -float("inf"))

    def report(self, now: float) -> None:
        """Log the counters that have grown and are due; infinity makes all due."""
        for name, cause in _CAUSES.items():
            count = getattr(self._stats, name)
            if count > self._reported[name] and now >= self._next_at[name]:
                self._reported[name], self._next_at[name] = count, now + REPEAT_S
                _LOG.warning(
                    "messages on %s cannot be read (%d so far): %s", self._topic, count, cause
                )
