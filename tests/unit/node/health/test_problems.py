"""Problems that the checks of a relay report."""

import logging

import pytest

from luxrelay.node.health.problems import Health, Problem

BEHIND = Problem("catch-up", "no peer answers", "start one")
NOISY = Problem("noise", "a client misbehaves", "ban it", failing=False)


def test_failing_problems_come_first() -> None:
    """A warning does not hide a failure."""
    health = Health()
    health.add(lambda: [NOISY])
    health.add(lambda: [BEHIND])
    assert health.problems() == [BEHIND, NOISY]


def test_a_problem_is_logged_when_it_begins_and_when_it_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Not at each look."""
    lines, current = [], [BEHIND]
    monkeypatch.setattr(
        "luxrelay.node.health.problems.log",
        lambda level, _, **fields: lines.append((level, fields)),
    )
    health = Health()
    health.add(lambda: current)
    for second in range(200):
        if second == 100:
            current.clear()
        health.log_changes(health.problems(), second)
    assert lines == [
        (logging.WARNING, {"check": "catch-up", "what": "no peer answers", "remedy": "start one"}),
        (logging.INFO, {"check": "catch-up"}),
    ]
