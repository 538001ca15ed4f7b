"""The records of checked rows: how many there are, and what erasure leaves of a pack. Pure.

A pack that loses a record keeps its row, header and content id, so the roots of its day stay.
``blob`` becomes null, and ``excerpt`` proves the other records. ``remainder`` has them for SQL.
"""

from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.bus.erasure.orders import Erasures
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.records.envelope import MARKER, PACK_FLAG
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.pack import record_count
from luxrelay.spark.rows.remainders import remainder_of

_PACK_STARTS: Final = [MARKER + bytes([x]) for x in range(256) if x & PACK_FLAG]
"""This is no Arrow array: making the first one imports pandas, which no planner needs."""


class CutPack(NamedTuple):
    """The columns of a pack that has lost records."""

    records: int
    excerpt: bytes | None
    """None if no record is left."""
    remainder: bytes | None
    omitted: list[int] | None
    as_ordered: bool
    """Orders name all that is missing. Otherwise it is a relay's word, and a gap."""


def cut_pack(
    erasures: Erasures, header: MsgHeader, parent: bytes, blob: bytes | None, excerpt: bytes | None
) -> CutPack | None:
    """Return what erasures leave of a verified blob or an excerpt; None for the whole blob.

    Raises:
        ProofError: the header's sender has not signed the excerpt.

    """
    rest = erasures.rest_of(header, parent, blob, excerpt or b"")
    if rest == b"":
        is_ordered = bool(blob) or not erasures.unordered(header, excerpt or b"")
        return CutPack(0, None, None, None, is_ordered)
    if rest is None and (blob or not excerpt):
        return None
    kept = Excerpt.decode(header, rest or excerpt or b"")
    rows, omitted = kept.rows, kept.omitted
    remainder = remainder_of(rows, kept.count, kept.delay_ms)
    is_ordered = erasures.named_in(header, parent, blob, excerpt or b"").issuperset(omitted)
    return CutPack(len(rows), kept.encode(), remainder, omitted, is_ordered)


def record_counts(blobs: pa.Array, lengths: pa.Array) -> np.ndarray:
    """Return the records of each blob, given its length without KZG proofs; 0 for a null."""
    found: np.ndarray = blobs.is_valid().to_numpy(zero_copy_only=False).astype(np.int32)
    flagged = pc.is_in(pc.binary_slice(blobs, 0, len(MARKER) + 1), pa.array(_PACK_STARTS))
    for row in pc.indices_nonzero(flagged).to_pylist():
        found[row] = record_count(blobs[row].as_py()[: lengths[row].as_py()])
    return found
