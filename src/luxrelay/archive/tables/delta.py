"""Creates, extends and reads the Delta tables without a JVM.

delta-rs (`deltalake`) reads the same log as Spark, in milliseconds. It also makes the empty tables,
notes names (`names`), and commits the driver's rows to ``runs`` and to derived tables on which
nobody has set anything (`merge_rows`); every other row is written by Spark (`commits`).
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from datetime import date
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.rows.schema import ERASED, ERASED_SENDERS, ERASURES, MESSAGES, RETIRED, TABLES
from luxrelay.archive.tables.committer import Committer
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.archive.tables.root import S3Path, delta_options, remedy
from luxrelay.archive.tables.scan import TableScan
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.erasure.orders import Erasures, Order, OrderScope
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.schema import ColumnKind, Row, Table
from luxrelay.spark.secrets import without_secrets

if TYPE_CHECKING:
    from deltalake import CommitProperties, DeltaTable, Field

_ERROR_CHARS: Final = 200
_PRUNED_FILES_MAX: Final = 2_000
"""Python looks at the bounds of each file of a table, which Spark does faster beyond this."""
_BOUNDS: Final = "delta.dataSkippingStatsColumns"
"""Delta's name for the columns whose bounds stand in the log."""
_PROTOCOL: Final = (1, 4)
"""Reader and writer version of a table with a change feed and no other feature."""
_NEWER: Final = "use the LuxRelay that wrote it, or a newer one"
_RESTORE: Final = (
    "restore the file, or ingest what the relays and segments still have into a new folder"
)


def prepare_tables(folder: ArchiveFolder) -> dict[str, int]:
    """Make the tables that are absent and add the columns that are new; return their versions.

    Raises:
        ArchiveError: ``archive.foreign``: a column has another type than here;
            ``archive.failed``: the folder cannot be written to.

    """
    versions = {}
    for table in TABLES:
        with changing(folder, table) as committer:
            if not folder.has_table(table):
                committer.commit(None, partial(_create, folder, table))
            there = _evolve(committer)
        versions[table.name] = there.version()
    return versions


@contextmanager
def changing(folder: ArchiveFolder, table: Table) -> Iterator[Committer]:
    """Let delta-rs change a table; what it raises becomes ``archive.failed``."""
    try:
        # Hadoop keeps a checksum beside a local file. A commit of delta-rs may replace this one,
        # and Spark would then take it for broken and try for three seconds at every first read.
        if isinstance(path := folder.table(table), Path):
            (path / "_delta_log" / "._last_checkpoint.crc").unlink(missing_ok=True)
        yield Committer(folder, table)
    except _faults() as error:
        raise ArchiveError(
            f"the table cannot be created or changed: {_error_text(error)}",
            where=str(folder.table(table)),
            hint=remedy(folder.path, error),
            code="archive.failed",
        ) from None


def _error_text(error: Exception) -> str:
    return without_secrets(str(error))[:_ERROR_CHARS]


def _faults() -> tuple[type[Exception], ...]:
    """Return what delta-rs raises."""
    try:
        from deltalake.exceptions import DeltaError  # noqa: PLC0415  # with the extra only
    except ImportError:
        return (OSError,)
    return (OSError, DeltaError)


def open_table(folder: ArchiveFolder, table: Table) -> DeltaTable:
    """Return a table of the archive as it is now.

    Raises:
        ArchiveError: ``archive.setup``: `deltalake` is not installed; ``archive.foreign``: there
            is no such table; ``archive.failed``: its log cannot be read.

    """
    try:
        from deltalake import DeltaTable  # noqa: PLC0415  # with the extra only
        from deltalake.exceptions import DeltaError, TableNotFoundError  # noqa: PLC0415
    except ImportError:
        raise ArchiveError(
            "Python package deltalake is not installed", hint="pip install 'luxrelay[delta]'"
        ) from None
    path = folder.table(table)
    try:
        return DeltaTable(str(path), storage_options=delta_options(path))
    except (DeltaError, OSError) as error:
        absent = isinstance(error, TableNotFoundError)
        raise ArchiveError(
            f"the table cannot be opened: {_error_text(error)}",
            where=str(path),
            hint="run `luxrelay archive ingest`, which creates missing tables"
            if absent
            else remedy(path, error)
            if isinstance(path, S3Path)
            else "run it again when the disk answers",
            code="archive.foreign" if absent else "archive.failed",
        ) from None


