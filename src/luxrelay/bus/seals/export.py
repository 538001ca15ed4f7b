"""Writes an export from the seals and the messages of a relay or an archive."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final, Protocol

from luxrelay.bus import seq_ranges
from luxrelay.bus.erasure.orders import Order
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.namespace import topic_namespace
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.retry import is_marked_retry
from luxrelay.bus.seals import lines
from luxrelay.bus.seals.day_seals import meeting
from luxrelay.bus.seals.erased import DatedErasure, DatedErasures
from luxrelay.bus.seals.lines import Content, ErasedRange, signed_part
from luxrelay.bus.seals.orders import OrderIndex
from luxrelay.bus.seals.seal import SealedRun, SealPeriod, read_seal
from luxrelay.bus.seals.tally import Mismatch, RunTally, share_rivals
from luxrelay.bus.seals.unaccounted import (
    TAKEN_FOR_A_COPY,
    SignedTwice,
    Unaccounted,
    UnsureErasures,
)
from luxrelay.bus.seq_ranges import SeqRanges

_ByLane = defaultdict[bytes, list[tuple[int, int]]]
_CONFUSED: Final = "missing", "different", "unlisted"
"""The faults of a run that has taken another message in place of its own."""


class TopicRecords(Protocol):
    """What a relay or an archive has of one topic. Each period lies within one UTC day."""

    def seals(self, period: SealPeriod) -> Iterable[str]:
        """Yield the notes of the seals that reach into a period, the parts of each in order."""

    def messages(self, period: SealPeriod) -> Iterable[tuple[MsgHeader, Content]]:
        """Yield each message once, the displaced ones too, ascending by `lines.order_of`."""

    def erased(self, run: SealedRun) -> SeqRanges:
        """Return sequences of which those in a run of the last `seals` were erased."""

    def unsure(self, run: SealedRun) -> UnsureErasures:
        """Return what incomplete records add to `erased`."""

    def orders_of_run(self, run: SealedRun, seqs: SeqRanges) -> Iterable[Order]:
        """Return signed orders, among them those that cover some sequences of a run."""

    def orders_of_pack(self, pack_id: bytes) -> Iterable[Order]:
        """Return signed orders, among them those that name records of a pack."""


def export_lines(
    topic: str,
    period: SealPeriod,
    records: TopicRecords,
    *,
    messages: bool = True,
    payloads: bool = True,
    unaccounted: Unaccounted | None = None,
) -> Iterator[bytes]:
    """Yield the lines of an export, with their ends; only `verify_export` says if it is whole.

    Args:
        topic: The topic's name.
        period: The period to export, of any length.
        records: Where seals and messages come from.
        messages: False for the seals alone.
        payloads: False for the headers alone.
        unaccounted: Gets the differences from the seals that the records cannot explain.

    """
    yield lines.head_line(topic, period)
    for day in period.days():
        yield lines.day_line(day)
        if messages:
            writer = _DayWriter(topic_namespace(topic), day, records, unaccounted or Unaccounted())
            yield from writer.seals()
            yield from writer.messages(payloads=payloads)
            yield from writer.erased()
            yield from writer.orders()
        else:
            yield from map(lines.seal_line, records.seals(day))
    yield lines.end_line()


class _DayWriter:
    """Yields the four kinds of lines of one day; call each method once, in their order."""

    def __init__(
        self, topic: bytes, day: SealPeriod, records: TopicRecords, unaccounted: Unaccounted
    ) -> None:
        self._day, self._records, self._unaccounted = day, records, unaccounted
        self._tallies: list[RunTally] = []
        self._twice = SignedTwice()
        self._is_bound = False
        self._known = OrderIndex(topic)
        self._needed: dict[Order, None] = {}
        """Only these orders are exported, because others may name people who have no part in the
        day."""

    def seals(self) -> Iterator[bytes]:
        tallies, signers = self._tallies, list[list[str]]()
        for note in self._records.seals(self._day):
            signer, part = read_seal(note)
            if not (part.start and tallies):
                tallies.append(RunTally(self._day))
                signers.append([signer])
            tallies[-1].add(part)
            self._twice.add(part)
            self._is_bound = part.is_bound
            yield lines.seal_line(note)
        share_rivals(zip(signers, tallies, strict=True))

    def messages(self, *, payloads: bool) -> Iterator[bytes]:
        since, until = zip(self._day, *(each.reach for each in self._tallies), strict=True)
        for header, blob in self._records.messages(SealPeriod(min(since), max(until))):
            is_listed = self._take(header, blob)
            if not self._day.meets(header.timestamp, header.timestamp):
                if is_listed:  # it only completes a run, so the auditor needs no payload
                    yield self._line(header, None)
            elif not header.blob_len:
                yield self._line(header, b"")
            elif is_listed or blob is not None:  # no relay seals a header without its payload
                if payloads and isinstance(blob, Excerpt):
                    self._find_orders_of_pack(header.content_id, blob.omitted)
                yield self._line(header, blob if payloads else None)

    def _line(self, header: MsgHeader, blob: Content) -> bytes:
        return lines.message_line(header if self._is_bound else signed_part(header), blob)

    def _take(self, header: MsgHeader, blob: Content) -> bool:
        """Give a message to each tally; return whether one lists it."""
        lane, seq, is_retry = header.namespace_id, header.seq, is_marked_retry(blob)
        listed = [each.take(header, is_retry=is_retry) for each in self._tallies]
        if any(listed) and not all(listed) and seq_ranges.inside(self._twice.of(lane), seq):
            self._unaccounted.add(["unlisted"], lane, [(seq, seq)], TAKEN_FOR_A_COPY)
        return any(listed)

    def erased(self) -> Iterator[bytes]:
        mismatches = [each for tally in self._tallies for each in tally.mismatches()]
        found, declared, lost = list[DatedErasure](), _ByLane(list), _ByLane(list)
        for each in mismatches:
            run = each.run
            self._note_copies(each)
            known, unsure = self._account_for(each)
            if known:
                self._find_orders_of_run(run, known)
            found += (DatedErasure(run.lane, *x, run.oldest_ms, run.newest_ms) for x in known)
            lost[run.lane] += unsure
        # A line has no time, so it would also excuse the loss of another message with its sequence.
        erasures = DatedErasures(found)
        for x in found:
            declared[x.lane].append((x.first, x.last))
        for each in mismatches:
            lost[each.run.lane] += seq_ranges.minus(each.missing, erasures.of(each.run))
        for lane in sorted(declared):
            erased = seq_ranges.union(declared[lane])
            for first, last in seq_ranges.minus(erased, seq_ranges.union(lost[lane])):
                yield lines.erased_line(ErasedRange(lane, first, last))

    def orders(self) -> Iterator[bytes]:
        return map(lines.order_line, self._needed)

    def _find_orders_of_pack(self, pack_id: bytes, omitted: list[int]) -> None:
        # One order for a record key may explain thousands of packs, and is large.
        if not all(map(self._known.of_records(pack_id).__contains__, omitted)):
            self._known.add(self._records.orders_of_pack(pack_id))
        named = self._known.of_records(pack_id)
        self._needed |= dict.fromkeys(named[each] for each in omitted if each in named)

    def _find_orders_of_run(self, run: SealedRun, seqs: SeqRanges) -> None:
        if self._known.of_whole(run) is None:
            self._known.add(self._records.orders_of_run(run, seqs))
        self._needed |= dict.fromkeys(self._known.of_run(run, seqs))

    def _note_copies(self, mismatch: Mismatch) -> None:
        """Record a run that may have taken a rival of which its signer does not know."""
        run, twice = mismatch.run, self._twice.of(mismatch.run.lane)
        if meeting(twice, run.first, run.last) and (mismatch.has_skipped or not mismatch.missing):
            self._unaccounted.add(_CONFUSED, run.lane, [(run.first, run.last)], TAKEN_FOR_A_COPY)

    def _account_for(self, mismatch: Mismatch) -> tuple[SeqRanges, SeqRanges]:
        """Return the sequences that a run lacks because they were erased, and those that may be."""
        run, wanted = mismatch.run, mismatch.missing or mismatch.stand_ins
        if not (wanted and (left := seq_ranges.minus(wanted, self._records.erased(run)))):
            return wanted, ()
        undated, possible, cause = self._records.unsure(run)
        left = seq_ranges.minus(left, seq_ranges.minus(undated, self._twice.of(run.lane)))
        unsure = seq_ranges.minus(left, seq_ranges.minus(left, seq_ranges.union(undated, possible)))
        if not mismatch.missing:
            whole = [(run.first, run.last)] if unsure else ()
            self._unaccounted.add(["different"], run.lane, whole, cause)
            return seq_ranges.minus(wanted, left), ()
        self._unaccounted.add(["missing"], run.lane, unsure, cause)
        return seq_ranges.minus(wanted, left), unsure
