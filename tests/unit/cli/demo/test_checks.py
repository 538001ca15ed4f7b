"""Figures of the demonstration, and what it waits for."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from luxrelay.cli.demo import rehearsal
from luxrelay.cli.demo.rehearsal import Holdings, Rehearsal, caught_up_s, latencies_ms, percentile
from luxrelay.cli.demo.relays import RelayProcess
from luxrelay.errors import DemoError


def test_percentile_is_nearest_rank() -> None:
    """The percentile is a value that was measured."""
    values = [15, 20, 35, 40, 50]

    assert percentile(values, 0.5) == 35
    assert percentile(values, 0.95) == percentile(values, 1.0) == 50
    assert percentile([7], 0.01) == 7
    assert percentile([], 0.5) == 0


def test_latencies_leave_out_what_was_fetched_later() -> None:
    """Messages a relay caught up with say nothing about gossip."""
    relay = Holdings({b"a": 1010, b"b": 9000}, {b"a": 1000, b"b": 1000}, True, 1)

    assert latencies_ms([relay], [b"a", b"b", b"c"], frozenset({b"b"})) == [10]


def test_catching_up_is_measured_from_the_return() -> None:
    """Until the relay holds what was published one sample before, while publishing goes on."""
    published = [index / 10 for index in range(100)]  # ten a second, for ten seconds
    samples = [(1.0, 10), (2.0, None), (5.0, 12), (6.0, 30), (7.0, 55), (8.0, 71), (9.0, 80)]

    assert caught_up_s(samples, published, 4.5) == 3.5
    assert caught_up_s([(1.0, 10), (5.0, 12), (6.0, 30)], published, 4.5) == 1.5  # it never did
    assert caught_up_s([], published, 4.5) == 0.0


@pytest.mark.parametrize(
    ("relays", "peers", "mesh", "lack"),
    [
        (1, 0, [0, 0], ""),
        (3, 2, [2, 2], ""),
        (16, 15, [4, 6], ""),
        (3, 1, [1, 1], "relay-1 is connected to 1 of 2 others"),
        (3, 2, [2, 1], "relay-1 has 1 of 2 peers in the mesh of a topic"),
        (3, 2, [], "relay-1 has 0 of 2 peers in the mesh of a topic"),
    ],
)
def test_publishing_waits_for_the_mesh_of_every_topic(
    monkeypatch: pytest.MonkeyPatch, relays: int, peers: int, mesh: list[int], lack: str
) -> None:
    """Connections are not enough; when patience ends, the relay and what it lacks are named."""
    status = {"peers": dict.fromkeys(range(peers)), "mesh": dict(enumerate(mesh))}
    monkeypatch.setattr(RelayProcess, "status", lambda _: status)
    monkeypatch.setattr(rehearsal, "IDLE_S", 0.0)
    plan: Any = SimpleNamespace(messages=[], relays=relays, folder=Path("unused"))
    silent: Any = None
    made = Rehearsal(plan, silent)

    if lack:
        with pytest.raises(DemoError, match=lack):
            made.wait_meshed()
    else:
        made.wait_meshed()
