"""The defaults of ``[store]`` that depend on the network, the volume and the memory."""

import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from luxrelay.base.settings.load import Document
from luxrelay.errors import ConfigError
from luxrelay.node.config.gossip import on_open_network
from luxrelay.node.config.memory_budget import MemoryBudget
from luxrelay.node.config.settings import OPEN_NETWORK, PROFILES
from luxrelay.node.store.config import GIB, MIB

VOLUME_PERCENT: Final = 40
"""The store's part of its volume. The rest is for indexes and logs, for what peers and partners may
add, and for an upgrade of the layout."""
_SIZE: Final = "store.max_storage_bytes"
_QUOTAS_IN_STORE: Final = 4
_STORE_BYTES_MAX: Final = 2**50
_MEMORY_BYTES_MIN: Final = 64 * MIB


def complete_store(values: dict[str, Any], document: Document, base: Path) -> None:
    """Put those defaults into ``values``, where neither the file nor its profile has a value."""
    if on_open_network(values) or values["gossip.role"] == "light":
        profile = PROFILES[values["node.profile"]]
        for key in OPEN_NETWORK.keys() - profile.keys():
            if not document.sets(key):
                values[key] = OPEN_NETWORK[key]
    _fit_memory(values, document)
    if not values[_SIZE]:
        share = _volume_bytes(base / values["node.data_dir"]) * VOLUME_PERCENT // 100
        share //= 1 + _peers_on_this_host(values)
        # In whole GiB, since the size of some file systems varies with their use.
        values[_SIZE] = min(max(share - share % GIB, GIB), _STORE_BYTES_MAX)
    elif values[_SIZE] < MIB:
        what = f"max_storage_bytes = {values[_SIZE]} does not fit"
        hint = "expected 1MiB or more, or 0 for a share of the volume"
        document.report(
            ConfigError(what, where=document.where("store", "max_storage_bytes"), hint=hint)
        )
    if values["node.profile"] == "relay" and not document.sets(_SIZE):
        quota = values["store.namespace_quota_bytes"]
        if quota > GIB:  # the least default would not hold one such topic
            values[_SIZE] = min(max(values[_SIZE], _QUOTAS_IN_STORE * quota), _STORE_BYTES_MAX)


def _fit_memory(values: dict[str, Any], document: Document) -> None:
    configured_bytes = values["node.memory_bytes_max"]
    if 0 < configured_bytes < _MEMORY_BYTES_MIN:
        what = f"memory_bytes_max = {configured_bytes} is too little for a relay"
        hint = "expected 64MiB or more, or 0 for the memory that the system allows"
        document.report(
            ConfigError(what, where=document.where("node", "memory_bytes_max"), hint=hint)
        )
        return
    budget = MemoryBudget.of(configured_bytes)
    shares = {
        "store.hot_bytes_max": budget.hot_bytes,
        "store.lanes_max": budget.lanes,
        "gateway.answers_bytes_max": budget.reader_bytes,
    }
    for key, most in shares.items():
        if not document.sets(key):
            values[key] = min(values[key], most)


def _peers_on_this_host(values: dict[str, Any]) -> int:
    """Return how many listed peers are on loopback or at this relay's own address."""
    own = {_place(each) for each in (*values["gossip.listen"], *values["gossip.announce"])}
    own_hosts = {"::1", "localhost", *(host for host, _ in own)}
    # The list may name this relay too, and a peer at several addresses.
    return len(
        {
            each.rpartition("/")[2]
            for each in values["gossip.peers"]
            if (place := _place(each)) not in own
            and (place[0] in own_hosts or place[0].startswith("127."))
        }
    )


def _place(address: str) -> tuple[str, str]:
    """Return the host and the port of a multiaddress, which may not have been checked yet."""
    parts = address.split("/")
    return "".join(parts[2:3]), "".join(parts[4:5])


def _volume_bytes(folder: Path) -> int:
    """Return the size of the volume on which a folder is, or will be; 0 if that is not known."""
    for each in (folder, *folder.absolute().parents):
        with suppress(OSError, ValueError):
            return shutil.disk_usage(each).total
    return 0
