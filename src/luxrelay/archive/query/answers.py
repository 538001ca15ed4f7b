"""The results of archive queries: sort keys, messages, pages, a namespace's range. Pure.

Source: LP-6440; decisions P20, S16.

Does no I/O.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import date
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus import MsgHeader
from luxrelay.bus.records.envelope import MessageEnvelope, unwrap
from luxrelay.bus.records.fields import Row, decode_fields
from luxrelay.bus.records.pack import delay_of, record_id
from luxrelay.bus.records.stored_records import rows_by_index
from luxrelay.errors import ArchiveArgumentError
from luxrelay.sync.messages import WireMessage

_PLACE: Final = Struct(">Q20sQ32s")
PLACE_BYTES: Final = _PLACE.size


class AnswerPlace(NamedTuple):
    """A message's sort key in the archive, which is also a cursor."""

    timestamp: int
    namespace_id: bytes
    seq: int
    content_id: bytes

    def encode(self) -> bytes:
        """Return the place as a cursor."""
        return _PLACE.pack(*self)

    @classmethod
    def decode(cls, cursor: bytes) -> AnswerPlace:
        """Return the place of a cursor.

        Raises:
            ArchiveArgumentError: it is none.

        """
        if len(cursor) != _PLACE.size:
            raise ArchiveArgumentError(
                "this cursor did not come from a page of results", where="cursor"
            )
        return cls(*_PLACE.unpack(cursor))


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchivedMessage:
    """One record of the archive: a plain message, or one of a pack with that pack's header."""

    place: AnswerPlace
    """Timestamp, namespace, sequence and its own content id."""
    date: date
    """The day whose root proves it."""
    header: bytes
    """The bytes that arrived."""
    blob: bytes | None
    """The blob as it was signed, with any envelope and KZG proofs, so for a record its whole pack.
    None when no relay had it, or when a record of the pack was erased."""
    received_at: int
    """When the first relay received it, ms."""
    expires_at: int
    """When the last relay forgot it, ms."""
    finality: int
    """Finality state, 0 is pending."""
    copies: int
    """How many relays served it."""
    sender_address: bytes | None
    """The sender's address, 20 bytes, for keys that have one."""
    parent_id: bytes | None
    """The parent of its lane, or its own namespace; None if no relay reported it."""
    sidecar: bytes | None = None
    """The TFHE sidecar; None without one or when no relay had it."""
    excerpt: bytes | None = None
    """Stands in for the blob, and proves the records that an erasure has left of a pack."""
    index: int = 0
    """Its place in its pack; 0 for a plain message."""
    _row: Row | None = field(default=None, repr=False)

    @property
    def is_packed(self) -> bool:
        """Whether it is a record of a pack."""
        return self._row is not None

    @property
    def pack_id(self) -> bytes:
        """The content id of the signed message, as in the table ``messages``."""
        # XOR undoes itself.
        own_id = self.place.content_id
        return record_id(own_id, self.index) if self.is_packed else own_id

    @property
    def body(self) -> bytes | None:
        """The application's payload, without envelope and proofs; None when no relay had it."""
        return None if self.blob is None and self._row is None else self._opened()[1]

    @property
    def attributes(self) -> Mapping[str, str]:
        """What the sender has signed with the payload."""
        return self._opened()[0].attributes

    @property
    def id(self) -> str | None:
        """The id of its job, if the sender gave one."""
        return self._opened()[0].id

    @property
    def key(self) -> str | None:
        """Its key, if the sender gave one."""
        return self._opened()[0].key

    @property
    def deleted(self) -> bool:
        """Whether it says that its key has no value any more."""
        return self._opened()[0].deleted

    @property
    def delay_s(self) -> float:
        """Seconds after its timestamp before a group could deliver it."""
        return self._opened()[0].delay_ms / 1000

    def _records(self, *, descending: bool = False) -> Iterator[ArchivedMessage]:
        """Yield the records of a signed message; a plain one is its own."""
        rows = rows_by_index(MsgHeader.decode(self.header), self.blob, self.excerpt or b"")
        if not rows:
            yield self
        for index in sorted(rows, reverse=descending):
            place = self.place._replace(content_id=record_id(self.place.content_id, index))
            yield replace(self, place=place, index=index, _row=rows[index])

    def _opened(self) -> tuple[MessageEnvelope, bytes]:
        if self._row is not None:
            delay_ms = delay_of(self.blob, self.excerpt or b"")
            return decode_fields(self._row[1]).envelope(delay_ms), self._row[0]
        envelope, body = unwrap((self.blob or b"")[: MsgHeader.decode(self.header).blob_len])
        return envelope or MessageEnvelope(), body

    def payload(self, commitment: bytes) -> bytes | None:
        """Return the blob or the sidecar, whichever is committed to; None when it is not here."""
        reference = MsgHeader.decode(self.header).tfhe_sidecar
        named = reference is not None and reference.commitment == commitment
        return self.sidecar if named else self.blob

    def wire(self) -> WireMessage:
        """Return it as a relay would send it."""
        return WireMessage(
            header=self.header,
            blob=self.blob or b"",
            received_at=self.received_at,
            expires_at=self.expires_at,
            finality=self.finality,
            sidecar_len=len(self.sidecar or b""),
            excerpt=self.excerpt or b"",
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchivePage:
    """A page in order of timestamp, namespace, sequence and content id, with the next cursor."""

    messages: tuple[ArchivedMessage, ...]
    """The messages of the page."""
    next_cursor: bytes = b""
    """Where the next page begins; empty when there is none."""
    files: int = 0
    """The number of files that the query had to read."""
    files_in_all: int = 0
    """Files of the table."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NamespaceReach:
    """The range of one namespace that the archive holds."""

    namespace_id: bytes
    """20 bytes."""
    parent_id: bytes | None
    """The parent of the lane, or the namespace itself; None if no relay reported it."""
    first_seq: int
    """Lowest sequence."""
    contiguous_seq: int
    """Highest sequence without a hole between it and the first."""
    last_seq: int
    """Highest sequence."""
    last_timestamp: int
    """Timestamp of a message there, ms."""
    last_header_hash: bytes
    """Its header hash."""
    messages: int
