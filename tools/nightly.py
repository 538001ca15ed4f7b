"""Run the tests that CI has no time for, part after part, and summarise the results.

Each part is a make target that takes at most 30 minutes on two cores; one that fails stops none of
the others. Its output goes to a file under ``build/nightly``, the summary to standard output and
``summary.txt`` there. ``--short`` runs the parts at small settings. ``--go-on`` skips those that
passed at this commit with the same settings, so that the run can be done in pieces.

Usage: ``python tools/nightly.py [--make MAKE] [--short] [--go-on] [--list] [PART ...]``; exit code
1 when a part failed.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
FOLDER = ROOT / "build" / "nightly"
MUTANT_SHARDS, LAB_SHARDS = 4, 3
RESOLVED_SEEDS = range(0, 10_000, 5_000)
"""The first seed of each part of the resolved time's model; a seed takes 0.4 s of CPU."""


class Part(NamedTuple):
    """One part of the nightly run."""

    checks: str
    """What must hold, and what the part needs beyond ``make setup``."""
    full: str
    """The arguments of make."""
    short: str | None = ""
    """Variables that override those of `full` under ``--short``; None leaves the part out."""


PARTS: dict[str, Part] = {
    # These two measure CPU and link time, so they come before anything that could leave load.
    "strangers": Part(
        "an address without a token costs a relay no more than its budget",
        "strangers STRANGERS_S=30",
        "SAMPLE=4",
    ),
    **{
        f"netlab-{n}": Part(
            "the scenarios of the network lab pass; needs root",
            f"netlab SHARD={n}/{LAB_SHARDS}",
            "SHARD=1/1 ARGS=--short" if n == 1 else None,
        )
        for n in range(1, LAB_SHARDS + 1)
    },
    "demos": Part(
        "the demonstration passes alone and beside two busy loops", "demos DEMOS=3", "DEMOS=1"
    ),
    "first-hour": Part(
        "the wheels work on Python 3.11 to 3.14; fetches packages, needs those Pythons",
        "first-hour",
        "'ARGS=--python 3.13 --no-demo'",
    ),
    "installation": Part(
        "the wheels upgrade 0.5.0, and archive real chat beside PySpark 4.1; fetches packages",
        "installation",
        "'ARGS=-k upgrade'",
    ),
    "image": Part(
        "relays and the archive run from the images; fetches packages, needs root and micromamba",
        "image",
        None,
    ),
    "deployment": Part(
        "the Compose and Kubernetes files upgrade under traffic; needs root and micromamba",
        "deployment",
    ),
    "adversary": Part(
        "a relay keeps serving through hostile sequences at each interface",
        "adversary SEQUENCES=100000",
        "SEQUENCES=600",
    ),
    "model": Part(
        "relays do not differ from the model", "model-short model HISTORIES=150", "HISTORIES=4"
    ),
    "model-reader": Part(
        "one honest relay is enough in every history", "model-reader", "'ARGS=--count 200'"
    ),
    **{
        f"model-resolved-{n}": Part(
            "no complete period lacks a message, and planned work leaves periods complete",
            f"model-resolved 'ARGS=--seed {first} --count {RESOLVED_SEEDS.step}'",
            "'ARGS=--count 200'" if n == 1 else None,
        )
        for n, first in enumerate(RESOLVED_SEEDS, 1)
    },
    "model-seals": Part(
        "a healthy period verifies, and no changed export does", "model-seals", "'ARGS=--count 40'"
    ),
    "history": Part(
        "nothing acknowledged is lost under faults",
        "history SEEDS=1-15 'ARGS=--workloads messages'",
        "SEEDS=1",
    ),
    "history-links": Part(
        "nothing is lost while the links between relays break and flap",
        "history SEEDS=1-5 'ARGS=--workloads messages,fleet --faults link,flap,kill,restart'",
        "SEEDS=1",
    ),
    "history-links-release": Part(
        "the same beside a relay of the last release",
        "history SEEDS=1-5 'ARGS=--workloads messages,fleet --release e0d429f9 "
        "--faults link,flap,kill,restart'",
        "SEEDS=1",
    ),
    "history-progress": Part(
        "no client waits over 30 s while one relay is dead or impaired; needs Node",
        "npm history SEEDS=1-2 'ARGS=--workloads progress_node'",
        "SEEDS=1",
    ),
    "history-progress-release": Part(
        "the same beside a relay of the last release, with a full disk and refills",
        "history SEEDS=1-3 'ARGS=--release e0d429f9 --faults full-disk,slow-refill,wipe'",
        "SEEDS=1",
    ),
    "history-progress-fails": Part(
        "clients stall if relays do not report their troubles",
        "history SEEDS=1-2 'ARGS=--without fitness --faults full-disk,slow-refill "
        "--must-break gets,short --settle 30'",
        None,
    ),
    "history-release": Part(
        "nothing is lost beside a relay of the last release",
        "history SEEDS=1-5 'ARGS=--workloads messages --release e0d429f9'",
        "SEEDS=1",
    ),
    "history-release-0.1": Part(
        "the same beside a relay of e2253339, with faults that leave its disk whole",
        "history SEEDS=1-5 'ARGS=--workloads messages --release e2253339 "
        "--faults kill,pause,restart,client'",
        "SEEDS=1",
    ),
    "history-client": Part(
        "nothing is lost on the multiplexed WebSocket",
        "history SEEDS=1-10 'ARGS=--workloads client'",
        "SEEDS=1",
    ),
    "history-fleet": Part(
        "nothing is lost of hundreds of new topics of a pattern",
        "history SEEDS=1-10 'ARGS=--workloads fleet'",
        "SEEDS=1",
    ),
    "history-flood": Part(
        "while one end user floods, no other loses a message or is refused",
        "history SEEDS=1-8 'ARGS=--workloads flood'",
        "SEEDS=1",
    ),
    "history-node": Part(
        "the TypeScript client loses nothing under faults; needs Node",
        "npm history SEEDS=1-8 'ARGS=--workloads node'",
        "SEEDS=1",
    ),
    "history-liar": Part(
        "one lying relay of three delays a message by 75 s at most; needs Node",
        "npm history SEEDS=1-6 'ARGS=--workloads liar --seconds 150'",
        "SEEDS=1",
    ),
    "history-liar-fails": Part(
        "without witness and proof, a liar hides messages and repeats payloads",
        "npm history SEEDS=1-2 'ARGS=--workloads liar --without witness,proof "
        "--must-break reaches,numbers --seconds 0 --settle 50'",
        None,
    ),
    "history-liar-uncounted": Part(
        "a reader that does not count sequences loses a dropped message",
        "npm history SEEDS=1-2 'ARGS=--workloads liar --without count "
        "--must-break reaches --seconds 0 --settle 50'",
        None,
    ),
    "history-lines": Part(
        "clients lose nothing on connections that close, are slow or stall; needs Node",
        "npm history SEEDS=1-4 'ARGS=--workloads lines'",
        "SEEDS=1",
    ),
    **{
        f"history-{proxy}": Part(
            f"clients lose nothing behind a {proxy} that keeps reloading; needs Node and {proxy}",
            f"npm history SEEDS=1-2 'ARGS=--workloads {proxy} --seconds 180'",
            f"SEEDS=1 'ARGS=--workloads {proxy}'",
        )
        for proxy in ("nginx", "caddy")
    },
    "history-life": Part(
        "tables level off while lanes come and go; needs Node",
        "npm history SEEDS=1-2 'ARGS=--workloads life'",
        "SEEDS=1 'ARGS=--workloads life --turnover 60'",
    ),
    "history-life-archive": Part(
        "the same with the archive; needs Node and Java, and takes over 30 minutes",
        "setup npm history SEEDS=1 'ARGS=--workloads life_archive --settle 600'",
        None,
    ),
    "history-policies": Part(
        "no history becomes invalid when policies, fees and providers change; needs Java",
        "history SEEDS=1-5 'ARGS=--workloads policies'",
        "SEEDS=1",
    ),
    "history-workers": Part(
        "every job is finished or a dead letter, in order, while workers and relays fail",
        "history SEEDS=1-10 'ARGS=--workloads workers'",
        "SEEDS=1",
    ),
    "history-neighbours": Part(
        "behind a load balancer no job runs twice, and no producer holds up another",
        "history SEEDS=1-3 'ARGS=--workloads neighbours,flood --faults calm'",
        "SEEDS=1",
    ),
    "history-neighbours-faults": Part(
        "there, every job is finished in order while workers and relays fail",
        "history SEEDS=1-5 'ARGS=--workloads neighbours,flood'",
        "SEEDS=1",
    ),
    "history-scaling": Part(
        "attempts and waits hold, and losses are reported, while workers scale to zero",
        "history SEEDS=1-4 'ARGS=--workloads scaling --seconds 200'",
        "SEEDS=1 'ARGS=--workloads scaling --faults zero-short,restart --seconds 40'",
    ),
    "history-scaling-ordered": Part(
        "an ordered group keeps its order on relays that keep jobs for different times",
        "history SEEDS=1-4 'ARGS=--workloads scaling_ordered --seconds 200'",
        "SEEDS=1 'ARGS=--workloads scaling_ordered --faults zero-short --seconds 40'",
    ),
    "history-balanced": Part(
        "clients with one address lose nothing and get on, behind a balancer of connections",
        "history SEEDS=1 'ARGS=--workloads balanced'",
        "SEEDS=1 'ARGS=--workloads balanced --faults cut-off'",
    ),
    "history-balanced-nginx": Part(
        "the same behind nginx, with clients in Node as well; needs nginx and Node",
        "npm history SEEDS=2 'ARGS=--workloads balanced_nginx'",
        "SEEDS=2 'ARGS=--workloads balanced_nginx --faults cut-off'",
    ),
    "history-ids": Part(
        "a job with an id runs once, and a delayed job does not run early",
        "history SEEDS=1-6 'ARGS=--workloads ids'",
        "SEEDS=1",
    ),
    "history-packs": Part(
        "every record of a pack arrives, in its sender's order; needs Node",
        "npm history SEEDS=1-5 'ARGS=--workloads packs'",
        "SEEDS=1",
    ),
    "history-packs-spark": Part(
        "the same for a streaming query of rows=records, which is killed too; needs Java too",
        "setup npm history SEEDS=1-3 'ARGS=--workloads packs_spark --settle 300'",
        "SEEDS=1",
    ),
    "history-spark-liar": Part(
        "Spark and the archive get every record beside a relay that lies; needs Java",
        "setup history SEEDS=1-2 'ARGS=--workloads spark_liar --seconds 240 --settle 300'",
        "SEEDS=1",
    ),
    "history-erasure": Part(
        "what is confirmed as erased is in no file and reaches no reader; all else arrives",
        "history SEEDS=1-4 'ARGS=--workloads erasure'",
        "SEEDS=1",
    ),
    "history-mesh": Part(
        "five relays that list nobody deliver everything within 15 s of reconnecting",
        "history SEEDS=1-5 'ARGS=--workloads mesh'",
        "SEEDS=1",
    ),
    "history-node-types": Part(
        "all four node types deliver each acknowledged message, or report its loss",
        "history SEEDS=1-3 'ARGS=--workloads node_types'",
        "SEEDS=1",
    ),
    "history-consortium": Part(
        "honest firms agree and keep their private topics, beside a member that lies",
        "history SEEDS=1-3 'ARGS=--workloads consortium'",
        "SEEDS=1",
    ),
    "history-competitors": Part(
        "a carrier obtains nothing of another's limited topic, also beside a relay of 0.5.0",
        "history SEEDS=1-3 'ARGS=--workloads competitors'",
        "SEEDS=1",
    ),
    "history-closing": Part(
        "no closed period lacks a message unreported, among three firms of which one lies",
        "history SEEDS=1-3 'ARGS=--workloads closing --settle 150'",
        "SEEDS=1",
    ),
    "history-changing": Part(
        "planned work at three firms leaves every period complete",
        "history SEEDS=1-3 'ARGS=--workloads changing --settle 150'",
        "SEEDS=1",
    ),
    "history-closing-clean": Part(
        "kills and cuts alone cause no reported loss",
        "history SEEDS=1-3 'ARGS=--workloads closing --settle 150 --faults kill,cut "
        "--without deletions'",
        "SEEDS=1",
    ),
    "history-archive": Part(
        "the archive has every acknowledged message once after faults and kills; needs Java",
        "setup history SEEDS=1-4 'ARGS=--workloads messages,archive --seconds 120'",
        "SEEDS=1",
    ),
    "integration-long": Part("the tests marked long that need no Spark pass", "integration-long"),
    "web-servers": Part(
        "no log record is lost under servers and job queues; needs a compiler and redis-server",
        "web-servers",
    ),
    "properties": Part(
        "the unit and property tests pass in random order with new examples",
        "properties",
        "HYPOTHESIS_PROFILE=quick",
    ),
    "fuzz": Part("every decoder survives coverage-guided fuzzing", "fuzz FUZZ_S=150", "FUZZ_S=3"),
    "interop": Part(
        "other libp2p and SDS libraries and earlier releases work with ours; needs Node and Go",
        "interop MESSAGES=1000",
        "MESSAGES=20",
    ),
    "browser": Part(
        "the chat page and the dashboard work in Chromium, and the dashboard is accessible",
        "browser",
    ),
    "firefox": Part("the chat page works in Firefox; needs firefox-esr", "firefox"),
    "bench": Part("the benchmarks still run; their figures are not judged", "bench-short"),
    "cluster": Part(
        "the archive works on a standalone Spark cluster and through Spark Connect", "cluster"
    ),
    "model-source": Part(
        "in 1,000 histories, the Spark source reads each message once or reports its loss",
        "model-source",
        "HISTORIES=50",
    ),
    "source-input": Part(
        "real chat and packed logs are in Delta once or in a reported loss; needs that chat",
        "source-input",
        "LUXRELAY_CHAT_LINES=20000",
    ),
    "seals-input": Part(
        "an export of real chat verifies against two firms, and not without its last message",
        "seals-input",
        "LUXRELAY_CHAT_LINES=20000",
    ),
    "spark-versions": Part(
        "the Spark source and sink work on PySpark 4.0 to 4.3, also when killed; fetches them",
        "spark-versions",
    ),
    "archive-versions": Part(
        "the archive works on the newest patches of PySpark 4.0, 4.1 and 4.2; fetches them",
        "archive-versions",
    ),
    "archive-whole": Part(
        "the archive agrees with an independent check, and the other long Spark tests pass",
        "archive-whole",
        "LUXRELAY_ARCHIVE_MESSAGES=4000",
    ),
    "archive-releases": Part("the archives of earlier releases open whole", "archive-releases"),
    "archive-guides": Part("the Spark tutorial and guides work as written", "archive-guides"),
    "archive-upkeep": Part("compaction, retention, erasure and finality work", "archive-upkeep"),
    "archive-faults": Part(
        "the archive survives killed drivers and failing relays",
        "archive-faults",
        "LUXRELAY_KILLS=1",
    ),
    "soak-stream": Part(
        "a standing ingest keeps one JVM and flat memory, and has every message once",
        "soak-stream",
        None,
    ),
    **{
        f"mutants-{n}": Part(
            "removing any defence fails its test",
            f"mutants SHARD={n}/{MUTANT_SHARDS}",
            "SHARD=1/1 SAMPLE=40" if n == 1 else None,
        )
        for n in range(1, MUTANT_SHARDS + 1)
    },
}
PART_S = 3600
"""A part that takes twice its 30 minutes hangs, and is ended."""
END_S = 30
"""Seconds that a part which has had its time gets to end by itself."""
PASSED = ".passed.json"
"""Ends the name of a part's record. Each has its own, so that several runs can share a folder."""
UNKNOWN = "of no known commit"
LINES_SHOWN = 15
"""Last lines of a part that failed, as the summary repeats them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """How a part ended."""

    name: str
    code: int | None
    """Exit code; None when it had its time and was ended."""
    seconds: float
    log: Path
    began: str
    """Date and time, UTC."""

    @property
    def passed(self) -> bool:
        """Whether everything in it passed."""
        return self.code == 0

    def line(self) -> str:
        """Return its line of the summary."""
        state = "passed" if self.passed else "FAILED"
        why = "" if self.passed else f" ({'too long' if self.code is None else self.code})"
        return f"{state:6} {self.name:14} {self.seconds:8.0f} s  {self.began}  {self.log}{why}"


def arguments_of(name: str, *, short: bool = False) -> list[str]:
    """Return the arguments of make for a part; of two values of a variable it takes the last."""
    part = PARTS[name]
    return shlex.split(f"{part.full} {part.short or ''}" if short else part.full)


def description_of(name: str, *, short: bool) -> str:
    """Return what a part checks, and the command that runs it."""
    return f"{name}: {PARTS[name].checks}\n    make {shlex.join(arguments_of(name, short=short))}"


def run_part(name: str, command: Sequence[str], folder: Path, limit_s: float = PART_S) -> Result:
    """Run one part with its output in a file; return how it ended, whatever happened."""
    log = folder / f"{name}.log"
    began, stamp = time.monotonic(), f"{datetime.now(UTC):%Y-%m-%d %H:%M}"
    code: int | None
    with log.open("w") as out:
        out.write(f"$ {shlex.join(command)}\n")
        out.flush()
        try:
            process = subprocess.Popen(
                command,
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        except OSError as error:
            out.write(f"it cannot be run: {error.strerror}\n")
            return Result(name=name, code=127, seconds=0.0, log=log, began=stamp)
        try:
            code = process.wait(limit_s)
        except subprocess.TimeoutExpired:
            code = None
        finally:
            end(process)
    spent = time.monotonic() - began
    return Result(name=name, code=code, seconds=spent, log=log, began=stamp)


def end(process: subprocess.Popen[bytes]) -> None:
    """End a part and all that it started, first by asking."""
    for number, wait_s in ((signal.SIGTERM, END_S), (signal.SIGKILL, END_S)):
        if process.poll() is not None:
            return
        os.killpg(process.pid, number)
        try:
            process.wait(wait_s)
        except subprocess.TimeoutExpired:
            continue


def summary(results: Sequence[Result]) -> str:
    """Return what passed and what did not, with the last lines of what did not."""
    lines = [f"nightly of {datetime.now(UTC):%Y-%m-%d}, {commit()}", ""]
    lines += [each.line() for each in results]
    total = sum(each.seconds for each in results)
    passed = sum(each.passed for each in results)
    lines += ["", f"{passed} of {len(results)} parts passed, {total:.0f} s"]
    for each in results:
        if not each.passed:
            last = each.log.read_text(errors="replace").splitlines()[-LINES_SHOWN:]
            lines += ["", f"{each.name}:", *(f"  {line[:200]}" for line in last)]
    return "\n".join(lines) + "\n"


def commit() -> str:
    """Return the commit that is run, or that it is not known."""
    try:
        asked = ["git", "describe", "--always", "--dirty"]
        text = subprocess.run(asked, cwd=ROOT, capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return UNKNOWN
    return f"commit {text.stdout.strip()}"


def passed_before(name: str, folder: Path, *, short: bool) -> Result | None:
    """Return a part's result if it last passed at this commit; none when the tree has changes."""
    try:
        at, words, seconds, began = json.loads((folder / f"{name}{PASSED}").read_text())
    except (OSError, ValueError):
        return None
    if at != commit() or at.endswith("-dirty") or at == UNKNOWN:
        return None
    if words != arguments_of(name, short=short):
        return None
    return Result(name=name, code=0, seconds=seconds, log=folder / f"{name}.log", began=began)


