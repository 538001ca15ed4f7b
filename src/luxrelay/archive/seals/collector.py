"""`SealCollector`: fills the table ``seals`` during an ingest.

Each day of each topic first gets a row without a signer, so that the table itself is the list of
what is left to do. A run asks about as many as its time allows.

The seals of past days are asked for after the batches. Those of the running day are asked for
before them, and kept once the archive has read what they list: a run that began in a closed time
may end after it, and an export needs all of that run.
"""

import logging
import random
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import reduce
from operator import or_
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.rows.days import RECORDED_DAYS
from luxrelay.archive.rows.schema import MESSAGES, SEALS, TOPICS
from luxrelay.archive.seals import table
from luxrelay.archive.seals.asking import ask_round
from luxrelay.archive.seals.deleted import DeletedSequences, ErasedTopics
from luxrelay.archive.seals.kept import KeptSeal, after_late_messages, with_answers
from luxrelay.archive.seals.schedule import Backoff, TopicDay, is_outdated, unrecorded
from luxrelay.archive.seals.table import SealTable, date_of, subjects_of, summaries
from luxrelay.archive.steps import step
from luxrelay.archive.tables.account import extents_of
from luxrelay.archive.tables.commits import Run
from luxrelay.archive.tables.delta import is_in, rows_of, table_batches
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.bus import topic_namespace
from luxrelay.errors import SyncUnreachableError
from luxrelay.spark.rows.schema import MS_PER_DAY, Row
from luxrelay.spark.source.relays.survey import Survey, Surveyor

SUBJECTS_MAX: Final = 10_000
"""Days of topics that one round asks about."""
_UNREAD: Final = "it listed messages that the archive had not read yet"
_Answers = dict[TopicDay, list[KeptSeal]]


