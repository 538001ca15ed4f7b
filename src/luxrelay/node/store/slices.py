"""`Slices`: the messages, partitioned by expiry time into one table for each span.

*Decides* which table has a message's rows, and which tables a reader must search. `PendingWrite`
writes into slices, and `StoreWriter` drops them.

*A slice* has every row of each message whose expires_at lies in its span, and nothing else.
Dropping its table deletes them all and frees their space at once, however many there are. Spans do
not overlap, so expires_at alone determines a message's slice.
*Totals*: a slice keeps rows with its totals for each namespace and sender, and a Merkle tree of its
ids, so dropping it updates the store's totals and tree without reading the messages.

*Reading* in key order merges the slices. Within a namespace their sequences hardly overlap, because
timestamps do not decrease, so a page reads one slice after the other.
*Threads*: only the writer changes anything. A reader takes the tuple ``live`` once, and can keep
reading a slice that is dropped meanwhile.

*Crash safety*: a slice's own row is written before its first message, and deleted in the batch that
retires it. Its table is dropped only after that batch is on disk, so no crash leaves a registered
slice without a table. A table without a row is garbage, and is dropped at opening.
*Bounds*: slices_max slices; beyond that, a neighbouring slice's span is widened.
*Related code*: `layout`, `batch`, `audit`, `repair`, `upgrade`.

Source: ADR 0006 §1; decisions P9, P12, J4; 21-12.
"""

import heapq
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final

from luxrelay.bus import NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.proofs.merkle import MerkleTree
from luxrelay.errors import StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.layout import SliceShare
from luxrelay.node.store.rocks import Database, RocksTable

_AHEAD_MAX: Final = 1_000
"""Rows of a topic that are read when a slice is dropped."""
NEVER: Final = 2**64
"""Later than every expires_at."""
_NAME: Final = "slice-"
_NO_TREES: Final[Mapping[int, MerkleTree]] = {}


def expiry_of(
    config: RelayStoreConfig, parent: NamespaceId, received_at: int, timestamp: int, own: int = 0
) -> int:
    """Return when a message expires: at the end of its TTL or of the retention window.

    A restored message has its ``own`` expiry in place of the TTL. One that a cut-off covers has
    always been expired.

    Source: P14, J2.
    """
    if timestamp <= config.cut_offs.latest_ms and config.cut_offs.covers(parent, timestamp):
        return 0
    return min(
        own or min(received_at, timestamp) + config.ttl_ms_of(parent),
        timestamp + config.retention_window_ms,
    )


