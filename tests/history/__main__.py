"""Run workloads on three relays under faults, and check what their clients were told.

Usage: ``make history SEEDS=1-20 ARGS=--help``; the exit code is 1 if a promise is broken, and 3
if only time bounds were missed and the scheduler's lag explains them: repeat that on quiet cores.
A failing seed keeps its folder, with the logs of all processes and ``history.txt``.
"""

import argparse
import importlib
import os
import pkgutil
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from random import Random

from releases import source_of

from . import alarms, progress, workloads
from .events import Finding
from .faults import FAULTS, repair_if_damaged, upgrade
from .relays import StuckError
from .scheduler import SchedulerLag
from .workload import Run

PASSED, FAILED, INCONCLUSIVE = "passed", "FAILED", "INCONCLUSIVE"

PRELUDES = {}
"""What takes a defence out of a relay."""
PRELUDES["displaced"] = """
from luxrelay.node.store.displaced.changes import DisplacedChanges
assert DisplacedChanges.keep
DisplacedChanges.keep = lambda self, row: False
"""
PRELUDES["attempts"] = """
from luxrelay.node.core.groups.peers.peer_failures import PeerFailures
assert PeerFailures.merge
async def ignore(self, failures): return [], []
PeerFailures.merge = ignore
"""
PRELUDES["handover"] = """
from luxrelay.node.core.groups.losses.losses import GroupLosses
assert GroupLosses.kept
GroupLosses.kept = lambda self, name, ranges: None
"""
PRELUDES["hold"] = """
from luxrelay.node.core.groups.lanes.lane import GroupLaneState
assert GroupLaneState.awaited
GroupLaneState.awaited = lambda self, seq: ()
"""
PRELUDES["losses"] = """
from luxrelay.node.core.resolved.book import ResolvedBook
assert ResolvedBook.lose
ResolvedBook.lose = lambda self, source, spans, now_ms: None
"""
PRELUDES["awaited"] = """
from luxrelay.node.core.groups.leases.awaited import AwaitedMembers
assert AwaitedMembers.are_missing
AwaitedMembers.are_missing = lambda self, *_: False
"""
PRELUDES["fitness"] = """
from luxrelay.node.core.fitness.rules import RULES
assert RULES
RULES.clear()
"""


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    def names(text: str) -> list[str]:
        return text.split(",")

    def seeds(text: str) -> range:
        first, _, last = text.partition("-")
        return range(int(first), int(last or first) + 1)

    known = ", ".join(each.name for each in pkgutil.iter_modules(workloads.__path__))
    parser = argparse.ArgumentParser(prog="make history", description=__doc__)
    add = parser.add_argument
    add("--seeds", type=seeds, default=range(1, 2), help="one, or FIRST-LAST")
    add("--seconds", type=float, default=60, help="for which faults begin")
    add("--workloads", type=names, default=["progress"], help=f"of {known}")
    add("--faults", type=names, help=f"of {', '.join(FAULTS)} and the workloads' own; default all")
    add("--release", action="store_true", help="the third relay runs the last release")
    add(
        "--upgrade",
        action="store_true",
        help="the last release writes the files and runs all relays; before the faults, they are "
        "upgraded one at a time",
    )
    add(
        "--without",
        type=names,
        default=[],
        help="defences to take out: record, displaced, fitness, id, delay, count, witness, proof, "
        "attempts, handover, hold, losses, awaited; or the deletions of `closing`, or plots of "
        "`deletions`",
    )
    add("--must-break", type=names, help="a word of each promise that a seed must break to pass")
    add("--turnover", type=int, default=100, help="times lanes_max that pass through `life`")
    add("--settle", type=float, default=90, help="seconds in which the promises must come true")
    add("--verbose", action="store_true", help="print each step, and keep the folder")
    return parser.parse_args(arguments)


def prepare(seed: int, folder: Path, options: argparse.Namespace) -> Run:
    modules = {x: importlib.import_module(f"{workloads.__name__}.{x}") for x in options.workloads}
    topics = [topic for module in modules.values() for topic in module.WORKLOAD.topics]
    patterns = [each for module in modules.values() for each in module.WORKLOAD.patterns]
    tls = any(module.WORKLOAD.tls for module in modules.values())
    (network,) = {module.WORKLOAD.network for module in modules.values()}
    source = source_of() if options.release or options.upgrade else None
    release = {"written_by": source} if source else {}
    cluster = network(folder / "cluster", topics, patterns, tls=tls, **release)
    run = Run(seed, folder, cluster, Random(seed), options.without, echo=options.verbose)
    run.turnover = options.turnover
    for relay in cluster.relays if options.upgrade else cluster.relays[2:3]:
        relay.source = relay.source or source
    for relay in cluster.relays:
        relay.prelude = "".join(PRELUDES.get(each, "") for each in options.without)
    run.workloads = {name: module.WORKLOAD(run) for name, module in modules.items()}
    return run


