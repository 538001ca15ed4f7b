"""The relay's side of `luxrelay.sync.rpc.readiness`."""

import re
from collections.abc import Callable
from typing import Any, Final

import grpc
from grpc_health.v1.health import HealthServicer
from grpc_health.v1.health_pb2 import HealthCheckResponse

from luxrelay.sync.rpc.readiness import PEER, REACHES, READY, REFILLED

_REACHES: Final = re.compile(re.escape(REACHES) + "((?:[0-9a-f]{2}){1,64})")


class ReadinessServicer(HealthServicer):  # type: ignore[misc]  # the library has no types
    """Answers ``Check`` for `READY`, `REFILLED`, `PEER` and `REACHES`, once these are set."""

    ready: Callable[[], bool] | None = None
    refilled: Callable[[], bool] | None = None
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
        elif request.service == REFILLED and self.refilled is not None:
            passes = self.refilled()
        else:
            return super().Check(request, context)
        serving, not_serving = HealthCheckResponse.SERVING, HealthCheckResponse.NOT_SERVING
        return HealthCheckResponse(status=serving if passes else not_serving)
