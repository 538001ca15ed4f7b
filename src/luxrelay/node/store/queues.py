"""`QueueReleases`: which messages of a queue may be deleted to make room.

Does no I/O.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.seq_ranges import SeqRanges, minus
from luxrelay.node.store.namespaces import NamespaceHead


class Releasable(NamedTuple):
    """What the groups of a queue no longer need of one lane."""

    last: int = 0
    """The floor may rise to this sequence."""
    known_ms: int = 0
    """A message that arrived later, in Unix milliseconds, may be unknown to the groups."""
    finished: SeqRanges = ()
    """All that is finished, also behind unfinished messages."""
    elsewhere: SeqRanges = ()
    """What peers have finished, whether or not it ever arrived here."""
    settled_ms: int = 0
    """No peer will fill a hole below a message that arrived before this time."""
    passable_ms: int = MAX_U64
    """Messages that arrived after this time must stay, because earlier sequences may still come.

    For example, if a lane's first stored message is 5, deleting it at once would raise the lane's
    floor past 1 to 4, which a peer may yet deliver.
    """
    has_partners: bool = False
    """Whether other firms may fill its holes, which can take as long as the time to live."""

    def shared_with(self, other: Releasable) -> Releasable:
        """Return what neither of two groups needs."""
        return Releasable(
            min(self.last, other.last),
            min(self.known_ms, other.known_ms),
            minus(self.finished, minus(self.finished, other.finished)),
            minus(self.elsewhere, minus(self.elsewhere, other.elsewhere)),
            min(self.settled_ms, other.settled_ms),
            min(self.passable_ms, other.passable_ms),
            self.has_partners or other.has_partners,
        )


@dataclass(slots=True)
class QueueReleases:
    """Connects the store with the consumer groups of its queues; without them nothing may go."""

    released: Callable[[NamespaceId, NamespaceHead], Releasable] = lambda _queue, _: Releasable()
    """Answers for a queue and one of its lanes; it is called under the writer's lock."""
    is_other: Callable[[NamespaceId, NamespaceId, int, ContentId], bool] = lambda *_: False
    """Says for a queue, lane and sequence whether a content is known not to be the finished job."""
