"""The second signature of a pack, and excerpts, which prove some of its records alone. No I/O.

Theory of operation
-------------------
A header commits to its whole blob, and LP-6411 allows no other kind of commitment. So the sender
also signs a hash tree of the salted records, and puts that signature into the pack's envelope:

    signed    := SHA3-256(tag ‖ lane ‖ seq u64 ‖ timestamp u64 ‖ blobLen u32 ‖ shape ‖ root)
    shape     := count u16, and in format 2 also delayMs u64
    attribute := base64(seed ‖ signature)
    excerpt   := marker ‖ shape ‖ signature ‖ part of the tree

The count is signed and fixes the tree's shape, so a leaf cannot pass for a node above it. Format 1
has a `WideTree`, and format 2 a `NarrowTree`.
*An excerpt lacks the salts of the records that it omits*, so nobody can test a guess of one,
against its leaf or against the header's commitment. It does show their number, and the pack's size.
*It proves what the sender signed, not what a relay stored.* A dishonest sender can sign a second
tree for one header, so storage receipts, an archive's roots and seals need the whole pack.

Source: docs/reference/wire-formats.md.
"""

import struct
from base64 import b64decode, b64encode
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from hashlib import sha3_256
from typing import Final

from luxrelay.base.parsing.wire import ByteReader
from luxrelay.bus.constants import FLAG_KZG_COMMITMENT, FLAG_TFHE_SIDECAR, HASH_BYTES
from luxrelay.bus.crypto.schemes import SCHEMES, SignatureScheme
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.keys import SigningKey, VerifyKey
from luxrelay.bus.records.body import EXPANSION_MAX, Columns
from luxrelay.bus.records.envelope import DELAY_MS_MAX, MessageEnvelope
from luxrelay.bus.records.fields import Row
from luxrelay.bus.records.leaves import SEED_BYTES
from luxrelay.bus.records.narrow_tree import NarrowTree, narrow_root
from luxrelay.bus.records.pack import EXCERPT_MARKERS, RECORDS_MAX, pack_head
from luxrelay.bus.records.wide_tree import WideTree, wide_root
from luxrelay.errors import BusArgumentError, KeyFormatError, ProofError

SIGNATURE_ATTRIBUTE: Final = "luxrelay.records"
"""The attribute of a pack's envelope that carries the second signature. It belongs to no record, so
no reader shows it."""

_SIGNED: Final = struct.Struct(">20sQQI")
_WHOLE_ONLY: Final = FLAG_KZG_COMMITMENT | FLAG_TFHE_SIDECAR
"""An excerpt would drop the proofs or the sidecar."""
_OVERHEAD_MAX: Final = {1: RECORDS_MAX * HASH_BYTES + 8 * 1024, 2: 256 * 1024}
"""The most bytes by which an excerpt exceeds its expanded pack, for each pack format."""


@dataclass(frozen=True, slots=True)
class Excerpt:
    """Some records of a pack. `of_pack` and `decode` return only one whose signature is valid."""

    count: int
    """The records of the whole pack."""
    delay_ms: int
    """The delay that applies to every record of the pack."""
    _version: int
    _signature: bytes
    _tree: WideTree | NarrowTree

    @classmethod
    def of_pack(cls, header: MsgHeader, blob: bytes) -> Excerpt | None:
        """Return all records of a verified blob; None unless it is a pack that is signed twice."""
        if header.flags & _WHOLE_ONLY or (head := pack_head(blob)) is None:
            return None
        value = head.envelope.attributes.get(SIGNATURE_ATTRIBUTE, "")
        delay_ms = head.envelope.delay_ms if head.version > 1 else 0
        # An excerpt would drop anything else that the envelope says.
        if head.envelope != _envelope(value, delay_ms) or (columns := head.columns(blob)) is None:
            return None
        try:
            data = b64decode(value, validate=True)
        except ValueError:
            return None
        seed, signature = data[:SEED_BYTES], data[SEED_BYTES:]
        tree = (
            WideTree.whole(seed, columns)
            if head.body is None
            else NarrowTree.whole(seed, columns, is_compressed=bool(head.body.frame_bytes))
        )
        whole = cls(head.records, delay_ms, head.version, signature, tree)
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
        if (marker := reader.take(len(EXCERPT_MARKERS[0]))) not in EXCERPT_MARKERS:
            raise reader.fail("this is not an excerpt of version 1 or 2")
        version = EXCERPT_MARKERS.index(marker) + 1
        is_old = version == 1
        if len(data) > header.blob_len * (1 if is_old else EXPANSION_MAX) + _OVERHEAD_MAX[version]:
            raise reader.fail("the excerpt is larger than its pack")
        count = reader.within(reader.u16("count"), "count", 1, RECORDS_MAX)
        delay_ms = 0 if is_old else reader.within(reader.u64("delay"), "delay", 0, DELAY_MS_MAX)
        signature = reader.take(len(header.signature), "signature")
        tree = (
            WideTree.read(reader, count)
            if is_old
            else NarrowTree.read(reader, count, max(1, header.blob_len))
        )
        excerpt = cls(count, delay_ms, version, signature, tree)
        if not excerpt._is_signed(header):
            raise ProofError("the sender has not signed these records", where="excerpt")
        return excerpt

    @property
    def rows(self) -> Mapping[int, Row]:
        """The records that it shows, by ascending index."""
        return self._tree.rows

    @property
    def omitted(self) -> list[int]:
        """The indexes of the other records, ascending."""
        shown = self.rows
        return [index for index in range(self.count) if index not in shown]

    def only(self, indexes: Collection[int]) -> Excerpt:
        """Return an excerpt of those of its records that have one of these indexes."""
        return replace(self, _tree=self._tree.only(indexes))

    def without(self, indexes: Iterable[int]) -> Excerpt:
        """Return an excerpt of its other records."""
        return self.only(self.rows.keys() - indexes)

    def encode(self) -> bytes:
        """Return its bytes. Two versions of zstd may give different ones for the same records."""
        shape = _shape(self._version, self.count, self.delay_ms)
        return EXCERPT_MARKERS[self._version - 1] + shape + self._signature + self._tree.encode()

    def _is_signed(self, header: MsgHeader) -> bool:
        try:
            key = VerifyKey.from_field(header.sender_pub_key)
        except KeyFormatError:
            return False
        fields = _SIGNED.pack(header.namespace_id, header.seq, header.timestamp, header.blob_len)
        fields += _shape(self._version, self.count, self.delay_ms)
        return key.verify(_signed_hash(self._version, fields, self._tree.root()), self._signature)


