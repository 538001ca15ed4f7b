"""Writes an export from the seals and the messages of a relay or an archive."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Protocol

from luxrelay.bus import seq_ranges
from luxrelay.bus._retry import is_marked_retry
from luxrelay.bus._seals import lines
from luxrelay.bus._seals.erased import DatedErasure, DatedErasures
from luxrelay.bus._seals.lines import Content, ErasedRange, signed_part
from luxrelay.bus._seals.seal import SealedRun, SealPeriod, read_seal
from luxrelay.bus._seals.tally import RunTally, share_rivals
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.seq_ranges import SeqRanges

_ByLane = defaultdict[bytes, list[tuple[int, int]]]


class TopicRecords(Protocol):
    """What a relay or an archive has of one topic. Each period lies within one UTC day."""

    def seals(self, period: SealPeriod) -> Iterable[str]:
        """Yield the notes of the seals that reach into a period, the parts of each in order."""

    def messages(self, period: SealPeriod) -> Iterable[tuple[MsgHeader, Content]]:
        """Yield each message once, the displaced ones too, ascending by `lines.order_of`."""

    def erased(self, run: SealedRun) -> SeqRanges:
        """Return sequences of which those in a run of the last `seals` were erased."""


def export_lines(
    topic: str,
    period: SealPeriod,
    records: TopicRecords,
    *,
    messages: bool = True,
    payloads: bool = True,
) -> Iterator[bytes]:
    """Yield the lines of an export, with their ends; only `verify_export` says if it is whole.

    Args:
        topic: Its name.
        period: Of any length.
        records: Where seals and messages come from.
        messages: False for the seals alone.
        payloads: False for the headers alone.

    """
    yield lines.head_line(topic, period)
    for day in period.days():
        yield lines.day_line(day)
        tallies: list[RunTally] = []
        signers: list[list[str]] = []
        is_bound = False
        for note in records.seals(day):
            if messages:
                signer, part = read_seal(note)
                if not (part.start and tallies):
                    tallies.append(RunTally(day))
                    signers.append([signer])
                tallies[-1].add(part)
                is_bound = part.is_bound
            yield lines.seal_line(note)
        share_rivals(zip(signers, tallies, strict=True))
        if messages:
            for header, blob in _messages(day, records, tallies, payloads=payloads):
                yield lines.message_line(header if is_bound else signed_part(header), blob)
            yield from _erased(records, tallies)
    yield lines.end_line()


def _messages(
    day: SealPeriod, records: TopicRecords, tallies: list[RunTally], *, payloads: bool
) -> Iterator[tuple[MsgHeader, Content]]:
    since, until = zip(day, *(each.reach for each in tallies), strict=True)
    for header, blob in records.messages(SealPeriod(min(since), max(until))):
        is_retry = is_marked_retry(blob)
        is_listed = any([x.take(header, is_retry=is_retry) for x in tallies])  # noqa: C419  each must see it
        if not day.meets(header.timestamp, header.timestamp):
            if is_listed:  # it only completes a run, so the auditor needs no payload
                yield header, None
        elif not header.blob_len:
            yield header, b""
        elif is_listed or blob is not None:  # no relay seals a header without its payload
            yield header, blob if payloads else None


def _erased(records: TopicRecords, tallies: list[RunTally]) -> Iterator[bytes]:
    mismatches = [x for tally in tallies for x in tally.mismatches() if x.missing or x.stand_ins]
    found: list[DatedErasure] = []
    for each in mismatches:
        run, wanted = each.run, each.missing or each.stand_ins
        ranges = seq_ranges.minus(wanted, seq_ranges.minus(wanted, records.erased(run)))
        found += (DatedErasure(run.lane, *x, run.oldest_ms, run.newest_ms) for x in ranges)
    # A line has no time, so it would also excuse the loss of another message with its sequence.
    erasures, declared, lost = DatedErasures(found), _ByLane(list), _ByLane(list)
    for x in found:
        declared[x.lane].append((x.first, x.last))
    for each in mismatches:
        lost[each.run.lane] += seq_ranges.minus(each.missing, erasures.of(each.run))
    for lane in sorted(declared):
        erased = seq_ranges.union(declared[lane])
        for first, last in seq_ranges.minus(erased, seq_ranges.union(lost[lane])):
            yield lines.erased_line(ErasedRange(lane, first, last))
