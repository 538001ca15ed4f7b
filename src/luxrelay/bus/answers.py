"""One head and one gap for every transport, and their JSON; the receipt is in `verdict`. Pure.

A field has the same name in Python and in the `.proto` files, and that name in camel case in JSON.
Bytes are 0x and hex digits there. What a relay leaves out has the field's default.

Source: LP-6421 §2.2; decisions P22, P25.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from luxrelay.base.parsing.text import hex_repr
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus.constants import ZERO_HASH
from luxrelay.bus.header import NamespaceId

ERASED_RANGES_MAX: Final = 1024
"""The most erased ranges that a lane's head lists. Lower ones stay erased, but readers learn only
that they were deleted."""
PAUSES_MAX: Final = 16
"""The most pauses that a lane's head lists; it keeps the latest."""


class SeqRange(NamedTuple):
    """Sequences from ``first`` to ``last``, both included."""

    first: int
    """Lowest sequence, 1 or more."""
    last: int
    """Highest sequence, ``first`` or more."""

    @property
    def size(self) -> int:
        """How many sequences the range holds."""
        return self.last - self.first + 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Head:
    """A summary of one namespace in a store; zeros and empty bytes for an unknown one."""

    namespace_id: NamespaceId
    """The namespace, 20 bytes."""
    parent_id: NamespaceId
    """The parent namespace of a lane; otherwise the namespace itself."""
    earliest_seq: int = 0
    """Lowest stored sequence; 0 if there is none."""
    contiguous_seq: int = 0
    """Highest sequence without a gap below it."""
    latest_seq: int = 0
    """Highest stored sequence."""
    finalized_seq: int = 0
    """Highest finalized sequence; 0 without a finality oracle."""
    latest_header_hash: bytes = b""
    """headerHash of the latest message, 32 bytes; empty if there is none."""
    latest_timestamp: int = 0
    """Timestamp of the latest message, Unix milliseconds."""
    messages: int = 0
    """Number of stored signed messages; a pack is one."""
    size_bytes: int = 0
    """Their size in bytes, headers and blobs."""
    window_start_ms: int = 0
    """Messages older than this have expired on the relay; 0 if it does not say."""
    watermark: int | None = None
    """How far the archive has read; None if no archive reads the namespace."""
    floor_seq: int = 0
    """No message at or below this sequence is expected any more; 0 if not reported."""
    newest_timestamp: int = 0
    """Set if a message is dated after the latest one, as when the lane has begun again below
    messages that are still stored: the newest timestamp, Unix milliseconds."""
    floor_ms: int = field(default=0, compare=False)
    """No deleted message is dated later, Unix milliseconds; 0 if not known."""
    evicted_seq: int = field(default=0, compare=False)
    """The highest sequence that was deleted before it expired. Only the sync port reports it."""
    erased: tuple[tuple[int, int], ...] = field(default=(), compare=False)
    """The ranges of sequences that an operator has erased."""
    partly_erased: tuple[tuple[int, int], ...] = field(default=(), compare=False)
    """The sequences of packs of which only some records were erased; the relay serves the
    others."""
    erasures: tuple[tuple[int, int, int], ...] = field(default=(), compare=False)
    """The first sequence, last sequence and time of each erasure, oldest first. Only the sync port
    reports them."""
    pauses: tuple[tuple[int, int], ...] = field(default=(), compare=False)
    """The last sequence and newest timestamp before each long pause. Only the sync port reports
    them."""

    @property
    def newest_ms(self) -> int:
        """The newest timestamp that the lane has had, Unix milliseconds."""
        return max(self.newest_timestamp, self.latest_timestamp)

    @property
    def plausible(self) -> bool:
        """True if its sequence numbers are consistent with each other."""
        return self.earliest_seq <= self.latest_seq

    @property
    def reach(self) -> SeqRange | None:
        """The range from the earliest to the latest sequence; None if nothing is stored."""
        return SeqRange(self.earliest_seq, self.latest_seq) if self.earliest_seq else None

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON; a missing header hash becomes 32 zero bytes."""
        # For a reader that knows no excerpts, the whole pack is erased.
        ranges = {"erased": sorted(self.erased + self.partly_erased)}
        ranges["partlyErased"] = [*self.partly_erased]
        return {
            "namespaceId": _hex(self.namespace_id),
            "parentId": _hex(self.parent_id),
            "earliestSeq": self.earliest_seq,
            "contiguousSeq": self.contiguous_seq,
            "latestSeq": self.latest_seq,
            "finalizedSeq": self.finalized_seq,
            "latestHeaderHash": _hex(self.latest_header_hash or ZERO_HASH),
            "latestTimestamp": self.latest_timestamp,
            "messages": self.messages,
            "sizeBytes": self.size_bytes,
            "windowStartMs": self.window_start_ms,
            "watermark": self.watermark,
            "floorSeq": self.floor_seq,
            **({"floorTimestamp": self.floor_ms} if self.floor_ms else {}),
            **({"newestTimestamp": self.newest_timestamp} if self.newest_timestamp else {}),
            **{name: [*map(list, each)] for name, each in ranges.items() if each},
        }

    @classmethod
    def of(cls, value: Mapping[str, Any]) -> Head:
        """Parse a JSON object; a malformed one raises the built-in error that it causes."""
        latest, watermark = int(value["latestSeq"]), value.get("watermark")
        erased, partly_erased = (
            {(int(first), int(last)) for first, last in value.get(name, ())}
            for name in ("erased", "partlyErased")
        )
        return cls(
            namespace_id=NamespaceId(from_hex(value["namespaceId"])),
            parent_id=NamespaceId(from_hex(value["parentId"])),
            earliest_seq=int(value["earliestSeq"]),
            contiguous_seq=int(value["contiguousSeq"]),
            latest_seq=latest,
            finalized_seq=int(value["finalizedSeq"]),
            latest_header_hash=from_hex(value.get("latestHeaderHash", "")) if latest else b"",
            latest_timestamp=int(value["latestTimestamp"]),
            messages=int(value["messages"]),
            size_bytes=int(value["sizeBytes"]),
            window_start_ms=int(value.get("windowStartMs", 0)),
            watermark=None if watermark is None else int(watermark),
            floor_seq=int(value.get("floorSeq", 0)),
            floor_ms=int(value.get("floorTimestamp", 0)),
            newest_timestamp=int(value.get("newestTimestamp", 0)),
            erased=tuple(sorted(erased - partly_erased)),
            partly_erased=tuple(sorted(partly_erased)),
        )


@dataclass(frozen=True, slots=True)
class Gap:
    """A range of sequences that a subscription skips."""

    namespace_id: NamespaceId
    first: int
    last: int
    """The last sequence, inclusive."""
    reason: str
    """Why they are missing.

    - ``expired``: the relay has deleted them at the end of their time to live.
    - ``evicted``: it has deleted them earlier, because a quota or its store was full, or `erased`.
    - ``unanswered``: it has deleted them, but its archive or another relay may have them, and has
      not said otherwise.
    - ``coming``: a catch-up may still fetch them; they then arrive out of order.
    - ``missing``: the relay never received them.
    - ``displaced``: the sender signed them twice, and the losing messages exceeded its limit. The
      winners are not missing.
    - ``unverifiable``: the subscriber lacks ``luxrelay[kzg]`` to verify the message.
    """
    topic: str | None = field(default=None, compare=False)
    """The name of the lane's topic; None if it is not known."""
    parent_id: NamespaceId | None = field(default=None, compare=False)
    """The id of that topic; None if it is not known."""
    newest_ms: int = field(default=0, compare=False)
    """No deleted message of the lane is dated later, Unix milliseconds; 0 if it is not known."""
    erased: bool = field(default=False, compare=False)
    """Whether an operator has erased the messages; the reason is then ``evicted``."""
    records: tuple[int, ...] = ()
    """If only some records of a pack are missing, their indexes; the others were delivered."""
    first_ms: int = field(default=0, compare=False)
    """The timestamp of the deleted message at `first`, Unix milliseconds; 0 if it is not known."""

    __repr__ = hex_repr

    @property
    def expired(self) -> bool:
        """True if the relay has deleted them; otherwise it never received them."""
        return self.final or self.reason == "unanswered"

    @property
    def final(self) -> bool:
        """True if they have expired or were evicted, so that asking the relay again is useless."""
        return self.reason in {"expired", "evicted"}

    @property
    def coming(self) -> bool:
        """True if a catch-up may fetch them; what it cannot is reported again as missing."""
        return self.reason == "coming"

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON; what is not known is left out."""
        known = {
            "evicted": self.reason == "evicted",
            "erased": self.erased,
            "parentId": self.parent_id and _hex(self.parent_id),
            "topic": self.topic,
            "newestMs": self.newest_ms,
            "firstMs": self.first_ms,
            "records": list(self.records),
        }
        return {
            "namespaceId": _hex(self.namespace_id),
            "first": self.first,
            "last": self.last,
            # On the wire, every final gap is "expired"; flags give the cause.
            "reason": "expired" if self.final else self.reason,
            **{name: value for name, value in known.items() if value},
        }

    @classmethod
    def of(cls, value: Mapping[str, Any]) -> Gap:
        """Parse a JSON object; a malformed one raises the built-in error that it causes."""
        reason, topic, parent = str(value["reason"]), value.get("topic"), value.get("parentId")
        return cls(
            NamespaceId(from_hex(value["namespaceId"])),
            int(value["first"]),
            int(value["last"]),
            "evicted" if reason == "expired" and value.get("evicted") is True else reason,
            None if topic is None else str(topic),
            None if parent is None else NamespaceId(from_hex(parent)),
            int(value.get("newestMs", 0)),
            reason == "expired" and value.get("erased") is True,
            first_ms=int(value.get("firstMs", 0)),
        )


def _hex(value: bytes) -> str:
    return "0x" + value.hex()


class DisplacedLoss(NamedTuple):
    """A range of a lane in which displaced messages were dropped because of a limit."""

    namespace_id: NamespaceId
    parent: NamespaceId
    first: int
    last: int
    """The last sequence, inclusive."""
    expires_at: int
    """When the last of them would have expired, Unix milliseconds."""

    @property
    def gap(self) -> Gap:
        """The gap that is reported to a reader."""
        return Gap(self.namespace_id, self.first, self.last, "displaced")

    def joined(self, other: DisplacedLoss) -> DisplacedLoss:
        """Return the record that covers both; the order of joining does not matter."""
        return self._replace(
            first=min(self.first, other.first),
            last=max(self.last, other.last),
            expires_at=max(self.expires_at, other.expires_at),
        )
