"""`AnswerWindow`: how many bytes a peer answers promptly; no I/O.

What is under way beyond that would only wait in a queue, at the peer or on the path, where newer
frames cannot overtake it and where it is lost with the connection.

A busy peer answers some frames late whatever their size, and smaller frames would only cost it
more. So a late answer leaves the window at nearly as much as the peer has lately answered in time.
"""

import math
from typing import Final

QUEUED_S: Final = 0.5
"""An answer that takes this much longer than the fastest is late."""
_SLOWED_S: Final = 4 * QUEUED_S
"""After such a delay, what the peer has answered in time no longer counts: the path has changed."""
_DECAY: Final = 15 / 16
"""What any other late answer leaves of it."""
LEAST_BYTES: Final = 8 * 1024
_FIRST_BYTES: Final = 64 * 1024


class AnswerWindow:
    """Doubles while it is used and answers are prompt; a late answer halves it at most."""

    def __init__(self, most_bytes: int) -> None:
        self.size_bytes = _FIRST_BYTES
        self._most_bytes = most_bytes
        self._fastest_s = math.inf
        self._timely_bytes = 0

    def answered(self, used_bytes: int, took_s: float) -> None:
        """Take an answer's delay, and the bytes that were under way with its frame."""
        self._fastest_s = min(self._fastest_s, took_s)
        if (queued_s := took_s - self._fastest_s) > QUEUED_S:
            self._timely_bytes = int(_DECAY * self._timely_bytes) if queued_s < _SLOWED_S else 0
            self.size_bytes = max(LEAST_BYTES, self.size_bytes // 2, self._timely_bytes)
            return
        self._timely_bytes = max(self._timely_bytes, min(used_bytes, self.size_bytes))
        if 2 * used_bytes >= self.size_bytes and 2 * queued_s < QUEUED_S:
            self.size_bytes = min(self._most_bytes, 2 * self.size_bytes)
