"""`TermsExchange`: sends each partner this relay's terms when they change, and reports theirs.

What a partner says causes warnings, and decides whether senders pack in the topics that it gets.
"""

from collections.abc import Iterator
from functools import partial
from typing import Final

import trio

from luxrelay.base.limits.cost import Price, price_of_bytes
from luxrelay.base.parsing.text import clean
from luxrelay.gossip import PeerId
from luxrelay.node.cluster.link.declined import ADVICE
from luxrelay.node.cluster.link.pack_consent import PackConsent
from luxrelay.node.cluster.link.parts import StreamParts
from luxrelay.node.cluster.link.peer import LinkPeer
from luxrelay.node.cluster.link.selection import Selection
from luxrelay.node.cluster.link.table import LinkTable
from luxrelay.node.cluster.link.terms import BYTES_MAX, OwnTerms, StatedTerms
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.limits.threads import in_thread
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.peer_streams import InboundStreams, OutboundStream
from luxrelay.node.net.streams import FrameDecoder, RelayStream, encode_frame

TERMS: Final = "/lux/relay/terms/1.0.0"
_LOOK_S: Final = 1.0
_SEND_S: Final = 120.0
_UNHEARD: Final = StatedTerms()
_AGREE: Final = (
    "agree on one value: a firm that keeps less, or verifies otherwise, misses the other's messages"
)


class TermsExchange:
    """Sends each partner this relay's terms when they change, and reports the partner's.

    It runs on the loop; any thread may ask for the problems.
    """

    def __init__(
        self, parts: StreamParts, host: RelayHost, table: LinkTable, own: OwnTerms
    ) -> None:
        self._parts, self._host, self._table, self._own = parts, host, table, own
        self._inbound = InboundStreams()
        self._heard: dict[PeerId, StatedTerms] = {}
        self._problems: dict[PeerId, list[Problem]] = {}
        if parts.membership.closed:
            host.handle(TERMS, self._hear, partners=True)

    def revise(self, own: OwnTerms) -> None:
        """Take this relay's terms after a change of its topics; any thread."""
        self._own = own

    def problems(self) -> Iterator[Problem]:
        """Yield what the connected partners refuse, and how their settings differ."""
        # The relays of one member mostly say the same.
        yield from {x.text: x for each in self._problems.copy().values() for x in each}.values()

    async def keep(self, peer: PeerId) -> None:
        """Keep a partner informed until cancelled."""
        if (partner := self._parts.peer(peer)) is not None:
            await OutboundStream(self._host, peer, [TERMS], partial(self._talk, partner)).keep()

    async def _talk(self, partner: LinkPeer, stream: RelayStream) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._tell, partner, stream)
                await stream.receive_some(1)  # nothing comes but the end
                raise trio.BrokenResourceError
        finally:
            self._problems.pop(partner.id, None)

    async def _tell(self, partner: LinkPeer, stream: RelayStream) -> None:
        parts, sent, before = self._parts, _UNHEARD, None
        while True:
            backlog = self._table.backlogs.get(partner.id)
            selection = Selection() if backlog is None else backlog.selection
            theirs = self._heard.get(partner.id, _UNHEARD)
            inputs = selection, theirs, parts.declined.causes(partner.member)
            if (self._own, inputs) != before:
                crossing = parts.membership.crossing_with(partner.member)
                before = self._own, inputs
                tell = partial(self._own.told, crossing, *inputs)
                await partner.pace()
                ours = await in_thread(partial(partner.measured, tell))
                self._problems[partner.id] = [*_warnings(partner.member, selection, ours, theirs)]
                if ours != sent:
                    with trio.fail_after(_SEND_S):
                        await stream.send_all(encode_frame((sent := ours).encode()))
            # Senders do not pack until the terms have crossed, which need the subscription.
            await trio.sleep(_LOOK_S if backlog is not None else _LOOK_S / 10)

    async def _hear(self, stream: RelayStream) -> None:
        if (partner := self._parts.peer(stream.peer)) is None or not partner.member:
            return
        terms, decoder = _UNHEARD, FrameDecoder(BYTES_MAX)
        with self._inbound.serving(stream):
            while data := await stream.receive_some(BYTES_MAX):
                await partner.pace(Price.READ + price_of_bytes(len(data)))
                decoder.feed(data)
                while frames := decoder.take(1):
                    terms = partner.measured(partial(StatedTerms.decode, frames[0]))
                    self._heard[partner.id] = terms
                    consent = partner.measured(partial(PackConsent, terms.packs))
                    self._table.note_consent(partner.id, consent)
                    await trio.sleep(_LOOK_S / 2)
        if self._heard.get(partner.id) is terms:  # or its next stream has replaced them
            del self._heard[partner.id]


def _warnings(
    member: str, selection: Selection, ours: StatedTerms, theirs: StatedTerms
) -> Iterator[Problem]:
    if differences := ours.differences(theirs):
        text = f"the member {member} has other settings: {'; '.join(differences)}"
        yield Problem("member-settings", text, _AGREE, failing=False)
    for cause, name in theirs.refused.items():
        if selection.matches(name):
            words, remedy = ADVICE[cause]
            text = f"the member {member} refuses messages of {clean(name, 200)}: {words}"
            yield Problem("member-refuses", text, remedy, failing=False)
