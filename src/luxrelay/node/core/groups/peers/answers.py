"""`PeerAnswers`: merges what peers send of the progress of their groups, and answers it."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import trio

from luxrelay.errors import GatewayError
from luxrelay.node.core.groups.peers.exchange import Frame, GroupOffer
from luxrelay.node.core.groups.peers.link import PeerLink, Replica, expect_return
from luxrelay.node.core.groups.values import RetriedRange
from luxrelay.node.core.parts import RelayParts


class PeerAnswers:
    """Serves all peers, on the loop; ``add_retried`` is `Replication.add_retried`."""

    def __init__(
        self,
        groups: Replica,
        parts: RelayParts,
        add_retried: Callable[[Sequence[RetriedRange]], Awaitable[None]],
    ) -> None:
        self._groups = groups
        self._clock_ms = parts.clock_ms
        self._carries = parts.hosted.carries_name
        self._add_retried = add_retried

    def _to_answer(self, offer: GroupOffer, answer: GroupOffer | None) -> list[GroupOffer]:
        """Return an answer only if it says something."""
        if answer is not None:
            return [answer] if answer.lanes or answer.failures or answer.retries else []
        is_foreign = offer.retries and not self._carries(offer.record.topic)
        return [GroupOffer(offer.record)] if is_foreign else []

    async def answer(self, link: PeerLink, frame: Frame) -> Frame:
        """Merge a frame, and return the answer; raises `GatewayError` if the disk refuses."""
        ran_until_ms = link.ran_until_ms(self._clock_ms()) if link.members else 0
        link.heard_at, answers = trio.current_time(), []
        if frame.asks != (asked := link.asks):
            link.asks, link.everything, link.declines = frame.asks, True, False
            if frame.asks > asked + 1:  # it has restarted
                expect_return(self._groups, link.members, link.heard_at)
                for runner in filter(None, map(self._groups.runners.get, link.members)):
                    runner.keys.hear((), ran_until_ms)
                link.members.clear()
            link.due.set()
        for offer in frame.groups:
            believed, key = link.absence.believed(offer, trio.current_time()), offer.record.key
            answer = await self._groups.merge(believed, link.peer)
            answers += self._to_answer(offer, answer)
            if frame.last and answer is not None:
                self._groups.runners[key].expect(link.peer, offer)
            if frame.last and answer is not None and offer.members:
                link.members[key] = offer.members, offer.running
            elif frame.last and key in link.members:
                del link.members[key]
                expect_return(self._groups, [key], link.heard_at)
        with suppress(GatewayError):  # a full disk must not hold up the progress that frees it
            await self._add_retried(frame.retried)
        link.answers = frame.answers or link.answers
        if not frame.missed_ms:
            return Frame(answers)
        marks = await link.absence.answer(frame.missed_ms)
        link.due.set()
        return Frame(answers, marks=marks)
