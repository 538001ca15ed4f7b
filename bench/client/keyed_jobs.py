"""The CPU time of a job with a key and an id, in a group ordered by key, beside the last release.

Each tree runs its own workers against its own three relays, with the files of ``cluster init`` and
no option. The jobs are stored first; their keys are drawn at random. A row has the CPU time of the
workers and the relays together, from the first join until the relays are idle again, less what
idle relays use. The handler reads the key and the id, and each job must run once.

Prints one JSON line a result; its ratio is this tree's time over the release's. The exit code is 1
if a ratio is above `AIM`. ``--alone`` leaves out the release.
It needs a quiet machine: a starved worker counts as slow, and idle time outweighs the jobs.
Usage: ``python -m bench.client.keyed_jobs [SHAPE ...] [--rounds 3] [--scale 1] [--alone]``
"""

import json
import math
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from bench.client.records import Shape
from bench.support.last_release import RELEASE, ROOT, unpack_release
from bench.support.rounds import median_round
from bench.support.systems import WAIT_S, our_servers, parse_options
from bench.support.trees import IDLE_S, Process, Tree, hear, tell

JOBS = 1_000_000
AIM = 1 / 3
POLL_S = 0.1


class Case(NamedTuple):
    """How many keys the jobs are drawn from, and how many processes run them."""

    keys: int
    workers: int


CASES = {
    "100-keys": Case(100, 1),
    "100-keys-3-workers": Case(100, 3),
    "million-keys": Case(1_000_000, 1),
    "million-keys-3-workers": Case(1_000_000, 3),
}


class Cost(NamedTuple):
    """The CPU time of one job in each process."""

    workers_us: list[float]
    relays_us: list[float]
    rate: float

    @property
    def total_us(self) -> float:
        """That of all processes."""
        return sum(self.workers_us) + sum(self.relays_us)

    def __str__(self) -> str:
        """Name the relays by falling time, so that the coordinator is the first."""
        workers = " + ".join(f"{each:.1f}" for each in self.workers_us)
        relays = " + ".join(f"{each:.1f}" for each in sorted(self.relays_us, reverse=True))
        return f"workers {workers}, relays {relays}; {self.rate:,.0f} jobs/s"


def measure(tree: Tree, case: Case, topic: str, jobs: int) -> Cost:
    """Store the jobs and run them."""
    job = Shape(jobs)._asdict() | {"keys": case.keys, "topic": topic}
    with tree.clients(job | {"role": "send_drawn_keys"}, 1) as (sender,):
        tell(sender, "go")
    tree.check_idle()
    with tree.clients(job | {"role": "work_by_key"}, case.workers) as workers:
        with tree.relays_s() as relays_s:
            began = time.monotonic()
            for worker in workers:
                tell(worker, "go")
            wait_until_handled(workers, jobs)
            took_s = time.monotonic() - began
            for worker in workers:
                tell(worker, "stop")
            workers_s = [float(hear(worker)) for worker in workers]
        ids = [each for worker in workers for each in json.loads(hear(worker))]
    if not len(ids) == len(set(ids)) == jobs:
        sys.exit(f"{len(set(ids))} of {jobs} jobs ran, {len(ids)} times in all")
    return Cost(*([1e6 * each / jobs for each in x] for x in (workers_s, relays_s)), jobs / took_s)


def wait_until_handled(workers: list[Process], jobs: int) -> None:
    """Return once the workers have run so many jobs."""
    handled = 0
    progress_at = time.monotonic()
    while handled < jobs:
        time.sleep(POLL_S)
        for worker in workers:
            tell(worker, "count")
        if (count := sum(int(hear(worker)) for worker in workers)) > handled:
            handled = count
            progress_at = time.monotonic()
        elif time.monotonic() - progress_at > WAIT_S:
            sys.exit(f"the group has stopped after {handled} of {jobs} jobs")


def result(name: str, rounds: list[list[Cost]]) -> dict[str, Any]:
    """Return the row of the round whose ratio is the median."""
    ours, theirs = median_round([(each[0], each[-1]) for each in rounds], lambda x: x.total_us)
    is_alone = ours is theirs
    return {
        "part": "keyed-jobs",
        "name": name,
        "value": ours.total_us,
        "unit": "µs of all processes' CPU",
        "against": "" if is_alone else f"{RELEASE}: {theirs.total_us:,.1f} ({theirs})",
        "ratio": None if is_alone else ours.total_us / theirs.total_us,
        "aim": AIM,
        "cpu_us": str(ours),
    }


def main() -> int:
    """Measure and print."""
    options = parse_options("the CPU time of a keyed job, beside the last release", CASES)
    jobs = math.ceil(options.scale * JOBS)
    idle_s = IDLE_S if options.scale >= 0.1 else IDLE_S / 2
    worst = 0.0
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        sources = [ROOT / "src"] if options.alone else [ROOT / "src", unpack_release(home)]
        trees = []
        for number, source in enumerate(sources):
            folder = home / str(number)
            servers = our_servers(folder, replicated=True, source=source, pattern="/jobs/**")
            trees.append(Tree(source, stack.enter_context(servers), folder, idle_s))
        for name in options.shapes:
            rounds = []
            for number in range(options.rounds):
                order = -1 if number % 2 else 1
                topic = f"/jobs/{name}/{number}"
                rounds.append(
                    [measure(x, CASES[name], topic, jobs) for x in trees[::order]][::order]
                )
            row = result(name, rounds)
            print(json.dumps(row), flush=True)
            worst = max(worst, row["ratio"] or 0)
    return int(worst > AIM)


if __name__ == "__main__":
    sys.exit(main())
