"""A relay's readiness and identity on its sync port, as service names of gRPC's health protocol."""

from functools import partial
from typing import Final

import grpc

from luxrelay.base.parsing.wire import varint
from luxrelay.sync.rpc.client import RelaySyncClient

READY: Final = "luxrelay.ready"
"""This service is apart from the port's own, which an unready relay still serves to its peers."""
REFILLED: Final = "luxrelay.refilled"
"""Serves once the relay has fetched what its peers had at its start."""
PEER: Final = "luxrelay.peer."
"""Followed by a peer id in hex, it is a service of that relay alone."""
REACHES: Final = "luxrelay.reaches."
"""Followed by a peer id in hex, it serves while the relay lists that peer and is connected."""
_IDENTITY_S: Final = 2.0
_CHECK: Final = "/grpc.health.v1.Health/Check"
_SERVING, _SERVICE_UNKNOWN = b"\x08\x01", b"\x08\x03"
"""Encoded answers. gRPC's own messages would need a newer protobuf than Spark platforms have."""


def is_peer(client: RelaySyncClient, peer_id: bytes) -> bool:
    """Return whether a relay says that it has a peer id; raises `LuxRelayError` if it is silent."""
    return bool(_serves(client, PEER + peer_id.hex(), _IDENTITY_S))


def is_unready(client: RelaySyncClient) -> bool:
    """Return whether a relay says that it fails its health check; raises as `is_peer`."""
    return _serves(client, READY, client.config.call_s) is False


def is_refilling(client: RelaySyncClient) -> bool:
    """Return whether a relay says that it is still being refilled; raises as `is_peer`."""
    return _serves(client, REFILLED, client.config.call_s) is False


def _serves(client: RelaySyncClient, service: str, timeout_s: float) -> bool | None:
    """Return whether a service is serving; None if the relay does not know it."""
    answer = client._unary(partial(_check, service.encode(), timeout_s))  # noqa: SLF001
    return None if answer == _SERVICE_UNKNOWN else answer == _SERVING


def _check(service: bytes, timeout_s: float, channel: grpc.Channel) -> bytes:
    call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(_CHECK)
    try:
        return call(b"\x0a" + varint(len(service)) + service, timeout=timeout_s)
    except grpc.RpcError as error:
        if error.code() in {grpc.StatusCode.NOT_FOUND, grpc.StatusCode.UNIMPLEMENTED}:
            return _SERVICE_UNKNOWN
        raise


class ReadinessClient(RelaySyncClient):
    """A client that can also ask whether the relay is ready."""

    def is_ready(self) -> bool | None:
        """Return whether it passes its health check; None if it does not say, as an older one.

        Raises:
            LuxRelayError: it does not answer.

        """
        return _serves(self, READY, self.config.call_s)

    def reaches(self, peer_id: bytes) -> bool | None:
        """Return whether it has a connection to a peer that it lists; otherwise as `is_ready`."""
        return _serves(self, REACHES + peer_id.hex(), self.config.call_s)
