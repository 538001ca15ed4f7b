"""Remove one defence at a time, and check that the tests named for it fail.

Mutants are kept for authentication, limits and durability, where a test that passes for the wrong
reason would cost most. Each table of the TOML files under ``tests/mutants`` is one::

    [blob-askers-unbounded]
    defence = "the table of peers that wait for a blob is bounded"
    threat = "blob streams that ask for everything, lie, or are never read"
    tests = ["FILE::TEST"]
    [[blob-askers-unbounded.edits]]
    at = "BlobNotifier.remember"
    old = "self._config.told_max"
    new = "2 ** 31"

``threat`` is the first cell of a row of the attack list, if the defence has one. `Edit` in
``source_edits.py`` describes an edit. Every named test must pass without the edits and fail with
them. The edits are made in a copy of the tree, so nothing is left behind however the run ends.

All mutants take more than an hour. ``--shard`` and ``--sample`` run a part; ``--go-on`` skips those
that were found at this commit, if the tree has no changes. The exit code is 1 when a mutant lives.
"""

import argparse
import json
import os
import queue
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import tomllib
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from nightly import UNKNOWN, commit
from source_edits import Edit, Sources, UnresolvedError

ROOT = Path(__file__).resolve().parents[1]
FOLDER = ROOT / "tests" / "mutants"
FOUND = ROOT / "build" / "mutants.json"
"""Which were found at which commit."""
LIMIT_S = 300
"""Longest run of one test, seconds."""
EACH_S = 30
"""Seconds more for each further test of a run."""
START_S = 40
"""Seconds for a test beside its own time: pytest starts, another mutant is tried meanwhile."""
TIMES = 5
"""A test that takes as many times as long as with its defence waits in vain: it has noticed."""
COPIED = ("src", "tests", "tools", "docs", "deploy", "vectors", "examples", "bench", "changelog.d")
CLIENT = "clients/js"
FILES = ("pyproject.toml", "README.md", "CHANGELOG.md", "constraints.txt", "Makefile", "LICENSE")


@dataclass(frozen=True, slots=True, kw_only=True)
class Mutant:
    """One defence that is taken out."""

    name: str
    defence: str
    threat: str | None = None
    tests: tuple[str, ...]
    edits: tuple[Edit, ...]


def mutants() -> list[Mutant]:
    """Return all of them, by name."""
    found = []
    for path in FOLDER.glob("*.toml"):
        for name, row in tomllib.loads(path.read_text(encoding="utf-8")).items():
            edits = tuple(Edit(**edit) for edit in row.pop("edits"))
            found.append(Mutant(name=name, tests=tuple(row.pop("tests")), edits=edits, **row))
    return sorted(found, key=lambda each: each.name)


def sources(tree: Path = ROOT) -> Sources:
    """Return the code of a tree in which mutants are resolved."""
    return Sources(tree / "src", tree / "tools", tree / CLIENT / "src")


def outdated(found: list[Mutant], code: Sources) -> Iterator[str]:
    """Yield a line for each edit that no longer matches, and each test that is gone."""
    for name, count in Counter(each.name for each in found).items():
        if count > 1:
            yield f"{name}: {count} mutants have this name"
    for mutant in found:
        if not mutant.edits or not mutant.tests:
            yield f"{mutant.name}: needs an edit and a test"
        for edit in mutant.edits:
            try:
                code.find(edit)
            except UnresolvedError as error:
                yield f"{mutant.name}: {error}"
        for test in mutant.tests:
            path, *_, function = test.partition("[")[0].split("::")
            file = ROOT / path
            if not file.exists() or f"def {function}(" not in file.read_text(encoding="utf-8"):
                yield f"{mutant.name}: no test {test}"


def shard(text: str) -> slice:
    """Return the I-th of N parts for ``I/N``; neighbours, which cost alike, are spread out."""
    index, count = map(int, text.split("/"))
    if not 1 <= index <= count:
        raise argparse.ArgumentTypeError(f"{text}: I must be from 1 to N")
    return slice(index - 1, None, count)


