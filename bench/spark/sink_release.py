"""The CPU time that the Spark sink takes for a packed record, beside that of a release.

Each side has a warm Spark of its own, and they write the same Parquet files to the same three
relays in turn. The time is that of the driver, the JVM and the Python workers; relays do not count.
Records have 100 random bytes. Needs Java and Delta's jars.

Prints one JSON line a result, and fails if a ratio is above `AIM`.
Usage: ``python -m bench.spark.sink_release [SHAPE ...] [--rounds 3] [--scale 1]``
"""

import json
import os
import random
import select
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pyarrow as pa
import pyarrow.parquet as pq

from bench.client.packs import PACKED
from bench.support.last_release import RELEASE, ROOT, unpack_release
from bench.support.rounds import median_round
from bench.support.systems import our_servers, parse_options
from luxrelay.bus import SigningKey
from luxrelay.keyfile import create_key_file

AIM = 2 / 3
SHAPES = {"payloads": {}, "attributes": {"attributesColumn": "attributes"}}
"""The sink's further options; with attributes, each record has two."""
DRIVER = """
import json, sys
from luxrelay.archive import ArchiveSession
with ArchiveSession() as session:
    for files, options in map(json.loads, sys.stdin):
        session.spark.read.parquet(files).write.format("luxrelay").save(mode="append", **options)
        print(flush=True)
"""


def write_files(folder: Path, count: int, *, attributes: bool) -> None:
    """Write a file for each of two tasks."""
    folder.mkdir()
    rng = random.Random(1)
    for task in range(2):
        columns = {"payload": [rng.randbytes(100) for _ in range(count // 2)]}
        if attributes:
            pairs = [[("level", "INFO"), ("user", str(n % 1000))] for n in range(count // 2)]
            columns["attributes"] = pa.array(pairs, pa.map_(pa.string(), pa.string()))
        pq.write_table(pa.table(columns), folder / f"{task}.parquet")


def cpu_by_process(pid: int) -> dict[int, float]:
    """Return the CPU seconds of a process and of those below it."""
    root, found = psutil.Process(pid), {}
    for each in (root, *root.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            found[each.pid] = sum(each.cpu_times()[:2])
    return found


def write(driver: subprocess.Popen[str], job: str) -> tuple[float, float]:
    """Return the CPU seconds and the duration of one write."""
    before, began = cpu_by_process(driver.pid), time.perf_counter()
    print(job, file=driver.stdin, flush=True)
    seen: dict[int, float] = {}
    while not select.select([driver.stdout], [], [], 0.2)[0]:
        seen |= cpu_by_process(driver.pid)  # a worker may end before the write does
    if driver.stdout.readline() != "\n":
        sys.exit("a write has failed")
    took_s = time.perf_counter() - began
    seen |= cpu_by_process(driver.pid)
    return sum(cpu - before.get(pid, 0) for pid, cpu in seen.items()), took_s


def main() -> int:
    """Measure and print."""
    options = parse_options("the sink's CPU time beside that of a release", SHAPES)
    count, worst = 2 * max(1, round(PACKED * options.scale / 2)), 0.0
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        home = Path(name)
        relays = stack.enter_context(our_servers(home / "cluster", replicated=True))
        create_key_file(home / "sink.pem", SigningKey.generate())
        (home / "sink.token").write_text(relays.token)
        sink = {
            "gateway": ",".join(relays.addresses),
            "replicas": relays.replicas,
            "tokenFile": str(home / "sink.token"),
            "keyFile": str(home / "sink.pem"),
            "topic": "/bench/1/large",
            "pack": True,
        }
        drivers = [
            stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "-c", DRIVER],
                    env=os.environ | {"PYTHONPATH": str(source), "XDG_STATE_HOME": name},
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                )
            )
            for source in (ROOT / "src", unpack_release(home))
        ]
        for shape in options.shapes:
            write_files(home / shape, count, attributes=bool(SHAPES[shape]))
            job, rounds = json.dumps([str(home / shape), sink | SHAPES[shape]]), []
            for number in range(options.rounds + 1):  # the first warms up
                turn = -1 if number % 2 else 1
                rounds.append([write(each, job) for each in drivers[::turn]][::turn])
            cpu = [(ours[0], theirs[0]) for ours, theirs in rounds[1:]]
            rates = median_round([(count / x[1], count / y[1]) for x, y in rounds[1:]])
            (ours, theirs), ratios = median_round(cpu), sorted(x / y for x, y in cpu)
            row = {
                "part": "sink-release",
                "name": f"sink, packed {shape}",
                "value": round(1e6 * ours / count, 2),
                "unit": "µs of CPU",
                "against": f"{RELEASE}: {1e6 * theirs / count:.2f}; "
                f"rounds {ratios[0]:.2f} to {ratios[-1]:.2f}",
                "ratio": round(ours / theirs, 2),
                "rates": f"{rates[0]:,.0f}/s, those of the release {rates[1]:,.0f}/s",
            }
            print(json.dumps(row, ensure_ascii=False), flush=True)
            worst = max(worst, ours / theirs)
    return int(worst > AIM)


if __name__ == "__main__":
    sys.exit(main())
