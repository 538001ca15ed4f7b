"""The messages that go into and come out of the store, and the outcomes of a put.

Source: LP-6421 §1.2; decisions P11, P14, P27, J6, J11.

Does no I/O.
"""

from dataclasses import dataclass, field
from enum import IntEnum, StrEnum
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.crypto.kzg_blob import wire_len
from luxrelay.errors import HeaderError, StoreArgumentError, StoreError

SOURCE_BYTES_MAX: Final = 64
"""A libp2p peer id of an Ed25519 key has 38 bytes; others hash to 34."""

_STAMPS: Final = Struct(">QQ")


def require_ms(name: str, value: int) -> None:
    """Check that ``value`` is a plausible time in Unix milliseconds.

    Raises:
        StoreArgumentError: it is negative, above u64, or looks like seconds (P8).

    """
    if not c.SECONDS_LOOKALIKE_MAX <= value <= c.MAX_U64:
        raise StoreArgumentError(
            f"{name} is {value}, which is no time in milliseconds",
            where=name,
            hint="times are Unix milliseconds; a value below 10^11 looks like seconds",
        )


class PutOutcome(IntEnum):
    """The result of storing one message."""

    STORED = 0
    """The message is in the store."""
    DUPLICATE = 1
    """Its content was there already; a blob that was missing has been added."""
    LOST_SLOT = 2
    """Its slot keeps other candidates, or was thinned; or see `IncomingMessage.request`."""
    EXPIRED = 3
    """The message has already expired."""
    FULL = 4
    """The namespace's quota, `max_storage_bytes` or `namespaces_max` is reached, and no older
    message could be evicted for it."""
    ERASED = 5
    """An erasure order covers it."""
    TABLE_FULL = 6
    """Its topic's table has no room for it, and it came in an `IncomingMessage.request`."""


class Fate(StrEnum):
    """The current state of a message that was stored."""

    STORED = "stored"
    SUPERSEDED = "superseded"
    """Another content has won its slot."""
    EXPIRED = "expired"
    """The message has expired."""
    THINNED = "thinned"
    """It was deleted early, because its namespace keeps only a ratio of its messages."""
    EVICTED = "evicted"
    """The message was evicted to free space."""
    ERASED = "erased"
    """An operator has erased it."""


class MessageTrace(NamedTuple):
    """The fields needed to determine a message's `Fate` after its row is deleted."""

    namespace_id: NamespaceId
    seq: int
    content_id: ContentId
    sender: bytes
    """The senderPubKey field."""
    timestamp: int
    received_at: int
    """Unix milliseconds."""

    @classmethod
    def of(cls, header: MsgHeader, received_at: int) -> MessageTrace:
        """Return the trace of a header that arrived at ``received_at``."""
        slot = header.namespace_id, header.seq
        return cls(*slot, header.content_id, header.sender_pub_key, header.timestamp, received_at)


@dataclass(slots=True, kw_only=True, unsafe_hash=True)
class IncomingMessage:
    """A validated message; the store checks only formats and lengths, not signature or hash.

    Treat it as immutable. It is not frozen, because frozen instances are slower to create.

    Raises:
        StoreArgumentError: a field is out of range.

    """

    header: MsgHeader
    """The header; its encoded bytes are what is stored."""
    blob: bytes | None
    """The payload the header commits to; None when it has not arrived."""
    parent: NamespaceId
    """The namespace this one is a lane of, or the header's own (J6)."""
    received_at: int
    """Arrival, Unix milliseconds."""
    source: bytes = b""
    """The peer that sent it; stored locally and never forwarded."""
    sidecar: bytes | None = None
    """The TFHE sidecar that the header refers to; None without one or when it has not arrived."""
    replicated: bool = False
    """Another relay has accepted it, so the quota of a queue does not refuse it."""
    expires_at: int = 0
    """A restored message's expiry in the original store, Unix milliseconds; 0 lets the
    configuration decide. The retention window applies all the same."""
    request: int = 0
    """Tells clients' requests in one put apart. Once a message has lost its slot, the later ones of
    its request and lane get LOST_SLOT too, or they would pass it. 0 decides each on its own."""
    excerpt: bytes = b""
    """Stands in for the blob, and has the verified remaining records of a partly erased pack."""

    def __post_init__(self) -> None:
        """Validate the fields."""
        require_ms("received_at", self.received_at)
        if not 0 <= self.expires_at < 2**63:
            raise StoreArgumentError("it is out of range", where="IncomingMessage.expires_at")
        if not self.header.seq:
            raise StoreArgumentError("sequence numbers begin at 1", where="IncomingMessage.header")
        if self.blob is not None and len(self.blob) != wire_len(self.header):
            raise StoreArgumentError(
                f"blob has {len(self.blob)} bytes, its header says {wire_len(self.header)}",
                where="IncomingMessage.blob",
            )
        if self.sidecar is not None and (
            self.header.tfhe_sidecar is None or not 0 < len(self.sidecar) <= c.MAX_BLOB_BYTES
        ):
            raise StoreArgumentError(
                f"a sidecar has 1 to {c.MAX_BLOB_BYTES} bytes, and its header refers to it",
                where="IncomingMessage.sidecar",
            )
        if len(self.parent) != c.NAMESPACE_BYTES:
            raise StoreArgumentError("a parent has 20 bytes", where="IncomingMessage.parent")
        if len(self.source) > SOURCE_BYTES_MAX:
            raise StoreArgumentError(
                f"a source has {SOURCE_BYTES_MAX} bytes at most", where="IncomingMessage.source"
            )


