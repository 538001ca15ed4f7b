"""Messages, pages and receipts between relays as values, free of protobuf.

Source: LP-6421 §2.2; decisions P23, P35, P36, P37.
"""

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from struct import Struct
from typing import Final

from luxrelay.bus import constants as c
from luxrelay.bus.header import NamespaceId
from luxrelay.bus.model.publishing import PublishItem as PublishItem  # noqa: PLC0414  public here
from luxrelay.bus.model.publishing import QuotaUse as QuotaUse  # noqa: PLC0414  public here
from luxrelay.bus.verdict import Receipt
from luxrelay.sync.heads import SeqRange

HEADER_PEEK_BYTES: Final = c.MIN_HEADER_BYTES
"""A header shorter than this has no readable namespace and sequence."""

SLOT: Final = Struct(">20sQ")
"""Namespace and sequence as they follow each other in a header (LP-6411 §1.2)."""


def peek(header: bytes) -> tuple[bytes, int]:
    """Return the namespace and sequence a header of `HEADER_PEEK_BYTES` or more names."""
    namespace_id, seq = SLOT.unpack_from(header, c.OFFSET_NAMESPACE)
    return namespace_id, seq


@dataclass(frozen=True, slots=True)
class BlobAnswer:
    """A relay's answer to a blob request, which sends or postpones the blob; unverified."""

    total: int
    """Bytes of the whole blob, as the relay says."""
    parts: Generator[bytes]
    """The requested bytes as they arrive; close the generator to cancel the call."""
    later_s: float = 0.0
    """If not 0, the relay is sending the blob to another peer and sends nothing now; ask again
    after this many seconds."""
    arriving: bool = False
    """The relay is still fetching the blob, and vouches for the bytes only once all have
    arrived."""


@dataclass(slots=True, unsafe_hash=True)
class WireMessage:
    """One stored message as a relay sent it; nothing of it has been verified.

    Treat it as immutable. It is not frozen, because a page creates thousands and frozen instances
    cost three times as much.
    """

    header: bytes
    """LP-6411 header, the bytes that arrived at the relay."""
    blob: bytes
    """Payload; empty when the header commits to none or the relay does not hold it."""
    received_at: int = 0
    """When the relay received it, Unix milliseconds."""
    expires_at: int = 0
    """When the relay forgets it, Unix milliseconds."""
    finality: int = 0
    """Finality state the relay knows; 0 is pending."""
    sidecar_len: int = 0
    """Bytes of its TFHE sidecar that the relay has; 0 when it has none."""
    sidecar: bytes = b""
    """The TFHE sidecar, if it was fetched; relays serve it by its commitment, like a blob."""
    blob_deleted: bool = False
    """Whether the relay had the payload and has deleted it; False if that is not known."""
    excerpt: bytes = b""
    """Stands in for the blob, and has the remaining records of a pack of which some were erased."""

    @property
    def namespace_id(self) -> NamespaceId:
        """The namespace the header names, without decoding the rest (LP-6411 §1.2)."""
        return NamespaceId(peek(self.header)[0])

    @property
    def seq(self) -> int:
        """The sequence number the header names, without decoding the rest (LP-6411 §1.2)."""
        return peek(self.header)[1]


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncStatus:
    """How a page ended: *complete*, *cut off* or *too old*."""

    complete: bool = False
    """The answer covers the whole range: no further page, no gap, nothing expired."""
    last_seq: int = 0
    """Sequence of the last message sent; 0 when none was."""
    has_more: bool = False
    """Ask again with `next_cursor`."""
    earliest_seq: int = 0
    """Lowest sequence the relay holds; 0 when it holds nothing."""
    gaps: tuple[SeqRange, ...] = ()
    """Sequences in the covered range that the relay does not hold, ascending."""
    next_cursor: bytes = b""
    """Opaque; empty when `has_more` is False."""
    descending: bool = False
    """The page was served from the upper end of its range."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncPage:
    """One answer to SyncNamespace: messages in order of sequence, and how it ended."""

    messages: list[WireMessage]
    """Messages of the asked namespace and range; a slot may bring several candidates (J11)."""
    status: SyncStatus
    """The final status frame."""
    size_bytes: int = field(default=0, compare=False)
    """Total size of the messages' headers and blobs, counted on arrival."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PageFlow:
    """Limits and callbacks for receiving a page over a link that may be slow.

    A page that is cut off contains what arrived; its status has ``has_more`` and no cursor.
    """

    silence_s: float
    """The page ends after this many seconds without a frame."""
    page_bytes: int = 0
    """The size limit of an answer, except for its first message; 0 leaves it to the relay."""
    frame_bytes: int = 0
    """The size limit of a frame of several messages; 0 leaves it to the relay."""
    blob_bytes: int = 0
    """Larger blobs are omitted; 0 for no limit."""
    took: Callable[[int], object] = bool
    """Called with the size of each frame as it arrives, in the calling thread."""
    so_far: Callable[[Sequence[Sequence[WireMessage]]], object] = bool
    """Called after each frame with each lane's messages so far; the lists keep growing."""
    blob_marks: bool = False
    """Ask only for each blob's first byte, which shows that the relay has it, or a pack's count."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LaneRange:
    """Which sequences of one namespace are asked for, in a call for several."""

    namespace_id: NamespaceId
    """The namespace, 20 bytes."""
    from_seq: int = 0
    """Exclusive."""
    to_seq: int = 0
    """Inclusive; 0 for the relay's latest."""
    cursor: bytes = b""
    """``next_cursor`` of the previous page of the same range."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LanePage(SyncPage):
    """One namespace's part of an answer for several."""

    namespace_id: NamespaceId


@dataclass(frozen=True, slots=True, kw_only=True)
class Watermark:
    """How far an archive has read one namespace at a relay (J8)."""

    namespace_id: NamespaceId
    """The namespace, 20 bytes."""
    parent_id: NamespaceId
    """Its parent when it is a lane, else the namespace itself (J6)."""
    seq: int | None
    """The highest sequence read; None if no archive reads the namespace, or none will any more."""


PublishReceipt = Receipt
"""`Receipt`, under the name of its protobuf frame."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundPage:
    """A page of a search by time or by sender, unverified."""

    messages: list[WireMessage]
    """The messages, in the order of the index."""
    next_cursor: bytes
    """Where the next page begins; empty when nothing follows."""
    partial: bool = False
    """Older messages may be missing, because the node's archive did not answer."""
