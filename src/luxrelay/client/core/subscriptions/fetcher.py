"""`RangeFetcher`: asks one relay for ranges of a lane, for a stream, a saved gap or a page."""

from contextlib import suppress
from dataclasses import replace
from functools import partial

from luxrelay.bus import NamespaceId
from luxrelay.bus.crypto.kzg_blob import unverifiable
from luxrelay.bus.model.history import cursor_of, whole_bound
from luxrelay.bus.model.topics import ReportedHead
from luxrelay.bus.seq_ranges import SeqRanges, inside, minus, union, within
from luxrelay.client.calls import Query
from luxrelay.client.core.backoff import patiently
from luxrelay.client.core.ports import ReadRelay, Runtime
from luxrelay.client.core.reader.actions import FetchRanges
from luxrelay.client.core.reader.verdicts import RangeAnswer
from luxrelay.client.core.relay_choice import FAULTS, RelayChoice
from luxrelay.client.core.subscriptions.paging import RangePages
from luxrelay.client.core.subscriptions.relay_heads import RelayHeads
from luxrelay.client.core.topics import Topics
from luxrelay.client.core.witnesses.lag_check import proof_of
from luxrelay.client.values import Message


def lacks_payload(message: Message) -> bool:
    """Return whether a relay has sent only the header of a message."""
    return message.blob is None and not (message.excerpt or unverifiable(message.header))


async def with_payload(
    runtime: Runtime, relays: RelayChoice[ReadRelay], message: Message
) -> Message:
    """Return a message with its payload, if any relay has it: a large one follows its header."""
    header = message.header
    if not lacks_payload(message):
        return message
    if not header.blob_len:
        return replace(message, blob=b"")
    for relay in (relays.current, *relays.responsive_others(relays.current)):
        with suppress(*FAULTS):
            blob = await patiently(runtime, partial(relay.blob, header.blob_commitment))
            relay.checks.check(header, blob)
            return replace(message, blob=blob)
    return message


class RangeFetcher:
    """Fetches ranges of a lane from one relay; the errors of its calls reach the caller."""

    def __init__(self, runtime: Runtime, topics: Topics, heads: RelayHeads) -> None:
        self._runtime, self._topics, self._heads = runtime, topics, heads

    async def fetch(
        self, relay: ReadRelay, fetch: FetchRanges, *, descending: bool = False
    ) -> RangeAnswer:
        """Return the lowest messages that a relay has of the ranges, or the highest."""
        head = await self._heads.head(relay, fetch.lane)
        if head.latest_seq and not self._topics.includes(head.parent_id):
            return RangeAnswer()  # for a run that names its topic
        answer, ranges = RangeAnswer.of_head(head), fetch.ranges
        if fetch.stored_only or not await self._heads.has_archive(relay):
            ranges = within(ranges, head.earliest_seq, head.latest_seq * bool(head.earliest_seq))
        if descending and ranges:  # a queue's page may have a hole after each message
            spans: SeqRanges = [(ranges[0][0], ranges[-1][1])]
        elif len(spans := ranges) > 1:
            holes = await patiently(self._runtime, partial(relay.gaps, fetch.lane))
            spans = minus(ranges, within(union(holes), head.floor_seq + 1, head.latest_seq))
        query = Query(namespace_id=fetch.lane, from_ms=fetch.since_ms, descending=descending)
        query = replace(query, limit=fetch.limit or query.limit)
        for first, last in spans:
            pages = RangePages(replace(query, after_seq=first - 1, to_seq=last))
            while pages.has_more:
                page = await patiently(self._runtime, partial(pages.read, relay.page))
                own = [x for x in page.messages if self._is_asked(x, fetch, first, last)]
                # A page of history lists a message without its payload; a stream waits for it.
                whole = [x for x in own if descending or not lacks_payload(x)]
                if page.unanswered or len(whole) < len(own):
                    answer = RangeAnswer()
                if whole:
                    whole.sort(key=lambda each: each.header.seq, reverse=descending)
                    has_more = page.has_more or last < spans[-1][1]
                    return answer._replace(messages=whole, has_more=has_more)
        return answer

    async def erasures(self, relay: ReadRelay, lane: NamespaceId) -> RangeAnswer:
        """Return only which sequences of a lane a relay has erased, whole or in part."""
        head = await self._heads.head(relay, lane)
        return RangeAnswer(erased=union(head.erased, head.partly_erased))

    async def rival(self, relay: ReadRelay, message: Message) -> RangeAnswer:
        """Return what a relay has of a contested message; only history has a displaced one."""
        header = message.header
        before = whole_bound(cursor_of(header), 1)
        page = await patiently(self._runtime, partial(relay.history, message.parent, 1, before))
        for each in page.messages:
            if each.header.content_id == header.content_id:
                given = replace(message, blob=each.blob, excerpt=each.excerpt)
                return RangeAnswer([] if lacks_payload(given) else [given])
        return RangeAnswer(held_to=0)

    async def prove(self, relay: ReadRelay, end: ReportedHead) -> Message | None:
        """Return the message of a head, or the last before it if the relay has deleted that."""
        if (proof := await proof_of(relay, end)) is None:
            head = await self._heads.head(relay, end.lane)
            said = RangeAnswer.of_head(head)
            if head.messages and (end.seq <= said.deleted_to or inside(said.erased, end.seq)):
                below = FetchRanges(0, end.lane, [(1, end.seq - 1)], limit=1, stored_only=True)
                found = (await self.fetch(relay, below, descending=True)).messages
                return found[0] if found else None
            return None
        await self._topics.look_up(relay, proof.parent)
        return proof if self._topics.is_parent(proof) else None

    def _is_asked(self, message: Message, fetch: FetchRanges, first: int, last: int) -> bool:
        header = message.header
        return (
            header.namespace_id == fetch.lane
            and first <= header.seq <= last
            and inside(fetch.ranges, header.seq)
            and header.timestamp >= fetch.since_ms
            and self._topics.is_parent(message)
        )
