"""Asks the relays what is left of messages that their heads call stored."""

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain, groupby, islice
from operator import itemgetter
from typing import Final

from luxrelay.bus import MsgHeader
from luxrelay.bus.answers import ERASED_RANGES_MAX
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.seq_ranges import minus, of_seqs, within
from luxrelay.errors import LuxRelayError
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.ledger.erasures import erased_ranges
from luxrelay.spark.source.ledger.facts import CutPack
from luxrelay.spark.source.offsets import Span, overlap
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.arrivals import ArrivalFinder
from luxrelay.spark.source.relays.asking import ask_each
from luxrelay.spark.source.relays.headers import MARKS, Slot, headers_at
from luxrelay.spark.source.relays.survey import Survey
from luxrelay.sync.messages import WireMessage
from luxrelay.sync.rpc.client import RelaySyncClient

CUT_PACKS_MAX: Final = 16_384
"""Partly erased packs that one planning looks at; only the tasks notice the others."""
EXPIRING_MS: Final = 900_000
"""A message with less time left may expire before the tasks of a batch read have begun."""

_Slot = tuple[bytes, int]


def cut_packs(options: SourceOptions, survey: Survey, spans: Sequence[Span]) -> list[CutPack]:
    """Return the packs within some spans that lack records at every relay that answers."""
    lanes = {x.namespace_id.hex() for y in survey.heads.values() for x in y if x.partly_erased}
    if not (lanes and options.gives_records):
        return []
    slots = [*islice(_cut_slots(survey, overlap(_whole(lanes), spans)), CUT_PACKS_MAX)]
    found = []
    for slot, copies in _messages_at(options, survey, slots).items():
        if any(each.blob for each in copies):
            continue
        if packs := [pack for each in copies if (pack := _cut_pack(slot, each))]:
            found.append(min(packs))
    return sorted(found)


def maybe_cut(survey: Survey) -> Iterator[Span]:
    """Yield the packs that may lack records by now, as far as the heads of any relay tell."""
    for head in chain.from_iterable(survey.stated.values()):
        lane, ranges = bytes(head.namespace_id), head.partly_erased
        yield from (Span(lane, *each) for each in ranges)
        if not survey.tell_horizons:  # such a relay does not list them
            yield Span(lane, 1, MAX_I64)
        elif len(ranges) >= ERASED_RANGES_MAX:
            yield Span(lane, 1, ranges[0][0])


def _whole(lanes: set[str]) -> list[Span]:
    return [Span(bytes.fromhex(lane), 1, MAX_I64) for lane in lanes]


def _cut_slots(survey: Survey, spans: Sequence[Span]) -> Iterator[_Slot]:
    by_lane = survey.by_lane({span.namespace.hex() for span in spans})
    for name, first, last in spans:
        heads = by_lane[name.hex()]
        cut = minus(erased_ranges(heads, or_partly=True), erased_ranges(heads))
        for low, high in within(cut, first, last):
            yield from ((name, seq) for seq in range(low, high + 1))


def _cut_pack(slot: _Slot, message: WireMessage) -> CutPack | None:
    with suppress(LuxRelayError):  # the tasks name the relay of an invalid copy
        header = MsgHeader.decode(message.header)
        if omitted := Excerpt.decode(header, message.excerpt).omitted:
            return CutPack(*slot, len(omitted), header.timestamp)
    return None


def stripped_starts(finder: ArrivalFinder, spans: Sequence[Span]) -> list[Span]:
    """Return the headers at the start of some spans whose payloads the relays have deleted.

    Raises:
        SyncUnreachableError: every relay fails.

    """
    firsts = finder.arrivals([span._replace(last=span.first) for span in spans])
    bare = [span for span, first in zip(spans, firsts, strict=True) if not first.whole]
    found = []
    for each in finder.arrivals(bare, enough=1):
        name = each.span.namespace
        headers = [Span(name, *x) for x in of_seqs(each.due.keys() - each.whole)]
        found += overlap(headers, (span for x in each.deleted.values() for span in x))
    return found


def fading(options: SourceOptions, survey: Survey, slots: Sequence[_Slot]) -> set[_Slot]:
    """Return those of some messages that are about to expire, or have lost their payloads."""
    until_ms = time.time_ns() // 1_000_000 + EXPIRING_MS
    return {
        slot
        for slot, copies in _messages_at(options, survey, slots).items()
        if any(each.blob_deleted or 0 < each.expires_at < until_ms for each in copies)
    }


def _messages_at(
    options: SourceOptions, survey: Survey, slots: Sequence[_Slot]
) -> dict[_Slot, list[WireMessage]]:
    """Return every relay's headers of some sequences, with the first byte of each payload."""

    def ask(relay: str, client: RelaySyncClient) -> list[tuple[_Slot, list[WireMessage]]]:
        heads = {bytes(x.namespace_id): x for x in survey.heads[relay] if x.earliest_seq}
        rounds: list[list[Slot]] = []  # a call may name a lane once
        for name, alike in groupby(sorted(x for x in slots if x[0] in heads), itemgetter(0)):
            for number, (_, seq) in enumerate(alike):
                if number == len(rounds):
                    rounds.append([])
                rounds[number].append((heads[name], seq))
        pages = (page for each in rounds for page in headers_at(client, each, flow=MARKS))
        return [((head.namespace_id, seq), page.messages) for (head, seq), page in pages]

    answers, _ = ask_each(options, survey.heads if slots else (), ask, len(slots))
    found: dict[_Slot, list[WireMessage]] = {}
    for slot, messages in chain.from_iterable(answers.values()):
        found.setdefault(slot, []).extend(messages)
    return found
