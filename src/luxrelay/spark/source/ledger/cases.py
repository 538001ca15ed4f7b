"""Cuts ranges where their facts change, and collects the relays' votes on each part. Pure."""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from itertools import chain

from luxrelay.bus.answers import Head
from luxrelay.bus.seq_ranges import inside
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.ledger.erasures import by_erasure_date
from luxrelay.spark.source.ledger.facts import (
    SKEW_MS,
    Facts,
    PageFindings,
    ReadKind,
    time_to_live_ms,
)
from luxrelay.spark.source.ledger.rules import RangeCase, RangeVerdict
from luxrelay.spark.source.offsets import Span, deleted_upto, head_seq, joined

_Ranges = Mapping[str, list[tuple[int, int]]]


class Cases:
    """Makes the cases of one step.

    Args:
        start: Where the step begins, with its restarts and its relays.
        facts: The heads.
        findings: What pages have shown.
        is_end_given: A checkpoint or an option has fixed the step's end.

    """

    def __init__(
        self, start: Position, facts: Facts, findings: PageFindings, *, is_end_given: bool = False
    ) -> None:
        self._start, self._facts, self._findings = start, facts, findings
        self._is_end_given, self._grace_ms = is_end_given, facts.grace_ms
        self._owed, self._open = _by_lane(start.owed), _by_lane(start.unconfirmed)
        self._before = _by_lane(start.before)
        self._deferred, self._bare = _by_lane(findings.deferred), _by_lane(findings.bare)
        self._deleted = {relay: _by_lane(spans) for relay, spans in findings.deleted.items()}
        self._edges: dict[str, list[int]] = {}

    def of(self, span: Span) -> Iterator[RangeCase]:
        """Yield the cases of a range, in order."""
        lane, first = span.namespace.hex(), span.first
        if (edges := self._edges.get(lane)) is None:
            edges = self._edges[lane] = sorted({*self._edges_of(lane)})
        for last in (*edges[bisect_left(edges, first) : bisect_right(edges, span.last - 1)], None):
            yield self._case(lane, Span(span.namespace, first, last or span.last))
            first = (last or 0) + 1

    def date_ms(self, lane: str) -> int:
        """Return a date that none of the lane's passed and unread messages exceeds."""
        start, facts = self._start, self._facts
        known_ms = max(start.passed.get(lane, 0), self._findings.dates.get(lane, 0))
        lane_ms = known_ms or max(start.dates.get(lane, 0), facts.dates.get(lane, 0))
        # No signed message dates what a relay calls deleted above the newest one.
        last = max(start.lasts.get(lane, 0), facts.reach[lane].last if lane in facts.reach else 0)
        claims = (x for x in facts.heads.get(lane, {}).values() if deleted_upto(x) > last)
        lane_ms = max([lane_ms, *(max(x.newest_ms, x.floor_ms) for x in claims)])
        return min(lane_ms or facts.now_ms, facts.now_ms + SKEW_MS)

    def _edges_of(self, lane: str) -> Iterator[int]:
        """Yield each sequence after which some fact may change."""
        facts, heads = self._facts, self._facts.heads.get(lane, {}).values()
        of_position = self._owed, self._open, self._before
        tables = *of_position, self._deferred, self._bare, *self._deleted.values()
        for first, last in chain(*(x.get(lane, ()) for x in tables), *(x.erased for x in heads)):
            yield from (first - 1, last)
        for head in heads:
            yield from (deleted_upto(head), head_seq(head))
            yield from (seq for seq, _ in head.pauses if seq < deleted_upto(head))
            for first, last, _ in head.erasures if "deletions" in self._start.unknown else ():
                yield from (first - 1, last)
        yield from (self._start.began.get(lane, 0), facts.repeats.get(lane, 0))
        yield self._start.early.get(lane, 0)
        if reach := facts.reach.get(lane):
            yield from (reach.earliest - 1, reach.last)

    def _case(self, lane: str, span: Span) -> RangeCase:
        facts, seq, was = self._facts, span.first, self._state(lane, span.first)
        heads, date_ms = facts.heads.get(lane, {}), self.date_ms(lane)
        is_bare = inside(self._bare.get(lane, ()), seq)
        is_planned = (
            self._is_end_given and not was and all(head_seq(x) < seq for x in heads.values())
        )
        deleted = {x: head for x, head in heads.items() if self._has_deleted(x, lane, head, seq)}
        silent = {*facts.silent, *(self._findings.failed & heads.keys() - deleted.keys())}
        silent |= facts.denying - heads.keys()
        lacking, bystanders = heads.keys() - deleted.keys() - silent, set[str]()
        for relay in facts.relays.keys() - heads.keys() - silent:
            if len(facts.listed) > 1 and not self._is_blind(relay, date_ms):
                has_topic = not heads or facts.relays[relay].carries(heads.values())
                (lacking if has_topic or self._is_disputed(lane) else bystanders).add(relay)
        # A relay whose head is below the batch's saved end has lost its store, or has lied.
        if is_planned:
            lacking = bystanders = set()
            is_planned = bool(heads) or not facts.is_narrowed
        is_over = date_ms <= facts.horizon_ms(lane) and not is_bare
        may_come = bool(silent or lacking) and not is_over
        is_young = date_ms + SKEW_MS > facts.now_ms and not is_over
        # A relay still acknowledges a new message below what it has evicted.
        evicting = (x for x in deleted.values() if not inside(x.erased, seq))
        is_awaited = is_young and any(x.evicted_seq >= seq for x in evicting)
        may_come |= is_awaited and was is RangeVerdict.OWED
        is_open = len(deleted) < len(facts.listed) or is_awaited
        case = RangeCase(
            span,
            facts.reader,
            was,
            deleted.keys(),
            lacking,
            silent,
            may_come,
            may_return=may_come or (bool(bystanders) and not is_over),
            may_be_in_flight=is_young and is_open and not is_planned,
            is_quiet=seq <= self._start.unused.get(lane, 0),
            is_held=inside(self._deferred.get(lane, ()), seq),
            is_bare=is_bare,
            is_stated=0 < facts.stated_firsts.get(lane, 0) <= span.last,
            is_planned=is_planned,
            is_overdue=date_ms + self._grace_ms <= facts.now_ms,
            is_attested=len(deleted) == len(facts.listed) or self._is_attested(lane),
        )
        return self._with_excuses(lane, case, deleted)

    def _with_excuses(self, lane: str, case: RangeCase, deleted: Mapping[str, Head]) -> RangeCase:
        start, facts, (_, first, last) = self._start, self._facts, case.span
        heads, topic = facts.heads.get(lane, {}), facts.topics.get(lane, lane)
        is_erased = any(inside(head.erased, first) for head in heads.values())
        deleted_ms = _deleted_ms(deleted.values(), last)
        listed_ms = min((start.relays.get(relay, 0) for relay in deleted), default=0)
        since_ms = max(facts.since.get(topic, 0), listed_ms)
        is_gone = bool(deleted) and all(inside(head.erased, first) for head in deleted.values())
        if lane in facts.added:
            is_leading = lane not in facts.reach or last < facts.reach[lane].earliest
            is_before_start = is_leading or (bool(deleted) and not case.may_come)
            if not (case.silent or case.lacking & heads.keys()):
                # Relays that do not sync never get each other's old lanes.
                case = case._replace(may_come=case.may_come and not is_before_start)
                case = case._replace(may_be_in_flight=case.may_be_in_flight and not is_before_start)
            if deleted and case.is_bare and case.is_overdue and not case.silent:
                # Old headers whose payloads are deleted precede the lane's first message too.
                # They stay owed, since a relay that lacks them may still get them.
                is_before_start = is_before_start or first <= facts.reach[lane].earliest
            is_before_start = is_before_start or is_gone
        elif inside(self._before.get(lane, ()), first):
            # A sender may use these sequences again. One relay's later date is enough to show that.
            is_before_start = bool(deleted) and all(
                case.is_bare or inside(head.erased, first) or _deleted_ms([head], last) <= since_ms
                for head in deleted.values()
            )
        else:
            # A relay does not date an eviction, so one that was absent may have made it before.
            absent = self._absent(deleted, since_ms)
            is_evicted = all(x in absent and y.evicted_seq >= last for x, y in deleted.items())
            is_old = deleted_ms <= since_ms + self._grace_ms * is_evicted
            is_before_start = lane not in start.lasts and is_old
        # Beside a relay that may yet get them, the dates of a known lane's messages prove nothing.
        if start.from_ms and deleted and not (case.may_come and start.lasts.get(lane)):
            is_before_start |= all(_deleted_ms([x], last) < start.from_ms for x in deleted.values())
        dated_ms = min(deleted_ms, self._findings.dates.get(lane, MAX_I64))
        dated_ms = self._findings.bare_ms.get((case.span.namespace, last), dated_ms)
        is_repeat = bool(deleted) and last <= facts.repeats.get(lane, 0)
        if is_repeat:  # the relays that do not report it as deleted still have it
            case = case._replace(
                lacking=frozenset(), may_come=False, may_return=False, may_be_in_flight=False
            )
        is_accepted = is_erased and facts.pass_erasures
        is_denied = any(not inside(head.erased, first) for head in deleted.values())
        if is_accepted and is_denied and facts.reader is ReadKind.STREAM:
            # Either relay may be lying, so the range counts as lost but does not fail the query.
            case, is_accepted = case._replace(is_attested=False), False
        is_unnoted = "deletions" in start.unknown or facts.reader is ReadKind.ARCHIVE
        may_be_old = (is_erased and is_unnoted) or case.is_bare
        is_undated = may_be_old and not case.was and dated_ms <= since_ms
        if is_undated and is_gone and facts.reader is not ReadKind.ARCHIVE:
            verdict = by_erasure_date(deleted.values(), first, since_ms, facts)
            is_before_start |= verdict is RangeVerdict.BEFORE_START
            is_undated = verdict is RangeVerdict.MISSED
        return case._replace(
            is_settled=is_repeat or deleted_ms <= self._settled_ms(lane, case),
            is_before_start=is_before_start,
            is_erased=is_accepted,
            is_undated=is_undated,
            is_unseen=is_before_start and self._is_unseen(case.span, deleted, since_ms),
            may_precede=self._may_precede(lane, case),
        )

    def _absent(self, relays: Iterable[str], since_ms: int) -> set[str]:
        """Return those of some relays that answer for the first time since the start."""
        away = self._start.status.away if "deletions" in self._start.unknown else {}
        return {x for x in relays if away.get(x, MAX_I64) <= since_ms + 2 * self._grace_ms}

    def _is_unseen(self, span: Span, deleted: Mapping[str, Head], since_ms: int) -> bool:
        """Return whether a relay that is away since the start may still have had a range then."""
        facts, start_ms = self._facts, since_ms + self._grace_ms
        absent = self._absent(deleted, since_ms)
        for relay in absent:
            head = deleted[relay]
            date_ms = _deleted_ms([head], span.last)
            ttl_ms = time_to_live_ms(facts.relays[relay].lag_ms(head.parent_id))
            if date_ms + ttl_ms <= start_ms or date_ms < self._start.from_ms:
                continue
            if inside(head.erased, span.first):
                verdict = by_erasure_date([head], span.first, since_ms, facts)
                if verdict is RangeVerdict.BEFORE_START:
                    continue
            # The other relays had deleted it by the start, or the position would have its lane.
            if head.evicted_seq < span.last or deleted.keys() <= absent:
                return True
        return False

    def _may_precede(self, lane: str, case: RangeCase) -> bool:
        """Return whether nothing shows that a range begins at ``startingTimestamp`` or later."""
        start, first = self._start, case.span.first
        if not start.from_ms or case.was:
            return first <= start.early.get(lane, 0)
        below, below_ms = self._findings.below_holes.get(lane, (0, 0))
        horizon_ms = start.horizon_of(self._facts.topics.get(lane, lane))
        return max(start.dates.get(lane, 0), horizon_ms, below_ms * (below < first)) < start.from_ms

    def _state(self, lane: str, seq: int) -> RangeVerdict | None:
        if not inside(self._owed.get(lane, ()), seq):
            return None
        if seq <= self._start.began.get(lane, 0):
            return RangeVerdict.ACCOUNTED
        return RangeVerdict.OPEN if inside(self._open.get(lane, ()), seq) else RangeVerdict.OWED

    def _has_deleted(self, relay: str, lane: str, head: Head, seq: int) -> bool:
        if seq <= deleted_upto(head) or inside(head.erased, seq):
            return True
        return inside(self._deleted.get(relay, {}).get(lane, ()), seq)

    def _is_blind(self, relay: str, date_ms: int) -> bool:
        """Return whether a relay may have had a message of this date that the stream never saw."""
        seen_ms = self._facts.seen_ms.get(relay, 0)
        return self._facts.relays[relay].blind_ms > max(seen_ms, date_ms - SKEW_MS)

    def _is_disputed(self, lane: str) -> bool:
        """Return whether a relay has contradicted a claim, in a topic that a token may hide."""
        start, facts = self._start, self._facts
        is_claimed = lane in start.gone and not facts.scope
        return is_claimed and facts.heads[lane].keys() <= start.status.disputed.keys()

    def _is_attested(self, lane: str) -> bool:
        topic = self._facts.topics.get(lane, lane)
        return bool(self._start.lasts.get(lane)) or not self._attested.isdisjoint({lane, topic})

    @cached_property
    def _attested(self) -> set[str]:
        """The topics that the options name, or of which a signed message has been seen."""
        facts, lasts = self._facts, self._start.lasts
        seen = (topic for x, topic in facts.topics.items() if x in facts.reach or lasts.get(x))
        return {*facts.scope, *seen}

    def _settled_ms(self, lane: str, case: RangeCase) -> int:
        """Return the date up to which a lane's deleted messages count as read.

        The position may have read the lane and then dropped it. If a relay lists that lane again,
        its messages up to the topic's horizon are no loss.
        """
        start = self._start
        horizon_ms = start.horizon_of(self._facts.topics.get(lane, lane))
        if lane not in start.lasts:
            return horizon_ms
        if case.was is RangeVerdict.OWED and case.span.first == 1 and not case.lacking:
            return horizon_ms  # a relay has learnt of the lane's past since
        # A lane that waits for its first batch has the horizon of its entry as its date.
        has_restarted = lane in start.restarts and start.restarts[lane].since_ms > 0
        return (
            0 if start.lasts[lane] or has_restarted else min(horizon_ms, start.dates.get(lane, 0))
        )


def _deleted_ms(heads: Iterable[Head], last: int) -> int:
    """Return a date that no message exceeds of a deleted range that ends at ``last``.

    A relay dates the newest message that it has deleted, and the last before each long pause. If
    that is the range's last one, the date is exact, and the newest such date counts, so that no
    relay can hide a loss. Any other date is only an upper bound.
    """
    exact, bounds = list[int](), [MAX_I64]
    for head in heads:
        dates = *head.pauses, (head.floor_seq, head.floor_ms)
        seq, date_ms = next(
            (x for x in dates if x[0] >= last and x[1]), (head_seq(head), head.newest_ms)
        )
        if date_ms:
            (exact if seq == last else bounds).append(date_ms)
    return max(exact, default=min(bounds))


def _by_lane(spans: Iterable[Span]) -> _Ranges:
    found = defaultdict(list)
    for name, first, last in joined(spans):
        found[name.hex()].append((first, last))
    return dict(found)
