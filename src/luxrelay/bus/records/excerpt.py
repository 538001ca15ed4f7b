"""The second signature of a pack, and excerpts, which prove some of its records alone. No I/O.

Theory of operation
-------------------
A header commits to its whole blob, and LP-6411 allows no other kind of commitment. So the sender
also signs a hash tree of the records, and puts that signature into the pack's envelope:

    salt i    := bytes 16 i to 16 (i + 1) of SHAKE-128(seed)
    leaf      := SHA-256(salt ‖ attributesLen u32 ‖ attributes ‖ payload)
    branch    := SHA-256(up to 64 leaves)
    root      := SHA-256(up to 64 branches)
    signed    := SHA3-256(TAG ‖ lane ‖ seq u64 ‖ timestamp u64 ‖ blobLen u32 ‖ count u16 ‖ root)
    attribute := base64(seed ‖ signature)

    excerpt := EXCERPT_MARKER ‖ count u16 ‖ signature ‖ for each branch: shown u64 ‖ its part
    part    := branch, if no bit of `shown` is set; else for each record, from the lowest bit:
               salt ‖ attributesLen u32 ‖ payloadLen u32 ‖ attributes ‖ payload, or its leaf

*Two levels* cost the sender one hash for each record, where a binary tree costs two. The count is
signed and fixes the tree's shape, so a leaf cannot pass for a branch.
*An excerpt has no seed*, so nobody can test a guess of a record that it omits, against its leaf or
against the header's commitment. It does show their number and their total size.
*It proves what the sender signed, not what a relay stored.* A dishonest sender can sign a second
tree for one header, so storage receipts, an archive's roots and seals need the whole pack.

Source: docs/reference/wire-formats.md.
"""

import struct
from base64 import b64decode, b64encode
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from hashlib import sha3_256, sha256, shake_128
from typing import Final, NamedTuple

from luxrelay.base.parsing.wire import ByteReader
from luxrelay.bus.constants import FLAG_KZG_COMMITMENT, FLAG_TFHE_SIDECAR, HASH_BYTES
from luxrelay.bus.crypto.schemes import SCHEMES, SignatureScheme
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.keys import SigningKey, VerifyKey
from luxrelay.bus.records.envelope import MessageEnvelope, unwrap
from luxrelay.bus.records.pack import RECORDS_MAX, Row, unpack
from luxrelay.errors import BusArgumentError, KeyFormatError, ProofError

SIGNATURE_ATTRIBUTE: Final = "luxrelay.records"
"""Of the pack's envelope. It belongs to no record, so no reader shows it."""
EXCERPT_MARKER: Final = b"\xfflux.excerpt.1\x00"
SEED_BYTES: Final = 32
TAG: Final = b"luxrelay/records/1"

_SALT_BYTES: Final = 16
_FAN_OUT: Final = 64
_SIGNED: Final = struct.Struct(">20sQQIH")
_LENGTHS: Final = struct.Struct(">II")
_WHOLE_ONLY: Final = FLAG_KZG_COMMITMENT | FLAG_TFHE_SIDECAR
"""An excerpt would drop the proofs or the sidecar."""
_NO_ATTRIBUTES: Final = bytes(4)
EXCERPT_OVERHEAD_MAX: Final = RECORDS_MAX * HASH_BYTES + 8 * 1024
"""An excerpt is at most this much longer than the blob of its pack."""


class _Shown(NamedTuple):
    salt: bytes
    row: Row


type _Branch = bytes | tuple[bytes | _Shown, ...]
"""Its hash if it shows no record; otherwise each record, or the leaf of an omitted one."""


