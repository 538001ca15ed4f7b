"""DNS lookups of peers, in a few threads of their own and with a limit on addresses per name.

A resolver that does not answer blocks its thread for half a minute, even after the caller gave up.
In the node's shared pool, a few dozen such names would leave no thread for the store. A name may
also resolve to hundreds of addresses, each of which would be dialled.
"""

import socket
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

import trio

from luxrelay.node.net.addresses import TcpAddress

_FAMILIES: Final = {"dns4": socket.AF_INET, "dns6": socket.AF_INET6}
_FAMILY: Final = ContextVar("family", default=socket.AF_UNSPEC)


async def connect(address: TcpAddress, local_host: str | None) -> trio.SocketStream:
    """Dial an address; ``/dns4`` stands for a name's IPv4 addresses alone. Raises `OSError`."""
    # trio races the addresses of a name, but has no argument for their family.
    token = _FAMILY.set(_FAMILIES.get(address.text.split("/")[1], socket.AF_UNSPEC))
    try:
        return await trio.open_tcp_stream(address.host, address.port, local_address=local_host)
    finally:
        _FAMILY.reset(token)


class NameResolver(trio.abc.HostnameResolver):
    """Looks names up for one trio run.

    Args:
        lookups_max: Lookups at one time; a further one waits.
        addresses_max: Addresses of a name that are used.
        look_up: Does it, in a thread; as `socket.getaddrinfo`.

    """

    def __init__(
        self,
        lookups_max: int,
        addresses_max: int,
        look_up: Callable[..., list[Any]] = socket.getaddrinfo,
    ) -> None:
        self._threads = trio.CapacityLimiter(lookups_max)
        self._addresses_max = addresses_max
        self._look_up = look_up

    async def getaddrinfo(  # noqa: PLR0917 - trio's own order
        self,
        host: bytes | None,
        port: bytes | str | int | None,
        family: int = 0,
        type: int = 0,  # noqa: A002 - trio's own name
        proto: int = 0,
        flags: int = 0,
    ) -> list[Any]:
        """The first addresses of the name.

        Raises:
            OSError: There is none, or the resolver cannot be reached.

        """
        look_up = partial(self._look_up, host, port, family or _FAMILY.get(), type, proto, flags)
        found: list[Any] = await self._in_thread(look_up)
        return found[: self._addresses_max]

    async def getnameinfo(self, sockaddr: Any, flags: int) -> tuple[str, str]:
        """The name of an address."""
        found: tuple[str, str] = await self._in_thread(partial(socket.getnameinfo, sockaddr, flags))
        return found

    async def _in_thread(self, look_up: Callable[[], Any]) -> Any:
        return await trio.to_thread.run_sync(  # type: ignore[call-arg]  # the stubs are older
            look_up, abandon_on_cancel=True, limiter=self._threads
        )
