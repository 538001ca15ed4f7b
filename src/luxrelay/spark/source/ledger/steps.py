"""Turns a planner's proposal into the next position, with an entry for each range. Pure.

Theory of operation
-------------------
*Decides* nothing by itself: `rules` judges each range that is not read, and this module builds the
position from those entries. No code outside this package passes a sequence or counts a loss.
A planner first asks which ranges need no waiting (`skips`). It then proposes how far each
lane goes, and says what pages have shown (`settle`). `balance` checks the result.
*Does not know* limits, Spark, clocks.
*Bounds*: ``OWED_MAX`` owed ranges for each lane; the oldest beyond that are given up.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import groupby
from typing import NamedTuple

from luxrelay.bus.answers import Head
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import OWED_MAX, Position, Restart
from luxrelay.spark.source.ledger.cases import Cases
from luxrelay.spark.source.ledger.erasures import (
    RecordsEntry,
    judged_records,
    since_ms,
    with_old_deletions,
)
from luxrelay.spark.source.ledger.facts import SKEW_MS, Facts, PageFindings, ReadKind
from luxrelay.spark.source.ledger.rules import (
    COUNTED,
    EXPECTED,
    PAST,
    RangeEntry,
    RangeVerdict,
    is_unexpected,
    judge,
)
from luxrelay.spark.source.offsets import (
    Offsets,
    Span,
    beside,
    deleted_upto,
    head_seq,
    joined,
    lost_spans,
    overlap,
    spans_between,
)


class Step(NamedTuple):
    """The end of a batch, and how it differs from the start."""

    end: Position
    entries: Sequence[RangeEntry] = ()
    """One for each sequence that the batch passes, and each owed one that it has looked at."""
    claims: Sequence[RangeEntry] = ()
    """The entries for the ranges above the lanes' last sequences."""
    records: Sequence[RecordsEntry] = ()
    """One for each partly erased pack that it reads."""

    def spans(self, *verdicts: RangeVerdict) -> list[Span]:
        """Return the ranges with these verdicts."""
        return joined(x.span for x in (*self.entries, *self.claims) if x.verdict in verdicts)