@dataclass(frozen=True, slots=True)
class Excerpt:
    """Some records of a pack. `of_pack` and `decode` return only one whose signature is valid."""

    count: int
    """The records of the whole pack."""
    _signature: bytes
    _branches: tuple[_Branch, ...]

    @classmethod
    def of_pack(cls, header: MsgHeader, blob: bytes) -> Excerpt | None:
        """Return all records of a verified blob; None unless it is a pack that is signed twice."""
        if header.flags & _WHOLE_ONLY:
            return None
        envelope, payload = unwrap(blob)
        value = "" if envelope is None else envelope.attributes.get(SIGNATURE_ATTRIBUTE, "")
        # An excerpt would drop anything else that the envelope says.
        if envelope != _envelope(value) or (rows := unpack(payload)) is None:
            return None
        try:
            data = b64decode(value, validate=True)
        except ValueError:
            return None
        records = list(map(_Shown, _salts(data[:SEED_BYTES], len(rows)), rows, strict=False))
        branches = (tuple(records[at : at + _FAN_OUT]) for at in range(0, len(rows), _FAN_OUT))
        whole = cls(len(rows), data[SEED_BYTES:], tuple(branches))
        return whole if whole._is_signed(header) else None

    @classmethod
    def decode(cls, header: MsgHeader, data: bytes) -> Excerpt:
        """Return the excerpt of the pack with this header, whose own signature the caller checks.

        Raises:
            ProofError: it is malformed, or the header's sender has not signed it for that header.
        """
        reader = ByteReader(data, ProofError, "excerpt")
        if header.flags & _WHOLE_ONLY:
            raise reader.fail("a message with a sidecar or a KZG commitment has no excerpts")
        if len(data) > header.blob_len + EXCERPT_OVERHEAD_MAX:
            raise reader.fail("the excerpt is larger than its pack")
        if reader.take(len(EXCERPT_MARKER)) != EXCERPT_MARKER:
            raise reader.fail("this is not an excerpt of version 1")
        count = reader.within(reader.u16("count"), "count", 1, RECORDS_MAX)
        signature = reader.take(len(header.signature), "signature")
        sizes = (min(_FAN_OUT, count - at) for at in range(0, count, _FAN_OUT))
        excerpt = cls(count, signature, tuple(_read_branch(reader, size) for size in sizes))
        reader.end()
        if not excerpt._is_signed(header):
            raise ProofError("the sender has not signed these records", where="excerpt")
        return excerpt

    @property
    def rows(self) -> dict[int, Row]:
        """The records that it shows, by ascending index."""
        return {
            index: each.row
            for number, branch in enumerate(self._branches)
            if isinstance(branch, tuple)
            for index, each in enumerate(branch, number * _FAN_OUT)
            if isinstance(each, _Shown)
        }

    @property
    def omitted(self) -> list[int]:
        """The indexes of the other records, ascending."""
        shown = self.rows
        return [index for index in range(self.count) if index not in shown]

    def only(self, indexes: Collection[int]) -> Excerpt:
        """Return an excerpt of those of its records that have one of these indexes."""
        wanted = frozenset(indexes)
        branches = (
            _reduced(branch, number * _FAN_OUT, wanted)
            for number, branch in enumerate(self._branches)
        )
        return replace(self, _branches=tuple(branches))

    def without(self, indexes: Iterable[int]) -> Excerpt:
        """Return an excerpt of its other records."""
        return self.only(self.rows.keys() - indexes)

    def encode(self) -> bytes:
        """Return its bytes; the same records of a pack always give the same ones."""
        parts = [EXCERPT_MARKER, self.count.to_bytes(2), self._signature]
        for branch in self._branches:
            if isinstance(branch, bytes):
                parts += bytes(8), branch
                continue
            shown = sum(1 << at for at, each in enumerate(branch) if isinstance(each, _Shown))
            parts.append(shown.to_bytes(8))
            for each in branch:
                if isinstance(each, bytes):
                    parts.append(each)
                    continue
                payload, attributes = each.row
                lengths = _LENGTHS.pack(len(attributes), len(payload))
                parts += each.salt, lengths, attributes, payload
        return b"".join(parts)

    def _is_signed(self, header: MsgHeader) -> bool:
        root = sha256(b"".join(map(_branch_hash, self._branches))).digest()
        fields = header.namespace_id, header.seq, header.timestamp, header.blob_len, self.count
        try:
            key = VerifyKey.from_field(header.sender_pub_key)
        except KeyFormatError:
            return False
        return key.verify(_signed_hash(_SIGNED.pack(*fields), root), self._signature)


