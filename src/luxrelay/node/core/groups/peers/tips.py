"""`PeerTips`: asks the peers how far the lanes of a topic have grown.

A coordinator need not be one of the relays that have acknowledged a message, so a later message may
reach it first. A group that is ordered by key therefore asks after a message has arrived, and lets
it begin when all that the peers have named is here. This takes one round trip, and unlike the
resolved time it waits for no relay that is away.

A question is a topic's id and a group's name. Its answer is `_OK`, and a lane and its last sequence
for each lane that has grown since the same question on that stream, or for all at the first.
"""

import heapq
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from struct import Struct
from typing import Final

import trio

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.errors import FrameError
from luxrelay.gossip import PeerId
from luxrelay.node.core.feed import CommitNotice
from luxrelay.node.core.groups.lanes.reading import heads_of
from luxrelay.node.core.groups.values import GroupKey
from luxrelay.node.core.limits.threads import in_thread
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.net.guarded import Faults
from luxrelay.node.net.peer_streams import BROKEN, InboundStreams, Obstacle, OutboundStream, refuse
from luxrelay.node.net.streams import RelayStream, encode_frame, read_frame

TIPS: Final = "/lux/relay/tips/1.0.0"
LANES_MAX: Final = 16_384
"""The most lanes in one answer; it has those with the newest messages."""
QUESTIONS_MAX: Final = 1024
"""The most questions for which a relay follows topics on one stream."""
_OK: Final = b"\1"
_REFUSED: Final = b"\0"
_TIP: Final = Struct(f">{NAMESPACE_BYTES}sQ")
_QUESTION_BYTES_MAX: Final = NAMESPACE_BYTES + 64
_CALL_S: Final = 30.0
_PROMPT_S: Final = 1.0
_LOOK_S: Final = 0.1
"""How soon a question notices that its peer is gone."""

type Tips = dict[NamespaceId, int]


@dataclass(slots=True, eq=False)
class _Answer:
    tips: Tips = field(default_factory=dict)
    done: trio.Event = field(default_factory=trio.Event)


@dataclass(slots=True, eq=False)
class _TipsPeer:
    unasked: dict[bytes, _Answer] = field(default_factory=dict)
    due: trio.Event = field(default_factory=trio.Event)
    is_slow: bool = False
    """It has missed a deadline, and is not waited for until it answers within `_PROMPT_S`."""


class _Growth:
    """Listens to one topic for one question."""

    def __init__(self) -> None:
        self.tips: Tips | None = None
        """None if the next answer needs the store's heads."""

    def note(self, notes: Sequence[CommitNotice]) -> None:
        last = notes[-1]
        if self.tips is not None and not (last.blob or last.lacking):
            self.tips[last.namespace_id] = max(last.seq, self.tips.get(last.namespace_id, 0))
            if len(self.tips) > LANES_MAX:
                self.tips = None

    def look_everywhere(self) -> None:
        self.tips = None


