"""`SubscriberOutbox`: applies a subscriber's filter to messages and collects the events to send."""

from collections import OrderedDict, deque
from collections.abc import Mapping
from dataclasses import replace

from luxrelay.base.token_bucket import TokenBucket
from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus.records.stored_records import has_prefix
from luxrelay.node.core.subscriptions.lane_table import RECENT_MAX
from luxrelay.node.core.subscriptions.late import LateMessages
from luxrelay.node.core.subscriptions.live_chunks import ChunkEvent, LiveChunk, lacks_something
from luxrelay.node.core.subscriptions.values import Event, Filter, MessageEvent
from luxrelay.node.store import StoredMessage


class RecentSlots:
    """The content ids that were sent for the last `RECENT_MAX` slots.

    Lookups are rare, so `add` only appends to a log, and a lookup moves the log into the index.
    """

    def __init__(self) -> None:
        self._log: deque[tuple[NamespaceId, int, ContentId]] = deque(maxlen=RECENT_MAX)
        self._slots: OrderedDict[tuple[NamespaceId, int], tuple[ContentId, ...]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._index())

    def add(self, header: MsgHeader) -> None:
        """Record that a message was sent."""
        self._log.append((header.namespace_id, header.seq, header.content_id))

    def add_chunk(self, chunk: LiveChunk) -> None:
        """Record that the messages of a chunk were sent."""
        self._log.extend(chunk.slots)

    def of(self, namespace_id: NamespaceId, seq: int) -> tuple[ContentId, ...]:
        """Return the content ids that were sent for a slot; none if it is not remembered."""
        return self._index().get((namespace_id, seq), ())

    def _index(self) -> Mapping[tuple[NamespaceId, int], tuple[ContentId, ...]]:
        slots = self._slots
        while self._log:
            namespace_id, seq, content = self._log.popleft()
            known = slots.pop((namespace_id, seq), ())
            slots[namespace_id, seq] = known if content in known else (*known, content)
            if len(slots) > RECENT_MAX:
                slots.popitem(last=False)
        return slots


class SubscriberOutbox:
    """The events that wait to be drained, and the token bucket of ``max_rate``."""

    def __init__(self, wanted: Filter, late: LateMessages) -> None:
        self.events: list[Event | ChunkEvent] = []
        self.recent = RecentSlots()
        self._late = late
        self._senders, self._prefix = wanted.senders, wanted.payload_prefix
        self._no_blobs, self.later_blobs = wanted.blobs == "none", wanted.blobs == "later"
        self._rate = wanted.max_rate
        self._bucket = TokenBucket.full(wanted.max_rate, wanted.max_rate)

    def take(self) -> list[Event | ChunkEvent]:
        """Remove and return the events."""
        events, self.events = self.events, []
        return events

    def add_message(
        self,
        message: StoredMessage,
        parent: NamespaceId,
        *,
        late: bool = False,
        contested: bool = False,
    ) -> None:
        """Add a message if the filter matches it, with or without its blob."""
        senders = self._senders
        if senders and message.header.sender_address not in senders:
            return
        if not self._has_prefix(message):
            # It may match once its payload has arrived.
            if self.later_blobs and message.blob is None and not message.excerpt:
                self._late.await_blob(message.header.content_id)
            return
        self._bucket.level -= 1
        if self._no_blobs:
            message = replace(message, blob=None, excerpt=b"")
        elif self.later_blobs and lacks_something(message):
            self._late.await_blob(message.header.content_id)
        self.events.append(MessageEvent(message, parent, late, contested=contested))

    def add_completion(self, message: StoredMessage, parent: NamespaceId) -> None:
        """Add a message again if its payload or its sidecar has arrived."""
        if message.blob is None and not (message.sidecar_len or message.excerpt):
            return
        if not lacks_something(message):
            self._late.complete(message.header.content_id)
        if self._has_prefix(message):
            self._bucket.level -= 1
            self.events.append(MessageEvent(message, parent, completes=True))

    def _has_prefix(self, message: StoredMessage) -> bool:
        return not self._prefix or has_prefix(message, self._prefix)

    def must_wait(self, now: float) -> bool:
        """Refill the bucket; return whether the rate allows no message now."""
        return self._rate > 0 and self._bucket.refill(now) < 1

    def allowance(self) -> int:
        """Return how many messages the rate allows, once `must_wait` is false; 0 for no limit."""
        return int(self._bucket.level) if self._rate else 0

    def ready_at(self) -> float | None:
        """Return when the rate allows the next message; None if it does already."""
        bucket = self._bucket
        return bucket.at + bucket.wait_s(bucket.at, 1) if bucket.level < 1 else None
