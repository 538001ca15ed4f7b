"""A snapshot of the table ``messages`` with its finality states, read by delta-rs.

Obsolete files are deleted even while a reader uses them: by `compact` and `retain` after a week, by
`erase` at once. A read that finds a file missing loads the current version and retries. If a file
of that version is missing too, it reports the archive as damaged.
"""

from collections.abc import Collection, Sequence
from datetime import date
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.rows.schema import FINALITY, MESSAGES
from luxrelay.archive.tables.delta import is_in, open_table, reading
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.archive.tables.scan import TableScan
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.schema import ADDED_COLUMNS, MAX_I64

if TYPE_CHECKING:
    from pyarrow.dataset import Expression


class TableSnapshot:
    """One version of ``messages``; one thread at a time.

    Args:
        folder: The archive.

    Raises:
        ArchiveError: ``archive.foreign``: there is no such table, or it lacks a column;
            ``archive.setup``: `deltalake` is not installed.

    """

    def __init__(self, folder: ArchiveFolder) -> None:
        self._folder = folder
        self.version = -1
        """The version of the table that is read."""
        self._finality: tuple[int, TableScan | None] = (-1, None)
        self.refresh()

    def refresh(self) -> bool:
        """Load the table's current version; return whether it has changed."""
        table = open_table(self._folder, MESSAGES)
        version = self._finality[0]
        if self._folder.has_table(FINALITY):
            states = open_table(self._folder, FINALITY)
            scan = TableScan(states, self._folder.table(FINALITY)) if states.file_uris() else None
            self._finality = states.version(), scan
        if table.version() == self.version:
            return version != self._finality[0]
        messages = TableScan(table, self._folder.table(MESSAGES))
        require_columns(self._folder, {*messages.schema.names, *ADDED_COLUMNS})
        actions = pa.table(table.get_add_actions(flatten=True))
        days = actions.column("partition.date").cast(pa.date32())
        bounded = "max.seq" in actions.column_names  # a team may have chosen other columns
        highest = actions.column("max.seq").to_pylist() if bounded else [None] * len(actions)
        known = all(seq is not None for seq in highest)
        self._messages, self.version = messages, table.version()
        self.days: list[date] = sorted(set(days.to_pylist()))
        """Days that have messages."""
        self.files = len(actions)
        """Files of the table."""
        self.last_seq: int = max(filter(None, highest), default=0) if known else MAX_I64
        """No sequence is above it."""
        return True

    def rows(self, columns: Sequence[str], condition: Expression | None = None) -> pa.Table:
        """Return columns of the rows that fit.

        Raises:
            ArchiveError: ``archive.failed``: a file of the newest version is gone or broken.

        """
        with reading(self._folder, MESSAGES):
            try:
                return self._read(columns, condition)
            except FileNotFoundError:
                self.refresh()
            return self._read(columns, condition)

    def _read(self, columns: Sequence[str], condition: Expression | None) -> pa.Table:
        """Return the rows; a column that the table has not got yet is null."""
        states = self._finality[1] if "finality" in columns else None
        wanted = {*columns, *(("seq", "content_id") if states else ())}
        known = [name for name in self._messages.schema.names if name in wanted]
        table = self._messages.rows(known, condition)
        for name in wanted.difference(known):
            kind = MESSAGES.arrow().field(name).type
            table = table.append_column(name, pa.nulls(table.num_rows, kind))
        if states and table.num_rows:
            table = table.drop_columns("finality").append_column(
                "finality", _finality(table, states)
            )
        return table.select(list(columns))

    def files_of(self, condition: Expression) -> int:
        """Return how many files bounds do not rule out."""
        return self._messages.files_of(condition)


def require_columns(folder: ArchiveFolder, readable: Collection[str]) -> None:
    """Raise ``archive.foreign`` unless these are all the columns of ``messages``."""
    if lacking := [name for name in MESSAGES.names if name not in readable]:
        raise ArchiveError(
            f"the archive is older: its messages have no column {lacking[0]}",
            where=str(folder.path),
            hint="run `luxrelay archive ingest` or `compact` once, which adds it",
            code="archive.foreign",
        )


def _finality(messages: pa.Table, states: TableScan) -> pa.ChunkedArray:
    """Return the finality of messages; their own column may be behind the table (`_finality`)."""
    ids, seqs = messages.column("content_id"), pc.min_max(messages.column("seq"))
    within = (pc.field("seq") >= seqs["min"]) & (pc.field("seq") <= seqs["max"])
    named = within & is_in(FINALITY, "content_id", ids.to_pylist())
    found = states.rows(["content_id", "finality"], named)
    places = pc.index_in(ids, found.column("content_id").combine_chunks())
    return pc.coalesce(found.column("finality").take(places), messages.column("finality"))