def is_rest_of_pack(header: MsgHeader, data: bytes) -> bool:
    """Return whether an excerpt is genuine, shows a record and omits one."""
    try:
        excerpt = Excerpt.decode(header, data)
    except ProofError:
        return False
    return 0 < len(excerpt.rows) < excerpt.count


def sign_pack(
    blob: bytes,
    key: SigningKey,
    *,
    namespace: bytes,
    seq: int,
    timestamp: int,
    seed: bytes,
    columns: Columns | None = None,
) -> bytes:
    """Return a pack's blob with a second signature for one header, in place of any that it has.

    Args:
        blob: What a `Packer` or this function has returned.
        key: The key that will sign the header.
        namespace: The header's, as are ``seq`` and ``timestamp``.
        seq: The header's.
        timestamp: The header's.
        seed: `SEED_BYTES` bytes that nobody can guess, and that no other pack has.
        columns: The records of the pack, which then need not be unpacked.

    Raises:
        BusArgumentError: it is no pack.
    """
    head = pack_head(blob)
    if head is not None and (columns is None or head.version == 1):  # that has converted the cells
        columns = head.columns(blob)
    if head is None or columns is None:
        raise BusArgumentError("this is not a pack", where="sign_pack")
    root = (wide_root if head.version == 1 else narrow_root)(seed, columns)
    delay_ms = head.envelope.delay_ms
    payload = blob[head.payload_at :]
    blob_len = len(_envelope_bytes(bytes(_value_bytes(key.scheme)))) + len(payload)
    fields = _SIGNED.pack(namespace, seq, timestamp, blob_len)
    fields += _shape(head.version, head.records, delay_ms)
    signature = key.sign(_signed_hash(head.version, fields, root))
    return _envelope_bytes(seed + signature, delay_ms) + payload


def signature_overhead(scheme: SignatureScheme) -> int:
    """Return the bytes that `sign_pack` adds to an unsigned pack."""
    signed = _envelope_bytes(bytes(_value_bytes(scheme)))
    return len(signed) - len(MessageEnvelope(pack=True).encode())


def _value_bytes(scheme: SignatureScheme) -> int:
    return SEED_BYTES + SCHEMES[scheme].signature_bytes


def _envelope(value: str, delay_ms: int) -> MessageEnvelope:
    return MessageEnvelope({SIGNATURE_ATTRIBUTE: value}, delay_ms=delay_ms, pack=True)


def _envelope_bytes(value: bytes, delay_ms: int = 0) -> bytes:
    return _envelope(b64encode(value).decode(), delay_ms).encode()


def _shape(version: int, count: int, delay_ms: int) -> bytes:
    return count.to_bytes(2) + (b"" if version == 1 else delay_ms.to_bytes(8))


def _signed_hash(version: int, fields: bytes, root: bytes) -> bytes:
    return sha3_256(b"luxrelay/records/%d" % version + fields + root).digest()
