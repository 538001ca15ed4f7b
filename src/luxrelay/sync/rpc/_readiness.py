"""A relay's readiness and identity on its sync port, as service names of gRPC's health protocol."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import grpc
from grpc_health.v1.health import HealthServicer
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from luxrelay.sync.rpc.client import RelaySyncClient

READY: Final = "luxrelay.ready"
"""Apart from the port's own services, which an unready relay still serves to its peers."""
PEER: Final = "luxrelay.peer."
"""Followed by a peer id in hex, it is a service of that relay alone."""
REACHES: Final = "luxrelay.reaches."
"""Followed by a peer id in hex, it serves while the relay lists that peer and is connected."""
_REACHES: Final = re.compile(re.escape(REACHES) + "((?:[0-9a-f]{2}){1,64})")
_IDENTITY_S: Final = 2.0


class ReadinessServicer(HealthServicer):  # type: ignore[misc]  # the library has no types
    """Answers ``Check`` for `READY`, `PEER` and `REACHES` as well, once these are set."""

    ready: Callable[[], bool] | None = None
    peer_id = b""
    reaches: Callable[[bytes], bool] | None = None

    def Check(self, request: Any, context: grpc.ServicerContext) -> Any:  # noqa: N802
        """Return the status of one service."""
        if self.peer_id and request.service == PEER + self.peer_id.hex():
            return HealthCheckResponse(status=HealthCheckResponse.SERVING)
        if self.reaches is not None and (named := _REACHES.fullmatch(request.service)):
            passes = self.reaches(bytes.fromhex(named[1]))
        elif request.service == READY and self.ready is not None:
            passes = self.ready()
        else:
            return super().Check(request, context)
        serving, not_serving = HealthCheckResponse.SERVING, HealthCheckResponse.NOT_SERVING
        return HealthCheckResponse(status=serving if passes else not_serving)


def is_peer(client: RelaySyncClient, peer_id: bytes) -> bool:
    """Return whether a relay says that it has a peer id; raises `LuxRelayError` if it is silent."""
    return bool(_serves(client, PEER + peer_id.hex(), _IDENTITY_S))


def is_unready(client: RelaySyncClient) -> bool:
    """Return whether a relay says that it fails its health check; raises as `is_peer`."""
    return _serves(client, READY, client.config.call_s) is False


def _serves(client: RelaySyncClient, service: str, timeout_s: float) -> bool | None:
    """Return whether a service is serving; None if the relay does not know it."""
    status = client._unary(partial(_check, service, timeout_s)).status  # noqa: SLF001
    if status == HealthCheckResponse.SERVICE_UNKNOWN:
        return None
    return bool(status == HealthCheckResponse.SERVING)


def _check(service: str, timeout_s: float, channel: grpc.Channel) -> Any:
    try:
        return HealthStub(channel).Check(HealthCheckRequest(service=service), timeout=timeout_s)
    except grpc.RpcError as error:
        if error.code() in {grpc.StatusCode.NOT_FOUND, grpc.StatusCode.UNIMPLEMENTED}:
            return HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN)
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
