"""A task's rows are sorted by a column, in bounded memory."""

from random import Random

import pyarrow as pa
import pytest

from luxrelay.spark.sink import ordering
from luxrelay.spark.sink.ordering import sorted_by


@pytest.mark.parametrize("kind", [pa.binary(), pa.string(), pa.int64(), pa.timestamp("us", "UTC")])
@pytest.mark.parametrize("memory_bytes", [1000, ordering.MEMORY_BYTES_MAX])
def test_equal_rows_keep_their_order_and_null_ones_their_place(monkeypatch, kind, memory_bytes):
    monkeypatch.setattr(ordering, "MEMORY_BYTES_MAX", memory_bytes)
    monkeypatch.setattr(ordering, "BATCH_BYTES", 5000)
    rng = Random(1)
    values = [rng.choice([None, *range(10, 20)]) for _ in range(500)]
    column = pa.array(values).cast(pa.string() if kind == pa.binary() else kind).cast(kind)
    maps = pa.array([{"n": str(n)} for n in range(500)], pa.map_(pa.string(), pa.string()))
    rows = pa.record_batch({"number": range(500), "order": column, "attributes": maps})

    found = pa.concat_batches([*sorted_by([rows[:1], rows[:0], rows[1:300], rows[300:]], 1)])

    ranked = iter(sorted((n for n in range(500) if values[n]), key=values.__getitem__))
    assert found == rows.take([next(ranked) if values[n] else n for n in range(500)])


def test_a_task_without_rows_has_no_batch():
    assert not [*sorted_by([], 0)]
    assert not [*sorted_by([pa.record_batch({"order": pa.array([], pa.binary())})], 0)]


def test_a_large_task_is_not_held_in_memory_although_its_large_rows_come_together(monkeypatch):
    limit = 100_000
    monkeypatch.setattr(ordering, "MEMORY_BYTES_MAX", limit)
    monkeypatch.setattr(ordering, "BATCH_BYTES", limit)
    sizes = [50_000, *[1] * 19]
    rows = (pa.record_batch({"order": sizes, "payload": [*map(bytes, sizes)]}) for _ in range(100))
    before = pa.total_allocated_bytes()

    held = [pa.total_allocated_bytes() - before for _ in sorted_by(rows, 0)]

    assert len(held) >= 50
    assert max(held) < 5 * limit
