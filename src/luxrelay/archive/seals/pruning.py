"""Deletes the seals of the days of which `erase` or `retain` leaves a topic no message."""

from collections.abc import Collection, Mapping

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.rows.schema import MESSAGES, SEALS
from luxrelay.archive.seals.deleted import ErasedTopics
from luxrelay.archive.seals.schedule import TopicDay, unneeded
from luxrelay.archive.seals.table import date_of, number_of, subjects_of, summaries
from luxrelay.archive.tables.commits import Run, change_rows, grouped, read_table
from luxrelay.archive.tables.delta import is_in, table_batches, table_rows
from luxrelay.spark.rows.schema import MS_PER_DAY


def erase_seals(run: Run) -> bool:
    """Delete those of erased topics, after their messages; return whether there were any."""
    erased = ErasedTopics(run.folder)
    rows = summaries(run.folder, is_in(SEALS, "topic", erased.until_ms))
    if not (going := {each for each in subjects_of(rows) if erased.covers(each)}):
        return False
    # Erasing a topic's own id leaves its lanes, whose messages still need their seals.
    condition = is_in(MESSAGES, "parent_id", {each.topic for each in going})
    for batch in table_batches(run.folder, MESSAGES, ["date", "parent_id"], condition):
        left = pa.table(batch).group_by(["date", "parent_id"]).aggregate([]).to_pylist()
        going -= {TopicDay(number_of(x["date"]), x["parent_id"]) for x in left}
    _delete(run, going)
    return bool(going)


def retain_seals(run: Run, past: str, keep_days: Mapping[int, int | None], unknown: int) -> None:
    """Delete those that `unneeded` names, before the messages for which ``past`` holds.

    ``keep_days`` is by retention class, and ``unknown`` is the class of messages without one.
    """
    today = run.now_ms // MS_PER_DAY
    shortest = min(filter(None, keep_days.values()), default=today)
    old = summaries(run.folder, pc.field("date") <= date_of(max(0, today - shortest)))
    if not (sealed := subjects_of(old)):
        return
    messages = read_table(run.spark, run.folder, MESSAGES).where("parent_id IS NOT NULL")
    rows = grouped(messages, ("date", "parent_id", "retention"), [f"bool_and({past})"])
    days = [
        (TopicDay(number_of(x), topic), keep_days.get(kind or unknown), goes)
        for x, topic, kind, goes in rows
    ]
    _delete(run, unneeded(today, sealed, days, keep_days[unknown]))


def _delete(run: Run, subjects: Collection[TopicDay]) -> None:
    if subjects:
        # Only the keys are read, since the notes of many days may not fit into memory.
        days = is_in(SEALS, "date", {date_of(each.day) for each in subjects})
        rows = table_rows(run.folder, SEALS, [*SEALS.key, "pending"], days).to_pylist()
        going = (x for x in rows if TopicDay(number_of(x["date"]), x["topic"]) in subjects)
        change_rows(run, SEALS, going, ())
