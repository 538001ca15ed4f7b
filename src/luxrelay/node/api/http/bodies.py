"""A memory budget for the request bodies and WebSocket messages that are being received.

Callers without a token share a quarter of it, and end users another, so neither can starve the
operator's publishers. One end user may have half of that quarter, and its last part is kept for
users who send little, so a few large uploads do not stop everybody's short messages.
"""

from collections import Counter
from typing import Final

from luxrelay.node.core.limits.refusals import busy_refusal

SHORT_BYTES: Final = 64 * 1024
"""What an end user may hold of the part that is kept for short messages."""


class Bodies:
    """Counts the bytes of the bodies that are being received."""

    def __init__(self, bytes_max: int) -> None:
        """Start with none of ``bytes_max``."""
        self._max = bytes_max
        self._strangers_max = max(1, bytes_max // 4)
        self._held = self._strangers = self._users = 0
        self._by_user: Counter[bytes] = Counter()
        self.refused = 0
        """Pieces that there was no room for."""

    @property
    def held(self) -> int:
        """Bytes held now."""
        return self._held

    def hold(self, size: int, *, known: bool = True, user: bytes = b"") -> None:
        """Count bytes of a body; ``known`` if a token came with it, ``user`` if an end user's.

        Raises:
            GatewayError: all together would be too many (``gateway.busy``); nothing is counted.

        """
        full = self._held + size > self._max or (bool(user) and not self._fits_user(size, user))
        if full or (not known and self._strangers + size > self._strangers_max):
            self.refused += 1
            raise busy_refusal("bodies_bytes_max", f"{self._held:,} bytes are being uploaded")
        self._held += size
        if not known:
            self._strangers += size
        if user:
            self._users += size
            self._by_user[user] += size

    def _fits_user(self, size: int, user: bytes) -> bool:
        quarter, own = self._strangers_max, self._by_user[user] + size
        most = quarter if own <= SHORT_BYTES else quarter * 3 // 4
        return own <= quarter // 2 and self._users + size <= most

    def let_go(self, size: int, *, known: bool = True, user: bytes = b"") -> None:
        """Count them no longer."""
        self._held -= size
        if not known:
            self._strangers -= size
        if user:
            self._users -= size
            self._by_user[user] -= size
            if not self._by_user[user]:
                del self._by_user[user]
