"""What an answer means that is none of a call's own."""

import json
import socket

import pytest

from luxrelay import Client
from luxrelay.client.calls import GatewayResponse, refused
from luxrelay.errors import ClientUnreachableError


def test_a_reason_of_the_gateway_is_passed_on() -> None:
    """Its code, its words and what it advises."""
    body = json.dumps({"code": "gateway.scope", "detail": "no", "hint": "ask"}).encode()

    said = refused(GatewayResponse(403, {}, body))

    assert (str(said), said.status) == ("gateway.scope: no; ask", 403)


def test_an_answer_without_a_reason_is_of_another_service() -> None:
    """Whoever dialled a port of metrics, or a proxy, is sent to look at the address."""
    for body in (b"", b"<html>Bad Gateway</html>", b"[]"):
        said = refused(GatewayResponse(404, {}, body))

        assert said.status == 404
        assert "status 404" in str(said)
        assert "Check the address and the port" in str(said)
    assert "cannot reach the relay" in str(refused(GatewayResponse(502, {}, b"")))


@pytest.mark.slow
def test_relays_behind_one_proxy_are_named_by_their_paths() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        relays = [f"127.0.0.1:{closed.getsockname()[1]}/{path}" for path in ("r1", "r2")]
        with pytest.raises(ClientUnreachableError) as caught, Client(relays):
            pass

    assert all(each in str(caught.value) for each in relays)
