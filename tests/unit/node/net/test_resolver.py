"""The kind of a multiaddress decides which addresses of its name are dialled."""

import socket

import pytest
import trio

from luxrelay.node.net.addresses import parse_address
from luxrelay.node.net.libp2p.resolver import NameResolver, connect


@pytest.mark.parametrize(
    ("kind", "family"),
    [("dns4", socket.AF_INET), ("dns6", socket.AF_INET6), ("dns", socket.AF_UNSPEC)],
)
def test_a_name_is_looked_up_for_its_family(kind, family):
    asked = []

    def look_up(_host, _port, family, *_):
        asked.append(family)
        return []

    async def dial():
        trio.socket.set_custom_hostname_resolver(NameResolver(1, 1, look_up))
        with pytest.raises(OSError, match="no results"):
            await connect(parse_address(f"/{kind}/localhost/tcp/1"), None)
        await trio.socket.getaddrinfo("localhost", 1)

    trio.run(dial)
    assert asked == [family, socket.AF_UNSPEC]
