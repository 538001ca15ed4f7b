"""Decrypts the payloads and cells of records, as Arrow columns. No I/O.

A record that does not open keeps its row, with a null payload and without attributes.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Final, NamedTuple, Protocol

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.bus.encryption.records import (
    ENCRYPTED_MARKER,
    Decrypted,
    RecordDecryptor,
    is_encrypted,
    row_of,
)
from luxrelay.bus.records.envelope import MARKER, unwrap
from luxrelay.bus.records.fields import decode_fields
from luxrelay.spark.rows.decode import key_address

DECRYPTED_COLUMNS: Final = frozenset({"payload", "attributes"})
"""A read without these columns needs no key."""
_REQUEST: Final = b"REQ1 "


class Origin(NamedTuple):
    """The columns of a verified message that decide how its records are opened."""

    namespace: bytes
    parent: bytes | None
    seq: int
    timestamp: int
    sender_pub_key: bytes
    policy_hash: bytes


class Decryption(Protocol):
    """Knows which topics are encrypted, and has a reader's keys."""

    @property
    def has_topics(self) -> bool:
        """Whether a topic is known to be encrypted, so that even clear text needs a look."""
        ...

    def decrypt(
        self, origin: Origin, payloads: Sequence[bytes], cells: Sequence[bytes]
    ) -> Decrypted | None:
        """Return the records of one message in clear text; None if its topic is not encrypted."""
        ...


class ClearColumns(NamedTuple):
    """Records after their decryption."""

    payloads: pa.Array
    cells: pa.Array
    reasons: pa.Array
    """Why a record does not open, or null."""


def decrypted(
    decryption: Decryption,
    messages: pa.RecordBatch,
    rows: np.ndarray,
    payloads: pa.Array,
    cells: pa.Array,
) -> ClearColumns:
    """Return records in clear text; ``rows`` has the place of each one's message, ascending."""
    if not len(rows) or not (decryption.has_topics or _has_marker(payloads)):
        return ClearColumns(payloads, cells, pa.nulls(len(rows), pa.string()))
    starts = np.flatnonzero(np.diff(rows, prepend=-1))
    named = messages.select(Origin._fields).take(rows[starts]).to_pydict()
    origins = map(Origin, *named.values(), strict=True)
    texts, fields = payloads.to_pylist(), cells.to_pylist()
    reasons: list[str | None] = [None] * len(texts)
    for origin, (first, end) in zip(origins, pairwise([*starts.tolist(), len(texts)]), strict=True):
        if texts[first] is None:  # no relay has the payload
            continue
        if (clear := decryption.decrypt(origin, texts[first:end], fields[first:end])) is None:
            continue
        texts[first:end] = clear.payloads
        fields[first:end] = clear.cells or fields[first:end]
        for index, error in clear.failures.items():
            texts[first + index] = None
            reasons[first + index] = f"{error.reason}: {error.what}"
    return ClearColumns(
        pa.array(texts, pa.binary()), pa.array(fields, pa.binary()), pa.array(reasons, pa.string())
    )


def decrypt_message(
    decryptor: RecordDecryptor, origin: Origin, payloads: Sequence[bytes], cells: Sequence[bytes]
) -> Decrypted:
    """Decrypt the records of one message, any of whose cells may be a whole envelope."""
    sender = key_address(origin.sender_pub_key) or b""
    if not max(cells).startswith(MARKER):  # no cell begins with a higher byte
        return decryptor.decrypt(sender, (payloads, cells))
    bare = [row_of(cell)[0][1] if cell.startswith(MARKER) else cell for cell in cells]
    clear = decryptor.decrypt(sender, (payloads, bare))
    return clear._replace(cells=[*map(_as_given, cells, bare, clear.cells or bare, strict=True)])


def _as_given(given: bytes, bare: bytes, clear: bytes) -> bytes:
    """Return a decrypted cell in the form in which it came, since an envelope also has a delay."""
    if clear == bare:
        return given
    if (envelope := unwrap(given)[0]) is None:
        return clear
    return replace(envelope, attributes=decode_fields(clear).attributes).encode()


def _has_marker(payloads: pa.Array) -> bool:
    if pc.any(pc.starts_with(payloads, ENCRYPTED_MARKER)).as_py():
        return True
    requests = payloads.filter(pc.starts_with(payloads, _REQUEST))
    return any(map(is_encrypted, requests.to_pylist()))