def do_harm(run: Run, names: Sequence[str] | None, seconds: float) -> None:
    """Go through the faults in random order, again and again, so that none is rare."""
    faults = FAULTS if all(each.common_faults for each in run.workloads.values()) else {}
    faults = faults | {k: v for each in run.workloads.values() for k, v in each.faults().items()}
    due: list[str] = []
    deadline = time.monotonic() + seconds
    while (
        any(x.wants_faults() or (due and x.meets_every_fault) for x in run.workloads.values())
        or time.monotonic() < deadline
    ):
        due = due or run.rng.sample(chosen := list(names or faults), len(chosen))
        run.note("fault", name=due[-1])
        faults[due.pop()](run)
        time.sleep(run.rng.uniform(0, 1.5))
    run.note("fault", name="none")


def settle(run: Run, seconds: float) -> list[Finding]:
    """Return what is still broken when the relays have had time to agree."""
    for workload in run.workloads.values():
        workload.stop()
    deadline = time.monotonic() + seconds
    while True:
        for relay in run.cluster.relays:
            if not relay.runs:
                raise StuckError(f"{relay.name} has ended: {relay.log.read_text()[-600:]}")
            repair_if_damaged(run, relay)
        found = [each for workload in run.workloads.values() for each in workload.findings()]
        if not found or time.monotonic() > deadline:
            return found
        time.sleep(3)


def judge(
    run: Run, now: float, lag: SchedulerLag
) -> tuple[list[Finding], list[Finding], list[str]]:
    """Return broken promises, missed bounds that the lag explains, and lines with figures."""
    history, found, delayed, lines = run.history(), [], [], []
    for name, workload in run.workloads.items():
        found += workload.verdicts(history)
        waits, outages, bound_s = list(workload.waits(history)), run.outages(), workload.bound_s
        if timed := progress.longest(waits, outages, now):
            explained = progress.explained_by_lag(waits, outages, now, bound_s, lag.between)
            (delayed if explained else found).extend(progress.check(history, timed, bound_s))
            lines.append(f"{name}: waited at most {progress.summary(timed)}")
    provoked = {id(x) for each in run.workloads.values() for x in each.provoked_gaps(history)}
    found += alarms.check([x for x in history if id(x) not in provoked], run.cluster.site_of)
    lines += alarms.summary(history)
    lines.append(f"scheduler's lag: {lag.between(run.began, now):.0f} of {now - run.began:.0f} s")
    return found, delayed, lines


def try_seed(seed: int, options: argparse.Namespace) -> str:
    folder = Path(tempfile.mkdtemp(prefix=f"luxrelay-history-{seed}-"))
    os.environ.update({f"XDG_{x}_HOME": str(folder / "xdg") for x in ("STATE", "DATA", "CONFIG")})
    run, summaries, started = prepare(seed, folder, options), [], False
    lag = SchedulerLag()
    lag.start()
    try:
        run.cluster.start()
        for workload in run.workloads.values():
            workload.start()
        started = True
        if options.upgrade:
            upgrade(run)
        do_harm(run, options.faults, options.seconds)
        found = settle(run, options.settle)
        summaries = [f"{name}: {each.summary()}" for name, each in run.workloads.items()]
    except StuckError as error:
        steps = [each for each in run.history() if each.who == "faults"]
        found = [Finding("the system goes on", str(error), steps[-8:])]
    finally:
        ended = time.monotonic()
        lag.close()
        for client in run.clients:
            client.kill()
        for workload in run.workloads.values():
            workload.close()
        run.cluster.close()
    stalls, delayed, figures = judge(run, ended, lag) if started else ([], [], [])
    found, summaries = stalls + found, summaries + figures
    crashes = ((client.name, log) for client in run.clients for log in client.crashes())
    found += [Finding("no application crashes", f"{name}: {log}") for name, log in crashes]
    result = FAILED if found else INCONCLUSIVE if delayed else PASSED
    report(run, result, found + delayed, summaries)
    if options.must_break:
        passed = all(any(word in x.promise for x in found) for word in options.must_break)
        print(f"  {'as' if passed else 'NOT what'} --must-break demands", flush=True)
        result = PASSED if passed else INCONCLUSIVE if delayed else FAILED
    if result != PASSED or options.verbose:
        (folder / "history.txt").write_text(
            "".join(f"{x.line(run.began)}\n" for x in run.history())
        )
        print(f"  kept {folder}", flush=True)
    else:
        shutil.rmtree(folder)
    return result


def report(run: Run, result: str, found: Sequence[Finding], summaries: Sequence[str]) -> None:
    faults = [each["name"] for each in run.history() if each.kind == "fault"][:-1]
    print(f"seed {run.seed}: {result} after {', '.join(faults)}")
    for line in (*summaries, *(f"broken: {each.promise}: {each.what}" for each in found)):
        print(f"  {line}")
    if stories := [each for each in found if each.story]:
        first = [each for each in stories if each.promise == stories[0].promise]
        shortest = min(first, key=lambda each: len(each.story))
        print(f"  the story of: {shortest.what}")
        for event in shortest.story:
            print(f"  {event.line(run.began)}")
    sys.stdout.flush()


def main(arguments: Sequence[str] | None = None) -> int:
    options = parse(arguments)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))  # so that its processes are ended
    results = [try_seed(seed, options) for seed in options.seeds]
    print(f"{results.count(PASSED)} of {len(results)} seeds passed")
    if INCONCLUSIVE in results:
        print("An inconclusive seed is no pass: repeat it on quiet cores.")
    return 1 if FAILED in results else 3 if INCONCLUSIVE in results else 0


if __name__ == "__main__":
    sys.exit(main())
