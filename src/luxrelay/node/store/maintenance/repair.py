"""`salvage`: copies the readable messages that verify from a damaged database into a new one.

Theory of operation
-------------------
*Decides* which messages of a damaged database are whole.
*What proves itself*: a header row whose key is the namespace, sequence and content id of the header
in it, and whose blob has the length and the commitment that the header names. Checksums of blocks
stay on, so a row is what was written or cannot be read.
*Machine*: a copy of the files is opened for reading; when that fails, RocksDB rebuilds the copy's
manifest from its table files and logs first. Each slice's header rows are read in order; where a
block is damaged the reader goes on behind it, in steps that double until a row can be read. Every
message found is put into the fresh database as it was, by the rules of a put (J11), with a time to
live that gives the expiry it had. Heads never go back: floors, latest sequences and watermarks of
the old state rows are kept where these can be read, so that what is missing is a hole to catch up.
*The damaged folder is not changed*, and nothing is written but into the new one.
*Bounds*: ROWS_PER_BATCH messages in memory; the disk holds the data twice while it runs, or three
times if the new folder is on another file system.
*What else to change when you change this*: `layout`, `luxrelay store repair`.

Source: docs/explanation/store.md; ADR 0006; decisions P9, J11.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.bus import MsgHeader, NamespaceId, VerdictKind, check_sidecar, sha3_commitment
from luxrelay.bus import constants as c
from luxrelay.bus.crypto.kzg_blob import wire_len
from luxrelay.bus.erasure.orders import omitted_by
from luxrelay.bus.header import check_wire_blob
from luxrelay.errors import HeaderError, StoreArgumentError, StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.displaced import rows as displaced
from luxrelay.node.store.durability.folder import Folder
from luxrelay.node.store.layout import BlobLocation, MessageRow
from luxrelay.node.store.ledger import Ledger, read_state
from luxrelay.node.store.maintenance.topic_index import complete_topic_index
from luxrelay.node.store.maintenance.upgrade import bring_up_to_date
from luxrelay.node.store.messages import IncomingMessage
from luxrelay.node.store.namespaces import NamespaceState
from luxrelay.node.store.released import salvage_ranges
from luxrelay.node.store.rocks import Database, RocksTable, rebuild
from luxrelay.node.store.tables.salvage import salvage_tables
from luxrelay.node.store.writing.batch import PendingWrite
from luxrelay.node.store.writing.releasing import ReleaseWrite

ROWS_PER_BATCH: Final = 1_000
_COPY: Final = "salvage"
"""Folder of the copy, in the new one."""


@dataclass(slots=True)
class Salvage:
    """The result of a salvage."""

    messages: int = 0
    """Messages in the new store."""
    refused: int = 0
    """Rows that could be read and did not prove themselves."""
    blobs_lost: int = 0
    """Blobs and sidecars that are missing or wrong: the header is kept, they are fetched again."""
    damaged: int = 0
    """Damaged regions that the scan had to skip."""
    expected: int = 0
    """Messages that the old state rows count, as far as these could be read."""
    rebuilt: bool = False
    """True when the manifest had to be rebuilt."""


def salvage(old: Path, new: Path, config: RelayStoreConfig) -> Salvage:
    """Copy the messages of ``old`` that can be read and verified into a new store in ``new``.

    Args:
        old: A store's folder; no process has it open.
        new: A folder that is missing or empty.
        config: Blob and slice sizes of the new store; nothing is evicted for its bounds.

    Raises:
        StoreArgumentError: ``new`` is not empty.
        StoreError: ``store.foreign`` or ``store.locked`` for ``old``; ``store.io``.

    """
    if fs.exists(new) and any(new.iterdir()):
        raise StoreArgumentError("the folder for the repaired store is not empty", where=str(new))
    source = Folder.claim(old, layout.LAYOUT_VERSION)
    try:
        return salvage_database(source.database, new, config)
    finally:
        source.release()


def salvage_database(database: Path, new: Path, config: RelayStoreConfig) -> Salvage:
    """Do what `salvage` does, for a caller that has locked the store of ``database``."""
    target = Folder.claim(new, layout.LAYOUT_VERSION)
    copy = new / _COPY
    try:
        shutil.copytree(database, copy, copy_function=_link_or_copy)
        return _salvage(copy, target, config)
    except OSError as error:
        raise StoreError(f"the copy failed: {error.strerror or error}", where=str(new)) from error
    finally:
        shutil.rmtree(copy, ignore_errors=True)
        target.release()


def _link_or_copy(source: str, target: str) -> None:
    """Link a table file: RocksDB never changes one, and a copy would fail at a bad sector."""
    if source.endswith(".sst"):
        with suppress(OSError):  # another file system
            os.link(source, target)
            return
    shutil.copy2(source, target)


def _salvage(copy: Path, target: Folder, config: RelayStoreConfig) -> Salvage:
    result = Salvage()
    database = _open(copy, config, result)
    try:
        fresh = Database.open(
            target.database,
            layout.FAMILIES,
            write_buffer_bytes=config.write_buffer_bytes,
            block_cache_bytes=config.block_cache_bytes,
        )
        try:
            bring_up_to_date(target, fresh, config)
            complete_topic_index(fresh)
            _fill(database, fresh, config, result)
            fresh.create(layout.FORGOTTEN_LIST)  # so the next opening knows that the store is new
            fresh.sync()
        finally:
            fresh.close()
    finally:
        with suppress(StoreError):  # a copy that is thrown away; what it holds has been read
            database.close()
    return result


def _open(copy: Path, config: RelayStoreConfig, result: Salvage) -> Database:
    def attempt() -> Database:
        return Database.open(
            copy,
            layout.FAMILIES,
            write_buffer_bytes=config.write_buffer_bytes,
            block_cache_bytes=config.block_cache_bytes,
        )

    try:
        return attempt()
    except StoreError:
        result.rebuilt = True
        rebuild(copy)
        return attempt()


def _fill(database: Database, fresh: Database, config: RelayStoreConfig, result: Salvage) -> None:
    bounds = 2**62
    config = replace(
        config,
        max_storage_bytes=bounds,
        namespace_quota_bytes=bounds,
        namespace_quotas={},
        retention_window_ms=bounds,
        namespaces_max=bounds,
    )
    states = _states(database)
    result.expected = sum(state.messages for state in states.values())
    parents = _parents(database) | {name: state.parent for name, state in states.items()}
    ledger = Ledger.load(fresh, config)
    waiting: list[IncomingMessage] = []
    for name in sorted(name for name in database.names if name.startswith("slice-")):
        table = database.table(name)
        for key, value in _readable(table, result):
            found = _proven(table, key, value, parents, result)
            if found is not None:
                waiting.append(found)
            if len(waiting) == ROWS_PER_BATCH:
                _put(fresh, ledger, config, waiting)
                waiting.clear()
    _put(fresh, ledger, config, waiting)
    _restore_heads(database, fresh, ledger, config, states)
    result.messages = ledger.messages
    _copy_documents(database, fresh)
    result.damaged += salvage_tables(database, fresh)


def _states(database: Database) -> dict[NamespaceId, NamespaceState]:
    """Return the old state rows that can be read."""
    states: dict[NamespaceId, NamespaceState] = {}
    for family in (layout.FORGOTTEN, layout.NAMESPACES):
        with suppress(StoreError):
            for key, value in database.scan(family, b"", b""):
                with suppress(StoreError):
                    states[NamespaceId(key)] = read_state(database, key, value)
    return states


def _parents(database: Database) -> dict[NamespaceId, NamespaceId]:
    """Return the parents from the index of lanes, for the lanes whose state rows are lost."""
    parents, width = {}, c.NAMESPACE_BYTES
    with suppress(StoreError):
        for key in database.keys(layout.LANES, b"", b""):
            parents[NamespaceId(key[width:])] = NamespaceId(key[:width])
    return parents


def _readable(table: RocksTable, result: Salvage) -> Iterator[tuple[bytes, bytes]]:
    """Yield the header rows that can be read, in order."""
    position, step = b"", 1
    while True:
        last = b""
        try:
            for key, value in table.scan(position, b"", layout.HEADERS):
                last, step = key, 1
                yield key, value
        except StoreError:
            result.damaged += step == 1
        else:
            return
        behind = _key_after(last or position, step)
        if not behind:
            return
        position, step = behind, step * 2


def _key_after(key: bytes, step: int) -> bytes:
    """Return the key ``step`` slots after ``key``; a large step skips whole namespaces."""
    width = layout.SLOT_BYTES
    number = int.from_bytes(key[:width].ljust(width, b"\x00"), "big") + step
    return number.to_bytes(width, "big") if number < 256**width else b""


def _proven(
    table: RocksTable,
    key: bytes,
    value: bytes,
    parents: dict[NamespaceId, NamespaceId],
    result: Salvage,
) -> IncomingMessage | None:
    """Return the message of a row with its expiry, None when the row does not prove itself."""
    try:
        row = layout.decode_row(value)
        header = MsgHeader.decode(row.header)
        if layout.slot_key(header.namespace_id, header.seq) + header.content_id != key:
            result.refused += 1
            return None
        blob = _blob(table, row, header)
        excerpt = row.excerpt if row.excerpt and omitted_by(header, row.excerpt) else b""
        result.blobs_lost += not (blob or excerpt) and row.place is not BlobLocation.ABSENT
        sidecar = _sidecar(table, key, header) if row.sidecar_len else None
        result.blobs_lost += sidecar is None and row.sidecar_len > 0
        return IncomingMessage(
            header=header,
            blob=blob,
            parent=parents.get(header.namespace_id, header.namespace_id),
            received_at=row.received_at,
            source=row.source,
            sidecar=sidecar,
            expires_at=row.expires_at,
            excerpt=excerpt,
        )
    except StoreError, StoreArgumentError, HeaderError:
        result.refused += 1
        return None


def _sidecar(table: RocksTable, key: bytes, header: MsgHeader) -> bytes | None:
    try:
        sidecar = table.get(layout.SIDECARS + key)
    except StoreError:
        return None
    return sidecar if sidecar and check_sidecar(header, sidecar).accepted else None


def _blob(table: RocksTable, row: MessageRow, header: MsgHeader) -> bytes | None:
    blob: bytes | None = row.inline_blob
    if row.place is BlobLocation.APART:
        try:
            blob = table.get(layout.BLOBS + row.commitment)
        except StoreError:
            return None
    if not blob or len(blob) != wire_len(header):
        return None
    if header.flags & c.FLAG_KZG_COMMITMENT:
        # Without the extra it is kept unchecked: its proofs were verified when it was stored.
        return None if check_wire_blob(header, blob).kind is VerdictKind.REJECT else blob
    return blob if sha3_commitment(blob) == header.blob_commitment else None


def _put(
    fresh: Database, ledger: Ledger, config: RelayStoreConfig, messages: list[IncomingMessage]
) -> None:
    """Write messages to the new database, each with its original expiry."""
    pending = PendingWrite(fresh, ledger, config)
    for message in messages:
        pending.place(message, 0)
    pending.commit()


def _restore_heads(
    database: Database,
    fresh: Database,
    ledger: Ledger,
    config: RelayStoreConfig,
    states: dict[NamespaceId, NamespaceState],
) -> None:
    """Raise heads and archive watermarks to their old values, and keep what queues released."""
    for namespace, old in states.items():
        pending = ReleaseWrite(fresh, ledger, config)
        pending.resume(namespace, old)
        pending.record(namespace, salvage_ranges(database, namespace))
        pending.commit()


def _copy_documents(database: Database, fresh: Database) -> None:
    """Documents, names of topics and displaced messages are copied as far as they can be read."""
    batch = fresh.batch()
    losers = displaced.MESSAGES, displaced.SIDECARS, displaced.LOSSES
    of_topics = layout.TOPIC_PREFIX, layout.MARK_PREFIX, layout.MARKED_PREFIX, layout.HOLD_PREFIX
    for prefix in (b"document/", layout.ROUTES_PREFIX, layout.BROUGHT_PREFIX, *of_topics, *losers):
        with suppress(StoreError):
            for key, value in database.scan(layout.META, prefix, layout.after(prefix)):
                batch.put(layout.META, key, value)
    fresh.write(batch)
