"""The cost of one new message in `archive ingest`, beside a plain streaming append to Delta.

Prints one JSON line a result. The baseline is the least that Spark can do for a message: it reads
a JSON file of one row and appends it to one table, with the archive's JVM flags and Delta settings.

* cold: CPU of a command that starts, appends one message to existing tables, and ends;
* warm: CPU for each message of a standing query that is given one at a time: the median, and
  the mean, which includes the periodic jobs;
* latency: from a publisher's receipt until the table has the message, at two messages a second.

CPU is that of the process and all its descendants, sampled, so other load does not count; it does
lengthen the latency. LUXRELAY_BENCH_ROUNDS (3) sets the cold rounds, of which the least counts,
and ten warm messages for each.
"""

import json
import os
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import psutil
from deltalake import DeltaTable

from bench.support.relays import TOPIC, default_relay
from bench.support.rounds import spread
from luxrelay.archive.jars import find_jars, jar_folders
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner, RelayClient

ROUNDS = int(os.environ.get("LUXRELAY_BENCH_ROUNDS", "3"))
WARM_UP, WARM, STEADY = 5, 10 * ROUNDS, 120
"""Messages that are not measured, that are sent one at a time, and that are sent at a rate."""
GAP_S, SAMPLE_S, WAIT_S = 0.5, 0.2, 900
BASELINE = """
import sys
from pyspark.sql import SparkSession

folder, jars, way = sys.argv[1:]
spark = SparkSession.builder.master("local[2]").config(map={
    "spark.driver.extraClassPath": jars,
    "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"
        " -XX:ReservedCodeCacheSize=240m -XX:MetaspaceSize=256m",
    "spark.driver.host": "127.0.0.1",
    "spark.ui.enabled": "false",
    "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension",
    "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
    "spark.sql.shuffle.partitions": "2",
    "spark.databricks.delta.snapshotPartitions": "1",
}).getOrCreate()
rows = spark.readStream.json(f"{folder}/in", schema="text STRING")
trigger = {"availableNow": True} if way == "once" else {"processingTime": "1 second"}
writer = rows.writeStream.trigger(**trigger).option("checkpointLocation", f"{folder}/checkpoint")
writer.start(f"{folder}/messages", format="delta").awaitTermination()
"""


@dataclass
class Side:
    """One of the two programs."""

    folder: Path
    once: list[str]
    standing: list[str]
    send: Callable[[], None]

    def rows(self) -> int:
        """Return how many messages its table has."""
        return DeltaTable(self.folder / "messages").count()

    def deliver_one(self) -> None:
        """Send a message, and return when the table has it."""
        wanted, deadline = self.rows() + 1, time.monotonic() + WAIT_S
        self.send()
        while self.rows() < wanted:
            if time.monotonic() > deadline:
                sys.exit(f"{self.folder.name} did not write a message")
            time.sleep(SAMPLE_S)


@contextmanager
def metered(words: list[str], log: Path) -> Iterator[tuple[psutil.Popen, Callable[[], float]]]:
    """Run a program; yield it, and a function that returns its CPU seconds so far.

    Nobody waits for Spark's Python workers, so the system adds their time to no parent.
    """
    spent: dict[psutil.Process, float] = {}
    ended = threading.Event()

    def sample() -> None:
        while not ended.wait(SAMPLE_S):
            with suppress(psutil.Error):
                for each in (process, *process.children(recursive=True)):
                    with suppress(psutil.Error):
                        spent[each] = sum(each.cpu_times()[:2])

    with log.open("ab") as sink, psutil.Popen(words, stdout=sink, stderr=sink) as process:
        sampler = threading.Thread(target=sample)
        sampler.start()
        try:
            yield process, lambda: sum(spent.copy().values())
        finally:
            ended.set()
            sampler.join()
            for each in reversed(spent):
                with suppress(psutil.Error):
                    each.kill()


