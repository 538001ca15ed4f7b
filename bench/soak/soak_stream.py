"""Half an hour of `archive ingest --every 1`, with naming, erasure and compaction beside it.

Two senders publish in turn, and one of them goes on after it is erased. It holds when the service
keeps its JVM and its query, memory and descriptors of the last third are those of the second, each
command gets its turn, and the tables have every message of the other sender once and nothing else.

Usage: ``python -m bench.soak.soak_stream [--minutes 30] [--gap-s 2]``; exit code 1 when it does not
hold. Samples and log files stay in ``build/soak-stream``.
"""

import argparse
import json
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil
from deltalake import DeltaTable

from bench.support.relays import TOPIC, default_relay
from luxrelay.archive.rows.schema import MESSAGES, NAMESPACES, RUNS, SERVED
from luxrelay.archive.tables.delta import all_rows
from luxrelay.archive.tables.folder import open_folder
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner, RelayClient
from luxrelay.spark.rows.schema import Table

FOLDER = Path(__file__).resolve().parents[2] / "build" / "soak-stream"
ARCHIVE = FOLDER / "archive"
WAIT_S = 1_200
GROWTH_MAX = {"memory_mib": (1.1, 0), "descriptors": (1.0, 10), "threads": (1.25, 0)}
"""Factor and addend by which the last third's ninth decile may lie above the second's."""


def command(action: str, *words: str) -> subprocess.Popen[bytes]:
    """Start a subcommand of ``luxrelay archive``."""
    with (FOLDER / f"{action}.log").open("ab") as log:
        return subprocess.Popen(
            [sys.executable, "-m", "luxrelay", "archive", action, "--out", str(ARCHIVE), *words],
            stdin=subprocess.DEVNULL, stdout=log, stderr=log,
        )  # fmt: skip


def upkeep(words: Sequence[str]) -> tuple[bool, str]:
    """Run a command beside the service."""
    began = time.monotonic()
    with command(*words) as process:
        try:
            code = process.wait(WAIT_S)
        finally:
            process.kill()
    return code == 0, f"{words[0]} ended with {code} after {time.monotonic() - began:.0f} s"


def usage(pid: int) -> dict[str, float]:
    """Return what a service uses with its JVM and Spark's Python processes."""
    first = psutil.Process(pid)
    used = dict.fromkeys(GROWTH_MAX, 0.0) | {"jvm": first.children()[0].pid}
    for each in (first, *first.children(recursive=True)):
        with suppress(psutil.Error):
            used["memory_mib"] += each.memory_info().rss / 2**20
            used["descriptors"] += each.num_fds()
            used["threads"] += each.num_threads()
    return used


def slots(table: Table, column: str) -> list[tuple[bytes, int]]:
    """Return lane and sequence of a table's rows."""
    return sorted((row[column], row["seq"]) for row in all_rows(open_folder(ARCHIVE), table))


def await_message(service: subprocess.Popen[bytes], signer: LaneSigner) -> None:
    """Return when the archive has the last message of a sender."""
    deadline, wanted = time.monotonic() + WAIT_S, (signer.namespace_id, signer.next_seq - 1)
    while not (
        DeltaTable.is_deltatable(str(ARCHIVE / RUNS.name))
        and wanted in slots(MESSAGES, "namespace_id")
    ):
        if service.poll() is not None or time.monotonic() > deadline:
            sys.exit(f"a message was not archived; see {FOLDER / 'ingest.log'}")
        time.sleep(2)


def findings(samples: Sequence[dict[str, float]], kept: LaneSigner) -> Iterator[tuple[bool, str]]:
    """Yield whether each claim holds, with its figures."""
    jvms, third = {sample["jvm"] for sample in samples}, len(samples) // 3
    errors = (FOLDER / "ingest.log").read_text().count("luxrelay: ")
    yield len(jvms) == 1 and not errors, f"{len(jvms)} JVM, {errors} errors or warnings"
    for kind, (factor, addend) in GROWTH_MAX.items():
        values = [sample[kind] for sample in samples]
        # Not the median: Spark's Python workers end while another command has its turn.
        thirds = values[third:-third], values[-third:]
        second, last = (statistics.quantiles(each, n=10)[-1] for each in thirds)
        yield last <= second * factor + addend, f"{kind}: {second:.0f}, then {last:.0f}"
    sent = [(bytes(kept.namespace_id), seq) for seq in range(1, kept.next_seq)]
    for table, column in ((MESSAGES, "namespace_id"), (SERVED, "namespace")):
        found = slots(table, column)
        yield found == sent, f"{len(sent):,} messages to keep, {len(found):,} rows in {table.name}"
    folder = open_folder(ARCHIVE)
    summed = sum(row["messages"] for row in all_rows(folder, NAMESPACES))
    yield summed == len(sent), f"{summed:,} messages in the summaries"
    runs = {row["run_id"] for row in all_rows(folder, RUNS)}
    commits = [each for each in DeltaTable(ARCHIVE / MESSAGES.name).history() if each["version"]]
    unnamed = sum(json.loads(each["userMetadata"])["run_id"] not in runs for each in commits)
    yield not unnamed, f"{len(commits):,} commits to messages, {unnamed} without a row in runs"


def main() -> int:
    """Run, and print what held."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--gap-s", type=float, default=2, help="seconds between two publishes")
    wanted = parser.parse_args()
    shutil.rmtree(FOLDER, ignore_errors=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("ended by a signal"))
    keys = SigningKey.generate(), SigningKey.generate()
    kept, gone = (LaneSigner(key, topic_namespace(TOPIC)) for key in keys)
    plan = [
        (0.1, ("name", "--person", f"{keys[1].public_field.hex()}=gone")),
        (0.2, ("erase", "--sender", "gone", "--yes")),
        (0.5, ("compact",)),
        (0.8, ("name", "--topic", TOPIC)),
    ]
    samples, jobs = [], []
    with (
        default_relay(FOLDER / "relay", [TOPIC], more="sync.allow_handoff = true") as (at, token),
        ThreadPoolExecutor(1) as pool,
        command("ingest", "--relay", str(at.sync), "--every", "1", "--handoff") as service,
    ):

        def publish() -> None:
            now_ms = time.time_ns() // 1_000_000
            with RelayClient(at.gateway, token=token) as client:
                receipts = client.publish([each.sign(b"hello", now_ms) for each in (kept, gone)])
            assert all(receipt.stored for receipt in receipts)

        try:
            publish()
            await_message(service, kept)
            began = time.monotonic()
            while (part := (time.monotonic() - began) / 60 / wanted.minutes) < 1:
                if service.poll() is not None:
                    sys.exit(f"the service has ended; see {FOLDER / 'ingest.log'}")
                if plan and part >= plan[0][0]:
                    jobs.append(pool.submit(upkeep, plan.pop(0)[1]))
                publish()
                samples.append(usage(service.pid))
                time.sleep(wanted.gap_s)
            results = [job.result() for job in jobs]
            await_message(service, kept)
            service.terminate()
            results.append((service.wait(WAIT_S) == 0, f"SIGTERM: exit {service.returncode}"))
        finally:
            service.kill()
            (FOLDER / "samples.json").write_text(json.dumps(samples))
    results += findings(samples, kept)
    for held, words in results:
        print("held  " if held else "FAILED", words)
    return 0 if all(held for held, _ in results) else 1


if __name__ == "__main__":
    sys.exit(main())