def sign_pack(
    blob: bytes, key: SigningKey, *, namespace: bytes, seq: int, timestamp: int, seed: bytes
) -> bytes:
    """Return a pack's blob with a second signature for one header, in place of any that it has.

    Args:
        blob: What `pack` or this function has returned.
        key: The key that will sign the header.
        namespace: The header's, as are ``seq`` and ``timestamp``.
        seq: The header's.
        timestamp: The header's.
        seed: `SEED_BYTES` bytes that nobody can guess, and that no other pack has.

    Raises:
        BusArgumentError: it is no pack.
    """
    payload = unwrap(blob)[1]
    if (rows := unpack(payload)) is None:
        raise BusArgumentError("this is not a pack", where="sign_pack")
    leaves = b"".join(_leaves(_salts(seed, len(rows)), rows))
    step = _FAN_OUT * HASH_BYTES
    branches = [sha256(leaves[at : at + step]).digest() for at in range(0, len(leaves), step)]
    root = sha256(b"".join(branches)).digest()
    blob_len = len(_envelope_bytes(bytes(_value_bytes(key.scheme)))) + len(payload)
    fields = _SIGNED.pack(namespace, seq, timestamp, blob_len, len(rows))
    return _envelope_bytes(seed + key.sign(_signed_hash(fields, root))) + payload


def signature_overhead(scheme: SignatureScheme) -> int:
    """Return the bytes that `sign_pack` adds to what `pack` has returned."""
    signed = _envelope_bytes(bytes(_value_bytes(scheme)))
    return len(signed) - len(MessageEnvelope(pack=True).encode())


def _value_bytes(scheme: SignatureScheme) -> int:
    return SEED_BYTES + SCHEMES[scheme].signature_bytes


def _envelope(value: str) -> MessageEnvelope:
    return MessageEnvelope({SIGNATURE_ATTRIBUTE: value}, pack=True)


def _envelope_bytes(value: bytes) -> bytes:
    return _envelope(b64encode(value).decode()).encode()


def _signed_hash(fields: bytes, root: bytes) -> bytes:
    return sha3_256(TAG + fields + root).digest()


def _salts(seed: bytes, count: int) -> list[bytes]:
    data = shake_128(seed).digest(_SALT_BYTES * count)
    return [data[at : at + _SALT_BYTES] for at in range(0, len(data), _SALT_BYTES)]


def _leaves(salts: Sequence[bytes], rows: Sequence[Row]) -> list[bytes]:
    return [
        sha256(salt + (len(cell).to_bytes(4) + cell if cell else _NO_ATTRIBUTES) + payload).digest()
        for salt, (payload, cell) in zip(salts, rows, strict=True)
    ]


def _leaf(record: bytes | _Shown) -> bytes:
    return record if isinstance(record, bytes) else _leaves([record.salt], [record.row])[0]


def _branch_hash(branch: _Branch) -> bytes:
    return branch if isinstance(branch, bytes) else sha256(b"".join(map(_leaf, branch))).digest()


def _reduced(branch: _Branch, first: int, wanted: frozenset[int]) -> _Branch:
    if isinstance(branch, bytes):
        return branch
    kept = tuple(
        each if index in wanted else _leaf(each) for index, each in enumerate(branch, first)
    )
    return kept if any(isinstance(each, _Shown) for each in kept) else _branch_hash(kept)


def _read_branch(reader: ByteReader, size: int) -> _Branch:
    shown = reader.within(reader.u64("shown"), "shown", 0, (1 << size) - 1)
    if not shown:
        return reader.take(HASH_BYTES, "branch")
    return tuple(
        _read_record(reader) if shown >> at & 1 else reader.take(HASH_BYTES, "leaf")
        for at in range(size)
    )


def _read_record(reader: ByteReader) -> _Shown:
    salt = reader.take(_SALT_BYTES, "salt")
    attribute_bytes, payload_bytes = _LENGTHS.unpack(reader.take(_LENGTHS.size, "lengths"))
    attributes = reader.take(attribute_bytes, "attributes")
    return _Shown(salt, (reader.take(payload_bytes, "payload"), attributes))
