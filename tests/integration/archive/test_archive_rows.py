"""The rows that Spark makes of a batch: appended or merged, at once or after a crash."""

import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pyarrow as pa
import pytest
from archives import derived_differences

from luxrelay.archive import ArchiveSession
from luxrelay.archive.rows.finished_rows import AHEAD_MAX_MS
from luxrelay.archive.rows.schema import DERIVED, MESSAGES, SERVED, WRITTEN
from luxrelay.archive.tables import drain, scan
from luxrelay.archive.tables.account import open_gaps
from luxrelay.archive.tables.batches import BatchCounts, BatchTables
from luxrelay.archive.tables.commits import Run
from luxrelay.archive.tables.delta import all_rows, prepare_tables
from luxrelay.archive.tables.derived import refresh
from luxrelay.archive.tables.folder import ArchiveFolder, writing
from luxrelay.bus import (
    Code,
    MsgHeader,
    NamespaceId,
    SigningKey,
    TFHESidecarRef,
    sender_address,
    sha3_commitment,
)
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.decode import check_batch
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.rows.schema import MAX_I64, RAW

pytestmark = [pytest.mark.spark, pytest.mark.slow]
N, M, ERASED = b"n" * 20, b"m" * 20, b"e" * 20
KEY, GONE = SigningKey.generate(), SigningKey.generate()
NOW = int(time.time() * 1000)


def _row(slot: int, name: bytes = N, key: SigningKey = KEY, /, **changed: Any) -> dict[str, Any]:
    blob = changed.pop("says", b"hello")
    header = MsgHeader(
        namespace_id=NamespaceId(name),
        seq=slot,
        timestamp=NOW,
        blob_commitment=sha3_commitment(blob),
        blob_len=len(blob),
        policy_hash=b"p" * 32,
        **changed.pop("fields", {}),
    )
    served = {"relay": "a:1", "namespace": name, "seq": slot, "blob": blob, "finality": 3}
    times = {"received_at": NOW + 40, "expires_at": NOW}
    return served | times | {"header": key.sign_header(header).encode()} | changed


SIDECAR = {"flags": 1, "tfhe_sidecar": TFHESidecarRef(commitment=b"s" * 32, epoch=2**64 - 1)}
ROWS = [
    _row(1, relay="c:1", received_at=NOW + 50, expires_at=NOW + 70),
    _row(1, blob=None),
    _row(1, relay="b:1", received_at=NOW + 45, expires_at=NOW + 90),
    _row(2, fields=SIDECAR),
    _row(3, blob=None),
    _row(4, says=b"", blob=None),
    _row(5, received_at=MAX_I64),
    _row(6, blob=b"jello"),
    {"relay": "d:1", "namespace": N, "seq": 1},
    *(_row(slot, M, GONE) for slot in (2, 3, 3, 5)),
    _row(1, ERASED),
    _row(2, ERASED, namespace=N),
    _row(7, namespace=ERASED),
]


def _write(spark: ArchiveSession, tables: BatchTables, rows: Iterable[Any]) -> BatchCounts:
    raw = spark.spark.createDataFrame(pa.Table.from_pylist(list(rows), schema=RAW.arrow()))
    rules = ArchiveRules(erased=frozenset({sender_address(GONE.public_field)}))
    return replace(tables, rules=rules, barred=(ERASED,)).write(raw, 0)


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[ArchiveFolder]:
    """An archive with empty tables, in a folder that many programs would read otherwise."""
    with writing(tmp_path / "ar chive #1?ü") as made:
        prepare_tables(made)
        yield made


