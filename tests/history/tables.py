"""Counts the rows of the tables that have one for each lane or topic, and judges their growth."""

import re
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from group_files import read_group

from luxrelay.node.core.groups.storage.file import SUFFIX

from .events import Finding
from .relays import Relay

_METRICS = {
    "listed heads": "luxrelay_store_namespaces",
    "unlisted heads": "luxrelay_store_unlisted_heads",
    "watermarks": "luxrelay_store_handoffs",
    "names": "luxrelay_topics_named",
}
_LANE = re.compile(rb"(?<![0-9a-f])[0-9a-f]{40}(?![0-9a-f])")


def rows_at(relay: Relay, metrics: Mapping[str, float]) -> dict[str, int]:
    """Return the sizes of a relay's tables; a file that a fault has just removed is left out."""
    rows = {table: int(metrics[name]) for table, name in _METRICS.items() if name in metrics}
    with suppress(OSError, ValueError):
        groups = map(read_group, (relay.data / "groups").glob(f"*{SUFFIX}"))
        rows["groups' lanes"] = sum(len(each.lanes) for each in groups if each)
    return rows


def lanes_named(*files: Path) -> int:
    """Return how many lanes some files name, whatever their format."""
    found = set()
    for file in files:
        with suppress(FileNotFoundError, IsADirectoryError):  # a folder is a lock
            found.update(_LANE.findall(file.read_bytes()))
    return len(found)


class Sizes:
    """The sizes of tables, sampled at even steps of a run."""

    def __init__(self) -> None:
        self._samples: dict[str, list[int]] = defaultdict(list)

    def add(self, rows: Mapping[str, int]) -> None:
        for table, count in rows.items():
            self._samples[table].append(count)

    def findings(self, slack: int) -> list[Finding]:
        """Name each table that was larger throughout the last quarter than ever in the first half.

        Tables are swept now and then, so single samples say little.
        """
        found = []
        for table, sizes in self._samples.items():
            early = max(sizes[: len(sizes) // 2 + 1])
            late = min(sizes[3 * len(sizes) // 4 :])
            if late > early + slack:
                what = (
                    f"{table}: {early:,} rows at most in the first half, {late:,} or more at last"
                )
                found.append(Finding("every table levels off", what))
        return found

    def __str__(self) -> str:
        return ", ".join(f"{table} {max(sizes):,}" for table, sizes in self._samples.items())
