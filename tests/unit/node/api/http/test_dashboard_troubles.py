"""The dashboard names each trouble once."""

from dataclasses import asdict

import pytest

from luxrelay.node.api.http.dashboard.troubles import troubles
from luxrelay.node.core.fitness.assessment import Problem

QUIET = {
    "uptimeS": 86_400,
    "net": {"connected": 0},
    "catchUp": {"runs": 0, "complete": None},
    "topics": [],
    "store": {"sizeBytes": 0, "maxBytes": 100, "refused": 0},
    "gc": {"clockMovedMs": 0},
    "archive": {"lost": 0},
}
BEHIND = {"catchUp": {"runs": 3, "complete": False}}
FULL = {"store": {"sizeBytes": 99, "maxBytes": 100, "refused": 0}}


def checks(*names):
    return {"problems": [asdict(Problem(each, f"text of {each}", "remedy")) for each in names]}


def refused(door, code):
    return {"reasons": [{"door": door, "code": code, "count": 9, "last": "why"}]}


@pytest.mark.parametrize(
    ("health", "state", "names"),
    [
        ({"quiet_s": None}, {}, []),
        ({"quiet_s": 70}, BEHIND, ["no-peer"]),
        (
            {**checks("cut-off", "refill"), "quiet_s": 70, "warnings": ["text of cut-off"]},
            BEHIND,
            ["cut-off"],
        ),
        ({}, BEHIND | FULL, ["catch-up-incomplete", "store-nearly-full"]),
        (checks("evicting", "group-backlog"), FULL, ["evicting", "group-backlog"]),
        (
            {
                **checks("clock"),
                **refused("publish", "timestamp_invalid"),
                "warnings": ["text of clock"],
                "clock_text": "text of clock",
            },
            {"gc": {"clockMovedMs": 60_000}},
            ["clock"],
        ),
        (
            {**refused("gossip", "fee"), "refused": [{"reason": "fee"}], "warnings": ["9 of 10"]},
            {},
            ["network"],
        ),
        (
            refused("publish", "store_full"),
            {"store": FULL["store"] | {"refused": 9}},
            ["refused-store_full"],
        ),
    ],
)
def test_one_cause_is_one_line(health, state, names):
    assert [each.name for each in troubles(health, QUIET | state)] == names
