"""Where a blob is stored, how it is read, and when it is no longer referenced.

Small blobs ride in their header's row: one read gives the whole message, and catching up is four
times faster than with a second read. A large blob has its own row under its commitment. Either way
each message that holds the blob has a reference row; a blob row stays while a reference row of its
slice says that it is needed. No counter is read and written back, so no counter can be wrong.

Source: LP-6421 §5; decisions P11, P29; 21-39.
"""

from collections.abc import Iterator

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.constants import HASH_BYTES, NAMESPACE_BYTES
from luxrelay.errors import HeaderError, StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.layout import BlobLocation, MessageRow
from luxrelay.node.store.slices import Slice, Slices


def place_of(blob: bytes | None, inline_bytes_max: int) -> BlobLocation:
    """Return where ``blob`` goes."""
    if not blob:
        return BlobLocation.ABSENT
    return BlobLocation.INLINE if len(blob) <= inline_bytes_max else BlobLocation.APART


def blob_in_row(row: MessageRow) -> bytes | None:
    """Return what `blob_of` does, for a message whose blob has no row of its own."""
    if row.place is BlobLocation.INLINE:
        return row.inline_blob
    return None if layout.blob_len_of(row.header) else b""


def blob_of(slices: Slices, row: MessageRow) -> bytes | None:
    """Return the blob of a message: None when it is not here, empty when the header has none.

    Raises:
        KeyError: the blob's own row is gone: the message was deleted since ``row`` was read.
        StoreError: ``store.io`` or ``store.corrupt``.

    """
    if row.place is not BlobLocation.APART:
        return blob_in_row(row)
    where = slices.at(row.expires_at)
    blob = None if where is None else where.get(layout.BLOBS, row.commitment)
    if where is not None and blob is None and _is_bare(where, row):
        return None
    if blob is None:
        raise KeyError(row.commitment)
    if len(blob) != row.blob_len:
        raise StoreError(
            "a blob has another length than its header says",
            where=row.commitment.hex(),
            code="store.corrupt",
        )
    return blob


def _is_bare(where: Slice, row: MessageRow) -> bool:
    """Return True when a message is held still and has lost its blob since ``row`` was read."""
    try:
        header = MsgHeader.decode(row.header)
    except HeaderError:
        return False
    key = layout.slot_key(header.namespace_id, header.seq) + header.content_id
    value = where.get(layout.HEADERS, key)
    return value is not None and layout.decode_row(value).place is BlobLocation.ABSENT


def read_blob(slices: Slices, commitment: bytes, now_ms: int) -> bytes | None:
    """Return the blob or sidecar committed to, None without a message that holds it at ``now_ms``.

    Source: LP-6421 §5.2, LP-6411 §2.10; P14.
    """
    for key, row, sidecar in _referring(slices, commitment, now_ms):
        try:
            found = _sidecar_of(slices, key, row) if sidecar else blob_of(slices, row)
        except KeyError:
            continue
        if found is not None:
            return found
    return None


def _sidecar_of(slices: Slices, key: bytes, row: MessageRow) -> bytes | None:
    where = slices.at(row.expires_at)
    sidecar = None if where is None else where.get(layout.SIDECARS, key)
    if sidecar is not None and len(sidecar) != row.sidecar_len:
        raise StoreError(
            "a sidecar has another length than its message says",
            where=key.hex(),
            code="store.corrupt",
        )
    return sidecar


def holds_blob(slices: Slices, commitment: bytes, now_ms: int) -> bool:
    """Return True when a message holds the blob at ``now_ms``, by its row alone."""
    return any(
        not sidecar and row.place is not BlobLocation.ABSENT
        for _, row, sidecar in _referring(slices, commitment, now_ms)
    )


def holds_sidecar(slices: Slices, commitment: bytes, now_ms: int) -> bool:
    """Return True when a message holds the sidecar at ``now_ms``; equal bytes of a blob do not."""
    return any(sidecar for _, _, sidecar in _referring(slices, commitment, now_ms))


