"""Where code that protoc generates from ``relay_gateway.proto`` imports this module from."""

from luxrelay.base.proto.relay_gateway_pb2_grpc import *  # noqa: F403
