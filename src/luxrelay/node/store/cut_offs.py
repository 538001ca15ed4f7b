"""Cut-offs: the dates up to which an operator has deleted the messages of some topics.

Deleting the stored messages once is not enough, since a peer or a backup may still have them. So
`expiry_of` asks for the cut-off too, and every way into the store takes such a message for expired.

The store does not save them. Its owner derives them from the cluster's changes at each start.
"""

from collections.abc import Callable
from typing import NamedTuple

from luxrelay.bus import NamespaceId


class CutOff(NamedTuple):
    """The timestamps up to which one topic keeps nothing, in Unix milliseconds; 0 for none."""

    log_ms: int = 0
    table_ms: int = 0
    """A shorter retention leaves the table alone, so this may be earlier than ``log_ms``."""


class CutOffs(NamedTuple):
    """The cut-offs of all topics; any thread may ask, and no disk is read."""

    latest_ms: int = 0
    """No cut-off is later, so a new message costs one comparison."""
    of: Callable[[NamespaceId], CutOff] = lambda _: CutOff()

    def covers(self, topic: NamespaceId, timestamp: int) -> bool:
        """Return whether a message with this timestamp is deleted from a topic's log."""
        return 0 < timestamp <= self.latest_ms and timestamp <= self.of(topic).log_ms
