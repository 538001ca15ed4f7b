"""How long refusals wait for a relay that has not answered for the owner's policy."""

import json
from types import SimpleNamespace

import pytest

from luxrelay.bus import topic_namespace
from luxrelay.spark.source.clock import Clock
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays import owners as _owners

GIVEN = {"relays": "a:1,b:1", "subscribe": "/t", "owners": json.dumps({"/t": "11" * 20})}


@pytest.fixture
def stream(monkeypatch):
    """Its ``batch`` has a refused row, and returns the seconds that this has cost."""

    def ask_each(*_):
        answer = {topic_namespace("/t"): _owners._Answer([], b"", "devnet", followed=True)}
        return dict.fromkeys(made.answering, answer), {}

    def sleep(seconds):
        made.now_ms += int(seconds * 1000)

    def batch(*answering, away=None):
        made.answering, began_ms = answering, made.now_ms
        owners.refresh((), {}, away)
        _owners.await_policies(options, owners.policies, owners.absent, owners.awaited_ms, clock)
        return (made.now_ms - began_ms) / 1000

    made, options = SimpleNamespace(now_ms=10**9, batch=batch), SourceOptions.parse(GIVEN)
    owners = _owners.OwnerPolicies(options, clock := Clock(lambda: made.now_ms, sleep))
    monkeypatch.setattr(_owners, "ask_each", ask_each)
    return made


def test_a_dead_relay_costs_one_minute_once(stream):
    assert stream.batch("a:1") == 60
    stream.now_ms += 3_600_000
    assert stream.batch("a:1") == 0


def test_a_restart_does_not_begin_the_wait_again(stream):
    assert stream.batch("a:1", away={"b:1": stream.now_ms - 45_000}) == 15


def test_a_relay_that_comes_and_goes_blocks_a_fifth_of_the_time(stream):
    waits = []
    for _ in range(8):
        waits.append(stream.batch("a:1") + stream.batch("a:1", "b:1"))
        stream.now_ms += 60_000

    assert waits == [60, 0, 0, 0] * 2