def sample(found: list[Mutant], size: int, seed: int) -> list[Mutant]:
    """Return at most ``size`` of them, in their order; the same for the same seed."""
    chosen = random.Random(seed).sample(found, min(size, len(found)))
    return [each for each in found if each in chosen]


def copy_tree(target: Path) -> None:
    """Copy what tests need; the environment stays where it is."""
    target.mkdir(parents=True, exist_ok=True)
    (target / ".make").symlink_to(ROOT / ".make")  # the S3 server of the tests
    for name in (*COPIED, CLIENT):
        ignored = shutil.ignore_patterns("__pycache__", "node_modules")
        shutil.copytree(ROOT / name, target / name, ignore=ignored)
    (target / CLIENT / "node_modules").symlink_to(ROOT / CLIENT / "node_modules")
    for name in FILES:
        shutil.copy2(ROOT / name, target / name)


def took(output: str) -> dict[str, float]:
    """Return the seconds of each test from pytest's list of durations: set up, call and end."""
    found: dict[str, float] = {}
    for seconds, test in re.findall(
        r"^ *(\d+\.\d+)s (?:setup|call|teardown) +(\S.*)$", output, re.MULTILINE
    ):
        found[test] = found.get(test, 0.0) + float(seconds)
    return found


def limit_of(test: str, times: dict[str, float]) -> float:
    """Return the longest run of a named test without its defence, seconds.

    Args:
        test: A test, or all of its parameters, or all tests of a class or file.
        times: What each took with every defence.

    """
    own = sum(
        seconds
        for name, seconds in times.items()
        if name == test or name.startswith((f"{test}[", f"{test}::"))
    )
    return min(LIMIT_S, START_S + TIMES * own)


def run(
    tree: Path, tests: tuple[str, ...], jobs: int = 0, *, limit_s: float | None = None
) -> tuple[int, str]:
    """Return pytest's exit code and output for ``tests`` in ``tree``; 1 when it took too long.

    What is compiled is kept beside the tree: each node that a test starts imports 400 modules.
    """
    if limit_s is None:
        limit_s = LIMIT_S + EACH_S * (len(tests) - 1)
    environment = os.environ | {"PYTHONPATH": str(tree / "src")}
    if tree != ROOT:
        environment["PYTHONPYCACHEPREFIX"] = str(tree.parent / "pycache")
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
    options = ["-q", "-x", "-p", "no:cacheprovider", "-p", "no:randomly", "--durations=0"]
    if jobs:
        options += ["-n", str(jobs), "--dist", "worksteal"]
    command = [sys.executable, "-m", "pytest", *options, *tests]
    with subprocess.Popen(
        command, cwd=tree, env=environment, stdin=subprocess.DEVNULL, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True,
    ) as started:  # fmt: skip
        try:
            output, _ = started.communicate(timeout=limit_s)
        except subprocess.TimeoutExpired:
            return 1, f"above {limit_s:.0f} s"
        finally:
            # Nodes of a test that was ended, or failed, would run on beside the next mutant.
            with suppress(ProcessLookupError):
                os.killpg(started.pid, signal.SIGKILL)
    return started.returncode, output


def trial(mutant: Mutant, place: Path, times: dict[str, float]) -> str:
    """Return what is wrong; nothing when every named test fails without the defence.

    Args:
        mutant: Which.
        times: What each test took with every defence, seconds.
        place: A folder of which nobody else makes use meanwhile. A later mutant there finds what
            was compiled of the files that are no others': an edited file has another time.

    """
    tree = place / "tree"
    shutil.rmtree(tree, ignore_errors=True)
    copy_tree(tree)
    try:
        edited = sources(tree).edited(mutant.edits)
    except UnresolvedError as error:
        return f"does not apply: {error}"
    for path, text in edited.items():
        path.write_text(text, encoding="utf-8")
    for test in mutant.tests:
        code, output = run(tree, (test,), limit_s=limit_of(test, times))
        if code != 1:
            said = "lives: its test passes" if code == 0 else f"pytest ended with {code}"
            return f"{said}: {test}\n{output[-600:] if code else ''}".strip()
    return ""


