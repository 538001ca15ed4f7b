"""The longer runs: no part stops the others, and what failed is said."""

import importlib.util
import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def nightly(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """The program."""
    path = ROOT / "tools" / "nightly.py"
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, path.stem, module)
    spec.loader.exec_module(module)
    return module


def test_each_part_is_valid_shell_and_needs_what_make_can_install(nightly):
    parts = nightly.read_parts().values()
    scripts = "\n".join(part.script(short=True) for part in parts)
    needs = {f".make/{each}" for part in parts for each in part.needs}

    subprocess.run(["sh", "-n"], input=scripts, text=True, check=True)  # noqa: S607
    subprocess.run(["make", "--dry-run", *needs], cwd=ROOT, capture_output=True, check=True)  # noqa: S607
    paths = set(re.findall(r"\b(?:tests|tools)/[\w/.]+(?![\w/.*])", scripts))
    assert not {path for path in paths if not (ROOT / path).exists()}


def test_every_workload_of_the_history_checker_is_in_some_part(nightly):
    scripts = " ".join(part.run for part in nightly.read_parts().values())
    named = {x for names in re.findall(r"--workloads (\S+)", scripts) for x in names.split(",")}
    files = {path.stem for path in (ROOT / "tests/history/workloads").glob("[a-z]*.py")}

    assert files - named == {"progress"}  # the default


TABLE = """
[browser]
checks = "pages"
run = "echo said by browser"

[mutants]
checks = "defences"
run = "echo said by mutants; exit 3"

[fuzz]
checks = "decoders"
run = 'echo said by fuzz for $FUZZ_S s; test -z "$BROKEN"'
size = { FUZZ_S = "150" }
short = { FUZZ_S = "3" }
core = true

[strangers]
checks = "budgets"
run = "echo said by strangers"
short = { SAMPLE = "4" }
"""


@pytest.fixture
def table(tmp_path):
    """A table in which the part that is called mutants fails, and the others do not."""
    (tmp_path / "table.toml").write_text(TABLE)
    return str(tmp_path / "table.toml")


@pytest.mark.parametrize(
    ("words", "given", "seconds"), [([], None, 3), (["fuzz"], None, 150), (["fuzz"], "7", 7)]
)
def test_the_core_is_short_and_the_caller_overrides_a_size(
    nightly, table, tmp_path, monkeypatch, *, words, given, seconds
):
    if given:
        monkeypatch.setenv("FUZZ_S", given)

    assert nightly.main(["--table", table, "--folder", str(tmp_path), *words]) == 0

    (log,) = tmp_path.glob("*.log")
    assert log.read_text().endswith(f"said by fuzz for {seconds} s\n")


def test_a_part_that_fails_stops_no_other_and_is_told(
    nightly: ModuleType, table: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The exit code says so, and the summary has its last lines."""
    folder = tmp_path / "logs"
    words = ["--table", table, "--folder", str(folder), "browser", "mutants", "fuzz"]

    assert nightly.main(words) == 1

    told = (folder / "summary.txt").read_text()
    assert told in capsys.readouterr().out
    assert "2 of 3 parts passed" in told
    assert re.search(r"^FAILED mutants .*\(3\)$", told, re.MULTILINE)
    assert "  said by mutants" in told
    assert "said by fuzz" in (folder / "fuzz.log").read_text()
    assert nightly.main(["--table", table, "--folder", str(folder), "browser"]) == 0


def test_a_night_goes_on_where_it_was_ended(
    nightly: ModuleType, table: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What held at the same commit with the same values is not run again, what failed is."""
    folder = tmp_path / "logs"
    words = ["--table", table, "--folder", str(folder), "--go-on", "browser", "mutants", "fuzz"]
    monkeypatch.setattr(nightly, "commit", lambda: "commit 1234567")

    def ran() -> set[str]:
        for each in folder.glob("*.log"):
            each.write_text("of the time before")
        nightly.main(words)
        return {each.stem for each in folder.glob("*.log") if "said by" in each.read_text()}

    assert nightly.main(words) == 1
    assert ran() == {"mutants"}
    assert "2 of 3 parts passed" in (folder / "summary.txt").read_text()
    words.append("strangers")
    assert ran() == {"mutants", "strangers"}
    words.append("--short")
    assert ran() == {"mutants", "fuzz", "strangers"}  # the browser's settings are the same
    assert ran() == {"mutants"}
    monkeypatch.setattr(nightly, "commit", lambda: "commit 1234567-dirty")
    assert ran() == {"browser", "mutants", "fuzz", "strangers"}
    monkeypatch.setattr(nightly, "commit", lambda: "commit 89abcde")
    assert ran() == {"browser", "mutants", "fuzz", "strangers"}
    (folder / f"fuzz{nightly.PASSED}").write_text("{")
    assert ran() == {"mutants", "fuzz"}


def test_the_last_result_counts(nightly, table, tmp_path, monkeypatch):
    monkeypatch.setattr(nightly, "commit", lambda: "commit 1234567")
    words = ["--folder", str(tmp_path / "logs"), "--table", table, "fuzz"]
    assert nightly.main(words) == 0
    monkeypatch.setenv("BROKEN", "1")

    assert nightly.main([*words, "--go-on"]) == 0
    assert nightly.main(words) == 1
    assert nightly.main([*words, "--go-on"]) == 1


def test_a_part_that_ran_over_two_commits_counts_for_neither(nightly, table, tmp_path, monkeypatch):
    words, commits = ["--folder", str(tmp_path / "logs"), "fuzz"], ["commit 1234567", "commit 89a"]
    for at in commits:
        changing = iter(commits)
        monkeypatch.setattr(nightly, "commit", lambda each=changing: next(each, commits[-1]))
        monkeypatch.setenv("BROKEN", "")
        assert nightly.main([*words, "--table", table]) == 0
        monkeypatch.setenv("BROKEN", "1")
        monkeypatch.setattr(nightly, "commit", lambda at=at: at)

        assert nightly.main([*words, "--go-on", "--table", table]) == 1


def test_a_part_that_hangs_is_ended_with_all_it_started(
    nightly: ModuleType, tmp_path: Path
) -> None:
    """It has its time, and then the next part has its own."""
    hang = "import threading; threading.Event().wait()"

    ended = nightly.run_part("hangs", [sys.executable, "-c", hang], tmp_path, 0.2)
    other = nightly.run_part("ends", [sys.executable, "-c", ""], tmp_path, 60)

    assert ended.code is None
    assert not ended.passed
    assert "too long" in ended.line()
    assert other.passed


def test_a_part_that_cannot_be_run_has_failed(nightly: ModuleType, tmp_path: Path) -> None:
    """Nothing is in its way but its own line."""
    assert not nightly.run_part("lost", [str(tmp_path / "nowhere")], tmp_path, 60).passed


def test_an_unknown_part_is_refused(nightly: ModuleType) -> None:
    """Before anything is run."""
    assert nightly.main(["nonsense"]) == 2
