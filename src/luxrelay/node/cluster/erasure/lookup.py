"""`OrderLookup`: gives a reader of a topic the signed orders that an export of it needs.

An order names a sender or a message, so a reader must not get those of other topics. The records
for seals show whether a lane is the topic's, and whose it is. A pack's id cannot be guessed.
"""

import threading
from array import array
from bisect import bisect_left
from collections.abc import Iterator

from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.seals.orders import OrderQuery, name_of, pack_name, slots_of
from luxrelay.node.cluster.erasure.book import OrderBook
from luxrelay.node.store.sealing.records import SealRecords


class OrderLookup:
    """Finds the signed erasure orders that an export of a topic needs.

    Any thread may call it. Its index is built by the first call.
    """

    def __init__(self, book: OrderBook, records: SealRecords) -> None:
        self._book = book
        self._records = records
        self._lock = threading.Lock()
        self._positions: dict[bytes, list[int]] = {}
        """Maps the `name_of` of orders to their positions in the book."""
        self._listed: dict[bytes, list[tuple[int, array[int]]]] = {}
        """Maps each lane to the position of each order for a record key, and the sequences that it
        lists."""
        self._indexed = 0

    def find(self, query: OrderQuery) -> list[bytes]:
        """Return the lines of the orders; blocks, and raises `StoreError`."""
        names = {pack_name(query.pack)} if query.pack else self._names_in_lane(query)
        with self._lock:
            length = self._book.state.length
            for at in range(self._indexed, length):
                for line in self._book.lines(at, at + 1):
                    self._index(at, Order.decode(line))
            self._indexed = length
            found = {at for name in names for at in self._positions.get(name, ())}
            if query.lane in names:
                found.update(self._listing(query))
        return [line for at in sorted(found) for line in self._book.lines(at, at + 1)]

    def _index(self, at: int, order: Order) -> None:
        if order.scope is not OrderScope.KEY:
            self._positions.setdefault(name_of(order), []).append(at)
        lanes: dict[bytes, list[int]] = {}
        for each in order.listed:
            if each.records:
                self._positions.setdefault(pack_name(each.content_id), []).append(at)
            else:
                lanes.setdefault(each.lane, []).append(each.seq)
        for lane, seqs in lanes.items():
            self._listed.setdefault(lane, []).append((at, array("Q", sorted(seqs))))

    def _listing(self, query: OrderQuery) -> Iterator[int]:
        """Yield the positions of the orders that list some of the sequences."""
        for at, seqs in self._listed.get(query.lane, ()):
            if bisect_left(seqs, query.first) < bisect_left(seqs, query.last + 1):
                yield at

    def _names_in_lane(self, query: OrderQuery) -> set[bytes]:
        names: set[bytes] = {query.topic}
        if runs := self._records.of_lane(query.topic, query.day, query.lane):
            names.add(query.lane)
            names.update(x.sender for x in runs if x.first <= query.last and query.first <= x.last)
            names.update(slot for _, slot in slots_of(query.lane, [(query.first, query.last)]))
        return names
