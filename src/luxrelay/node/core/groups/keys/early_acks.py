"""`EarlyAcks`: acknowledgements of jobs whose turn has not come at this relay; no I/O.

They come after a failover, which may have lost those of the same key's earlier jobs. These then run
again, and so must the acknowledged one, or the key would end with an old value.
"""

from collections import OrderedDict
from collections.abc import Iterator
from typing import Final

from luxrelay.bus import ContentId
from luxrelay.node.core.groups.jobs.dispatch import UNREAD_MAX

KEPT_S: Final = 60.0
"""After this time, a job is repeated."""


class EarlyAcks:
    """Remembers one group's acknowledgements of jobs whose turn has not come yet."""

    def __init__(self) -> None:
        self._until = OrderedDict[ContentId, float]()

    def __len__(self) -> int:
        return len(self._until)

    def __contains__(self, content_id: ContentId) -> bool:
        return content_id in self._until

    def __iter__(self) -> Iterator[ContentId]:
        return iter(self._until)

    def add(self, content_id: ContentId, now: float) -> None:
        """Remember a job's acknowledgement; beyond `UNREAD_MAX`, forget the oldest."""
        self._until.setdefault(content_id, now + KEPT_S)
        if len(self._until) > UNREAD_MAX:
            self._until.popitem(last=False)

    def take(self, content_id: ContentId) -> bool:
        """Forget an early acknowledgement; return whether it was there."""
        return self._until.pop(content_id, None) is not None

    def expire(self, now: float) -> None:
        """Forget the old ones."""
        while self._until and next(iter(self._until.values())) <= now:
            self._until.popitem(last=False)