class PeerMessage(IncomingMessage):
    """A message that another relay may have acknowledged, so it is kept if it loses its slot.

    That is done in the batch that stores its neighbours, which a reader would otherwise get first.
    """

    __slots__ = ()


class ClientMessage(IncomingMessage):
    """A message that a client publishes, which loses a slot that its sender has used already.

    Between relays the winner of a slot must not depend on the order of arrival, so there a sender's
    second message may displace its first. A publishing client has been promised nothing yet.
    """

    __slots__ = ()


class OwnMessage(ClientMessage):
    """A dead letter. Nobody sends a refused one again, so none may overtake it and leave a hole."""

    __slots__ = ()


@dataclass(slots=True, unsafe_hash=True)
class StoredMessage:
    """A stored message, with exactly the bytes that arrived.

    Treat it as immutable. It is not frozen, because a page creates thousands and freezing costs as
    much as reading the row.
    """

    header_bytes: bytes
    """The encoded header."""
    blob: bytes | None
    """The payload; None when it is not here, empty when the header has none."""
    received_at: int
    """First arrival, Unix milliseconds; a later copy does not change it."""
    expires_at: int
    """When it expires, Unix milliseconds; never extended."""
    source: bytes = b""
    """The peer from which it was first received."""
    finality: int = 0
    """State of the finality oracle; 0 is PENDING (J9)."""
    regressed: bool = field(default=False, compare=False)
    """Its timestamp is earlier than its predecessor's; set by `RelayStore.mark_regressed` for
    readers (LP-6411 §2.3)."""
    sidecar_len: int = field(default=0, compare=False)
    """Bytes of its TFHE sidecar here, which `RelayStore.get_blob` returns; 0 without one."""
    excerpt: bytes = b""
    """Stands in for the blob, and has the remaining records of a pack of which some were erased."""

    _header: MsgHeader | None = field(default=None, init=False, repr=False, compare=False)

    @property
    def header(self) -> MsgHeader:
        """The decoded header; decoded once, when first asked for.

        Raises:
            StoreError: the stored bytes are no header (``store.corrupt``).

        """
        if self._header is None:
            try:
                header = MsgHeader.decode(self.header_bytes)
            except HeaderError as error:
                raise StoreError(
                    "a stored header cannot be decoded", where=error.what, code="store.corrupt"
                ) from error
            self._header = header
        return self._header

    @property
    def namespace_id(self) -> NamespaceId:
        """The header's namespace, without decoding the rest."""
        return NamespaceId(self.header_bytes[c.OFFSET_NAMESPACE : c.OFFSET_SEQ])

    @property
    def seq(self) -> int:
        """The header's sequence number, without decoding the rest."""
        seq: int = _STAMPS.unpack_from(self.header_bytes, c.OFFSET_SEQ)[0]
        return seq

    @property
    def timestamp(self) -> int:
        """The header's timestamp in milliseconds, without decoding the rest."""
        timestamp: int = _STAMPS.unpack_from(self.header_bytes, c.OFFSET_SEQ)[1]
        return timestamp
