"""`RepairNeeds`: with which gossip peers to compare which topics, and when. Pure.

*A need* is a reason to think that a peer has messages which gossip will not bring. It ends with a
comparison that began after it, when the peer leaves, or after `FAILURES_MAX` failures in a row.

*Order*: one comparison runs at a time, or the same messages would come from several peers. Another
begins beside one that has brought nothing for `STALL_S`. Peers that this relay has dialled or lists
are *chosen*; any other is a stranger. Strangers never delay a chosen peer, and together they get a
fifth of a thread.

*Marks*: a topic's history is incomplete while a chosen peer has a need for it. A peer could keep a
need open for ever, so each network of peers has `MARK_S` to spend. Time in which messages arrive
counts a tenth, and a tenth of the time without a need is earned back. Most notices bring nothing,
so half of that time is kept for needs that are *certain*: this relay has seen them arise, a
comparison has left them unfinished, or any comparison has brought messages of their topic.

*Bounds*: one entry for each connected peer, with `TOPICS_MAX` topics; `NETWORKS_MAX` budgets.

Does no I/O.
"""

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from luxrelay.base.pause import doubled, jittered
from luxrelay.bus import NamespaceId
from luxrelay.gossip import PeerId

if TYPE_CHECKING:
    from random import Random

Topic = NamespaceId | None
"""None stands for all that the relay follows."""

DELAY_S: Final = 0.3
"""The delay from a need to its comparison. The peer must first have our subscriptions, or what it
gets in between would come neither way; and needs that arise together share a comparison."""
STALL_S: Final = 2.0
RUNNING_MAX: Final = 3
"""Comparisons with chosen peers at once, and as many with all others."""
FAILURES_MAX: Final = 20
"""This allows about a minute of tries: after a burst all peers ask one relay, which serves a few at
once."""
_PAUSE_S: Final = 0.25
_PAUSE_MAX_S: Final = 4.0
RESTS: Final = 4
"""The pause after a comparison, as a multiple of its CPU time."""
MARK_S: Final = 60.0
_TENTH: Final = 0.1
_ARRIVING_S: Final = 5.0
TOPICS_MAX: Final = 2_048
NETWORKS_MAX: Final = 1_024


class DueComparison(NamedTuple):
    """What to compare with a peer now."""

    peer: PeerId
    topics: frozenset[Topic]
    is_retry: bool
    """The last one has failed."""


@dataclass(slots=True)
class _Peer:
    network: str
    chosen: bool
    waiting: dict[Topic, bool] = field(default_factory=dict)
    """Each topic with whether its need is certain."""
    running: dict[Topic, bool] = field(default_factory=dict)
    due_at: float = -math.inf
    began_at: float = -math.inf
    stored_at: float = -math.inf
    failures: int = 0

    def want(self, topic: Topic, *, certain: bool) -> None:
        topic = topic if len(self.waiting) < TOPICS_MAX else None
        self.waiting[topic] = certain or self.waiting.get(topic, False)


