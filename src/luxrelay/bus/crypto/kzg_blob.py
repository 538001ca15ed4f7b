"""The blob of a message with a KZG commitment: its payload, followed by commitments and proofs.

Every transport, the store and the archive treat these bytes as they treat any blob, so the proofs
cannot be separated from the payload, and no receiver has to commit again. The header's blobLen
counts the payload alone.

Source: LP-6411 §2.4; decision H2; vectors/kzg/FORMAT.md.
"""

import hashlib
from collections import OrderedDict
from typing import Final, Protocol

from luxrelay.bus import constants as c
from luxrelay.bus.crypto import kzg

_PAIR_BYTES: Final = 2 * kzg.POINT_BYTES
_VERIFIED_MAX: Final = 1024
_verified: OrderedDict[bytes, None] = OrderedDict()
"""Hashes of the latest valid blobs: one is checked when it is fetched and when it is stored."""


class _Header(Protocol):
    @property
    def flags(self) -> int: ...
    @property
    def blob_len(self) -> int: ...


def has_proofs(header: _Header) -> bool:
    """Return whether proofs follow the payload of a header."""
    return header.flags & c.FLAG_KZG_COMMITMENT != 0 and header.blob_len > 0


def wire_len(header: _Header) -> int:
    """Return the length of a header's blob as it is sent and stored."""
    size = header.blob_len
    if header.flags & c.FLAG_KZG_COMMITMENT and size:
        return size + 1 + _PAIR_BYTES * kzg.polynomial_count(size)
    return size


def unverifiable(header: _Header) -> bool:
    """Return whether this installation lacks the extra that checks a header's payload."""
    return has_proofs(header) and not kzg.kzg_available()


def attach_proofs(payload: bytes) -> bytes:
    """Return the blob for a payload; an empty one has no proofs. Raises as `kzg_commit` does."""
    return payload and payload + kzg.kzg_commit(payload).encode()


def claimed(blob: bytes) -> tuple[bytes, int] | None:
    """Return the blobCommitment and blobLen that a blob claims; None if it is malformed."""
    if (parts := _split(blob)) is None:
        return None
    size, container = parts
    return kzg.field_of(container.commitments, 0 if blob[size - 1] else size), size


def claims(commitment: bytes, blob: bytes) -> bool:
    """Return whether a blob ends in the KZG commitments of this field; no proof is checked."""
    return (found := claimed(blob)) is not None and found[0] == commitment


def proves(commitment: bytes, blob: bytes) -> bool:
    """Return whether a blob is the one of a blobCommitment. Raises as `verify_kzg` does."""
    if (parts := _split(blob)) is None or not claims(commitment, blob):
        return False
    (size, container), digest = parts, hashlib.sha256(blob).digest()
    if digest in _verified:
        return True
    if not kzg.verify_kzg(commitment, blob[:size], container):
        return False
    _verified[digest] = None  # each step is atomic, so threads need no lock
    if len(_verified) > _VERIFIED_MAX:
        _verified.popitem(last=False)
    return True


def _split(blob: bytes) -> tuple[int, kzg.KzgCommitment] | None:
    """Return the payload's length, which follows from the blob's, and what comes after it."""
    count = -(-(len(blob) - 1) // (kzg.POLYNOMIAL_PAYLOAD_BYTES + _PAIR_BYTES))
    size = len(blob) - 1 - _PAIR_BYTES * count
    if not (0 < size <= c.MAX_BLOB_BYTES and kzg.polynomial_count(size) == count == blob[size]):
        return None
    return size, kzg.KzgCommitment.decode(blob[size:])
