"""`AnswerWindow`: how many bytes a peer answers promptly; no I/O.

What is under way beyond that would only wait in a queue, at the peer or on the path, where newer
frames cannot overtake it and where it is lost with the connection.
"""

from __future__ import annotations

import math
from typing import Final

QUEUED_S: Final = 0.5
"""An answer that takes this much longer than the fastest halves the window."""
LEAST_BYTES: Final = 8 * 1024
_FIRST_BYTES: Final = 64 * 1024


class AnswerWindow:
    """Doubles while it is used and answers are prompt."""

    def __init__(self, most_bytes: int) -> None:
        self.size_bytes = _FIRST_BYTES
        self._most_bytes = most_bytes
        self._fastest_s = math.inf

    def answered(self, used_bytes: int, took_s: float) -> None:
        """Take an answer's delay, and the bytes that were under way with its frame."""
        self._fastest_s = min(self._fastest_s, took_s)
        if (queued_s := took_s - self._fastest_s) > QUEUED_S:
            self.size_bytes = max(LEAST_BYTES, self.size_bytes // 2)
        elif 2 * used_bytes >= self.size_bytes and 2 * queued_s < QUEUED_S:
            self.size_bytes = min(self._most_bytes, 2 * self.size_bytes)
