"""Writes the messages that only extend their lanes, which nearly all do, without a read.

Such a message is the newest of a lane that has messages. It expires in an existing slice, fits
every quota, and has no sidecar. So it has no rival, evicts nothing, and the ledger knows
all that its rows need. `PendingWrite.place` decides every other message.

`Rows.add` and `layout.index_rows` make the same rows for those; change them together, with `audit`
and tests/oracle/store.py.
"""

from collections.abc import Iterable
from typing import Final

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.records.envelope import MARKER
from luxrelay.bus.records.pack import record_count
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.layout import BlobLocation
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.messages import IncomingMessage
from luxrelay.node.store.namespaces import NamespaceState
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.room import crowds_bytes
from luxrelay.node.store.sealing.writing import SealedWrite
from luxrelay.node.store.slices import NEVER, Slice, expiry_of
from luxrelay.node.store.writing.rows import Part, stage_state

_SLOT: Final = slice(c.OFFSET_NAMESPACE, c.OFFSET_TIMESTAMP)
_TIMESTAMP: Final = slice(c.OFFSET_TIMESTAMP, c.OFFSET_COMMITMENT)
_EXPIRY: Final = slice(8, 16)
"""The position of the expiry time in a header row."""


class Append:
    """One atomic write to one slice; nothing is visible before `commit`."""

    def __init__(self, database: Database, ledger: Ledger, config: RelayStoreConfig) -> None:
        self._database, self._ledger, self._config = database, ledger, config
        self.changed: dict[NamespaceId, tuple[NamespaceState, Part, MsgHeader]] = {}
        """Each lane's new state, its sums in the slice, and its newest header."""
        self._where: Slice | None = None
        self._rows: dict[bytes, bytes] = {}
        self._cached: dict[bytes, bytes] = {}
        """The header rows by message id."""
        self._contents: list[bytes] = []
        self._size_bytes = 0
        self._room_bytes = config.max_storage_bytes - ledger.counted_bytes
        """The least that is free in the store and in the accounts of the lanes."""
        self._first_ms = self._due_ms = NEVER
        self._runs = SealedWrite(ledger.runs, ledger.quotas)

    def take(self, messages: Iterable[IncomingMessage], now_ms: int) -> int:
        """Add messages up to the first that needs a decision; return how many that were."""
        for message in messages:
            if not self._take(message, now_ms):
                break
        return len(self._contents)

    def _take(self, message: IncomingMessage, now_ms: int) -> bool:
        ledger, header, blob = self._ledger, message.header, message.blob or b""
        name, parent, timestamp = header.namespace_id, message.parent, header.timestamp
        lane = self.changed.get(name)
        state = ledger.states.get(name) if lane is None else lane[0]
        if state is None or not state.messages or header.seq <= state.latest:
            return False
        is_special = message.sidecar is not None or message.expires_at or message.excerpt
        if is_special or parent != state.parent:
            return False
        expires_at = expiry_of(self._config, parent, message.received_at, timestamp)
        where = self._where or ledger.slices.at(expires_at)
        if where is None or expires_at <= now_ms or not where.first_ms <= expires_at < where.end_ms:
            return False
        if lane is None:
            self._room_bytes = min(self._room_bytes, ledger.quotas.free_bytes(name, parent))
        encoded = header.encode()
        charge = layout.INDEX_COSTS[bool(blob)] + len(encoded) + len(message.source) + len(blob)
        free = self._room_bytes - self._size_bytes
        if charge > free or (crowds_bytes(state.size_bytes, free) and self._may_refuse(state)):
            return False

        state, part = (state.copy(), Part(where, name)) if lane is None else lane[:2]
        self.changed[name], self._where = (state, part, header), where
        if timestamp < (before_ms := state.latest_timestamp if lane is None else lane[2].timestamp):
            state.note_descent(state.latest, before_ms)
        ttl_ms = expires_at - timestamp
        if state.pauses or state.newest_ms <= timestamp - ttl_ms:  # spares most messages the call
            state.note_pause(header.seq, timestamp, ttl_ms)
        state.hold(header.seq)
        state.saw(header.seq, timestamp, message.received_at)
        state.messages += 1
        state.size_bytes += charge
        part.count(header.seq, charge, expires_at, header.sender_pub_key)
        part.blob_bytes += len(blob)
        if blob.startswith(MARKER) and where.is_counted(encoded[_SLOT] + header.content_id):
            part.further_records += record_count(blob[: header.blob_len]) - 1
        self._size_bytes += charge
        self._first_ms, self._due_ms = min(self._first_ms, timestamp), min(self._due_ms, expires_at)
        self._add_rows(message, encoded, expires_at)
        if blob or not header.blob_len:
            self._runs.add(header, state, blob, message.received_at, rival=False)
        return True

    def _may_refuse(self, state: NamespaceState) -> bool:
        """Return whether a large lane may be refused before a limit is reached."""
        quotas = self._ledger.quotas
        evicts = quotas.evicts(quotas.account_of(state.namespace_id, state.parent))
        return self._config.closed_network and not evicts

    def _add_rows(self, message: IncomingMessage, encoded: bytes, expires_at: int) -> None:
        """Cut keys and values from the bytes that came, so that no field is encoded again."""
        rows, blob, source = self._rows, message.blob or b"", message.source
        slot, timestamp, content = encoded[_SLOT], encoded[_TIMESTAMP], message.header.content_id
        lengths = len(blob), len(source), len(encoded)
        apart = len(blob) > self._config.inline_blob_bytes_max
        place = BlobLocation.APART if apart else bool(blob)
        head = layout.pack_head(message.received_at, expires_at, 0, place, *lengths)
        key, message_id, expiry = slot + content, message.header.message_id, head[_EXPIRY]
        row = head + source + encoded + (b"" if apart else blob)
        rows[layout.HEADERS + key] = self._cached[message_id] = row
        rows[layout.TOPICS + message.parent + timestamp + key] = expiry
        rows[layout.TIMES + timestamp + key] = expiry
        rows[layout.CONTENTS + content] = slot + timestamp + expiry
        rows[layout.SLOTS + message_id] = slot
        if blob:
            rows[layout.REFERENCES + message.header.blob_commitment + key] = bytes([place])
            if apart:
                rows[layout.BLOBS + message.header.blob_commitment] = blob
        elif message.header.blob_len:
            rows[layout.LACKING + message.header.blob_commitment + key] = b""
        if message.header.tfhe_sidecar is not None:  # a message with its sidecar is not appended
            rows[layout.LACKING + message.header.tfhe_sidecar.commitment + key] = b""
        self._contents.append(content)

    def commit(self) -> bool:
        """Write the messages to the database and the ledger; False if there are none.

        Raises:
            StoreError: nothing has changed.

        """
        if (where := self._where) is None:
            return False
        ledger, batch, states = self._ledger, self._database.batch(), []
        # In the order of the keys, which RocksDB inserts a third faster.
        batch.put_rows(where.table, sorted(self._rows.items()))
        for name, (state, part, newest) in self.changed.items():
            state.latest_hash, state.latest_timestamp = newest.header_hash, newest.timestamp
            part.stage(batch)
            stage_state(batch, state, ledger.states[name])
            states.append(state)
        self._runs.stage(batch)
        contents = b"".join(self._contents)
        with ledger.lock:
            self._database.write(batch)
            ledger.publish(states, len(self._contents), self._size_bytes)
            for _, part, _ in self.changed.values():
                part.publish()
            where.tree.extend(contents)
            ledger.tree.extend(contents)
        self._runs.publish()
        ledger.hot.keep_all(self._cached, self._due_ms)
        ledger.came(self._first_ms)
        return True
