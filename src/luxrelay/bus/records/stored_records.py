"""The records of a stored message, which has its blob, an excerpt, or neither."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol

from luxrelay.bus import MsgHeader
from luxrelay.bus.records.envelope import MARKER, unwrap
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.fields import Row
from luxrelay.bus.records.pack import EXCERPT_MARKERS, RECORDS_MAX, pack_head, rows_of, stated_count
from luxrelay.errors import ProofError


class Stored(Protocol):
    """A message of a store, or of a relay's answer."""

    @property
    def header(self) -> MsgHeader:
        """The signed header."""

    @property
    def blob(self) -> bytes | None:
        """The blob, if it is stored."""

    @property
    def excerpt(self) -> bytes:
        """What stands for a pack that has lost records, or nothing."""


def rows_by_index(header: MsgHeader, blob: bytes | None, excerpt: bytes) -> Mapping[int, Row]:
    """Return the records of a pack or a valid excerpt; none for any other message."""
    if excerpt:
        try:
            return Excerpt.decode(header, excerpt).rows
        except ProofError:
            return {}
    return dict(enumerate(rows_of((blob or b"")[: header.blob_len]) or ()))


def may_be_pack(message: Stored) -> bool:
    """Return False for most plain messages, without decoding their headers."""
    return bool(message.excerpt) or (message.blob or b"").startswith(MARKER)


def pack_indexes(message: Stored) -> Sequence[int]:
    """Return the keys of `rows_by_index`."""
    if not may_be_pack(message):
        return ()
    if message.blob is None:
        return list(rows_by_index(message.header, None, message.excerpt))
    blob = message.blob[: message.header.blob_len]
    head = pack_head(blob)
    return () if head is None or head.columns(blob) is None else range(head.records)


def stated_records(header: MsgHeader, blob: bytes | None, excerpt: bytes = b"") -> int:
    """Return how many records a message says it has, an excerpt's omitted ones too.

    It neither expands nor verifies anything, so it suits rates, metrics and limits.
    """
    if blob:
        return stated_count(blob, header.blob_len) if blob.startswith(MARKER) else 1
    at = len(EXCERPT_MARKERS[0])
    return min(int.from_bytes(excerpt[at : at + 2]), RECORDS_MAX) or 1


def records_of_all(messages: Iterable[Stored]) -> int:
    """Return the sum of `stated_records`, without decoding the headers of plain messages."""
    return sum(
        [stated_records(x.header, x.blob, x.excerpt) if may_be_pack(x) else 1 for x in messages]
    )


def has_prefix(message: Stored, prefix: bytes) -> bool:
    """Return whether its blob, its payload or that of any of its records begins so."""
    blob = message.blob or b""
    if blob.startswith(prefix):
        return True
    if not may_be_pack(message):
        return False
    if rows := rows_by_index(message.header, message.blob, message.excerpt):
        return any(payload.startswith(prefix) for payload, _ in rows.values())
    return unwrap(blob)[1].startswith(prefix)
