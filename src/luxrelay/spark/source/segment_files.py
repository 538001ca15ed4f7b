"""Segment files: messages that a relay has written to files.

A segment is an Arrow IPC file or a Parquet file with the rows of ``schema.RAW``; its name ends in
``.arrow`` or ``.parquet`` and is above the names before it, and it appears whole, by a rename.
`luxrelay store export --format arrow` writes such files; the source ``luxrelay-segments``
(`segments`) reads them. The format version is in the metadata of the schema.

Source: decisions J8, P42; LP-6440.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.ipc
import pyarrow.parquet as pq

from luxrelay.base.os.files import uri_fault
from luxrelay.base.os.formats import check_version
from luxrelay.errors import ArchiveArgumentError, ArchiveError
from luxrelay.spark.rows.schema import ADDED_COLUMNS, EXCERPT, RAW
from luxrelay.spark.secrets import without_secrets

SUFFIXES: Final = (".arrow", ".parquet")
SEGMENT_ROWS: Final = 50_000
"""The default number of rows in a segment."""
SEGMENT_BYTES: Final = 64 * 1024 * 1024
"""Bytes of headers and payloads after which a segment ends."""
BATCH_ROWS: Final = 4_096
"""Rows that a reader is handed at once."""
_VERSION: Final = 1
_VERSION_KEY: Final = b"luxrelay.segment.version"
_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,200}")


def write_segments(
    folder: Path, batches: Iterable[pa.RecordBatch], *, prefix: str, kind: str = "arrow"
) -> list[Path]:
    """Write rows into numbered segments below ``folder`` and return their paths.

    Args:
        folder: Made when absent.
        batches: Rows of ``schema.RAW``, maybe with ``excerpt``; each batch becomes a file.
        prefix: Beginning of the names; must sort above those that are there.
        kind: ``arrow`` or ``parquet``.

    """
    if f".{kind}" not in SUFFIXES or not _NAME.fullmatch(prefix):
        raise ArchiveArgumentError("kind must be arrow or parquet", where="write_segments")
    require_local(folder).mkdir(parents=True, exist_ok=True)
    paths = []
    for number, batch in enumerate(batches):
        path = folder / f"{prefix}-{number:06}.{kind}"
        draft = path.with_suffix(".new")
        table = pa.Table.from_batches([batch])
        table = table.replace_schema_metadata({_VERSION_KEY: str(_VERSION)})
        if kind == "arrow":
            with pa.ipc.new_file(str(draft), table.schema) as file:
                file.write_table(table)
        else:
            pq.write_table(table, draft)
        paths.append(draft.replace(path))
    return paths


def read_segment(path: Path) -> Iterator[pa.RecordBatch]:
    """Yield the rows of a segment in batches.

    They are copies, so a later write to the file cannot change rows that have been checked.

    Raises:
        ArchiveError: ``archive.data_loss`` when it is gone, ``archive.segment`` when it cannot be
            read, is of a newer version, has other columns, or lacks a value that every row has.

    """
    with _named(path), path.open("rb") as file:
        if path.suffix == ".arrow":
            with pa.ipc.open_file(pa.PythonFile(file, mode="r")) as source:
                _check_version(source.schema, path)
                for number in range(source.num_record_batches):
                    yield from _pieces(source.get_batch(number), path)
        else:
            with pq.ParquetFile(file) as parquet:
                _check_version(parquet.schema_arrow, path)
                for batch in parquet.iter_batches(BATCH_ROWS):
                    yield from _pieces(batch, path)


def _check_version(schema: pa.Schema, path: Path) -> None:
    check_version(
        int((schema.metadata or {}).get(_VERSION_KEY, 1)),  # the first files had no number
        supported=_VERSION,
        name="the segment",
        where=path,
        error=partial(ArchiveError, code="archive.segment"),
    )


@contextmanager
def _named(path: Path) -> Iterator[None]:
    """Convert the errors of reading a file into `ArchiveError`, with the file's name."""
    try:
        yield
    except FileNotFoundError:
        raise ArchiveError(
            "a segment was removed before it was read", where=str(path), code="archive.data_loss"
        ) from None
    except (OSError, ValueError, KeyError, pa.ArrowException) as error:
        raise unreadable(path, str(error)) from None


def _pieces(batch: pa.RecordBatch, path: Path) -> Iterator[pa.RecordBatch]:
    batch.validate(full=True)  # a damaged file may say that values lie outside of it
    missing = [name for name in RAW.names if name not in {*batch.schema.names, *ADDED_COLUMNS}]
    if missing:
        raise unreadable(path, f"it lacks the column {missing[0]}")
    columns = [
        batch.column(name).cast(column.kind.arrow)
        if name in batch.schema.names
        else pa.nulls(batch.num_rows, column.kind.arrow)
        for name, column in _COLUMNS.items()
    ]
    whole = pa.RecordBatch.from_arrays(columns, schema=RAW.arrow())
    if EXCERPT in batch.schema.names:
        whole = whole.append_column(EXCERPT, batch[EXCERPT].cast(pa.binary()))
    for name in _NEVER_NULL:
        if nulls := whole.column(name).null_count:
            raise unreadable(path, f"{nulls} of its rows have no value in the column {name}")
    for name in _TIMES:
        if pc.any(pc.less(whole.column(name), 0)).as_py():
            raise unreadable(path, f"a time before 1970 in the column {name}")
    for first in range(0, whole.num_rows, BATCH_ROWS):
        yield whole.slice(first, BATCH_ROWS)


_TIMES: Final = ("received_at", "expires_at")
_NEVER_NULL: Final = ("relay", "received_at", "expires_at")
"""Required columns that only the writer of a segment can supply."""
_COLUMNS: Final = {column.name: column for column in RAW.columns}


def unreadable(path: Path, reason: str) -> ArchiveError:
    """Return the error for a segment, or a folder of them, that cannot be read."""
    return ArchiveError(
        f"a segment cannot be read: {reason[:200]}",
        where=str(path),
        hint="move it out of the folder, or replace it with an intact copy",
        code="archive.segment",
    )


def require_local(path: Path | str) -> Path:
    """Return the path of segments or a report.

    Raises:
        ArchiveArgumentError: it is a URI.

    """
    if fault := uri_fault(path):
        raise ArchiveArgumentError(fault, where=without_secrets(str(path)))
    return Path(path)
