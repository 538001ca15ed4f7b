"""`OrderLookup`: gives a reader of a topic the signed orders that an export of it needs.

An order names a sender or a message, so a reader must not get those of other topics. The records
for seals show whether a lane is the topic's, and whose it is. A pack's id cannot be guessed.
"""

import threading

from luxrelay.bus.erasure.orders import Order
from luxrelay.bus.seals.orders import OrderQuery, name_of, pack_name, slots_of
from luxrelay.node.cluster.erasure.book import OrderBook
from luxrelay.node.store.sealing.records import SealRecords


class OrderLookup:
    """Any thread may call it. Its index is built by the first call."""

    def __init__(self, book: OrderBook, records: SealRecords) -> None:
        self._book = book
        self._records = records
        self._lock = threading.Lock()
        self._positions: dict[bytes, list[int]] = {}
        """In the book, by `name_of`."""
        self._indexed = 0

    def find(self, query: OrderQuery) -> list[bytes]:
        """Return the lines of the orders; blocks, and raises `StoreError`."""
        names = {pack_name(query.pack)} if query.pack else self._names_in_lane(query)
        with self._lock:
            length = self._book.state.length
            for at in range(self._indexed, length):
                for line in self._book.lines(at, at + 1):
                    self._positions.setdefault(name_of(Order.decode(line)), []).append(at)
            self._indexed = length
            found = sorted(at for name in names for at in self._positions.get(name, ()))
        return [line for at in found for line in self._book.lines(at, at + 1)]

    def _names_in_lane(self, query: OrderQuery) -> set[bytes]:
        names: set[bytes] = {query.topic}
        if runs := self._records.of_lane(query.topic, query.day, query.lane):
            names.add(query.lane)
            names.update(x.sender for x in runs if x.first <= query.last and query.first <= x.last)
            names.update(slot for _, slot in slots_of(query.lane, [(query.first, query.last)]))
        return names
