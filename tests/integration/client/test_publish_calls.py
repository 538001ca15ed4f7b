"""The Python calls that one publish costs a client: ours, asyncio's and the libraries'."""

import asyncio
import sys
from collections import Counter

import pytest

from luxrelay import AsyncClient

pytestmark = pytest.mark.slow


async def calls_of(work):
    """Return the calls in this thread by function; a coroutine counts each time it resumes."""
    calls = Counter()

    def count(frame, event, _):
        if event == "call":
            calls[frame.f_code] += 1

    sys.setprofile(count)
    try:
        await work()
    finally:
        sys.setprofile(None)
    return calls


@pytest.mark.parametrize(
    ("callers", "topics", "calls_max"),
    [(1, 1, 440), (32, 32, 280), (32, 1, 155)],
    ids=["alone", "32-topics", "one-topic"],
)
def test_the_calls_for_one_publish(relay, topic, callers, topics, calls_max):
    async def main():
        async def publish(n):
            for _ in range(4):
                await client.publish(f"{topic}/{n % topics}", bytes(100))

        async with AsyncClient(relay) as client:
            work = lambda: asyncio.gather(*map(publish, range(callers)))  # noqa: E731
            return [await calls_of(work) for _ in range(6)]

    # The cheapest sample, since a slow machine only adds timers and pings.
    calls = min(asyncio.run(main()), key=Counter.total)
    most = [(code.co_qualname, count) for code, count in calls.most_common(20)]
    assert calls.total() / (4 * callers) <= calls_max, most
