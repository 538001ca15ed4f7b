"""Derived rows are committed by delta-rs, or by Spark when a team has set anything."""

import json
from collections import Counter
from datetime import date
from itertools import product
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.dataset as ds
import pytest
from deltalake import DeltaTable, Field, TableFeatures
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

from luxrelay.archive import ArchiveSession
from luxrelay.archive.rows.schema import DERIVED, GAPS, NAMESPACES
from luxrelay.archive.tables.commits import Run, append, change_rows, read_table, table_name
from luxrelay.archive.tables.delta import all_rows, is_as_made, open_table, prepare_tables
from luxrelay.archive.tables.folder import ArchiveFolder, Marker
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.schema import Column, ColumnKind, Row, Table

pytestmark = pytest.mark.slow
State = dict[int, int]
"""Rows of any table: the number of a key, and the number of its other values."""
STATES = st.lists(st.dictionaries(st.integers(0, 7), st.integers(0, 2)), min_size=2, max_size=4)
EVERY_KIND: list[State] = [{0: 1, 1: 0, 2: 2, 3: 1}, {0: 2, 1: 0, 3: 0, 4: 1}]
"""An append; then updates, a row that stays, a deletion and an insertion, on two days."""


def value_of(column: Column, number: int) -> Any:
    """Return the value of a number from 0 to 7; bytes are no text, integers at their limit."""
    some = bytes([0xFF - 36 * number, 0]) * 10
    sums = {"sender_pub_key": some, "sender_address": None, "messages": number}
    return {
        ColumnKind.DATE: date(2026, 12, 1 + number % 2),
        ColumnKind.BINARY: some,
        ColumnKind.STRING: f"/topic/{number}",
        ColumnKind.INT: number,
        ColumnKind.LONG: 2**63 - 1 - number,
        ColumnKind.FLAG: number == 1,
        ColumnKind.REAL: number / 3,
        ColumnKind.LONGS: [number] * number,
        ColumnKind.RANGES: [{"first": 1, "last": number}] * (number - 1),
        ColumnKind.SUMS: [sums | {"blob_bytes": 0, "first_at": 1, "last_at": 2}] * number,
    }[column.kind]


def rows_of(table: Table, state: State) -> list[Row]:
    """Return the rows of a state; 0 is null where a column allows it."""
    return [
        {x.name: value_of(x, other) if other or x.required else None for x in table.columns}
        | {x.name: value_of(x, key) for x in table.columns if x.name in table.key}
        for key, other in state.items()
    ]


def counted(rows: list[Row], table: Table, *more: str) -> Counter[str]:
    """Return rows in a form without order."""
    return Counter(repr([row[name] for name in (*table.names, *more)]) for row in rows)


def feed_of(table: Table, before: State, after: State) -> list[Row]:
    """Return what the change feed has to say between two states."""
    old, new = dict(before.items() - after.items()), dict(after.items() - before.items())
    kinds = {
        "delete": {key: old[key] for key in old.keys() - new.keys()},
        "insert": {key: new[key] for key in new.keys() - old.keys()},
        "update_preimage": {key: old[key] for key in old.keys() & new.keys()},
        "update_postimage": {key: new[key] for key in old.keys() & new.keys()},
    }
    return [row | {"_change_type": x} for x, some in kinds.items() for row in rows_of(table, some)]


def run_on(path: Path, spark: Any = None) -> Run:
    """Return a run on new tables; without Spark, whatever needs it fails."""
    folder = ArchiveFolder(path, Marker())
    prepare_tables(folder)
    return Run(spark, folder, "derive", 0)


def commit_all(run: Run, table: Table, states: list[State]) -> list[Row]:
    """Take a table through some states; return the change feed that it has to have."""
    feed: list[Row] = []
    for before, after in zip([{}, *states], states, strict=False):
        change_rows(run, table, rows_of(table, before), rows_of(table, after))
        assert counted(all_rows(run.folder, table), table) == counted(rows_of(table, after), table)
        feed += feed_of(table, before, after)
    return feed


@pytest.mark.parametrize("table", DERIVED, ids=lambda table: table.name)
@settings(max_examples=8)
@example(states=EVERY_KIND)
@given(states=STATES)
def test_a_table_as_it_was_made_needs_no_spark(
    tmp_path_factory: pytest.TempPathFactory, table: Table, states: list[State]
) -> None:
    """Its rows are the wanted ones, and its change feed has what changed and nothing else."""
    run = run_on(tmp_path_factory.mktemp("archive"))

    wanted = commit_all(run, table, states)

    there = open_table(run.folder, table)
    feed = pa.table(there.load_cdf()).to_pylist() if wanted else []
    assert counted(feed, table, "_change_type") == counted(wanted, table, "_change_type")
    rows = rows_of(table, states[-1])
    for column, row in product(table.columns, rows[:1]):
        if not isinstance(value := row[column.name], list | None):  # as a reader may ask
            found = (
                there.to_pyarrow_dataset()
                .to_table(filter=ds.field(column.name) == value)
                .to_pylist()
            )
            fitting = [each for each in rows if each[column.name] == value]
            assert counted(found, table) == counted(fitting, table), column.name
    for commit in [*there.history()][:-1]:
        assert json.loads(commit["userMetadata"])["run_id"] == run.folder.run_id


