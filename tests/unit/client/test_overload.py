"""Lanes at relays that are overloaded or stuck, in virtual time."""

from dataclasses import dataclass, field, replace
from itertools import pairwise

import pytest
import trio

from luxrelay.errors import ClientRefusedError, PublishError, ReplicationError

from .test_core import TOPIC, stored, virtual
from .virtual import MemoryRelay, opened


def busy(retry_after_s=1.0):
    error = ClientRefusedError("gateway.busy: too many publish requests wait")
    error.status, error.problem, error.retry_after = 503, {"code": "gateway.busy"}, retry_after_s
    return error


@dataclass(eq=False)
class LoadedRelay(MemoryRelay):
    busy_until: float = 0.0
    replicas_s: float = 0.0
    """How long its peers take to sign."""
    requests: list = field(default_factory=list)
    """The time and the size of each publish."""

    async def submit(self, messages, replicas):
        self.requests.append((trio.current_time(), len(messages)))
        if trio.current_time() < self.busy_until:
            await self._call("submit")
            raise busy()
        receipts = await super().submit(messages, replicas)
        if replicas is None:
            return receipts
        await trio.sleep(min(replicas.wait_s, self.replicas_s))
        if self.replicas_s <= replicas.wait_s:
            return [replace(each, stored_by=("a", "b")) for each in receipts]
        error = ReplicationError("1 of 2 relays has the message")
        error.receipts = [replace(each, stored_by=("a",)) for each in receipts]
        raise error


def cluster(**options):
    log = []
    return [LoadedRelay(log, **options) for _ in range(3)]


@virtual
async def test_a_busy_relay_is_kept_and_asked_again_when_it_says_with_less(caplog):
    first, *others = cluster()
    _, lanes = await opened(first, *others)
    await lanes.lane(TOPIC).publish(b"first")
    first.requests.clear()
    first.busy_until, payloads = 6, [b"%d" % n for n in range(256)]
    for payload in payloads:
        await lanes.lane(TOPIC).send(payload)
    await lanes.flush()
    times, sizes = zip(*[each for each in first.requests if each[0] < 6], strict=True)
    pauses = [later - time for time, later in pairwise(times)]
    assert all(1 <= each < 1.6 for each in pauses)
    assert len({round(each, 3) for each in pauses}) == len(pauses)
    assert list(sizes) == sorted(sizes, reverse=True)
    assert (sizes[0], sizes[-1]) == (256, 16)
    assert first.requests[-2][1] > 16, "it grows again"
    assert stored(first, lanes.lane(TOPIC)) == [b"first", *payloads]
    assert ([each.requests for each in others], caplog.text) == ([[], []], "")


@virtual
async def test_the_lanes_of_a_client_slow_down_together_and_all_get_on():
    _, lanes = await opened(relay := LoadedRelay(busy_until=10))
    for n in range(100):
        await lanes.lane(f"/core/1/{n}").send(b"x")
    await lanes.flush()
    late = [time for time, _ in relay.requests if 5 < time < 10]
    assert max(map(late.count, late)) == 16
    assert (lanes.stats.stored, trio.current_time() < 12) == (100, True)


@pytest.mark.parametrize("failover_s", [5, 120])
@virtual
async def test_a_relay_that_stays_busy_is_left(failover_s):
    first, *others = cluster()
    core, lanes = await opened(first, *others)
    core.relays.failover_s = failover_s
    first.busy_until = 1000
    await lanes.lane(TOPIC).publish(b"x")
    assert 15 <= trio.current_time() < 19
    assert [len(each.requests) for each in others] == [1, 0]


@pytest.mark.parametrize("count", [1, 3])
@virtual
async def test_a_call_waits_five_minutes_while_the_relays_are_busy(count):
    relays = cluster(busy_until=200)[:count]
    _, lanes = await opened(*relays)
    await lanes.lane(TOPIC).publish(b"x")
    assert sum(len(each.sent) for each in relays) == 1, "its timestamp was kept fresh"
    for relay in relays:
        relay.busy_until = 1000
    with pytest.raises(PublishError, match=r"gateway\.busy"):
        await lanes.lane(TOPIC).publish(b"y")
    assert trio.current_time() == pytest.approx(200 + 316, abs=3)


@virtual
async def test_a_chosen_time_is_kept_and_a_refused_message_is_withdrawn():
    _, lanes = await opened(relay := LoadedRelay(busy_until=15), wait_s=10)
    with pytest.raises(PublishError) as caught:
        await lanes.lane(TOPIC).publish(b"withdrawn", timeout_s=2)
    assert caught.value.withdrawn
    with pytest.raises(PublishError, match="no message was stored for 10 s"):
        await lanes.lane(TOPIC).publish(b"kept")
    await lanes.flush()
    assert stored(relay, lanes.lane(TOPIC)) == [b"kept"]


@virtual
async def test_slow_replicas_cost_one_repeat_at_most():
    relays = cluster(replicas_s=6)
    _, lanes = await opened(*relays, replicas=2)
    for _ in range(5):
        await lanes.lane(TOPIC).publish(b"x")
    assert [len(each.requests) for each in relays] == [1, 5, 0]


@virtual
async def test_replicas_that_slow_down_gradually_cost_no_repeat():
    first, *others = cluster()
    _, lanes = await opened(first, *others, replicas=2)
    for first.replicas_s in (0.5, 1.5, 4, 7):
        await lanes.lane(TOPIC).publish(b"x")
    assert [len(each.requests) for each in (first, *others)] == [4, 0, 0]


@pytest.mark.parametrize(("before_s", "left_after_s"), [(0, 2), (1.5, 15)])
@virtual
async def test_a_relay_without_replicas_is_left_also_under_load(before_s, left_after_s):
    first, *others = cluster()
    _, lanes = await opened(first, *others, replicas=2)
    for first.replicas_s in (before_s, 1000):
        await lanes.lane(TOPIC).publish(b"x")
    assert trio.current_time() - before_s == pytest.approx(left_after_s, abs=0.5)
