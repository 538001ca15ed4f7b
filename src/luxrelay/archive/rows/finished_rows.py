"""Shapes checked rows for the tables ``raw``, ``messages`` and ``rejects``. Pure.

These functions are the one definition of a row. They run on executors, in the pass that checks the
rows, so that Spark is handed nothing but messages (`staging`).

Source: 21-52; decisions J8, J11, P42.

Does no I/O.
"""

from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.rows.schema import MESSAGES, REJECTS, SERVED
from luxrelay.bus import constants as c
from luxrelay.bus.finality import FinalityState
from luxrelay.spark.rows.decode import only
from luxrelay.spark.rows.remainders import with_expanded
from luxrelay.spark.rows.schema import MS_PER_DAY, SKIPPED, Table
from luxrelay.spark.source.offsets import Span

AHEAD_MAX_MS: Final = 366 * MS_PER_DAY
"""A relay's time of receipt is kept only up to this far ahead of the archive's clock."""
NAMED: Final = f"substring(header, {c.OFFSET_NAMESPACE + 1}, {c.NAMESPACE_BYTES})"
"""The namespace in the bytes of a header, in SQL."""


def admitted(checked: pa.RecordBatch, barred: Sequence[bytes], now_ms: int) -> pa.RecordBatch:
    """Return the rows that may be kept, with the time of their batch.

    Args:
        checked: Rows of ``schema.CHECKED``.
        barred: Erased namespaces; a row that was asked for under one, or names one, is left out.
        now_ms: When the batch is written.

    """
    if barred:
        erased, end = pa.array(barred, pa.binary()), c.OFFSET_NAMESPACE + c.NAMESPACE_BYTES
        named = pc.binary_slice(checked["header"], c.OFFSET_NAMESPACE, end)
        gone = pc.or_(pc.is_in(checked["namespace_id"], erased), pc.is_in(named, erased))
        checked = only(checked, pc.invert(gone))
    # A time at the end of its type would have no day, and keep a message for ever.
    bounded = pc.min_element_wise(checked["received_at"], now_ms + AHEAD_MAX_MS, skip_nulls=False)
    checked = checked.set_column(checked.schema.names.index("received_at"), "received_at", bounded)
    return checked.append_column("ingested_at", pa.repeat(now_ms, len(checked)))


def messages_of(good: pa.RecordBatch) -> pa.RecordBatch:
    """Return a row of ``messages`` for each content id among valid rows."""
    ids = good["content_id"].dictionary_encode()
    count = len(ids.dictionary)
    if count < len(good):
        good, made = _joined(good, ids.indices.to_numpy())
    else:
        relays = pa.ListArray.from_arrays(np.arange(count + 1, dtype=np.int32), good["relay"])
        made = {"relays": relays, "received_at": good["received_at"]}
    made |= {
        "finality": pa.repeat(int(FinalityState.PENDING), count),  # relays' claims stand in raw
        "latency_ms": pc.subtract(made["received_at"], good["timestamp"]),
        "copies": pc.list_value_length(made["relays"]),
        "remainder": with_expanded(good),
    }
    return _shaped(good, MESSAGES, made)


def _joined(good: pa.RecordBatch, ids: np.ndarray) -> tuple[pa.RecordBatch, dict[str, pa.Array]]:
    """Return the copy to keep of each message, and the columns that all its copies make up.

    Copies may differ in unsigned bytes, and a relay may hold the header alone. So a copy with its
    payload is preferred, then the excerpt with the most records, then a copy with its sidecar,
    then the earliest. `copies` does the same in Spark. ``ids`` numbers the messages from 0.
    """
    order = {"id": ids, "bare": good["blob"].is_null()}
    order["omitted"] = pc.list_value_length(good["omitted"])  # nulls come last
    order["no_sidecar"] = good["sidecar"].is_null()
    order |= {name: good[name] for name in ("received_at", "digest")}
    ranked = pc.sort_indices(pa.table(order), [(name, "ascending") for name in order]).to_numpy()
    best = ranked[np.flatnonzero(np.diff(ids[ranked], prepend=-1))]
    copies = pa.table({"id": ids} | {x: good[x] for x in ("relay", "received_at", "expires_at")})
    ends = [("received_at", "min"), ("expires_at", "max")]
    times = copies.group_by("id", use_threads=False).aggregate(ends).sort_by("id")
    served = copies.group_by(["id", "relay"], use_threads=False).aggregate([])
    served = served.sort_by([("id", "ascending"), ("relay", "ascending")])
    starts = np.searchsorted(served["id"].to_numpy(), np.arange(len(best) + 1)).astype(np.int32)
    made = {name: times[f"{name}_{how}"].combine_chunks() for name, how in ends}
    made["relays"] = pa.ListArray.from_arrays(starts, served["relay"].combine_chunks())
    return good.take(best), made


def served_of(checked: pa.RecordBatch) -> pa.RecordBatch:
    """Return the rows of ``raw``."""
    made = {
        "date": pc.divide(checked["ingested_at"], MS_PER_DAY).cast(pa.int32()),
        "namespace": checked["namespace_id"],
        "seq": checked["served_seq"],
        "blob_bytes": pc.binary_length(checked["blob"]),
    }
    if SKIPPED not in checked.schema.names:
        made[SKIPPED] = pa.repeat(pa.scalar(value=False), len(checked))
    return _shaped(checked, SERVED, made).filter(pc.greater_equal(checked["code"], 0))


def rejects_of(checked: pa.RecordBatch) -> pa.RecordBatch:
    """Return the rows of ``rejects``."""
    rows = _shaped(checked, REJECTS, {"namespace": checked["namespace_id"]})
    return rows.filter(pc.greater(checked["code"], 0))


def runs_of(names: pa.Array, seqs: pa.Array, chosen: pa.Array | None = None) -> list[Span]:
    """Return the runs of consecutive sequences in some rows; one with a null stands for none."""
    rows = pa.record_batch([names, seqs], ["name", "seq"])
    rows = (rows if chosen is None else rows.filter(chosen)).drop_null()
    if not rows.num_rows:
        return []
    ordered = rows.sort_by([("name", "ascending"), ("seq", "ascending")])
    lanes, numbers = ordered["name"].dictionary_encode(), ordered["seq"].to_numpy()
    places, known = lanes.indices.to_numpy(), lanes.dictionary.to_pylist()
    starts = np.flatnonzero((np.diff(places) != 0) | (np.diff(numbers) > 1)) + 1
    return [
        Span(known[places[first]], int(numbers[first]), int(numbers[end - 1]))
        for first, end in zip([0, *starts], [*starts, len(numbers)], strict=True)
    ]


def times_of(good: pa.RecordBatch) -> list[tuple[bytes, int, int, int]]:
    """Return each namespace with its lowest sequence, the timestamp there, and the newest one."""
    rows = pa.table(good.select(["namespace_id", "seq", "timestamp"]))
    ordered = rows.sort_by([("seq", "ascending"), ("timestamp", "ascending")])
    sums = [("seq", "first"), ("timestamp", "first"), ("timestamp", "max")]
    found = ordered.group_by("namespace_id", use_threads=False).aggregate(sums)
    names = "namespace_id", *(f"{column}_{how}" for column, how in sums)
    return list(zip(*(found[name].to_pylist() for name in names), strict=True))


def _shaped(rows: pa.RecordBatch, table: Table, made: Mapping[str, pa.Array]) -> pa.RecordBatch:
    schema = table.arrow()
    arrays = [(made[x.name] if x.name in made else rows[x.name]).cast(x.type) for x in schema]
    return pa.RecordBatch.from_arrays(arrays, schema=schema)