class SealCollector:
    """A single run asks for all that is pending; a service waits longer after each question."""

    def __init__(self, surveyor: Surveyor, rng: random.Random | None = None) -> None:
        self._surveyor, self._options = surveyor, surveyor.options
        self._rng = rng or random.Random()  # noqa: S311  only an order of work
        self._running, self._past = Backoff(), Backoff()
        self._unread: _Answers = {}
        """Answers about the running day that wait for a batch."""
        self._archived: dict[TopicDay, int] = {}
        """When messages of past days were last archived, as far as no seal is known to be later."""
        self._looked_ms = 0

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self._surveyor,)

    def begin(self, run: Run, now_ms: int) -> None:
        """Ask about the running day, before batches are read."""
        if view := self._view(run.folder, now_ms, survey_first=True):
            self._ask_running(view, is_eager=True)

    def save(self, run: Run, now_ms: int, *, is_last: bool) -> None:
        """Ask for what is due, and commit what is new, after batches were read."""
        if (view := self._view(run.folder, now_ms, survey_first=is_last)) is None:
            return
        answers = self._take_read(run.folder)
        self._ask_running(view, is_eager=is_last)
        for subject, own in self._take_read(run.folder).items():
            answers[subject] = [*answers.get(subject, ()), *own]
        self._look_for_messages(view)
        new = [*view.wanted(unrecorded(view.today, view.topics, view.recorded, self._archived))]
        late = view.late(self._archived)
        pending = view.rows.filter(pc.field("pending") & (pc.field("day") < view.today))
        wanted = {*view.wanted(subjects_of(pending)), *new, *late}
        # An ingest that was told to stop leaves the past days, which can wait, to the next one.
        asked = self._ask(view, self._past, () if is_last else wanted, late, self._archived)
        first = view.wanted(TopicDay(view.today, x) for x in view.topics - view.recorded.keys())
        for subject in (*new, *first, *asked):
            answers[subject] = [*answers.get(subject, ()), *asked.pop(subject, ())]
        before = SealTable(run.folder).of(view.wanted(answers)) if answers else {}
        after = {
            x: _updated(x, rows, answers[x], now_ms if x in late else 0) or [view.unasked(x)]
            for x, rows in before.items()
        }
        table.save(run, before, after)
        # The others have their rows now, and those of late messages are found late again.
        self._archived = {x: y for x, y in self._archived.items() if x in wanted}

    def _view(self, folder: ArchiveFolder, now_ms: int, *, survey_first: bool) -> _View | None:
        if survey_first:
            with suppress(SyncUnreachableError):  # the query reports it
                self._surveyor.survey()
        # A namespace that is read without its lanes is not all that a seal lists.
        if (survey := self._surveyor.last) is None or self._options.namespaces:
            return None
        return _View(folder, self._surveyor, survey, now_ms)

    def _ask_running(self, view: _View, *, is_eager: bool) -> None:
        wanted = [*view.wanted(TopicDay(view.today, x) for x in view.outdated(is_eager=is_eager))]
        backoff = Backoff() if is_eager else self._running
        recent = {each for each in wanted if each.topic in view.newest}
        asked = self._ask(view, backoff, wanted, (), urgent=recent)
        if is_eager:
            self._running.asked(asked, view.now_ms)
        self._unread = {x: y for x, y in self._unread.items() if x.day == view.today} | asked

    def _ask(
        self,
        view: _View,
        backoff: Backoff,
        wanted: Iterable[TopicDay],
        late: Collection[TopicDay],
        urgent: Collection[TopicDay],
    ) -> _Answers:
        """Ask about those that are due: first the ones with messages, then the untried ones."""
        # Shuffled, so that single runs do not spend all their time on the same ones.
        self._rng.shuffle(shuffled := sorted(wanted))
        if not (due := backoff.due(shuffled, view.now_ms)):
            return {}
        tried = view.tried(due).difference(late)
        due.sort(key=lambda x: (x in tried, x not in urgent))
        relays = {each: view.relays_of(each.topic) for each in due[:SUBJECTS_MAX]}
        with step("asking for seals"):
            settled, names = (
                view.settled(relays.keys() - late),
                view.names({x.topic for x in relays}),
            )
            found = ask_round(self._options, relays, settled, names, view.now_ms)
        backoff.asked(relays.keys() - found.postponed, view.now_ms)
        if left := len(found.postponed.union(due[SUBJECTS_MAX:]) - tried):
            what = "seals for %s days of topics are left for the next run"
            logging.getLogger("luxrelay.archive").warning(what, f"{left:,}")
        return dict(found.answers)

    def _take_read(self, folder: ArchiveFolder) -> _Answers:
        """Return the waiting answers, with a record in place of each seal that must wait longer."""
        if not self._unread:
            return {}
        runs = {
            (subject, seal.signer): [
                x for x in seal.runs() if x.newest_ms >= seal.content.closed_ms
            ]
            for subject, seals in self._unread.items()
            for seal in seals
            if seal.content
        }
        planned = extents_of(folder, {x.lane for each in runs.values() for x in each})
        deletions = DeletedSequences(folder)

        def is_read(subject: TopicDay, seal: KeptSeal) -> bool:
            return all(
                (x.lane in planned and x.last <= planned[x.lane].last)
                or deletions.of(subject.topic, x) == [(x.first, x.last)]
                for x in runs.get((subject, seal.signer), ())
            )

        waiting, self._unread, found = self._unread, {}, defaultdict(list)
        for subject, seals in waiting.items():
            for seal in seals:
                if is_read(subject, seal):
                    found[subject].append(seal)
                else:
                    self._unread.setdefault(subject, []).append(seal)
                    found[subject].append(replace(seal, notes=(), content=None, reason=_UNREAD))
        return dict(found)

    def _look_for_messages(self, view: _View) -> None:
        """Note which past days have got messages; the bounds of files rule out most of them."""
        closed = (
            view.rows.filter(~pc.field("pending")).group_by("day").aggregate([("asked_at", "min")])
        )
        since = dict(
            zip(closed["day"].to_pylist(), closed["asked_at_min"].to_pylist(), strict=True)
        )
        conditions = (
            (pc.field("date") == date_of(day))
            & (pc.field("ingested_at") >= max(since.get(day, 0), self._looked_ms))
            for day in range(view.today - RECORDED_DAYS, view.today)
        )
        columns = "date", "parent_id", "ingested_at"
        for batch in table_batches(view.folder, MESSAGES, columns, reduce(or_, conditions)):
            rows = pa.table(batch).group_by(columns[:2]).aggregate([("ingested_at", "max")])
            for row in rows.to_pylist():
                subject = TopicDay(table.number_of(row["date"]), row["parent_id"])
                if subject.topic in view.topics:
                    at_ms = max(row["ingested_at_max"], self._archived.get(subject, 0))
                    self._archived[subject] = at_ms
        self._looked_ms = view.now_ms