def version_of(folder: ArchiveFolder, table: Table) -> int:
    """Return the version of a table, which rises with each change."""
    return open_table(folder, table).version()


def txn_version(folder: ArchiveFolder, table: Table, app_id: str) -> int | None:
    """Return the last version that an application has committed to a table, if any."""
    with reading(folder, table):
        return open_table(folder, table).transaction_version(app_id)


def is_append_only(folder: ArchiveFolder) -> bool:
    """Return whether a team has forbidden to change or delete rows of ``messages``."""
    properties = open_table(folder, MESSAGES).metadata().configuration
    return properties.get("delta.appendOnly", "").lower() == "true"


def is_as_made(there: DeltaTable, table: Table) -> bool:
    """Return whether a table has our columns, properties and features, and no others."""
    protocol, metadata = there.protocol(), there.metadata()
    held = [(x.name, _shape(x), x.nullable, {*x.metadata}) for x in there.schema().fields]
    return (
        (protocol.min_reader_version, protocol.min_writer_version) == _PROTOCOL
        and metadata.configuration == _properties(table)
        and tuple(metadata.partition_columns) == table.partition_by
        and held == [(x.name, _shape(x), x.nullable, {*x.metadata}) for x in _fields(table)]
    )


def _append_rows(there: DeltaTable, rows: pa.Table, properties: CommitProperties) -> None:
    """Add rows to a table that `is_as_made`, in one commit."""
    import deltalake  # noqa: PLC0415  # with the extra only

    deltalake.write_deltalake(there, rows, mode="append", commit_properties=properties)


def merge_rows(
    there: DeltaTable,
    table: Table,
    changes: pa.Table,
    properties: CommitProperties,
    *,
    only_new: bool,
) -> None:
    """Insert, update and delete rows by a table's key, in one commit with its change feed.

    Args:
        there: The table, which `is_as_made`.
        table: Its description; no column of its key is ever null.
        changes: One row a key, with the table's columns and the flag ``gone``.
        properties: Those of the commit.
        only_new: No row has a key that the table knows.
    """
    import deltalake  # noqa: PLC0415  # with the extra only

    if only_new:
        _append_rows(there, changes.select(table.names), properties)
        return
    same = [f"t.`{name}` = s.`{name}`" for name in table.key]
    if table.partition_by:  # so that the files of other days are not opened
        days = ", ".join(f"'{day}'" for day in changes["date"].unique().to_pylist())
        same.insert(0, f"t.date IN ({days})")
    values = {f"`{name}`": f"s.`{name}`" for name in table.names}
    # A merge marks bytes and text as views, and PyArrow fails on bounds of those in any filter.
    views = {ColumnKind.BINARY, ColumnKind.STRING}
    unbounded = deltalake.ColumnProperties(statistics_enabled="NONE")
    binary = {x.name: unbounded for x in table.columns if x.kind in views}
    files = deltalake.WriterProperties(compression="SNAPPY", column_properties=binary)
    merging = there.merge(
        changes, " AND ".join(same), "s", "t", writer_properties=files, commit_properties=properties
    )
    merging = merging.when_matched_delete("s.gone").when_matched_update(values)
    merging.when_not_matched_insert(values, "NOT s.gone").execute()


def file_counts(
    folder: ArchiveFolder, table: Table, *, below_bytes: int | None = None
) -> dict[date | None, int]:
    """Return how many files each day of a table has; the day None for a table without days."""
    actions = pa.table(open_table(folder, table).get_add_actions(flatten=True))
    if below_bytes is not None and actions.num_rows:
        actions = actions.filter(pc.field("size_bytes") < below_bytes)
    if "partition.date" not in actions.column_names:
        return {None: actions.num_rows} if actions.num_rows else {}
    days = actions.column("partition.date").cast(pa.date32()).to_pylist()
    return dict(Counter(days))


def retired(folder: ArchiveFolder, names: Collection[bytes] | None = None) -> dict[bytes, int]:
    """Return up to which sequence each namespace, or each of some, was deleted on purpose."""
    return {row["namespace_id"]: row["up_to"] for row in rows_of(folder, RETIRED, names)}


