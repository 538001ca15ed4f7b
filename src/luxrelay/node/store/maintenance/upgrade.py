"""Opens a data folder, upgrading an older layout in place.

The folder's marker is set first, so that older versions refuse the folder from then on. Messages
then move in batches of `MESSAGES_PER_BATCH`: each puts all their rows into their slices and removes
their old header rows. A crash between batches loses nothing, and the next opening continues with
the remaining header rows. The version row is written last; then the old tables are dropped.

Times are computed from the messages, so none is dated zero and deleted for it. The upgrade reads
and writes each message once and needs half as much disk again while it runs.

Layout 1 to 2: a namespace row gains the archive's watermark. Layout 2 to 3: messages lie in slices
instead of one table per kind of row, and their rows are charged differently. A new layout changes
`layout.LAYOUT_VERSION` and needs a fixture in tests/unit/node/store/maintenance/data.

Source: retention document, "Backward-compatibility"; ADR 0006 §1, §6; decisions J4, J8, P43.
"""

from itertools import islice
from pathlib import Path
from typing import Final

from luxrelay.bus import ContentId
from luxrelay.errors import StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.durability.folder import Folder
from luxrelay.node.store.durability.reserve import Reserve
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.writing.rows import Rows


def open_for_writing(path: Path, config: RelayStoreConfig) -> tuple[Folder, Database]:
    """Return the claimed folder and its database, of the present layout.

    Raises:
        StoreError: ``store.foreign``, ``store.version``, ``store.locked``, ``store.corrupt`` or
            ``store.io``. A folder that is not ours, or not free, is as it was.

    """
    folder = Folder.claim(path, layout.LAYOUT_VERSION)
    try:
        with Reserve(path).lent():
            database = _open(folder, config, read_only=False)
        try:
            bring_up_to_date(folder, database, config)
        except BaseException:
            database.close()
            raise
    except BaseException:
        folder.release()
        raise
    return folder, database


def open_for_reading(path: Path, config: RelayStoreConfig) -> tuple[Folder, Database]:
    """Return the folder, unclaimed, and its database as it is now.

    Raises:
        StoreError: ``store.foreign``, ``store.version``, ``store.corrupt`` or ``store.io``.

    """
    folder = Folder.look(path, layout.LAYOUT_VERSION)
    return folder, _open(folder, config, read_only=True)


def _open(folder: Folder, config: RelayStoreConfig, *, read_only: bool) -> Database:
    return Database.open(
        folder.database,
        layout.FAMILIES,
        write_buffer_bytes=config.write_buffer_bytes,
        block_cache_bytes=config.block_cache_bytes,
        wal_bytes_max=config.wal_bound(),
        compacted_files=config.compacted_files(),
        read_only=read_only,
    )


MESSAGES_PER_BATCH: Final = 1_000

_STATE_TAIL_BYTES: Final = 9
"""What layout 2 adds to a namespace row."""
_HEADERS: Final = "headers"
_BLOBS: Final = "blobs"
_HELD: Final = "held"
_OLD_TABLES: Final = (
    _HEADERS,
    "times",
    "expiries",
    "senders",
    "slots",
    "contents",
    _HELD,
    "references",
    _BLOBS,
)
"""The tables of layouts 1 and 2 that layout 3 has no more."""


def bring_up_to_date(folder: Folder, database: Database, config: RelayStoreConfig) -> None:
    """Upgrade the database to the current layout, or initialize an empty one.

    Raises:
        StoreError: ``store.version`` for a newer one; ``store.corrupt`` when the version row or a
            blob is missing; ``store.io``.

    """
    value = database.get(layout.META, layout.VERSION_KEY)
    if value is None:
        if next(database.keys(layout.NAMESPACES, b"", b""), None) is not None:
            raise StoreError("the version row is missing", code="store.corrupt")
        _finish(database)
        return
    version = layout.decode_version(value)
    if version > layout.LAYOUT_VERSION:
        raise StoreError(
            f"the store has layout {version}, this version knows {layout.LAYOUT_VERSION}",
            code="store.version",
        )
    if version < layout.LAYOUT_VERSION:
        folder.mark(layout.LAYOUT_VERSION)
        _widen_states(database)
        _move_messages(database, config)
        _finish(database)
    for name in _OLD_TABLES:
        if name in database.names:
            database.drop(name)


def _finish(database: Database) -> None:
    batch = database.batch()
    batch.put(layout.META, layout.VERSION_KEY, layout.encode_version())
    database.write(batch)
    database.sync()


def _widen_states(database: Database) -> None:
    """Add the field for the watermark to every namespace row."""
    batch = database.batch()
    for namespace, value in database.scan(layout.NAMESPACES, b"", b""):
        if len(value) == layout.STATE_BYTES - _STATE_TAIL_BYTES:
            batch.put(layout.NAMESPACES, namespace, value + bytes(_STATE_TAIL_BYTES))
    database.write(batch)


def _move_messages(database: Database, config: RelayStoreConfig) -> None:
    ledger = Ledger.load(database, config)
    left = database.scan(_HEADERS, b"", b"")
    while some := list(islice(left, MESSAGES_PER_BATCH)):
        batch = database.batch()
        rows = Rows(ledger.slices, batch, ledger.states)
        slots: dict[bytes, dict[ContentId, bytes]] = {}
        for key, value in some:
            slots.setdefault(key[: layout.SLOT_BYTES], {})
            _move(database, ledger, rows, key, value)
            batch.delete(_HEADERS, key)
        rows.finish(slots)
        database.write(batch)
        rows.publish(ledger.tree)
    batch = database.batch()
    for namespace, state in ledger.states.items():
        state.size_bytes = sum(share.size_bytes for _, share in ledger.slices.share(namespace))
        batch.put(layout.NAMESPACES, namespace, layout.encode_state(state))
    database.write(batch)


def _move(database: Database, ledger: Ledger, rows: Rows, key: bytes, value: bytes) -> None:
    row = layout.decode_row(value)
    where = ledger.slices.take(row.expires_at)
    slot, content = key[: layout.SLOT_BYTES], ContentId(key[layout.SLOT_BYTES :])
    part = rows.part(where, slot)
    part.count(layout.split_slot(slot)[1], layout.charge_bytes(row), row.expires_at, row.sender)
    rows.add(part, slot, content, row, value)
    if row.place is layout.BlobLocation.APART:
        blob = database.get(_BLOBS, row.commitment)
        if blob is None:
            raise StoreError("a blob is missing", where=key.hex(), code="store.corrupt")
        rows.add_blob(where, key, row.commitment, blob)
    if _HELD in database.names and database.get(_HELD, key) is not None:
        rows.hold(where, key)
