"""`StoreSnapshot`: a relay's messages and orders at one moment, whether or not it runs."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property, partial

from luxrelay.base.os import fs
from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.erasure.erase_keys import statement_of
from luxrelay.bus.erasure.orders import Erasures, Order
from luxrelay.node.cluster.erasure.order_file import ORDERS_FILE, OrderFile
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.folder import STORE_FOLDER, topic_names
from luxrelay.node.parts.store import store_config_of
from luxrelay.node.store import RelayStore
from luxrelay.node.store.durability.folder import MARKER
from luxrelay.node.store.erasure.search import ErasedMessage, reached
from luxrelay.node.store.tables.copying import entry_rows

type Found = tuple[ErasedMessage, Callable[[], bytes]]
"""A message, and what reads its blob."""


class StoreSnapshot:
    """A view of a relay's messages and erasure orders at one moment, even if it is stopped.

    Its methods block, and raise `StoreError` or `NodeError`; ``store`` is None without one.
    """

    def __init__(self, config: NodeConfig, store: RelayStore | None) -> None:
        self.store = store
        self.file = OrderFile(config.data_dir / ORDERS_FILE)
        self.has_partners = bool(config.consortium.share)
        self._names = store.topic_rows.read() if store else {}
        self._configured = topic_names(config.data_dir)

    @cached_property
    def earlier(self) -> list[Order]:
        """The orders in the relay's file."""
        statements = map(statement_of, self.file.read().lines)
        return [each for each in statements if isinstance(each, Order)]

    def name_of(self, topic: NamespaceId) -> str:
        """Return the name of a topic, or else its id."""
        return self._names.get(topic) or self._configured.of(topic) or topic.hex()

    def in_log(self, orders: Sequence[Order]) -> Iterator[Found]:
        """Yield what orders reach in the log."""
        if (store := self.store) is not None:
            for each in store.eraser.find(orders):
                yield each, partial(_blob_of, store, each.header)

    def only_in_tables(self, orders: Sequence[Order]) -> Iterator[Found]:
        """Yield what orders reach in the tables, and the log no longer has."""
        if (store := self.store) is None:
            return
        erasures = Erasures(orders)
        for topic_table in store.tables:
            for number, row in entry_rows(topic_table):
                header, topic = MsgHeader.decode(row.header), topic_table.topic
                is_named = erasures.covers(header, topic) or erasures.records_of(header.content_id)
                if is_named and not store.has(header.content_id):
                    content = topic_table.content(number)
                    blob, excerpt = (b"", content) if row.is_excerpt else (content, b"")
                    for each in reached(erasures, header, topic, blob, excerpt):
                        # An archive may have the records that the table has dropped.
                        found = each._replace(rest=content) if each.rest == b"" else each
                        yield found, partial(bytes, blob)


@contextmanager
def snapshot_of(config: NodeConfig, now_ms: int) -> Iterator[StoreSnapshot]:
    """Open the store of a relay for reading."""
    folder = config.data_dir / STORE_FOLDER
    if not fs.exists(folder / MARKER):
        yield StoreSnapshot(config, None)
        return
    with RelayStore.open_read_only(folder, store_config_of(config), now_ms=now_ms) as store:
        yield StoreSnapshot(config, store)


def _blob_of(store: RelayStore, header: MsgHeader) -> bytes:
    return store.get_blob(header.blob_commitment) or b""
