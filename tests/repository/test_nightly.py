"""The longer runs: each part is a target, none stops the others, and what failed is said."""

from __future__ import annotations

import importlib.util
import re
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


def test_each_part_is_a_target(nightly: ModuleType) -> None:
    """What make is told is a target of the Makefile with a line of help."""
    targets = set(re.findall(r"^([a-z-]+):.*## ", (ROOT / "Makefile").read_text(), re.MULTILINE))

    for name in nightly.PARTS:
        assert {word for word in nightly.arguments_of(name) if "=" not in word} <= targets


def test_the_list_describes_the_parts_and_runs_none(nightly, tmp_path, capsys):
    assert nightly.main(["--list", "--folder", str(tmp_path / "logs"), "--short", "fuzz"]) == 0

    assert capsys.readouterr().out.splitlines() == [
        "fuzz: every decoder survives coverage-guided fuzzing",
        "    make fuzz FUZZ_S=150 FUZZ_S=3",
    ]
    assert not (tmp_path / "logs").exists()


@pytest.fixture
def maker(tmp_path: Path) -> str:
    """A program in make's place: the part that is called mutants fails, the others do not."""
    program = tmp_path / "maker"
    program.write_text(
        f"#!{sys.executable}\nimport sys\nprint('said by', sys.argv[2])\n"
        "sys.exit(3 if 'mutants' in sys.argv else 0)\n"
    )
    program.chmod(0o700)
    return str(program)


def test_a_part_that_fails_stops_no_other_and_is_told(
    nightly: ModuleType, maker: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The exit code says so, and the summary has its last lines."""
    folder = tmp_path / "logs"
    words = ["--make", maker, "--folder", str(folder), "browser", "mutants-1", "fuzz"]

    assert nightly.main(words) == 1

    told = (folder / "summary.txt").read_text()
    assert told in capsys.readouterr().out
    assert "2 of 3 parts passed" in told
    assert re.search(r"^FAILED mutants-1 .*\(3\)$", told, re.MULTILINE)
    assert "  said by mutants" in told
    assert "said by fuzz" in (folder / "fuzz.log").read_text()
    assert nightly.main(["--make", maker, "--folder", str(folder), "browser"]) == 0


def test_a_night_goes_on_where_it_was_ended(
    nightly: ModuleType, maker: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What held at the same commit with the same values is not run again, what failed is."""
    folder = tmp_path / "logs"
    words = ["--make", maker, "--folder", str(folder), "--go-on", "browser", "mutants-1", "fuzz"]
    monkeypatch.setattr(nightly, "commit", lambda: "commit 1234567")

    def ran() -> set[str]:
        for each in folder.glob("*.log"):
            each.write_text("of the time before")
        nightly.main(words)
        return {each.stem for each in folder.glob("*.log") if "said by" in each.read_text()}

    assert nightly.main(words) == 1
    assert ran() == {"mutants-1"}
    assert "2 of 3 parts passed" in (folder / "summary.txt").read_text()
    words.append("strangers")
    assert ran() == {"mutants-1", "strangers"}
    words.append("--short")
    assert ran() == {"mutants-1", "fuzz", "strangers"}  # the browser's settings are the same
    assert ran() == {"mutants-1"}
    monkeypatch.setattr(nightly, "commit", lambda: "commit 1234567-dirty")
    assert ran() == {"browser", "mutants-1", "fuzz", "strangers"}
    monkeypatch.setattr(nightly, "commit", lambda: "commit 89abcde")
    assert ran() == {"browser", "mutants-1", "fuzz", "strangers"}
    (folder / f"fuzz{nightly.PASSED}").write_text("{")
    assert ran() == {"mutants-1", "fuzz"}


def test_runs_of_some_parts_add_up_and_the_last_result_counts(
    nightly, maker, tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(nightly, "commit", lambda: "commit 1234567")
    folder, broken = ["--folder", str(tmp_path / "logs")], ["--make", str(tmp_path / "nowhere")]
    assert nightly.main([*folder, "--make", maker, "browser"]) == 0
    assert nightly.main([*folder, "--make", maker, "fuzz"]) == 0

    assert nightly.main([*folder, *broken, "--go-on", "browser", "fuzz"]) == 0

    assert nightly.main([*folder, *broken, "fuzz"]) == 1
    capsys.readouterr()
    assert nightly.main([*folder, *broken, "--go-on", "browser", "fuzz"]) == 1
    assert "1 of 2 parts passed" in capsys.readouterr().out


def test_a_part_that_ran_over_two_commits_counts_for_neither(nightly, maker, tmp_path, monkeypatch):
    words, commits = ["--folder", str(tmp_path / "logs"), "fuzz"], ["commit 1234567", "commit 89a"]
    for at in commits:
        changing = iter(commits)
        monkeypatch.setattr(nightly, "commit", lambda each=changing: next(each, commits[-1]))
        assert nightly.main([*words, "--make", maker]) == 0
        monkeypatch.setattr(nightly, "commit", lambda at=at: at)

        assert nightly.main([*words, "--go-on", "--make", str(tmp_path / "nowhere")]) == 1


def test_a_part_that_hangs_is_ended_with_all_it_started(
    nightly: ModuleType, tmp_path: Path
) -> None:
    """It has its time, and then the next part has its own."""
    hang = "import threading; threading.Event().wait()"

    ended = nightly.run_part("hangs", [sys.executable, "-c", hang], tmp_path, 0.2)
    other = nightly.run_part("ends", [sys.executable, "-c", ""], tmp_path)

    assert ended.code is None
    assert not ended.passed
    assert "too long" in ended.line()
    assert other.passed


def test_a_part_that_cannot_be_run_has_failed(nightly: ModuleType, tmp_path: Path) -> None:
    """Nothing is in its way but its own line."""
    assert not nightly.run_part("lost", [str(tmp_path / "nowhere")], tmp_path).passed


def test_an_unknown_part_is_refused(nightly: ModuleType) -> None:
    """Before anything is run."""
    assert nightly.main(["nonsense"]) == 2
