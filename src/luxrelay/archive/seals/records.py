"""`ArchivedTopic`: the seals and messages of one topic, for an export. Needs no Java."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

import pyarrow.compute as pc

from luxrelay.archive.rows.schema import MESSAGES, SEALS
from luxrelay.archive.seals.deleted import DeletedSequences
from luxrelay.archive.seals.kept import KeptSeal, exported
from luxrelay.archive.seals.schedule import TopicDay
from luxrelay.archive.seals.stream import ORDER, in_order, rows_of_day
from luxrelay.archive.seals.table import SealTable, date_of, seals_of, summaries
from luxrelay.archive.tables.delta import is_in, reading, scan_of, signed_erasure_orders
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.bus import MsgHeader
from luxrelay.bus.erasure.orders import Order
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.seals.lines import Content
from luxrelay.bus.seals.orders import OrderIndex
from luxrelay.bus.seals.seal import SealedRun, SealPeriod, members_among, read_seal
from luxrelay.bus.seals.unaccounted import UnsureErasures
from luxrelay.bus.seq_ranges import SeqRanges
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.rules import lane_of
from luxrelay.spark.rows.schema import EXCERPT, Row

_NEVER: Final = (
    "no ingest has collected any. That takes relays that state a resolved time, which those of"
    " the open network do not, and an ingest of whole topics from relays"
)
_REASONS_MAX: Final = 10


class ArchivedTopic:
    """The `TopicRecords` of an archive; for each day, `seals` comes first.

    Raises:
        ArchiveError: it has no seal of the topic in the period.

    """

    def __init__(self, folder: ArchiveFolder, topic: bytes, period: SealPeriod) -> None:
        self._folder, self._topic = folder, topic
        # In this order: a seal is kept after its messages, and an erasure is recorded first.
        self._seals = SealTable(folder)
        with reading(folder, MESSAGES):
            self._messages = scan_of(folder, MESSAGES)
        self._deletions = DeletedSequences(folder)
        self._orders = OrderIndex(topic, signed_erasure_orders(folder))
        self._lanes: set[bytes] = set()
        self._days = range(period.day, SealPeriod(period.until_ms - 1, 0).day + 1)
        rows = summaries(folder, is_in(SEALS, "topic", [topic])).sort_by("asked_at").to_pylist()
        self._first_day = min((row["day"] for row in rows), default=None)
        self._rows = [row for row in rows if row["day"] in self._days]
        # By the latest name, since a firm may have joined its consortium within the period.
        members = {x["signer"]: x["member"] or "" for x in self._rows if x["signer"]}
        groups, days = defaultdict[str, set[str]](set), defaultdict[str, set[int]](set)
        for row in (x for x in self._rows if x["signer"]):
            groups[members[row["signer"]]].add(row["signer"])
            days[members[row["signer"]]].add(row["day"])
        every_day = set[int]().union(*days.values())
        required = [x for x in sorted(groups) if days[x] == every_day] or sorted(groups)
        self.signers = [sorted(groups[member]) for member in required]
        """The relays of each member that was asked about all days, whether or not it has signed."""
        self._unrequired = sorted(groups.keys() - required)
        self._required = set(required)
        self.unsealed: list[tuple[str, SealPeriod]] = []
        """Further members, each with a day on which a signer has waited for it, and of which the
        archive lacks its seal; `seals` adds them."""
        if all(row["messages"] is None for row in self._rows):
            raise ArchiveError(
                f"the archive has no seals for this period: {'; '.join(self.absences())}",
                where=str(folder.path),
                hint="`archive ingest` collects seals, for 30 days after a day has ended",
                code="archive.failed",
            )

    def absences(self) -> list[str]:
        """Return why the archive has no seal of some day or some member, each reason once."""
        by_day = defaultdict[int, list[Row]](list)
        for row in self._rows:
            by_day[row["day"]].append(row)
        partly = "the seals of {} do not count, because it has not shared the topic on every day"
        reasons = dict.fromkeys(map(partly.format, self._unrequired))
        last_day = max(by_day, default=self._days[0])
        for day in self._days[: last_day - self._days[0] + 2]:
            sealed = {x["member"] for x in by_day[day] if x["messages"] is not None}
            for row in by_day[day]:
                if row["member"] not in sealed if row["signer"] else not sealed:
                    who = row["member"] or row["signer"] or "the relays"
                    why = row["reason"] or "no ingest has had the time to ask yet"
                    reasons[f"no seal of {who} for {date_of(day)}: {why}"] = None
            if not by_day[day]:
                reasons[self._why_no_row(day)] = None
        return [*reasons][:_REASONS_MAX]

    def _why_no_row(self, day: int) -> str:
        if self._deletions.covers(TopicDay(day, self._topic)):
            return "the topic was erased, and its seals with it"
        if self._first_day is None:
            has_any = summaries(self._folder, pc.scalar(True)).num_rows
            return "it has none of this topic; check its name" if has_any else _NEVER
        if day < self._first_day:
            return (
                f"its seals of the topic begin on {date_of(self._first_day)}; it did not collect"
                " earlier ones, or `retain` has deleted them"
            )
        return (
            "no ingest has read the topic in the 30 days after the day, or `retain` has deleted it."
            " A day that has not ended is sealed only for a topic that is named or has new messages"
        )

    def seals(self, period: SealPeriod) -> Iterator[str]:
        """Yield each signer's latest seal of the day, and the earlier ones that add to it."""
        subject = TopicDay(period.day, self._topic)
        self._lanes = {self._topic}
        kept = seals_of(subject, self._seals.of([subject])[subject])
        if damaged := next((x for x in kept if x.notes and not x.content), None):
            where = str(self._folder.table(SEALS))
            what = f"a seal of {damaged.signer} for {date_of(period.day)}: {damaged.reason}"
            raise ArchiveError(what, where=where, hint="restore the table", code="archive.failed")
        absent = _awaited(exported(kept)) - {each.member for each in kept if each.content}
        self.unsealed += ((member, period) for member in sorted(absent - self._required))
        for seal in exported(kept):
            self._lanes.update(run.lane for run in seal.runs())
            yield from seal.notes

    def messages(self, period: SealPeriod) -> Iterator[tuple[MsgHeader, Content]]:
        """Yield the messages of a period within the day."""
        topic, timestamp = self._topic, pc.field("timestamp")
        # A row lacks its topic if a relay has named a wrong one, or none.
        condition = is_in(MESSAGES, "parent_id", [topic]) | is_in(MESSAGES, ORDER[1], self._lanes)
        condition &= (timestamp >= period.since_ms) & (timestamp < period.until_ms)
        day, columns = self._messages.on_day(date_of(period.day)), (*ORDER, "header", "blob")
        added = [EXCERPT] * (EXCERPT in day.schema.names)  # a table of 0.7.0 lacks it
        rows = rows_of_day(self._folder, day, (*columns, *added, "parent_id"), condition)
        for _, (data, blob, *rest) in in_order((row[:4], row[4:-1]) for row in rows):
            header = MsgHeader.decode(data)
            # A signer that lists a lane of another topic must not get that into the export.
            if header.namespace_id in {topic, lane_of(topic, header.sender_pub_key)}:
                yield header, Excerpt.decode(header, rest[0]) if any(rest) else blob

    def erased(self, run: SealedRun) -> SeqRanges:
        """Return which of a run's sequences the archive has deleted on purpose."""
        return self._deletions.of(self._topic, run)

    def unsure(self, run: SealedRun) -> UnsureErasures:
        """Return which of them it may have deleted."""
        return self._deletions.unsure(self._topic, run)

    def orders_of_run(self, run: SealedRun, seqs: SeqRanges) -> list[Order]:
        """Return the orders that `archive erase` was given for some sequences of a run."""
        return self._orders.of_run(run, seqs)

    def orders_of_pack(self, pack_id: bytes) -> list[Order]:
        """Return those for records of a pack."""
        return list(self._orders.of_records(pack_id).values())


def _awaited(seals: Iterable[KeptSeal]) -> set[str]:
    """Return the members for which the archive's own relays have waited.

    A partner's relay may also have waited for a member that shares the topic only with it.
    """
    parts = (read_seal(each.notes[0])[1] for each in seals)
    return {member for each in parts if each.has_retries for member in members_among(each.sources)}
