"""Checks of ``Host`` and ``Origin``, which keep other sites' pages away from a listener.

A browser sends requests for any page that it shows. Every HTTP listener checks both headers of
every request before anything else.

*Host*: a page of another site can bind its own name to this machine's address (DNS rebinding). The
browser then treats it as the same origin, and only the name reveals it. Addresses, ``localhost``
and the configured names are accepted, ignoring case and a trailing dot. A token makes no exception,
because a browser may hold one. A request without ``Host`` does not come from a current browser.
``X-Forwarded-Host`` and ``Forwarded`` are ignored, because any caller can write them. The one
exception is made by the monitoring port: any name gets the status code of ``/healthz``.

*Origin*: another site, port or scheme, and ``null``, are refused unless they are configured. Our
own pages have the listener's scheme and the name and port of ``Host``.

Source: LP-6490; RFC 6454, RFC 9110 §7.2.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final, Literal

from luxrelay.base.forwarded import Proxies

__all__ = ["BrowserGate", "Proxies", "Refusal", "host_name", "is_address", "is_loopback"]

_HOST: Final = re.compile(
    r"(?:\[([0-9A-Fa-f:.]{2,45})\]|([A-Za-z0-9._-]{1,253}))(?::[0-9]{0,5})?", re.ASCII
)
"""RFC 9110 §7.2, without user names and escapes, which no browser sends."""
_ORIGIN: Final = re.compile(
    r"(https?://(?:\[[0-9a-f:]{2,39}\]|[A-Za-z0-9.-]{1,253}))(?::[0-9]{1,5})?", re.ASCII
)
_PORTS: Final = {"http": ":80", "https": ":443"}
_SHOWN_MAX: Final = 80


@dataclass(frozen=True, slots=True)
class Refusal:
    """Why a request is refused."""

    where: Literal["Host", "Origin"]
    """The header that failed the check."""
    why: str
    """What is wrong with it, with the name as it was sent."""


class BrowserGate:
    """Checks ``Host`` and ``Origin`` against the names and origins that a listener allows.

    Args:
        hosts: Names besides addresses and localhost.
        origins: Sites whose pages may call, such as ``https://chat.example.org``, or
            ``http://localhost:*`` for every port.
        tls: Whether the listener uses TLS, so that its own origin is ``https``. Otherwise both
            schemes count, because a proxy may terminate TLS.

    """

    def __init__(
        self, hosts: Iterable[str] = (), origins: Iterable[str] = (), *, tls: bool = False
    ) -> None:
        self._hosts = {_folded(host) for host in hosts} | {"localhost"}
        self._origins = frozenset(origins)
        self._schemes = frozenset({"https"} if tls else {"http", "https"})

    def refusal(self, host: str | None, origin: str | None) -> Refusal | None:
        """Return why a request is refused; None if it is allowed.

        Args:
            host: The header ``Host``; None when there is none.
            origin: The header ``Origin``, repeated ones joined; None when there is none.

        """
        if host is not None:
            name = host_name(host)
            if name not in self._hosts and not is_address(name):
                shown = (name or host)[:_SHOWN_MAX]
                return Refusal("Host", f"the name {shown!r} is not one of this node")
        if origin is None or self.allows(origin) or self._is_same_origin(host, origin):
            return None
        return Refusal("Origin", f"a page of {origin[:_SHOWN_MAX]!r} is of another origin")

    def allows(self, origin: str) -> bool:
        """Return whether an origin is configured, so that its pages may read responses."""
        found = _ORIGIN.fullmatch(origin)
        return found is not None and not self._origins.isdisjoint((origin, f"{found[1]}:*"))

    def _is_same_origin(self, host: str | None, origin: str) -> bool:
        scheme, _, own = origin.lower().partition("://")
        if scheme not in self._schemes or not host:
            return False
        port = _PORTS[scheme]
        return own.removesuffix(port) == host.lower().removesuffix(port)


def host_name(host: str) -> str:
    """Return the lower-case name in a ``Host`` header, without the port; empty if malformed."""
    found = _HOST.fullmatch(host)
    return "" if found is None else _folded(found[1] or found[2])


def is_loopback(host: str) -> bool:
    """Return True for an address, in brackets or not, or a name that only this machine reaches."""
    try:
        return host == "localhost" or ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def is_address(name: str) -> bool:
    """Return True for an address of IPv4 or IPv6."""
    try:
        ip_address(name)
    except ValueError:
        return False
    return True


def _folded(name: str) -> str:
    return name.lower().removesuffix(".")
