"""The option ``uniqueIds``: the planner tells each task which of its records are repeats.

The rule is that of `luxrelay.bus.records.repeats`. Copies may be in any lanes, so no task can
decide alone, and the planner reads the batch first.

Spark gives a source no state but its offset. So the ids are only in memory, and those that the
planner lacks, as after a restart, it reads again from what lies before the batch's start.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from hashlib import blake2b
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.records.repeats import SEPARATOR
from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.rows.fields import SIGNED_KEY
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.ledger.facts import SKEW_MS
from luxrelay.spark.source.offsets import beside, spans_between
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.planning.bounds import firsts_at_relays
from luxrelay.spark.source.planning.division import partitions_of, with_policies
from luxrelay.spark.source.planning.known_ids import DIGEST_BYTES, Ids, KnownIds
from luxrelay.spark.source.planning.stream_view import StreamView
from luxrelay.spark.source.relays.survey import Survey
from luxrelay.spark.source.tasks.partitions import RelayPartition, read_partition

IDS_MAX: Final = 50_000_000
"""The most ids in memory, at 32 bytes each."""
_COLUMNS: Final = pa.schema(
    {
        "id": pa.string(),
        SIGNED_KEY.name: SIGNED_KEY.type,
        "parent": pa.binary(),
        "namespace": pa.binary(),
        "sender": pa.string(),
        "timestamp": pa.int64(),
        "content_id": pa.binary(),
    }
)


class RepeatFinder:
    """Finds the repeats of one read; it must be given every batch that has rows, in order."""

    def __init__(self, options: SourceOptions, view: StreamView) -> None:
        # A row that its topic's owner refuses must not take the place of an admitted one.
        self._options = replace(options, include_refused=False)
        self._view = view
        self._known = KnownIds(options.id_window_ms)
        self._last: tuple[object, list[pa.Array]] | None = None

    def mark(self, tasks: Sequence[RelayPartition], start: Position, survey: Survey) -> None:
        """Set `RelayPartition.repeats` in the tasks of a batch, if the options ask for it.

        Raises:
            ArchiveArgumentError: there are more than `IDS_MAX` ids.
            LuxRelayError: as a task would.

        """
        if self._options.unique_ids == "false":
            return
        batch = [(task.spans, task.offers, task.windows) for task in tasks]
        if self._last is None or self._last[0] != batch:  # Spark may plan a batch several times
            self._last = batch, self._repeats(tasks, start, survey)
        for task, repeats in zip(tasks, self._last[1], strict=True):
            task.repeats = repeats if len(repeats) else None

    def _repeats(
        self, tasks: Sequence[RelayPartition], start: Position, survey: Survey
    ) -> list[pa.Array]:
        parts: list[Ids] = []
        content_ids: list[list[pa.Array]] = [[] for _ in tasks]
        count = 0
        for task, own in zip(tasks, content_ids, strict=True):
            for rows in _with_ids(self._options, task):
                count += len(rows)
                self._require_room(count)
                parts.append(self._ids_of(rows))
                own.append(rows["content_id"])
        is_repeat = np.zeros(0, np.bool_)
        if parts:
            new = Ids.joined(parts)
            for first_ms, last_ms in self._known.unknown_periods(new):
                self._recall(start, survey, first_ms, last_ms)
            is_repeat = self._known.repeats(new)
        found = []
        for own in content_ids:
            column = pa.chunked_array(own, pa.binary())
            found.append(column.filter(is_repeat[: len(column)]).combine_chunks())
            is_repeat = is_repeat[len(column) :]
        return found

    def _recall(self, start: Position, survey: Survey, first_ms: int, last_ms: int) -> None:
        """Learn the ids of a period from the messages that a position has passed."""
        # What is gone by now has been read or accounted for, so it fails nothing.
        options = replace(self._options, fail_on_data_loss=False, partitions=1, task_bytes=0)
        view = self._view
        since_ms = max(0, first_ms - options.id_window_ms)
        lanes = {
            lane
            for lane, last in start.lasts.items()
            if start.dates.get(lane, MAX_I64) >= since_ms
            if lane in survey.reach and survey.reach[lane].earliest <= last
        }
        begins = self._before(survey, lanes, since_ms)
        after_ms = last_ms + SKEW_MS  # a sender's clock may go back
        longer = {lane for lane in begins if start.dates.get(lane, MAX_I64) >= after_ms}
        cut = self._before(survey, longer, after_ms)
        ends = {lane: min(start.lasts[lane], cut.get(lane, MAX_I64)) for lane in begins}
        spans = beside(spans_between(begins, ends), start.owed)
        tasks = partitions_of(options, survey, view.forks, spans, lanes, windows={})
        parts: list[Ids] = []
        count = 0
        for task in with_policies(tasks, view.owners, since_ms):
            for rows in _with_ids(options, task):
                count += len(rows)
                self._require_room(count)
                parts.append(self._ids_of(rows))
        if parts:
            self._known.add_earlier(Ids.joined(parts), first_ms, last_ms)
        # If the position has nothing later, all later records are yet to come here.
        self._known.cover(first_ms, last_ms if _has_later(start, last_ms) else MAX_I64)

    def _before(self, survey: Survey, lanes: set[str], time_ms: int) -> dict[str, int]:
        """Return the sequence before the first message from a time on, where there is one."""
        firsts = firsts_at_relays(self._options, survey.heads, lanes, time_ms)[0] if lanes else {}
        return {lane: min(each.seq for each in found) - 1 for lane, found in firsts.items()}

    def _ids_of(self, rows: pa.RecordBatch) -> Ids:
        scope = [pc.coalesce(rows["parent"], rows["namespace"])]
        if self._options.unique_ids == "sender":
            scope.append(pc.coalesce(rows["sender"].cast(pa.binary()), rows["namespace"]))
        name = [rows[each].fill_null("").cast(pa.binary()) for each in (SIGNED_KEY.name, "id")]
        texts = pc.binary_join_element_wise(*scope, *name, SEPARATOR.encode()).to_pylist()
        digests = b"".join([blake2b(each, digest_size=DIGEST_BYTES).digest() for each in texts])
        words = np.frombuffer(b"".join(rows["content_id"].to_pylist()), np.uint64)
        return Ids(
            np.frombuffer(digests, f"S{DIGEST_BYTES}"),
            rows["timestamp"].to_numpy(),
            words[:: HASH_BYTES // words.itemsize].copy(),
        )

    def _require_room(self, count: int) -> None:
        if len(self._known) + count > IDS_MAX:
            raise ArchiveArgumentError(
                f"uniqueIds would have to keep more than {IDS_MAX:,} ids in memory",
                where="source luxrelay",
                hint="lower idWindowMs; in a batch read, give a shorter period or use a stream",
            )


def _has_later(start: Position, time_ms: int) -> bool:
    return any(last and start.dates.get(x, MAX_I64) > time_ms for x, last in start.lasts.items())


def _with_ids(options: SourceOptions, task: RelayPartition) -> Iterator[pa.RecordBatch]:
    for rows in read_partition(options, task, _COLUMNS):
        if rows["id"].null_count < len(rows):
            yield rows.filter(rows["id"].is_valid())