def run_and_record(name: str, make: str, folder: Path, *, short: bool) -> Result:
    """Run a part, and write down for `passed_before` whether it passed."""
    print(f"{datetime.now(UTC):%H:%M:%S} {name} …", flush=True)
    record, words, at = folder / f"{name}{PASSED}", arguments_of(name, short=short), commit()
    record.unlink(missing_ok=True)
    result = run_part(name, [make, "--no-print-directory", *words], folder)
    print(result.line(), flush=True)
    if result.passed and commit() == at:  # else it is of two commits
        record.write_text(json.dumps([at, words, result.seconds, result.began]))
    return result


def main(words: Sequence[str]) -> int:
    """Run the parts that are named, or all; say what passed."""
    parser = argparse.ArgumentParser(description="the longer runs, and what passed")
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}")
    parser.add_argument("--make", default="make", help="the program (default %(default)s)")
    parser.add_argument("--folder", type=Path, default=FOLDER, help="where log files go")
    parser.add_argument(
        "--go-on", action="store_true", help="leave out what passed at this commit before"
    )
    parser.add_argument("--short", action="store_true", help="at small settings")
    parser.add_argument("--list", action="store_true", help="describe the parts, and run none")
    arguments = parser.parse_args(words)
    short = arguments.short
    unknown = sorted(set(arguments.parts) - set(PARTS))
    if unknown:
        print(f"no such part: {', '.join(unknown)}; there are {', '.join(PARTS)}")
        return 2
    every = [name for name, part in PARTS.items() if not short or part.short is not None]
    names = arguments.parts or every
    if arguments.list:
        print("\n".join(description_of(name, short=short) for name in names))
        return 0
    arguments.folder.mkdir(parents=True, exist_ok=True)
    results: list[Result] = []
    for name in names:
        kept = passed_before(name, arguments.folder, short=short) if arguments.go_on else None
        results.append(kept or run_and_record(name, arguments.make, arguments.folder, short=short))
    text = summary(results)
    (arguments.folder / "summary.txt").write_text(text)
    print(f"\n{text}", end="", flush=True)
    return 0 if all(each.passed for each in results) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
