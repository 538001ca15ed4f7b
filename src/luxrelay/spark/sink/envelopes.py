"""Makes a message's envelope of a row's attributes, id, delay and key."""

import math
from collections.abc import Iterable, Sequence
from itertools import repeat
from typing import Any, NamedTuple

import pyarrow as pa

from luxrelay.bus.records.envelope import DELAY_MS_MAX, MessageEnvelope, take_key
from luxrelay.errors import BusArgumentError

EnvelopeCells = tuple[
    Sequence[tuple[bytes, bytes | None]] | None, bytes | None, Any, bytes | None, bool | None
]
"""Attributes, id, delay, key and the mark of a deletion, as Spark gives them."""


class EnvelopeColumns(NamedTuple):
    """The places of the columns, as far as the rows have them."""

    attributes: int | None = None
    id: int | None = None
    delay: int | None = None
    key: int | None = None
    deleted: int | None = None

    def cells(self, rows: pa.RecordBatch) -> Iterable[EnvelopeCells | None]:
        """Return the cells of a batch; None without such columns."""
        if self == EnvelopeColumns():
            return repeat(None)
        # As bytes: Spark's strings need not be UTF-8.
        text = pa.large_binary()
        types = pa.map_(text, text), text, pa.float64(), text, pa.bool_()
        columns = (
            repeat(None) if at is None else rows.column(at).cast(kind, safe=False).to_pylist()
            for at, kind in zip(self, types, strict=True)
        )
        return zip(*columns, strict=False)


def envelope_of(cells: EnvelopeCells) -> MessageEnvelope | None:
    """Return the envelope of a row, None if it needs none; a null value is no attribute.

    Raises:
        BusArgumentError: a text is not UTF-8, or the delay is out of range.

    """
    pairs, job_id, delay_s, own_key, is_deletion = cells
    if not 0 <= (delay_ms := 1000 * float(delay_s or 0)) <= DELAY_MS_MAX:
        raise BusArgumentError("a delay is between 0 and 10 years", where="delay")
    attributes = {_text(name): _text(value) for name, value in pairs or () if value is not None}
    if not (attributes or delay_ms or is_deletion) and job_id is None and own_key is None:
        return None
    name = None if job_id is None else _text(job_id)
    key, deleted = take_key(attributes)  # as the source shows them without `includeKey`
    if own_key is not None or is_deletion:
        key = None if own_key is None else _text(own_key)
        deleted = bool(is_deletion)
    whole_ms = math.ceil(round(delay_ms, 3))
    return MessageEnvelope(attributes, name, whole_ms, key=key, deleted=deleted)


def _text(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        raise BusArgumentError("the text is not UTF-8", where="attributes, id or key") from None
