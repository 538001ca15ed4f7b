"""The settings of ``[store]`` that `NodeConfig` holds as a group."""

from dataclasses import dataclass

from luxrelay.base.settings.field import setting_of
from luxrelay.node.store.config import RelayStoreConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreLimits:
    """Limits of blobs, caches and lanes, under the names of `RelayStoreConfig`."""

    blobs_enabled: bool = setting_of(RelayStoreConfig, "blobs_enabled")
    blob_bytes_max: int = setting_of(RelayStoreConfig, "blob_bytes_max")
    blob_cache_bytes: int | None = setting_of(RelayStoreConfig, "blob_cache_bytes")
    thin_after_ms: int = setting_of(RelayStoreConfig, "thin_after_ms")
    blob_ttl_ms: int | None = setting_of(RelayStoreConfig, "blob_ttl_ms")
    hot_messages_max: int = setting_of(RelayStoreConfig, "hot_messages_max")
    hot_bytes_max: int = setting_of(RelayStoreConfig, "hot_bytes_max")
    hot_ttl_ms: int = setting_of(RelayStoreConfig, "hot_ttl_ms")
    gc_short_interval_ms: int = setting_of(RelayStoreConfig, "gc_short_interval_ms")
    namespaces_max: int = setting_of(RelayStoreConfig, "namespaces_max")
    wal_bytes_max: int | None = setting_of(RelayStoreConfig, "wal_bytes_max")

    @property
    def largest_blob(self) -> int:
        """Bytes of the largest blob that is kept, 0 when none is."""
        return self.blob_bytes_max if self.blobs_enabled else 0
