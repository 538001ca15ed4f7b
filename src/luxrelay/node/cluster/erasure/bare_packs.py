"""`BarePacks`: completes the stored headers of packs that peers now have only as excerpts.

A header may arrive without its blob, or with an excerpt before the order that justifies it. No peer
can then send the blob, so the relay asks for the excerpt along with the orders.
"""

import random
from collections.abc import Mapping, Sequence
from typing import Final

from luxrelay.bus import ContentId
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.store import RelayStore
from luxrelay.sync.messages import WireMessage

PACKS_MAX: Final = 64
"""The most packs that one request names."""
_ANSWER_BYTES: Final = 512 * 1024
"""The size limit of the excerpts in one answer; a single excerpt may exceed it."""


class BarePacks:
    """Completes the stored headers of packs that peers now have only as excerpts.

    Its methods block, and raise `StoreError`.
    """

    def __init__(self, store: RelayStore, ingest: Ingest, rng: random.Random) -> None:
        self._store, self._ingest, self._rng = store, ingest, rng

    def wanted(self) -> list[ContentId]:
        """Return some packs whose blobs are missing, and of which orders name records."""
        lacking = self._ingest.wanted.prefetched()
        found = [each for each, _ in lacking if self._store.erasures.records_of(each)]
        return self._rng.sample(found, min(len(found), PACKS_MAX))

    def excerpts(self, packs: Sequence[ContentId]) -> dict[ContentId, bytes]:
        """Return what this relay has of the first of a peer's packs."""
        found, room = dict[ContentId, bytes](), _ANSWER_BYTES
        for message in self._store.get_contents(packs, 0)[0]:
            room -= len(message.excerpt)
            if message.excerpt and (room >= 0 or not found):
                found[message.header.content_id] = message.excerpt
        return found

    def take(self, excerpts: Mapping[ContentId, bytes]) -> None:
        """Store those of a peer's excerpts that this relay's orders justify."""
        for bare in self._store.get_contents(list(excerpts), 0)[0]:
            message = WireMessage(bare.header_bytes, b"", excerpt=excerpts[bare.header.content_id])
            self._ingest.history(self._store.head(bare.namespace_id).parent, [message])
