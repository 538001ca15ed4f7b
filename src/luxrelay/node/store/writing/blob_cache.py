"""The limits of the blob cache, and the batch that deletes blobs beyond them.

A message whose blob is not kept is still served, without the blob. A sidecar counts as a blob. One
that is too large or too old is not stored. Above ``blob_cache_bytes`` the blobs of the oldest
messages are deleted until the rest fits, and the deletion cycle removes those that became too old,
whether an archive has read them or not. A blob that several messages share counts for each.

Partners' blobs are outside the cache, or they would push out the firm's own; `routed` bounds them.

Source: LP-6421 §5.1; 21-36; decisions P11, P29.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice, takewhile

from luxrelay.bus import ContentId
from luxrelay.bus import constants as c
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.layout import BlobLocation
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.messages import IncomingMessage
from luxrelay.node.store.writing.batch import PendingWrite


class BlobWrite(PendingWrite):
    """Takes blobs from messages; `commit` makes all of it true at once."""

    def strip(self, key: bytes) -> int:
        """Delete the blob and sidecar of the message ``key``; return the bytes freed."""
        namespace, seq = layout.split_slot(key)
        slot, content = key[: layout.SLOT_BYTES], ContentId(key[layout.SLOT_BYTES :])
        state = self._known(namespace)
        rows = self._touched.read(state, slot, seq)
        row = layout.decode_row(rows[content]) if content in rows else None
        if row is None or not row.attached_bytes:
            return 0
        bare = row._replace(place=BlobLocation.ABSENT, blob_len=0, inline_blob=b"", sidecar_len=0)
        growth = layout.charge_bytes(bare) - layout.charge_bytes(row)
        rows[content] = layout.encode_row(bare)
        self._rows.strip(self._slices.of(row.expires_at), key, row, rows[content], growth)
        self._change(state)
        self._count(state, 0, growth)
        self._note_deleted(state, row)
        return row.attached_bytes


class BlobCapacity:
    """The bounds, and what stands above them; all but `admit` under the writer's lock."""

    def __init__(self, ledger: Ledger, config: RelayStoreConfig) -> None:
        self._ledger = ledger
        self._config = config
        self._bound = config.blob_bound()

    def admit(self, messages: Sequence[IncomingMessage], now_ms: int) -> Sequence[IncomingMessage]:
        """Return the messages, those without their blob whose blob is not kept."""
        config = self._config
        largest = config.blob_bytes_max if config.blobs_enabled else 0
        if largest >= c.MAX_BLOB_BYTES and config.blob_ttl_ms is None:
            return messages
        cutoff_ms = self._cutoff_ms(now_ms)
        admitted = []
        for message in messages:
            late = message.header.timestamp <= cutoff_ms
            if (message.blob or message.excerpt) and (late or message.header.blob_len > largest):
                message = replace(message, blob=None, excerpt=b"")  # noqa: PLW2901
            if message.sidecar and (late or len(message.sidecar) > largest):
                message = replace(message, sidecar=None)  # noqa: PLW2901
            admitted.append(message)
        return admitted

    def excess(self) -> int:
        """Return the bytes above the bound; 0 without any."""
        if self._bound is None:
            return 0
        # Partners' sizes include their headers, so the error is on the side of keeping.
        apart = self._ledger.quotas.all_partner_bytes() if self._bound else 0
        held = sum(each.blob_bytes for each in self._ledger.slices.live)
        return max(0, held - apart - self._bound)

    def is_due(self, now_ms: int | None) -> bool:
        """Return True when a blob waits to go; ``now_ms`` None asks about bytes only."""
        too_many = self.excess() > 0 and any(self._keys(self._ledger.cache_hint))
        return too_many or any(self._too_old(now_ms))

    def trim(
        self, pending: BlobWrite, now_ms: int | None, limit: int
    ) -> tuple[int, tuple[bytes, bytes], bool]:
        """Blobs of the oldest messages go, ``limit`` messages looked at.

        Returns:
            Blobs taken; where to go on (`Ledger.blob_hint` and `Ledger.cache_hint`) once the batch
            is committed; whether nothing more is due.

        """
        ledger, excess = self._ledger, self.excess()
        if old := list(islice(self._too_old(now_ms), limit)):
            taken, end = sum(pending.strip(each[8:]) > 0 for each in old), old[-1] + b"\x00"
            return taken, (end, max(end, ledger.cache_hint)), len(old) < limit and not excess
        position, taken = ledger.cache_hint, 0
        keys = list(islice(self._keys(position), limit)) if excess else []
        for index_key in keys:
            if excess <= 0:
                break
            if not (self._bound and ledger.quotas.is_partners(layout.split_slot(index_key[8:])[0])):
                freed = pending.strip(index_key[8:])
                excess -= freed
                taken += freed > 0
            position = index_key + b"\x00"
        return taken, (ledger.blob_hint, position), excess <= 0 or len(keys) < limit

    def _too_old(self, now_ms: int | None) -> Iterator[bytes]:
        if not (cutoff_ms := self._cutoff_ms(now_ms)):
            return iter(())
        return takewhile(
            lambda x: layout.read_u64(x) <= cutoff_ms, self._keys(self._ledger.blob_hint)
        )

    def _keys(self, start: bytes) -> Iterator[bytes]:
        return self._ledger.slices.keys(layout.TIMES, start, b"")

    def _cutoff_ms(self, now_ms: int | None) -> int:
        """Return the timestamp up to which blobs are too old; 0 for none."""
        ttl_ms = self._config.blob_ttl_ms
        return 0 if ttl_ms is None or now_ms is None else max(0, now_ms - ttl_ms)
