"""When the commits leave for a peer whose storage receipts are not needed."""

import math

import pytest

from luxrelay.node.cluster.link.gathering import (
    GATHER_S,
    GATHERED_BYTES_MAX,
    REST_S,
    CommitGatherer,
)
from luxrelay.node.cluster.link.pushes import Payload, Push
from luxrelay.node.core.commit.receipt_requests import ReceiptRequest, ReceiptRequests

STEP_S = GATHER_S / 8


def push(*, replicas=2, awaited=("prompt", "spare"), size_bytes=300):
    request = ReceiptRequest(bytes(16), True, awaited, lambda _: None)
    request.awaited, request.lacking = set(awaited), replicas - 1
    requests = ReceiptRequests([request], b"seed") if replicas > 1 else None
    return Push(0.0, (), (), bytes(size_bytes), requests)


@pytest.fixture
def gatherer():
    """That of a spare peer, which was last sent a commit at the time 0."""
    made = CommitGatherer("spare")
    made.is_spare = True
    assert len(made.release([push()], 0.0)) == 1
    return made


def test_a_run_of_commits_leaves_together_and_in_order(gatherer):
    run = [push() for _ in range(7)]
    assert not any(gatherer.release([x], n * STEP_S) for n, x in enumerate(run, 1))
    assert gatherer.due_at == GATHER_S
    assert gatherer.release([], GATHER_S) == run
    assert gatherer.due_at == math.inf
    assert not gatherer.release([push()], GATHER_S + STEP_S)


def test_a_commit_after_a_pause_or_for_a_needed_peer_leaves_at_once(gatherer):
    assert gatherer.release([push()], GATHER_S)
    gatherer.is_spare = False
    assert gatherer.release([push()], GATHER_S + STEP_S)


@pytest.mark.parametrize(
    "urgent",
    [
        pytest.param(push(replicas=1), id="no replicas"),
        pytest.param(push(replicas=3), id="all replicas"),
        pytest.param(push(awaited=["spare"]), id="the other peer is away"),
        pytest.param(push(size_bytes=GATHERED_BYTES_MAX), id="enough bytes"),
        pytest.param(push()._replace(payloads=[Payload(0, b"large")]), id="pieces"),
    ],
)
def test_a_commit_that_cannot_wait_takes_the_earlier_ones_along(gatherer, urgent):
    assert not gatherer.release([earlier := push()], STEP_S)
    assert gatherer.release([urgent], 2 * STEP_S) == [earlier, urgent]


def test_requests_and_replies_are_delayed_once_in_a_rest(gatherer):
    now, waits = 0.0, 0
    while now < 3 * REST_S:
        now += STEP_S
        if not gatherer.release([push()], now):  # the next one needs this one's reply
            now, waits = gatherer.due_at, waits + 1
            assert gatherer.release([], now)
    assert waits == 3
