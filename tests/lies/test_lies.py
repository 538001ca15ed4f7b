"""The table of lies against both clients, and the verdicts against what a wrong client says."""

import os
import subprocess
import sys

import pytest

from .lies import LIES
from .table import TABLE, Case, Seen, cases

ROOT = TABLE.parents[2]


@pytest.mark.slow
def test_both_clients_do_what_the_table_says():
    variables = os.environ | {"PYTHONPATH": str(ROOT / "tests" / "support")}
    command = [sys.executable, "-m", "tests.lies"]
    done = subprocess.run(
        command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_lie_is_told_and_described():
    described = TABLE.with_name("FORMAT.md").read_text()

    assert {name for case in cases() for name in case.lie} == set(LIES)
    assert not [name for name in LIES if f"`{name}`" not in described]


def got(text, *, late=False):
    return {"type": "message", "text": text, "late": late}


def withheld(relay="liar", witness="honest", seq=2):
    place = {"topic": "/t", "lane": "a", "first": seq, "last": seq}
    return {"type": "withheld", "relay": relay, "witness": witness, **place}


@pytest.mark.parametrize(
    ("lines", "fault"),
    [
        ([got("a3"), got("a2", late=True), withheld()], None),
        ([withheld()], "did not get a2"),
        ([got("a2")], "did not report withheld"),
        ([got("a2"), got("A3", late=True), withheld()], "accepted A3"),
        ([got("a2"), got("a2"), withheld()], "got a2 twice"),
        ([got("a3"), got("a2"), withheld()], "out of order"),
        ([got("a2"), withheld(), {"type": "missed"}], "reported missed"),
        ([got("a2"), withheld("honest", "liar")], "blamed an honest relay"),
        ([got("a2"), withheld(seq=1)], "other messages"),
    ],
)
def test_a_wrong_client_fails(lines, fault):
    case = Case(name="", listed="first", client="topic", of="a2", gets="a2", reports="withheld")
    seen = Seen(case, "/t", "liar", lines)

    found = [*seen.lacks(), *seen.wrongs()]

    assert [fault in each for each in found] == [True] * bool(fault)
