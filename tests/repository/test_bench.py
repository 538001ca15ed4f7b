"""The benchmarks: every part has its programs, and a report says what machine it was made on."""

import importlib.util
import json
from pathlib import Path
from types import ModuleType

import pytest

BENCH = Path(__file__).resolve().parents[2] / "bench"


def load(path: Path) -> ModuleType:
    """Return a program as a module."""
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def measure() -> ModuleType:
    """The program that runs the benchmarks."""
    return load(BENCH / "measure.py")


def test_every_part_has_its_programs(measure: ModuleType) -> None:
    """A part that is named is a file, and no program is left out."""
    named = {program.split()[0] for programs in measure.PARTS.values() for program in programs}
    modules = {f"{path.parent.name}.{path.stem}": path for path in BENCH.glob("*/*.py")}
    assert named <= set(modules)
    programs = {name for name, path in modules.items() if "json.dumps(row)" in path.read_text()}
    assert programs <= named, sorted(programs - named)


def test_a_report_names_machine_and_commit(
    measure: ModuleType,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Figures are published with the hardware they were made on (21-50)."""
    row = {
        "part": "bus",
        "name": "decode",
        "value": 5.0,
        "unit": "headers/s",
        "against": "a limit",
        "ratio": 0.5,
        "aim": 0.4,
    }
    monkeypatch.setattr(measure, "FOLDER", tmp_path)
    monkeypatch.setattr(measure, "PARTS", {"bus": ("bus",)})
    monkeypatch.setattr("sys.argv", ["measure.py", "bus"])
    (tmp_path / "bus.py").write_text(f"print({json.dumps(json.dumps(row))})")
    measure.main()
    report = json.loads((tmp_path / "results.json").read_text())
    assert "cores, Python" in report["machine"]
    assert report["commit"]
    assert report["results"] == [row]
    assert "0.50 of" in capsys.readouterr().out


def test_a_program_that_fails_costs_its_own_rows_alone(
    measure: ModuleType,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The rows before a failure and those of the other parts are kept, and the end says so."""
    row = {
        "part": "x", "name": "a", "value": None, "unit": "s", "against": "", "ratio": None,
    }  # fmt: skip
    text = f"print({json.dumps(json.dumps(row))})"
    (tmp_path / "broken.py").write_text(f"{text}\nraise SystemExit(3)")
    (tmp_path / "endless.py").write_text(
        f"{text}\nimport sys, time\nsys.stdout.flush()\ntime.sleep(600)"
    )
    (tmp_path / "sound.py").write_text(text)
    monkeypatch.setattr(measure, "FOLDER", tmp_path)
    monkeypatch.setattr(measure, "TIMEOUT_S", 2)
    monkeypatch.setattr(measure, "PARTS", {"x": ("broken", "endless", "sound")})
    monkeypatch.setattr("sys.argv", ["measure.py"])

    with pytest.raises(SystemExit, match="broken ended with 3; benchmark endless was not done"):
        measure.main()

    assert len(json.loads((tmp_path / "results.json").read_text())["results"]) >= 2
    assert " – " in capsys.readouterr().out


def test_the_pages_show_the_recorded_figures() -> None:
    tool = load(BENCH.parent / "tools" / "record_figures.py")
    runs = json.loads(tool.FIGURES.read_text())
    pages = [path.read_text() for path in tool.PAGES]

    assert [tool.filled(page, runs) for page in pages] == pages
    assert set(runs) <= set(tool.BLOCK.findall("".join(pages)))


def test_only_a_run_of_a_clean_commit_is_recorded(tmp_path, monkeypatch) -> None:
    """Parts that the run lacks keep their figures."""
    tool = load(BENCH.parent / "tools" / "record_figures.py")
    page, figures, results = (tmp_path / name for name in ("page", "figures", "results"))
    for name, value in (("PAGES", [page]), ("FIGURES", figures), ("RESULTS", results)):
        monkeypatch.setattr(tool, name, value)

    def record(part, value, commit):
        row = {"part": part, "name": "x", "value": value, "unit": "s", "against": "", "ratio": 1}
        results.write_text(json.dumps({"machine": "m", "commit": commit, "results": [row]}))
        tool.main()

    tables = "".join(f"<!-- figures: {part} -->\n<!-- /figures -->\n" for part in "ab")
    page.write_text(f"{tables}<!-- figure: a/x --><!-- /figure -->")
    figures.write_text("{}")
    record("a", 1234, "one")
    record("b", 5678, "two")
    with pytest.raises(SystemExit, match="uncommitted"):
        record("a", 9, "two+")

    assert "| x | 1,200 s |" in page.read_text()
    assert "-->1,200<!--" in page.read_text()
    assert "| x | 5,700 s |" in page.read_text()


@pytest.mark.parametrize(("capacity", "machines"), [(200, 51), (2000, 15)])
def test_the_plan_and_the_chosen_rows_follow_the_figures(capacity, machines) -> None:
    """100,000 devices need 17 clusters at 100 messages a second, and never fewer than 5."""
    tool = load(BENCH.parent / "tools" / "record_figures.py")
    row = {"name": "most-replicated", "value": capacity, "unit": "/s", "against": "", "ratio": None}
    runs = {
        "shapes": {"machine": "m", "commit": "one", "results": [row]},
        "group": {"machine": "m", "commit": "two", "results": []},
        "mesh": {"machine": "m", "commit": "three", "results": [row]},
    }
    page = "<!-- row: shapes/most-replicated -->\n<!-- row: group/x -->\n"
    page += "<!-- figure: mesh/most-replicated --><!-- /figure -->\n"
    parts = "<!-- parts --><!-- /parts -->\n"
    page += f"<!-- source --><!-- /source -->{parts}## Next\n{parts}"

    text = tool.filled(f"{page}<!-- plan --><!-- /plan -->", runs)

    assert f"-->{capacity:,} /s |  |  |\n<!-- row: group/x -->not recorded |" in text
    assert "Measured on m, at 2 commits." in text
    assert "-->`shapes` (at an earlier commit), `mesh`<!-- /parts -->\n## Next" in text
    assert "## Next\n<!-- parts -->no run yet<" in text
    assert f"| 5 | {machines} |" in text


def test_a_users_row_has_two_digits_and_a_unit_on_both_sides():
    tool = load(BENCH.parent / "tools" / "record_figures.py")
    row = {"name": "x", "value": 16.301, "unit": "ms at 343/s", "against": "NATS: 1.94"}
    runs = {"a": {"machine": "m", "commit": "one", "results": [row | {"ratio": 0.119}]}}

    text = tool.filled("<!-- row: a/x -->", runs)

    assert text == "<!-- row: a/x -->16 ms at 343/s | NATS: 1.9 ms | 0.12 |"
    assert "-->0.12<!--" in tool.filled("<!-- ratio: a/x --><!-- /ratio -->", runs)


def test_a_row_shows_the_figures_and_the_ratio_of_one_round() -> None:
    median_round = load(BENCH / "support" / "rounds.py").median_round
    assert median_round([(3477, 3000), (4100, 3950), (3000, 3910)]) == (4100, 3950)
    assert median_round([(2, 1), (1, 1)]) == (1, 1)


def test_a_table_has_the_median_run_its_spread_and_its_commit():
    row = {"name": "x", "unit": "s", "against": "", "ratio": None}
    runs = [[row | {"value": value}] for value in (30, 10, 20)]
    rows = load(BENCH / "support" / "rounds.py").median_rows(runs)
    table = load(BENCH.parent / "tools" / "record_figures.py").table

    text = table({"machine": "m", "commit": "one", "results": rows})

    assert "| x | 20 s (10 to 30) |" in text
    assert "Measured at one on m." in text
