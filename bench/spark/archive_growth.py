"""CPU time of a run that brings one message, over archives of 1,500 to 10,000,000 older rows.

Prints one JSON line a result: part, name, value, unit, against, ratio, aim. The ratio is the
cheapest size of a case over this one, and in the last line of each way the cheapest of all over the
dearest; the aim 0.8 means that they lie within 1.25 of each other.

Each archive is made by `ingest_segments` without the check of signatures, which changes no table
and saves half an hour. Its first 1,000,000 rows are one lane on one day, the others lie in 100
lanes on each day before, a million a day. The one message comes from a relay through `ingest`.
All cases take turns, first as the command `luxrelay archive ingest`, which starts a JVM each time,
then as calls in one warm JVM. Of LUXRELAY_BENCH_ROUNDS rounds (3) the least counts. The
time is that of the whole machine, which has to be quiet: driver, JVM, its Python workers, relay.
LUXRELAY_BENCH_OLDER names the sizes, with commas. The word ``warm`` leaves the command out.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import psutil
import pyarrow as pa
from pyspark import cloudpickle

from bench.spark.archive_spark import BLOB_BYTES, KEYS, ROUNDS, STAMP, Unsigned
from luxrelay.archive import ArchiveSession, ingest
from luxrelay.archive.pipeline import derive, ingest_segments
from luxrelay.archive.session import SessionConfig
from luxrelay.archive.tables.batches import BatchTables
from luxrelay.archive.tables.folder import open_folder
from luxrelay.bus import MsgHeader, NamespaceId, sha3_commitment
from luxrelay.bus.constants import OFFSET_SEQ
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.node.store import IncomingMessage, RelayStore
from luxrelay.spark.rows.schema import MS_PER_DAY, RAW
from luxrelay.spark.source.segment_files import write_segments
from luxrelay.sync.rpc.config import SyncServerConfig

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
    """Return the CPU time of the machine, seconds.

    A sum over processes would lose Spark's Python workers, for which nobody waits when they end.
    """
    times = psutil.cpu_times()
    return float(times.user + times.nice + times.system)


def by_command(out: Path, relay: str) -> None:
    """Archive the one new message as a user's scheduler would."""
    words = ["archive", "ingest", "--relay", relay, "--out", str(out), "--allow-loss", "--json"]
    program = Path(sys.executable).with_name("luxrelay")
    done = json.loads(subprocess.check_output([program, *words]))
    assert (done["messages"], done["missing"]) == (1, 0)


def in_session(session: ArchiveSession, out: Path, relay: str) -> None:
    """Archive the one new message in a JVM that runs."""
    done = ingest(session, relays=[relay], out=out, fail_on_data_loss=False)
    assert done.derived is not None
    assert (done.messages, done.derived.missing, done.derived.remade) == (1, 0, 0)


def arrivals(stack: ExitStack, out: Path, size: int) -> Iterator[str]:
    """Yield the address of a relay that has one more message, through the cases again and again."""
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
        yield relay


def say(name: str, took: float, against: str, other: float) -> None:
    """Print one result."""
    row = {"part": "archive", "name": name, "value": took, "unit": "s CPU", "against": against}
    print(json.dumps({**row, "ratio": other / took, "aim": 0.8}), flush=True)


def measure(
    way: str, run: Callable[[Path, str], None], relays: Mapping[Path, Iterator[str]], warming: int
) -> None:
    """Print the cost of each case at each size, after so many rounds that do not count."""
    least: dict[tuple[int, str], float] = {}
    for number in range(warming + ROUNDS):
        for case in CASES:
            for out, each in relays.items():
                relay, began = next(each), cpu_s()
                run(out, relay)
                took, key = cpu_s() - began, (int(out.name), case)
                if number >= warming:
                    least[key] = min(took, least.get(key, took))
    for (size, case), took in sorted(least.items()):
        cheapest = min(least[each, case] for each in SIZES)
        say(f"one message {way} over {size:,} rows: {case}", took, "the cheapest size", cheapest)
    dearest, cheapest = max(least.values()), min(least.values())
    say(f"one message {way}, the dearest case", dearest, "the cheapest", cheapest)


def main() -> None:
    """Make the archives and measure."""
    # Executors have no bench folder on their path.
    cloudpickle.register_pickle_by_value(sys.modules[Unsigned.__module__])  # type: ignore[no-untyped-call]
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="luxrelay-bench-")))
        with ArchiveSession(SessionConfig(quick=False, driver_memory_mb=4_096)) as session:
            for size in SIZES:
                fill(session, work / str(size), size)
        relays = {work / str(size): arrivals(stack, work / str(size), size) for size in SIZES}
        if sys.argv[1:] != ["warm"]:
            measure("by the command", by_command, relays, 0)
        measure(
            "in a warm JVM", partial(in_session, stack.enter_context(ArchiveSession())), relays, 1
        )


if __name__ == "__main__":
    main()
