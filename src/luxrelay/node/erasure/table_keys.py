"""The orders for the keys whose newest records an erasure takes out of the tables.

A relay that never had such a record would go on showing an older one, and a peer's word for that
has no signature. So the key gets an order of its own, up to the record's time. That order
also frees the key's ids, so that a corrected record is not taken for a repeat of the erased one.

A topic may get its table later, which then begins with the log. So a key that still has an older
record there gets the same order.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.constants import SECONDS_LOOKALIKE_MAX
from luxrelay.bus.erasure.orders import Erasures, Order, OrderScope
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.order import record_order
from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.bus.tables.keyed import among, key_hash, keyed_records, order_ms
from luxrelay.node.store import RelayStore, StoredMessage
from luxrelay.node.store.reading.indexes import KEY_BYTES
from luxrelay.node.store.reading.topic_order import TopicQuery
from luxrelay.node.store.tables.copying import entry_rows
from luxrelay.node.store.tables.entry import OpenEntry
from luxrelay.node.store.tables.feed import key_row
from luxrelay.node.store.tables.topic_table import TopicTable

KEY_ORDERS_MAX: Final = RECORDS_MAX
"""The most orders for record keys that one command makes; a relay keeps them for ever."""
SEARCHED_MAX: Final = 10_000
"""How many erased messages, and how many others of each topic, are read for their record keys."""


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
    hiding += _for_later_tables(store, orders)
    return list(dict.fromkeys([*hiding, *freeing]))[:KEY_ORDERS_MAX]


def _for_later_tables(store: RelayStore, orders: Sequence[Order]) -> Iterator[Order]:
    """Yield the orders for the keys of topics that have no table in use."""
    orders = [each for each in orders if each.scope in {OrderScope.MESSAGE, OrderScope.SENDER}]
    erasures = Erasures(orders)
    newest: defaultdict[NamespaceId, dict[str, bytes]] = defaultdict(dict)
    for found in islice(store.eraser.find(orders), SEARCHED_MAX):
        topic, header = found.parent, found.header
        if found.is_uncut or store.tables.name_of(topic):
            continue
        blob = None if found.excerpt else store.get_blob(header.blob_commitment)
        for key, order, is_erased in _keys_in(header, blob, found.excerpt, topic, erasures):
            if is_erased:
                newest[topic][key] = max(order, newest[topic].get(key, b""))
    for topic, erased in newest.items():
        for key in sorted(_uncovering(store, topic, erased, erasures)):
            yield Order.of_key(topic, key_hash(topic, key), order_ms(erased[key]))


def _uncovering(
    store: RelayStore, topic: NamespaceId, erased: dict[str, bytes], erasures: Erasures
) -> set[str]:
    """Return the keys in which an older record would take the place of the newest erased one."""
    older, newer = set[str](), set[str]()
    messages = _newest_first(store, topic, order_ms(max(erased.values())))
    for each in islice(messages, SEARCHED_MAX):
        for key, order, is_erased in _keys_in(
            each.header, each.blob, each.excerpt, topic, erasures
        ):
            if key in erased and not is_erased:
                (older if order < erased[key] else newer).add(key)
    # The rest may have any of them. A sender has too many keys to give each an order on a guess.
    unread = next(messages, None)
    if unread is not None and not erasures.until_ms[OrderScope.SENDER]:
        older.update(x for x, order in erased.items() if order_ms(order) > unread.header.timestamp)
    return older - newer  # the order would hide a newer record of the same millisecond


def _newest_first(store: RelayStore, topic: NamespaceId, until_ms: int) -> Iterator[StoredMessage]:
    before = (until_ms + 1).to_bytes(8).ljust(KEY_BYTES, b"\0")
    while before:
        # As of the earliest time, since a longer retention revives what has expired.
        page = store.query_topic(TopicQuery(topic=topic, before=before), SECONDS_LOOKALIKE_MAX)
        yield from page.messages
        before = page.next_cursor


def _keys_in(
    header: MsgHeader, blob: bytes | None, excerpt: bytes, topic: NamespaceId, erasures: Erasures
) -> Iterator[tuple[str, bytes, bool]]:
    """Yield key and order of each of a message's records, and whether it is erased."""
    content = Excerpt.decode(header, excerpt) if excerpt else (blob or b"")[: header.blob_len]
    is_covered, named = erasures.covers(header, topic), erasures.records_of(header.content_id)
    for index, key, _, _ in keyed_records(content):
        yield key, record_order(header, index), is_covered or index in named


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
