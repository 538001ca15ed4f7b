"""`LateMessages`: the messages below a subscriber's positions that must be read by content id.

These are further candidates of slots that were already sent and, with ``blobs="later"``, messages
whose blob arrived after they were sent.
"""

from collections import OrderedDict, deque
from typing import Final

from luxrelay.bus import ContentId
from luxrelay.node.core.subscriptions.losses import Losses

LATE_MAX: Final = 256
"""The most late candidates that wait to be read."""
AWAITED_MAX: Final = 1024
"""The most messages that wait for a blob; also the most blobs that are remembered as early."""


class LateMessages:
    """The queue of content ids to read, and the messages that still wait for a blob."""

    __slots__ = ("_early_blobs", "_losses", "awaited", "queue")

    def __init__(self, losses: Losses) -> None:
        self._losses = losses
        self.queue: deque[ContentId] = deque()
        self.awaited: OrderedDict[ContentId, None] = OrderedDict()
        """Messages that were sent without their blobs."""
        self._early_blobs: OrderedDict[ContentId, None] = OrderedDict()
        """Blobs of messages not sent yet, whose page may have been read before the blob arrived."""

    def add_candidate(self, content_id: ContentId) -> None:
        """Queue another candidate of a sent slot, or count it as lost if the queue is full."""
        if len(self.queue) < LATE_MAX:
            self.queue.append(content_id)
        else:
            self._losses.late += 1

    def await_blob(self, content_id: ContentId) -> None:
        """Record that a message was sent without its blob."""
        self.awaited[content_id] = None
        if content_id in self._early_blobs:
            del self._early_blobs[content_id]
            self.queue.append(content_id)
        if len(self.awaited) > AWAITED_MAX:
            self.awaited.popitem(last=False)
            self._losses.blobs += 1

    def blob_arrived(self, content_id: ContentId) -> None:
        """Queue the blob's message if it was sent without the blob."""
        if content_id in self.awaited:
            if content_id not in self.queue:  # a second read would send it again, as late
                self.queue.append(content_id)
        else:
            self._early_blobs[content_id] = None
            if len(self._early_blobs) > AWAITED_MAX:
                self._early_blobs.popitem(last=False)

    def queue_awaited(self) -> None:
        """Queue every message that waits for a blob, because notices of blobs were dropped."""
        self.queue.extend(self.awaited.keys() - set(self.queue))

    def take(self) -> list[ContentId]:
        """Remove and return the next ids to read."""
        return [self.queue.popleft() for _ in range(min(len(self.queue), LATE_MAX))]

    def complete(self, content_id: ContentId) -> None:
        """Stop waiting for a message, which has now been read with its blob."""
        del self.awaited[content_id]
        if content_id in self.queue:  # queued again during the read
            self.queue.remove(content_id)

    def drop(self, content_id: ContentId) -> None:
        """Count a message that was read and cannot be sent as lost."""
        if content_id in self.awaited:
            del self.awaited[content_id]
            self._losses.blobs += 1
        else:
            self._losses.late += 1
