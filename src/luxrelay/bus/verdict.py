"""Verdicts: accept, ignore or reject, with a code and a reason.

A verdict is a value, never an exception: an IGNORE blames no peer, and a REJECT blames the sender.
A `Receipt` is the verdict as a publisher gets it, the same on every transport.

Source: decisions G19, S11, J10; docs/reference/verdicts.md.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, Final, NamedTuple, Self

from luxrelay.base.parsing.wire import from_hex
from luxrelay.errors import ProofError


class VerdictKind(IntEnum):
    """What happens to the message and to the peer that brought it."""

    ACCEPT = 0
    """Store it, deliver it, forward it."""
    IGNORE = 1
    """Drop it without penalty."""
    REJECT = 2
    """Drop it and count it against the peer."""

    @classmethod
    def _missing_(cls, value: object) -> VerdictKind | None:
        return _KINDS.get(value) if isinstance(value, str) else None


class Code(IntEnum):
    """A verdict's reason. 1001–1008 are LP-6400's numbers; structural rules start at 1101."""

    OK = 0

    INVALID_NAMESPACE = 1001
    SEQUENCE_GAP = 1002
    POLICY_VIOLATION = 1003
    BLOB_UNAVAILABLE = 1004
    INVALID_SIGNATURE = 1005
    RATE_LIMITED = 1006
    FEE_TOO_LOW = 1007
    TIMESTAMP_INVALID = 1008

    HEADER_TOO_LONG = 1101
    HEADER_TOO_SHORT = 1102
    UNSUPPORTED_VERSION = 1103
    RESERVED_FLAGS = 1104
    FLAGS_COMBINATION = 1105
    ZERO_NAMESPACE = 1106
    ZERO_SEQUENCE = 1107
    BLOB_TOO_LARGE = 1108
    COMMITMENT_OF_NOTHING = 1109
    ZERO_COMMITMENT = 1110
    TRUNCATED = 1111
    KEY_TOO_LONG = 1112
    SIGNATURE_TOO_LONG = 1113
    FEE_TOO_LONG = 1114
    UNKNOWN_SCHEME = 1115
    KEY_LENGTH = 1116
    SIGNATURE_LENGTH = 1117
    FLAGS_SCHEME = 1118
    FEE_EMPTY = 1119
    FEE_NONE_WITH_DATA = 1120
    TRAILING_BYTES = 1121

    BLOB_MISMATCH = 1201
    """The blob is not the one the header commits to."""
    UNSUPPORTED_COMMITMENT = 1202
    """KZG without the extra that checks it."""
    UNSUPPORTED_SCHEME = 1203
    """A known signature scheme this build cannot verify."""
    MALFORMED_PAYLOAD = 1204
    """The envelope's payload is not what its type says."""
    WRONG_TOPIC = 1205
    """The header's namespace is neither the topic's nor a lane of it."""
    SOURCE_SIGNATURE = 1206
    """The announcement's relay signature does not verify."""
    DUPLICATE = 1207
    CONTENTION = 1208
    """Another candidate takes precedence in the slot."""
    EXPIRED = 1209
    UNSUPPORTED_TYPE = 1210
    """An envelope type that this relay does not accept."""
    STORE_FULL = 1211
    LOCAL_FAULT = 1212
    """A failure of this relay's disk or queue; never the peer's fault."""
    SIDECAR_INVALID = 1213
    """The sidecar's container is not the one the header refers to (LP-6411 §2.10)."""
    UNCHECKABLE = 1214
    """The policy needs a balance or identity that this relay cannot look up (LP-6410 §4)."""
    CATCHING_UP = 1215
    """The relay has just started, or is impaired, and has stored nothing; publish again."""
    ERASED = 1216
    """An operator's erasure order covers the message; do not sign it again."""
    TABLE_FULL = 1217
    """The topic's table has no room for a record key of the message; later messages may fit."""


class ExceededBudget(NamedTuple):
    """The budget of an end user for which a message was refused."""

    unit: str
    """``bytes`` or ``lanes``."""
    limit: int
    """The size of the budget."""
    excess: int
    """The amount by which the message would exceed the budget."""
    frees_in_ms: int | None
    """When enough of the user's messages will have expired; None if expiry does not help."""


_BUDGET_KEYS: Final = "unit", "limit", "excess", "freesInMs"


@dataclass(frozen=True, slots=True)
class Verdict:
    """A decision about one message."""

    kind: VerdictKind
    """Accept, ignore or reject."""
    code: Code = Code.OK
    """Why; ``Code.OK`` for an accepted message."""
    reason: str = ""
    """Says for people what was wrong."""
    retry_after_ms: int = 0
    """Milliseconds after which the same message may be accepted; 0 if waiting does not help."""
    budget: ExceededBudget | None = field(default=None, kw_only=True)
    """Set if an end user's budget has no room for the message."""
    accepted: bool = field(init=False, repr=False, compare=False)
    """True if the message may be stored and forwarded; a field, not a property, for speed."""

    def __post_init__(self) -> None:
        """Derive `accepted`."""
        object.__setattr__(self, "accepted", self.kind is VerdictKind.ACCEPT)


