"""Calls in worker threads."""

import threading
from functools import partial

import pytest
import trio
import trio.testing

from luxrelay.node.core.limits.threads import OwnThread, SharedThread


def test_calls_that_come_during_a_hop_share_the_next_and_keep_their_own_outcomes(monkeypatch):
    hops, real = [], trio.lowlevel.start_thread_soon
    monkeypatch.setattr(trio.lowlevel, "start_thread_soon", lambda *a: hops.append(a) or real(*a))
    go_on, shared, found = threading.Event(), SharedThread(), {}

    async def invert(number):
        if number:
            found[number] = await shared.run(lambda: 1 / number)
        else:
            with pytest.raises(ZeroDivisionError):
                await shared.run(lambda: 1 / number)

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(shared.run, partial(go_on.wait, 60))
            await trio.testing.wait_all_tasks_blocked()
            for number in range(32):
                nursery.start_soon(invert, number)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
            go_on.set()

    trio.run(main)
    assert found == {number: 1 / number for number in range(1, 32)}
    assert len(hops) == 2


def test_an_own_thread_reports_each_call_in_turn_and_ends_with_the_loop():
    threads, reports = set(), []

    def call(number):
        threads.add(threading.current_thread())
        return 1 / number

    async def main():
        own, ended = OwnThread(), trio.Event()
        for number in range(200):
            own.run(partial(call, number % 100), reports.append)
        own.run(bool, lambda _: ended.set())
        await ended.wait()

    trio.run(main)

    assert [at for at, error in enumerate(reports) if error] == [0, 100]
    assert (len(reports), type(reports[0])) == (200, ZeroDivisionError)
    (thread,) = threads
    thread.join(30)
    assert not thread.is_alive()