def cold(side: Side) -> float:
    """Return the CPU seconds of one command."""
    side.send()
    log = side.folder.with_suffix(".log")
    with metered(side.once, log) as (process, cpu_s):
        if process.wait(WAIT_S):
            sys.exit(log.read_text()[-2_000:])
        return cpu_s()


def standing(side: Side) -> tuple[list[float], list[float]]:
    """Return the CPU seconds for each message, and the latencies."""
    with metered(side.standing, side.folder.with_suffix(".log")) as (_, cpu_s):
        for _ in range(WARM_UP):
            side.deliver_one()
        totals = [cpu_s()]
        for _ in range(WARM):
            side.deliver_one()
            totals.append(cpu_s())
        first, began = side.rows(), time.monotonic()
        sent, latencies = list[float](), list[float]()
        while len(latencies) < STEADY and time.monotonic() < began + WAIT_S:
            if len(sent) < STEADY and time.monotonic() >= began + GAP_S * len(sent):
                side.send()
                sent.append(time.monotonic())
            arrived = sent[len(latencies) : side.rows() - first]
            latencies += [time.monotonic() - at for at in arrived]
            time.sleep(SAMPLE_S)
        if len(latencies) < STEADY:
            sys.exit(f"{side.folder.name} did not write every message")
    return [after - before for before, after in pairwise(totals)], latencies


def say(
    name: str,
    unit: str,
    summary: Callable[[Sequence[float]], float],
    sides: Sequence[Sequence[float]],
    aim: float | None = 1 / 1.5,
) -> None:
    """Print one result, with the spread between `ROUNDS` consecutive parts of our samples."""
    ours, theirs = map(summary, sides)
    size = len(sides[0]) // ROUNDS
    row = {"part": "archive", "name": name, "value": ours, "unit": unit}
    row |= spread(summary(sides[0][n * size : (n + 1) * size]) for n in range(ROUNDS))
    against = f"a plain streaming append: {theirs:.1f}"
    print(json.dumps(row | {"against": against, "ratio": theirs / ours, "aim": aim}), flush=True)


def main() -> None:
    """Measure both sides."""
    with (
        tempfile.TemporaryDirectory(prefix="luxrelay-bench-") as name,
        default_relay(Path(name, "relay"), [TOPIC]) as (relay, token),
        RelayClient(relay.gateway, token=token) as client,
    ):
        archive, plain = Path(name, "archive"), Path(name, "plain")
        signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPIC))

        def publish() -> None:
            (receipt,) = client.publish([signer.sign(b"hello", time.time_ns() // 1_000_000)])
            assert receipt.stored

        def drop_file() -> None:
            (plain / "draft").write_text('{"text": "hello"}\n')
            (plain / "draft").rename(plain / "in" / f"{time.time_ns()}.json")

        (plain / "in").mkdir(parents=True)
        command = [sys.executable, "-m", "luxrelay", "archive", "ingest", "--out", str(archive)]
        command += ["--relay", str(relay.sync)]
        jars = os.pathsep.join(map(str, find_jars(jar_folders())))
        job = [sys.executable, "-c", BASELINE, str(plain), jars]
        sides = (
            Side(archive, command, [*command, "--every", "1"], publish),
            Side(plain, [*job, "once"], [*job, "standing"], drop_file),
        )
        rounds = [[cold(side) for side in sides] for _ in range(1 + ROUNDS)]
        starts = list(zip(*rounds[1:], strict=True))  # the first has made the tables
        say("one message, cold", "s CPU", min, starts)
        cpu, times = zip(*map(standing, sides), strict=True)
        say("one message, warm, median", "s CPU", statistics.median, cpu)
        say("one message, warm, mean", "s CPU", statistics.mean, cpu)
        say("publish to query, median", "s", statistics.median, times)
        say("publish to query, worst", "s", max, times, aim=None)


if __name__ == "__main__":
    main()
