"""Which forward proxy the environment names for a gateway."""

import os
import socket
from base64 import b64encode
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from urllib.parse import unquote_to_bytes, urlsplit

from luxrelay.errors import ClientArgumentError


@dataclass(frozen=True, slots=True)
class Proxy:
    """A forward HTTP proxy that an environment variable names."""

    host: str
    port: int
    variable: str
    """The environment variable that names it."""
    headers: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    """Its credentials, for every request that it reads."""

    def __str__(self) -> str:
        """Name it without its credentials."""
        return f"the proxy {self.host}:{self.port} ({self.variable})"


def proxy_for(host: str, port: int, *, tls: bool) -> Proxy | None:
    """Return the proxy of ``HTTPS_PROXY`` or ``HTTP_PROXY``, unless ``NO_PROXY`` names the host.

    This machine is always reached directly: a proxy would take it for its own.

    Raises:
        ClientArgumentError: the variable names no HTTP proxy.

    """
    scheme = "https" if tls else "http"
    if _is_local(host) or f"{scheme}_proxy" not in map(str.lower, os.environ):
        return None
    from urllib import request  # noqa: PLC0415  slow to import, and seldom needed

    named = request.getproxies_environment()
    if scheme not in named or _is_exempt(host, port, named.get("no", "")):
        return None
    url, variable = named[scheme].strip(), f"{scheme.upper()}_PROXY"
    with suppress(ValueError):
        split = urlsplit(url if "://" in url else f"http://{url}")
        if split.scheme == "http" and split.hostname:
            login = unquote_to_bytes(f"{split.username}:{split.password or ''}")
            header = ("Proxy-Authorization", f"Basic {b64encode(login).decode()}")
            headers = (header,) if split.username else ()
            return Proxy(split.hostname, split.port or 80, variable, headers)
    raise ClientArgumentError(
        "only a proxy of the form http://[user:password@]host:port can be used",
        where=variable,
        hint=f"change the variable, or add {host} to NO_PROXY",
    )


def _address(host: str) -> IPv4Address | IPv6Address | None:
    with suppress(ValueError):
        address = ip_address(host)
        return getattr(address, "ipv4_mapped", None) or address
    with suppress(OSError, ValueError):
        return ip_address(socket.inet_aton(host))  # short forms, such as 127.1
    return None


def _is_local(host: str) -> bool:
    if (address := _address(host)) is not None:
        return address.is_loopback or address.is_unspecified
    return host.rstrip(".").rpartition(".")[2] == "localhost"


def _is_exempt(host: str, port: int, no_proxy: str) -> bool:
    """Match ``*``, networks, and names with their subdomains, each with or without a port."""
    address, host = _address(host), host.rstrip(".")
    names = (host, f"{host}:{port}", f"[{host}]", f"[{host}]:{port}")
    for entry in no_proxy.lower().replace(",", " ").split():
        with suppress(ValueError):
            if address is not None and address in ip_network(entry, strict=False):
                return True
        suffix = entry.lstrip("*").strip(".")
        if entry == "*" or any(f".{name}".endswith(f".{suffix}") for name in names):
            return True
    return False
