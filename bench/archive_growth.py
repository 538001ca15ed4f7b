"""CPU time of a run that brings one message, over archives of 1,500 to 10,000,000 older rows.

Prints one JSON line a result: part, name, value, unit, against, ratio, aim. The ratio is the
cheapest size of a case over this one, and in the last line the cheapest of all over the dearest;
the aim 0.8 means that they lie within 1.25 of each other.

Each archive is made by `ingest_segments` without the check of signatures, which changes no table
and saves half an hour. Its first 1,000,000 rows are one lane on one day, the others lie in 100
lanes on each day before, a million a day. The one message comes from a relay through `ingest`.
All cases take turns in one JVM; of LUXRELAY_BENCH_ROUNDS rounds (3), after one that warms, the
least counts. The time is that of all processes: driver, JVM and its Python workers.
LUXRELAY_BENCH_OLDER names the sizes, with commas.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import psutil
import pyarrow as pa
from archive_spark import BLOB_BYTES, KEYS, ROUNDS, STAMP, Unsigned
from pyspark import cloudpickle

from luxrelay.archive import ArchiveSession, ingest
from luxrelay.archive.pipeline import derive, ingest_segments
from luxrelay.archive.rows.schema import MS_PER_DAY, RAW
from luxrelay.archive.session import SessionConfig
from luxrelay.archive.source.segment_files import write_segments
from luxrelay.archive.tables.batches import BatchTables
from luxrelay.archive.tables.folder import open_folder
from luxrelay.bus import MsgHeader, NamespaceId, sha3_commitment
from luxrelay.bus.constants import OFFSET_SEQ
from luxrelay.store import IncomingMessage, RelayStore
from luxrelay.sync import RelaySyncServer, SyncServerConfig

SIZES = [int(n) for n in os.environ.get("LUXRELAY_BENCH_OLDER", "1500,1000000,10000000").split(",")]
DAY_ROWS, LANE_ROWS, FILE_ROWS = 1_000_000, 10_000, 100_000
BLOB = bytes(BLOB_BYTES // 8)
LONG = NamespaceId(b"\xff" * 20)
EVENING = STAMP + MS_PER_DAY - 600_000
"""When new messages are received: on the day of the long lane, after all of it."""
CASES = ("a new lane", "the long lane, next day", "a new lane, the full day", "the long lane's day")


def header_of(name: NamespaceId, seq: int, at: int) -> MsgHeader:
    """Return a signed header."""
    header = MsgHeader(
        namespace_id=name,
        seq=1,
        timestamp=at,
        blob_commitment=sha3_commitment(BLOB),
        blob_len=len(BLOB),
        policy_hash=bytes(32),
    )
    return KEYS[name[-1] % len(KEYS)].sign_header(replace(header, seq=seq))


def older_rows(first: int, count: int) -> pa.RecordBatch:
    """Return rows of one day; those of a lane share one signature."""
    day = STAMP - first // DAY_ROWS * MS_PER_DAY
    rows, signed = [], dict[NamespaceId, bytes]()
    for number in range(first, first + count):
        name, seq = LONG, number + 1
        if number >= DAY_ROWS:
            name, seq = (
                NamespaceId((number // LANE_ROWS).to_bytes(20, "little")),
                number % LANE_ROWS + 1,
            )
        if name not in signed:
            signed[name] = header_of(name, 1, day).encode()
        header = signed[name][:OFFSET_SEQ] + seq.to_bytes(8) + signed[name][OFFSET_SEQ + 8 :]
        at = day + number % DAY_ROWS * 80
        rows.append(("127.0.0.1:9641", name, seq, header, BLOB, at, at, 0, name, None))
    return pa.RecordBatch.from_arrays(
        [list(x) for x in zip(*rows, strict=True)], schema=RAW.arrow()
    )


def fill(session: ArchiveSession, out: Path, size: int) -> None:
    """Make an archive of so many rows, a day at a time."""
    segments, checked = out.with_suffix(".segments"), BatchTables.check
    setattr(BatchTables, "check", Unsigned.check)  # noqa: B010  # a property
    for day in range(0, size, DAY_ROWS):
        end = min(size, day + DAY_ROWS)
        files = (older_rows(at, min(FILE_ROWS, end - at)) for at in range(day, end, FILE_ROWS))
        paths = write_segments(segments, files, prefix=f"{day:012}")
        assert ingest_segments(session, segments=segments, out=out, derived=False).rejected == 0
        for path in paths:
            path.unlink()
    setattr(BatchTables, "check", checked)  # noqa: B010  # as above
    derive(session, out=out)
    # The relay has none of these rows, so its own are appended, as in an archive without segments.
    shutil.rmtree(str(open_folder(out).segments_checkpoint))


def cpu_s() -> float:
    """Return the CPU time of this process and all below it, seconds."""
    total = 0.0
    for process in (own := psutil.Process(), *own.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total


def runs(session: ArchiveSession, stack: ExitStack, out: Path, size: int) -> Iterator[float]:
    """Yield the CPU time of run after run, through the cases again and again."""
    store = stack.enter_context(RelayStore.open(out.with_suffix(".store"), now_ms=EVENING))
    server = RelaySyncServer(store, SyncServerConfig(port=0), clock_ms=lambda: EVENING)
    stack.callback(server.stop, 0)
    relay, last = f"127.0.0.1:{server.start()}", min(size, DAY_ROWS)
    store.skip_to(LONG, LONG, last)
    for number in range(1, 2**31):
        case = (number - 1) % len(CASES)
        name, seq = (LONG, last := last + 1) if case % 2 else (NamespaceId(number.to_bytes(20)), 1)
        header = header_of(name, seq, EVENING + (MS_PER_DAY if case < 2 else 0))
        new = IncomingMessage(header=header, blob=BLOB, parent=name, received_at=EVENING)
        store.put_many([new], EVENING)
        began = cpu_s()
        done = ingest(session, relays=[relay], out=out, fail_on_data_loss=False)
        took = cpu_s() - began
        assert done.derived is not None
        assert (done.messages, done.derived.missing, done.derived.remade) == (1, 0, 0)
        yield took


def say(name: str, took: float, against: str, other: float) -> None:
    """Print one result."""
    row = {"part": "archive", "name": name, "value": took, "unit": "s CPU", "against": against}
    print(json.dumps({**row, "ratio": other / took, "aim": 0.8}), flush=True)


def main() -> None:
    """Make the archives and measure."""
    # Executors have no bench folder on their path.
    cloudpickle.register_pickle_by_value(sys.modules[Unsigned.__module__])  # type: ignore[no-untyped-call]
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="luxrelay-bench-")))
        with ArchiveSession(SessionConfig(quick=False, driver_memory_mb=4_096)) as session:
            for size in SIZES:
                fill(session, work / str(size), size)
        session = stack.enter_context(ArchiveSession())
        each = {size: runs(session, stack, work / str(size), size) for size in SIZES}
        least: dict[tuple[int, str], float] = {}
        for number in range(1 + ROUNDS):
            for case in CASES:
                for size in SIZES:
                    took = next(each[size])
                    if number:
                        least[size, case] = min(took, least.get((size, case), took))
    for (size, case), took in sorted(least.items()):
        cheapest = min(least[each, case] for each in SIZES)
        say(f"one message over {size:,} rows: {case}", took, "the cheapest size", cheapest)
    say("one message, the dearest case", max(least.values()), "the cheapest", min(least.values()))


if __name__ == "__main__":
    main()
