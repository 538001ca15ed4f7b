"""A gateway that is started again leaves no health check of its predecessor behind."""

from urllib.request import urlopen

import pytest
import trio

from luxrelay.node import load_config
from luxrelay.node.api.service import GatewayService
from luxrelay.node.health.problems import Problem
from luxrelay.node.node import Node

pytestmark = pytest.mark.slow


def test_the_groups_of_a_failed_gateway_are_no_longer_reported(new_node, monkeypatch, eventually):
    """They never change again, so their warning would last until the relay is restarted."""
    serve, fail, started = GatewayService.run, trio.Event(), []

    async def run(service, *, task_status):
        async with trio.open_nursery() as nursery:
            task_status.started(await nursery.start(serve, service))
            started.append(service._relay.groups)
            if len(started) == 1:
                await fail.wait()
                raise RuntimeError("a bug")

    def group_problems(groups, _clock_ms):
        if groups in started:
            text = f"warning of gateway {started.index(groups)}"
            yield Problem("group-backlog", text, "start its workers", failing=False)

    monkeypatch.setattr(GatewayService, "run", run)
    monkeypatch.setattr("luxrelay.node.gateway.group_problems", group_problems)
    described = new_node("restarted")
    described.sections["gateway"] = {"listen": "127.0.0.1:0"}
    described.write_config()

    def reported(address):
        with urlopen(f"http://{address}/status", timeout=60) as response:
            page = response.read().decode()
        return [number for number in (0, 1) if f"warning of gateway {number}" in page]

    async def main():
        async with trio.open_nursery() as nursery:
            address = (await nursery.start(Node(load_config(described.config)).run)).http
            await trio.to_thread.run_sync(eventually, lambda: reported(address) == [0])
            fail.set()
            await trio.to_thread.run_sync(eventually, lambda: reported(address) == [1])
            nursery.cancel_scope.cancel()

    trio.run(main)
