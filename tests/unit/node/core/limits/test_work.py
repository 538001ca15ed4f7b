"""What a worker thread spends is charged to the caller that its task works for."""

import time
from contextlib import suppress

import pytest
import trio
import trio.testing

from luxrelay.base.limits.cost import CostConfig, Payer
from luxrelay.base.limits.metering import PAYER, SharedMeter
from luxrelay.errors import GatewayError
from luxrelay.node.core.limits.work import SharedReads, WorkerPool


def spend() -> str:
    """Use five milliseconds of the thread's own time."""
    until = time.thread_time() + 0.005
    while time.thread_time() < until:
        pass
    return "done"


@pytest.mark.regression
def test_what_a_thread_spends_is_charged_to_the_caller_of_its_task() -> None:
    """To nobody where no caller is known."""
    meter = SharedMeter(CostConfig())

    async def main() -> None:
        work = WorkerPool(1, 1, meter)
        PAYER.set(None)
        assert await work.run(spend) == "done"
        assert meter.stats().strangers_us == 0
        PAYER.set(Payer.at("8.8.8.8"))
        assert await work.run(spend) == "done"

    trio.run(main)
    assert meter.stats().strangers_us >= 4_000


def test_what_fails_is_charged_as_well() -> None:
    """The caller gets its error, and has paid."""
    meter = SharedMeter(CostConfig())

    def fail() -> None:
        spend()
        raise GatewayError("no", where="here")

    async def main() -> None:
        PAYER.set(Payer.at("8.8.8.8"))
        with pytest.raises(GatewayError):
            await WorkerPool(1, 1, meter).run(fail)

    trio.run(main)
    assert meter.stats().strangers_us >= 4_000


@pytest.mark.parametrize("end", ["returns", "fails", "is cancelled"])
def test_a_shared_read_ends_its_own_caller_alone(end: str) -> None:
    """Who waited for it reads by itself then; an answer is not kept beyond its read."""
    reads, made, got = SharedReads[int](), list[int](), list[int]()

    async def read() -> int:
        made.append(number := len(made) + 1)
        await trio.sleep(2)
        if number == 1 and end == "fails":
            raise GatewayError("the node is busy")
        return number

    async def ask(patience_s: float) -> None:
        with trio.move_on_after(patience_s), suppress(GatewayError):
            got.append(await reads.get("page", read))

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, 1 if end == "is cancelled" else 9)
            await trio.sleep(0.5)
            nursery.start_soon(ask, 9)
            nursery.start_soon(ask, 9)
        await ask(9)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert got == ([1, 1, 1, 2] if end == "returns" else [2, 2, 3])
