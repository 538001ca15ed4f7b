"""What hints can make a relay do, and how often an operator sends them, in virtual time."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
from tests.unit.node.core.blobs.test_missing_blobs import PARENT, header
from trio.testing import MockClock

from luxrelay.bus.constants import MAX_BLOB_BYTES, MAX_WIRE_BLOB_BYTES
from luxrelay.node.core.blobs.missing import WantedBlobs
from luxrelay.node.mesh.blobs.hint_renewal import renew_hints
from luxrelay.node.mesh.blobs.providers import ProviderFetcher

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend() -> Any:
    """Trio, with a clock that jumps."""
    return "trio", {"clock": MockClock(autojump_threshold=0)}


async def dial_times(
    wanted: WantedBlobs, providers: int, dial_s: float, for_s: float
) -> list[float]:
    """Return when providers are dialled that fail after ``dial_s``."""
    times: list[float] = []
    peers: Any = [bytes([number]) for number in range(providers)]

    @asynccontextmanager
    async def connect(_: bytes) -> AsyncIterator[bool]:
        times.append(trio.current_time())
        await trio.sleep(dial_s)
        yield False

    with trio.move_on_after(for_s):
        await ProviderFetcher(
            wanted,
            providers=lambda _: peers,
            may_connect=bool,
            connect=connect,
            fetch=bool,
            rng=random.Random(1),
        ).run()
    return times


def lacking(**options: Any) -> WantedBlobs:
    """Return a list with one missing blob."""
    wanted = WantedBlobs(ttl_ms=1000, **options)
    wanted.add(header(1), PARENT)
    return wanted


async def test_providers_that_hang_take_two_slots_for_two_minutes() -> None:
    """However many a hint names."""
    times = await dial_times(lacking(), 16, 1000, 200)

    assert times == pytest.approx([6, 7, 126, 127], abs=1)


async def test_a_provider_is_dialled_once_in_half_a_minute() -> None:
    """And first when the blob has been missing for five seconds."""
    assert await dial_times(lacking(), 1, 0.5, 60) == [6, 37]


async def test_nobody_is_dialled_without_need() -> None:
    """Not for a blob that is arriving, nor for one that waits for a reader."""
    arriving = lacking()
    arriving.begun(header(1).blob_commitment)

    for wanted in (arriving, lacking(unasked=lambda _: False)):
        assert await dial_times(wanted, 1, 0, 20) == []


async def test_hints_are_paced_and_renewed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first pass waits for a peer."""
    times: list[float] = []

    async def announce(_: bytes, length: int) -> None:
        assert length <= MAX_BLOB_BYTES
        times.append(trio.current_time())

    async def inline(call: Any) -> Any:  # virtual time would run on while a thread works
        return call()

    monkeypatch.setattr(trio.to_thread, "run_sync", inline)
    held = {b"small": 1, b"with KZG proofs": MAX_WIRE_BLOB_BYTES}
    with trio.move_on_after(200):
        await renew_hints(lambda: held, announce, lambda: trio.current_time() >= 3)

    assert times == pytest.approx([3, 3.1, 123, 123.1])
