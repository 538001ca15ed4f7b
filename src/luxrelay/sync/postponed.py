"""Messages that peers served and that catch-up does not request again for now.

`PostponedMessages` are dated in the future and wait until their time. They are recorded per peer,
so that a peer that fills a slot with tomorrow's message cannot keep today's out of it. An honest
network whose clock is ahead of ours thus costs one fetch per peer and message.

`DeclinedMessages` were not stored for lack of space, age or policy. Without this record, relays
that differ in these would fetch their difference for ever. They are requested again when their
namespace's policies change, space becomes free or the clock is set back, and otherwise after
``declined_ms``, or sooner if the verdict names a time.

Each table has at most ``entries_max`` entries; the oldest is forgotten and fetched once more.

Source: decisions G36, H14, P25.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.header import NamespaceId
from luxrelay.bus.seq_ranges import named, of_seqs, union
from luxrelay.sync.heads import SeqRange

Spans = Mapping[NamespaceId, Sequence[SeqRange]]
"""Ascending, disjoint sequences by namespace."""
DECLINED_MS: Final = 3_600_000
"""How long a lane's declined messages are remembered at most."""


class PostponedMessages:
    """The messages dated in the future, each with the time at which to request it again.

    Args:
        entries_max: The most entries; there is one for each message and peer.

    """

    def __init__(self, entries_max: int) -> None:
        self.entries_max = entries_max
        self._due: OrderedDict[tuple[str, NamespaceId, int], int] = OrderedDict()

    def __len__(self) -> int:
        return len(self._due)

    def put_off(self, peer: str, namespace_id: NamespaceId, seq: int, due_ms: int) -> None:
        """Do not ask the peer for the message until then, Unix milliseconds."""
        self._due[peer, namespace_id, seq] = due_ms
        self._due.move_to_end((peer, namespace_id, seq))
        if len(self._due) > self.entries_max:
            self._due.popitem(last=False)

    def spans(self, now_ms: int) -> Mapping[str, Spans]:
        """Return the ranges not to request now, by peer, and forget the entries that are due."""
        found: defaultdict[str, defaultdict[NamespaceId, list[int]]]
        found = defaultdict(lambda: defaultdict(list))
        for key, due_ms in list(self._due.items()):
            if due_ms <= now_ms:
                del self._due[key]
            else:
                peer, namespace_id, seq = key
                found[peer][namespace_id].append(seq)
        return {
            peer: {name: named(of_seqs(seqs)) for name, seqs in lanes.items()}
            for peer, lanes in found.items()
        }


class Terms(NamedTuple):
    """The conditions on which keeping a namespace's valid messages depends."""

    policy_hashes: frozenset[object]
    roomy: bool


@dataclass(slots=True)
class _Declined:
    parent: NamespaceId
    terms: Terms
    until_ms: int
    ranges: list[tuple[int, int]]


class DeclinedMessages:
    """The valid messages that were not stored, as ranges.

    Args:
        entries_max: The most ranges; each peer has its own.
        terms: Returns the present terms of a namespace under a parent.
        declined_ms: The longest time that a lane's ranges are remembered.

    """

    def __init__(
        self,
        entries_max: int,
        terms: Callable[[NamespaceId, NamespaceId], Terms],
        declined_ms: int = DECLINED_MS,
    ) -> None:
        self._declined_ms = declined_ms
        self._entries_max = entries_max
        self._terms = terms
        self._lanes: OrderedDict[tuple[str, NamespaceId], _Declined] = OrderedDict()
        self._ranges = 0
        self._now_ms = 0

    def note(
        self,
        peer: str,
        namespace_id: NamespaceId,
        parent: NamespaceId,
        seq: int,
        retry_after_ms: int = 0,
    ) -> None:
        """Stop asking the peer for a message; the expiry counts from the last call of `spans`."""
        lane = self._lanes.get((peer, namespace_id))
        if lane is None:
            terms, until_ms = self._terms(namespace_id, parent), self._now_ms + self._declined_ms
            lane = self._lanes[peer, namespace_id] = _Declined(parent, terms, until_ms, [])
        if retry_after_ms:
            lane.until_ms = min(lane.until_ms, self._now_ms + retry_after_ms)
        if lane.ranges and lane.ranges[-1][1] == seq - 1:
            lane.ranges[-1] = lane.ranges[-1][0], seq
            return
        lane.ranges.append((seq, seq))
        self._ranges += 1
        while self._ranges > self._entries_max:
            self._ranges -= len(self._lanes.popitem(last=False)[1].ranges)

    def spans(self, now_ms: int) -> Mapping[str, Spans]:
        """Return the ranges not to request now, by peer; forget those that could now be stored."""
        set_back, self._now_ms = now_ms < self._now_ms - LIVE_TOLERANCE_MS, now_ms
        found: defaultdict[str, dict[NamespaceId, list[SeqRange]]] = defaultdict(dict)
        for (peer, name), lane in list(self._lanes.items()):
            before, lane.terms = lane.terms, self._terms(name, lane.parent)
            other = lane.terms.policy_hashes != before.policy_hashes
            if other or lane.terms.roomy > before.roomy or set_back or lane.until_ms <= now_ms:
                self._ranges -= len(self._lanes.pop((peer, name)).ranges)
            else:
                found[peer][name] = named(union(lane.ranges))
        return found


def joined(one: Mapping[str, Spans], other: Mapping[str, Spans]) -> Mapping[str, Spans]:
    """Return the sequences of both, by peer and namespace."""
    found = {peer: dict(lanes) for peer, lanes in one.items()}
    for peer, lanes in other.items():
        ours = found.setdefault(peer, {})
        for name, spans in lanes.items():
            ours[name] = named(union(ours.get(name, ()), spans))
    return found