class SourceLedger:
    """The ledger of one step.

    Args:
        saved: Where the step begins.
        start: The same with the restarts that relays have shown since.
        facts: What the relays say.
        is_end_given: A checkpoint or an option has fixed the end, as for a repeated batch.

    """

    def __init__(
        self, saved: Position, start: Position, facts: Facts, *, is_end_given: bool = False
    ) -> None:
        self._saved, self._facts, self._is_end_given = saved, facts, is_end_given
        self.start = start if is_end_given else _with_deleted_restarts(start, facts)
        """Where the lanes go on."""

    def skips(self) -> Offsets:
        """Return how far lanes go at once, past ranges that are lost or excused."""
        facts, found = self._facts, Offsets()
        cases = Cases(self.start, facts, PageFindings())
        for span in self._unserved_starts():
            lane = span.namespace.hex()
            for case in cases.of(span):
                if self._may_skip(lane, entry := judge(case)):
                    found[lane] = case.span.last
                elif entry.verdict not in PAST or entry.is_kept:  # a loss may follow a lane's past
                    break
        return found

    def _unserved_starts(self) -> Iterator[Span]:
        """Yield the ranges that no relay serves directly above each lane's position.

        Some relay has deleted such a range, or it lies below the first message of an added lane.
        """
        facts, lasts = self._facts, self.start.lasts
        for lane, heads in facts.heads.items():
            last, top = lasts.get(lane, 0), max(map(deleted_upto, heads.values()))
            if lane in facts.reach and not facts.reach[lane].held:
                # A hole below an erased range keeps the head from calling that range deleted.
                erased = (x for head in heads.values() for x in head.erased)
                top = max([top, *(end for first, end in erased if first <= last + 1)])
            if lane in facts.added and lane in facts.reach:
                top = max(top, facts.reach[lane].earliest - 1)
            if top > last:
                name, repeated = bytes.fromhex(lane), min(facts.repeats.get(lane, 0), top)
                unheld = lost_spans([Span(name, last + 1, top)], facts.reach)
                spans = joined([*unheld, Span(name, last + 1, repeated)])
                yield from (span for span in spans if span.first == last + 1)

    def _may_skip(self, lane: str, entry: RangeEntry) -> bool:
        assert entry.case is not None
        facts, verdict = self._facts, entry.verdict
        if entry.span.last <= self._proven(lane):
            return verdict in {*PAST, *COUNTED, RangeVerdict.ERASED}
        # No signed message follows, so the lane moves only if the range could not be judged later.
        if entry.case.may_come:
            return verdict is RangeVerdict.LOST and facts.reader is ReadKind.BATCH
        if entry.is_kept and entry.case.may_be_in_flight and lane in self._expecting:
            return False  # above an expected range, the position could not keep this one
        is_read = bool(self.start.lasts.get(lane))
        return verdict in {*COUNTED, RangeVerdict.ERASED} or (verdict in PAST and is_read)

    @cached_property
    def _expecting(self) -> set[str]:
        return {span.namespace.hex() for span in beside(self.start.owed, self.start.accounted())}

    def _proven(self, lane: str) -> int:
        return self._facts.reach[lane].last if lane in self._facts.reach else 0

    def settle(self, lasts: Offsets, findings: PageFindings, examined: Sequence[Span] = ()) -> Step:
        """Return the step to some last sequences.

        Args:
            lasts: The proposed end; no lane is below the start.
            findings: What pages have shown of the passed and the examined ranges.
            examined: The owed ranges that the planner has asked the relays for.

        """
        start, facts = self.start, self._facts
        cases = Cases(start, facts, findings, is_end_given=self._is_end_given)
        judged = joined([*spans_between(start.lasts, lasts), *examined])
        read = overlap(findings.read, judged)
        entries = [RangeEntry(span, RangeVerdict.READ) for span in read]
        entries += [judge(case) for span in beside(judged, read) for case in cases.of(span)]
        entries = _within_bounds(entries, beside(start.owed, judged), start)
        end = _with_owed(replace(start, lasts=lasts), entries, judged, cases)
        # A sender that has restarted its sequence will never fill the holes of the earlier one.
        void = beside(self._saved.owed, [*start.owed, *self._saved.accounted()])
        claimed = spans_between(self._saved.lasts, _only_in(self._saved.gone, start.gone))
        void += beside(claimed, self._saved.before)
        claims = [given_up(self._saved, span) for span in void]
        if not self._is_end_given:
            claims += self._claims(lasts, cases) if facts.reader is not ReadKind.ARCHIVE else ()
            end = self._with_claims(end, claims, cases)
            end = self._with_before(end, lasts, findings, claims)
            end = _with_disputed_restarts(start, self._with_unseen_deletions(end, cases), facts)
            end = self._with_dates(self._with_settled_starts(end, entries), entries)
        count = sum(each.lost for each in (*entries, *claims))
        records = [*judged_records(start, facts, findings.cut, read)]
        count += sum(each.lost for each in records)
        for lane in {x.span.namespace.hex() for x in (*entries, *claims) if x.is_undercounted}:
            end = with_missed(end, start.from_ms, cases.date_ms(lane) + SKEW_MS)
        for pack in (each.pack for each in records if each.verdict is RangeVerdict.MISSED):
            end = with_missed(end, pack.signed_ms - SKEW_MS, pack.signed_ms + SKEW_MS)
        for lane in {x.span.namespace.hex() for x in entries if x.verdict is RangeVerdict.MISSED}:
            # The missed period begins one retention before the lane's date, because relays accept a
            # message for that long after it was signed.
            date_ms, retention_ms = cases.date_ms(lane), facts.now_ms - facts.horizon_ms(lane)
            end = with_missed(end, max(0, date_ms - retention_ms), date_ms + SKEW_MS)
        disputed = self._disputed([*entries, *claims], is_whole=not beside(start.owed, judged))
        status = replace(end.status, disputed=disputed)
        end = replace(end, lost=min(end.lost + count, MAX_I64), status=status)
        return Step(end, entries, claims, records)

    def _claims(self, lasts: Offsets, cases: Cases) -> Iterator[RangeEntry]:
        """Yield what relays call deleted above both a lane's position and its signed messages."""
        facts, start = self._facts, self.start
        tops = {x: max(map(deleted_upto, heads.values())) for x, heads in facts.heads.items()}
        tops |= {x: y for x, y in start.gone.items() if y > tops.get(x, 0) and self._stands(x)}
        for lane, top in tops.items():
            if lane not in facts.added and top > (
                last := max(lasts.get(lane, 0), self._proven(lane))
            ):
                for case in cases.of(Span(bytes.fromhex(lane), last + 1, top)):
                    if (verdict := judge(case).verdict) in PAST:
                        yield RangeEntry(case.span, RangeVerdict.SETTLED, case=case)
                    elif verdict is not RangeVerdict.ERASED:
                        yield RangeEntry(case.span, RangeVerdict.CLAIMED, case=case)

    def _with_before(
        self, end: Position, lasts: Offsets, findings: PageFindings, claims: Iterable[RangeEntry]
    ) -> Position:
        """Return an end with what relays have deleted of the lanes that are added."""
        facts, found = self._facts, [*end.before]
        for lane in facts.added & facts.heads.keys():
            top = max(map(deleted_upto, facts.heads[lane].values()))
            found.append(Span(bytes.fromhex(lane), self._proven(lane) + 1, top))
        # A deleted lane may enter the position with only the part that all relays have had.
        for span in (each.span for each in claims if each.verdict is RangeVerdict.SETTLED):
            reach = facts.reach.get(lane := span.namespace.hex())
            if lane not in self._saved.lasts and reach and not reach.held:
                found.append(span)
        # A lane with stored messages enters the position even if this batch has no room for it.
        waiting = {x: 0 for x in facts.added if x in facts.reach and facts.reach[x].held}
        end = replace(end, before=tuple(found))
        waiting |= dict.fromkeys(end.gone, 0)
        return with_old_deletions(self._saved, end, facts, findings, {**waiting, **lasts})

    def _with_unseen_deletions(self, end: Position, cases: Cases) -> Position:
        """Return an end with a missed period for what relays have deleted before they answered."""
        start, facts = self.start, self._facts
        if "deletions" not in start.unknown or start.status.away.keys().isdisjoint(facts.relays):
            return end
        for lane in facts.heads.keys() - start.lasts.keys() - facts.added:
            top = max(map(head_seq, facts.heads[lane].values()))
            if any(case.is_unseen for case in cases.of(Span(bytes.fromhex(lane), 1, top))):
                until_ms = since_ms(start, facts, lane) + SKEW_MS
                lag_ms = facts.lag_ms(facts.topics[lane])
                end = with_missed(end, max(0, until_ms - SKEW_MS - lag_ms), until_ms)
        return end

    def _stands(self, lane: str) -> bool:
        """Return whether to keep a claimed deletion that no relay reports any more.

        It is kept if the relay that claimed it may be silent, or may have forgotten the lane.
        Otherwise that relay has withdrawn the claim.
        """
        facts, date_ms = self._facts, self.start.passed.get(lane, 0)
        others = (y for x, y in facts.relays.items() if x not in facts.heads.get(lane, ()))
        return bool(facts.silent) or any(x.blind_ms > max(0, date_ms - SKEW_MS) for x in others)

    def _with_claims(self, end: Position, claims: Sequence[RangeEntry], cases: Cases) -> Position:
        """Return a position that remembers the claims, since their relays may forget the lanes."""
        gone = {
            x.span.namespace.hex(): x.span.last for x in claims if x.verdict is RangeVerdict.CLAIMED
        }
        if not (gone or end.gone):
            return end
        # Update a lane's date only when its claim changes. A date in the future is capped by the
        # clock, so it would differ at each planning, and each difference makes a batch.
        passed = {x: end.passed[x] for x in gone if x in end.passed and gone[x] == end.gone.get(x)}
        for lane in gone.keys() - passed.keys():
            passed[lane] = max(self._stated_ms(lane), end.passed.get(lane, 0)) or cases.date_ms(
                lane
            )
        withdrawn = end.gone.keys() - gone.keys()
        owing = {span.namespace.hex() for span in end.owed}
        passed = {x: y for x, y in end.passed.items() if x in owing} | passed
        end = end.without({x for x in withdrawn if not (end.lasts[x] or self._proven(x))})
        # A claim covers its whole lane, so the position must say which parts are not to be counted.
        stated = [x for x in claims if x.case and x.case.deleted and x.span.namespace.hex() in gone]
        before = beside(end.before, joined(x.span for x in stated))
        before += (x.span for x in stated if x.verdict is RangeVerdict.SETTLED)
        lasts = {**dict.fromkeys(gone, 0), **end.lasts}
        return replace(end, lasts=lasts, gone=gone, passed=passed, before=tuple(joined(before)))

    def _stated_ms(self, lane: str) -> int:
        """Return the newest date that a relay states for a lane, as far as it is possible."""
        heads, now_ms = self._facts.heads.get(lane, {}).values(), self._facts.now_ms
        dates = (max(head.newest_ms, head.floor_ms) or now_ms for head in heads)
        return min(max(dates, default=0), now_ms + SKEW_MS)

    def _with_settled_starts(self, end: Position, entries: Iterable[RangeEntry]) -> Position:
        """Return a position that records where each dropped lane begins that is listed again.

        Without that record, a repeated batch would read the lane from sequence 1.
        """
        starts: Offsets = {}
        for (name, first, last), verdict, *_ in sorted(entries, key=lambda each: each.span):
            lane = name.hex()
            is_new = not self._saved.lasts.get(lane) and lane not in self._facts.added
            if verdict in PAST and is_new and first == starts.get(lane, 0) + 1:
                starts[lane] = last
        restarts = {x: end.restarts.get(x, Restart(0))._replace(after=y) for x, y in starts.items()}
        return replace(end, restarts={**end.restarts, **restarts})

    def _with_dates(self, end: Position, entries: Iterable[RangeEntry]) -> Position:
        """Return a position with the dates of the heads that it has moved by or reached."""
        start, facts, dates = self.start, self._facts, dict(end.dates)
        for lane, reach in facts.reach.items():
            last, date_ms = end.lasts.get(lane), dates.get(lane, 0)
            has_moved = last != start.lasts.get(lane)
            if not last:
                continue
            if lane not in facts.dates:
                # LP-6421 does not require a date in a head. If the lane kept its earlier date, the
                # messages of this batch would later pass for a restart, and be read again.
                if has_moved:
                    dates.pop(lane, None)
            elif last == reach.last or (last < reach.last and (has_moved or not date_ms)):
                dates[lane] = max(date_ms, facts.dates[lane])
        for entry in entries:
            lane = entry.span.namespace.hex()
            if (
                entry.span.last
                == end.lasts[lane]
                > max(self._proven(lane), start.lasts.get(lane, 0))
            ):
                dates[lane] = max(dates.get(lane, 0), self._stated_ms(lane) or facts.now_ms)
        return end if dates == end.dates else replace(end, dates=dates)

    def _disputed(self, entries: Iterable[RangeEntry], *, is_whole: bool) -> Mapping[str, int]:
        """Return how many sequences each relay calls deleted against another relay's word."""
        found, before = Counter[str](), self._saved.status.disputed
        for span, verdict, _, case, _ in entries:
            if case and case.lacking and verdict in {*EXPECTED, RangeVerdict.WAIVED}:
                # Relays stop expecting a hole at different times, which is no dispute.
                relays = (
                    case.deleted & before.keys() if case.was is RangeVerdict.OWED else case.deleted
                )
                found.update(dict.fromkeys(relays, span.size))
        counts = {relay: min(count, MAX_I64) for relay, count in found.items()}
        return counts if is_whole and not self._facts.silent else {**counts, **before}