class RepairNeeds:
    """The needs of one relay; ``now`` is in monotonic seconds."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._peers: dict[PeerId, _Peer] = {}
        self._strangers_at = -math.inf
        self._spent_s: dict[str, float] = {}
        """How much of the allowance `MARK_S` each network has used."""
        self._charged_at = 0.0

    def connected(self, peer: PeerId, network: str, now: float, *, chosen: bool) -> None:
        """Add a peer, which may have anything; ``network`` names those that share a budget."""
        self._charge(now)
        self._peers.setdefault(peer, _Peer(network, chosen)).chosen |= chosen
        self.add([peer], None, now, certain=True)

    def disconnected(self, peer: PeerId, now: float) -> None:
        """Drop a peer's needs; they arise again when it returns."""
        self._charge(now)
        self._peers.pop(peer, None)

    def is_chosen(self, peer: PeerId) -> bool:
        """Return whether a connected peer was dialled or is listed."""
        return peer in self._peers and self._peers[peer].chosen

    def add(
        self, peers: Iterable[PeerId] | None, topic: Topic, now: float, *, certain: bool
    ) -> None:
        """Record a need for some peers, or with None for all."""
        self._charge(now)
        for peer in self._peers if peers is None else peers:
            if (state := self._peers.get(peer)) is not None:
                if not state.waiting:
                    state.due_at = max(state.due_at, now + DELAY_S)
                state.want(topic, certain=certain)

    def is_waiting(self) -> bool:
        """Return whether any comparison has yet to begin."""
        return any(each.waiting for each in self._peers.values())

    def is_fetching(self, now: float) -> bool:
        """Return whether a comparison with a chosen peer is bringing messages."""
        peers = self._peers.values()
        return any(x.chosen and x.running and now - x.stored_at < STALL_S for x in peers)

    def begin(self, now: float) -> DueComparison | None:
        """Return the comparison to start now, if any; `ended` must follow."""
        due = [
            (not state.chosen, state.due_at, peer)
            for peer, state in self._peers.items()
            if state.waiting and not state.running and self._may_begin(state, now)
        ]
        if not due:
            return None
        state = self._peers[peer := min(due)[2]]
        state.running, state.waiting, state.began_at = state.waiting, {}, now
        return DueComparison(peer, frozenset(state.running), bool(state.failures))

    def _may_begin(self, state: _Peer, now: float) -> bool:
        if now < state.due_at or (not state.chosen and now < self._strangers_at):
            return False
        running = [x for x in self._peers.values() if x.running and x.chosen >= state.chosen]
        alike = sum(each.chosen == state.chosen for each in running)
        return alike < RUNNING_MAX and all(
            # A stranger that sends a message now and then must not keep the others waiting.
            now - max(x.began_at, x.stored_at if x.chosen else -math.inf) >= STALL_S
            for x in running
        )

    def stored(self, peer: PeerId, topic: NamespaceId, now: float) -> None:
        """Record that a peer has served new messages."""
        self._charge(now)
        if (state := self._peers.get(peer)) is not None and state.running:
            state.stored_at = now
            # That peer may have had only a part, and the others' claims have become credible.
            for needs in (x for each in self._peers.values() for x in (each.waiting, each.running)):
                if (topic in needs or None in needs) and len(needs) < TOPICS_MAX:
                    needs[topic] = True

    def ended(self, peer: PeerId, left: Collection[Topic], cpu_s: float, now: float) -> None:
        """Record the end of a comparison; ``left`` are the topics that it has not finished."""
        self._charge(now)
        if (state := self._peers.get(peer)) is None or not state.chosen:
            self._strangers_at = max(self._strangers_at, now) + RESTS * cpu_s
        if state is None:
            return
        state.running = {}
        brought = state.stored_at >= state.began_at
        state.failures = state.failures + 1 if left and not brought else 0
        pause_s = 0.0 if brought else RESTS * cpu_s
        if state.failures >= FAILURES_MAX:
            state.failures = 0  # the periodic comparison remains
        elif left:
            if state.failures:
                pause_s += jittered(doubled(_PAUSE_S, state.failures, _PAUSE_MAX_S), self._rng)
            for topic in left:
                state.want(topic, certain=True)
        state.due_at = max(state.due_at, now + pause_s)

    def marked(self, now: float) -> set[Topic]:
        """Return the topics whose history is incomplete."""
        self._charge(now)
        peers = (x for x in self._peers.values() if self._spent_s.get(x.network, 0) < MARK_S)
        return {topic for each in peers for topic in self._marked_by(each)}

    def _marked_by(self, peer: _Peer) -> list[Topic]:
        if not peer.chosen:
            return []
        if self._spent_s.get(peer.network, 0) < MARK_S / 2:
            return [*peer.waiting, *peer.running]
        needs = *peer.waiting.items(), *peer.running.items()
        return [topic for topic, certain in needs if certain]

    def _charge(self, now: float) -> None:
        passed_s, self._charged_at = max(0.0, now - self._charged_at), now
        rates = dict.fromkeys(self._spent_s, -_TENTH)
        marking = [each for each in self._peers.values() if self._marked_by(each)]
        rates |= {each.network: 1.0 for each in marking}
        rates |= {each.network: _TENTH for each in marking if now - each.stored_at < _ARRIVING_S}
        spent = {x: self._spent_s.get(x, 0.0) + rate * passed_s for x, rate in rates.items()}
        kept = [(network, min(each, MARK_S)) for network, each in spent.items() if each > 0]
        self._spent_s = dict(kept[-NETWORKS_MAX:])
