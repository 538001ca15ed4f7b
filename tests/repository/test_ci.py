"""The tiers of tests: CI runs the README's commands, and every test belongs to some tier."""

import functools
import itertools
import re
import shlex
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tools"))

import nightly  # noqa: E402  it is in tools

CI = re.findall(r"^make (.+)$", (ROOT / ".ci" / "run").read_text(), re.MULTILINE)
MODULE_MARKS = re.compile(r"^pytestmark = (?:\[.*?\]|.*?)$", re.MULTILINE | re.DOTALL)
TIER_MARKERS = ("slow", "spark", "long")


@functools.cache
def pytest_runs(*targets):
    """Return the arguments of each run of pytest that make would start."""
    dry = subprocess.run(
        ["make", "--dry-run", *targets],  # noqa: S607  wherever make is
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    return runs_in(dry.stdout)


def runs_in(script):
    """Return the arguments of each run of pytest in some lines of shell."""
    lines = script.replace("\\\n", " ").splitlines()
    return [shlex.split(line) for line in lines if re.search(r"(^|[/ ])pytest ", line)]


def selects(words, file, markers):
    """Return whether a run of pytest has the tests of a file that carry these markers."""
    paths = [word for word in words if word.startswith("tests")]
    ignored = [word.removeprefix("--ignore=") for word in words if word.startswith("--ignore=")]
    expression = words[words.index("-m") + 1] if "-m" in words else "True"
    return (
        any(file.is_relative_to(path) for path in paths)
        and not any(file.is_relative_to(path) for path in ignored)
        and eval(expression, {}, defaultdict(bool, dict.fromkeys(markers, True)))  # noqa: S307
    )


def kinds_of_tests():
    """Yield each test file with each set of tier markers that one of its tests may carry."""
    for path in sorted((ROOT / "tests").rglob("test_*.py")):
        text = path.read_text()
        whole = "".join(MODULE_MARKS.findall(text))
        always = [name for name in TIER_MARKERS if f"mark.{name}" in whole]
        some = [name for name in TIER_MARKERS if f"mark.{name}" in text and name not in always]
        for count in range(len(some) + 1):
            for more in itertools.combinations(some, count):
                yield path.relative_to(ROOT), (*always, *more)


def test_ci_begins_with_the_readmes_commands():
    """A newcomer's first two commands are the ones that every submission passes."""
    readme = (ROOT / "README.md").read_text()

    assert CI[:2] == ["demo", "test"]
    assert "\n    make demo\n    make test\n" in readme


def test_every_test_runs_in_ci_or_at_night():
    """A new folder of tests, or a new mix of markers, needs a target or a part that runs it."""
    scripts = "\n".join(part.run for part in nightly.read_parts().values())
    runs = [*pytest_runs(*" ".join(CI).split()), *runs_in(scripts)]

    left_out = [kind for kind in kinds_of_tests() if not any(selects(run, *kind) for run in runs)]

    assert not left_out


def test_every_path_that_a_tier_names_exists():
    """Or a moved file stops a later tier before its first test."""
    scripts = "\n".join(part.run for part in nightly.read_parts().values())
    runs = [*pytest_runs(*" ".join(CI).split()), *runs_in(scripts)]
    paths = {word.partition("::")[0] for run in runs for word in run if word.startswith("tests")}

    assert [path for path in sorted(paths) if not (ROOT / path).exists()] == []


def test_make_test_leaves_out_the_integration_tests():
    """The selection above can fail: it does for the first tier alone."""
    (run,) = pytest_runs("test")

    assert selects(run, Path("tests/end_to_end/test_main_job.py"), ["spark"])
    assert not selects(run, Path("tests/integration/node/test_node.py"), [])
    assert not selects(run, Path("tests/unit/bus/crypto/test_kzg.py"), ["slow"])
