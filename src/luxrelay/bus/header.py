"""`MsgHeader` version 1: its encoding, hashes, JSON form and commitment to a blob.

A decoded header keeps the bytes that it came from, and those are stored, hashed and forwarded.

Source: LP-6411 §1, §2.4, §2.5, §2.8, §4; decisions H1, H2, H3, H11, H34, J11.
"""

import hashlib
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from struct import Struct
from typing import Any, Final, NewType

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import constants as c
from luxrelay.bus.crypto import secp256k1
from luxrelay.bus.crypto.hashes import keccak256
from luxrelay.bus.crypto.kzg import (
    KzgCommitment,
    field_of,
    kzg_available,
    kzg_points,
    padded_len,
    verify_kzg,
)
from luxrelay.bus.crypto.kzg_blob import proves, wire_len
from luxrelay.bus.crypto.schemes import SignatureScheme
from luxrelay.bus.rules.structure import Fields, first_broken_rule, read_fields, structure_verdict
from luxrelay.bus.verdict import ACCEPTED, Code, Verdict, ignore, reject
from luxrelay.errors import BusArgumentError, HeaderError, KeyFormatError, KzgUnavailableError


def sha3_commitment(blob: bytes) -> bytes:
    """Return SHA3-256 of the blob, or 32 zero bytes for an empty one."""
    return hashlib.sha3_256(blob).digest() if blob else c.ZERO_HASH


def check_blob(header: MsgHeader, blob: bytes, received: KzgCommitment | None = None) -> Verdict:
    """Return whether ``blob`` is the payload that ``header`` commits to.

    Args:
        header: A header that satisfies the structural rules.
        blob: The payload; with the KZG flag, also the payload and its proofs, as relays send it.
        received: The commitments and proofs that came with the payload of a header with the KZG
            flag; without them the commitments are computed, which takes 30 times as long.

    Returns:
        ACCEPT; REJECT with ``BLOB_MISMATCH``; or IGNORE with ``UNSUPPORTED_COMMITMENT`` for a
        KZG commitment while the extra is not installed.

    Source: LP-6411 §2.4; H2; 11-10, 11-20, 11-21.
    """
    if len(blob) != header.blob_len and len(blob) != wire_len(header):
        return reject(
            Code.BLOB_MISMATCH,
            f"blob has {len(blob)} bytes, the header says {header.blob_len} (LP-6411 §2.5)",
        )
    if header.flags & c.FLAG_KZG_COMMITMENT:
        return _check_kzg(header, blob, received)
    if not blob:
        return ACCEPTED  # the structural rules admit only the two commitments of nothing
    if hashlib.sha3_256(blob).digest() != header.blob_commitment:
        return reject(Code.BLOB_MISMATCH, "blob does not match blobCommitment (LP-6411 §2.4)")
    return ACCEPTED


def check_wire_blob(header: MsgHeader, blob: bytes) -> Verdict:
    """Check as `check_blob` does, but require a KZG payload's proofs instead of making them."""
    if header.flags & c.FLAG_KZG_COMMITMENT and len(blob) != wire_len(header):
        return reject(
            Code.BLOB_MISMATCH,
            f"blob has {len(blob)} bytes, the payload and its KZG proofs take {wire_len(header)} "
            "(LP-6411 §2.4)",
        )
    return check_blob(header, blob)


def _check_kzg(header: MsgHeader, blob: bytes, received: KzgCommitment | None) -> Verdict:
    if not kzg_available():
        return ignore(
            Code.UNSUPPORTED_COMMITMENT, "KZG commitments need luxrelay[kzg] (LP-6411 §2.4)"
        )
    if not blob:
        return ACCEPTED  # nothing to cut into polynomials; see `check_blob`
    field = header.blob_commitment
    try:
        if len(blob) > header.blob_len:
            holds = proves(field, blob)
        elif received is None:
            holds = field == field_of(kzg_points(blob), padded_len(blob))
        else:
            holds = verify_kzg(field, blob, received)
    except KzgUnavailableError as error:  # our own installation is never the peer's fault
        return ignore(Code.UNSUPPORTED_COMMITMENT, f"{error.what} (LP-6411 §2.4)")
    if holds:
        return ACCEPTED
    return reject(Code.BLOB_MISMATCH, "blob does not match its KZG commitment (LP-6411 §2.4)")


