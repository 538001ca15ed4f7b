"""`RepeatFinder`: which records repeat the id of an earlier record of their key.

The rule is that of `luxrelay.bus.records.repeats`, among the records that the policy admits. It
depends only on the set of records, so all relays agree, whichever of the two came first.

Time is cut into windows. A row has the *uses* of an id in one, as the orders of their records: the
first, and the last few.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from hashlib import sha256
from typing import Final

from luxrelay.bus.erasure.orders import Erasures, OrderScope
from luxrelay.bus.records.repeats import repeat_name
from luxrelay.bus.tables.keyed import ORDER_BYTES, KeyedRecord, key_hash, order_ms
from luxrelay.node.store import layout
from luxrelay.node.store.rocks import RowBatch
from luxrelay.node.store.tables import rows
from luxrelay.node.store.tables.entry import OpenEntry
from luxrelay.node.store.tables.rows import TableState
from luxrelay.node.store.tables.topic_table import TopicTable

WINDOWS_MAX: Final = 1024
_HASH_BYTES: Final = 16
_LAST_USES: Final = 7
_OLD_USE_BYTES: Final = ORDER_BYTES + 12
"""In rows of 0.9.0, hashes of the sender and the payload follow each order."""


class RepeatFinder:
    """Finds the repeats among the records of one write.

    Args:
        table: Has the rows.
        window_ms: For how long an id counts.
        oldest_ms: The ids of older records are forgotten.
        erasures: The ids of an erased key or topic are free again.
        deleted_ms: So are those up to this time, when the topic was deleted.
        is_refused: Returns whether the policy now refuses the record with an order.
    """

    def __init__(
        self,
        table: TopicTable,
        window_ms: int,
        oldest_ms: int,
        erasures: Erasures,
        *,
        deleted_ms: int,
        is_refused: Callable[[bytes], bool],
    ) -> None:
        self._table = table
        self._erased_keys = erasures.keys.get(table.topic, {})
        erased_ms = erasures.until_ms[OrderScope.TOPIC].get(table.topic, -1)
        self.emptied_ms = max(erased_ms, deleted_ms or -1)
        """The time up to which the whole topic is deleted or erased, or -1."""
        self._is_refused = is_refused
        self._window_ms = window_ms
        self._oldest_ms = oldest_ms
        self._new: dict[int, dict[tuple[str, str], list[bytes]]] = defaultdict(dict)
        """Maps the start of a window, and then a key and an id, to the orders of its new uses."""

    def add(self, entry: OpenEntry, records: Iterable[KeyedRecord]) -> None:
        """Note those of some records that have an id."""
        timestamp = entry.header.timestamp
        uses = self._new[timestamp - timestamp % self._window_ms]
        for name, use in _uses_of(entry, records):
            uses.setdefault(name, []).append(use)

    def may_have_forgotten(self, entry: OpenEntry) -> bool:
        """Return whether the rows around an entry's time may be gone."""
        return entry.header.timestamp < self._oldest_ms + self._window_ms

    def among(self, records: Iterable[tuple[OpenEntry, int]]) -> list[tuple[bytes, bytes]]:
        """Return the orders of repeat and original among some records, without any row."""
        uses: defaultdict[tuple[str, str], set[bytes]] = defaultdict(set)
        for entry, index in records:
            for name, use in _uses_of(entry, [entry.by_index[index]]):
                uses[name].add(use)
        return [pair for each in uses.values() for pair in self._repeats(sorted(each))]

    def find(self, state: TableState, batch: RowBatch) -> list[tuple[str, bytes, bytes]]:
        """Add the rows; return key and order of each repeat, and the order that it repeats."""
        found: list[tuple[str, bytes, bytes]] = []
        written: dict[int, dict[bytes, bytes]] = {}
        for start_ms, new in sorted(self._new.items()):
            hashed = {_hash_of(*each): each for each in new}
            names = sorted(hashed)  # in this order, RocksDB reads and inserts them faster
            before_ms = start_ms - self._window_ms
            unsaved = written.get(before_ms, {})
            own = written[start_ms] = {}
            stored = (
                self._stored(x, names) for x in (before_ms, start_ms, start_ms + self._window_ms)
            )
            added = 0
            for name, before, held, after in zip(names, *stored, strict=True):
                uses = new[hashed[name]]
                added += not held
                if len(uses) == 1 and not (before or held or after or name in unsaved):
                    own[name] = uses[0]
                    continue
                key, _ = hashed[name]
                erased_ms = self._erased_keys.get(key_hash(self._table.topic, key), -1)
                freed_ms = max(erased_ms, self.emptied_ms)
                inside = sorted({*uses, *self._uses_in(held, freed_ms)})
                own[name] = b"".join([inside[0], *inside[1:][-_LAST_USES:]])
                earlier = self._uses_in(unsaved.get(name) or before, freed_ms)
                around = [*earlier, *inside, *self._uses_in(after, freed_ms)]
                found += ((key, *each) for each in self._repeats(around))
            prefix = self._table.key(rows.IDS, start_ms.to_bytes(8))
            table = self._table.database.table(layout.TABLES)
            batch.put_rows(table, ((prefix + name, value) for name, value in own.items()))
            state.id_rows[_label(start_ms)] = state.id_rows.get(_label(start_ms), 0) + added
        return found

    def _repeats(self, uses: list[bytes]) -> Iterator[tuple[bytes, bytes]]:
        """Yield the order of each repeat among ascending uses, and of its original."""
        recent = deque[bytes]()
        for use in uses:
            while recent and order_ms(use) - order_ms(recent[0]) >= self._window_ms:
                recent.popleft()
            recent.append(use)
            if recent[0] != use:
                yield use, recent[0]

    def _uses_in(self, row: bytes | None, after_ms: int) -> list[bytes]:
        """Return the uses of a row that are neither freed nor refused."""
        if not row:
            return []
        # No row is long enough to be a multiple of both sizes.
        step = _OLD_USE_BYTES if len(row) % ORDER_BYTES else ORDER_BYTES
        uses = (row[at : at + ORDER_BYTES] for at in range(0, len(row), step))
        return [each for each in uses if order_ms(each) > after_ms and not self._is_refused(each)]

    def _stored(self, start_ms: int, names: list[bytes]) -> list[bytes | None]:
        if start_ms < 0 or _label(start_ms) not in self._table.state.id_rows:
            return [None] * len(names)
        start = start_ms.to_bytes(8)
        return self._table.get_many(rows.IDS, [start + name for name in names])

    def forget(self, state: TableState, batch: RowBatch, bytes_max: int) -> None:
        """Delete the windows that are too old, and the oldest of too many."""
        for label in sorted(state.id_rows):
            # One that has just been used may be used again, by entries that have waited long.
            start_ms = int(label, 16)
            is_old = start_ms + self._window_ms < self._oldest_ms and start_ms not in self._new
            is_too_large = rows.ID_BYTES * sum(state.id_rows.values()) > bytes_max
            if not (is_old or is_too_large or len(state.id_rows) > WINDOWS_MAX):
                return
            prefix = self._table.key(rows.IDS, bytes.fromhex(label))
            batch.delete_range(layout.TABLES, prefix, layout.after(prefix))
            del state.id_rows[label]


def _uses_of(
    entry: OpenEntry, records: Iterable[KeyedRecord]
) -> Iterator[tuple[tuple[str, str], bytes]]:
    """Yield key and id, and the use, of those of an entry's records that have an id."""
    for index, key, record_id, _ in records:
        if record_id:
            yield (key, record_id), entry.order_of(index)


def _hash_of(key: str, record_id: str) -> bytes:
    return sha256(repeat_name(record_id, key).encode()).digest()[:_HASH_BYTES]


def _label(start_ms: int) -> str:
    return f"{start_ms:016x}"
