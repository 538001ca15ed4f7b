"""Every way to read a table gives the same rows, and none lets Arrow's threads call Python."""

import threading
from datetime import date
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from deltalake import DeltaTable, TableFeatures, WriterProperties, write_deltalake
from deltalake.fs import DeltaStorageHandler

from luxrelay.archive.tables.root import S3Path
from luxrelay.archive.tables.scan import TableScan

ROWS = [
    {"date": date(2024, 1, 1 + n % 2), "seq": n, "id": bytes([n]), "new": n if n > 9 else None}
    for n in range(20)
]


class Watched:
    """A file of delta-rs that notes which threads use it."""

    def __init__(self, file: Any, threads: set[str]) -> None:
        """Wrap one."""
        self._file, self._threads = file, threads

    def __getattr__(self, name: str) -> Any:
        """Pass on."""
        self._threads.add(threading.current_thread().name)
        return getattr(self._file, name)


@pytest.mark.parametrize("way", ["local", "object store", "deletion vectors"])
def test_rows_are_read_by_threads_that_python_waits_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    """A thread of Arrow that holds a Python object when the interpreter exits aborts it."""
    rows, small = pa.Table.from_pylist(ROWS), WriterProperties(max_row_group_size=2)
    write_deltalake(tmp_path, rows[:10].drop("new"), partition_by=["date"], writer_properties=small)
    write_deltalake(tmp_path, rows[10:], mode="append", schema_mode="merge")
    table, threads = DeltaTable(tmp_path), set[str]()
    if way == "deletion vectors":
        table.alter.add_feature(
            TableFeatures.DeletionVectors, allow_protocol_versions_increase=True
        )
    scanned = table.scan

    def opened(self: Any, path: str) -> pa.PythonFile:
        return pa.PythonFile(Watched(self._handler.open_input_file(path), threads), "r")

    def watched(*names: Any) -> Any:
        for batch in scanned(*names):
            threads.add(threading.current_thread().name)
            yield batch

    monkeypatch.setattr(DeltaStorageHandler, "open_input_file", opened)
    monkeypatch.setattr(table, "scan", watched)
    scan = TableScan(table, S3Path("bucket") if way == "object store" else tmp_path)

    for columns, condition in (
        (["seq", "date", "id", "new"], None),
        (["date"], None),
        (["id", "new"], (pc.field("seq") > 6) & (pc.field("date") == date(2024, 1, 2))),
        (["seq"], pc.field("new") < 12),
        (["seq"], pc.field("id").isin([b"\x03", b"\x11"])),
        (["seq"], pc.field("seq") == 99),
    ):
        expected = (rows if condition is None else rows.filter(condition)).select(columns)
        whole = scan.rows(columns, condition)
        parts = pa.Table.from_batches(list(scan.batches(columns, condition)), whole.schema)
        order = columns[0]
        assert whole.sort_by(order) == parts.sort_by(order) == expected.sort_by(order)
    assert bool(threads) == (way != "local")
    assert not [name for name in threads if name.startswith("Dummy")]
