"""The bases of an `AsyncClient`, and of the subscribers and responders that it returns."""

from collections.abc import Generator
from contextlib import AbstractContextManager
from typing import Any, Protocol, Self

from luxrelay.client.connection import Connection
from luxrelay.client.core.lanes.table import PublishLaneTable
from luxrelay.client.io.connected_core import ConnectedCore
from luxrelay.client.running import AsyncForm


class OpensOnUse(AsyncForm):
    """Needs no ``async with``: awaiting it opens it, and so does the first `receive`."""

    _ends_unreferenced = True

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if not self._entered:
            return await super().__aenter__()
        await self._before_receiving()
        self._require_open()
        return self

    async def _before_receiving(self) -> None:
        """Wait for the opening, which goes on if this call is cancelled."""
        if not self._entered:
            self._begin()
        while not self._opened:
            if self._ended:
                return await self._end()
            await self._changes.wait()
        return None

    async def aclose(self) -> None:
        """Flush or save, then close. Call ``ack`` first to count the last message as handled."""
        if self._entered and not self._ended:
            self._require_own_loop()
            await self._leave(None, by_receiver=False)


class PartOwner(Protocol):
    """What a part needs of its `AsyncClient`."""

    address: bytes
    _relay: Connection
    _core: ConnectedCore
    _lanes: PublishLaneTable

    def _owning(self, part: ClientPart) -> AbstractContextManager[None]: ...


class ClientPart(OpensOnUse):
    """The base of the subscribers and responders that an `AsyncClient` returns.

    It runs on the core of an `AsyncClient`, and is closed with it at the latest.
    """

    def __init__(self, owner: PartOwner, name: str) -> None:
        self._owner = owner
        super().__init__(name, owner._relay)  # noqa: SLF001

    def _make_core(self) -> ConnectedCore:
        return self._owner._core  # noqa: SLF001

    async def _open(self) -> None:
        self._stack.enter_context(self._owner._owning(self))  # noqa: SLF001