ACCEPTED: Final = Verdict(VerdictKind.ACCEPT)
"""The one verdict that needs no reason."""


def ignore(code: Code, reason: str, retry_after_ms: int = 0) -> Verdict:
    """Return an IGNORE verdict."""
    return Verdict(VerdictKind.IGNORE, code, reason, retry_after_ms)


def reject(code: Code, reason: str) -> Verdict:
    """Return a REJECT verdict."""
    return Verdict(VerdictKind.REJECT, code, reason)


_KINDS: Final = {kind.name.lower(): kind for kind in VerdictKind}
_KIND_NAMES: Final[dict[int, str]] = {kind: name for name, kind in _KINDS.items()}
_CODE_NAMES: Final = {int(code): code.name.lower() for code in Code}


class _Evidence:
    """What `Receipt.proof` needs. These are no fields, so `dataclasses.asdict` omits them."""

    __slots__ = ("_prove", "_storage")
    _prove: Callable[[bytes | None], bytes]


@dataclass(frozen=True, slots=True, kw_only=True)
class Receipt(_Evidence):
    """The outcome of publishing one message."""

    verdict: int
    """0 accept, 1 ignore, 2 reject (`luxrelay.bus.VerdictKind`)."""
    code: int = 0
    """Why (`luxrelay.bus.Code`); 0 for an accepted message."""
    reason: str = ""
    """Says for people what was wrong."""
    stored: bool = False
    """The message is durable on the relay."""
    peers_sent: int = 0
    """Peers it was sent to at once."""
    message_id: bytes = b""
    """SHA3-256(namespaceId ‖ seq), 32 bytes; empty when the header is malformed."""
    expected_seq: int = 0
    """The sequence to sign next if another message has the slot; otherwise 0."""
    digest: bytes = b""
    """SHA3-256 of the header as published, 32 bytes: the key for `get_receipts`."""
    seen_back: int = 0
    """Peers that have announced the message to the relay since."""
    retry_after_ms: int = 0
    """Milliseconds after which the same message may be accepted; 0 if waiting does not help."""
    fate: str = ""
    """What has since happened to the message.

    ``stored``, ``superseded``, ``expired``, ``thinned``, ``evicted`` or ``erased``. Empty if the
    relay never stored it, does not remember it, or does not report this.
    """
    superseded_by: bytes = b""
    """Content id of the message that won its slot, 32 bytes; sign again at ``expected_seq``."""
    stored_by: tuple[str, ...] = ()
    """The peer ids of the relays whose storage receipts the client verified, if ``replicas`` was
    given."""
    seq: int = 0
    """The message's sequence in its lane, set by ``publish`` of a `Client`."""
    content_id: bytes = b""
    """The ``header.content_id`` of 32 bytes that readers see, set by ``publish`` of a `Client`."""
    budget: ExceededBudget | None = None
    """Set if an end user's budget has no room for the message; not over gRPC."""

    @property
    def retry_after(self) -> float | None:
        """Seconds after which the same message may be accepted; None if waiting does not help."""
        return self.retry_after_ms / 1000 if self.retry_after_ms else None

    def proof(self, payload: bytes | str | None) -> bytes:
        """Return a file for ``luxrelay verify``: the signed message and its storage receipts.

        Relays sign for a message if the client has ``replicas`` or ``trusted_relays``.

        Args:
            payload: What was published, since a receipt does not keep it. None leaves it out.

        Raises:
            ProofError: it is another payload, or the receipt is not the one that ``publish`` of a
                `Client` returned.
        """
        if not hasattr(self, "_prove"):
            hint = "use the receipt that publish() of a Client returned, not a copy"
            raise ProofError("this receipt lacks its message", where="receipt", hint=hint)
        return self._prove(payload.encode() if isinstance(payload, str) else payload)

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON, with the names of verdict and code; an unknown code has no name."""
        return {
            "verdict": _KIND_NAMES.get(self.verdict) or VerdictKind(self.verdict).name.lower(),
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
            **(
                {"budget": dict(zip(_BUDGET_KEYS, self.budget, strict=True))} if self.budget else {}
            ),
        }

    @classmethod
    def of(cls, value: Mapping[str, Any]) -> Self:
        """Parse a JSON object; a malformed one raises the built-in error that it causes."""
        kind = _KINDS[str(value["verdict"]).lower()]
        return cls(
            verdict=kind,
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
            budget=_budget(value["budget"]) if "budget" in value else None,
        )


def _budget(value: Mapping[str, Any]) -> ExceededBudget:
    unit, limit, excess, wait_ms = (value[key] for key in _BUDGET_KEYS)
    frees_in_ms = None if wait_ms is None else int(wait_ms)
    return ExceededBudget(str(unit), int(limit), int(excess), frees_in_ms)


def _hex(value: bytes) -> str | None:
    return "0x" + value.hex() if value else None


def _bytes(value: object) -> bytes:
    return from_hex(str(value)) if value else b""
