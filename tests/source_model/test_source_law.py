"""The Spark source keeps its law in random histories; no JVM runs.

``LUXRELAY_SOURCE_HISTORIES`` is their number.
"""

import os
import subprocess
import sys
from ast import literal_eval
from pathlib import Path

import pytest

HISTORIES = int(os.environ.get("LUXRELAY_SOURCE_HISTORIES", "30"))
AT_ONCE = 50
NEEDED_IN = {
    "accounted": "10",
    "before start": "3",
    "settled": "0",
    "erased": "58 --features erasure",
    "no later chance": "4 --features batch_reads outages eviction stops",
    "hole": "16",
    "unconfirmed": "13 --features stops outages eviction unequal_ttls",
    "lost": "4",
    "unseen start": "37",
}
"""A history for each rule. After a change of the draws, ``--without RULE --first`` finds one."""


def model(*arguments):
    """Run the model in a process of its own, since it replaces the clock."""
    command = [sys.executable, "-m", "tests.source_model", *arguments]
    root = Path(__file__).resolve().parents[2]
    return subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("first", range(0, HISTORIES, AT_ONCE))
def test_each_message_is_read_once_or_reported_as_lost(first):
    ran = model("--seeds", f"{first}-{min(first + AT_ONCE, HISTORIES) - 1}")

    assert ran.returncode == 0, ran.stdout + ran.stderr
    seen = literal_eval(ran.stdout.splitlines()[-1].removeprefix("seen: "))
    assert seen.keys() >= {"rows", "healthy", "losses", "failures for a loss"}


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("rule", NEEDED_IN)
def test_the_law_is_broken_without_a_rule_of_the_ledger(rule):
    history = "--seeds", *NEEDED_IN[rule].split()

    assert "0 histories fail" in model(*history).stdout
    assert "1 histories fail" in model(*history, "--without", rule).stdout


@pytest.mark.slow
def test_a_seed_determines_its_history():
    first, second = (model("--seeds", "0-8", "--verbose").stdout for _ in range(2))

    assert "the query starts" in first
    assert first == second
