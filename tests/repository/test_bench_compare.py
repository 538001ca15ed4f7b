"""Two trees are compared pair by pair, each result by its own direction."""

import importlib.util
import sys
from pathlib import Path
from types import ModuleType

import pytest

BENCH = Path(__file__).resolve().parents[2] / "bench"


@pytest.fixture
def compare(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """The program."""
    spec = importlib.util.spec_from_file_location("compare", BENCH / "compare.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "compare", module)
    spec.loader.exec_module(module)
    return module


def tree(folder: Path, value: float, pause_ms: float) -> Path:
    """Make a tree whose one benchmark has these results."""
    (folder / "bench").mkdir(parents=True)
    rows = "".join(
        f"print(json.dumps({{'name': {name!r}, 'value': {number}, 'unit': {unit!r}}}))\n"
        for name, number, unit in (("puts", value, "puts/s"), ("p99", pause_ms, "ms"))
    )
    (folder / "bench" / "store.py").write_text(f"import json\n{rows}")
    return folder


def test_a_result_below_the_floor_is_named(
    compare: ModuleType,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """More a second is better, fewer milliseconds are; what is only there is passed over."""
    other = tree(tmp_path / "other", 100.0, 10.0)
    monkeypatch.setattr(compare, "HERE", tree(tmp_path / "here", 90.0, 5.0))
    (tmp_path / "here/bench/storage").mkdir()  # the other tree has no folders, as a release
    (tmp_path / "here/bench/store.py").rename(tmp_path / "here/bench/storage/store.py")
    monkeypatch.setattr(compare, "PARTS", {"store": ("storage.store", "nothing")})

    monkeypatch.setattr(sys, "argv", ["compare", str(other), "store", "--times", "1"])
    assert compare.main() == 0  # the part as a whole is faster
    said = capsys.readouterr()
    assert "| store: puts | puts/s | 100 | 90 | 0.90 |" in said.out
    assert "| store: p99 | ms | 10 | 5 | 2.00 |" in said.out
    assert said.err == "below the floor: store: puts 0.90\n"

    monkeypatch.setattr(
        sys, "argv", ["compare", str(other), "--times", "1", "--floor", "1.35", "--cpu"]
    )
    assert compare.main() == 1


def test_a_program_that_is_broken_off_fails_its_part(
    compare: ModuleType,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """However good the rows before are."""
    other, here = tree(tmp_path / "other", 1.0, 1.0), tree(tmp_path / "here", 2.0, 1.0)
    with (here / "bench" / "store.py").open("a") as program:
        program.write("raise SystemExit(3)")
    monkeypatch.setattr(compare, "HERE", here)
    monkeypatch.setattr(compare, "PARTS", {"store": ("store",)})
    monkeypatch.setattr(sys, "argv", ["compare", str(other), "--times", "1"])

    assert compare.main() == 1
    assert "broken off: store: 1 of 1 runs" in capsys.readouterr().err


def test_one_lucky_run_decides_nothing(compare: ModuleType) -> None:
    """The median of the pairs counts, and their range is told."""
    runs = [({"a": (x, "x/s")}, {"a": (y, "x/s")}) for x, y in ((10, 9), (20, 10), (10, 11))]

    assert [*compare.compared(runs)] == [("a", "x/s", 0.9, "10 | 10 | 0.90 | 0.50 to 1.10 in 3")]
