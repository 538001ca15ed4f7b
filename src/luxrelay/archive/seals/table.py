"""Reads and changes the table ``seals``, which has a row for each part of a seal."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import date
from itertools import groupby
from operator import itemgetter
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.rows.days import day_of, period_of
from luxrelay.archive.rows.schema import SEALS
from luxrelay.archive.seals.kept import KeptSeal, SealContent
from luxrelay.archive.seals.schedule import TopicDay
from luxrelay.archive.tables.commits import Run, change_rows
from luxrelay.archive.tables.delta import is_in, reading, scan_of, table_rows
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.bus.seals.seal import Seal, read_seal
from luxrelay.errors import ProofError
from luxrelay.spark.rows.schema import MS_PER_DAY, Row

_SUMMARY: Final = [name for name in SEALS.names if name != "note"]
_SEAL: Final = itemgetter("signer", "asked_at")


def date_of(day: int) -> date:
    """Return the date of a day that is counted from 1970-01-01."""
    return day_of(day * MS_PER_DAY)


def number_of(day: date) -> int:
    """Return the inverse of `date_of`."""
    return period_of(day)[0] // MS_PER_DAY


def summaries(folder: ArchiveFolder, condition: pc.Expression) -> pa.Table:
    """Return one row for each seal that fits, without its notes; ``day`` is its date's number."""
    rows = SEALS.arrow().empty_table().select(_SUMMARY)
    if folder.has_table(SEALS):
        rows = table_rows(folder, SEALS, _SUMMARY, condition & (pc.field("part") == 0))
    return rows.append_column("day", rows["date"].cast(pa.int32()))


def subjects_of(rows: pa.Table) -> set[TopicDay]:
    """Return the days and topics of some `summaries`."""
    distinct = rows.group_by(["day", "topic"]).aggregate([])
    return set(
        map(TopicDay, distinct["day"].to_pylist(), distinct["topic"].to_pylist(), strict=False)
    )


class SealTable:
    """One version of the table; that of an archive without it is empty."""

    def __init__(self, folder: ArchiveFolder) -> None:
        self._folder = folder
        with reading(folder, SEALS):
            self._scan = scan_of(folder, SEALS) if folder.has_table(SEALS) else None

    def rows(self, day: int, topics: Collection[bytes] | None = None) -> dict[bytes, list[Row]]:
        """Return the rows of a day by topic: of some topics, or of all."""
        found = defaultdict[bytes, list[Row]](list)
        condition = None if topics is None else is_in(SEALS, "topic", topics)
        with reading(self._folder, SEALS):
            scan = self._scan and self._scan.on_day(date_of(day))
            for batch in scan.batches(SEALS.names, condition) if scan else ():
                for row in batch.to_pylist():
                    found[row["topic"]].append(row)
        return found

    def of(self, subjects: Iterable[TopicDay]) -> dict[TopicDay, list[Row]]:
        """Return the rows of some days of some topics."""
        found: dict[TopicDay, list[Row]] = {}
        for day, own in groupby(sorted(subjects), itemgetter(0)):
            rows = self.rows(day, topics := [each.topic for each in own])
            found |= {TopicDay(day, topic): rows.get(topic, []) for topic in topics}
        return found


def seals_of(subject: TopicDay, rows: Iterable[Row]) -> list[KeptSeal]:
    """Return the seals in the rows of one topic and day; a damaged one has no content."""
    ordered = sorted(rows, key=lambda x: (*_SEAL(x), x["part"]))
    return [_seal(subject, list(parts)) for _, parts in groupby(ordered, _SEAL)]


def _seal(subject: TopicDay, rows: list[Row]) -> KeptSeal:
    notes, row = tuple(x["note"] for x in rows if x["note"] is not None), rows[0]
    content, reason = None, row["reason"] or ""
    try:
        content = SealContent.of(_parts(subject, row["signer"], notes)) if notes else None
    except ProofError as error:
        reason = f"the archive's copy is damaged: {error.what}"
    return KeptSeal(
        signer=row["signer"],
        member=row["member"] or "",
        relay=row["relay"] or "",
        asked_ms=row["asked_at"],
        notes=notes,
        content=content,
        reason=reason,
        is_pending=row["pending"],
    )


def _parts(subject: TopicDay, signer: str, notes: Sequence[str]) -> Iterator[Seal]:
    start = b""
    for number, note in enumerate(notes, 1):
        found, part = read_seal(note)
        stated = found, part.topic, part.period, part.start, bool(part.stop)
        if stated != (signer, subject.topic, subject.period, start, number < len(notes)):
            raise ProofError("a part is missing, or is of another seal")
        start = part.stop
        yield part


def save(
    run: Run, before: Mapping[TopicDay, list[Row]], after: Mapping[TopicDay, Iterable[KeptSeal]]
) -> None:
    """Commit the difference, if any."""
    rows = (row for subject, seals in after.items() for x in seals for row in _rows(subject, x))
    change_rows(run, SEALS, (row for each in before.values() for row in each), rows)


def _rows(subject: TopicDay, seal: KeptSeal) -> Iterator[Row]:
    for part, note in enumerate(seal.notes or [None]):
        yield {
            "date": date_of(subject.day),
            "topic": subject.topic,
            "signer": seal.signer,
            "asked_at": seal.asked_ms,
            "part": part,
            "member": seal.member or None,
            "relay": seal.relay or None,
            "note": note,
            "messages": seal.content.messages if seal.content else None,
            "closed_ms": seal.content.closed_ms if seal.content else None,
            "pending": seal.is_pending,
            "reason": seal.reason or None,
        }
