"""The table of a group's waiting jobs, beside a file that may be older or newer."""

import subprocess
import sys
from pathlib import Path

import pytest

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import MAX_U64
from luxrelay.node.core.groups.values import TableVersion, WaitingRow
from luxrelay.node.core.groups.waiting.table import WaitingTable

LANE = NamespaceId(b"a" * 20)


def written(path: Path, saved: int) -> None:
    """Leave three versions: with sequence 1, with the highest too, and without 1."""
    table = WaitingTable(path, TableVersion(7), exists=False)
    table.add([WaitingRow((LANE, 1), due_ms=10)], 1)
    table.add([WaitingRow((LANE, MAX_U64), due_ms=5)], 2)
    assert table.take([(LANE, 1)], 3)[1] == {LANE: (MAX_U64, MAX_U64)}
    table.sync({}, saved)
    table.close()


@pytest.mark.parametrize(("number", "seqs"), [(1, [1]), (2, [MAX_U64, 1]), (3, [MAX_U64])])
def test_it_opens_at_the_version_of_the_file(tmp_path: Path, number: int, seqs: list[int]) -> None:
    written(tmp_path / "table", 1)
    table = WaitingTable(tmp_path / "table", TableVersion(7, number), exists=True)
    assert [seq for _, seq in table.due(10, 9)] == seqs
    table.close()


@pytest.mark.parametrize("fault", ["older file", "newer file", "other", "missing", "damaged"])
def test_without_that_version_it_is_lost(tmp_path: Path, fault: str) -> None:
    written(path := tmp_path / "table", 3)
    if fault == "missing":
        path.unlink()
    elif fault == "damaged":
        path.write_bytes(bytes(range(256)) * 64)
    versions = {"older file": (7, 2), "newer file": (7, 4), "other": (8, 3)}
    table = WaitingTable(path, TableVersion(*versions.get(fault, (7, 3))), exists=True)
    with pytest.raises(OSError, match="table"):
        table.due(10, 9)
    assert table.lost


FILL = """
import os, sys
from pathlib import Path
from luxrelay.node.core.groups.values import JobId, TableVersion, WaitingRow
from luxrelay.node.core.groups.waiting.table import WaitingTable

def peak():
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])

def row(seq):
    key, due_ms = os.urandom(16), seq * 7919 % 1_000_003 + 1
    return WaitingRow((b"a" * 20, seq), 2 * key, due_ms, due_ms, 1, job_id=JobId(key, seq))

table = WaitingTable(Path(sys.argv[1]), TableVersion(7), exists=False)
for number in range(1, 101):
    table.add(map(row, range(10_000 * number, 10_000 * (number + 1))), number)
    table.sync({}, number)
    if number == 5:
        early = peak()
rows, _ = table.take(table.due(10**7, 256), 101)
print(peak() - early, len(rows), table.oldest_due(2**53).due_ms > max(x.due_ms for x in rows))
"""


@pytest.mark.slow
@pytest.mark.long
def test_a_million_rows_cost_disk_and_not_memory(tmp_path: Path) -> None:
    """In a process of its own, whose peak includes what SQLite allocates."""
    line = [sys.executable, "-c", FILL, str(path := tmp_path / "table")]
    printed = subprocess.run(line, capture_output=True, text=True, timeout=900, check=True).stdout
    growth_kib, *first_due = printed.split()

    assert first_due == ["256", "True"]
    assert path.stat().st_size > 100 * 1_000_000
    assert int(growth_kib) < 4096, "between the first 50,000 rows and all"
