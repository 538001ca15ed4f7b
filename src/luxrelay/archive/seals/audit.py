"""Compares each sealed day with the table ``messages``, in one pass for all its topics."""

import json
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from functools import cache, partial
from hashlib import sha3_256
from itertools import groupby
from typing import Any, Final

from luxrelay.archive.rows.days import RECORDED_DAYS
from luxrelay.archive.rows.schema import ACCOUNT, MESSAGES, SEALS, TOPICS
from luxrelay.archive.seals.comparison import AuditedMessage, SealFindings, SealState, compare
from luxrelay.archive.seals.deleted import DeletedSequences
from luxrelay.archive.seals.schedule import TopicDay
from luxrelay.archive.seals.stream import ORDER, in_order, rows_of_day
from luxrelay.archive.seals.table import SealTable, number_of, seals_of
from luxrelay.archive.steps import step
from luxrelay.archive.tables.delta import all_rows, file_counts, reading, scan_of
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.bus import MsgHeader, NamespaceId, seq_ranges
from luxrelay.bus.records.retry import is_marked_retry
from luxrelay.bus.seals.seal import SealedRun, SealPeriod
from luxrelay.bus.seals.verdict import SHOWN_MAX
from luxrelay.bus.seq_ranges import SeqRanges
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import HeaderError
from luxrelay.spark.rows.rules import ArchiveRules, lane_of
from luxrelay.spark.rows.schema import MS_PER_DAY, Row
from luxrelay.spark.source.ledger.facts import SKEW_MS
from luxrelay.spark.source.offsets import Span

_COLUMNS: Final = (*ORDER, "parent_id", "sender_pub_key", "sender_address", "header", "blob")
_WORST_FIRST: Final[tuple[SealState, ...]] = "open", "partial"


@dataclass(frozen=True, slots=True, kw_only=True)
class SealDifference:
    """Messages of one sender in which the archive differs from a seal."""

    kind: str
    """``missing``, ``different``, ``unlisted`` or ``invalid``, as in `luxrelay verify`."""
    topic: bytes
    """Its id."""
    signer: str
    """Whose seal shows it; empty for a payload that does not match its header."""
    sender: bytes
    """Its address; empty for a seal that is damaged."""
    sequences: tuple[tuple[int, int], ...]
    """Ranges, with both ends."""
    cause: str = ""
    """What is invalid."""
    accepted: bool = False
    """The operator has accepted it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SealAudit:
    """How the messages of one day compare with its seals."""

    state: SealState = "none"
    """``matches``, ``differs``, ``open``, ``partial``, or ``none`` for a day without a seal."""
    reason: str = ""
    """Why it is open or partial, or has no seal."""
    differences: tuple[SealDifference, ...] = ()
    """The first hundred, beginning with those that are not accepted."""
    unaccepted: frozenset[str] = frozenset()
    """Names all differences that are not accepted, for the receipt of an acceptance."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KnownLosses:
    """The losses that the operator has accepted."""

    gaps: Collection[Span] = ()
    periods: Collection[SealPeriod] = ()
    differences: Collection[str] = ()


def audit_seals(
    folder: ArchiveFolder,
    closed: Mapping[date, Row],
    known: KnownLosses,
    rules: ArchiveRules,
    now_ms: int,
) -> dict[date, SealAudit]:
    """Return the result for each day with a row in ``seals``; ``closed`` is the table ``days``."""
    if not (days := file_counts(folder, SEALS) if folder.has_table(SEALS) else {}):
        return {}
    auditor = _Auditor(folder, closed, known, rules, now_ms)
    with step("comparing the days with their seals"):
        return {day: auditor.day(day) for day in days if day}