class Slice:
    """One table of messages that expire within one span."""

    __slots__ = (
        "blob_bytes",
        "counted_to",
        "end_ms",
        "first_ms",
        "further_records",
        "held",
        "messages",
        "next_due",
        "number",
        "position",
        "seen_due",
        "senders",
        "shares",
        "size_bytes",
        "table",
        "tree",
    )

    def __init__(self, number: int, first_ms: int, end_ms: int, table: RocksTable) -> None:
        self.number = number
        self.first_ms = first_ms
        """The lowest expires_at of the span."""
        self.end_ms = end_ms
        """The first expires_at beyond it."""
        self.table = table
        self.shares: dict[NamespaceId, SliceShare] = {}
        """Its totals, by namespace."""
        self.further_records: dict[NamespaceId, int] = {}
        """The records of its packs beyond one each, by namespace."""
        self.counted_to: bytes | None = None
        """The first message key that `further_records` leaves out; None if it has all."""
        self.senders: dict[bytes, int] = {}
        """Messages by sender ‖ namespace."""
        self.tree = MerkleTree()
        """Its content ids."""
        self.messages = 0
        self.size_bytes = 0
        self.blob_bytes = 0
        """Its blob bytes; only those added since opening, unless blobs have their own limit."""
        self.held = 0
        """Rows of messages that wait for the archive (J8)."""
        self.next_due = first_ms
        """No message expires earlier, except those that wait for the archive."""
        self.position = b""
        """Where the sweep of its time index continues; empty between sweeps."""
        self.seen_due = NEVER
        """The earliest expires_at that the current sweep has skipped or that was added since."""

    def load(self, *, counts_blobs: bool = False, tree: MerkleTree | None = None) -> None:
        """Load the totals and the tree from the rows; a saved ``tree`` is used if it fits.

        Raises:
            StoreError: ``store.corrupt`` or ``store.io``.

        """
        for namespace, value in self.table.scan(b"", b"", layout.SHARES):
            share = layout.decode_share(value)
            self.shares[NamespaceId(namespace)] = share
            self.messages += share.messages
            self.size_bytes += share.size_bytes
        for key, value in self.table.scan(b"", b"", layout.SENDERS):
            self.senders[key] = layout.read_u64(value)
        for key, value in self.table.scan(b"", b"", layout.PACKS):
            if key:
                self.further_records[NamespaceId(key)] = layout.read_u64(value)
            else:
                self.counted_to = value
        self.held = sum(1 for _ in self.table.keys(b"", b"", layout.HELD))
        if counts_blobs:
            rows = self.table.scan(b"", b"", layout.HEADERS)
            self.blob_bytes = sum(layout.blob_bytes_of(value) for _, value in rows)
        if tree is not None and len(tree) == self.messages:
            self.tree = tree
        else:
            self.tree = MerkleTree(self.table.keys(b"", b"", layout.CONTENTS))

    def is_counted(self, key: bytes) -> bool:
        """Return whether `further_records` includes a message, given its key."""
        return self.counted_to is None or key < self.counted_to

    def get(self, kind: bytes, key: bytes) -> bytes | None:
        """Return the value of a row, None without one."""
        return self.table.get(kind + key)

    def last_of(self, namespace: NamespaceId) -> int:
        """Return the highest sequence of a namespace here, 0 without one."""
        key = self.table.last_key(namespace, layout.after(namespace), layout.HEADERS)
        return 0 if key is None else layout.split_slot(key)[1]

    def timestamp_at(self, namespace: NamespaceId, seq: int) -> int:
        """Return the newest timestamp in a slot here, 0 if it is empty."""
        slot = layout.slot_key(namespace, seq)
        rows = self.table.scan(slot, layout.after(slot), layout.HEADERS)
        return max((layout.decode_row(value).timestamp for _, value in rows), default=0)

    def dated_ahead(self, topic: NamespaceId, ttl_ms: int) -> dict[bytes, int]:
        """Return by lane the newest timestamp among a topic's messages that outlasts the slice.

        These have come from the future, and expire by their arrival. A peer may bring them again.
        """
        start = topic + layout.u64(max(0, self.end_ms - ttl_ms))
        rows = islice(self.table.scan_back(start, layout.after(topic), layout.TOPICS), _AHEAD_MAX)
        keys = sorted(key[len(topic) :] for key, _ in rows)
        return {key[8 : 8 + len(topic)]: int.from_bytes(key[:8]) for key in keys}

    def last_thinned(self) -> dict[NamespaceId, int]:
        """Return the highest sequence thinned here, by namespace (J3)."""
        found: dict[NamespaceId, int] = {}
        start = b""
        while slot := next(self.table.keys(start, b"", layout.THINNED), None):
            namespace = layout.split_slot(slot)[0]
            start = layout.after(namespace)
            last = self.table.last_key(namespace, start, layout.THINNED)
            found[namespace] = layout.split_slot(last or slot)[1]
            if not start:
                break
        return found


