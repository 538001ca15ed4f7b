"""How many rows delta-rs may take at a time, so that the views of payloads fit into memory.

A view needs about nine times the bytes of a batch's payloads.
The engine counts a batch in rows, with one number for a whole statement, and small batches are
slow. So a statement begins with a number that suits packs. The view that feeds the others fails it
at a larger payload. Then the sizes are measured, and it runs again with the number that they allow.
"""

import re
from dataclasses import dataclass
from datetime import date
from typing import Final

import pyarrow.compute as pc

from luxrelay.archive.rows.schema import MESSAGES
from luxrelay.archive.tables.delta import open_table, table_batches
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.archive.tables.scan import BATCH_BYTES, ENGINE_ROWS, rows_that_fit
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.records.body import EXPANSION_MAX
from luxrelay.bus.records.envelope import MARKER

_UNMEASURED: Final = "luxrelay: a large payload on "
_REMAINDER_BYTES_MAX: Final = 2 * MAX_BLOB_BYTES


@dataclass(frozen=True, slots=True)
class BatchSize:
    """The rows of a batch, and for which messages they are known to fit."""

    rows: int = ENGINE_ROWS
    measured: str = "false"
    """A condition in SQL."""

    def guarded_messages(self, *, has_excerpts: bool) -> str:
        """Return a SELECT of ``messages`` that fails where a payload is used that may not fit."""
        remainder = "remainder" if has_excerpts else "NULL"
        size = f"blob_len * CASE WHEN {remainder} IS NULL THEN 1 ELSE {EXPANSION_MAX} END"
        fits = f"{size} <= {BATCH_BYTES // self.rows} OR {self.measured}"
        failure = f"CAST(concat('{_UNMEASURED}', date) AS INT) = 0"
        kept = "coalesce(remainder, blob)" if has_excerpts else "blob"
        blob = f"CASE WHEN {fits} THEN {kept} WHEN {failure} THEN {kept} END"
        more = "" if has_excerpts else ", CAST(NULL AS BIGINT[]) AS omitted"
        # A remainder lacks the flags of its pack's envelope.
        more += f", substr(encode(blob, 'hex'), {2 * len(MARKER) + 1}, 2) AS _flags"
        # It cuts off the KZG proofs, which a remainder does not have.
        length = f"CASE WHEN {remainder} IS NULL THEN blob_len ELSE {_REMAINDER_BYTES_MAX} END"
        return f"SELECT * REPLACE ({blob} AS blob, {length} AS blob_len){more} FROM messages"  # noqa: S608  no text of users

    def after(self, error: str, folder: ArchiveFolder) -> BatchSize | None:
        """Return the size to try after an error of the engine; None if no size is its cause."""
        found = re.search(rf"{_UNMEASURED}(\d{{4}}-\d\d-\d\d)", error)
        if found is None or self.measured == "true":
            return None
        if self.measured != "false":
            return BatchSize(_measure(folder, None), "true")
        # That day first: a statement about one day must not open the files of others.
        day = pc.field("date") == date.fromisoformat(found[1])
        return BatchSize(_measure(folder, day), f"date = DATE '{found[1]}'")


def _measure(folder: ArchiveFolder, condition: pc.Expression | None) -> int:
    """Return how many neighbouring messages of a file never exceed `BATCH_BYTES` together."""
    rows = ENGINE_ROWS
    counted = {"records"}.intersection(x.name for x in open_table(folder, MESSAGES).schema().fields)
    for batch in table_batches(folder, MESSAGES, ["blob_len", *counted], condition):
        sizes = batch.column(0)
        if counted:  # a pack may be compressed
            is_pack = pc.fill_null(pc.greater(batch.column(1), 1), fill_value=False)
            sizes = pc.if_else(is_pack, pc.multiply(sizes, EXPANSION_MAX), sizes)
        rows = rows_that_fit(sizes, rows)
    return rows
