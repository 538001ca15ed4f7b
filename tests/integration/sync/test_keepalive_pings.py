"""A client may ping a quiet stream as often as every half of the server's own interval."""

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.sync.rpc.config import SyncServerConfig


@pytest.mark.slow
def test_a_quiet_stream_outlives_its_client_s_pings(harbour):
    """GRPC ignores a misspelt option, and by default hangs up at the third ping that is early."""
    config = SyncServerConfig(port=0, keepalive_ms=400)
    server = RelaySyncServer(harbour.store(), config, clock_ms=lambda: harbour.base_ms)
    options = [
        ("grpc.keepalive_time_ms", 300),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.enable_http_proxy", 0),
    ]
    try:
        with grpc.insecure_channel(f"127.0.0.1:{server.start()}", options=options) as channel:
            watch = health_pb2_grpc.HealthStub(channel).Watch
            with pytest.raises(grpc.RpcError) as ended:
                list(watch(health_pb2.HealthCheckRequest(), timeout=5))
    finally:
        server.stop(0.0)
    assert ended.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED, ended.value.details()
