"""Messages that were stored and then lost their slot to another content.

They are rows of the default table, ``displaced/`` ‖ header digest, so no query, tree or comparison
sees them, and a version that does not know them opens the store all the same. A row is written in
the batch that removes its message, and stays until the message would have expired or until newer
rows need its space.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from itertools import islice
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.errors import StoreError
from luxrelay.store import layout
from luxrelay.store.messages import StoredMessage
from luxrelay.store.rocks import Batch, Database

BYTES_MAX: Final = 32 * 1024 * 1024
"""Most bytes of all rows, beside max_storage_bytes; a tenth of that where it is less."""
_PREFIX: Final = b"displaced/"
_FIELDS: Final = Struct(">20sQ20s32sQQQI?")
"""Lane, sequence, parent, winner, times of displacement, expiry and arrival, length of the header,
whether the payload is here. Header and payload follow."""
_OVERHEAD_BYTES: Final = 512
"""Charged for each row beside its value; about what its entry takes in memory."""


class Displacement(NamedTuple):
    """What happened to one message; times are Unix milliseconds."""

    digest: bytes
    namespace_id: NamespaceId
    seq: int
    parent: NamespaceId
    winner: ContentId
    displaced_at: int
    expires_at: int
    size_bytes: int


def displaced_row(
    message: StoredMessage, parent: NamespaceId, winner: ContentId, now_ms: int
) -> tuple[bytes, bytes]:
    """Return the digest of a message and the value of its row."""
    header, blob = message.header_bytes, message.blob
    fields = _FIELDS.pack(
        message.namespace_id, message.seq, parent, winner,
        now_ms, message.expires_at, message.received_at, len(header), blob is not None,
    )  # fmt: skip
    return MsgHeader.decode(header).digest, fields + header + (blob or b"")


def _entry(digest: bytes, value: bytes) -> Displacement:
    if len(value) < _FIELDS.size:
        raise StoreError("a displaced message is cut off", where=digest.hex(), code="store.corrupt")
    lane, seq, parent, winner, displaced_at, expires_at = _FIELDS.unpack_from(value)[:6]
    size_bytes = len(value) + _OVERHEAD_BYTES
    return Displacement(digest, lane, seq, parent, winner, displaced_at, expires_at, size_bytes)


class DisplacedIndex:
    """The rows that exist, oldest first. Changed under the writer's lock; any thread reads."""

    def __init__(self, store_bytes_max: int) -> None:
        self._bytes_max = min(BYTES_MAX, store_bytes_max // 10)
        self._entries: dict[bytes, Displacement] = {}
        self._size_bytes = 0
        self._lock = threading.Lock()
        self.added = 0
        """Entries that were ever added or loaded."""

    def load(self, database: Database) -> None:
        """Read what a database has."""
        rows = database.scan(layout.META, _PREFIX, layout.after(_PREFIX))
        entries = [_entry(key[len(_PREFIX) :], value) for key, value in rows]
        self.apply((), sorted(entries, key=lambda entry: entry.displaced_at))

    def entries(self, now_ms: int) -> list[Displacement]:
        """Return those that have not expired."""
        return [entry for entry in list(self._entries.values()) if entry.expires_at > now_ms]

    def since(self, added: int) -> tuple[int, list[Displacement]]:
        """Return `added` as it is now, and the kept entries that came after it was ``added``."""
        with self._lock:
            newest = list(islice(reversed(self._entries.values()), self.added - added))
            return self.added, newest[::-1]

    def read(
        self, database: Database, digest: bytes, now_ms: int
    ) -> tuple[Displacement, StoredMessage] | None:
        """Return one message; None when it is not kept."""
        entry = self._entries.get(digest)
        if entry is None or entry.expires_at <= now_ms:
            return None
        value = database.get(layout.META, _PREFIX + digest)
        if value is None:
            return None
        received_at, header_len, has_blob = _FIELDS.unpack_from(value)[6:]
        end = _FIELDS.size + header_len
        blob = value[end:] if has_blob else None
        return entry, StoredMessage(value[_FIELDS.size : end], blob, received_at, entry.expires_at)

    def stage(
        self, batch: Batch, rows: dict[bytes, bytes], expired_ms: int
    ) -> tuple[list[bytes], list[Displacement]]:
        """Put ``rows`` into a batch, and delete what does not fit or expires by ``expired_ms``.

        Returns the arguments of `apply`, which is called once the batch is written.
        """
        new = [_entry(digest, value) for digest, value in rows.items()]
        gone = dict.fromkeys(digest for digest in rows if digest in self._entries)
        if expired_ms:
            gone |= {e.digest: None for e in self._entries.values() if e.expires_at <= expired_ms}
        excess = self._size_bytes - self._bytes_max + sum(entry.size_bytes for entry in new)
        excess -= sum(self._entries[digest].size_bytes for digest in gone)
        for entry in self._entries.values():
            if excess <= 0:
                break
            if entry.digest not in gone:
                gone[entry.digest] = None
                excess -= entry.size_bytes
        while excess > 0 and new:
            excess -= new.pop(0).size_bytes
        for digest in gone:
            batch.delete(layout.META, _PREFIX + digest)
        for entry in new:
            batch.put(layout.META, _PREFIX + entry.digest, rows[entry.digest])
        return list(gone), new

    def apply(self, gone: Iterable[bytes], new: Iterable[Displacement]) -> None:
        """Take over what a batch has written."""
        with self._lock:
            for digest in gone:
                self._size_bytes -= self._entries.pop(digest).size_bytes
            for entry in new:
                self._entries[entry.digest] = entry
                self._size_bytes += entry.size_bytes
                self.added += 1
