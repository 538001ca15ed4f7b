"""Waits with a timeout, on asyncio and trio."""

import asyncio
import math

import anyio
import pytest

from luxrelay.client.io.flags import new_flag, next_turn, share_loop


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_each_wait_ends_at_its_own_time(backend):
    async def main():
        flag, ended = new_flag(), []

        async def wait(timeout_s):
            began = anyio.current_time()
            ended.append((timeout_s, was_set := await flag.wait(timeout_s)))
            assert was_set or anyio.current_time() - began >= timeout_s - 0.001
            if len(ended) == 3:
                flag.set()

        with anyio.fail_after(60):
            async with anyio.create_task_group() as tasks:
                for timeout_s in (3600, 0.03, math.inf, -1, 0.01):
                    tasks.start_soon(wait, timeout_s)
        return sorted(ended)

    found = anyio.run(main, backend=backend)
    assert found == [(-1, False), (0.01, False), (0.03, False), (3600, True), (math.inf, True)]


def test_a_cancelled_wait_leaves_the_others_waiting():
    async def main():
        flag = new_flag()
        first, second = (asyncio.create_task(flag.wait(3600)) for _ in range(2))
        await asyncio.sleep(0)
        first.cancel()
        flag.set()
        return await asyncio.gather(first, second, return_exceptions=True)

    first, second = asyncio.run(main())
    assert (type(first), second) == (asyncio.CancelledError, True)


@pytest.mark.parametrize("skips", [False, True])
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_task_that_never_waits_can_be_cancelled(backend, skips):
    async def main():
        with anyio.move_on_after(0.01) as scope:
            for _ in range(10**7):
                loop, until = next_turn()
                if not (skips and loop and loop.time() < until):
                    await share_loop()
        return scope.cancelled_caught

    assert anyio.run(main, backend=backend)
