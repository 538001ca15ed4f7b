"""Where code that protoc generates from ``relay_node.proto`` imports this module from."""

from luxrelay.base.proto.relay_node_pb2 import *  # noqa: F403
