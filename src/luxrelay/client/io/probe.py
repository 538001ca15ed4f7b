"""The core's questions about a relay as HTTP calls, for the core and the low-level clients."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Head
from luxrelay.bus.model.topics import ChangedLanes
from luxrelay.client import calls
from luxrelay.client.calls import Call
from luxrelay.client.core.moving import leave_if_impaired
from luxrelay.client.core.ports import Stream
from luxrelay.client.core.relay_choice import RelayChoice
from luxrelay.client.http import AsyncRelayClient, RelayClient
from luxrelay.client.io.no_loop import result_of
from luxrelay.client.wire import directory, lanes
from luxrelay.client.wire.fitness import Impairments


class HttpProbe(ABC):
    """Implements `ports.Probe`, without a socket for heads."""

    @property
    def pushes_heads(self) -> bool:
        """It has to be polled."""
        return False

    async def watch_heads(self, request: Mapping[str, Any]) -> Stream | None:
        """Return None."""
        del request
        return None

    async def end_watching(self) -> None:  # noqa: B027
        """Do nothing."""

    @abstractmethod
    async def _call[Result](self, call: Call[Result]) -> Result:
        """Return the result of a call to the relay."""

    async def impairments(self) -> Impairments:
        """Get ``/v1/limits``."""
        return (await self._call(lanes.limits())).impaired

    async def head(self, lane: NamespaceId) -> Head:
        """Get a head."""
        return await self._call(calls.head(lane))

    async def heads(
        self, parent: NamespaceId | str, cursor: str, limit: int
    ) -> tuple[list[Head], str]:
        """Get a page of heads."""
        return await self._call(directory.heads(parent, cursor, limit))

    async def changed_lanes(self, scope: Sequence[NamespaceId] | str, cursor: str) -> ChangedLanes:
        """Get ``/v1/changes``."""
        return await self._call(directory.changed_lanes(scope, cursor))


class _BlockingProbe(HttpProbe):
    """An HTTP probe whose coroutines block and never suspend; see `no_loop`."""

    def __init__(self, client: RelayClient) -> None:
        self._client = client

    async def _call[Result](self, call: Call[Result]) -> Result:
        return self._client.call(call)


class _AsyncProbe(HttpProbe):
    def __init__(self, client: AsyncRelayClient) -> None:
        self._client = client

    async def _call[Result](self, call: Call[Result]) -> Result:
        return await self._client.call(call)


def leave_impaired(relays: RelayChoice[RelayClient]) -> None:
    """Leave the current relay if it is impaired and another is not; blocks."""
    probes = relays.map(_BlockingProbe)
    result_of(leave_if_impaired(probes, probes.current))


async def leave_impaired_async(relays: RelayChoice[AsyncRelayClient]) -> None:
    """Do as `leave_impaired` does."""
    probes = relays.map(_AsyncProbe)
    await leave_if_impaired(probes, probes.current)
