"""The address of a client behind trusted proxies.

Each proxy appends its caller's address to ``X-Forwarded-For`` or ``Forwarded``. Reading from the
right, the first entry that is not a trusted proxy is the client; the client may have written
everything left of it. The headers are ignored unless a trusted proxy sent them.

- At an entry that is no address (``unknown``, ``_hidden``, malformed), the proxy that wrote it
  counts as the client.
- A proxy maintains one of the two headers and may pass on the other as the client wrote it. If they
  name different clients, the proxy that connected counts, so forging the other gains nothing.
- Forwarded names and schemes (``host``, ``proto``, ``X-Forwarded-Host``) are never trusted.

Source: RFC 7239 §4 to §8.1.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from itertools import islice
from typing import Final

HOPS_MAX: Final = 32
"""Most hops that are read from a header."""
_TOKEN: Final = r"[!#$%&'*+.^_`|~0-9A-Za-z-]+"  # noqa: S105  the grammar's word
_PAIR: Final = re.compile(
    rf'[ \t]*({_TOKEN})=(?:"((?:[^"\\]|\\.)*)"|([^\s",;]+))[ \t]*(?=[;,]|$)', re.ASCII
)
"""One ``name=value`` of an element; an unquoted value may contain colons and brackets."""
_NODE: Final = re.compile(
    r"(?:\[([0-9A-Fa-f:.]+)\]|([0-9.]+))(?::(?:[0-9]{1,5}|_[A-Za-z0-9._-]+))?", re.ASCII
)
"""An address with its port (RFC 7239 §6)."""


class Proxies:
    """The networks of trusted proxies."""

    def __init__(self, networks: Iterable[str]) -> None:
        """Take networks such as ``10.0.0.0/8``, or addresses."""
        self._networks: tuple[IPv4Network | IPv6Network, ...] = tuple(
            ip_network(each, strict=False) for each in networks
        )

    def trusts(self, address: str) -> bool:
        """Return whether an address is a trusted proxy's."""
        if not self._networks:
            return False
        text = _canonical(address)
        if text is None:
            return False
        found = ip_address(text)
        return any(found in network for network in self._networks)

    def client(self, peer: str, forwarded_for: Sequence[str], forwarded: Sequence[str]) -> str:
        """Return the address of the last hop that is not trusted.

        Args:
            peer: The address of the connection's other end.
            forwarded_for: Every header ``X-Forwarded-For``, in their order.
            forwarded: Every header ``Forwarded``.

        """
        if not self.trusts(peer) or not (forwarded_for or forwarded):
            return peer
        found = {
            self._last(peer, hops(headers))
            for headers, hops in (
                (forwarded_for, _x_forwarded_for_hops),
                (forwarded, _forwarded_hops),
            )
            if headers
        }
        return found.pop() if len(found) == 1 else peer

    def _last(self, peer: str, hops: Iterator[str | None]) -> str:
        hop = peer
        for each in islice(hops, HOPS_MAX):
            if each is None:  # a proxy that hides its caller is the last that is known
                break
            hop = each
            if not self.trusts(hop):
                break
        return hop


def _x_forwarded_for_hops(headers: Sequence[str]) -> Iterator[str | None]:
    """Yield the hops of ``X-Forwarded-For`` from the right; None for one that is no address."""
    for header in reversed(headers):
        for each in reversed(header.split(",")):
            yield _address(each.strip())


def _forwarded_hops(headers: Sequence[str]) -> Iterator[str | None]:
    """Yield the hops of ``Forwarded`` from the right; None for one that is no address."""
    for header in reversed(headers):
        nodes = _elements(header)
        yield from (
            (None,)
            if nodes is None
            else (None if each is None else _address(each) for each in reversed(nodes))
        )


def _elements(header: str) -> list[str | None] | None:
    """Return ``for`` of each element, None where there is none; None when it cannot be read."""
    nodes: list[str | None] = []
    start = 0
    while start < len(header):
        names: dict[str, str] = {}
        while True:
            pair = _PAIR.match(header, start)
            if pair is None:
                return None
            name, quoted, plain = pair.groups()
            if name.lower() in names:
                return None  # a parameter is given once
            names[name.lower()] = plain if quoted is None else re.sub(r"\\(.)", r"\1", quoted)
            start = pair.end()
            if header[start : start + 1] != ";":
                break
            start += 1
        nodes.append(names.get("for"))
        start += 1  # the comma
    return nodes


def _address(text: str) -> str | None:
    """Return an address without port and brackets; None if the text is not an address."""
    found = _NODE.fullmatch(text)
    return _canonical(text if found is None else found[1] or found[2])


def _canonical(text: str) -> str | None:
    """Return the canonical form of an address (IPv4-mapped as IPv4); None if it is invalid."""
    try:
        found = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    return str(getattr(found, "ipv4_mapped", None) or found)
