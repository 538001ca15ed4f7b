"""Catching up: from a relay that holds messages to a node that has missed them."""

from luxrelay.sync.heads import SeqRange
from luxrelay.sync.messages import PublishItem
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.config import SyncClientConfig
from luxrelay.sync.rpc.tls import ClientTls

__all__ = ["ClientTls", "PublishItem", "RelaySyncClient", "SeqRange", "SyncClientConfig"]
