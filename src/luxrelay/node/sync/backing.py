"""Interfaces of the service's store and publisher.

`luxrelay.node.store.RelayStore` fits `SyncStore` as it is. Every method may be called from any
thread.

Source: decisions P22, P37, J6; architecture, rule 10.
"""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Protocol

from luxrelay.bus.header import ContentId, MessageId, MsgHeader, NamespaceId
from luxrelay.bus.seq_ranges import SeqRanges
from luxrelay.bus.verdict import Verdict
from luxrelay.sync.following import FollowEvent, SubscribeWanted
from luxrelay.sync.idset import Stamps
from luxrelay.sync.messages import PublishItem, PublishReceipt, QuotaUse

if TYPE_CHECKING:  # naming a store must not load RocksDB
    from luxrelay.node.store import BucketQuery, NamespaceQuery
    from luxrelay.node.store.displaced.reading import DisplacedMessages
    from luxrelay.node.store.reading.following import FollowerReads

Hold = Callable[[float], Verdict]
"""Waits up to the given seconds until the heads are current enough to sign new messages from."""


class StoreRow(Protocol):
    """A message as a store gives it."""

    @property
    def header(self) -> MsgHeader:
        """The decoded header."""
        ...

    @property
    def header_bytes(self) -> bytes:
        """The header as it arrived."""
        ...

    @property
    def namespace_id(self) -> NamespaceId:
        """The header's namespace."""
        ...

    @property
    def seq(self) -> int:
        """The header's sequence number."""
        ...

    @property
    def blob(self) -> bytes | None:
        """The payload; None when it is not there."""
        ...

    @property
    def excerpt(self) -> bytes:
        """The remaining records of a partly erased pack, which stand in for the blob."""
        ...

    @property
    def received_at(self) -> int:
        """First arrival, Unix milliseconds."""
        ...

    @property
    def expires_at(self) -> int:
        """When it expires, Unix milliseconds."""
        ...

    @property
    def finality(self) -> int:
        """State of the finality oracle; 0 is pending."""
        ...

    @property
    def sidecar_len(self) -> int:
        """Bytes of its TFHE sidecar; 0 when it is not there."""
        ...


class StorePage(Protocol):
    """Messages ascending by sequence, and the cursor of the next page."""

    @property
    def messages(self) -> Sequence[StoreRow]:
        """The messages; none has expired."""
        ...

    @property
    def has_more(self) -> bool:
        """True when another page follows."""
        ...

    @property
    def next_cursor(self) -> bytes:
        """The next page's cursor: sequence (8 bytes, big-endian) and content id of the last row.

        Any message's position may be used as a cursor.
        """
        ...

    @property
    def earliest_seq(self) -> int:
        """Lowest sequence that the store serves from where the query begins; 0 without one."""
        ...

    @property
    def gaps(self) -> Sequence[tuple[int, int]]:
        """The gaps within the page; needed for pages by time, whose rows do not reveal them."""
        ...


class StoreHead(Protocol):
    """The extent of a namespace in the store."""

    @property
    def namespace_id(self) -> NamespaceId:
        """The namespace."""
        ...

    @property
    def parent(self) -> NamespaceId:
        """The namespace this one is a lane of, or its own id."""
        ...

    @property
    def earliest_seq(self) -> int:
        """The lowest stored sequence; 0 if there is none."""
        ...

    @property
    def contiguous_seq(self) -> int:
        """Highest sequence without a hole below it."""
        ...

    @property
    def latest_seq(self) -> int:
        """Highest sequence ever stored."""
        ...

    @property
    def finalized_seq(self) -> int:
        """Highest finalized sequence."""
        ...

    @property
    def latest_header_hash(self) -> bytes:
        """HeaderHash at the latest sequence."""
        ...

    @property
    def latest_timestamp(self) -> int:
        """Timestamp of that header, Unix milliseconds."""
        ...

    @property
    def messages(self) -> int:
        """The number of stored messages."""
        ...

    @property
    def size_bytes(self) -> int:
        """Their total size."""
        ...

    @property
    def floor(self) -> int:
        """Nothing at or below is expected any more."""
        ...

    @property
    def floor_ms(self) -> int:
        """The newest timestamp among the messages up to the floor."""
        ...

    @property
    def newest_ms(self) -> int:
        """The newest timestamp that was ever stored."""
        ...

    @property
    def evicted_seq(self) -> int:
        """The highest sequence that was deleted before its time."""
        ...

    @property
    def erased(self) -> Sequence[tuple[int, int]]:
        """The ranges of sequences that were erased."""
        ...

    @property
    def partly_erased(self) -> Sequence[tuple[int, int]]:
        """The sequences of the packs that have an excerpt."""
        ...

    @property
    def erasures(self) -> Sequence[tuple[int, int, int]]:
        """The first sequence, last sequence and time of each erasure."""
        ...

    @property
    def pauses(self) -> Sequence[tuple[int, int]]:
        """The last sequence and the newest timestamp before each long pause."""
        ...


