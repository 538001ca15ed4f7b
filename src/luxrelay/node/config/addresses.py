"""Checks of the network addresses in a relay's file, made without loading libp2p."""

import re
from typing import Any, Final

from luxrelay.base.settings.checks import Check, match
from luxrelay.node.net.names import host_port_objection, multiaddress

ANY_PORT: Final = range(65_536)
_HOST_PORT_TEXT: Final = re.compile(
    r"(?P<host>\[[0-9a-fA-F:.]+\]|[A-Za-z0-9._-]+):(?P<port>[0-9]{1,5})"
)


def host_port(ports: range) -> Check:
    """Return a check for ``host:port``, the port one of ``ports``."""

    def check(value: Any) -> str | None:
        found = _HOST_PORT_TEXT.fullmatch(value) if isinstance(value, str) else None
        if found is None or int(found["port"]) not in ports:
            return "an address such as 127.0.0.1:9641"
        objection = host_port_objection(found["host"])
        return f"an address such as 127.0.0.1:9641; this one has {objection}" if objection else None

    return check


LISTEN_ADDRESS: Final = multiaddress(
    r"/(?P<kind>ip4|ip6)/(?P<host>[^/]+)/tcp/(?P<port>[0-9]{1,5})",
    ANY_PORT,
    "a multiaddress such as /ip4/127.0.0.1/tcp/9640",
)
ANNOUNCED_ADDRESS: Final = multiaddress(
    r"/(?P<kind>ip4|ip6|dns4|dns6)/(?P<host>[^/]+)/tcp/(?P<port>[0-9]{1,5})",
    ANY_PORT[1:],
    "a multiaddress such as /dns4/relay.example/tcp/9640",
)
PEER_ID: Final = match(r"[1-9A-HJ-NP-Za-km-z]{16,128}", "a peer id such as 12D3KooW…")
KEY_FIELD: Final = match(r"(0x)?[0-9a-fA-F]{4,4000}", "a public key field in hex")