NamespaceId = NewType("NamespaceId", bytes)
"""20 bytes (LP-6410)."""
MessageId = NewType("MessageId", bytes)
"""SHA3-256(namespaceId ‖ seq), 32 bytes: identifies the slot (LP-6420 §4.3, LP-6421 §3.1)."""
Digest = NewType("Digest", bytes)
"""SHA3-256 over all bytes of a header, 32 bytes."""
ContentId = NewType("ContentId", bytes)
"""SHA3-256(headerHash ‖ senderPubKey), 32 bytes: identifies content and signer."""

_PREIMAGE: Final = Struct(">BB20sQQ32sI32s")
_U16: Final = Struct(">H")
_SIDECAR: Final = Struct(">32sQ")
_SEQ: Final = Struct(">Q")


@dataclass(frozen=True, slots=True, kw_only=True)
class TFHESidecarRef:
    """The reference to a TFHE sidecar that a header may carry (LP-6411 §2.10)."""

    commitment: bytes
    """SHA3-256 of the sidecar, 32 bytes."""
    epoch: int
    """Epoch of the TFHE keys, u64."""

    def __post_init__(self) -> None:
        """Refuse what cannot be encoded."""
        _check_bytes("tfhe_sidecar.commitment", self.commitment, c.HASH_BYTES)
        _check_int("tfhe_sidecar.epoch", self.epoch, c.MAX_U64)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class MsgHeader:
    """A message header of LP-6411; equal when every field and the `content_id` are equal.

    The constructor checks only types and ranges, so that tools can build invalid headers; `decode`
    applies every structural rule.

    Raises:
        BusArgumentError: a field has the wrong length or range.

    Source: LP-6411 §1.1.
    """

    namespace_id: NamespaceId
    """Target namespace, 20 bytes."""
    seq: int
    """Sequence number in the namespace, u64; the first is 1."""
    timestamp: int
    """Unix milliseconds, u64."""
    blob_commitment: bytes
    """SHA3-256 of the payload, or zero bytes without one; 32 bytes."""
    blob_len: int
    """Payload length in bytes, u32."""
    policy_hash: bytes
    """Hash of the namespace policy in force, 32 bytes."""
    sender_pub_key: bytes = b""
    """sigType byte and the public key."""
    signature: bytes = b""
    """Signature over `header_hash`."""
    fee_proof: bytes = c.FEE_NONE
    """Fee kind byte and its data; a single zero byte for none."""
    flags: int = 0
    """Flag bits of LP-6411 §1.4."""
    version: int = c.VERSION
    """Always 1."""
    tfhe_sidecar: TFHESidecarRef | None = None
    """Present exactly when flag bit 0 is set."""

    _raw: bytes | None = field(default=None, init=False, repr=False, compare=False)
    _hash: bytes | None = field(default=None, init=False, repr=False, compare=False)
    _digest: Digest | None = field(default=None, init=False, repr=False, compare=False)
    _content: ContentId | None = field(default=None, init=False, repr=False, compare=False)
    _slot: MessageId | None = field(default=None, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        """Refuse what the layout cannot hold."""
        _check_bytes("namespace_id", self.namespace_id, c.NAMESPACE_BYTES)
        _check_int("seq", self.seq, c.MAX_U64)
        _check_int("timestamp", self.timestamp, c.MAX_U64)
        _check_bytes("blob_commitment", self.blob_commitment, c.HASH_BYTES)
        _check_int("blob_len", self.blob_len, c.MAX_U32)
        _check_bytes("policy_hash", self.policy_hash, c.HASH_BYTES)
        _check_max_length("sender_pub_key", self.sender_pub_key, c.MAX_KEY_FIELD_BYTES)
        _check_max_length("signature", self.signature, c.MAX_SIGNATURE_BYTES)
        _check_max_length("fee_proof", self.fee_proof, c.MAX_FEE_PROOF_BYTES)
        _check_int("flags", self.flags, 0xFF)
        _check_int("version", self.version, 0xFF)
        if (self.tfhe_sidecar is not None) != bool(self.flags & c.FLAG_TFHE_SIDECAR):
            raise BusArgumentError(
                "tfhe_sidecar and flag bit 0 must be present together", where="MsgHeader.flags"
            )
        if self._size() > c.MAX_HEADER_BYTES:
            raise BusArgumentError(
                f"the header would have {self._size()} bytes, above {c.MAX_HEADER_BYTES}",
                where="MsgHeader",
                hint="shorten fee_proof; 860 bytes fit with ML-DSA-87",
            )

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, MsgHeader):
            return NotImplemented
        # The records of a pack differ only in their ids.
        return self.encode() == other.encode() and self.content_id == other.content_id

    def __hash__(self) -> int:
        return hash(self.content_id)

    def _size(self) -> int:
        sidecar = c.SIDECAR_BYTES if self.tfhe_sidecar is not None else 0
        variable = len(self.sender_pub_key) + len(self.signature) + len(self.fee_proof)
        return c.FIXED_BYTES + variable + sidecar

    def encode(self) -> bytes:
        """Return the header as bytes; for a decoded header, the bytes that arrived.

        Source: LP-6411 §1.2.
        """
        raw = self._raw
        if raw is None:
            parts = [
                self.preimage,
                _U16.pack(len(self.sender_pub_key)),
                self.sender_pub_key,
                _U16.pack(len(self.signature)),
                self.signature,
                _U16.pack(len(self.fee_proof)),
                self.fee_proof,
            ]
            if self.tfhe_sidecar is not None:
                parts.append(_SIDECAR.pack(self.tfhe_sidecar.commitment, self.tfhe_sidecar.epoch))
            _keep_raw(self, raw := b"".join(parts))
        return raw

    @classmethod
    def decode(cls, data: bytes) -> MsgHeader:
        """Parse a header and check every structural rule.

        Raises:
            HeaderError: ``data`` breaks a rule; ``verdict_code`` says which. Nothing else is
                raised, whatever the bytes.

        Source: LP-6411 §1.2, §3.1.
        """
        raw = data if type(data) is bytes else bytes(data)
        fields = read_fields(raw)
        if fields is None:
            raise _header_error(first_broken_rule(raw), raw)
        draft: Any = _HeaderDraft(raw, fields)
        draft.__class__ = cls
        header: MsgHeader = draft
        return header

    def signed(self, flags: int, key_field: bytes, sign: Callable[[bytes], bytes]) -> MsgHeader:
        """Return a copy with a sender's flags and key, and its signature of the header hash.

        Raises:
            BusArgumentError: it would be too long.

        """
        # Twice `dataclasses.replace` would check every field again, and cost as much as signing.
        fields = (
            self.version, flags, self.namespace_id, self.seq, self.timestamp, self.blob_commitment,
            self.blob_len, self.policy_hash,
        )  # fmt: skip
        signature = sign(header_hash := hashlib.sha3_256(_PREIMAGE.pack(*fields)).digest())
        draft: Any = _HeaderDraft(None, (*fields, key_field, signature, self.fee_proof, False))
        draft.tfhe_sidecar, draft._hash = self.tfhe_sidecar, header_hash  # noqa: SLF001
        draft.__class__ = MsgHeader
        header: MsgHeader = draft
        if header._size() > c.MAX_HEADER_BYTES:
            header.__post_init__()
        return header

    @property
    def preimage(self) -> bytes:
        """The 106 bytes that the header hash covers: the canonical encoding of LP-6411 §4.1."""
        if self._raw is not None:
            return self._raw[: c.PREIMAGE_BYTES]
        return _PREIMAGE.pack(
            self.version,
            self.flags,
            self.namespace_id,
            self.seq,
            self.timestamp,
            self.blob_commitment,
            self.blob_len,
            self.policy_hash,
        )

    @property
    def header_hash(self) -> bytes:
        """SHA3-256 of the 106-byte preimage: what the sender signs (LP-6411 §2.8)."""
        found = self._hash
        if found is None:
            _keep_hash(self, found := hashlib.sha3_256(self.preimage).digest())
        return found

    @property
    def epoch(self) -> int:
        """The hour of the timestamp since 1970, as TFHE keys and quotas count it (LP-6411 §2.3)."""
        return self.timestamp // c.EPOCH_MS

    @property
    def digest(self) -> Digest:
        """SHA3-256 over all bytes of the header, unsigned ones included."""
        found = self._digest
        if found is None:
            _keep_digest(self, found := Digest(hashlib.sha3_256(self.encode()).digest()))
        return found

    @property
    def content_id(self) -> ContentId:
        """SHA3-256(headerHash ‖ senderPubKey): identifies the signed content and its signer.

        The header of a message that travelled in a pack has that record's own id here.
        """
        found = self._content
        if found is None:
            joined = hashlib.sha3_256(self.header_hash + self.sender_pub_key).digest()
            _keep_content(self, found := ContentId(joined))
        return found

    @property
    def message_id(self) -> MessageId:
        """SHA3-256(namespaceId ‖ seq): the slot, in gossip, queries and sync."""
        found = self._slot
        if found is None:
            _keep_slot(self, found := message_id(self.namespace_id, self.seq))
        return found

    @property
    def sender_address(self) -> bytes:
        """The sender's 20-byte address, derived from the carried key."""
        return sender_address(self.sender_pub_key)

    def to_json(self) -> dict[str, object]:
        """Return the JSON form of LP-6411 §4.2: integers and lower-case 0x hex."""
        sidecar = self.tfhe_sidecar
        return {
            "version": self.version,
            "flags": self.flags,
            "namespaceId": _hex(self.namespace_id),
            "seq": self.seq,
            "timestamp": self.timestamp,
            "blobCommitment": _hex(self.blob_commitment),
            "blobLen": self.blob_len,
            "policyHash": _hex(self.policy_hash),
            "senderPubKey": _hex(self.sender_pub_key),
            "signature": _hex(self.signature),
            "feeProof": _hex(self.fee_proof),
            "tfheSidecar": None
            if sidecar is None
            else {"commitment": _hex(sidecar.commitment), "epoch": sidecar.epoch},
        }

    @classmethod
    def from_json(cls, obj: object) -> MsgHeader:
        """Return the header of a JSON object; unknown keys are refused.

        Integers may be numbers or decimal strings, so that u64 survives JavaScript.

        Raises:
            HeaderError: a key is missing, unknown or has the wrong form; or a structural rule is
                broken.
        """
        known = _require_mapping(obj, "header", _JSON_KEYS, optional={"tfheSidecar"})
        raw_sidecar = known.get("tfheSidecar")
        sidecar = None
        if raw_sidecar is not None:
            inner = _require_mapping(raw_sidecar, "tfheSidecar", {"commitment", "epoch"})
            sidecar = TFHESidecarRef(
                commitment=_json_bytes(inner, "commitment", c.HASH_BYTES),
                epoch=_json_int(inner, "epoch", c.MAX_U64),
            )
        try:
            header = cls(
                version=_json_int(known, "version", 0xFF),
                flags=_json_int(known, "flags", 0xFF),
                namespace_id=NamespaceId(_json_bytes(known, "namespaceId", c.NAMESPACE_BYTES)),
                seq=_json_int(known, "seq", c.MAX_U64),
                timestamp=_json_int(known, "timestamp", c.MAX_U64),
                blob_commitment=_json_bytes(known, "blobCommitment", c.HASH_BYTES),
                blob_len=_json_int(known, "blobLen", c.MAX_U32),
                policy_hash=_json_bytes(known, "policyHash", c.HASH_BYTES),
                sender_pub_key=_json_bytes(known, "senderPubKey"),
                signature=_json_bytes(known, "signature"),
                fee_proof=_json_bytes(known, "feeProof"),
                tfhe_sidecar=sidecar,
            )
        except BusArgumentError as error:
            raise HeaderError(error.what, where=error.where) from error
        return cls.decode(header.encode())