def with_missed(position: Position, since_ms: int, until_ms: int) -> Position:
    """Return a position with a further period in which messages may have been lost uncounted."""
    first_ms, last_ms = position.missed or (since_ms, until_ms)
    return replace(position, missed=(min(first_ms, since_ms), max(last_ms, until_ms)))


def given_up(position: Position, span: Span) -> RangeEntry:
    """Return the entry of an owed or claimed range that cannot come any more."""
    lane = span.namespace.hex()
    may_precede = span.first <= position.early.get(lane, 0)
    if span.first > position.lasts.get(lane, 0):
        may_precede = position.dates.get(lane, 0) < position.from_ms
    return RangeEntry(span, RangeVerdict.GIVEN_UP, may_precede=may_precede)


def _with_deleted_restarts(start: Position, facts: Facts) -> Position:
    """Return a start with the lanes that have begun again, and were deleted, unread.

    No signed message can show such a restart. It counts if no other relay knows the lane.
    """
    found = {}
    for lane, heads in _deleted_restarts(start, facts):
        others = facts.relays.keys() - heads.keys()
        knowing = (x for x in others if facts.relays[x].blind_ms <= facts.seen_ms.get(x, 0))
        if not any(facts.relays[relay].carries(heads.values()) for relay in knowing):
            found[lane] = Restart(0, start.lasts[lane], start.dates[lane])
    return start.restarted(found)


