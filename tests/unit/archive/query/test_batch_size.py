"""Queries decode a bounded number of payload bytes at a time, whatever the payloads' sizes."""

import pyarrow.compute as pc
import pytest
from archives import archive_of
from deltalake import DeltaTable, TableFeatures

from luxrelay.archive.query.reader import ArchiveReader
from luxrelay.archive.rows.schema import MESSAGES
from luxrelay.archive.tables.delta import table_batches
from luxrelay.archive.tables.folder import open_folder
from luxrelay.archive.tables.scan import BATCH_BYTES, ENGINE_ROWS
from luxrelay.spark.rows.schema import MS_PER_DAY

pytestmark = pytest.mark.slow
MIB, FIRST_MS = 2**20, 1_704_067_200_000


@pytest.fixture
def archive(forge, tmp_path):
    """Return a function that writes payloads of these sizes, a list for each day."""

    def write(*days):
        sizes = [(day, size) for day, own in enumerate(days) for size in own]
        messages = [
            forge(seq=seq, blob=b"x" * size, timestamp=FIRST_MS + day * MS_PER_DAY)
            for seq, (day, size) in enumerate(sizes, 1)
        ]
        return archive_of(tmp_path / "archive", messages, roots=False)

    return write


def bytes_of(chunks):
    return [pc.sum(pc.binary_length(each.cast("binary"))).as_py() or 0 for each in chunks]


@pytest.mark.parametrize("statement", ["SELECT payload FROM records", "SELECT text FROM chat"])
def test_a_view_takes_large_payloads_a_few_at_a_time(archive, statement):
    """They follow many small ones, and the second day has larger ones than the first."""
    days = [10] * 300 + [MIB // 8] * 140, [MIB] * 20

    sizes = bytes_of(ArchiveReader(archive(*days)).sql(statement).column(0).chunks)

    assert sum(sizes) == sum(map(sum, days))
    assert max(sizes) <= BATCH_BYTES


def test_a_lone_large_payload_neither_shrinks_batches_nor_opens_other_days(archive):
    out = archive([10] * 600 + [2 * MIB], [10])
    for file in out.glob("messages/date=2024-01-02/*.parquet"):
        file.unlink()

    found = ArchiveReader(out).sql("SELECT payload FROM records WHERE date = DATE '2024-01-01'")

    assert (found.num_rows, max(map(len, found.column(0).chunks))) == (601, ENGINE_ROWS)


def test_a_scan_of_payloads_does_not_decode_a_row_group_whole(archive):
    out = archive([10] * 300 + [MIB] * 20)

    batches = table_batches(open_folder(out), MESSAGES, ["blob"], None)

    sizes = bytes_of(each.column(0) for each in batches)
    assert sum(sizes) == 3000 + 20 * MIB
    assert max(sizes) <= BATCH_BYTES


def test_a_table_with_deletion_vectors_is_read_in_small_batches(archive):
    out = archive([10] * 300)
    DeltaTable(out / "messages").alter.add_feature(
        TableFeatures.DeletionVectors, allow_protocol_versions_increase=True
    )

    batches = table_batches(open_folder(out), MESSAGES, ["timestamp", "date", "blob"], None)

    # The engine's threads hand over their batches in any order.
    assert sorted(map(len, batches)) == [300 - ENGINE_ROWS, ENGINE_ROWS]
