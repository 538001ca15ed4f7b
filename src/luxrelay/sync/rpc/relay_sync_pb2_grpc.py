"""Where code that protoc generates from ``relay_sync.proto`` imports this module from."""

from luxrelay.base.proto.relay_sync_pb2_grpc import *  # noqa: F403
