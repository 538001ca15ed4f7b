"""The Spark source keeps its law in random histories; no JVM runs.

``LUXRELAY_SOURCE_HISTORIES`` is their number.
"""

import os
import subprocess
import sys
from ast import literal_eval
from pathlib import Path

import pytest

from luxrelay.spark.source.ledger.rules import RULES

HISTORIES = int(os.environ.get("LUXRELAY_SOURCE_HISTORIES", "15"))
AT_ONCE = 50
NEEDED_IN = {
    "accounted": "--seeds 4",
    "before start": "--seeds 28",
    "settled": "--seeds 0",
    "erased": "--seeds 58 --features erasure",
    "no later chance": "--seeds 4 --features batch_reads outages eviction stops",
    "hole": "--seeds 16",
    "unconfirmed": "--scripts kept_by_an_absent_relay",
    "lost": "--seeds 1",
    "unseen start": "--scripts returns_without_a_trace",
    "deferred": "--scripts late_messages_expire",
    "waived": "--scripts gaps_with_latest_heads",
    "unused": "--scripts begins_above_one",
    "undated": "--scripts erased_before_an_older_checkpoint",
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
    assert seen.keys() >= {"rows", "packs", "resting", "healthy", "losses", "failures for a loss"}


def test_the_law_holds_in_the_written_histories():
    ran = model("--scripts")

    assert ran.returncode == 0, ran.stdout + ran.stderr


@pytest.mark.slow
@pytest.mark.regression
def test_the_law_holds_in_the_histories_that_once_broke_it():
    seeds = "10,49,122,133,151,188,192,262,284,313,347,356,383,551,674,711,793,831,844,867,978,987"
    ran = model("--seeds", seeds)

    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_each_rule_of_the_ledger_has_a_history():
    assert NEEDED_IN.keys() == RULES.keys()


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("rule", NEEDED_IN)
def test_the_law_is_broken_without_a_rule_of_the_ledger(rule):
    history = NEEDED_IN[rule].split()

    assert "0 histories fail" in model(*history).stdout
    assert "1 histories fail" in model(*history, "--without", rule, "--first").stdout


@pytest.mark.slow
@pytest.mark.long
def test_a_seed_determines_its_history():
    first, second = (model("--seeds", "0-8", "--verbose").stdout for _ in range(2))

    assert "the query starts" in first
    assert first == second
