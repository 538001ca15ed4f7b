"""What a relay keeps: the bounds that commands write and print, and what a change would delete."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.base.settings.units import duration_text, size_text
from luxrelay.bus import NamespaceId
from luxrelay.errors import ConfigError, StoreError
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.config.store_defaults import VOLUME_PERCENT
from luxrelay.node.folder import STORE_FOLDER
from luxrelay.node.parts.store import store_config_of
from luxrelay.node.store.config import RelayStoreConfig, WhenFull
from luxrelay.node.store.durability.folder import MARKER
from luxrelay.node.store.maintenance.forecast import (
    crowding_topics,
    early_deletions,
    evicting_topics,
    outgrowing_topics,
)

_SIZES: Final = ("store.max_storage_bytes", "store.namespace_quota_bytes")


def bounds_text(config: NodeConfig) -> str:
    """Return for how long and up to what size messages are kept, in two lines."""
    store = store_config_of(config)
    quota = min(store.default_quota_bytes(), store.max_storage_bytes)
    sizes = f"{size_text(quota)} a topic and {size_text(store.max_storage_bytes)} in all"
    # No figure of this machine, since the relay may run on another.
    if store.closed_network and config.profile == "relay" and config.given.isdisjoint(_SIZES):
        sizes = f"{VOLUME_PERCENT} % of the volume in all and a quarter of that a topic"
    beyond = "new ones are refused" if store.when_full is WhenFull.REFUSE else "the oldest go"
    return f"for {duration_text(config.ttl_ms)}, up to {sizes};\nbeyond that {beyond}"


def require_choice(config: NodeConfig, now_ms: int) -> None:
    """Raise `ConfigError` if topics would come to refuse publishers, and nobody chose that."""
    if config.when_full != WhenFull.REFUSE or "store.when_full" in config.given:
        return
    if topics := _forecast(config, partial(evicting_topics, now_ms=now_ms)):
        raise ConfigError(
            f"messages of {topics} are being evicted; by default the relay refuses publishers "
            "instead",
            where="store.when_full",
            hint='write when_full = "evict" to go on evicting, or when_full = "refuse" to keep '
            "what is acknowledged, in the [[namespace]] table or in [store]",
        )
    if growth := _forecast(config, outgrowing_topics):
        raise ConfigError(
            f"with the longer ttl_ms, {growth} at the present rate; the relay would refuse "
            "publishers before that",
            where="store.when_full",
            hint="set a shorter ttl_ms, raise quota_bytes and store.max_storage_bytes, or write "
            'when_full = "evict" or when_full = "refuse", in the [[namespace]] table or in [store]',
        )


def require_lanes(config: NodeConfig) -> None:
    """Raise `ConfigError` if a longer time to live would use up lanes that nobody has sized."""
    if "store.lanes_max" not in config.given and (growth := _forecast(config, crowding_topics)):
        raise ConfigError(
            f"with the longer ttl_ms, {growth} at the present rate; the relay would refuse new "
            "senders before that",
            where="store.lanes_max",
            hint="give short-lived publishers a key file, set a shorter ttl_ms, or write a "
            "store.lanes_max: a higher one, or the default if these senders will stay",
        )


def _forecast(
    config: NodeConfig, describe: Callable[[Path, RelayStoreConfig, Mapping[NamespaceId, str]], str]
) -> str:
    path = config.data_dir / STORE_FOLDER
    names = {each.namespace_id: each.content_topic for each in config.namespaces}
    with suppress(StoreError, OSError):  # `deletion_warnings` reports it
        if fs.exists(path / MARKER):
            return describe(path, store_config_of(config), names)
    return ""


def deletion_warnings(config: NodeConfig, now_ms: int) -> list[str]:
    """Return a line for each setting that would delete messages in the relay's store early."""
    path = config.data_dir / STORE_FOLDER
    names = {each.namespace_id: each.content_topic for each in config.namespaces}
    try:
        if not fs.exists(path / MARKER):
            return []
        return early_deletions(path, store_config_of(config), names, now_ms)
    except (StoreError, OSError) as error:
        return [f"the effect on stored messages is not checked: {error}"]
