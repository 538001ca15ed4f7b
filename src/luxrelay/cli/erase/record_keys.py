"""The orders that erase all records of some keys of one topic.

An order for a key reaches only its table. The log's records get an order each, by their ids, so
that archives, exports and relays of 0.8.0 treat them as any other erased record.
"""

from collections.abc import Callable, Collection, Iterator

from luxrelay.base.os import fs
from luxrelay.bus import NamespaceId
from luxrelay.bus.erasure.orders import LETTER_MARKER, UNTIL_MAX_MS, Order, OrderScope
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.pack import is_pack, record_id
from luxrelay.bus.records.record import records_of
from luxrelay.bus.tables.keyed import key_hash
from luxrelay.cli.erase.preview import ErasePreview, preview_of, stored_messages
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.folder import STORE_FOLDER
from luxrelay.node.parts.store import store_config_of
from luxrelay.node.store import RelayStore
from luxrelay.node.store.durability.folder import MARKER


def preview_of_keys(
    config: NodeConfig, topic: NamespaceId, keys: Collection[str], clock_ms: Callable[[], int]
) -> tuple[ErasePreview, dict[bytes, str]]:
    """Return the preview, and each key by the target of its order."""
    found = dict(_records_with(config, topic, keys, clock_ms()))
    preview = preview_of(config, OrderScope.MESSAGE, found, clock_ms)
    orders = {x: Order.of_key(topic, key_hash(topic, x), preview.now_ms) for x in keys}
    preview.orders = [*orders.values(), *preview.orders]
    preview.unmatched = [order.target for x, order in orders.items() if x not in found.values()]
    preview.originals = {}  # a job with the key is among the targets, if it is still stored
    return preview, {order.target: key for key, order in orders.items()}


def _records_with(
    config: NodeConfig, topic: NamespaceId, keys: Collection[str], now_ms: int
) -> Iterator[tuple[bytes, str]]:
    """Yield id and key of the records, retries and dead letters with these keys."""
    folder = config.data_dir / STORE_FOLDER
    if not fs.exists(folder / MARKER):
        return
    with RelayStore.open_read_only(folder, store_config_of(config), now_ms=now_ms) as store:
        everything = [Order(OrderScope.TOPIC, topic, UNTIL_MAX_MS)]
        for each, read in stored_messages(store, everything):
            header = each.header
            blob = b"" if each.excerpt else read()[: header.blob_len]
            is_letter = each.named is not header and blob.startswith(LETTER_MARKER)
            content = blob.partition(b"\n")[2] if is_letter else blob
            is_packed = not is_letter and (bool(each.excerpt) or is_pack(blob))
            for record in records_of(
                Excerpt.decode(header, each.excerpt) if each.excerpt else content
            ):
                if record.key is not None and record.key in keys:
                    name = record_id(header.content_id, record.index)
                    yield name if is_packed else header.content_id, record.key
