"""`Confirmers`: which peers are asked about a topic's only copies, and when."""

import math
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from luxrelay.base.pause import doubled
from luxrelay.bus import NamespaceId
from luxrelay.gossip import PeerId
from luxrelay.gossip.roles import NodeRole
from luxrelay.node.net.gossip_state import GossipState

INTERVAL_S: Final = 1.0
HURRIED_S: Final = 0.1
"""The pause between two questions about a topic: usually, and while its publishers may have to
wait."""
EXPECTED_S: Final = 3600.0
_TOPICS_MAX: Final = 4_096
_PAUSE_MAX_S: Final = 8.0
_HURRIED_PAUSE_MAX_S: Final = 1.0
_OTHERS_EVERY: Final = 4
"""One in so many fruitless questions goes to a peer that does not subscribe to the topic. A DA
operator, for example, learns of messages from ``headers/global``."""


@dataclass(slots=True)
class _Turns:
    asked_at: float
    count: int = 0
    fruitless: int = 0


class Confirmers:
    """A topic's subscribers take turns, so that a slow one never hides a fast one.

    `expects`, `follows` and `is_followed` are for any thread, the other methods for the loop.

    Args:
        gossip: Has the connected peers.
        subscribers: Returns the connected peers that follow a topic.
        was_dialled: Returns whether this node has chosen a peer.
        needs_a_relay: Returns whether this node is a light one, or has lost the network. The word
            of a light node, which forwards nothing, then does not count.

    """

    def __init__(
        self,
        gossip: GossipState,
        subscribers: Callable[[NamespaceId], Sequence[PeerId]],
        was_dialled: Callable[[PeerId], bool],
        needs_a_relay: Callable[[], bool] = bool,
    ) -> None:
        self._needs_a_relay = needs_a_relay
        self._taken_at: OrderedDict[NamespaceId, float] = OrderedDict()
        """When a chosen relay has last confirmed a message of each topic."""
        self._gossip, self._subscribers, self._was_dialled = gossip, subscribers, was_dialled
        self._turns: dict[NamespaceId, _Turns] = {}
        self.busy: set[PeerId] = set()
        """The peers with a question in flight."""

    def follows(self, peer: PeerId, topic: NamespaceId) -> bool:
        """Return whether a peer subscribes to a topic."""
        return peer in self._subscribers(topic)

    def is_followed(self, topic: NamespaceId) -> bool:
        """Return whether any peer that could confirm subscribes to a topic."""
        return any(map(self._gossip.hello_of, self._subscribers(topic)))

    def expects(self, topic: NamespaceId) -> bool:
        """Return whether a relay that this node has chosen gets a topic's messages, or lately did.

        Any other peer could subscribe to a local topic only to slow its publishers.
        """
        lately = time.monotonic() - self._taken_at.get(topic, -math.inf) < EXPECTED_S
        return lately or any(map(self._is_chosen, self._subscribers(topic)))

    def _is_chosen(self, peer: PeerId) -> bool:
        hello = self._gossip.hello_of(peer)
        return hello is not None and hello.role != NodeRole.LIGHT and self._was_dialled(peer)

    def next_peer(self, topic: NamespaceId, now: float, *, hurried: bool) -> PeerId | None:
        """Return the peer to ask about a topic, if a question is due; `asked` must follow."""
        turns = self._turns.setdefault(topic, _Turns(now))
        first_s, most_s = (
            (HURRIED_S, _HURRIED_PAUSE_MAX_S) if hurried else (INTERVAL_S, _PAUSE_MAX_S)
        )
        if now < turns.asked_at + first_s:
            return None
        skipped = {NodeRole.LIGHT} if self._needs_a_relay() else set()
        hellos = ((peer, link.hello) for peer, link in self._gossip.links.items())
        relays = [peer for peer, hello in hellos if hello is not None and hello.role not in skipped]
        subscribers = set(self._subscribers(topic))
        following = [each for each in relays if each in subscribers]
        others = [each for each in relays if each not in subscribers]
        rounds = turns.fruitless // max(1, len(following or others))
        if now < turns.asked_at + doubled(first_s, 1 + rounds, most_s):
            return None
        turn, peers = turns.count, following or others
        if others and following and turns.fruitless % _OTHERS_EVERY == _OTHERS_EVERY - 1:
            turn, peers = turns.fruitless // _OTHERS_EVERY, others
        idle = [each for each in peers if each not in self.busy]
        idle = idle or [each for each in relays if each not in self.busy]
        return idle[turn % len(idle)] if idle else None

    def asked(self, peer: PeerId, topic: NamespaceId, now: float) -> None:
        """Count a question, as fruitless until `confirmed`."""
        turns = self._turns[topic]
        turns.asked_at, turns.fruitless = now, turns.fruitless + 1
        turns.count += self.follows(peer, topic) or not self._subscribers(topic)

    def confirmed(self, peer: PeerId, topic: NamespaceId) -> None:
        """Note that a peer has confirmed a message of a topic."""
        if self._is_chosen(peer):
            self._taken_at[topic] = time.monotonic()
            self._taken_at.move_to_end(topic)
            if len(self._taken_at) > _TOPICS_MAX:
                self._taken_at.popitem(last=False)
        if (turns := self._turns.get(topic)) is not None:
            turns.fruitless = 0

    def met(self) -> None:
        """End the long pauses, because a peer has connected."""
        for turns in self._turns.values():
            turns.fruitless = 0

    def keep_only(self, topics: Sequence[NamespaceId]) -> None:
        """Forget the other topics."""
        self._turns = {each: self._turns[each] for each in topics if each in self._turns}
