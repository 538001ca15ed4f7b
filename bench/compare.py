"""Measure two trees of this project one after the other, and how their results compare.

Each program of a part is run in pairs, once in each tree and each tree first in turn, with this
interpreter: ``--times`` pairs, and further ones until it has had ``--seconds``. Of each result the
median of the pairs' ratios counts. The best run of each tree would not do: a shared machine is at
times twice as fast, and which tree meets such a time is luck. A line of Markdown tells the medians,
this tree over the other (higher is better) and the range of the pairs. Results below ``--floor``
are named; exit code 1 when a part is, by the geometric mean of its speeds.

With ``--cpu`` the programs measure the CPU time of their own process in place of the clock: other
work on the machine hardly changes it, but waits for a disk and other processes are not seen.

Usage: ``python -m bench.compare OTHER_TREE [PART ...] [--times 5] [--seconds 0] [--floor 0.95]
[--cpu]``; parts as in `measure`.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import geometric_mean, median

from bench.measure import PARTS, TIMEOUT_S

HERE = Path(__file__).resolve().parents[1]
BY_CPU = (
    "import runpy, sys, time; time.perf_counter = time.monotonic = time.process_time; "
    "runpy.run_module(sys.argv.pop(1), run_name='__main__', alter_sys=True)"
)
"""Runs a program to which the CPU time of its process is the clock."""
SIZES = frozenset({"B", "bytes", "MiB", "share"})
"""Units of results that are no speeds."""
BROKEN = ""
"""Stands among the results of a program that failed."""
Results = dict[str, tuple[float, str]]
"""Value and unit by name."""


def run(tree: Path, program: str, *, cpu: bool = False) -> Results:
    """Return the results of one program in one tree; none of a program that is not there."""
    name, *arguments = program.split()
    tree = tree.resolve()
    folder, module = tree, f"bench.{name}"
    if not (tree / f"{module.replace('.', '/')}.py").exists():
        # Up to 0.4.0 all programs were in one folder.
        folder, module = tree / "bench", name.rpartition(".")[2]
        if not (folder / f"{module}.py").exists():
            return {}
    done = subprocess.run(
        [sys.executable, "-W", "ignore", *(("-c", BY_CPU) if cpu else ("-m",)), module, *arguments],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
        env=os.environ | {"PYTHONPATH": str(tree / "src")},
    )
    rows = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    if done.returncode:
        sys.stderr.write(f"{program} in {tree} ended with {done.returncode}\n{done.stderr[-800:]}")
    found = {row["name"]: (row["value"], row["unit"]) for row in rows}
    return found | ({BROKEN: (done.returncode, "")} if done.returncode else {})


def is_rate(unit: str) -> bool:
    """Whether more is better."""
    return unit.endswith(("/s", "/CPU s")) or unit == "share"


def pairs(other: Path, program: str, options: argparse.Namespace) -> list[tuple[Results, Results]]:
    """Return the results of the other tree and of this one, pair by pair."""
    found, until = list[tuple[Results, Results]](), time.monotonic() + options.seconds
    while len(found) < options.times or time.monotonic() < until:
        step = -1 if len(found) % 2 else 1
        theirs, ours = [run(x, program, cpu=options.cpu) for x in (other, HERE)[::step]][::step]
        found.append((theirs, ours))
    return found


def compared(runs: Sequence[tuple[Results, Results]]) -> Iterator[tuple[str, str, float, str]]:
    """Yield name, unit, ratio and the cells of a line for each result that both trees have."""
    units = {name: unit for each, _ in runs for name, (_, unit) in each.items()}
    for name, unit in units.items():
        both = [(a[name][0], b[name][0]) for a, b in runs if name in a and name in b]
        if both and name != BROKEN:
            parts = [(ours, theirs) if is_rate(unit) else (theirs, ours) for theirs, ours in both]
            ratios = [above / below if below else 1.0 for above, below in parts]
            theirs, ours = map(median, zip(*both, strict=True))
            spread = f"{min(ratios):.2f} to {max(ratios):.2f} in {len(ratios)}"
            ratio = median(ratios)
            yield name, unit, ratio, f"{theirs:,.4g} | {ours:,.4g} | {ratio:.2f} | {spread}"


def _complete(part: str, runs: Sequence[tuple[Results, Results]]) -> bool:
    """Whether no run here was broken off: the rows that it lacks could be the slow ones."""
    broken = sum(BROKEN in ours for _, ours in runs)
    if broken:
        print(f"broken off: {part}: {broken} of {len(runs)} runs", file=sys.stderr)
    return not broken


def main() -> int:
    """Measure and print; return 1 when a part is below the floor, or was broken off."""
    parser = argparse.ArgumentParser(description="results of two trees beside each other")
    parser.add_argument("other", type=Path, help="the other tree, with a bench folder of its own")
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}")
    parser.add_argument("--times", type=int, default=5, help="least pairs of runs of a program")
    parser.add_argument("--seconds", type=float, default=0, help="least time of a program's pairs")
    parser.add_argument("--floor", type=float, default=0.95)
    parser.add_argument("--cpu", action="store_true", help="CPU time in place of the clock")
    options = parser.parse_args()
    unknown = sorted(set(options.parts) - set(PARTS))
    if unknown:
        parser.error(f"no part {unknown[0]!r}; there are {', '.join(PARTS)}")
    failed = False
    print("| result | unit | other | here | here / other | pairs |\n|---|---|---|---|---|---|")
    for part in options.parts or PARTS:
        speeds = []
        for program in PARTS[part]:
            runs = pairs(options.other, program, options)
            failed |= not _complete(part, runs)
            for name, unit, ratio, cells in compared(runs):
                print(f"| {part}: {name} | {unit} | {cells} |", flush=True)
                speeds += [] if unit in SIZES else [ratio]
                if ratio < options.floor:
                    print(f"below the floor: {part}: {name} {ratio:.2f}", file=sys.stderr)
        mean = geometric_mean(speeds) if speeds and min(speeds) > 0 else 0.0
        print(f"| **{part}**: geometric mean of {len(speeds)} speeds | | | | {mean:.3f} | |")
        failed |= mean < options.floor
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