class SyncStore(Protocol):
    """The store methods that RelaySync needs."""

    @property
    def cursor_key(self) -> bytes:
        """Authenticates the cursors that clients are given; empty if they are plain positions."""
        ...

    @property
    def losers(self) -> DisplacedMessages | None:
        """The displaced messages; None for an archive."""
        ...

    @property
    def _following(self) -> FollowerReads | None:
        """The log of changed heads; None for an archive."""
        ...

    def query(self, query: NamespaceQuery, now_ms: int) -> StorePage:
        """Return one page of a namespace."""
        ...

    def get_messages(
        self, ids: Sequence[MessageId], now_ms: int
    ) -> tuple[Sequence[StoreRow], Sequence[MessageId]]:
        """Return what was found, and the ids that were not."""
        ...

    def head(self, namespace_id: NamespaceId) -> StoreHead:
        """Return the head of a namespace; zeros for an unknown one."""
        ...

    def heads(
        self, parent: NamespaceId | None, cursor: bytes, limit: int
    ) -> tuple[Sequence[StoreHead], bytes]:
        """Return heads of a parent and its lanes, or of all, and the next cursor."""
        ...

    def gaps(self, namespace_id: NamespaceId, limit: int) -> Sequence[tuple[int, int]]:
        """Return the lowest missing ``(first, last)`` below the latest sequence."""
        ...

    def watermark(self, namespace_id: NamespaceId) -> int | None:
        """Return how far the archive has read; None when none reads the namespace (J8)."""
        ...

    def get_blob(self, commitment: bytes, now_ms: int) -> bytes | None:
        """Return the blob committed to; None when no message here holds it."""
        ...

    def get_contents(
        self, content_ids: Sequence[ContentId], now_ms: int
    ) -> tuple[Sequence[StoreRow], Sequence[ContentId]]:
        """Return the messages with these content ids, and the ids that were not found."""
        ...

    def stamps(
        self,
        namespaces: frozenset[NamespaceId] | None,
        from_ms: int,
        to_ms: int,
        limit: int,
        without: Mapping[NamespaceId, SeqRanges] | None = None,
    ) -> Stamps:
        """Return timestamp and content id of every message in a span of time."""
        ...

    def tree_nodes(self) -> Sequence[bytes]:
        """Return the 256 level-1 hashes over the content ids (J4)."""
        ...

    def tree_buckets(self, node: int) -> bytes:
        """Return the 256 buckets of a node, 40 bytes each."""
        ...

    def bucket_ids(self, query: BucketQuery, now_ms: int) -> tuple[Sequence[ContentId], bytes]:
        """Return a bucket's content ids, except those older than a cut-off, and the next cursor."""
        ...


class ComparedStore(SyncStore, Protocol):
    """Our own store in a comparison with a relay."""

    def expected(self, namespace_id: NamespaceId, limit: int) -> Sequence[tuple[int, int]]:
        """Return the lowest gaps that peers are still asked for."""
        ...

    def keeps_older(self, namespace_id: NamespaceId, parent: NamespaceId) -> bool:
        """Return whether messages that were deleted or did not fit would now be kept."""
        ...


class ArchiveFallback(Protocol):
    """A slow source of what the store no longer has; called outside the scheduler's turns.

    Every method raises GatewayError if too many calls are running.
    """

    def page(self, query: NamespaceQuery, page: StorePage) -> StorePage:
        """Return the page that comes before a page of the store, or that page itself."""
        ...

    def slots(self, ids: Sequence[MessageId]) -> tuple[Sequence[StoreRow], Sequence[MessageId]]:
        """Return the messages of slots that the store lacks, and the slots not found anywhere.

        A slot in neither list was not searched for; ask again.
        """
        ...

    def blob(self, commitment: bytes) -> bytes | None:
        """Return a blob that the store lacks; None without one."""
        ...


class Handoff(Protocol):
    """Keeps messages until the archive has read them."""

    def set_watermarks(self, marks: Sequence[tuple[NamespaceId, NamespaceId, int]]) -> None:
        """Record durably to which sequence it has read each lane of a parent; none decreases."""
        ...

    def set_holds(self, add: Sequence[str], drop: Sequence[str], now_ms: int) -> None:
        """Record durably which topics are kept for it, also before it has read any of them."""
        ...

    def holds(self) -> list[str]:
        """Return what `set_holds` has recorded."""
        ...

    def drop_watermark(self, namespace_id: NamespaceId) -> None:
        """Record durably that no archive reads the namespace any more."""
        ...

    def watermark(self, namespace_id: NamespaceId) -> int | None:
        """Return how far the archive has read; None when none reads the namespace."""
        ...


class FollowedNode(Protocol):
    """The interface that a subscription needs from a node."""

    def follow(
        self, wanted: SubscribeWanted, ended: threading.Event
    ) -> Iterator[Sequence[FollowEvent]]:
        """Yield stored and then new messages, in groups, until ``ended`` is set.

        An empty group means that nothing has happened for a while.
        """


class PublishDoor(Protocol):
    """Takes messages that a client publishes through this server."""

    def publish(self, items: Sequence[PublishItem]) -> Sequence[PublishReceipt]:
        """Return one receipt an item, in order, once each has its verdict.

        Called in a thread of the server; may block.
        """
        ...

    def receipts(self, digests: Sequence[bytes]) -> Sequence[PublishReceipt]:
        """Return the current receipts of earlier published messages, in order."""
        ...

    def quotas(self, accounts: Sequence[bytes]) -> Sequence[QuotaUse]:
        """Return the use of prepaid quotas, in order."""
        ...
