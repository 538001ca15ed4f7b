"""The values that a `SubscriptionMachine` takes and returns."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from luxrelay.bus import MsgHeader, NamespaceId, Verdict, VerifyKey, sender_address
from luxrelay.bus import constants as c
from luxrelay.bus.model.events import Missed, Notice, Progress
from luxrelay.bus.model.requests import SubscribeRequest
from luxrelay.errors import BusArgumentError, KeyFormatError
from luxrelay.node.core.subscriptions.live_chunks import ChunkEvent
from luxrelay.node.store import NamespaceHead, QueryPage, StoredMessage
from luxrelay.node.store.ranges import ReleasedRange
from luxrelay.node.store.reading.merge import MergeKey


def sender_of_any(value: bytes) -> bytes:
    """Return a sender's address, given either the address or the key field.

    Raises:
        BusArgumentError: the value is neither.

    """
    if len(value) == c.ADDRESS_BYTES:
        return value
    try:
        VerifyKey(value)
    except KeyFormatError as error:
        raise BusArgumentError(f"neither an address nor a key field: {error.what}") from error
    return sender_address(value)


@dataclass(frozen=True, slots=True, kw_only=True)
class Filter:
    """The senders, payloads, rate and blob mode that a subscriber has chosen (LP-6420 §8.1)."""

    senders: frozenset[bytes] = frozenset()
    """Addresses, 20 bytes each; empty for all."""
    max_rate: int = 0
    blobs: str = "held"
    payload_prefix: bytes = b""

    @classmethod
    def of(cls, request: SubscribeRequest) -> Filter:
        """Return the filter of a request; raises what `sender_of_any` raises."""
        senders = frozenset(map(sender_of_any, request.senders))
        return cls(
            senders=senders,
            max_rate=request.max_rate,
            blobs=request.blobs,
            payload_prefix=request.payload_prefix,
        )


EVERYTHING: Final = Filter()
"""All messages, as fast as they are read, with the blobs that the relay has."""


@dataclass(slots=True)
class MessageEvent:
    """A message for the subscriber. Not frozen, because frozen instances are slower to create."""

    message: StoredMessage
    parent: NamespaceId
    late: bool = False
    completes: bool = False
    """The message was sent before without its blob."""
    contested: bool = False
    """It is one of two contents of its slot, and moves no position."""


Event = MessageEvent | Notice | Progress | Missed


def singly(events: Iterable[Event | ChunkEvent]) -> Iterator[Event]:
    """Yield the events, with each run expanded into one event for each message."""
    for event in events:
        if isinstance(event, ChunkEvent):
            yield from (MessageEvent(message, event.parent) for message in event.chunk.messages)
        else:
            yield event


InOrder = Callable[[MsgHeader, NamespaceId, int, int | None], Verdict]
"""Checks that a header continues a lane, given the parent, the position and its timestamp."""


@dataclass(slots=True, kw_only=True, unsafe_hash=True)
class LaneRead:
    """A request for the page of ``namespace_id`` above ``after``, from ``cursor`` if it is set."""

    namespace_id: NamespaceId
    after: int
    cursor: bytes
    limit: int = 0
    """The most messages to return; 0 for a full page."""
    to: int = 0
    """The last sequence to return, when a reported gap is read again; 0 for no bound."""
    check: tuple[int, int] | None = None
    """A position and the newest timestamp up to it; asks for `ReadPage.unchanged`."""
    from_ms: int = 0
    """The lane's key in `UnreadLanes`."""


class Reads(NamedTuple):
    """Lanes of one topic that are read together, the oldest message first, up to ``until``."""

    reads: tuple[LaneRead, ...]
    until: MergeKey | None


class ReadPage(NamedTuple):
    """The answer to a `LaneRead`."""

    messages: Sequence[StoredMessage]
    """Ascending by sequence."""
    next_cursor: bytes
    """The cursor of the next page; empty at the end of the stored messages."""
    floor: int
    """No message at or below this sequence is expected any more."""
    unanswered: bool = False
    """An archive that may have messages below the floor did not answer."""
    latest_seq: int | None = None
    """The highest sequence that the relay ever stored, read after the page; None if unknown."""
    before: tuple[int, int] | None = None
    """Sequence and timestamp of the message before the page; for an ordered view."""
    unchanged: int | None = None
    """The sender reused the sequences above this one; None if it reused none."""
    head: NamespaceHead | None = None
    """Says why the messages up to the floor are gone."""
    next_ms: int | None = None
    """Set if the lane has more: its next message is dated no earlier."""
    first_seq: int = 0
    """In a merged read, this is the lowest served sequence above the position; 0 if unknown."""
    expired_seq: int = 0
    """In a merged read, this is the highest sequence that was skipped as expired."""
    released: Sequence[ReleasedRange] = ()
    """What was erased, and in a merged read what a queue has deleted, above the floor."""

    @classmethod
    def of(cls, page: QueryPage, head: NamespaceHead) -> ReadPage:
        """Convert a page of the store; ``head`` must have been read after it."""
        latest_seq = max(head.latest_seq, head.floor)
        erased = [ReleasedRange(*each, 0) for each in head.erased]
        fields = page.messages, page.next_cursor, head.floor
        return cls(*fields, latest_seq=latest_seq, head=head, released=erased)


class MergedPages(NamedTuple):
    """The messages that the store has read from several lanes, in answer to `Reads`."""

    messages: Sequence[StoredMessage]
    """Whole slots, in the order in which they are sent."""
    pages: dict[NamespaceId, ReadPage]
    """The page of each lane that was opened, without its messages."""
