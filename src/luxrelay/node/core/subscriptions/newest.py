"""`NewestRecords`: the messages that hold a topic's newest records, for a start with ``last``.

The index does not say how many records a message has, so the newest ones are read. A message that
is not read counts as one record: a subscriber then gets more than it has asked for, and never less.
"""

from collections.abc import Sequence
from typing import Final

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.model.history import cursor_of
from luxrelay.bus.records.pack import PACK_BYTES_MAX
from luxrelay.bus.records.stored_records import pack_indexes
from luxrelay.node.store import RelayStore, TopicQuery

READ_BYTES_MAX: Final = 64 * 1024 * 1024
"""What one start reads for counting, over all its topics."""
_PAGE_BYTES: Final = 256 * 1024


class NewestRecords:
    """Finds the messages with the last ``count`` records of a subscription's topics.

    Its methods block.
    """

    def __init__(self, store: RelayStore, count: int, now_ms: int) -> None:
        self._store, self._count, self._now_ms = store, count, now_ms
        self._bytes_left = READ_BYTES_MAX
        self.skips: dict[ContentId, int] = {}
        """The index of the first wanted record in each topic's oldest pack."""

    def needed(self, topic: NamespaceId, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Return as many of a topic's newest order keys as it takes, the newest first."""
        packs, lacking = self._packs(topic, keys) if keys else {}, self._count
        for number, key in enumerate(keys):
            indexes = packs.get(key, (0,))
            if len(indexes) > lacking:
                self.skips[ContentId(key[-HASH_BYTES:])] = indexes[-lacking]
            if (lacking := lacking - len(indexes)) <= 0:
                return keys[: number + 1]
        return keys

    def _packs(self, topic: NamespaceId, keys: Sequence[bytes]) -> dict[bytes, Sequence[int]]:
        packs, lacking = {}, self._count
        # What was stored since the keys were listed must not count.
        before = (int.from_bytes(keys[0]) + 1).to_bytes(len(keys[0]))
        while lacking > 0 and self._bytes_left > 0 and before > keys[-1]:
            query = TopicQuery(
                topic=topic,
                before=before,
                limit=lacking,
                max_bytes=_PAGE_BYTES,
                max_blob_bytes=PACK_BYTES_MAX,  # a larger one has a single record
            )
            page = self._store.query_topic(query, self._now_ms)
            for message in page.messages:
                self._bytes_left -= len(message.header_bytes) + len(message.blob or message.excerpt)
                if indexes := pack_indexes(message):
                    packs[bytes.fromhex(cursor_of(message.header))] = indexes
                lacking -= len(indexes) or 1
            before = page.next_cursor
        return packs