def referring_namespaces(slices: Slices, commitment: bytes) -> list[NamespaceId]:
    """Return the namespaces with a message that holds or lacks a payload; one seek for each."""
    found: list[NamespaceId] = []
    for kind in (layout.REFERENCES, layout.LACKING):
        start, stop = commitment, layout.after(commitment)
        while (key := next(slices.keys(kind, start, stop), None)) is not None:
            prefix = key[: len(commitment) + NAMESPACE_BYTES]
            found.append(NamespaceId(prefix[len(commitment) :]))
            if not (start := layout.after(prefix)):
                break
    return found


def header_lacking(slices: Slices, commitment: bytes, now_ms: int) -> MsgHeader | None:
    """Return a header that is alive at ``now_ms`` and lacks this blob or sidecar."""
    for key in slices.keys(layout.LACKING, commitment, layout.after(commitment)):
        stored = slices.get(layout.HEADERS, key[HASH_BYTES:])
        if stored is not None and (row := layout.decode_row(stored)).expires_at > now_ms:
            return MsgHeader.decode(row.header)
    return None


def _referring(
    slices: Slices, commitment: bytes, now_ms: int
) -> Iterator[tuple[bytes, MessageRow, bool]]:
    """Yield the messages that refer to a commitment: key, row, whether as to their sidecar."""
    for key, value in slices.scan(layout.REFERENCES, commitment, layout.after(commitment)):
        message, sidecar = key[len(commitment) :], value == layout.SIDECAR_REFERENCE
        stored = slices.get(layout.HEADERS, message)
        row = None if stored is None else layout.decode_row(stored)
        if row is not None and row.expires_at > now_ms and (row.sidecar_len or not sidecar):
            yield message, row, sidecar


class References:
    """Which references to large blobs of a slice a batch under construction adds and removes."""

    __slots__ = ("_added", "_removed")

    def __init__(self) -> None:
        self._added: dict[bytes, set[bytes]] = {}
        self._removed: dict[bytes, set[bytes]] = {}

    def add(self, key: bytes, commitment: bytes) -> None:
        """Add a reference from the message ``key`` to a blob."""
        self._added.setdefault(commitment, set()).add(key)
        self._removed.get(commitment, set()).discard(key)

    def remove(self, key: bytes, commitment: bytes) -> None:
        """Remove the reference from the message ``key`` to a blob."""
        self._removed.setdefault(commitment, set()).add(key)
        self._added.get(commitment, set()).discard(key)

    def unneeded(self, where: Slice) -> list[bytes]:
        """Return the commitments whose blob rows are unreferenced once the batch is written."""
        apart = bytes([BlobLocation.APART])
        found: list[bytes] = []
        for commitment, removed in self._removed.items():
            if not removed or self._added.get(commitment):
                continue
            rows = where.table.scan(commitment, layout.after(commitment), layout.REFERENCES)
            if all(key[len(commitment) :] in removed for key, value in rows if value == apart):
                found.append(commitment)
        return found


def large_blobs(slices: Slices, above: int, limit: int, rows: int, now_ms: int) -> dict[bytes, int]:
    """Implement `RelayStore.large_blobs`; a blob inside its header's row is never large."""
    found: dict[bytes, int] = {}
    for each in reversed(list(slices.live)):
        for key, place in each.table.scan(b"", b"", layout.REFERENCES):
            if (rows := rows - 1) < 0 or len(found) >= limit:
                return found
            apart = place[0] == BlobLocation.APART
            if apart and (value := slices.get(layout.HEADERS, key[HASH_BYTES:])) is not None:
                row = layout.decode_row(value)
                if row.blob_len > above and row.expires_at > now_ms:
                    found[key[:HASH_BYTES]] = layout.blob_len_of(row.header)  # without KZG proofs
    return found
