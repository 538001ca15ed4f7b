"""Builds the index by topic and time in a store that lacks it.

The empty table `layout.INDEXED` says that the ``topics`` rows are complete.

Without that table the index is made again from the ``times`` rows. The table is created once the
rows are synced, so after a crash the work starts over, and no message is changed by it.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from luxrelay.bus import constants as c
from luxrelay.node.store import layout
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.slices import slice_tables

ROWS_PER_BATCH: Final = 10_000


def complete_topic_index(database: Database) -> None:
    """Add the missing ``topics`` rows and delete orphaned ones, unless the index is complete.

    Raises:
        StoreError: ``store.corrupt`` or ``store.io``.

    """
    if layout.INDEXED in database.names:
        return
    states = database.scan(layout.NAMESPACES, b"", b"")
    parents = {name: layout.decode_state(name, value).parent for name, value in states}

    def topic_key(time_key: bytes) -> bytes:
        namespace = time_key[8 : 8 + c.NAMESPACE_BYTES]
        return layout.TOPICS + parents.get(namespace, namespace) + time_key

    for table in slice_tables(database):
        for keys in _batches(table.keys(b"", b"", layout.TOPICS)):
            batch = database.batch()
            batch.delete_rows(table, [layout.TOPICS + key for key in keys])
            database.write(batch)
        for rows in _batches(table.scan(b"", b"", layout.TIMES)):
            batch = database.batch()
            batch.put_rows(table, [(topic_key(key), expiry) for key, expiry in rows])
            database.write(batch)
    database.sync()
    database.create(layout.INDEXED)


def _batches[Row](rows: Iterator[Row]) -> Iterator[list[Row]]:
    while some := list(islice(rows, ROWS_PER_BATCH)):
        yield some
