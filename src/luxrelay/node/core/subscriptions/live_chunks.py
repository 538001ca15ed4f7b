"""The next messages of a lane, from the store's memory; read and encoded once for all who follow.

A subscriber that keeps up asks for what was committed a moment ago, and that is in the hot cache.
So it is served on the loop, without a thread and without the database. A `LiveChunk` is the simple
case alone: consecutive sequences, one message in each, small blobs. Holes, rivals, large blobs and
whatever is older are read as pages (`subscription`); so is the first message of a lane that was
quiet for ``hot_ttl_ms``, because the time of its predecessor is no longer in memory.

*Sharing*: subscribers at one position get the same `LiveChunk` within one turn of the feed and for
``SHARED_MS`` at most. Whoever learns of a later change does so in a later turn.
*Bounds*: chunks that are kept hold ``SHARED_BYTES_MAX`` of messages, beside their encodings.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.records.stored_records import records_of_all
from luxrelay.node.store import RelayStore, StoredMessage

SHARED_MS: Final = 100
"""How long a chunk is given to more subscribers, milliseconds; a message may expire meanwhile."""
SHARED_BYTES_MAX: Final = 4 * 1024 * 1024
"""Bytes of kept chunks beyond which all are forgotten."""
_CHUNK_BYTES: Final = 512
"""A chunk's memory overhead in bytes, apart from its messages."""

EncodingCache = dict[tuple[object, ...], bytes]
"""Messages and chunks as they are sent, by their form."""


@dataclass(slots=True, eq=False)
class LiveChunk:
    """Messages of consecutive sequences of a lane, each alone in its slot; may be none."""

    messages: list[StoredMessage]
    more: bool
    """The lane holds something above them."""
    slots: list[tuple[NamespaceId, int, ContentId]] = field(init=False)
    """Lane, sequence and content of each."""
    size_bytes: int = field(init=False)
    """The bytes of its headers and blobs."""
    records: int = field(init=False)

    def __post_init__(self) -> None:
        """Precompute the values that every subscriber needs."""
        headers = [each.header for each in self.messages]
        self.slots = [(each.namespace_id, each.seq, each.content_id) for each in headers]
        self.size_bytes = sum([len(x.header_bytes) + len(x.blob or b"") for x in self.messages])
        self.records = records_of_all(self.messages)


class ChunkEvent(NamedTuple):
    """Messages for a subscriber that wants all of them as they are."""

    chunk: LiveChunk
    parent: NamespaceId


class LiveBatch:
    """New messages of a topic, which each up-to-date subscriber gets in one write."""

    def __init__(
        self, topic: NamespaceId, events: Sequence[ChunkEvent], *, from_memory: bool
    ) -> None:
        self.topic = topic
        self.events = events
        """One for each lane."""
        self.other_parents = {event.parent for event in events} - {topic}
        """This set is not empty if the topic is itself a lane."""
        messages = [message for event in events for message in event.chunk.messages]
        self.messages = len(messages)
        self.records = sum([event.chunk.records for event in events])
        self.size_bytes = sum([event.chunk.size_bytes for event in events])
        self.from_memory = self.messages * from_memory
        """How many of the messages were read from the store's memory."""
        self.complete = not any(map(lacks_something, messages))
        self.encoded: dict[object, Any] = {}
        """Its encodings, by format."""


def lacks_something(message: StoredMessage) -> bool:
    """Return True when a message is here without its payload or its TFHE sidecar."""
    header = message.header
    no_sidecar = header.tfhe_sidecar is not None and not message.sidecar_len
    return no_sidecar or (message.blob is None and not message.excerpt and header.blob_len > 0)


class LiveChunks:
    """Chunks that were read in this turn of the feed; on the loop."""

    def __init__(self, store: RelayStore, *, messages_max: int, bytes_max: int) -> None:
        """Read from ``store`` within both limits, but at least one message at a time."""
        self._store = store
        self._messages_max = messages_max
        self._bytes_max = bytes_max
        self._chunks: dict[tuple[NamespaceId, int], LiveChunk] = {}
        self._turn = self._since_ms = self._size_bytes = 0
        self.encoded: EncodingCache = {}
        """The encodings of these chunks, which are dropped with them."""

    def behind(
        self, positions: Iterable[tuple[NamespaceId, int]], turn: int, now_ms: int
    ) -> list[LiveChunk]:
        """Return the chunk behind each position, up to the first that has none or does not fit.

        Args:
            positions: Lanes, each with the sequence up to which it was sent.
            turn: `CommitFeed.turns`.
            now_ms: Unix milliseconds.

        """
        young = 0 <= now_ms - self._since_ms < SHARED_MS
        if turn != self._turn or not young or self._size_bytes > SHARED_BYTES_MAX:
            self.clear()
            self._turn, self._since_ms = turn, now_ms
        found: list[LiveChunk] = []
        rows, size = self._messages_max, self._bytes_max
        for position in positions:
            chunk = self._chunks.get(position) or self._read(position, now_ms)
            if chunk is None:
                break
            rows, size = rows - len(chunk.messages), size - chunk.size_bytes
            if found and (rows < 0 or size < 0):
                break
            found.append(chunk)
        return found

    def clear(self) -> None:
        """Forget all chunks and their encodings."""
        self._chunks, self.encoded, self._size_bytes = {}, {}, 0

    def _read(self, position: tuple[NamespaceId, int], now_ms: int) -> LiveChunk | None:
        newest = self._store.newest(*position, self._messages_max, self._bytes_max, now_ms=now_ms)
        if newest is None:
            return None
        chunk = self._chunks[position] = LiveChunk(*newest)
        self._size_bytes += _CHUNK_BYTES + chunk.size_bytes
        return chunk
