"""Under `asyncio.run`, anyio knows its backend only inside a task; `anyio.run` hides that."""

import asyncio

import pytest

from luxrelay import AsyncClient

from .conftest import PATIENCE_S

pytestmark = [pytest.mark.slow, pytest.mark.regression]


def test_a_send_wakes_a_topic_that_has_gone_idle(relay, topic, monkeypatch):
    monkeypatch.setattr("luxrelay.client.core.lanes.lane._IDLE_S", 0.01)

    async def main():
        async with asyncio.timeout(PATIENCE_S), AsyncClient(relay) as client:
            for text in ("first", "second", "third"):
                await client.send(topic, text)
                await asyncio.sleep(0.01)  # else the flush would wake it, from a task
                await client.flush()
                await asyncio.sleep(0.3)
            return [each.text for each in (await client.history(topic)).messages]

    assert asyncio.run(main()) == ["first", "second", "third"]
