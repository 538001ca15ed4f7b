"""One budget for the bytes that have been received and not read yet.

A window limits what a peer may send on one stream, but a node buffers the sum over all streams of
all peers, and this budget limits that sum. When it is exceeded, the connection that buffers most
loses its fullest stream. So the peer that fills the budget pays for it; an honest peer's data is
read at once and uses almost none.

Source: decisions G21, G32; requirement 20-58.
"""

from typing import Protocol


class UnreadHolder(Protocol):
    """A connection as the budget sees it."""

    unread: int
    """The bytes that it buffers."""

    def shed(self) -> bool:
        """Reset the fullest stream and discard its bytes; return False if there is none."""
        ...


class UnreadBudget:
    """The bytes that all connections of one host buffer.

    Args:
        bytes_max: Their limit.

    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.held = 0
        self._holders: set[UnreadHolder] = set()

    def join(self, holder: UnreadHolder) -> None:
        """Register a connection."""
        self._holders.add(holder)

    def leave(self, holder: UnreadHolder) -> None:
        """Unregister a connection, which must have no bytes left."""
        self._holders.discard(holder)

    def take(self, count: int) -> None:
        """Add buffered bytes; above the limit, shed streams of the fullest connections."""
        self.held += count
        while self.held > self.bytes_max:
            fullest = max(self._holders, key=lambda holder: holder.unread, default=None)
            if fullest is None or not fullest.shed():
                return

    def give(self, count: int) -> None:
        """Release buffered bytes."""
        self.held -= count

    @property
    def roomy(self) -> bool:
        """Whether less than half is used, so that a stream's window may grow."""
        return self.held * 2 < self.bytes_max
