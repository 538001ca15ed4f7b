"""The orders for the keys whose newest records an erasure takes out of the tables.

A relay that never had such a record would go on showing an older one, and a peer's word for that
has no signature. So the key gets an order of its own, up to the record's time. That order
also frees the key's ids, so that a corrected record is not taken for a repeat of the erased one.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from luxrelay.bus.erasure.orders import Erasures, Order, OrderScope
from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.bus.tables.keyed import among, key_hash
from luxrelay.node.store import RelayStore
from luxrelay.node.store.tables.copying import entry_rows
from luxrelay.node.store.tables.entry import OpenEntry
from luxrelay.node.store.tables.feed import key_row
from luxrelay.node.store.tables.topic_table import TopicTable

KEY_ORDERS_MAX: Final = RECORDS_MAX
"""The most orders for record keys that one command makes; a relay keeps them for ever."""


def key_orders(store: RelayStore, orders: Sequence[Order]) -> list[Order]:
    """Return those that some orders need; one for a topic covers the older records itself."""
    named = Erasures(each for each in orders if each.scope is OrderScope.MESSAGE)
    senders = Erasures(each for each in orders if each.scope is OrderScope.SENDER)
    tables = store.tables if named.count or senders.count else ()
    ids_after_ms = senders.dated_until_ms - store.tables.rules.id_window_ms
    hiding, freeing = list[Order](), list[Order]()
    for order, hides in (x for each in tables for x in _of(each, named, senders)):
        if hides:
            hiding.append(order)
        elif order.until_ms > ids_after_ms and len(freeing) < KEY_ORDERS_MAX:
            freeing.append(order)
        if len(hiding) == KEY_ORDERS_MAX:
            break
    return [*hiding, *freeing][:KEY_ORDERS_MAX]


def _of(table: TopicTable, named: Erasures, senders: Erasures) -> Iterator[tuple[Order, bool]]:
    """Yield each order, and whether it hides older records; any other only frees ids."""
    topic = table.topic
    for number, row in entry_rows(table):
        entry = OpenEntry(number, row, table.content, is_charged=True)
        header = entry.header
        is_named, indexes = named.covers(header, topic), named.records_of(header.content_id)
        of_sender = senders.covers(header, topic)
        if not (is_named or indexes or of_sender):
            continue
        for index, key, record_id, _ in among(entry.records, row.newest):
            name = key_hash(topic, key)
            # The order for a sender covers that sender's older records.
            hides = is_named or index in indexes or (of_sender and key_row(table, name).is_shared)
            if hides or (of_sender and record_id):
                yield Order.of_key(topic, name, header.timestamp), hides
