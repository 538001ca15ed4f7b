"""Which contested messages a read delivers apart from its ranges.

A stream records each of them in its position, and so delivers it once. It has no record of what it
read before a contest began, and assumes the message that every relay received first
(`Contests.served_first`); tasks follow the same rule (`NewContests`). A relay that does not answer
is waited for like a hole. If it stays away, or relays received different messages first, only the
task knew which one it read, and Spark gives a task no way to report to the planner. Then all of
them are delivered, because a duplicate is better than a loss.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace

import pyarrow as pa

from luxrelay.spark.source.checkpoint.position import Content, Position
from luxrelay.spark.source.connection import due_ms
from luxrelay.spark.source.offsets import Span, joined
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.contests import Contest, Contests, Offer, content_of


def within(contests: Iterable[Contest], spans: Sequence[Span]) -> list[Contest]:
    """Return the contests for sequences of some spans."""
    ordered, found = joined(spans), []
    for contest in contests:
        name, seq, _ = contest.slot
        at = bisect_right(ordered, (name, seq), key=lambda span: span[:2])
        if at and ordered[at - 1].namespace == name and seq <= ordered[at - 1].last:
            found.append(contest)
    return found


def with_contests(
    start: Position,
    end: Position,
    contests: Contests,
    down: Sequence[str],
    *,
    now_ms: int,
    patience_ms: int,
    first: bool,
) -> Position:
    """Return the end of a batch with the contested messages of the sequences that it has passed.

    Args:
        start: Where the batch begins.
        end: Where it ends.
        contests: Just polled.
        down: Relays that do not answer.
        now_ms: The time.
        patience_ms: How long a contest waits for such a relay.
        first: The query begins at ``start``, and is owed nothing below it.

    """
    if not down:  # an absent relay may keep a message for longer, and would list it again
        contests.forget(now_ms)
        listed = {content for contest in contests for content in contest.offers}
        late, read = (
            {x: at for x, at in each.items() if at > now_ms or x in listed}
            for each in (start.late, start.read)
        )
    else:
        late, read = dict(start.late), dict(start.read)
    passed = _passed(contests, end)
    earlier = {id(each) for each in _passed(passed, start)}
    for contest in passed:
        new = [x for x in contest.offers if x not in late and x not in read]
        if id(contest) in earlier and len(new) == len(contest.offers):
            had, certain = (set(new), True) if first else contests.served_first(contest, down)
            if not certain and len(had) == 1 and _awaited(contest, patience_ms, now_ms):
                continue
            if first or (certain and len(had) == 1):
                read |= dict.fromkeys(had, contest.expires_at)
        late |= {x: contest.expires_at for x in new if x not in read and contest.offers[x].holders}
    return replace(end, late=late, read=read)


def _passed(contests: Iterable[Contest], position: Position) -> list[Contest]:
    reached = [x for x in contests if x.slot.last <= position.lasts.get(x.slot.namespace.hex(), 0)]
    owed = {id(each) for each in within(reached, position.owed)}
    return [contest for contest in reached if id(contest) not in owed]


def offers_of(contests: Contests, contents: Collection[Content]) -> list[Offer]:
    """Return those of some contents that the relays still list."""
    offers = (offer for contest in contests for offer in contest.offers.values())
    return sorted((x for x in offers if x.content in contents), key=lambda offer: offer.content)


def without(rows: pa.RecordBatch, contents: Collection[Content]) -> pa.RecordBatch:
    """Return raw rows without some messages."""
    slots = {content[:2] for content in contents}
    if not slots:
        return rows
    kept = [
        (name, seq) not in slots or content_of(header or b"") not in contents
        for name, seq, header in _slots(rows)
    ]
    return rows.filter(pa.array(kept, pa.bool_()))


class NewContests:
    """Makes a task ignore the contests that began after its batch was planned.

    The task delivers the message that the relays received first. The next planning assumes that
    this one was read, and delivers the other messages of that sequence.
    """

    def __init__(
        self, options: SourceOptions, down: Sequence[str], known: Collection[Content]
    ) -> None:
        self._options, self._known = options, known
        self._contests = Contests(options)
        self._relays = [relay for relay in options.relays if relay not in down]
        self._delivered: set[Content] = set()

    def undo(self, rows: pa.RecordBatch) -> tuple[pa.RecordBatch, list[Offer]]:
        """Return rows without the later contents, and the first ones that those have displaced."""
        # Poll after the rows were read, so that every displacement before the read is seen.
        self._relays = self._contests.poll(self._relays)
        new = [x for x in self._contests if not any(each in self._known for each in x.offers)]
        if not new:
            return rows, []
        headers: dict[Span, list[bytes]] = {contest.slot: [] for contest in new}
        for name, seq, header in _slots(rows):
            if header and (slot := Span(name, seq, seq)) in headers:
                headers[slot].append(header)
        down = [relay for relay in self._options.relays if relay not in self._relays]
        later, displaced = set[Content](), list[Offer]()
        for contest in new:
            if not headers[contest.slot]:
                continue
            firsts, _ = self._contests.served_first(contest, down)
            later |= contest.offers.keys() - firsts
            self._delivered |= firsts.intersection(map(content_of, headers[contest.slot]))
            absent = (firsts & contest.offers.keys()) - self._delivered
            displaced += [contest.offers[each] for each in sorted(absent)]
            self._delivered |= absent
        return without(rows, later), displaced


def _slots(rows: pa.RecordBatch) -> Iterator[tuple[bytes, int, bytes | None]]:
    return zip(*(rows[name].to_pylist() for name in ("namespace", "seq", "header")), strict=True)


def _awaited(contest: Contest, patience_ms: int, now_ms: int) -> bool:
    """Return whether a contest is young enough to wait for a relay that does not answer."""
    newest = max((x.message for x in contest.offers.values()), key=lambda x: x.received_at)
    oldest_end = min(offer.message.expires_at for offer in contest.offers.values())
    return now_ms < due_ms(replace(newest, expires_at=oldest_end), patience_ms)
