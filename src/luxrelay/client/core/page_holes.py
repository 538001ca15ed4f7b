"""`PageHoles`: the sequences that a page of history skips between two messages of one sender.

Each relay is asked in turn for what is still missing, with one range for each lane. A page cannot
be checked at its ends, nor for a sender of which it has no message. An excerpt is a hole too: the
other relays are asked for more of its pack.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import pairwise

from luxrelay.bus import NamespaceId, lane
from luxrelay.bus.answers import Gap
from luxrelay.bus.model.history import cursor_of
from luxrelay.bus.seq_ranges import SeqRanges, inside, union, within
from luxrelay.client.core.ports import ReadRelay, Runtime
from luxrelay.client.core.reader.actions import FetchRanges
from luxrelay.client.core.reader.verdicts import RangeAnswer, judge
from luxrelay.client.core.relay_choice import FAULTS, RelayChoice
from luxrelay.client.core.subscriptions.fetcher import RangeFetcher
from luxrelay.client.core.subscriptions.place import LANES_MAX
from luxrelay.client.core.subscriptions.relay_heads import RelayHeads
from luxrelay.client.core.topics import Topics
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


class PageHoles:
    """Fetches the sequences that are missing between the messages of a page of history.

    ``messages`` are verified, belong to one topic, and begin with the oldest.
    """

    def __init__(
        self,
        runtime: Runtime,
        relays: RelayChoice[ReadRelay],
        topics: Topics,
        messages: Sequence[Message],
    ) -> None:
        self._relays, self._topics = relays, topics
        heads = RelayHeads(runtime, relays, topics, lambda: LANES_MAX, LANES_MAX)
        self._fetcher = RangeFetcher(runtime, topics, heads)
        self._messages = list(messages)
        self._oldest, self._newest = (
            cursor_of(messages[n].header) if messages else "" for n in (0, -1)
        )
        self._known: defaultdict[NamespaceId, set[int]] = defaultdict(set)
        """The sequences that were found; the timestamps of some put them on another page."""
        self._answers: defaultdict[NamespaceId, list[RangeAnswer]] = defaultdict(list)
        """The answers of the relays for a lane's holes."""
        self._erased: list[Gap] = []
        """What `versions` has found no relay to give."""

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

    async def versions(self, message: Message) -> list[Message]:
        """Return for an excerpt its whole pack if any relay has it, or else all their excerpts."""
        header, relays = message.header, self._relays
        fetch = FetchRanges(0, header.namespace_id, [(header.seq, header.seq)])
        answers: list[RangeAnswer | None] = [RangeAnswer.of_excerpt(message)]
        for relay in relays.responsive_others(relays.current):
            with suppress(*FAULTS):
                if message.contested:
                    answer = await self._fetcher.rival(relay, message)
                else:
                    answer = await self._fetcher.fetch(relay, fetch)
                same = [x for x in answer.messages if x.header.content_id == header.content_id]
                if same and not same[0].excerpt:
                    return same[:1]
                answers.append(RangeAnswer.of_excerpt(same[0]) if same else answer)
        answers += [None] * (len(relays.clients) - len(answers))
        ((topic, name),) = self._topics.names.items()
        gap = Gap(header.namespace_id, header.seq, header.seq, "evicted", name, topic)
        self._erased += [each.gap for each in judge(gap, answers) if not each.is_void]
        return [each.part for each in answers if each and each.part]

    def gaps(self, messages: Sequence[Message]) -> list[Gap]:
        """Return what some of the messages still lack between them."""
        ((topic, topic_name),) = self._topics.names.items()
        found = self._erased[::-1]
        for name, ranges in _holes(messages, self._known).items():
            answers = self._answers[name]
            silent = [None] * (len(self._relays.clients) - len(answers))
            for first, last in ranges:
                hole = Gap(name, first, last, "missing", topic_name, topic)
                found += [each.gap for each in judge(hole, [*answers, *silent])]
        return found

    async def _ask(
        self, relay: ReadRelay, name: NamespaceId, ranges: SeqRanges, limit: int
    ) -> None:
        # The newest first, since no more than ``limit`` of them can stay on the page.
        answer, read = RangeAnswer(has_more=True), 0
        while ranges and answer.has_more and read < limit:
            answer = await self._fetcher.fetch(relay, FetchRanges(0, name, ranges), descending=True)
            for message in {each.header.seq: each for each in answer.messages}.values():
                self._add(message)
            read += len(answer.messages)
            ranges = within(ranges, 1, answer.messages[-1].header.seq - 1 if answer.messages else 0)
        self._answers[name].append(answer)

    def _add(self, message: Message) -> None:
        header = message.header
        self._known[header.namespace_id].add(header.seq)
        if self._oldest < cursor_of(header) < self._newest:
            self._messages.append(message)