def erased(folder: ArchiveFolder) -> list[bytes]:
    """Return the namespaces that were deleted by law."""
    rows = all_rows(folder, RETIRED, pc.field("cause") == ERASED)
    return sorted(row["namespace_id"] for row in rows)


def erased_senders(folder: ArchiveFolder) -> frozenset[bytes]:
    """Return the addresses of the senders that were erased."""
    return frozenset(row["sender_address"] for row in all_rows(folder, ERASED_SENDERS))


def erasure_orders(folder: ArchiveFolder) -> list[Order]:
    """Return the erasure orders that the archive has taken."""
    return [
        Order.decode(x["signed"].encode())
        if x["scope"] == OrderScope.KEY  # only its line has its topic and its list
        else Order(OrderScope(x["scope"]), x["target"], x["until_ms"], slot=x["slot"] or b"")
        for x in all_rows(folder, ERASURES)
    ]


def signed_erasure_orders(folder: ArchiveFolder) -> list[Order]:
    """Return those that it has with their signatures."""
    return [Order.decode(x["signed"].encode()) for x in all_rows(folder, ERASURES) if x["signed"]]


def lasting_orders(folder: ArchiveFolder) -> list[Order]:
    """Return an order for each sender and namespace that is erased for ever."""
    senders = (Order(OrderScope.SENDER, each, MAX_U64) for each in erased_senders(folder))
    return [*senders, *(Order(OrderScope.LANE, each, MAX_U64) for each in erased(folder))]


def erasures(folder: ArchiveFolder) -> Erasures:
    """Return all that is erased: by orders, and the senders and namespaces that are for ever."""
    return Erasures([*erasure_orders(folder), *lasting_orders(folder)])


def rows_of(folder: ArchiveFolder, table: Table, names: Collection[bytes] | None) -> list[Row]:
    """Return the rows of some namespaces; all with None."""
    if names is None:
        return all_rows(folder, table)
    return all_rows(folder, table, is_in(table, "namespace_id", names)) if names else []


def all_rows(
    folder: ArchiveFolder, table: Table, condition: pc.Expression | None = None
) -> list[Row]:
    """Return the rows of a small table, or the few of a large one that fit."""
    if not folder.has_table(table):
        return []  # an archive of a version before, that was not written to since
    rows, schema = list[Row](), table.arrow()
    with reading(folder, table):
        scan = scan_of(folder, table)
        there = [name for name in table.names if name in scan.schema.names]
        for batch in scan.batches(there, None):
            # A table may lack columns until a writer adds them.
            arrays = [
                batch[x.name] if x.name in there else pa.nulls(len(batch), x.type) for x in schema
            ]
            whole = pa.table(arrays, names=schema.names)
            rows += (whole if condition is None else whole.filter(condition)).to_pylist()
    return rows


def table_rows(
    folder: ArchiveFolder,
    table: Table,
    columns: Sequence[str],
    condition: pc.Expression | None = None,
) -> pa.Table:
    """Return columns of the rows of a table as it is now that fit.

    Raises:
        ArchiveError: ``archive.failed``: a file is gone or broken.

    """
    with reading(folder, table):
        return scan_of(folder, table).rows(columns, condition)


def few_rows(
    folder: ArchiveFolder,
    table: Table,
    columns: Sequence[str],
    condition: pc.Expression | None = None,
) -> pa.Table | None:
    """Return what `table_rows` returns; None if finding those rows is a job for Spark."""
    with reading(folder, table):
        there = open_table(folder, table)
        if len(there.file_uris()) > _PRUNED_FILES_MAX or not _has_bounds(there, table, condition):
            return None
        scan = TableScan(there, folder.table(table))
        return scan.rows(columns, condition) if scan.is_small(condition) else None


def _has_bounds(there: DeltaTable, table: Table, condition: pc.Expression | None) -> bool:
    """Return False if a file lacks bounds that the condition uses: PyArrow may skip such a file."""
    actions = pa.table(there.get_add_actions(flatten=True))
    used = {f"min.{name}" for name in table.names if name in str(condition)}
    return not any(actions[name].null_count for name in used.intersection(actions.column_names))


