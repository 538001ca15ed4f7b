"""Run the parts of ``tests/nightly.toml``, one after another, and summarise the results.

A part that fails stops no other. Its output goes to a file under ``build/nightly``, the summary to
standard output and ``summary.txt`` there. Without a name it runs the core, at short settings;
``all`` names every part. ``--go-on`` skips those that passed at this commit with the same settings.

Usage: ``python tools/nightly.py [--short] [--go-on] [--list] [PART ...]``; exit code 1 when a part
failed.
"""

import argparse
import json
import os
import shlex
import signal
import subprocess
import sys
import time
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
FOLDER = ROOT / "build" / "nightly"
TABLE = ROOT / "tests" / "nightly.toml"


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    """One entry of the table, which explains the fields."""

    checks: str
    run: str
    needs: Sequence[str] = ()
    size: Mapping[str, str] = field(default_factory=dict)
    short: Mapping[str, str] = field(default_factory=dict)
    minutes: float = 60
    core: bool = False

    def script(self, *, short: bool) -> str:
        """Return the shell commands, with their variables and what they need."""
        variables = {**self.size, **(self.short if short else {})}
        lines = [f"export {x}={shlex.quote(os.environ.get(x, y))}" for x, y in variables.items()]
        if self.needs:
            lines.append(shlex.join(["make", *(f".make/{each}" for each in self.needs)]))
        return "\n".join([*lines, self.run.strip()])


def read_parts(table: Path = TABLE) -> dict[str, Part]:
    """Return the parts of a table by name."""
    return {name: Part(**values) for name, values in tomllib.loads(table.read_text()).items()}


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
        return f"{state:6} {self.name:18} {self.seconds:8.0f} s  {self.began}  {self.log}{why}"


def environment() -> dict[str, str]:
    """Return the variables that every part gets."""
    defaults = {"JOBS": "2", "WAITING_JOBS": "6", "DAY": f"{datetime.now(UTC):%y%m%d}"}
    # An inner make must not take this run's PART for its own.
    inherited = {x: y for x, y in os.environ.items() if x not in {"MAKEFLAGS", "PART"}}
    return {
        **defaults,
        **inherited,
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()]),
        "PYTHONPATH": str(ROOT / "tests" / "support"),
        "PYTEST_ADDOPTS": "-p no:randomly -o faulthandler_timeout=0",
    }


def run_part(name: str, command: Sequence[str], folder: Path, limit_s: float) -> Result:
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
                env=environment(),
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
    except OSError, subprocess.CalledProcessError:
        return UNKNOWN
    return f"commit {text.stdout.strip()}"


def settings_of(part: Part, *, short: bool) -> list[str]:
    """Return what decides which tests a part runs."""
    return [part.script(short=short), os.environ.get("ARGS", "")]


def passed_before(name: str, settings: list[str], folder: Path) -> Result | None:
    """Return a part's result if it last passed at this commit; none when the tree has changes."""
    try:
        at, words, seconds, began = json.loads((folder / f"{name}{PASSED}").read_text())
    except OSError, ValueError:
        return None
    if at != commit() or at.endswith("-dirty") or at == UNKNOWN:
        return None
    if words != settings:
        return None
    return Result(name=name, code=0, seconds=seconds, log=folder / f"{name}.log", began=began)


def run_and_record(name: str, part: Part, folder: Path, *, short: bool) -> Result:
    """Run a part, and write down for `passed_before` whether it passed."""
    print(f"{datetime.now(UTC):%H:%M:%S} {name}, in {folder / name}.log", flush=True)
    record = folder / f"{name}{PASSED}"
    record.unlink(missing_ok=True)
    at = commit()
    result = run_part(name, ["sh", "-ec", part.script(short=short)], folder, part.minutes * 60)
    print(result.line(), flush=True)
    if result.passed and commit() == at:  # else it is of two commits
        settings = settings_of(part, short=short)
        record.write_text(json.dumps([at, settings, result.seconds, result.began]))
    return result


def main(words: Sequence[str]) -> int:
    """Run the parts that are named, or the core; say what passed."""
    parser = argparse.ArgumentParser(description="the long tests, and what passed")
    parser.add_argument("parts", nargs="*", metavar="PART", help="names from --list, or all")
    parser.add_argument("--table", type=Path, default=TABLE, help="the file of parts")
    parser.add_argument("--folder", type=Path, default=FOLDER, help="where log files go")
    parser.add_argument(
        "--go-on", action="store_true", help="leave out what passed at this commit before"
    )
    parser.add_argument("--short", action="store_true", help="at small settings")
    parser.add_argument("--list", action="store_true", help="describe the parts, and run none")
    arguments = parser.parse_args(words)
    parts = read_parts(arguments.table)
    if arguments.list:
        for name, part in parts.items():
            print(f"{name:19}{'core' if part.core else '':6}{part.checks}")
        return 0
    names = list(parts) if arguments.parts == ["all"] else arguments.parts
    if unknown := sorted(set(names) - set(parts)):
        print(f"no such part: {', '.join(unknown)}; there are {', '.join(parts)}")
        return 2
    short = arguments.short or not names
    folder = arguments.folder
    folder.mkdir(parents=True, exist_ok=True)
    results: list[Result] = []
    for name in names or [name for name, part in parts.items() if part.core]:
        settings = settings_of(parts[name], short=short)
        kept = passed_before(name, settings, folder) if arguments.go_on else None
        results.append(kept or run_and_record(name, parts[name], folder, short=short))
    text = summary(results)
    (folder / "summary.txt").write_text(text)
    print(f"\n{text}", end="", flush=True)
    return 0 if all(each.passed for each in results) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
