"""Run the benchmarks, write bench/results.json and print it as a table.

Each part is a program of its own that prints one JSON line a result. A ratio is ours over theirs,
higher is better, both measured in the same run. Usage:

    python -m bench.measure [part ...]

LUXRELAY_BENCH_RUNS=3 runs each program three times, and gives each row the range of its values.
"""

import json
import os
import platform
import subprocess
import sys
from pathlib import Path
from typing import Any

from bench.support.rounds import median_rows

FOLDER = Path(__file__).resolve().parent
PARTS = {
    "obvious": ("client.obvious",),
    "defaults": ("client.defaults",),
    "shapes": ("client.shapes",),
    "release": ("client.release", "client.packs release"),
    "records": ("client.records",),
    "encrypted": ("client.encrypted",),
    "keyed-jobs": ("client.keyed_jobs",),
    "packs": ("client.packs rates",),
    "payloads": ("client.payloads",),
    "speedups": ("client.packs speedups",),
    "footprint": ("client.packs disk memory",),
    "mesh": ("network.mesh",),
    "consortium": ("network.consortium",),
    "firms": ("client.firms",),
    "large-store": ("relay.large_store",),
    "store-size": ("relay.store_size",),
    "group": ("client.group",),
    "table": ("client.table",),
    "crowd": ("client.crowd",),
    "crowd-clients": ("client.crowd clients",),
    "fleet": ("relay.fleet",),
    "growth": ("relay.growth",),
    "many-senders": ("client.many_senders",),
    "wide": ("client.wide",),
    "bus": ("protocols.bus",),
    "gossip": ("network.gossip",),
    "store": ("storage.store", "storage.store_retention", "storage.store_brokers"),
    "store-growth": ("storage.store_growth",),
    "sync": ("network.sync", "network.sync_sets"),
    "net": ("network.net",),
    "sim": ("network.sim",),
    "node": ("relay.node", "relay.start_together"),
    "whole": ("relay.whole",),
    "archive": ("spark.archive",),
    "channel": ("protocols.channel", "protocols.channel_relays"),
    "spark-reads": ("spark.spark_reads",),
    "pipeline": ("spark.pipeline",),
    "beside-kafka": ("spark.beside_kafka",),
    "archive-spark": ("spark.archive_spark",),
    "archive-growth": ("spark.archive_growth",),
    "archive-stream": ("spark.archive_stream",),
}
"""Each part's programs, as modules of this package, with their arguments."""
ON_REQUEST = {
    "archive-spark", "archive-growth", "archive-stream", "footprint", "large-store",
    "spark-reads", "pipeline", "records", "release", "speedups", "store-size", "whole",
    "beside-kafka", "keyed-jobs", "encrypted",
}  # fmt: skip
"""Parts that are measured only when they are named: each takes about ten minutes or more."""
TIMEOUT_S = 5_400
"""Longest that a program may take on a machine that has other work."""


def measure(program: str) -> tuple[list[dict[str, Any]], str]:
    """Return the results of one program, and how it failed; empty when it did not."""
    name, *arguments = program.split()
    try:
        done = subprocess.run(
            [sys.executable, "-W", "ignore", "-m", f"{FOLDER.name}.{name}", *arguments],
            cwd=FOLDER.parent,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as late:
        said = late.stdout.decode() if isinstance(late.stdout, bytes) else ""
        failure = f"benchmark {program} was not done within {TIMEOUT_S} s"
    else:
        sys.stderr.write(done.stderr[-2000:])
        said = done.stdout
        failure = f"benchmark {program} ended with {done.returncode}" if done.returncode else ""
    rows = [line for line in said.splitlines() if line.startswith("{") and line.endswith("}")]
    return [json.loads(row) for row in rows], failure


def commit() -> str:
    """Return the commit that was measured, with a plus when the tree differs from it."""
    try:
        head = subprocess.run(
            ["git", "rev-parse", "--short", "HEAD"],  # noqa: S607  wherever git is
            cwd=FOLDER,
            capture_output=True,
            text=True,
            check=True,
        ).stdout.strip()
        dirty = subprocess.run(
            ["git", "status", "--porcelain"],  # noqa: S607  wherever git is
            cwd=FOLDER,
            capture_output=True,
            text=True,
            check=True,
        ).stdout.strip()
    except OSError, subprocess.CalledProcessError:
        return "unknown"
    return head + ("+" if dirty else "")


def main() -> None:
    """Measure the parts named on the command line, or all."""
    parts = sys.argv[1:] or [part for part in PARTS if part not in ON_REQUEST]
    unknown = set(parts) - set(PARTS)
    if unknown:
        sys.exit(f"no such part: {', '.join(sorted(unknown))}; there are {', '.join(PARTS)}")
    runs = int(os.environ.get("LUXRELAY_BENCH_RUNS", "1"))
    results, failures = [], []
    for part in parts:
        print(f"measuring {part} …", file=sys.stderr)
        for program in PARTS[part]:
            outcomes = [measure(program) for _ in range(runs)]
            rows = median_rows([each for each, _ in outcomes]) if runs > 1 else outcomes[0][0]
            results += [row | {"part": part} for row in rows]
            failures += [failure for _, failure in outcomes if failure]
    machine = f"{platform.machine()}, {os.cpu_count()} cores, Python {platform.python_version()}"
    report = {"machine": machine, "commit": commit(), "results": results}
    (FOLDER / "results.json").write_text(json.dumps(report, indent=1) + "\n")
    print(f"{machine}, commit {report['commit']}\n")
    for row in results:
        value = _figure(row["value"])
        ratio = "" if row["ratio"] is None else f"{row['ratio']:.2f} of"
        measured = f"{row['part']:8} {row['name']:44} {value:>10} {row['unit']:14}"
        cpu = f"; µs CPU: {row['cpu_us']}" if "cpu_us" in row else ""
        print(f"{measured} {ratio:8} {row['against']}{cpu}")
    if failures:
        sys.exit("; ".join(failures))


def _figure(value: float | None) -> str:
    if value is None:
        return "–"
    return f"{value:,.0f}" if value >= 100 else f"{value:,.2f}"


if __name__ == "__main__":
    main()
