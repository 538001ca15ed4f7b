"""`PeerRounds`: sends a peer all that is due to it, in a fixed order.

A round begins with the finished messages. The attempts that have failed follow, the dead letters
that were put back, and the losses that members have confirmed. Its last frame says how many members
each group has, who they are, and how many jobs they have.
"""

from collections.abc import Callable, Collection, Sequence
from itertools import accumulate

import trio

from luxrelay.node.core.groups.peers import exchange
from luxrelay.node.core.groups.peers.calls import PeerCalls
from luxrelay.node.core.groups.peers.exchange import Frame, GroupOffer
from luxrelay.node.core.groups.peers.finished_sender import FinishedSender
from luxrelay.node.core.groups.peers.link import AGAIN_S, PeerLink, Replica
from luxrelay.node.core.groups.values import GroupKey
from luxrelay.node.net.streams import RelayStream


class PeerRounds:
    """Sends the groups' state to one peer, on the loop; it takes the arguments of `PeerCalls`."""

    def __init__(
        self,
        groups: Replica,
        link: PeerLink,
        stream: RelayStream,
        asks: Callable[[], int],
        clock_ms: Callable[[], int],
    ) -> None:
        self._groups = groups
        self._link = link
        self._asks = asks
        self._call = PeerCalls(groups, link, stream, asks, clock_ms).call
        self._finished = FinishedSender(groups, link, self._call)

    async def send(self, *, leaving: bool) -> None:
        """Send one round; if this relay is ``leaving``, it says that its members have gone."""
        self._link.begun += 1
        try:
            await self._send_due(leaving=leaving)
        except BaseException:
            self._link.everything = True  # what the round had taken is unknown to the peer
            raise
        self._link.ended = self._link.begun
        self._link.has_ended.set()
        self._link.has_ended = trio.Event()

    async def _send_due(self, *, leaving: bool) -> None:
        runners = self._groups.runners
        answers = self._link.asks
        offered = self._link.offered
        changed, self._link.changed = self._link.changed, set()
        lanes = []
        if self._link.everything:
            self._link.everything = False
            self._link.unsettled = set()
            offered = self._asks()
            changed = {*runners, *self._groups.deleted}
            self._link.failures.send_all()
            self._link.retried = frozenset()
            self._link.told = {}
            self._link.told_periods = {}
            self._link.parks = {}
            self._link.retries = {}
            for key, runner in list(runners.items()):
                lanes += [(key, name) for name in await runner.progress.lanes()]
        elif self._link.again_at <= trio.current_time():
            self._link.again_at = trio.current_time() + AGAIN_S
            lanes, self._link.unsettled = sorted(self._link.unsettled), set()
            self._link.failures.repeat()
        # Counted first: whoever has left by now has all its acknowledgements in the journal.
        changed |= {key for key, runner in runners.items() if leaving or runner.members}
        heads = [self._with_holders(x) for x in map(self._groups.offer, changed) if x is not None]
        await self._finished.send_journal()
        for at in range(0, len(lanes), exchange.LANES_MAX):
            await self._finished.settle(lanes[at : at + exchange.LANES_MAX])
            self._link.answered_at = trio.current_time()
        await self._link.failures.send(runners, self._offer_failures)
        await self._send_retried()
        await self._send_told(changed)
        await self._link.absence.send(runners.values(), self._call, trio.current_time())
        self._link.offered = offered
        while True:
            count = _fitting(heads)
            part, heads = heads[:count], heads[count:]
            part = [each._replace(members=0) if leaving else each for each in part]
            await self._call(Frame(part, last=True, answers=0 if heads else answers))
            if not heads:
                return

    def _with_holders(self, offer: GroupOffer) -> GroupOffer:
        if (runner := self._groups.runners.get(offer.record.key)) is None:
            return offer
        return offer._replace(holders=runner.holders.names()[: exchange.HOLDERS_MAX])

    async def _send_retried(self) -> None:
        if (runs := self._groups.retried.runs) is not self._link.retried:
            new = list(runs - self._link.retried)
            for at in range(0, len(new), exchange.RETRIED_MAX):
                await self._call(Frame(retried=new[at : at + exchange.RETRIED_MAX]))
            self._link.retried = runs

    async def _send_told(self, keys: Collection[GroupKey]) -> None:
        for key in keys:
            before = self._link.told.pop(key, frozenset())
            periods_before = self._link.told_periods.pop(key, frozenset())
            if (runner := self._groups.runners.get(key)) is None:
                continue
            told, periods = runner.told, runner.partner_losses.confirmed
            new = [] if told is before else sorted(told - before)
            new_periods = [] if periods is periods_before else sorted(periods - periods_before)
            if new or new_periods:
                offer = runner.offer()._replace(told=new, told_periods=new_periods)
                await self._call(Frame([offer]))
            if told or periods:
                self._link.told[key], self._link.told_periods[key] = told, periods

    async def _offer_failures(self, offer: GroupOffer) -> Sequence[GroupOffer]:
        answer = await self._call(Frame([offer]))
        self._link.answered_at = trio.current_time()
        return answer.groups


def _fitting(offers: Sequence[GroupOffer]) -> int:
    """Return how many of the first offers one frame has room for."""
    names = accumulate(len(each.holders) for each in offers[: exchange.LANES_MAX])
    return sum(count <= exchange.HOLDERS_MAX for count in names)