@pytest.mark.spark
@pytest.mark.parametrize(
    ("table", "examples"),
    [(NAMESPACES, 0), *(pytest.param(x, 3, marks=pytest.mark.long) for x in DERIVED)],
    ids=lambda each: getattr(each, "name", each),
)
def test_spark_reads_the_same_from_both(
    spark: ArchiveSession, tmp_path_factory: pytest.TempPathFactory, table: Table, examples: int
) -> None:
    """Rows, change feed, operations and the run's id."""

    @settings(max_examples=examples or 1, phases=[Phase.explicit, Phase.generate][: 1 + examples])
    @example(EVERY_KIND)
    @given(STATES)
    def same(states: list[State]) -> None:
        operations = []
        for engine in ("delta-rs", "Spark"):
            run = run_on(tmp_path_factory.mktemp("archive"), spark.spark)
            there, name = open_table(run.folder, table), table_name(run.folder, table)
            if engine == "Spark":
                there.alter.set_table_properties({"delta.logRetentionDuration": "interval 9 days"})
            first = there.version() + 1
            if not (wanted := commit_all(run, table, states)):
                continue
            rows = read_table(spark.spark, run.folder, table).toArrow().to_pylist()
            assert counted(rows, table) == counted(rows_of(table, states[-1]), table)
            reader = spark.spark.read.options(readChangeFeed="true", startingVersion=first)
            feed = reader.table(name).drop("_commit_timestamp").toArrow().to_pylist()
            assert counted(feed, table, "_change_type") == counted(wanted, table, "_change_type")
            history = spark.spark.sql(f"DESCRIBE HISTORY {name}").collect()[:-first]
            assert all(engine in each.engineInfo for each in history)
            operations.append([(each.operation, each.userMetadata) for each in history])
        assert operations[:1] == operations[1:]

    same()


@pytest.mark.spark
@pytest.mark.long
def test_spark_reads_a_checkpoint_that_replaced_its_own(
    spark: ArchiveSession, tmp_path: Path
) -> None:
    """Spark writes one at version 10, delta-rs at 99."""
    run, rows = run_on(tmp_path, spark.spark), rows_of(GAPS, {0: 1})
    frame = spark.spark.createDataFrame(pa.Table.from_pylist(rows, schema=GAPS.arrow()))
    for version in range(1, 101):
        if version == 10:
            append(frame, run.folder, GAPS)
        else:
            change_rows(run, GAPS, (), [rows[0] | {"first": version}])

    jvm: Any = spark.spark.sparkContext._jvm
    path = jvm.org.apache.hadoop.fs.Path(f"{tmp_path}/gaps/_delta_log/_last_checkpoint")
    file = path.getFileSystem(jvm.org.apache.hadoop.conf.Configuration()).open(path)
    assert json.loads(file.readAllBytes())["version"] == 99
    assert read_table(spark.spark, run.folder, GAPS).count() == 100


@pytest.mark.parametrize(
    "change",
    [
        lambda x: x.alter.add_constraint({"few": "seen_at < 5"}),
        lambda x: x.alter.set_table_properties({"delta.appendOnly": "true"}),
        lambda x: x.alter.set_table_properties({"delta.enableChangeDataFeed": "false"}),
        lambda x: x.alter.set_column_metadata("first", {"owner": "the team"}),
        lambda x: x.alter.add_columns(Field("note", "string")),
        lambda x: x.alter.add_feature(TableFeatures.DeletionVectors, True),
    ],
    ids=["constraint", "append-only", "no-feed", "column-metadata", "column", "feature"],
)
def test_whatever_a_team_sets_gives_the_table_to_spark(tmp_path: Path, change: Any) -> None:
    """Nothing depends on what delta-rs makes of a rule."""
    run = run_on(tmp_path, NoSpark())
    assert is_as_made(open_table(run.folder, GAPS), GAPS)

    change(DeltaTable(tmp_path / GAPS.name))

    with pytest.raises(ArchiveError, match="Spark was asked"):
        change_rows(run, GAPS, (), rows_of(GAPS, {1: 1}))


class NoSpark:
    """Tells that it was asked."""

    def __getattr__(self, name: str) -> None:
        """Raise."""
        raise ArchiveError("Spark was asked")
