"""Raw rows into messages for ``rows=messages``: verified, decoded, and each once.

A sequence is read by one task of one micro-batch, so copies are removed inside the task, without a
shuffle or state in Spark.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.rows.decode import check_batch
from luxrelay.archive.rows.rules import ArchiveRules
from luxrelay.archive.source.options import SourceOptions
from luxrelay.bus._envelope import MARKER, MessageEnvelope, unwrap
from luxrelay.errors import ArchiveError

_LOG: Final = logging.getLogger("luxrelay.archive")
_TIME: Final = pa.timestamp("us", "UTC")
MESSAGE_ROWS: Final = pa.schema(
    [
        ("topic", pa.string()),
        ("sender", pa.string()),
        ("timestamp", _TIME),
        ("payload", pa.binary()),
        ("namespace", pa.binary()),
        ("seq", pa.int64()),
        ("parent", pa.binary()),
        ("content_id", pa.binary()),
        ("received_at", _TIME),
    ]
)
"""The columns; `messages` yields no topic, and the times as Unix milliseconds, like raw rows."""
ENVELOPE_COLUMNS: Final = pa.schema(
    [
        ("attributes", pa.map_(pa.string(), pa.string())),
        ("id", pa.string()),
        ("delay_s", pa.float64()),
    ]
)
"""Null where a message has none."""
_DECODED: Final = [name for name in MESSAGE_ROWS.names if name != "topic"]
SEQUENCES_AT_ONCE: Final = 100_000
"""Sequences to give to one call of `messages`, which remembers an id for each."""
_RENAMED: Final = {"payload": "blob", "namespace": "namespace_id", "parent": "parent_id"}


def messages(options: SourceOptions, raw: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Yield the messages among raw rows: of each the first valid copy that has its payload.

    Raises:
        ArchiveError: ``archive.data_loss``: every copy of a sequence is invalid.

    """
    rules = ArchiveRules(network=options.bound_network or None)
    seen: set[bytes] = set()
    valid: set[tuple[bytes, int]] = set()
    invalid: dict[tuple[bytes, int], str] = {}
    bare: list[pa.RecordBatch] = []  # headers alone; another relay may have the payload
    has_warned = False
    for batch in raw:
        checked = check_batch(batch, rules)
        names = ("namespace_id", "served_seq", "code", "reason")
        for name, seq, code, reason in zip(*(checked[x].to_pylist() for x in names), strict=True):
            if code == 0:
                valid.add((name, seq))
            elif code > 0:
                invalid[name, seq] = reason
        good = _decoded(checked.filter(pc.equal(checked["code"], 0)))
        good = _opened(good, with_columns=options.include_attributes)
        if options.rows == "messages" and not has_warned and pc.any(good["pack"]).as_py():
            has_warned = True
            _LOG.warning("source luxrelay: a pack of records is one row: give rows=records")
        whole = good["payload"].is_valid()
        bare.append(good.filter(pc.invert(whole)))
        yield from _new(good.filter(whole), seen)
    for rows in bare:
        yield from _new(rows, seen)
    if lost := sorted(invalid.keys() - valid):
        error = ArchiveError(
            f"{len(lost)} sequences have no valid message; the first is {lost[0][1]}: "
            f"{invalid[lost[0]]}",
            where=f"namespace {lost[0][0].hex()}",
            hint="give boundNetwork if signatures are bound, or skip them: failOnDataLoss=false",
            code="archive.data_loss",
        )
        if options.fail_on_data_loss:
            raise error
        _LOG.warning("source luxrelay: %s", error.what)


def _decoded(good: pa.RecordBatch) -> pa.RecordBatch:
    made = {
        "sender": [address and address.hex() for address in good["sender_address"].to_pylist()],
    }
    if pc.any(pc.greater(pc.binary_length(good["blob"]), good["blob_len"])).as_py():  # KZG proofs
        pairs = zip(good["blob"].to_pylist(), good["blob_len"].to_pylist(), strict=True)
        made["payload"] = [blob and blob[:size] for blob, size in pairs]
    arrays = [
        pa.array(made[name], MESSAGE_ROWS.field(name).type)
        if name in made
        else good[_RENAMED.get(name, name)]
        for name in _DECODED
    ]
    return pa.record_batch(arrays, names=_DECODED)


def _opened(rows: pa.RecordBatch, *, with_columns: bool) -> pa.RecordBatch:
    """Take the envelopes off the payloads; Python sees only the rows that begin like one."""
    payloads = rows["payload"]
    marked = pc.fill_null(pc.starts_with(payloads, MARKER), fill_value=False)
    opened = [unwrap(blob) for blob in payloads.filter(marked).to_pylist()]
    if opened:
        bodies = pa.array([body for _, body in opened], payloads.type)
        place = rows.schema.get_field_index("payload")
        rows = rows.set_column(place, "payload", pc.replace_with_mask(payloads, marked, bodies))
    envelopes = [envelope or MessageEnvelope() for envelope, _ in opened]
    flags = pa.array([each.pack for each in envelopes], pa.bool_())
    rows = rows.append_column("pack", pc.replace_with_mask(marked, marked, flags))
    if not with_columns:
        return rows
    values = {
        "attributes": [list(each.attributes.items()) or None for each in envelopes],
        "id": [each.id for each in envelopes],
        "delay_s": [each.delay_ms / 1000 or None for each in envelopes],
    }
    places = pc.replace_with_mask(
        pa.nulls(len(marked), pa.int64()), marked, pa.array(range(len(opened)), pa.int64())
    )
    for column in ENVELOPE_COLUMNS:
        rows = rows.append_column(column, pa.array(values[column.name], column.type).take(places))
    return rows


def _new(rows: pa.RecordBatch, seen: set[bytes]) -> Iterator[pa.RecordBatch]:
    """Yield the rows whose message is not in ``seen``, if any, and add them to it."""
    places = []
    for place, content_id in enumerate(rows["content_id"].to_pylist()):
        if content_id not in seen:
            seen.add(content_id)
            places.append(place)
    if places:
        yield rows.take(places)
