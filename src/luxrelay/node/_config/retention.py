"""What a relay keeps: the bounds that commands write and print, and what a change would delete."""

from __future__ import annotations

from typing import Final

from luxrelay._base.settings.units import DAY_MS, MIB, duration_text, size_text
from luxrelay.errors import StoreError
from luxrelay.node._parts.store import store_config_of
from luxrelay.node.config import NodeConfig
from luxrelay.node.folder import STORE_FOLDER
from luxrelay.store.config import WhenFull
from luxrelay.store.durability.folder import MARKER
from luxrelay.store.maintenance._forecast import early_deletions

A_DAY: Final = {"ttl_ms": DAY_MS, "namespace_quota_bytes": 2 * 1024 * MIB}
"""The ``[store]`` of `luxrelay dev` and `cluster init`. A topic holds a day of 30 small messages a
second. One that is flooded evicts only its own, because its quota is a quarter of the store.
``max_storage_bytes`` follows from that, and is left out so that operators' scripts can add it."""
_SMALL_MESSAGE_BYTES: Final = 800
"""The stored size of a payload of 100 bytes, with its header and index rows."""


def bounds_text(config: NodeConfig) -> str:
    """Return for how long and up to what size messages are kept, in two lines."""
    store = store_config_of(config)
    quota = min(store.default_quota_bytes(), store.max_storage_bytes)
    messages = quota // _SMALL_MESSAGE_BYTES
    beyond = (
        "new ones are refused" if store.when_full is WhenFull.REFUSE else "the oldest are evicted"
    )
    return (
        f"for {duration_text(config.ttl_ms)}, up to {size_text(quota)} a topic and "
        f"{size_text(store.max_storage_bytes)} in all; beyond that {beyond}\n"
        f"(a topic holds about {round(messages, 2 - len(str(messages))):,} messages of 100 bytes)"
    )


def deletion_warnings(config: NodeConfig, now_ms: int) -> list[str]:
    """Return a line for each setting that would delete messages in the relay's store early."""
    path = config.data_dir / STORE_FOLDER
    names = {each.namespace_id: each.content_topic for each in config.namespaces}
    try:
        if not (path / MARKER).exists():
            return []
        return early_deletions(path, store_config_of(config), names, now_ms)
    except (StoreError, OSError) as error:
        return [f"the effect on stored messages is not checked: {error}"]
