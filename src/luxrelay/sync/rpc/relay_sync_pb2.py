"""Where code that protoc generates from ``relay_sync.proto`` imports this module from."""

from luxrelay.base.proto.relay_sync_pb2 import *  # noqa: F403
