"""What the network needs to know of a consortium, and the tasks that follow its members."""

from collections.abc import Awaitable, Callable, Hashable, Mapping
from typing import Protocol

import trio

from luxrelay.base.observers import Observers
from luxrelay.gossip import PeerId


class Gate(Protocol):
    """Says who may connect, and who of those gets only the protocols for partners."""

    def admits(self, peer: bytes) -> bool:
        """Return whether a peer may connect."""

    def is_partner(self, peer: bytes) -> bool:
        """Return whether a peer is another firm's relay."""


class OpenGate:
    """The gate that admits every peer."""

    def admits(self, peer: bytes) -> bool:  # noqa: ARG002  the signature of `Gate`
        """See `Gate`."""
        return True

    def is_partner(self, peer: bytes) -> bool:  # noqa: ARG002  the signature of `Gate`
        """See `Gate`."""
        return False


async def keep_for_each(
    peers: Callable[[], Mapping[bytes, Hashable]],
    changed: Observers[()],
    work: Callable[[PeerId], Awaitable[object]],
) -> None:
    """Run ``work`` for each of some peers until cancelled; ``changed`` is notified on the loop.

    A peer's task is cancelled within that notification if the peer has left, or if its value has
    changed. In that case the next task starts when the last has ended.
    """
    running: dict[bytes, tuple[Hashable, trio.CancelScope]] = {}

    async def run(peer: bytes, scope: trio.CancelScope) -> None:
        with scope:
            await work(PeerId(peer))
            await trio.sleep_forever()
        del running[peer]
        update()

    def update() -> None:
        wanted = peers()
        for peer, (value, scope) in running.items():
            if peer not in wanted or wanted[peer] != value:
                scope.cancel()
        for peer in wanted.keys() - running.keys():
            running[peer] = wanted[peer], trio.CancelScope()
            nursery.start_soon(run, peer, running[peer][1])

    async with trio.open_nursery() as nursery:
        with changed.subscribed(update):
            update()
            await trio.sleep_forever()
