"""`PartialPacks`: the stored excerpts that omit records which this relay has not erased.

A partner that has erased a record can only send the rest of its pack. Anybody who has a pack can
make any excerpt of it, so that is no proof of an erasure. The relay stores the excerpt, because its
records are signed, and goes on wanting the others from every peer.
"""

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus.answers import ERASED_RANGES_MAX
from luxrelay.bus.erasure.orders import omitted_by
from luxrelay.bus.seq_ranges import inside
from luxrelay.node.store.relay_store import RelayStore


class PartialPacks:
    """Examines the stored excerpts that omit records which this relay has not erased.

    Any thread may call it; its methods raise `StoreError`.
    """

    def __init__(self, store: RelayStore) -> None:
        self._store = store

    def lacking(self, lane: NamespaceId, seq: int, content_id: ContentId) -> frozenset[int]:
        """Return the indexes that a stored excerpt omits although no erasure order names them."""
        ranges = self._store.head(lane).partly_erased
        # A full list has dropped the oldest sequences.
        if not inside(ranges, seq) and len(ranges) < ERASED_RANGES_MAX:
            return frozenset()
        stored = (x for x in self._store.get_contents([content_id], 0)[0] if x.excerpt)
        unordered = self._store.erasures.unordered
        return frozenset(index for x in stored for index in unordered(x.header, x.excerpt))

    def is_extended_by(self, header: MsgHeader, blob: bytes | None, excerpt: bytes) -> bool:
        """Return whether a blob or an excerpt can replace the stored one, and has more records.

        It is exact, because what completes a message is offered to all peers again.
        """
        if not (lacking := self.lacking(header.namespace_id, header.seq, header.content_id)):
            return False
        if blob:
            return True
        omitted = set(omitted_by(header, excerpt))
        ordered = self._store.erasures.records_of(header.content_id)
        return bool(omitted) and omitted - ordered < lacking
