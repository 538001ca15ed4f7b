"""The messages of one day in the order of an export, with bounded memory.

The table has them in no order, so they are sorted in pieces, which wait in a temporary file.
"""

import heapq
import marshal
import os
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from typing import IO, Any, Final

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.rows.schema import MESSAGES
from luxrelay.archive.tables.delta import reading
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.archive.tables.scan import TableScan
from luxrelay.errors import ArchiveError

ORDER: Final = "timestamp", "namespace_id", "seq", "content_id"
"""The columns of `lines.order_of`."""
PIECE_BYTES: Final = 16 * 1024 * 1024
_PAGE_BYTES: Final = 16 * 1024
"""What the merge holds of each piece, or else one row."""
_ROW_BYTES: Final = 400
"""The memory that a row takes in Python, apart from its header and its payload."""
_Row = tuple[Any, ...]


def rows_of_day(
    folder: ArchiveFolder, day: TableScan, columns: Sequence[str], condition: pc.Expression | None
) -> Iterator[_Row]:
    """Yield some columns of the messages that fit, in any order."""
    with reading(folder, MESSAGES):
        # Filtered afterwards: PyArrow fails on the bounds of bytes in files that delta-rs updated.
        for batch in day.batches(columns, None):
            rows = batch if condition is None else pa.table(batch).filter(condition)
            yield from zip(*(each.to_pylist() for each in rows.columns), strict=True)


def in_order(rows: Iterable[tuple[_Row, _Row]]) -> Iterator[tuple[_Row, _Row]]:
    """Yield pairs of key and values ascending by key, and only the first of equal ones."""
    before = None
    try:
        with ExitStack() as stack:
            for row in heapq.merge(*_pieces(rows, stack), key=_key):
                if row[0] != before:
                    before = row[0]
                    yield row
    except OSError as error:
        raise ArchiveError(
            f"the messages of a day cannot be sorted: {error.strerror}",
            where=tempfile.gettempdir(),
            hint="set TMPDIR to a folder with room for them",
            code="archive.failed",
        ) from None


def _key(row: tuple[_Row, _Row]) -> _Row:
    return row[0]


def _size(row: tuple[_Row, _Row]) -> int:
    return _ROW_BYTES + sum(len(each) for each in row[1] if type(each) is bytes)


def _pieces(
    rows: Iterable[tuple[_Row, _Row]], stack: ExitStack
) -> Iterator[Iterable[tuple[_Row, _Row]]]:
    piece, size, file = [], 0, None
    for row in rows:
        piece.append(row)
        if (size := size + _size(row)) >= PIECE_BYTES:
            # The file has no name, so no payload outlasts the process.
            file = file or stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
            yield _read(file, *_write(file, sorted(piece, key=_key)))
            piece, size = [], 0
    yield sorted(piece, key=_key)


def _write(file: IO[bytes], rows: list[tuple[_Row, _Row]]) -> tuple[int, int]:
    """Append rows as pages, each after its length; return where they begin and end."""
    start, first, size = file.tell(), 0, 0
    for end, row in enumerate(rows, 1):
        if (size := size + _size(row)) >= _PAGE_BYTES or end == len(rows):
            page = marshal.dumps(rows[first:end])
            file.write(len(page).to_bytes(4) + page)
            first, size = end, 0
    file.flush()
    return start, file.tell()


def _read(file: IO[bytes], start: int, end: int) -> Iterator[tuple[_Row, _Row]]:
    while start < end:
        size = int.from_bytes(os.pread(file.fileno(), 4, start))
        yield from marshal.loads(os.pread(file.fileno(), size, start + 4))  # noqa: S302  our own
        start += 4 + size