class Slices:
    """All slices of a store, read as if they were one table."""

    __slots__ = ("_config", "database", "live")

    def __init__(self, database: Database, config: RelayStoreConfig) -> None:
        self.database = database
        """Where everything is."""
        self._config = config
        self.live: tuple[Slice, ...] = ()
        """The registered slices, in the order of their spans."""

    @classmethod
    def load(
        cls,
        database: Database,
        config: RelayStoreConfig,
        *,
        trees: Mapping[int, MerkleTree] = _NO_TREES,
        read_only: bool = False,
    ) -> Slices:
        """Load the slices of ``database``, and drop the tables that no slice's row names.

        Args:
            database: The store's database.
            config: Bounds.
            trees: Saved Merkle trees, by slice number; the others are rebuilt from the rows.
            read_only: Drop nothing.

        Raises:
            StoreError: ``store.corrupt`` or ``store.io``.

        """
        slices = cls(database, config)
        prefix = layout.SLICE_PREFIX
        found = []
        for key, value in database.scan(layout.META, prefix, layout.after(prefix)):
            number, first_ms, end_ms = layout.decode_span(key, value)
            found.append(Slice(number, first_ms, end_ms, database.table(_name(number))))
            counts_blobs = config.blob_bound() is not None
            found[-1].load(counts_blobs=counts_blobs, tree=trees.get(number))
        slices.live = tuple(sorted(found, key=lambda each: each.first_ms))
        known = {layout.INDEXED, layout.COUNTED, layout.LETTERS, layout.FORGOTTEN_LIST, layout.RUNS}
        known.update(_name(each.number) for each in found)
        for name in database.names if not read_only else ():
            if name.startswith(_NAME) and name not in known:
                database.drop(name)
        return slices

    def at(self, expires_at: int) -> Slice | None:
        """Return the slice whose span has ``expires_at``, None without one."""
        live = self.live
        place = bisect_right(live, expires_at, key=_first_of) - 1
        return live[place] if place >= 0 and expires_at < live[place].end_ms else None

    def of(self, expires_at: int) -> Slice:
        """Return the slice of a stored message.

        Raises:
            StoreError: ``store.corrupt``: there is none.

        """
        found = self.at(expires_at)
        if found is None:
            raise StoreError(
                "a message's slice is missing", where=str(expires_at), code="store.corrupt"
            )
        return found

    def take(self, expires_at: int, stay_ms: int = 0) -> Slice:
        """Return the slice for an expiry time, creating it if necessary.

        ``stay_ms`` is as in `RelayStoreConfig.slice_width_ms`.

        Raises:
            StoreError: ``store.io``; nothing has changed.

        """
        found = self.at(expires_at)
        if found is not None:
            return found
        live = self.live
        place = bisect_right(live, expires_at, key=_first_of)
        width = self._config.slice_width_ms(stay_ms)
        first = max(expires_at // width * width, live[place - 1].end_ms if place else 0)
        end = expires_at // width * width + width
        if place < len(live):
            end = min(end, live[place].first_ms)
        if len(live) >= self._config.slices_max:
            return self._widen(live[place - 1] if place else live[0], first, end)
        number = 1 + max((each.number for each in live), default=0)
        if _name(number) in self.database.names:  # left by a write that failed
            self.database.drop(_name(number))
        made = Slice(number, first, end, self.database.create(_name(number)))
        self._write_span(number, first, end)
        made.next_due = NEVER
        self.live = (*live[:place], made, *live[place:])
        return made

    def retire(self, gone: Slice) -> None:
        """Remove a slice from `live`; its current readers can continue."""
        self.live = tuple(each for each in self.live if each is not gone)

    def drop(self, gone: Slice) -> None:
        """Drop a retired slice's table; its files are deleted after its last reader ends.

        Raises:
            StoreError: ``store.io``; the next opening of the store tries again.

        """
        self.database.drop(_name(gone.number))

    def get(self, kind: bytes, key: bytes) -> bytes | None:
        """Return the value of a row, None without one; the youngest slices are asked first."""
        if kind == layout.HEADERS:
            live = [each for each, _ in self._holding(key, key + b"\x00")]
        else:
            live = list(reversed(self.live))
        for each in live:
            value = each.table.get(kind + key)
            if value is not None:
                return value
        return None

    def scan(self, kind: bytes, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield rows of one kind from ``start`` to below ``stop`` (empty: to the end), in order."""

        def opened(each: Slice) -> Iterator[tuple[bytes, bytes]]:
            return each.table.scan(start, stop, kind)

        def bound(key: bytes) -> tuple[bytes, bytes]:
            return key, b""

        return _merged(self._sources(kind, start, stop), opened, bound)

    def scan_back(self, kind: bytes, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows that `scan` would yield, the last one first."""
        tables = [each.table for _, each in self._sources(kind, start, stop)]
        yield from heapq.merge(
            *(each.scan_back(start, stop, kind) for each in tables), reverse=True
        )

    def keys(self, kind: bytes, start: bytes, stop: bytes) -> Iterator[bytes]:
        """Yield the keys that `scan` would yield."""

        def opened(each: Slice) -> Iterator[bytes]:
            return each.table.keys(start, stop, kind)

        return _merged(self._sources(kind, start, stop), opened, bytes)

    def share(self, namespace: NamespaceId) -> Iterable[tuple[Slice, SliceShare]]:
        """Return the slices that have messages of a namespace, each with its totals."""
        found = ((each, each.shares.get(namespace)) for each in self.live)
        return [(each, share) for each, share in found if share is not None]

    def earliest_without(self, gone: Slice, namespace: NamespaceId) -> int:
        """Return the lowest sequence of a namespace outside of one slice, 0 without one."""
        end = layout.after(namespace)
        sources = (
            each.table.keys(layout.slot_key(namespace, share.first), end, layout.HEADERS)
            for each, share in self.share(namespace)
            if each is not gone
        )
        first = [next(keys, b"") for keys in sources]
        return min((layout.split_slot(key)[1] for key in first if key), default=0)

    def _sources(self, kind: bytes, start: bytes, stop: bytes) -> list[tuple[bytes, Slice]]:
        """Return the slices that may hold such rows, each with the lowest key it may have."""
        if kind == layout.HEADERS and len(start) >= c.NAMESPACE_BYTES:
            namespace = start[: c.NAMESPACE_BYTES]
            end = layout.after(namespace)
            if stop and (not end or stop <= end):
                found = [
                    (max(start, layout.slot_key(namespace, first)), each)
                    for each, first in self._holding(start, stop)
                ]
                return sorted(found, key=lambda pair: pair[0])
        return [(start, each) for each in self.live]

    def _holding(self, start: bytes, stop: bytes) -> list[tuple[Slice, int]]:
        """Return the slices that may hold messages between two keys of one namespace.

        Each comes with the lowest sequence that it may have.
        """
        namespace = NamespaceId(start[: c.NAMESPACE_BYTES])
        first = layout.read_u64(start[c.NAMESPACE_BYTES :].ljust(8, b"\x00")[:8])
        last = c.MAX_U64
        if len(stop) >= layout.SLOT_BYTES and stop.startswith(namespace):
            last = layout.split_slot(stop)[1]
        return [
            (each, share.first)
            for each, share in self.share(namespace)
            if share.last >= first <= last >= share.first
        ]

    def _widen(self, chosen: Slice, first_ms: int, end_ms: int) -> Slice:
        """Extend the span of ``chosen`` to include the given one, and return it."""
        first_ms, end_ms = min(chosen.first_ms, first_ms), max(chosen.end_ms, end_ms)
        self._write_span(chosen.number, first_ms, end_ms)
        chosen.first_ms, chosen.end_ms = first_ms, end_ms
        return chosen

    def _write_span(self, number: int, first_ms: int, end_ms: int) -> None:
        batch = self.database.batch()
        batch.put(layout.META, layout.slice_key(number), layout.encode_span(first_ms, end_ms))
        self.database.write(batch)


def slice_tables(database: Database) -> list[RocksTable]:
    """Return the tables of the registered slices, without loading their totals."""
    rows = database.scan(layout.META, layout.SLICE_PREFIX, layout.after(layout.SLICE_PREFIX))
    return [database.table(_name(layout.decode_span(*row)[0])) for row in rows]


def _name(number: int) -> str:
    return f"{_NAME}{number}"


def _first_of(each: Slice) -> int:
    return each.first_ms


def _merged[Item: (bytes, tuple[bytes, bytes])](
    sources: list[tuple[bytes, Slice]],
    opened: Callable[[Slice], Iterator[Item]],
    bound: Callable[[bytes], Any],
) -> Iterator[Item]:
    """Merge the sources in order, opening each only when its lowest key is reached."""
    if len(sources) == 1:
        return opened(sources[0][1])
    return _merge(sources, opened, bound)


def _merge[Item: (bytes, tuple[bytes, bytes])](
    sources: list[tuple[bytes, Slice]],
    opened: Callable[[Slice], Iterator[Item]],
    bound: Callable[[bytes], Any],
) -> Iterator[Item]:
    heads: list[tuple[Item, int, Iterator[Item]]] = []
    waiting = [(bound(key), number, each) for number, (key, each) in enumerate(sources)]
    waiting.reverse()
    while heads or waiting:
        while waiting and (not heads or waiting[-1][0] <= heads[0][0]):
            _, number, each = waiting.pop()
            rows = opened(each)
            first = next(rows, None)
            if first is not None:
                heapq.heappush(heads, (first, number, rows))
        if not heads:
            continue
        item, number, rows = heads[0]
        others = [head[0] for head in heads[1:3]] + [entry[0] for entry in waiting[-1:]]
        limit = min(others, default=None)
        yield item
        for item in rows:
            if limit is not None and item >= limit:
                heapq.heapreplace(heads, (item, number, rows))
                break
            yield item
        else:
            heapq.heappop(heads)