def _with_disputed_restarts(start: Position, end: Position, facts: Facts) -> Position:
    """Return an end with a missed period for the deleted restarts that another relay never had."""
    for lane, heads in (
        _deleted_restarts(start, facts) if facts.reader is not ReadKind.ARCHIVE else ()
    ):
        newest_ms = max(head.newest_ms for head in heads.values())
        since_ms, until_ms = end.missed or (MAX_I64, 0)
        # A liar may move its date at every planning, and each longer period makes a batch.
        if start.dates[lane] < since_ms or newest_ms > until_ms:
            end = with_missed(end, start.dates[lane], newest_ms + SKEW_MS)
    return end


def _deleted_restarts(start: Position, facts: Facts) -> Iterator[tuple[str, Mapping[str, Head]]]:
    """Yield the lanes whose heads all show newer, deleted messages at or below their position."""
    for lane, heads in facts.heads.items() if not facts.silent else ():
        if lane in facts.reach or not (date_ms := start.dates.get(lane)):
            continue
        last = start.lasts[lane]
        is_newer = all(date_ms < x.newest_ms <= facts.now_ms + SKEW_MS for x in heads.values())
        if is_newer and all(deleted_upto(x) == head_seq(x) <= last for x in heads.values()):
            yield lane, heads


def _within_bounds(
    entries: list[RangeEntry], unexamined: list[Span], start: Position
) -> list[RangeEntry]:
    """Return entries that a position can keep; it gives up a lane's oldest ranges."""
    if not any(each.is_kept for each in entries):
        return entries
    # ``began`` is one number for each lane, so the owed ranges that are excused or counted must lie
    # below all ranges that are still expected.
    plain = [x.span for x in entries if x.is_kept and x.verdict in EXPECTED]
    plain = joined([*plain, *beside(unexamined, start.accounted())])
    lowest = {span.namespace: span.first for span in reversed(plain)}
    entries = [
        x._replace(is_kept=False)
        if x.verdict not in EXPECTED and x.span.first > lowest.get(x.span.namespace, MAX_I64)
        else x
        for x in entries
    ]
    owed = joined([*unexamined, *(each.span for each in entries if each.is_kept)])
    lanes = ((name, list(spans)) for name, spans in groupby(owed, lambda span: span.namespace))
    limits = {name: spans[-OWED_MAX - 1].last for name, spans in lanes if len(spans) > OWED_MAX}
    return [
        x._replace(
            is_kept=False, verdict=RangeVerdict.GIVEN_UP if x.verdict in EXPECTED else x.verdict
        )
        if x.is_kept and x.span.last <= limits.get(x.span.namespace, 0)
        else x
        for x in entries
    ]


