"""One head, one gap and one receipt for every door, and their JSON. Pure.

A field has the same name in Python and in the `.proto` files, and that name in camel case in JSON.
Bytes are 0x and hex digits there. What an older node does not say has the field's default.

Source: LP-6421 §2.2; decisions P22, P25, P53, P56, P65.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from luxrelay.bus.constants import ZERO_HASH
from luxrelay.bus.header import NamespaceId
from luxrelay.bus.verdict import Code, VerdictKind
from luxrelay.wire import from_hex

_CODE_NAMES = {int(code): code.name.lower() for code in Code}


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
    """What a store holds of one namespace (P22); zeros and empty bytes for an unknown one."""

    namespace_id: NamespaceId
    """The namespace, 20 bytes."""
    parent_id: NamespaceId
    """Its parent when it is a lane, else the namespace itself (J6)."""
    earliest_seq: int = 0
    """Lowest sequence held; 0 when nothing is."""
    contiguous_seq: int = 0
    """Highest sequence without a hole below it (P25)."""
    latest_seq: int = 0
    """Highest sequence held."""
    finalized_seq: int = 0
    """Highest finalized sequence; 0 without a finality oracle."""
    latest_header_hash: bytes = b""
    """headerHash of the latest message, 32 bytes; empty when nothing is held."""
    latest_timestamp: int = 0
    """Timestamp of the latest message, Unix milliseconds."""
    messages: int = 0
    """Messages held."""
    size_bytes: int = 0
    """Bytes they take, headers and blobs."""
    window_start_ms: int = 0
    """Messages older than this have expired at the holder; 0 when it does not say."""
    watermark: int | None = None
    """Up to where the archive has read; None when none reads the namespace (J8)."""
    floor_seq: int = 0
    """Nothing at or below is expected any more; 0 when the holder does not say."""

    @property
    def plausible(self) -> bool:
        """True when the bounds of what is held do not contradict each other."""
        return self.earliest_seq <= self.latest_seq

    @property
    def reach(self) -> SeqRange | None:
        """What may be asked for: from the earliest to the latest; None when nothing is held."""
        return SeqRange(self.earliest_seq, self.latest_seq) if self.earliest_seq else None

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON; the hash of no header is 32 zeros there."""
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
        }

    @classmethod
    def of(cls, value: Mapping[str, Any]) -> Head:
        """Return the head of a JSON object; raises what a wrong form raises."""
        latest, watermark = int(value["latestSeq"]), value.get("watermark")
        return cls(
            namespace_id=NamespaceId(from_hex(value["namespaceId"])),
            parent_id=NamespaceId(from_hex(value["parentId"])),
            earliest_seq=int(value["earliestSeq"]),
            contiguous_seq=int(value["contiguousSeq"]),
            latest_seq=latest,
            finalized_seq=int(value["finalizedSeq"]),
            latest_header_hash=_bytes(value.get("latestHeaderHash")) if latest else b"",
            latest_timestamp=int(value["latestTimestamp"]),
            messages=int(value["messages"]),
            size_bytes=int(value["sizeBytes"]),
            window_start_ms=int(value.get("windowStartMs", 0)),
            watermark=None if watermark is None else int(watermark),
            floor_seq=int(value.get("floorSeq", 0)),
        )


@dataclass(frozen=True, slots=True)
class Gap:
    """Sequences that a subscription goes on without."""

    namespace_id: NamespaceId
    first: int
    last: int
    """Inclusive."""
    reason: str
    """``expired``: the node holds them no longer; ``unanswered``: the same, but the archive behind
    it, which may have them, did not answer; ``coming``: a catch-up of the node may bring them, and
    they are told out of order then; ``missing``: it has not got them."""

    @property
    def expired(self) -> bool:
        """True when the node holds them no longer; otherwise it has not got them."""
        return self.reason in {"expired", "unanswered"}

    @property
    def coming(self) -> bool:
        """True when a catch-up may bring them; what it does not is told again, as missing."""
        return self.reason == "coming"

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON."""
        return {
            "namespaceId": _hex(self.namespace_id),
            "first": self.first,
            "last": self.last,
            "reason": self.reason,
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class Receipt:
    """What became of one published message."""

    verdict: int
    """0 accept, 1 ignore, 2 reject (`luxrelay.bus.VerdictKind`)."""
    code: int = 0
    """Why (`luxrelay.bus.Code`); 0 for an accepted message."""
    reason: str = ""
    """For people: what was wrong."""
    stored: bool = False
    """The message is durable on the node."""
    peers_sent: int = 0
    """Peers it was sent to at once."""
    message_id: bytes = b""
    """SHA3-256(namespaceId ‖ seq), 32 bytes; empty when the header is malformed."""
    expected_seq: int = 0
    """Sequence to sign next, when another message holds the slot (H17); else 0."""
    digest: bytes = b""
    """SHA3-256 of the header as published, 32 bytes: what `get_receipts` asks by."""
    seen_back: int = 0
    """Peers that have announced the message to the node since."""
    retry_after_ms: int = 0
    """Milliseconds after which the same message may be taken; 0 when time alone changes nothing."""
    fate: str = ""
    """``stored``, ``superseded``, ``expired``, ``thinned`` or ``evicted``; empty for a message that
    the node never stored or does not remember, and from an older node (P56)."""
    superseded_by: bytes = b""
    """Content id of the message that has won its slot, 32 bytes; sign anew at ``expected_seq``."""

    @property
    def retry_after(self) -> float | None:
        """Seconds after which the same message may be taken; None when waiting changes nothing."""
        return self.retry_after_ms / 1000 if self.retry_after_ms else None

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON, with the names of verdict and code; a newer node's code has none."""
        return {
            "verdict": VerdictKind(self.verdict).name.lower(),
            "code": int(self.code),
            "codeName": _CODE_NAMES.get(self.code, ""),
            "reason": self.reason,
            "stored": self.stored,
            "peersSent": self.peers_sent,
            "messageId": _hex(self.message_id),
            "expectedSeq": self.expected_seq,
            "digest": _hex(self.digest),
            "seenBack": self.seen_back,
            "retryAfterMs": self.retry_after_ms,
            "fate": self.fate or None,
            "supersededBy": _hex(self.superseded_by),
        }

    @classmethod
    def of(cls, value: Mapping[str, Any]) -> Receipt:
        """Return the receipt of a JSON object; raises what a wrong form raises."""
        return cls(
            verdict=VerdictKind[str(value["verdict"]).upper()],
            code=int(value["code"]),
            reason=str(value["reason"]),
            stored=value["stored"] is True,
            peers_sent=int(value["peersSent"]),
            message_id=_bytes(value.get("messageId")),
            expected_seq=int(value["expectedSeq"]),
            digest=_bytes(value["digest"]),
            seen_back=int(value["seenBack"]),
            retry_after_ms=int(value.get("retryAfterMs", 0)),
            fate=str(value.get("fate") or ""),
            superseded_by=_bytes(value.get("supersededBy")),
        )


def _hex(value: bytes) -> str | None:
    return "0x" + value.hex() if value else None


def _bytes(value: object) -> bytes:
    return from_hex(str(value or ""))
