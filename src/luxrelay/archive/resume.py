"""Derives a run's start from the tables when its checkpoint is lost or cannot be trusted."""

import logging
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.rows.finished_rows import runs_of
from luxrelay.archive.rows.schema import MESSAGES, PASSED
from luxrelay.archive.tables.account import dates_of, restarts_of
from luxrelay.archive.tables.checkpoint import (
    checkpoint_fault,
    drop_empty_end,
    last_committed,
    recorded_generation,
)
from luxrelay.archive.tables.delta import all_rows, retired, table_batches
from luxrelay.archive.tables.folder import ArchiveFolder, with_new_checkpoint
from luxrelay.bus.seq_ranges import union
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.offsets import Offsets, Reach
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.survey import Surveyor

Ranges = Sequence[tuple[int, int]]
"""Sequences as [first, last]: ascending, disjoint, not touching."""


def resume(folder: ArchiveFolder, options: SourceOptions) -> tuple[ArchiveFolder, Offsets | None]:
    """Return the archive with a checkpoint that fits its tables, and where that one begins.

    The offsets are None when the checkpoint or the option ``startingOffsets`` decides.

    Raises:
        ArchiveError: ``archive.failed`` or ``archive.busy``.
        SyncUnreachableError: the checkpoint has to be replaced, and no relay answers.

    """
    drop_empty_end(folder.checkpoint)
    fault = checkpoint_fault(folder, empty_start=options.starting == "latest")
    if fault is None:
        lost = folder.marker.checkpoints > 1 and last_committed(folder.checkpoint) < 0
        # Removing the checkpoint is also how users have everything read again.
        if not lost or options.starting == "earliest":
            return folder, None
    offsets = _start(folder, options).offset()
    if fault is not None:
        logging.getLogger("luxrelay.archive").warning(
            "the checkpoint %s is replaced because %s; reading continues from the tables' contents",
            folder.checkpoint,
            fault,
        )
        marker = with_new_checkpoint(folder, after=recorded_generation(folder))
        folder = replace(folder, marker=marker)
    return folder, offsets


def _start(folder: ArchiveFolder, options: SourceOptions) -> Position:
    """Return the position of what the tables have."""
    surveyor = Surveyor(options)
    survey, horizon, horizon_ms = surveyor.survey(), surveyor.horizon, 0
    archived = _archived(folder)
    if horizon is not None and survey.tell_horizons and not survey.down:
        # As a stream drops lanes; one that comes back is merged, like all from here on.
        archived = {name: ranges for name, ranges in archived.items() if name in survey.reach}
        horizon_ms = horizon.now_ms
    lasts = resume_offsets(archived, survey.reach, options.starting)
    dates = dates_of(folder, set(map(bytes.fromhex, lasts)))
    return Position(
        lasts, dates={x.hex(): date for x, date in dates.items()}, horizon_ms=horizon_ms
    )


def resume_offsets(
    archived: Mapping[str, Ranges], reach: Mapping[str, Reach], starting: str | Mapping[str, int]
) -> Offsets:
    """Return the offsets before the first message of each namespace that the tables lack.

    Args:
        archived: What needs no reading, by namespace.
        reach: What the relays hold.
        starting: Where the archive's first run began; what it skipped stays skipped where known.

    """
    # A new lane whose start may still come is left to the first batch, which records that start.
    offsets = {
        name: reached.earliest - 1
        for name, reached in reach.items()
        if name in archived or reached.before_first == reached.earliest - 1
    }
    for name, ranges in archived.items():
        last = ranges[-1][1]
        if last == MAX_I64:  # erased: whatever a relay has is passed over
            continue
        # Not beyond the tables' last: what has expired since then is reported as lost.
        seq = min(offsets.get(name, last), last)
        if starting == "latest":
            seq = max(seq, ranges[0][0] - 1)
        offsets[name] = next((end for first, end in ranges if first - 1 <= seq < end), seq)
    if not isinstance(starting, str):
        offsets |= {name: max(seq, offsets.get(name, 0)) for name, seq in starting.items()}
    return dict(sorted(offsets.items()))


def _archived(folder: ArchiveFolder) -> dict[str, Ranges]:
    """Return the sequences that are archived, passed over or deleted on purpose."""
    found: defaultdict[bytes, list[tuple[int, int]]] = defaultdict(list)
    for name, up_to in retired(folder).items():
        found[name].append((1, up_to))
    for row in all_rows(folder, PASSED):
        found[row["namespace_id"]].append((row["first"], row["last"]))
    restarts = restarts_of(folder)
    restarted = pa.array([*restarts], pa.binary())
    latest = pa.array([times[-1] for times in restarts.values()], pa.int64())
    for batch in table_batches(folder, MESSAGES, ["namespace_id", "seq", "timestamp"], None):
        names, seqs, timestamps = batch.columns
        since = latest.take(pc.index_in(names.cast(pa.binary()), restarted)).fill_null(-1)
        for name, first, last in runs_of(names, seqs, pc.greater(timestamps, since)):
            found[name].append((first, last))
    return {name.hex(): tuple(union(ranges)) for name, ranges in found.items()}
