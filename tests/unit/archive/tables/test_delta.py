"""Tables made and brought up to date without Spark."""

import shutil
from dataclasses import replace
from pathlib import Path

import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake

from luxrelay.archive.rows.schema import GAPS, MESSAGES, TABLES
from luxrelay.archive.tables import delta as tables
from luxrelay.archive.tables.commits import table_name
from luxrelay.archive.tables.delta import open_table, prepare_tables, version_of
from luxrelay.archive.tables.folder import ArchiveFolder, Marker
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.schema import Column, ColumnKind


@pytest.fixture
def folder(tmp_path: Path) -> ArchiveFolder:
    """A folder with every table, all empty."""
    folder = ArchiveFolder(tmp_path, Marker())
    assert prepare_tables(folder) == {table.name: 0 for table in TABLES}
    return folder


def test_tables_say_what_they_hold(folder: ArchiveFolder) -> None:
    """Names, types, partitions, meanings and what is never null are in the table itself."""
    for table in TABLES:
        there = open_table(folder, table)
        fields = {field.name: field for field in there.schema().fields}
        assert tuple(fields) == table.names
        assert there.metadata().partition_columns == list(table.partition_by)
        for column in table.columns:
            assert fields[column.name].metadata["comment"] == column.meaning
            assert fields[column.name].nullable is not column.required


def test_preparing_again_does_nothing(folder: ArchiveFolder) -> None:
    """What is up to date gets no new version."""
    prepare_tables(folder)
    assert {version_of(folder, table) for table in TABLES} == {0}


def test_a_new_column_is_added_to_an_old_table(
    folder: ArchiveFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rows of an older version keep and read null; new rows fill it."""
    write_deltalake(str(folder.table(GAPS)), _gap({}), mode="append")
    newer = replace(GAPS, columns=(*GAPS.columns, Column("cause", ColumnKind.STRING, "why")))
    monkeypatch.setattr(tables, "TABLES", (newer,))

    assert prepare_tables(folder) == {"gaps": 2}
    write_deltalake(str(folder.table(GAPS)), _gap({"cause": "thinned"}), mode="append")

    rows = DeltaTable(str(folder.table(GAPS))).to_pyarrow_dataset().to_table().to_pylist()
    assert sorted(str(row["cause"]) for row in rows) == ["None", "thinned"]
    assert len(rows) == 2


def _gap(more: dict[str, str]) -> pa.Table:
    row = {"namespace_id": b"n" * 20, "first": 1, "last": 2, "seen_at": 3} | more
    schema = GAPS.arrow()
    for name in more:
        schema = schema.append(pa.field(name, pa.string()))
    return pa.Table.from_pylist([row], schema=schema)


def test_bounds_of_a_few_columns_stand_in_the_log(
    folder: ArchiveFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of new tables, and from now on of those that a version before made; said once."""
    old = tuple(replace(table, bounds=()) for table in TABLES)
    key = "delta.dataSkippingStatsColumns"
    with monkeypatch.context() as before:
        before.setattr(tables, "TABLES", old)
        older = ArchiveFolder(folder.path / "older", Marker())
        tables.prepare_tables(older)
        assert key not in open_table(older, MESSAGES).metadata().configuration

    tables.prepare_tables(older)
    tables.prepare_tables(older)

    for kept in (folder, older):
        held = open_table(kept, MESSAGES).metadata().configuration
        assert held[key].split(",") == list(MESSAGES.bounds)
    assert version_of(older, MESSAGES) == 1
    assert set(MESSAGES.cluster_by) <= set(MESSAGES.bounds) <= set(MESSAGES.names)


def test_refuse_a_table_of_another_shape(
    folder: ArchiveFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A type that differs, or a new column that may not be null, changes nothing."""
    other = replace(
        GAPS, columns=(*GAPS.columns[:4], Column("filled_at", ColumnKind.STRING, "when"))
    )
    strict = replace(GAPS, columns=(*GAPS.columns, Column("cause", ColumnKind.STRING, "why", True)))

    for changed in (other, strict):
        monkeypatch.setattr(tables, "TABLES", (changed,))
        with pytest.raises(ArchiveError) as caught:
            prepare_tables(folder)
        assert caught.value.code == "archive.foreign"
    assert version_of(folder, GAPS) == 0


def test_say_what_is_missing(tmp_path: Path) -> None:
    """A folder without the table is named with what to do."""
    with pytest.raises(ArchiveError, match="archive ingest") as caught:
        open_table(ArchiveFolder(tmp_path, Marker()), GAPS)

    assert caught.value.code == "archive.foreign"


def test_table_names_quote_paths(tmp_path: Path) -> None:
    """A backtick in a path cannot end the name."""
    folder = ArchiveFolder(tmp_path / "a`b", Marker())

    assert table_name(folder, MESSAGES) == f"delta.`{tmp_path}/a``b/messages`"


def test_a_table_that_was_half_made_is_made(folder: ArchiveFolder) -> None:
    """A process that is killed in between leaves a log without a version."""
    log = folder.table(GAPS) / "_delta_log"
    for path in log.iterdir():
        path.unlink()

    assert not folder.has_table(GAPS)
    prepare_tables(folder)
    assert version_of(folder, GAPS) == 0


def test_a_disk_that_refuses_is_our_error(folder: ArchiveFolder) -> None:
    """Whatever delta-rs raises, it says which table and that a further run makes it good."""
    shutil.rmtree(folder.table(GAPS))
    folder.table(GAPS).write_text("in the way")

    with pytest.raises(ArchiveError, match="cannot be created") as caught:
        prepare_tables(folder)

    assert caught.value.code == "archive.failed"
    assert caught.value.where == str(folder.table(GAPS))


def test_what_a_team_has_set_stays(folder: ArchiveFolder) -> None:
    """The change feed is on unless somebody has said otherwise."""
    key = "delta.enableChangeDataFeed"
    open_table(folder, GAPS).alter.set_table_properties({key: "false"})

    prepare_tables(folder)

    found = {each.name: open_table(folder, each).metadata().configuration[key] for each in TABLES}
    assert found == dict.fromkeys(found, "true") | {"gaps": "false"}