# The setters of the slots themselves: a frozen class has no other, but for ``object.__setattr__``.
_keep_raw, _keep_hash, _keep_digest, _keep_content, _keep_slot = (
    vars(MsgHeader)[name].__set__ for name in ("_raw", "_hash", "_digest", "_content", "_slot")
)


class _HeaderDraft:
    """A header that is still being filled: the slots of `MsgHeader`, not yet frozen.

    Filled like this and then turned into a MsgHeader by its class, a header is decoded twice as
    fast as through ``object.__setattr__``, which a frozen class demands for each field. The rules
    of structure, stricter than ``__post_init__``, have been applied before.
    """

    __slots__ = MsgHeader.__slots__

    def __init__(self, raw: bytes | None, fields: Fields) -> None:
        (
            self.version,
            self.flags,
            self.namespace_id,
            self.seq,
            self.timestamp,
            self.blob_commitment,
            self.blob_len,
            self.policy_hash,
            self.sender_pub_key,
            self.signature,
            self.fee_proof,
            has_sidecar,
        ) = fields
        self.tfhe_sidecar = _sidecar_at_the_end(raw) if has_sidecar and raw else None
        self._raw = raw
        self._hash = self._digest = self._content = self._slot = None


def header_with_id(header: MsgHeader, content_id: bytes) -> MsgHeader:
    """Return a pack's header as a record shows it: the same, but for its ``content_id``."""
    fields = (
        header.version, header.flags, header.namespace_id, header.seq, header.timestamp,
        header.blob_commitment, header.blob_len, header.policy_hash, header.sender_pub_key,
        header.signature, header.fee_proof, header.tfhe_sidecar is not None,
    )  # fmt: skip
    draft: Any = _HeaderDraft(header.encode(), fields)
    draft._content = content_id  # noqa: SLF001
    draft.__class__ = MsgHeader
    copy: MsgHeader = draft
    return copy