def trials(found: list[Mutant], jobs: int, times: dict[str, float]) -> Iterator[tuple[Mutant, str]]:
    """Yield each mutant with what is wrong, in order; ``jobs`` are tried at a time."""
    places: queue.SimpleQueue[Path] = queue.SimpleQueue()

    def tried(mutant: Mutant) -> str:
        place = places.get()
        try:
            return trial(mutant, place, times)
        finally:
            places.put(place)

    with (
        tempfile.TemporaryDirectory(prefix="luxrelay-mutants-") as folder,
        ThreadPoolExecutor(jobs) as pool,
    ):
        for number in range(jobs):
            places.put(Path(folder, str(number)))
        yield from zip(found, pool.map(tried, found), strict=True)


def found_before(now: str, kept: Path = FOUND) -> set[str]:
    """Return the names of those that were found at a commit; none in a tree with changes."""
    try:
        said = json.loads(kept.read_text())
    except OSError, ValueError:
        return set()
    whole = now != UNKNOWN and not now.endswith("-dirty")
    return set(said["found"]) if whole and said.get("commit") == now else set()


def keep(now: str, found: set[str], kept: Path = FOUND) -> None:
    """Write down which were found, for `found_before`."""
    kept.parent.mkdir(parents=True, exist_ok=True)
    kept.write_text(json.dumps({"commit": now, "found": sorted(found)}, indent=1))


def main() -> int:
    """Run the named mutants, or all."""
    parser = argparse.ArgumentParser(description="take defences out; the named tests must fail")
    parser.add_argument("names", nargs="*", metavar="NAME", help="mutants to run; default all")
    parser.add_argument(
        "--shard", type=shard, default="1/1", metavar="I/N", help="only the I-th of N equal parts"
    )
    parser.add_argument("--sample", type=int, metavar="N", help="only N, chosen at random")
    parser.add_argument("--seed", type=int, default=0, metavar="S", help="seed of the sample")
    parser.add_argument("--jobs", type=int, default=2, help="mutants at a time")
    parser.add_argument(
        "--go-on", action="store_true", help="leave out what was found at this commit before"
    )
    parser.add_argument(
        "--check", action="store_true", help="run nothing; list edits and tests that are outdated"
    )
    arguments = parser.parse_args()
    if arguments.check:
        faults = list(outdated(mutants(), sources()))
        print(*faults, f"{len(faults)} outdated", sep="\n")
        return 1 if faults else 0
    now = commit()
    before = found_before(now) if arguments.go_on else set()
    found = mutants()
    if unknown := set(arguments.names) - {each.name for each in found}:
        parser.error(f"no such mutant: {', '.join(sorted(unknown))}")
    found = [each for each in found if not arguments.names or each.name in arguments.names]
    found = found[arguments.shard]
    if arguments.sample is not None:
        found = sample(found, arguments.sample, arguments.seed)
    if skipped := sum(each.name in before for each in found):
        print(f"{skipped} were found at this commit before", flush=True)
    found = [each for each in found if each.name not in before]
    if not found:
        return 0
    tests = tuple(sorted({test for each in found for test in each.tests}))
    code, output = run(ROOT, tests, arguments.jobs)
    if code:
        print(f"the named tests must pass first:\n{output[-3000:]}")
        return 1
    wrong = 0
    for mutant, fault in trials(found, arguments.jobs, took(output)):
        wrong += bool(fault)
        if not fault and commit() == now:
            before.add(mutant.name)
            keep(now, before)
        print(
            f"{'ALIVE ' if fault else 'found '} {mutant.name}: {fault or mutant.defence}",
            flush=True,
        )
    print(f"{len(found) - wrong} passed, {wrong} failed")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
