"""`LinkPeer`: the other end of a link, and what a partner pays for its use."""

from collections.abc import Callable
from dataclasses import dataclass

import trio

from luxrelay.base.limits.peer_meter import PeerMeter, peer_payer
from luxrelay.gossip import PeerId


@dataclass(frozen=True, slots=True)
class LinkPeer:
    """A relay of the cluster has no ``member`` and no ``meter``, and pays nothing."""

    id: PeerId
    member: str = ""
    """The firm of a partner."""
    meter: PeerMeter | None = None

    def charge(self, cost_us: float) -> None:
        """Charge an estimated cost; any thread."""
        if self.meter is not None:
            self.meter.settle(peer_payer(self.id, ""), cost_us)

    def measured[Result](self, call: Callable[[], Result]) -> Result:
        """Return what ``call`` returns, and charge its CPU time; any thread."""
        if self.meter is None:
            return call()
        with self.meter.measured(peer_payer(self.id, ""), 0.0):
            return call()

    async def pace(self, cost_us: float = 0.0) -> None:
        """Charge an estimated cost, and wait while the member is over its budget."""
        if self.meter is not None:
            self.charge(cost_us)
            while wait_s := self.meter.take(peer_payer(self.id, ""), 0.0):  # noqa: ASYNC110
                await trio.sleep(wait_s)