@pytest.mark.parametrize("again", [False, True], ids=["appended", "merged"])
def test_rows_go_to_their_tables_once(
    spark: ArchiveSession, folder: ArchiveFolder, monkeypatch: pytest.MonkeyPatch, *, again: bool
) -> None:
    """The batch runs again, before and after a drain that is cut off (21-52)."""
    tables = BatchTables(folder=folder, again=again)
    run = Run(spark.spark, folder, "ingest", NOW)
    _write(spark, tables, ROWS)
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):  # noqa: PT012
        patch.setattr(drain, "enter_batches", lambda *_: 1 / 0)
        drain.drain(run)
    repeated = [ROWS[3], ROWS[7]] if again else []  # two exports may overlap

    counts = _write(spark, tables, [*ROWS, *repeated])
    drain.drain(run)

    assert [gap.span for gap in open_gaps(folder)] == [(M, 4, 4), (N, 3, 3), (N, 6, 6)]
    assert not (folder.path / "_staged").exists()
    raw, messages, rejects, passed = (all_rows(folder, table) for table in WRITTEN)
    assert (counts.report.rows, counts.report.messages) == (8 + len(repeated), 5)
    assert (counts.unread, counts.erased) == ({"d:1": 1}, 4)
    assert counts.rejected_by_relay == {"a:1": 1 + again}
    assert sorted((row["seq"], row["relay"], row["code"]) for row in raw) == [
        (1, "a:1", 0), (1, "b:1", 0), (1, "c:1", 0), *((seq, "a:1", 0) for seq in (2, 3, 4, 5)),
        (6, "a:1", Code.BLOB_MISMATCH),
    ]  # fmt: skip
    assert {(row["finality"], row["blob_bytes"]) for row in raw if row["seq"] == 2} == {(3, 5)}
    assert [(row["namespace"], row["blob"]) for row in rejects] == [(N, b"jello")]
    assert sorted((row["first"], row["last"]) for row in passed) == [(2, 3), (5, 5)]
    copied, whole, bare, empty, late = sorted(messages, key=lambda row: row["seq"])
    names = ("relays", "copies", "blob", "latency_ms", "expires_at")
    assert [copied[name] for name in names] == [["a:1", "b:1", "c:1"], 3, b"hello", 40, NOW + 90]
    assert (bare["blob"], empty["blob"]) == (None, b"")
    assert late["received_at"] == late["ingested_at"] + AHEAD_MAX_MS
    (checked,) = check_batch(pa.RecordBatch.from_pylist([ROWS[3]], schema=RAW.arrow())).to_pylist()
    carried = checked.keys() & MESSAGES.names
    assert (len(carried), whole["sidecar_epoch"]) == (len(MESSAGES.names) - 4, 2**64 - 1)
    assert {x: whole[x] for x in carried} == {x: checked[x] for x in carried} | {"finality": 0}


def test_an_executor_that_does_not_see_the_folder_writes_nothing(
    spark: ArchiveSession, folder: ArchiveFolder
) -> None:
    """Its files would lie on its own disk, and relays would be told that they are archived."""
    unseen = replace(folder, marker=replace(folder.marker, checkpoint="of-the-driver"))

    with pytest.raises(ArchiveError, match="does not see the archive's folder"):
        _write(spark, BatchTables(folder=unseen), ROWS)

    assert not [*folder.path.rglob("part-*"), *folder.path.glob("_staged")]


def test_the_driver_and_spark_make_the_same_tables(spark, tmp_path, monkeypatch):
    """Few rows are committed to raw and summed up without Spark; two runs, with a late message."""
    rng = Random(1)
    rows = [
        _row(x, y, received_at=NOW + rng.randrange(99_999)) for x in range(1, 60) for y in (N, M)
    ]
    odd = [_row(9, says=b"rival"), _row(70, blob=b"jello", received_at=NOW + 600_000), ROWS[7]]

    def tables(name):
        with writing(tmp_path / name) as folder:
            prepare_tables(folder)
            for number, some in enumerate([rows[1:80] + odd, rows[:1] + rows[80:]]):
                raw = spark.spark.createDataFrame(pa.Table.from_pylist(some, schema=RAW.arrow()))
                BatchTables(folder=folder).write(raw, number)
                refresh(run := Run(spark.spark, folder, "ingest", NOW))
                run.end(0)
        assert derived_differences(folder.path) == []
        found = (row for table in (SERVED, *DERIVED) for row in all_rows(folder, table))
        return sorted(repr(row | {"ingested_at": 0}) for row in found)

    by_driver = tables("driver")
    monkeypatch.setattr(scan, "SMALL_FILES", -1)
    monkeypatch.setattr(drain, "DRIVER_BYTES", 0)

    assert tables("spark") == by_driver
