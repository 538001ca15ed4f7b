"""Record the last run of ``make bench`` as the figures of the manual.

    make bench PART="defaults group"
    python tools/record_figures.py

Each part of the run that bench/figures.md shows is kept in docs/explanation/figures.json. The
pages are then written from that file, at these marks:

    <!-- figures: PART --> … <!-- /figures -->       a table of the part's rows
    <!-- figure: PART/ROW --> … <!-- /figure -->     the value of one row
    <!-- ratio: PART/ROW --> … <!-- /ratio -->       its ratio alone
    <!-- row: PART/ROW --> …                         its cells, to the end of the line
    <!-- plan --> … <!-- /plan -->                   the machines for a fleet of devices
    <!-- source --> … <!-- /source -->               where the page's figures were measured
    <!-- parts --> … <!-- /parts -->                 the parts of its section, and which are older

The pages have two significant digits, since the machine's speed varies by more than that.
"""

import json
import math
import re
import sys
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[1]
RESULTS: Final = ROOT / "bench" / "results.json"
FIGURES: Final = ROOT / "docs" / "explanation" / "figures.json"
PAGES: Final = (
    FIGURES.with_name("performance.md"),
    ROOT / "README.md",
    RESULTS.with_name("figures.md"),
)
BLOCK: Final = re.compile(r"<!-- figures: ([\w-]+) -->\n.*?<!-- /figures -->", re.DOTALL)
VALUE: Final = re.compile(r"<!-- (figure|ratio): ([\w-]+)/(.+?) -->.*?<!-- /\1 -->")
ROW: Final = re.compile(r"<!-- row: ([\w-]+)/(.+?) -->.*")
PLAN: Final = re.compile(r"<!-- plan -->.*?<!-- /plan -->", re.DOTALL)
SOURCE: Final = re.compile(r"<!-- source -->.*?<!-- /source -->")
PARTS: Final = re.compile(r"<!-- parts -->.*?<!-- /parts -->")
SECTION: Final = re.compile(r"^(?=## )", re.MULTILINE)
RATIO_ONLY: Final = re.compile(r", with speedups$|^packed, three relays listed$")
"""Rows that repeat another row's measure in rounds of their own, for the sake of a ratio."""
PEER_REPEATS: Final = frozenset({"ten times the records"})
"""The same for the figure that a row is compared with."""

# The assumptions of the plan; bench/figures.md states them.
FLEETS: Final = (10_000, 100_000)
INTERVAL_S: Final = 60
RETENTION_S: Final = 3_600
STORED_BYTES: Final = 100 + 700
CLUSTER_DEVICES: Final = 20_000
CAPACITY_ROWS: Final = ("most-replicated", "senders-replicated")
"""The first that is recorded counts. In the second, the clients take CPU time from the relays."""

Runs = dict[str, Any]


def table(run: dict[str, Any]) -> str:
    """Return a run as Markdown."""
    with_cpu = any("cpu_us" in row for row in run["results"])
    heads = ["Measure", "LuxRelay", "Compared with", "Ratio", *["µs CPU a message"] * with_cpu]
    rows = [
        [row["name"], *_cells(row), _all_rounded(row.get("cpu_us", ""))] for row in run["results"]
    ]
    has_spread = any("spread" in row for row in run["results"])
    spread = "Brackets give the lowest and highest run" if has_spread else "No spread was recorded"
    return f"{_markdown(heads, rows)}\n\nMeasured at {run['commit']} on {run['machine']}. {spread}."


def plan(runs: Runs) -> str:
    """Return the machines that fleets need, from the measured capacity of a cluster."""
    capacity = next(filter(None, (_find(runs, "shapes", name) for name in CAPACITY_ROWS)))
    rate = float(f"{capacity['value']:.2g}") / 2
    rows = []
    for devices in FLEETS:
        load = devices / INTERVAL_S
        by_rate, by_devices = math.ceil(load / rate), math.ceil(devices / CLUSTER_DEVICES)
        clusters = max(by_rate, by_devices)
        disk_mb = load / clusters * RETENTION_S * STORED_BYTES / 1e6
        values = devices, load, by_rate, by_devices, 3 * clusters, disk_mb
        rows.append([f"{value:,.0f}" for value in values])
    heads = ["Devices", "Messages a second", "Clusters for that rate"]
    heads += ["Clusters for the devices", "Machines", "MB stored on each"]
    basis = f"half of the {_rounded(capacity['value'])} that three relays took from many senders"
    return f"A cluster is given {rate:,.0f} messages a second, {basis}.\n\n{_markdown(heads, rows)}"


def source(page: str, runs: Runs) -> str:
    """Return a sentence on the machines and commits of a page's figures."""
    recorded = [runs[part] for part in _parts(page, runs)]
    machines = " and ".join(sorted({run["machine"] for run in recorded}))
    commits = len({run["commit"] for run in recorded})
    return f"Measured on {machines}, at {'one commit' if commits == 1 else f'{commits} commits'}."


def parts_shown(section: str, page: str, runs: Runs) -> str:
    """Return the parts of a section, and mark those that are older than the page's last run."""
    commits = [runs[part]["commit"] for part in _parts(page, runs)]
    names = [
        f"`{part}`" + ("" if runs[part]["commit"] == commits[-1] else " (at an earlier commit)")
        for part in _parts(section, runs)
    ]
    return ", ".join(names) or "no run yet"


