"""Spark's reader, which works on columns, finds the records that Python's does in any pack."""

from random import Random

import pyarrow as pa
from altered_packs import altered_pack, in_python

from luxrelay.spark.rows.records import opened, records

NAMES = "payload", "attributes", "id", "key", "deleted"


def test_altered_packs_have_the_same_records():
    rng = Random(1)
    blobs = [altered_pack(rng) for _ in range(2000)]
    omitted = pa.nulls(len(blobs), pa.list_(pa.int32()))
    rows = pa.record_batch({"payload": blobs, "omitted": omitted})

    found = [
        [row["payload"].hex(), dict(row["attributes"] or ()), row["id"], row["key"], row["deleted"]]
        for batch in records(opened(rows), NAMES)
        for row in batch.to_pylist()
    ]

    assert found == [record for blob in blobs for record in in_python(blob)]