def table_batches(
    folder: ArchiveFolder, table: Table, columns: Sequence[str], condition: pc.Expression | None
) -> Iterator[pa.RecordBatch]:
    """Yield what `table_rows` returns, a few thousand rows at a time."""
    with reading(folder, table):
        yield from scan_of(folder, table).batches(columns, condition)


def scan_of(folder: ArchiveFolder, table: Table) -> TableScan:
    """Return a table as it is now, for reading."""
    return TableScan(open_table(folder, table), folder.table(table))


@contextmanager
def reading(folder: ArchiveFolder, table: Table) -> Iterator[None]:
    """Turn what readers of a table's files raise into ``archive.failed``."""
    try:
        yield
    except (*_faults(), pa.ArrowException) as error:
        lines = _error_text(error).splitlines() or [type(error).__name__]
        # An object store that fails to answer has lost no file.
        unanswered = isinstance(folder.path, S3Path) and type(error) is OSError
        raise ArchiveError(
            f"a file of the table cannot be read: {lines[0]}",
            where=str(folder.table(table)),
            hint=remedy(folder.path, error) if unanswered else _RESTORE,
            code="archive.failed",
        ) from None


def is_in(table: Table, column: str, values: Collection[object]) -> pc.Expression:
    """Return the condition, for Arrow, that a column has one of some values."""
    return pc.field(column).isin(pa.array(list(values), table.arrow().field(column).type))


def among(column: str, values: Collection[bytes]) -> str:
    """Return the condition, in SQL, that a column of bytes has one of some values."""
    listed = ", ".join(f"X'{each.hex()}'" for each in sorted(values))
    return f"{column} IN ({listed})" if values else "false"


def _create(folder: ArchiveFolder, table: Table, properties: CommitProperties) -> None:
    from deltalake import DeltaTable, Schema  # noqa: PLC0415  # with the extra only

    DeltaTable.create(
        str(folder.table(table)),
        schema=Schema.from_arrow(_delta_schema(table)),
        partition_by=list(table.partition_by),
        name=table.name,
        description=table.meaning,
        configuration=_properties(table),
        storage_options=delta_options(folder.path),
        commit_properties=properties,
    )


def _evolve(committer: Committer) -> DeltaTable:
    folder, table = committer.folder, committer.table
    there = open_table(folder, table)
    held = {field.name: _shape(field) for field in there.schema().fields}
    wanted = _fields(table)
    for field in wanted:
        if held.get(field.name, _shape(field)) != _shape(field):
            raise ArchiveError(
                f"column {field.name} of {table.name} is {held[field.name]}, not {_shape(field)}",
                where=str(folder.table(table)),
                hint=_NEWER,
                code="archive.foreign",
            )
    absent = [field for field in wanted if field.name not in held]
    if any(not field.nullable for field in absent):
        raise ArchiveError(
            f"{table.name} lacks a column that is never null: {absent[0].name}",
            where=str(folder.table(table)),
            hint="ingest into a new folder",
            code="archive.foreign",
        )
    if absent:
        committer.commit(there, lambda x: there.alter.add_columns(absent, commit_properties=x))
        there = open_table(folder, table)
    chosen = there.metadata().configuration  # what a team has set stays
    if unset := {name: value for name, value in _properties(table).items() if name not in chosen}:
        set_them = partial(there.alter.set_table_properties, unset)
        committer.commit(there, lambda x: set_them(commit_properties=x))
        there = open_table(folder, table)
    return there


def _fields(table: Table) -> list[Field]:
    from deltalake import Schema  # noqa: PLC0415  # with the extra only

    return Schema.from_arrow(_delta_schema(table)).fields


def _shape(field: Field) -> str:
    """Return a column's type, without what column mapping notes inside it."""
    return str(pa.field(field.to_arrow()).type)


def _properties(table: Table) -> dict[str, str]:
    bounds = {_BOUNDS: ",".join(table.bounds)} if table.bounds else {}
    return {"delta.enableChangeDataFeed": "true", **bounds}


def _delta_schema(table: Table) -> pa.Schema:
    return pa.schema(
        [
            pa.field(
                column.name,
                column.kind.arrow,
                nullable=not column.required,
                metadata={"comment": column.meaning},
            )
            for column in table.columns
        ]
    )
