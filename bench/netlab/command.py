"""The command of the lab: run scenarios, write the report, say what did not hold."""

import argparse
import json
import multiprocessing
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

from bench.netlab import report, scenario
from bench.netlab.lab import LabNotPermittedError, remove_leftovers, require_permission
from bench.netlab.prediction import CannotSimulateError, predict
from bench.netlab.run import CaseResult, run_scenario
from luxrelay.errors import ScenarioError

NOT_PERMITTED: Final = 3
"""Exit code where the machine permits no lab."""
_LOOK_S: Final = 1.0
OUT: Final = report.ROOT / "build" / "netlab"


def main(words: Sequence[str]) -> int:
    """Run what is asked for; 0 when everything held.

    Returns:
        1 when an expectation did not hold, 2 for wrong arguments, `NOT_PERMITTED` where the machine
        permits no lab.

    """
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help="names, or TOML files")
    parser.add_argument("--short", action="store_true", help=f"those: {', '.join(scenario.SHORT)}")
    parser.add_argument("--able", action="store_true", help="say whether a lab can be made here")
    parser.add_argument("--list", action="store_true", help="say what scenarios there are")
    parser.add_argument(
        "--publish", action="store_true", help="write the last report into the documentation"
    )
    parser.add_argument("--out", type=Path, default=OUT, help="folder of report and nodes")
    parser.add_argument("--jobs", type=int, default=1, help="scenarios at a time, a core each")
    parser.add_argument(
        "--shard", type=_shard, default="1/1", metavar="I/N", help="every N-th, from the I-th on"
    )
    parser.add_argument(
        "--older", type=int, action="append", default=[], help="a relay that runs the last release"
    )
    asked = parser.parse_args(words)
    if asked.jobs < 1:
        parser.error("--jobs is 1 or more")
    if asked.list:
        for name in scenario.names():
            print(f"{name:20} {scenario.load_scenario(name).sentence}")
        return 0
    if asked.publish:
        report.publish(json.loads((asked.out / "report.json").read_text()))
        return 0
    try:
        require_permission()
    except LabNotPermittedError as error:
        print(error if asked.able else f"the network lab cannot run here: {error}", flush=True)
        return NOT_PERMITTED
    if asked.able:
        return 0
    names = asked.scenarios or (scenario.SHORT if asked.short else scenario.names())
    try:
        chosen = [scenario.load_scenario(name) for name in names[asked.shard]]
    except ScenarioError as error:
        print(error)
        return 2
    chosen = [replace(each, older=tuple(asked.older)) for each in chosen]
    return _run(chosen, asked.out, asked.jobs)


def _shard(text: str) -> slice:
    index, count = map(int, text.split("/"))
    if not 1 <= index <= count:
        raise argparse.ArgumentTypeError(f"{text}: I must be from 1 to N")
    return slice(index - 1, None, count)


def _run(chosen: Sequence[scenario.LabScenario], out: Path, jobs: int) -> int:
    for number in (signal.SIGTERM, signal.SIGHUP):
        # As an interrupt does: the network is removed on the way out.
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    where = replace(report.Circumstances.now(), jobs=jobs)
    for name in remove_leftovers():
        _say(f"removed {name}, which a run that was killed had left")
    results: list[CaseResult] = []
    alone = [each for each in chosen if each.alone and jobs > 1]
    others = [each for each in chosen if each not in alone]
    for cases in chain(_results(alone, out / "nodes", 1), _results(others, out / "nodes", jobs)):
        results += cases
        written = report.to_json(results, where)
        report.write(written, out)  # what was measured stays when a later scenario is broken off
    print(f"\n{report.to_markdown(json.loads((out / 'report.json').read_text()))}", end="")
    failed = [result.name for result in results if not result.held]
    print(f"\n{len(results) - len(failed)} of {len(results)} held; {out / 'report.json'}")
    return 1 if failed else 0


def _results(
    chosen: Sequence[scenario.LabScenario], folder: Path, jobs: int
) -> Iterator[list[CaseResult]]:
    """Yield the results of each scenario, in order."""
    if jobs == 1:
        yield from map(partial(_cases, folder), chosen)
        return
    # Processes, since namespaces are named by process id.
    with multiprocessing.get_context("fork").Pool(jobs, _end_once) as pool:
        workers = multiprocessing.active_children()
        results = pool.imap(partial(_cases, folder), chosen)
        while all(worker.is_alive() for worker in workers):  # a pool waits for ever for a dead one
            try:
                yield results.next(_LOOK_S)
            except multiprocessing.TimeoutError:
                continue
            except StopIteration:
                # Not by a signal: a worker that is just being forked forgets it, and never ends.
                pool.close()
                pool.join()
                return
    sys.exit("a process of the lab has ended before its scenario")


def _end_once() -> None:
    """Let the first signal end a worker; the pool's own would break off removing its network."""
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

    def end(number: int, _: object) -> None:
        for each in numbers:
            signal.signal(each, signal.SIG_IGN)
        sys.exit(128 + number)

    for number in numbers:
        signal.signal(number, end)


def _cases(folder: Path, chosen: scenario.LabScenario) -> list[CaseResult]:
    return [_predicted(result) for result in run_scenario(chosen, folder, _say)]


def _predicted(result: CaseResult) -> CaseResult:
    """Return the result with the simulator's prediction beside it."""
    try:
        return replace(result, simulated=predict(result.scenario, result.case))
    except CannotSimulateError as error:
        return replace(result, not_simulated=str(error))


def _say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)