def _with_owed(
    position: Position, entries: Sequence[RangeEntry], judged: Sequence[Span], cases: Cases
) -> Position:
    """Return a position that owes the kept entries, in place of the ranges that were judged."""
    kept = [each for each in entries if each.is_kept]
    if not (kept or position.owed):
        return position
    accounted = [x.span for x in kept if x.verdict not in EXPECTED]
    accounted = joined([*accounted, *beside(position.accounted(), judged)])
    owed = joined([*beside(position.owed, judged), *(each.span for each in kept)])
    unconfirmed = (each.span for each in kept if each.verdict is RangeVerdict.OPEN)
    new = {x.span.namespace.hex() for x in kept if x.case and not x.case.was}
    lanes = {span.namespace.hex() for span in owed}
    dates = {x: (x not in new and position.passed.get(x)) or cases.date_ms(x) for x in lanes}
    unused = beside(spans_between({}, position.unused), judged)
    unused += (x.span for x in kept if is_unexpected(x))
    early = beside(spans_between({}, position.early), judged)
    early += (x.span for x in kept if x.may_precede)
    return replace(
        position,
        early={x.namespace.hex(): x.last for x in overlap(joined(early), owed)},
        unused={x.namespace.hex(): x.last for x in overlap(unused, owed) if x.first == 1},
        owed=tuple(owed),
        unconfirmed=tuple(joined([*beside(position.unconfirmed, judged), *unconfirmed])),
        began={span.namespace.hex(): span.last for span in accounted},
        passed={x: y for x, y in position.passed.items() if x in position.gone} | dates,
    )


def _only_in(marks: Mapping[str, int], others: Mapping[str, int]) -> Offsets:
    return {lane: last for lane, last in marks.items() if lane not in others}
