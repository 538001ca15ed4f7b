"""Verifies an export against the seals of the signers that its reader requires.

The promise: if the state is ``verified`` and one required signer is honest, the export has every
message of the topic and the period that this signer had stored when it signed, and the signer then
expected no more. The exception is what a key that the reader names has erased (`OrderIndex`).
Topic, period, signers and keys come from the caller, and never from the file. For each day:

1. The seals of each required signer close the period, and so do the kept seals (`DaySeals`).
2. Every run of every seal that counts is rebuilt from the export.
3. Every message is valid.
4. Each witness lists every message. A *witness* is a required signer's seals in one file, or all
   seals of a file that the reader has kept. Only its own file speaks for a kept witness, so nothing
   that is signed later can vouch for a message that was added since.

Requiring a further signer only adds witnesses and runs, so it never takes a fault away.

Memory grows with the runs and the erasures of one day, and not with the messages or the days.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import compress, islice
from typing import Final, NamedTuple

from luxrelay.base.parsing.text import clean
from luxrelay.bus import seq_ranges
from luxrelay.bus.crypto.signatures import verify_headers
from luxrelay.bus.erasure.erase_keys import is_genuine
from luxrelay.bus.erasure.orders import ORDERS_MAX
from luxrelay.bus.header import MsgHeader, NamespaceId, check_blob
from luxrelay.bus.namespace import lane, topic_namespace
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.index_sets import bits_of
from luxrelay.bus.records.pack import record_count
from luxrelay.bus.records.retry import is_marked_retry
from luxrelay.bus.seals.day_seals import DaySeals, WholeSeal, meeting
from luxrelay.bus.seals.lines import Content, ExportReader, signed_part, time_text
from luxrelay.bus.seals.orders import OrderIndex
from luxrelay.bus.seals.seal import DAY_MS, SealPeriod
from luxrelay.bus.seals.tally import Mismatch
from luxrelay.bus.seals.verdict import SHOWN_MAX, ExportFault, ExportVerdict
from luxrelay.bus.seq_ranges import SeqRanges
from luxrelay.errors import BusArgumentError, ProofError

ERASED_MAX: Final = 1024 * 1024
"""Erased ranges of a day."""
KEPT_IDS_MAX: Final = 8 * 1024 * 1024
"""Content ids that a day's runs keep behind their gaps; further runs are not rebuilt by orders."""
_OTHER_SUBJECT: Final = "ask for an export of exactly the topic and the period that you check"
_BATCH: Final = 256
"""Headers whose signatures are verified together."""

MessageReader = Callable[[MsgHeader, bytes | Excerpt], None]


class ExportQuestion(NamedTuple):
    """What the reader wants proven."""

    topic: str
    period: SealPeriod
    signers: Sequence[Collection[str]]
    """Each entry is required, and any of its peer ids may sign for it."""
    network: str = ""
    """Its name; if empty, the seals only have to agree."""
    erase_keys: Collection[bytes] | None = ()
    """The key fields whose erasure orders count; None for any, if the export is one's own."""


def verify_export(
    question: ExportQuestion,
    export: ExportReader,
    kept: Sequence[ExportReader] = (),
    *,
    runs: bool = True,
    read: MessageReader | None = None,
) -> ExportVerdict:
    """Return what an export proves.

    Args:
        question: From the reader.
        export: The file.
        kept: Earlier exports of the topic, of any periods, of which only the seals are read.
        runs: False applies rule 1 alone, for a file that has only seals.
        read: Gets each message of the period with its content, before the verdict is known.

    Raises:
        ProofError: a file is malformed, or of another topic, period or network.
        BusArgumentError: no signer is required.

    """
    if not question.signers or not all(question.signers):
        raise BusArgumentError("at least one signer must be required", where="verify_export")
    for each in export, *kept:
        if each.topic != question.topic:
            what = f"the file is of another topic, {clean(each.topic, 200)}"
            raise ProofError(what, where=each.name, hint=_OTHER_SUBJECT)
    if export.period != question.period:
        what = "the file is of another period, {} to {}".format(*map(time_text, export.period))
        raise ProofError(what, where=export.name, hint=_OTHER_SUBJECT)
    verdict = ExportVerdict(network=question.network)
    earlier = [_KeptFile(each) for each in kept]
    for period in export.days():
        seals = DaySeals(topic_namespace(question.topic), period, question.signers, verdict)
        for file in earlier:
            if file.go_to(period):
                file.seals += seals.add(file.reader, is_kept=True)
        seals.add(export, is_kept=False)
        seals.finish(has_kept=bool(kept))
        if runs:
            day = _Day(question, period, seals, verdict)
            day.check_messages(export, read)
            day.check_runs(export)
    for file in earlier:
        file.finish()
    return verdict


