"""A relay's readiness and identity on its sync port, as service names of gRPC's health protocol."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import grpc
from grpc_health.v1.health import HealthServicer
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from luxrelay.sync.rpc.client import RelaySyncClient

READY: Final = "luxrelay.ready"
"""Apart from the port's own services, which an unready relay still serves to its peers."""
IDENTITY: Final = "luxrelay.identity"
"""Its answer has the relay's peer id as trailing metadata."""
_PEER_METADATA: Final = "luxrelay-peer-bin"
_IDENTITY_S: Final = 2.0


class ReadinessServicer(HealthServicer):  # type: ignore[misc]  # the library has no types
    """Answers ``Check`` for `READY` and `IDENTITY` as well, once these are set."""

    ready: Callable[[], bool] | None = None
    peer_id = b""

    def Check(self, request: Any, context: grpc.ServicerContext) -> Any:  # noqa: N802
        """Return the status of one service."""
        if request.service == IDENTITY and self.peer_id:
            context.set_trailing_metadata(((_PEER_METADATA, self.peer_id),))
            return HealthCheckResponse(status=HealthCheckResponse.SERVING)
        if request.service != READY or self.ready is None:
            return super().Check(request, context)
        serving, not_serving = HealthCheckResponse.SERVING, HealthCheckResponse.NOT_SERVING
        return HealthCheckResponse(status=serving if self.ready() else not_serving)


def peer_id_at(client: RelaySyncClient) -> bytes:
    """Return the peer id that a relay gives, unproven; raises `LuxRelayError` if it gives none."""

    def ask(channel: grpc.Channel) -> bytes:
        request = HealthCheckRequest(service=IDENTITY)
        _, call = HealthStub(channel).Check.with_call(request, timeout=_IDENTITY_S)
        return bytes(dict(call.trailing_metadata() or ()).get(_PEER_METADATA, b""))

    return client._unary(ask)  # noqa: SLF001


class ReadinessClient(RelaySyncClient):
    """A client that can also ask whether the relay is ready."""

    def is_ready(self) -> bool | None:
        """Return whether it passes its health check; None if it does not say, as an older one.

        Raises:
            LuxRelayError: it does not answer.

        """

        def check(channel: grpc.Channel) -> bool | None:
            request = HealthCheckRequest(service=READY)
            try:
                answer = HealthStub(channel).Check(request, timeout=self.config.call_s)
            except grpc.RpcError as error:
                if error.code() in {grpc.StatusCode.NOT_FOUND, grpc.StatusCode.UNIMPLEMENTED}:
                    return None
                raise
            return bool(answer.status == HealthCheckResponse.SERVING)

        return self._unary(check)
