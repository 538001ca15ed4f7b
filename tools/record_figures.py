"""Record the last run of ``make bench`` as the figures of one table of the performance page.

    make bench PART=defaults
    python tools/record_figures.py speedups

The run is kept under that name in docs/explanation/figures.json, and every block
``<!-- figures: NAME -->`` of the page is written from that file.
"""

from __future__ import annotations

import argparse
import json
import re
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[1]
RESULTS: Final = ROOT / "bench" / "results.json"
FIGURES: Final = ROOT / "docs" / "explanation" / "figures.json"
PAGE: Final = FIGURES.with_name("performance.md")
BLOCK: Final = re.compile(r"<!-- figures: ([\w-]+) -->\n.*?<!-- /figures -->", re.DOTALL)


def table(run: dict[str, Any]) -> str:
    """Return a run as Markdown."""
    lines = ["| what | value | against | ratio | target |", "|---|---|---|---|---|"]
    for row in run["results"]:
        value = f"{_number(row['value'])} {row['unit']}"
        cells = (row["name"], value, row["against"], _number(row["ratio"]), _number(row.get("aim")))
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join([*lines, "", f"Measured on {run['machine']}."])


def _number(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.0f}" if value >= 100 else f"{value:.2f}"


def filled(page: str, runs: dict[str, Any]) -> str:
    """Return the page with each block written from its run."""

    def block(found: re.Match[str]) -> str:
        return f"<!-- figures: {found[1]} -->\n\n{table(runs[found[1]])}\n\n<!-- /figures -->"

    return BLOCK.sub(block, page)


def main() -> None:
    """Keep the run and write the page."""
    page = PAGE.read_text(encoding="utf-8")
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("name", choices=BLOCK.findall(page))
    name = parser.parse_args().name
    runs = json.loads(FIGURES.read_text(encoding="utf-8"))
    runs[name] = json.loads(RESULTS.read_text(encoding="utf-8"))
    text = filled(page, runs)
    FIGURES.write_text(json.dumps(runs, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    PAGE.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