class _KeptFile:
    """An earlier export, which is read along with the days of the present one."""

    def __init__(self, reader: ExportReader) -> None:
        self.reader, self._days, self.seals = reader, reader.days(), 0
        self._present = next(self._days, None)

    def go_to(self, period: SealPeriod) -> bool:
        """Skip to the seals of a day; False if the file lacks that day."""
        while self._present is not None and self._present.day < period.day:
            self._present = next(self._days, None)
        return self._present is not None and self._present.day == period.day

    def finish(self) -> None:
        """Refuse a file that has constrained nothing: its reader believes that it has."""
        for _ in self._days:
            pass
        if not self.seals:
            raise ProofError("it has no seal of the period", where=self.reader.name)


def _witnesses(
    seals: Sequence[WholeSeal], required: Sequence[Collection[str]]
) -> Iterator[list[WholeSeal]]:
    for file in dict.fromkeys(each.file for each in seals):
        own = [each for each in seals if each.file is file]
        for keys in required:
            yield [each for each in own if each.is_of(keys)]
        if own[0].is_kept:
            yield own


class _Excused(NamedTuple):
    """The counts of `ExportVerdict` for one seal."""

    erased: int
    uncompared: int
    contested: int
    unordered: int


class _Day:
    """The rules about the messages of one UTC day."""

    def __init__(
        self, question: ExportQuestion, period: SealPeriod, seals: DaySeals, verdict: ExportVerdict
    ) -> None:
        self._topic: NamespaceId = topic_namespace(question.topic)
        self._period = period
        self._seals = seals
        self._verdict = verdict
        self._witnesses = list(_witnesses(seals.counted, question.signers))
        self._erase_keys = question.erase_keys
        self._takes_orders = question.erase_keys is None or bool(question.erase_keys)
        self._orders = OrderIndex(self._topic)
        self._omitted: list[tuple[bytes, int]] = []
        """The erased records that an order may name, as the pack's id and a bit for each."""

    def check_messages(self, export: ExportReader, read: MessageReader | None) -> None:
        """Rules 3 and 4."""
        headers = self._headers(export, read)
        network = self._verdict.network if self._seals.is_bound else ""
        while batch := list(islice(headers, _BATCH)):
            # Without a seal the kind of signature is unknown, and the day has failed already.
            valid = verify_headers(batch, network) if self._seals.counted else ()
            for header in (x for x, is_valid in zip(batch, valid, strict=False) if not is_valid):
                self._invalid(header, "the sender's signature is invalid")

    def _headers(self, export: ExportReader, read: MessageReader | None) -> Iterator[MsgHeader]:
        """Check all of each message but its signature, and yield its header."""
        seals = [*self._seals.counted, *self._seals.ignored]
        is_bound = self._seals.is_bound
        for header, blob in export.messages():
            if header.timestamp // DAY_MS != self._period.day:
                raise export.error("this message is of another day")
            if header.namespace_id not in {self._topic, lane(self._topic, header.sender_pub_key)}:
                self._invalid(header, "it is of another topic")
            if not is_bound and signed_part(header) is not header:
                self._verdict.unsigned += 1
            is_retry = is_marked_retry(blob)
            keeps = self._takes_orders and sum(x.tally.kept_ids for x in seals) < KEPT_IDS_MAX
            listed = [x.tally.take(header, is_retry=is_retry, keeps_id=keeps) for x in seals]
            if self._period.meets(header.timestamp, header.timestamp):
                self._check_payload(header, blob, read)
                if not all(listed):
                    self._check_listed(header, blob, list(compress(seals, listed)))
            elif blob is not None or not any(listed):
                self._invalid(header, "it is not of the period")
            yield header

    def _check_payload(self, header: MsgHeader, blob: Content, read: MessageReader | None) -> None:
        self._verdict.messages += 1
        if isinstance(blob, Excerpt):
            self._check_excerpt(header, blob, read)
            return
        self._verdict.records += record_count(blob[: header.blob_len]) if blob else 1
        if blob is None:
            self._verdict.without_payload += 1
        elif not (verdict := check_blob(header, blob)).accepted:
            self._invalid(header, verdict.reason)
        elif read is not None:
            read(header, blob[: header.blob_len])

    def _check_excerpt(
        self, header: MsgHeader, excerpt: Excerpt, read: MessageReader | None
    ) -> None:
        """No seal covers its records, since a sender can sign a second tree for one header."""
        shown = len(excerpt.rows)
        self._verdict.records += shown
        self._verdict.excerpted += shown
        self._verdict.erased_records += excerpt.count - shown
        if self._takes_orders and len(self._omitted) < ORDERS_MAX:
            self._omitted.append((header.content_id, bits_of(excerpt.omitted)))
        else:
            self._verdict.unordered += excerpt.count - shown
        if shown == excerpt.count:
            self._invalid(header, "its excerpt omits no record, so the pack must be there whole")
        elif read is not None:
            read(header, excerpt)

    def _check_listed(self, header: MsgHeader, blob: Content, listing: list[WholeSeal]) -> None:
        may_be_retry = blob is None or is_marked_retry(blob)
        is_excused = is_unvouched = False
        for witness in self._witnesses:
            certain = [x for x in witness if seq_ranges.inside(x.certain, header.timestamp)]
            if not certain or any(each in listing for each in witness):
                continue
            if may_be_retry and (partners := _partners(certain, listing)):
                is_excused = True
                is_unvouched |= not any(each in self._seals.counted for each in partners)
                continue
            if may_be_retry and _partners(certain, self._seals.doubting(header.timestamp)):
                is_excused = is_unvouched = True  # its own firm may have lost its records
                continue
            cause = "in the kept seal" * certain[0].is_kept
            if may_be_retry and blob and not listing:
                cause = "it is a retry, which only the relays of its own firm seal"
            signer = certain[0].signer
            fault = ExportFault("unlisted", signer, _sender(header), header.namespace_id, cause)
            self._verdict.add_fault(fault, header.seq, header.seq)
        self._verdict.retries += is_excused
        self._verdict.unvouched += is_unvouched

    def _invalid(self, header: MsgHeader, cause: str) -> None:
        fault = ExportFault("invalid", "", _sender(header), header.namespace_id, cause)
        self._verdict.add_fault(fault, header.seq, header.seq)

    def check_runs(self, export: ExportReader) -> None:
        """Rule 2."""
        declared: dict[bytes, list[tuple[int, int]]] = {}
        for count, (name, first, last) in enumerate(export.erased()):
            if count >= ERASED_MAX:
                raise export.error(f"a day has more than {ERASED_MAX:,} erased ranges")
            declared.setdefault(name, []).append((first, last))
        declared = {name: seq_ranges.union(ranges) for name, ranges in declared.items()}
        self._read_orders(export)
        self._check_omitted()
        counts = [self._check_seal(each, declared) for each in self._seals.counted]
        # Signers mostly list the same messages, which must not count once for each.
        self._verdict.erased += max((x.erased for x in counts), default=0)
        self._verdict.uncompared += max((x.uncompared for x in counts), default=0)
        self._verdict.contested += max((x.contested for x in counts), default=0)
        self._verdict.unordered += max((x.unordered for x in counts), default=0)

    def _read_orders(self, export: ExportReader) -> None:
        verdict, keys = self._verdict, self._erase_keys
        for count, order in enumerate(export.orders()):
            if count >= ORDERS_MAX:
                raise export.error(f"a day has more than {ORDERS_MAX:,} erasure orders")
            if order.network.partition("/")[0] != verdict.network:
                continue
            if keys is None or order.key in keys:
                if not is_genuine(order):
                    raise export.error("this erasure order's signature is invalid")
                self._orders.add([order])
                verdict.erased_by.add(order.key)
            elif len(verdict.other_erase_keys) < SHOWN_MAX:
                verdict.other_erase_keys.add(order.key)

    def _check_omitted(self) -> None:
        for pack_id, records in self._omitted:
            named = bits_of(self._orders.of_records(pack_id))
            self._verdict.unordered += (records & ~named).bit_count()

    def _is_ordered(self, mismatch: Mismatch) -> bool:
        """Return whether orders explain all that a run lacks, and leave nothing uncompared."""
        run, missing = mismatch.run, mismatch.missing
        if missing == [(run.first, run.last)] and self._orders.of_whole(run):
            return True
        named = self._orders.of_messages(run, missing)
        if mismatch.is_contested or len(named) < _count(missing):
            return False
        return mismatch.is_rebuilt_with({seq: order.target for seq, order in named.items()})

    def _check_seal(self, seal: WholeSeal, declared: Mapping[bytes, SeqRanges]) -> _Excused:
        erased = uncompared = contested = unordered = 0
        cause = "in the kept seal" * seal.is_kept
        for mismatch in seal.tally.mismatches():
            run, missing, is_contested, stand_ins = mismatch[:4]
            gone, size = declared.get(run.lane, []), run.last - run.first + 1
            lacking = _without(missing, gone)
            for first, last in lacking:
                fault = ExportFault("missing", seal.signer, run.sender, run.lane, cause)
                self._verdict.add_fault(fault, first, last)
            if excused := _count(missing) - _count(lacking):
                erased += excused
                if not self._is_ordered(mismatch):
                    unordered += excused
                    uncompared += size - _count(missing)
            elif replaced := _count(stand_ins) - _count(_without(stand_ins, gone)):
                erased += replaced
                unordered += replaced
                uncompared += size
            elif is_contested:
                contested += size
            elif not missing:
                fault = ExportFault("different", seal.signer, run.sender, run.lane, cause)
                self._verdict.add_fault(fault, run.first, run.last)
        return _Excused(erased, uncompared, contested, unordered)


def _partners(certain: Sequence[WholeSeal], listing: Sequence[WholeSeal]) -> list[WholeSeal]:
    """Return the seals that may list a retry in place of a witness.

    A relay has only its own firm's retries. But anybody can make a payload look like a retry, so
    a seal of another firm must list it.
    """
    witness = certain[0]
    return [
        each
        for each in listing
        if (each.file is witness.file or not witness.is_kept)
        and all(own.may_lack_retries_of(each) for own in certain)
    ]


def _without(missing: SeqRanges, erased: SeqRanges) -> SeqRanges:
    """Return the missing sequences that are not erased, without reading all erased ranges."""
    if not missing:
        return []
    places = meeting(erased, missing[0][0], missing[-1][1])
    return seq_ranges.minus(missing, erased[places.start : places.stop])


def _count(ranges: SeqRanges) -> int:
    return sum(last - first + 1 for first, last in ranges)


def _sender(header: MsgHeader) -> bytes:
    try:
        return header.sender_address
    except BusArgumentError:  # no point of the curve, so its signature is invalid too
        return bytes(20)
