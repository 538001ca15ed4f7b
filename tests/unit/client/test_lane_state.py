"""Each way through a lane's states, by what the relay is asked, in virtual time."""

from dataclasses import replace

import pytest
import trio

from luxrelay.bus import Code, VerdictKind
from luxrelay.bus.verdict import Receipt
from luxrelay.client.core.lanes.table import PublishLaneTable
from luxrelay.errors import ClientRefusedError, ClientUnreachableError, PublishError

from .test_core import TOPIC, stored, virtual
from .virtual import MemoryRelay, opened


class ConditionalRelay(MemoryRelay):
    async def limits(self):
        return replace(await super().limits(), conditional=True)

    async def submit_if_empty(self, messages, lane, _replicas):
        await self._call("condition")
        if not self.lane(lane):
            return await self.submit(messages, None)
        if self.fate():
            raise ClientUnreachableError("the connection ended", where="memory")
        return None


def story(lane, *relays):
    """Return a list that gets each call of the relays, with the lane's state at that moment."""
    found = []
    for relay in relays:

        async def call(name, real=relay._call):
            if name in {"lane", "condition", "submit"}:
                found.append(f"{lane._courier.state.phase.name} {name}")
            await real(name)

        relay._call = call
    return found


def once(outcome):
    """Return a fate that loses, or raises, only at the first publish."""
    left = [outcome]

    def fate():
        if left and isinstance(outcome, Exception):
            raise left.pop()
        return left.pop() if left else ""

    return fate


def refusal(status, **problem):
    error = ClientRefusedError("refused")
    error.status, error.problem = status, {"code": "gateway.any", **problem}
    return error


async def next_run(relay):
    """Return the lane of a later run with the key of one that has published."""
    core, lanes = await opened(relay)
    await lanes.lane(TOPIC).publish(b"earlier")
    await trio.sleep(1)
    return PublishLaneTable(core, replace(lanes.sender, lanes_were_new=True)).lane(TOPIC)


@virtual
async def test_the_lane_of_a_new_key_is_assumed_and_confirmed_by_its_first_message():
    _, lanes = await opened(relay := MemoryRelay())
    lanes.sender.key_is_new = True
    calls = story(lane := lanes.lane(TOPIC), relay)
    await lane.publish(b"a")
    await lane.publish(b"b")
    assert calls == ["ASSUMED submit", "KNOWN submit"]


@virtual
async def test_a_relay_without_conditions_is_asked_first():
    lane = await next_run(relay := MemoryRelay())
    calls = story(lane, relay)
    await lane.publish(b"a")
    assert calls == ["UNKNOWN lane", "KNOWN submit"]


@pytest.mark.parametrize(
    ("lost", "then"),
    [
        ("", []),
        ("request", ["UNCONFIRMED lane", "KNOWN submit"]),
        ("answer", ["UNCONFIRMED lane", "KNOWN submit"]),
    ],
)
@virtual
async def test_the_first_message_of_an_empty_lane_is_signed_once(lost, then):
    _, lanes = await opened(relay := ConditionalRelay(fate=once(lost)))
    calls = story(lane := lanes.lane(TOPIC), relay)
    await lane.publish(b"a")
    assert calls == ["CONDITIONAL condition", "CONDITIONAL submit", *then]
    assert (stored(relay, lane), len({each.digest for each in relay.sent})) == ([b"a"], 1)


@pytest.mark.parametrize(("lost", "state"), [("", "UNKNOWN"), ("answer", "UNCONFIRMED")])
@virtual
async def test_a_lane_that_was_in_use_is_continued_after_one_review(lost, state):
    lane = await next_run(relay := ConditionalRelay())
    relay.fate, calls = once(lost), story(lane, relay)
    await lane.publish(b"a")
    assert calls == ["CONDITIONAL condition", f"{state} lane", "KNOWN submit"]
    assert stored(relay, lane) == [b"earlier", b"a"]


@virtual
async def test_after_a_wrong_assumption_the_next_lane_is_reviewed_at_once():
    lane = await next_run(relay := ConditionalRelay())
    await lane.publish(b"a")
    other = PublishLaneTable(lane._core, lane._sender).lane("other")
    calls = story(other, relay)
    await other.publish(b"b")
    assert calls == ["UNKNOWN lane", "KNOWN submit"]


@virtual
async def test_an_assumed_lane_that_has_to_wait_is_reviewed_for_the_rate_of_its_policy():
    class Limiting(MemoryRelay):
        def _store(self, outgoing):
            if len(self.sent) > 1:
                return super()._store(outgoing)
            return Receipt(verdict=VerdictKind.IGNORE, code=Code.RATE_LIMITED, retry_after_ms=500)

    _, lanes = await opened(relay := Limiting())
    lanes.sender.key_is_new = True
    calls = story(lane := lanes.lane(TOPIC), relay)
    await lane.publish(b"a")
    assert calls == ["ASSUMED submit", "UNKNOWN lane", "KNOWN submit"]


@virtual
async def test_what_is_known_holds_at_one_relay_only():
    log = []
    _, lanes = await opened(first := MemoryRelay(log), second := MemoryRelay(log))
    await (lane := lanes.lane(TOPIC)).publish(b"a")
    first.up, calls = False, story(lane, second)
    await lane.publish(b"b")
    await lane.publish(b"c")
    assert calls == ["KNOWN lane", "KNOWN submit", "KNOWN submit"]


@pytest.mark.parametrize(("known", "state"), [(False, "UNKNOWN"), (True, "STALE")])
@virtual
async def test_messages_that_were_given_up_are_followed_by_a_review(known, state):
    _, lanes = await opened(relay := MemoryRelay())
    lanes.sender.key_is_new, lane = True, lanes.lane(TOPIC)
    if known:
        await lane.publish(b"a")
    relay.fate = once(refusal(403))
    with pytest.raises(PublishError, match="was refused"):
        await lane.publish(b"refused")
    calls = story(lane, relay)
    await lane.publish(b"b")
    assert calls == [f"{state} lane", "KNOWN submit"]
    assert stored(relay, lane) == [b"a"] * known + [b"b"]


@pytest.mark.parametrize(
    ("exceeded", "sizes"), [("burst", [4, 2, 1]), ("cpu", [4, 4, 2]), ("requests", [4, 4, 4])]
)
@virtual
async def test_the_exceeded_limit_decides_whether_a_batch_is_split(exceeded, sizes):
    found = []

    class Limiting(MemoryRelay):
        async def submit(self, messages, replicas):
            if self.log:
                found.append(len(messages))
                if len(found) < 3:
                    raise refusal(429, exceeded=exceeded)
            return await super().submit(messages, replicas)

    _, lanes = await opened(relay := Limiting())
    await (lane := lanes.lane(TOPIC)).publish(b"x")
    for _ in range(4):
        await lane.send(b"x")
    await lanes.flush()
    assert (found[:3], stored(relay, lane)) == (sizes, [b"x"] * 5)