class _Auditor:
    def __init__(
        self,
        folder: ArchiveFolder,
        closed: Mapping[date, Row],
        known: KnownLosses,
        rules: ArchiveRules,
        now_ms: int,
    ) -> None:
        self._folder, self._closed, self._rules, self._now_ms = folder, closed, rules, now_ms
        # In this order, so that an ingest or an erasure beside the audit causes no difference.
        self._seals, self._known = SealTable(folder), known
        self._planned = {row["namespace_id"]: row for row in all_rows(folder, ACCOUNT)}
        with reading(folder, MESSAGES):
            self._messages = scan_of(folder, MESSAGES)
        self._deletions = DeletedSequences(folder)
        self._names = {row["namespace_id"]: row["topic"] for row in all_rows(folder, TOPICS)}
        self._lost = defaultdict[bytes, list[tuple[int, int]]](list)
        for lane, first, last in sorted(known.gaps):
            self._lost[lane].append((first, last))

    def day(self, day: date) -> SealAudit:
        rows = self._seals.rows(number := number_of(day))
        if not any(x["note"] for each in rows.values() for x in each):
            reasons = (x["reason"] for each in rows.values() for x in each)
            return SealAudit(reason=next(filter(None, reasons), ""))
        found, unseen, unsealed = list[SealFindings](), set(rows), False
        for topic, own in groupby(in_order(self._entries(day, rows, number)), lambda x: x[0][0]):
            if topic in rows:
                unseen.remove(topic)
                found.append(self._compare(day, topic, rows[topic], _decoded(x for _, x in own)))
            else:
                unsealed = True
        found += (self._compare(day, topic, rows[topic], ()) for topic in sorted(unseen))
        remarks = {x for each in found for x in each.remarks}
        remarks.update([("partial", "some topics have no seal")] if unsealed else [])
        return self._result(found, remarks)

    def _entries(
        self, day: date, sealed: Mapping[bytes, list[Row]], number: int
    ) -> Iterator[tuple[tuple[Any, ...], tuple[Any, ...]]]:
        """Yield the day's messages by topic; for those of unsealed topics, one row in all."""

        @cache
        def claims() -> Mapping[bytes, set[bytes]]:
            topics = defaultdict[bytes, set[bytes]](set)
            for topic, rows in sealed.items():
                for seal in (x for x in seals_of(TopicDay(number, topic), rows) if x.content):
                    for run in seal.runs():
                        topics[run.lane].add(topic)
            return topics

        columns, has_others = (*_COLUMNS, "ingested_at"), False
        for row in rows_of_day(self._folder, self._messages.on_day(day), columns, None):
            lane, (topic, key, sender, header, blob, ingested_ms) = row[1], row[4:]
            if topic not in sealed:  # a relay may have named a wrong topic, or none
                named = (x for x in claims().get(lane, ()) if lane in {x, lane_of(x, key)})
                topic = next(named, b"")
            if topic:
                blob_hash = None if blob is None else sha3_256(blob).digest()
                may_be_retry = blob is None or is_marked_retry(blob)
                yield (
                    (topic, *row[:4]),
                    (header, sender or b"", blob_hash, may_be_retry, ingested_ms),
                )
            elif not has_others:
                has_others = True
                yield (b"",), ()

    def _compare(
        self, day: date, topic: bytes, rows: list[Row], entries: Iterable[AuditedMessage]
    ) -> SealFindings:
        kept = seals_of(subject := TopicDay(number_of(day), topic), rows)
        is_open = any(each.is_pending for each in kept)
        excuses = partial(self._excuses, topic, self._is_read(day, topic, is_open=is_open))
        may_ask = subject.day >= self._now_ms // MS_PER_DAY - RECORDED_DAYS
        return compare(subject, kept, entries, excuses, may_ask=may_ask)

    def _is_read(self, day: date, topic: bytes, *, is_open: bool) -> bool:
        """Return whether the archive was reading a topic throughout a day, and has closed it."""
        row = self._closed.get(day)
        # A reason says that the day was closed without waiting for some members.
        if row is None or not row["resolved_ms"] or (row["reason"] and is_open):
            return False
        ids, patterns = _scope(row["topics"])
        name = self._names.get(topic)
        is_matched = name is not None and any(each.matches(name) for each in patterns)
        return is_matched or topic.hex() in ids or not (ids or patterns)

    def _excuses(
        self, topic: bytes, is_read: bool, run: SealedRun
    ) -> Iterator[tuple[str, SeqRanges]]:
        whole, deleted = [(run.first, run.last)], "messages were erased, deleted or Ephemeral"
        yield deleted, self._deletions.of(topic, run)
        if self._rules.passed_over(NamespaceId(run.lane), NamespaceId(topic)):
            yield deleted, whole
        undated, possible, _ = self._deletions.unsure(topic, run)
        yield "messages may have been erased under 0.7.0", seq_ranges.union(undated, possible)
        times = run.oldest_ms - SKEW_MS, run.newest_ms + SKEW_MS
        is_lost = any(each.meets(*times) for each in self._known.periods)
        yield "a loss was accepted", whole if is_lost else self._lost.get(run.lane, [])
        if not is_read:
            yield (
                "the archive has not read all of the day",
                seq_ranges.minus(whole, self._plan(run)),
            )

    def _plan(self, run: SealedRun) -> SeqRanges:
        """Return the sequences of a run's lane that the archive has set out to read."""
        if (row := self._planned.get(run.lane)) is None:
            return []
        # The range counts from the lane's last restart, and says nothing of a later one.
        after_ms, until_ms = max(row["restarts"] or [-1]), row["last_at"] or run.oldest_ms
        return [(row["first"], row["last"])] if after_ms < run.oldest_ms <= until_ms else []

    def _result(
        self, found: Sequence[SealFindings], remarks: set[tuple[SealState, str]]
    ) -> SealAudit:
        digests = {digest.hex() for each in found for digest in each.digests.values()}
        unaccepted = frozenset(digests.difference(self._known.differences))
        differences = [
            SealDifference(
                kind=fault.kind,
                topic=each.subject.topic,
                signer=fault.signer,
                sender=fault.sender,
                sequences=tuple(ranges) if fault.lane else (),
                cause=fault.cause,
                accepted=each.digests[fault.signer].hex() not in unaccepted,
            )
            for each in found
            for fault, ranges in each.verdict.faults.items()
        ]
        states = (x for x in _WORST_FIRST if any(state == x for state, _ in remarks))
        return SealAudit(
            state="differs" if digests else next(states, "matches"),
            reason="; ".join(text for _, text in sorted(remarks)),
            differences=tuple(sorted(differences, key=lambda x: x.accepted)[:SHOWN_MAX]),
            unaccepted=unaccepted,
        )


@cache
def _scope(topics: str) -> tuple[frozenset[str], list[TopicPattern]]:
    """Return the ids and the patterns in a row of ``days``."""
    texts = frozenset(json.loads(topics))
    ids = frozenset(x for x in texts if re.fullmatch("[0-9a-f]{40}", x))
    return ids, [*map(TopicPattern.parse, texts - ids)]


def _decoded(rows: Iterable[tuple[Any, ...]]) -> Iterator[AuditedMessage]:
    for header, *others in rows:
        with suppress(HeaderError):  # the seals then show the message as missing
            yield AuditedMessage(MsgHeader.decode(header), *others)