def _parts(text: str, runs: Runs) -> list[str]:
    """Return the parts that have a figure in a text, in the order in which they were recorded."""
    shown = ROW.findall(text) + [each[1:] for each in VALUE.findall(text)]
    parts = {part for part, name in shown if _find(runs, part, name)}
    return [part for part in runs if part in parts]


def _find(runs: Runs, part: str, name: str) -> dict[str, Any] | None:
    rows = runs[part]["results"] if part in runs else []
    return next((row for row in rows if row["name"] == name), None)


def _cells(row: dict[str, Any]) -> list[str]:
    peer, colon, figure = row["against"].rpartition(": ")
    if RATIO_ONLY.search(row["name"]):
        return ["", peer or figure, _rounded(row["ratio"]) + _range(row.get("ratio_spread"))]
    against = f"{peer}{colon}{_all_rounded(figure)}" if colon else figure
    against = peer if row["name"] in PEER_REPEATS else against
    spread = _range(row.get("spread"))
    return [f"{_rounded(row['value'])} {row['unit']}{spread}", against, _rounded(row["ratio"])]


def _range(ends: list[float] | None) -> str:
    return f" ({' to '.join(map(_rounded, ends))})" if ends else ""


def _all_rounded(text: str) -> str:
    return re.sub(r"\d+(,\d+)*(\.\d+)?", lambda x: _rounded(float(x[0].replace(",", ""))), text)


def _rounded_cells(row: dict[str, Any]) -> list[str]:
    def peer(found: re.Match[str]) -> str:
        unit = found[2] or f" {row['unit'].split()[0]}"
        return f": {_rounded(float(found[1].replace(',', '')))}{unit}"

    against = re.sub(r"nats-py and JetStream[^:]*", "JetStream", row["against"])
    against = re.sub(r": ([\d,.]+)(.*)", peer, against)
    against = against.partition(":")[0] if row["name"] in PEER_REPEATS else against
    return [f"{_rounded(row['value'])} {row['unit']}", against, _rounded(row["ratio"])]


def _markdown(heads: list[str], rows: list[list[str]]) -> str:
    first, *others = (f"| {' | '.join(cells[: len(heads)])} |" for cells in (heads, *rows))
    return "\n".join([first, "|---" * len(heads) + "|", *others])


def _rounded(value: float | None) -> str:
    if value is None:
        return ""
    value = float(f"{value:.2g}")
    return f"{value:,.0f}" if value >= 10 else f"{value:#.2g}"


def filled(page: str, runs: Runs) -> str:
    """Return a page with its tables and values written from the runs."""

    def block(found: re.Match[str]) -> str:
        part = found[1]
        text = table(runs[part]) if part in runs else "No run of this part is recorded."
        return f"<!-- figures: {part} -->\n\n{text}\n\n<!-- /figures -->"

    def value(found: re.Match[str]) -> str:
        mark, part, name = found.groups()
        if (row := _find(runs, part, name)) is None:
            sys.exit(f"a page needs the row {name!r} of {part}; measure that part again")
        number = _rounded(row["value" if mark == "figure" else "ratio"])
        return f"<!-- {mark}: {part}/{name} -->{number}<!-- /{mark} -->"

    def cells(found: re.Match[str]) -> str:
        row = _find(runs, *found.groups())
        text = " | ".join(_rounded_cells(row) if row else ["not recorded", "", ""])
        return f"<!-- row: {found[1]}/{found[2]} -->{text} |"

    def with_parts(section: str) -> str:
        names = parts_shown(section, page, runs)
        return PARTS.sub(f"<!-- parts -->{names}<!-- /parts -->", section)

    page = PLAN.sub(lambda _: f"<!-- plan -->\n\n{plan(runs)}\n\n<!-- /plan -->", page)
    page = SOURCE.sub(lambda _: f"<!-- source -->{source(page, runs)}<!-- /source -->", page)
    page = "".join(map(with_parts, SECTION.split(page)))
    return ROW.sub(cells, VALUE.sub(value, BLOCK.sub(block, page)))


def main() -> None:
    """Keep the run and write the pages."""
    pages = {path: path.read_text(encoding="utf-8") for path in PAGES}
    runs = json.loads(FIGURES.read_text(encoding="utf-8"))
    run = json.loads(RESULTS.read_text(encoding="utf-8"))
    if run["commit"].endswith("+"):
        sys.exit("the run was made with uncommitted changes; commit them and measure again")
    for part in BLOCK.findall("".join(pages.values())):
        if rows := [row for row in run["results"] if row["part"] == part]:
            runs.pop(part, None)  # the file keeps the order of the recordings
            runs[part] = run | {"results": rows}
            print(f"recorded {part}")
    pages = {path: filled(text, runs) for path, text in pages.items()}
    for part, name in ROW.findall("".join(pages.values())):
        if _find(runs, part, name) is None or runs[part]["commit"] != run["commit"]:
            print(f"not from this commit: {part}/{name}")
    FIGURES.write_text(json.dumps(runs, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    for path, text in pages.items():
        path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