class PeerTips:
    """Asks the peers how far the lanes of a topic have grown.

    It implements both sides of the protocol. It runs on the loop.
    """

    def __init__(self, parts: RelayParts) -> None:
        self._parts = parts
        self._peers = peers = parts.group_peers
        self._links = {PeerId(each): _TipsPeer() for each in (peers.listed if peers else ())}
        self._outbound = {
            peer: OutboundStream(peers.host, peer, [TIPS], partial(self._talk, link))
            for peer, link in self._links.items()
            if peers is not None
        }
        self._inbound = InboundStreams()

    async def run(self, faults: Faults) -> None:
        """Keep the streams until cancelled."""
        if (peers := self._peers) is None:
            return
        peers.host.handle(TIPS, self._serve)
        try:
            async with trio.open_nursery() as nursery:
                for outbound in self._outbound.values():
                    nursery.start_soon(faults.keep, "group", outbound.keep)
                await trio.sleep_forever()
        finally:
            peers.host.unhandle(TIPS)
            self._inbound.close()

    async def ask(self, group: GroupKey, deadline: float) -> Tips:
        """Return the last sequence of each lane that has grown at a peer, as known by then."""
        question = topic_namespace(group[0]) + group[1].encode()
        awaited: dict[PeerId, _Answer] = {}
        for peer in filter(self._may_answer, self._links):
            link = self._links[peer]
            answer = link.unasked.setdefault(question, _Answer())
            link.due.set()
            if not link.is_slow:
                awaited[peer] = answer
        with trio.move_on_at(deadline):
            for peer, answer in awaited.items():
                while not answer.done.is_set() and self._may_answer(peer):
                    with trio.move_on_after(_LOOK_S):
                        await answer.done.wait()
        tips: Tips = {}
        for peer, answer in awaited.items():
            self._links[peer].is_slow = not answer.done.is_set() and self._may_answer(peer)
            tips |= {name: max(seq, tips.get(name, 0)) for name, seq in answer.tips.items()}
        return tips

    def _may_answer(self, peer: PeerId) -> bool:
        is_up = self._peers is not None and self._peers.host.is_connected(peer)
        return is_up and self._outbound[peer].obstacle is None

    async def _talk(self, link: _TipsPeer, stream: RelayStream) -> Obstacle | None:
        while True:
            while not link.unasked:
                link.due = trio.Event()
                await link.due.wait()
            answer = link.unasked.pop(question := next(iter(link.unasked)))
            asked_at = trio.current_time()
            try:
                with trio.fail_after(_CALL_S):
                    await stream.send_all(encode_frame(question))
                    data = await read_frame(stream, len(_OK) + LANES_MAX * _TIP.size)
                if data == _REFUSED:
                    return Obstacle.REFUSED
                if len(data) % _TIP.size != len(_OK):
                    raise FrameError("the frame is malformed", where="tips of lanes")
            except BROKEN:
                # Only a question shows that the peer has restarted, so the next stream repeats it.
                link.unasked.setdefault(question, answer)
                raise
            answer.tips = dict(_TIP.iter_unpack(data[len(_OK) :]))
            answer.done.set()
            link.is_slow &= trio.current_time() - asked_at > _PROMPT_S

    async def _serve(self, stream: RelayStream) -> None:
        if (outbound := self._outbound.get(stream.peer)) is None:
            await refuse(stream, _REFUSED)
            return
        outbound.retry()  # its gateway starts later than its connections
        followed = OrderedDict[bytes, _Growth]()
        try:
            with self._inbound.serving(stream):
                while True:
                    question = await read_frame(stream, _QUESTION_BYTES_MAX)
                    tips = await self._grown(question, followed)
                    data = b"".join(_TIP.pack(*each) for each in tips.items())
                    with trio.fail_after(_CALL_S):
                        await stream.send_all(encode_frame(_OK + data))
        finally:
            for question, growth in followed.items():
                self._parts.feed.leave([_topic_of(question)], growth)

    async def _grown(self, question: bytes, followed: OrderedDict[bytes, _Growth]) -> Tips:
        if len(question) <= NAMESPACE_BYTES:
            raise FrameError("the frame is malformed", where="tips of lanes")
        feed = self._parts.feed
        if (growth := followed.get(question)) is None:
            growth = followed[question] = _Growth()
            feed.follow([_topic_of(question)], growth)
        followed.move_to_end(question)
        if len(followed) > QUESTIONS_MAX:
            oldest, listener = followed.popitem(last=False)
            feed.leave([_topic_of(oldest)], listener)
        turns = feed.turns
        while feed.has_pending and feed.turns == turns:  # their messages are acknowledged already
            await trio.lowlevel.checkpoint()
        tips, growth.tips = growth.tips, {}
        if tips is not None:
            return tips
        heads = await in_thread(partial(heads_of, self._parts.store, _topic_of(question)))
        newest = heapq.nlargest(LANES_MAX, heads, key=lambda each: each.newest_ms)
        return {each.namespace_id: each.latest_seq for each in newest if each.messages}


def _topic_of(question: bytes) -> NamespaceId:
    return NamespaceId(question[:NAMESPACE_BYTES])
