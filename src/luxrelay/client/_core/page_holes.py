"""`PageHoles`: the sequences that a page of history skips between two messages of one sender.

Each relay is asked in turn for what is still missing, with one range for each lane. A page cannot
be checked at its ends, nor for a sender of which it has no message.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import pairwise

from luxrelay._model.history import cursor_of
from luxrelay.bus import NamespaceId, lane
from luxrelay.bus.answers import Gap, Head
from luxrelay.bus.seq_ranges import inside, minus, union
from luxrelay.client._core.backoff import patiently
from luxrelay.client._core.ports import ReadRelay, Runtime
from luxrelay.client._core.relay_choice import FAULTS, RelayChoice
from luxrelay.client._core.topics import Topics
from luxrelay.client.calls import Query
from luxrelay.client.values import Message

_Holes = dict[NamespaceId, list[tuple[int, int]]]


def _holes(messages: Iterable[Message], known: dict[NamespaceId, set[int]]) -> _Holes:
    """Return the ranges between consecutive messages of each lane, without the ``known`` ones."""
    lanes: defaultdict[NamespaceId, list[int]] = defaultdict(list)
    for each in messages:
        header = each.header
        # In a topic's own namespace several keys write, and their timestamps have no order.
        if header.namespace_id == lane(each.parent, header.sender_pub_key):
            lanes[header.namespace_id].append(header.seq)
    found: _Holes = {}
    for name, seqs in lanes.items():
        # A lane that has begun again has a lower sequence after a higher one, which is no hole.
        spans = union([], [(a + 1, b - 1) for a, b in pairwise(seqs) if b > a + 1])
        present = sorted({*seqs, *known.get(name, ())}) if spans else []
        ranges = ((a + 1, b - 1) for a, b in pairwise(present) if b > a + 1)
        if holes := [x for x in ranges if inside(spans, x[0])]:
            found[name] = holes
    return found


def _judged(gap: Gap, heads: Sequence[Head]) -> Gap:
    """Return a gap with the reason on which all relays agree."""
    if not heads:
        return gap
    if not any(minus([(gap.first, gap.last)], head.erased) for head in heads):
        return replace(gap, reason="evicted", erased=True)
    if all(gap.last <= head.floor_seq for head in heads):
        return replace(gap, reason="expired")
    return replace(gap, reason="evicted") if gap.last <= min(map(_deleted_to, heads)) else gap


def _deleted_to(head: Head) -> int:
    # A queue deletes above its floor, and what it has deleted counts as contiguous.
    has_holes = head.messages <= head.latest_seq - head.earliest_seq
    return max(head.floor_seq, head.contiguous_seq * has_holes)


class PageHoles:
    """Of some verified messages of one topic, the oldest first."""

    def __init__(
        self,
        runtime: Runtime,
        relays: RelayChoice[ReadRelay],
        topics: Topics,
        messages: Sequence[Message],
    ) -> None:
        self._runtime, self._relays, self._topics = runtime, relays, topics
        self._messages = list(messages)
        self._oldest, self._newest = (
            cursor_of(messages[n].header) if messages else "" for n in (0, -1)
        )
        self._known: defaultdict[NamespaceId, set[int]] = defaultdict(set)
        """The sequences that were found; the timestamps of some put them on another page."""
        self._heads: defaultdict[NamespaceId, list[Head]] = defaultdict(list)
        """Those of the relays that have answered for a lane's holes."""

    async def filled(self, limit: int) -> list[Message]:
        """Return the messages with those that any relay has between them."""
        relays = self._relays
        for relay in (*relays.responsive_others(relays.current), relays.current):
            if not (holes := _holes(self._messages[-limit:], self._known)):
                break
            with suppress(*FAULTS):
                for name, ranges in holes.items():
                    await self._ask(relay, name, ranges, limit)
            self._messages.sort(key=lambda each: cursor_of(each.header))
        return self._messages

    def gaps(self, messages: Sequence[Message]) -> list[Gap]:
        """Return what some of the messages still lack between them."""
        ((topic, name),) = self._topics.names.items()
        return [
            _judged(Gap(each, a, b, "missing", name, topic), self._heads[each])
            for each, ranges in _holes(messages, self._known).items()
            for a, b in ranges
        ]

    async def _ask(
        self, relay: ReadRelay, name: NamespaceId, ranges: Sequence[tuple[int, int]], limit: int
    ) -> None:
        head = await patiently(self._runtime, partial(relay.head, name))
        first, last, read = ranges[0][0], ranges[-1][1], 0
        # The newest first, since no more than ``limit`` of them can stay on the page.
        while first <= last and read < limit:
            query = Query(namespace_id=name, after_seq=first - 1, to_seq=last, descending=True)
            page = await patiently(self._runtime, partial(relay.page, query))
            own = (x for x in page.messages if x.header.namespace_id == name)
            usable = {x.header.seq: x for x in own if first <= x.header.seq <= last}
            for seq, message in usable.items():
                if inside(ranges, seq) and self._topics.find(message):
                    self._add(message)
            read, last = read + len(usable), min(usable, default=0) - 1 if page.has_more else 0
        self._heads[name].append(head)

    def _add(self, message: Message) -> None:
        header = message.header
        self._known[header.namespace_id].add(header.seq)
        if self._oldest < cursor_of(header) < self._newest:
            self._messages.append(message)
