"""Readers share one budget: pages shrink, reads wait, and those who hold most are evicted."""

import pytest
import trio
import trio.testing

from luxrelay.base.limits.cost import Payer
from luxrelay.errors import GatewayError
from luxrelay.node.core.limits.reader_memory import (
    COPIES,
    FREE_BYTES,
    PATIENCE_S,
    WAIT_S,
    ReaderMemory,
)

MIB = 1024 * 1024


def in_virtual_time(test):
    def run():
        trio.run(test, Readers(), clock=trio.testing.MockClock(autojump_threshold=0))

    return run


class Readers:
    def __init__(self):
        self.memory, self.evicted = ReaderMemory(64 * MIB), []

    def new(self, name, size_bytes=0, *, known=True):
        """The first letter of a name is its caller."""
        share = self.memory.share(lambda _: self.evicted.append(name), Payer(name[0], known))
        share.hold(size_bytes)
        return share


@in_virtual_time
async def test_pages_shrink_so_that_many_stalled_readers_fit(readers):
    sizes = []
    for _ in range(400):
        share = readers.new("a")
        await share.reserve()
        sizes.append(share.page_bytes)
        share.hold(COPIES * sizes[-1])

    assert (sizes[0], sizes[-1]) == (MIB // 2, FREE_BYTES)
    assert (trio.current_time(), readers.evicted) == (0, [])


@in_virtual_time
async def test_a_read_waits_for_a_reader_that_moves_on(readers):
    first = readers.new("a", 50 * MIB)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(readers.new("b").reserve)
        await trio.sleep(PATIENCE_S / 2)
        assert nursery.child_tasks
        first.release()

    assert (trio.current_time(), readers.evicted) == (PATIENCE_S / 2, [])


@in_virtual_time
async def test_a_waiting_read_evicts_the_largest_share_of_the_largest_caller(readers):
    for name, size in ("b", 20), ("a1", 9), ("a2", 12), ("a3", 9):
        readers.new(name, size * MIB)
    await trio.sleep(100)
    assert readers.evicted == []  # nobody needs the memory

    await readers.new("c").reserve()

    assert readers.evicted == ["a2"]


@in_virtual_time
async def test_above_the_limit_others_go_at_once_and_one_always_fits(readers):
    first = readers.new("a", 40 * MIB)
    readers.new("b", 100 * MIB)
    first.hold(MIB)  # a task that has not yet noticed its end

    assert (readers.evicted, readers.memory.held_bytes) == (["a"], 100 * MIB)


@in_virtual_time
async def test_strangers_have_a_quarter(readers):
    readers.new("operator", 20 * MIB)
    for name in "abc":
        readers.new(name, 7 * MIB, known=False)

    assert readers.evicted == ["a"]
    assert readers.new("operator").has_room
    assert not readers.new("d", known=False).has_room


@in_virtual_time
async def test_callers_take_turns_and_a_reader_of_small_pages_goes_first(readers):
    order = []

    async def read(name):
        share = readers.new(name, 100 if name == "a5" else 0)
        await share.reserve(64 * MIB)
        order.append(name)
        await trio.sleep(1)
        share.release()

    async with trio.open_nursery() as nursery:
        for name in "a1", "a2", "a3", "a4", "a5", "b1":
            nursery.start_soon(read, name)
            await trio.sleep(0.01)

    assert order == ["a1", "a5", "b1", "a2", "a3", "a4"]


@in_virtual_time
async def test_a_wait_has_a_deadline_and_leaves_nothing(readers):
    first = readers.new("a")
    await first.reserve(64 * MIB)
    with trio.move_on_after(1):
        await readers.new("b").reserve(64 * MIB)
    with pytest.raises(GatewayError, match="answers_bytes_max"):
        await readers.new("c").reserve(64 * MIB)
    first.release()

    assert trio.current_time() == 1 + WAIT_S
    assert readers.new("d").has_room
