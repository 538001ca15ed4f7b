"""Writes the ``packs`` rows of a store that lacks them, a few messages at a time.

The empty table `layout.COUNTED` says that every write has kept these rows right. A program that
does not know the table drops it, and the counting then begins again. Each step saves how far it
has come, so a large store is served meanwhile and a restart loses no work.
"""

from collections import Counter
from contextlib import suppress
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.errors import StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.record_counts import further_records
from luxrelay.node.store.rocks import MIB, Database
from luxrelay.node.store.slices import Slice, Slices

ROWS_MAX: Final = 2_000
BYTES_MAX: Final = 4 * MIB
"""What one step reads at most, apart from its last message."""
STEPS_AT_OPENING: Final = 64
"""Enough for a slice each, so that a small store is counted before it is served."""


def count_some(slices: Slices) -> bool:
    """Count the next messages, under the writer's lock; return False if all were counted.

    Raises:
        StoreError: ``store.corrupt`` or ``store.io``; a later call repeats the step.

    """
    if layout.COUNTED not in slices.database.names:
        _begin(slices)
    # The youngest first, since the oldest may expire before its turn.
    for where in reversed(slices.live):
        if where.counted_to is not None:
            _count_from(slices.database, where, where.counted_to)
            return True
    return False


def _begin(slices: Slices) -> None:
    """Mark all slices as not counted."""
    database = slices.database
    for where in slices.live:
        batch = database.batch()
        stale = where.table.keys(b"", b"", layout.PACKS)
        batch.delete_rows(where.table, [layout.PACKS + key for key in stale])
        batch.put_rows(where.table, [(layout.PACKS, b"")])
        database.write(batch)
        where.further_records = {}
        where.counted_to = b""
    database.sync()
    database.create(layout.COUNTED)


def _count_from(database: Database, where: Slice, start: bytes) -> None:
    found, counted_to = _read(where, start)
    sums = {lane: where.further_records.get(lane, 0) + more for lane, more in found.items() if more}
    batch = database.batch()
    batch.put_rows(where.table, [(layout.PACKS + x, layout.u64(y)) for x, y in sums.items()])
    if counted_to is None:
        batch.delete_rows(where.table, [layout.PACKS])
    else:
        batch.put_rows(where.table, [(layout.PACKS, counted_to)])
    database.write(batch)
    where.further_records.update(sums)
    where.counted_to = counted_to


def _read(where: Slice, start: bytes) -> tuple[Counter[NamespaceId], bytes | None]:
    """Return the further records by lane, and the first key that was not read, if there is one."""
    found, size_bytes = Counter[NamespaceId](), 0
    for rows, (key, value) in enumerate(where.table.scan(start, b"", layout.HEADERS)):
        if rows >= ROWS_MAX or size_bytes >= BYTES_MAX:
            return found, key
        with suppress(StoreError):  # the audit reports a row that cannot be decoded
            row = layout.decode_row(value)
            found[layout.split_slot(key)[0]] += further_records(where, row)
            size_bytes += row.blob_len
    return found, None
