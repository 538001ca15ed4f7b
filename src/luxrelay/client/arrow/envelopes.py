"""Makes a record's envelope of one row's attributes, id, delay and record key. No I/O."""

import math
from collections.abc import Sequence
from typing import Any

from luxrelay.bus.records.envelope import DELAY_MS_MAX, MessageEnvelope, take_key
from luxrelay.errors import BusArgumentError

EnvelopeCells = tuple[
    Sequence[tuple[bytes, bytes | None]] | None, bytes | None, Any, bytes | None, bool | None
]
"""A row's attributes, id, delay, record key and mark of a deletion, with texts as bytes."""


def envelope_of(cells: EnvelopeCells) -> MessageEnvelope | None:
    """Return the envelope of a row, None if it needs none; a null value is no attribute.

    Raises:
        BusArgumentError: a text is not UTF-8, a name comes twice, or the delay is out of range.

    """
    pairs, job_id, delay_s, own_key, is_deletion = cells
    if not 0 <= (delay_ms := 1000 * float(delay_s or 0)) <= DELAY_MS_MAX:
        raise BusArgumentError("a delay is between 0 and 10 years", where="delay")
    present = [(_text(name), _text(value)) for name, value in pairs or () if value is not None]
    attributes = dict(present)
    if len(attributes) < len(present):
        raise BusArgumentError("two attributes have the same name", where="attributes")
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
        raise BusArgumentError(
            "the text is not UTF-8", where="attributes, id or record key"
        ) from None