def _sidecar_at_the_end(raw: bytes) -> TFHESidecarRef:
    reference, epoch = _SIDECAR.unpack_from(raw, len(raw) - c.SIDECAR_BYTES)
    return TFHESidecarRef(commitment=reference, epoch=epoch)


def message_id(namespace_id: NamespaceId, seq: int) -> MessageId:
    """Return SHA3-256(namespaceId ‖ seq big-endian), 32 bytes.

    Source: LP-6420 §4.3, LP-6421 §3.1.
    """
    return MessageId(hashlib.sha3_256(namespace_id + _SEQ.pack(seq)).digest())


def sender_address(key_field: bytes) -> bytes:
    """Return the 20-byte address of a senderPubKey field.

    The address is the last 20 bytes of Keccak-256 over the key without its scheme byte. For
    secp256k1 the hash covers the 64 bytes X ‖ Y of the point, as in Ethereum (LP-6460).

    Raises:
        BusArgumentError: the field is empty, or is secp256k1 and not a compressed point.
    """
    return (_of_short_key if len(key_field) <= _SHORT_KEY_BYTES else _of_long_key)(key_field)


def _address_of(key_field: bytes) -> bytes:
    if not key_field:
        raise BusArgumentError("an empty key has no address", where="senderPubKey")
    if key_field[0] == SignatureScheme.SECP256K1:
        try:
            point = secp256k1.backend().coordinates(key_field[1:])
        except KeyFormatError as error:
            raise BusArgumentError(error.what, where=error.where) from error
        return keccak256(point)[-c.ADDRESS_BYTES :]
    return keccak256(key_field[1:])[-c.ADDRESS_BYTES :]


