"""How much a sender queues, and that a topic in trouble takes nothing from the others."""

from contextlib import suppress
from dataclasses import dataclass

import pytest
import trio

from luxrelay.bus import Code, VerdictKind, topic_namespace
from luxrelay.bus.verdict import Receipt
from luxrelay.errors import PublishError

from .test_core import TOPIC, virtual
from .test_unasked_packs import PackingRelay, send_all, unasked

TROUBLED = [f"/troubled/{number}" for number in range(5)]
TROUBLED_IDS = set(map(topic_namespace, TROUBLED))


@dataclass(eq=False)
class TroubledRelay(PackingRelay):
    trouble: str = ""
    answer_s: float = 0.0

    async def submit(self, messages, replicas):
        await trio.sleep(self.answer_s)
        if messages[0].parent in TROUBLED_IDS:
            if self.trouble == "slow":
                await trio.sleep(4)
            else:
                await self._call("submit")
                code = Code.STORE_FULL if self.trouble == "full" else Code.RATE_LIMITED
                refusal = Receipt(verdict=VerdictKind.IGNORE, code=code, retry_after_ms=5000)
                return [refusal] * len(messages)
        return await super().submit(messages, replicas)


async def seconds_to_store(lanes, payloads):
    began = trio.current_time()
    await send_all(lanes, payloads)
    await lanes.lane(TOPIC).drain()
    return trio.current_time() - began


@pytest.mark.regression
@pytest.mark.parametrize("trouble", ["full", "rate", "slow"])
@pytest.mark.parametrize(
    ("limits", "size", "count"),
    [({}, 10, 10_000), ({"queue_bytes_max": 2_000_000}, 10_000, 300)],
    ids=["records", "bytes"],
)
@virtual
async def test_topics_that_fill_the_queue_do_not_slow_another(trouble, limits, size, count):
    payloads = [b"%0*d" % (size, number) for number in range(count)]
    alone_s = await seconds_to_store(await unasked(TroubledRelay(), **limits), payloads)
    lanes = await unasked(TroubledRelay(trouble=trouble), **limits)
    async with trio.open_nursery() as tasks:
        for topic in TROUBLED:
            tasks.start_soon(send_all, lanes, 100 * payloads, topic)
            await trio.sleep(0.1)
        assert await seconds_to_store(lanes, payloads) < 4 * alone_s
        tasks.cancel_scope.cancel()
    await lanes.stop()


@virtual
async def test_topics_that_get_stuck_in_turn_exceed_the_limit_by_their_shares():
    lanes = await unasked(TroubledRelay(trouble="full"), queue_max=60, wait_s=1)
    for topic in TROUBLED:
        with suppress(PublishError):
            await send_all(lanes, 100 * [b"x"], topic)
    assert lanes.stats.queued == 60 + 30 + 20 + 15 + 12
    await lanes.stop()


@pytest.mark.parametrize(
    ("limits", "answer_s", "least", "most"),
    [({}, 0, 10_000, 40_000), ({}, 2, 16_000, 17_500), ({"queue_max": 4096}, 0, 4096, 4096)],
    ids=["fast", "slow", "chosen"],
)
@virtual
async def test_only_the_default_queue_grows_and_only_with_the_rate(limits, answer_s, least, most):
    lanes = await unasked(TroubledRelay(answer_s=answer_s), **limits)
    longest = 0
    for _ in range(40_000 // 64):
        await send_all(lanes, 64 * [b"x"])
        longest = max(longest, lanes.stats.queued + lanes.stats.unanswered)
    await lanes.flush()
    assert least <= longest <= most


@virtual
async def test_after_a_pause_an_outage_meets_the_configured_limit():
    lanes = await unasked(relay := TroubledRelay(), wait_s=1)
    await send_all(lanes, 20_000 * [b"x"])
    await lanes.flush()
    await trio.sleep(5)
    relay.up = False
    with pytest.raises(PublishError, match="queue is full"):
        await send_all(lanes, 20_000 * [b"x"])
    assert lanes.stats.queued == 4096
    await lanes.stop()