def _updated(
    subject: TopicDay, rows: list[Row], answers: list[KeptSeal], late_ms: int
) -> list[KeptSeal]:
    """Return a subject's seals after some answers; ``late_ms`` if it was asked for new messages."""
    kept = table.seals_of(subject, rows)
    if answers and all(each.signer for each in answers):
        kept = [each for each in kept if each.signer]
    kept = with_answers(kept, answers)
    answered = {each.signer for each in answers if each.content}
    return after_late_messages(kept, answered, late_ms) if late_ms else kept


class _View:
    """The topics that are read, and the rows of the days for which relays still sign."""

    def __init__(
        self, folder: ArchiveFolder, surveyor: Surveyor, survey: Survey, now_ms: int
    ) -> None:
        self.folder, self.now_ms, self.today = folder, now_ms, now_ms // MS_PER_DAY
        self._options, self._survey, self._erased = surveyor.options, survey, ErasedTopics(folder)
        self.rows = summaries(folder, pc.field("date") >= date_of(self.today - RECORDED_DAYS))
        days = self.rows.group_by("topic").aggregate([("day", "min"), ("day", "max")])
        self.recorded = {x["topic"]: (x["day_min"], x["day_max"]) for x in days.to_pylist()}
        self._relays = defaultdict[bytes, set[str]](set)
        self.newest: dict[bytes, int] = {}
        """The newest timestamp of each topic with a message of today or yesterday."""
        for relay, heads in survey.heads.items():
            for head in heads:
                self._relays[topic := bytes(head.parent_id)].add(relay)
                if head.newest_ms >= max((self.today - 1) * MS_PER_DAY, self.newest.get(topic, 0)):
                    self.newest[topic] = min(head.newest_ms, now_ms)
        self.topics = {*self._options.parents, *self._relays, *self._still_read()}
        asked = self.rows.group_by(["topic", "relay"]).aggregate([("messages", "count")])
        for row in asked.sort_by([("messages_count", "descending")]).to_pylist():
            relays = self._relays[row["topic"]]
            # A relay that has never given a seal counts only if no other is known.
            if row["relay"] in self._options.relays and (row["messages_count"] or not relays):
                relays.add(row["relay"])

    def _still_read(self) -> Iterable[bytes]:
        """Return the topics with rows that the options select; relays forget idle ones.

        So does the archive after 30 idle days, or a topic for each shipment would add to the work
        of every later day.
        """
        busy = set(self.rows.filter(pc.field("messages") > 0)["topic"].to_pylist())
        start = self.today - RECORDED_DAYS
        topics = [x for x, (first, _) in self.recorded.items() if first > start or x in busy]
        if patterns := self._options.patterns:
            names = self.names(topics).items()
            return (topic for topic, name in names if any(x.matches(name) for x in patterns))
        return () if self._options.parents else topics

    def names(self, topics: Collection[bytes]) -> dict[bytes, str]:
        """Return the names of some topics, as far as they are known."""
        found = {x["namespace_id"]: x["topic"] for x in rows_of(self.folder, TOPICS, topics)}
        given = ((topic_namespace(name), name) for name in self._options.topics)
        return found | {topic: name for topic, name in given if topic in topics}

    def wanted(self, subjects: Iterable[TopicDay]) -> Iterable[TopicDay]:
        return (x for x in subjects if x.topic in self.topics and not self._erased.covers(x))

    def relays_of(self, topic: bytes) -> Collection[str]:
        """Return whom to ask; a partner's relay must not learn the ids of topics that it lacks."""
        if relays := self._relays.get(topic):
            return sorted(relays)
        return self._options.relays if topic in self._options.parents else ()

    def unasked(self, subject: TopicDay) -> KeptSeal:
        """Return the record that keeps a subject pending, even if relays forget its topic."""
        relay = min(self._relays.get(subject.topic, ()), default="")
        return KeptSeal(signer="", relay=relay, asked_ms=self.now_ms)

    def outdated(self, *, is_eager: bool) -> Iterable[bytes]:
        """Yield the topics whose running day is to be sealed: recent ones, and new ones once."""
        yield from self.topics - self.recorded.keys()
        lately = (pc.field("day") >= self.today - 1) & (pc.field("messages") > 0)
        recent = dict.fromkeys(self.rows.filter(lately)["topic"].to_pylist(), 0)
        recent |= dict.fromkeys(self._options.parents, 0) | self.newest
        rows = self.rows.filter(pc.field("pending") & (pc.field("day") == self.today))
        sealed = defaultdict[bytes, list[Row]](list)
        for row in rows.select(["topic", "closed_ms", "asked_at"]).to_pylist():
            sealed[row["topic"]].append(row)
        for topic in recent.keys() & self.recorded.keys():
            if any(
                is_outdated(
                    recent[topic],
                    x["closed_ms"] or 0,
                    self.now_ms - x["asked_at"],
                    is_eager=is_eager,
                )
                for x in sealed.get(topic, [{"closed_ms": 0, "asked_at": 0}])
            ):
                yield topic

    def _of(self, subjects: Collection[TopicDay]) -> pa.Table:
        days = pc.field("day").isin(pa.array({each.day for each in subjects}, pa.int32()))
        return self.rows.filter(days & is_in(SEALS, "topic", {each.topic for each in subjects}))

    def late(self, archived: Mapping[TopicDay, int]) -> set[TopicDay]:
        """Return those with a signer that was last asked before some messages were archived."""
        rows = self._of(archived).filter(pc.field("messages").is_valid())
        latest = rows.group_by(["day", "topic", "signer"]).aggregate([("asked_at", "max")])
        times = ((TopicDay(x["day"], x["topic"]), x["asked_at_max"]) for x in latest.to_pylist())
        return {*self.wanted(x for x, at_ms in times if archived.get(x, 0) > at_ms)}

    def tried(self, subjects: Collection[TopicDay]) -> set[TopicDay]:
        """Return those of which every signer has been asked since the day ended."""
        rows = self._of(subjects)
        ends = pc.multiply(pc.add(rows["day"].cast(pa.int64()), 1), MS_PER_DAY)
        is_early = pc.and_(pc.less(rows["asked_at"], ends), rows["messages"].is_valid())
        is_new = pc.and_(rows["messages"].is_null(), rows["reason"].is_null())
        untried = rows.filter(pc.and_(rows["pending"], pc.or_(is_early, is_new)))
        return subjects_of(rows) - subjects_of(untried)

    def settled(self, subjects: Collection[TopicDay]) -> dict[TopicDay, set[str]]:
        """Return the signers whose seals are final."""
        rows = (
            self._of(subjects).group_by(["day", "topic", "signer"]).aggregate([("pending", "any")])
        )
        found: dict[TopicDay, set[str]] = {each: set() for each in subjects}
        for row in rows.filter(~pc.field("pending_any")).to_pylist():
            found.get(TopicDay(row["day"], row["topic"]), set()).add(row["signer"])
        return found