_SHORT_KEY_BYTES: Final = 34
"""A key field of Ed25519 or secp256k1; the others have kilobytes, so fewer of them are kept."""
_of_short_key: Final = lru_cache(maxsize=32_768)(_address_of)
_of_long_key: Final = lru_cache(maxsize=4_096)(_address_of)

_JSON_KEYS: Final = frozenset(
    {
        "version",
        "flags",
        "namespaceId",
        "seq",
        "timestamp",
        "blobCommitment",
        "blobLen",
        "policyHash",
        "senderPubKey",
        "signature",
        "feeProof",
        "tfheSidecar",
    }
)
_DECIMAL: Final = re.compile(r"[0-9]{1,20}")


def _header_error(code: Code, raw: bytes) -> HeaderError:
    error = HeaderError(structure_verdict(code).reason, where=f"header of {len(raw)} bytes")
    error.verdict_code = int(code)
    return error


def _hex(value: bytes) -> str:
    return "0x" + value.hex()


def _require_mapping(
    obj: object, name: str, keys: frozenset[str] | set[str], *, optional: set[str] | None = None
) -> Mapping[str, object]:
    if not isinstance(obj, Mapping):
        raise HeaderError("expected a JSON object", where=name)
    unknown = sorted(str(key) for key in obj if key not in keys)
    if unknown:
        raise HeaderError(f"unknown key {unknown[0]!r}", where=name)
    missing = sorted(keys - set(obj) - (optional or set()))
    if missing:
        raise HeaderError(f"missing key {missing[0]!r}", where=name)
    return obj


def _json_int(obj: Mapping[str, object], key: str, maximum: int) -> int:
    value = obj[key]
    if isinstance(value, str) and _DECIMAL.fullmatch(value):
        value = int(value)
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= maximum:
        raise HeaderError(f"expected an integer from 0 to {maximum}", where=key)
    return value


def _json_bytes(obj: Mapping[str, object], key: str, length: int | None = None) -> bytes:
    value = obj[key]
    try:
        return from_hex(value if isinstance(value, str) else "?", length)
    except ValueError as error:
        raise HeaderError(str(error), where=key) from None


def _check_bytes(name: str, value: object, length: int) -> None:
    if not isinstance(value, bytes) or len(value) != length:
        raise BusArgumentError(f"{name} must be {length} bytes", where=f"MsgHeader.{name}")


def _check_max_length(name: str, value: object, maximum: int) -> None:
    if not isinstance(value, bytes) or len(value) > maximum:
        raise BusArgumentError(
            f"{name} must be bytes, {maximum} at most", where=f"MsgHeader.{name}"
        )


def _check_int(name: str, value: object, maximum: int) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= maximum:
        raise BusArgumentError(
            f"{name} must be an integer from 0 to {maximum}", where=f"MsgHeader.{name}"
        )
