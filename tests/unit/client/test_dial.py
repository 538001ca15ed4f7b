"""A name with several addresses is reached at the one that answers."""

import socket
from contextlib import ExitStack

import anyio
import pytest

from luxrelay import AsyncRelayClient, RelayClient
from luxrelay.errors import ClientUnreachableError


@pytest.fixture
def resolves_to(monkeypatch):
    """Make names stand for loopback ports that are ``silent``, ``closed`` or ``open``."""
    with ExitStack() as stack:

        def port(kind):
            bound = stack.enter_context(socket.socket())
            bound.bind(("127.0.0.1", 0))
            if kind != "closed":
                bound.listen(0)
            if kind == "silent":  # a full queue drops further attempts
                stack.enter_context(socket.create_connection(bound.getsockname()))
            return socket.AF_INET, socket.SOCK_STREAM, 0, "", bound.getsockname()

        def arrange(*kinds):
            found = [port(each) for each in kinds]
            monkeypatch.setattr("luxrelay.client.io.transport.addresses_of", lambda *_: found)

        yield arrange


def dial(backend, timeout_s):
    async def main():
        line = await AsyncRelayClient("localhost:1", timeout_s=timeout_s).connect()
        await line.aclose()

    if backend == "blocking":
        RelayClient("localhost:1", timeout_s=timeout_s).connect().close()
    else:
        anyio.run(main, backend=backend)


@pytest.mark.parametrize("backend", ["blocking", "asyncio", "trio"])
class TestDial:
    def test_dead_addresses_do_not_use_up_the_timeout(self, resolves_to, backend):
        resolves_to("silent", "closed", "open")
        dial(backend, 60)

    def test_a_refusal_is_reported_as_such(self, resolves_to, backend):
        resolves_to("closed", "closed")
        with pytest.raises(ClientUnreachableError, match="refused"):
            dial(backend, 60)

    def test_silence_ends_with_the_timeout(self, resolves_to, backend):
        resolves_to("silent")
        with pytest.raises(ClientUnreachableError, match="no answer in time"):
            dial(backend, 0.05)
