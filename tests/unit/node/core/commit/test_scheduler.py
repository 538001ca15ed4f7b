"""Which requests for replicas share a commit."""

from dataclasses import dataclass

import pytest
import trio
from trio.testing import MockClock

from luxrelay.base.limits.cost import Payer
from luxrelay.node.core.commit.replica_window import LINGER_S
from luxrelay.node.core.commit.scheduler import (
    OPERATOR_BYTES,
    CommitScheduler,
    QueueLimits,
    RequestKind,
)
from luxrelay.node.core.limits.load import PublishLoad

OPERATOR, USER = Payer("operator", known=True), Payer("user")


@dataclass(eq=False)
class Request:
    payer: Payer = OPERATOR
    replicated: bool = True
    size_bytes: int = 100
    connection: object = None


class Relay:
    """Its first commit has one request, which waits for the peers until `confirm`."""

    def __init__(self, payer=OPERATOR):
        self.groups, self._ends = [], []
        load = PublishLoad(trio.current_time)
        self._scheduler = CommitScheduler(QueueLimits(), load, 1, self._start, pytest.fail)
        self.add(first := Request(payer))
        self._first = self._scheduler.await_replicas(first, RequestKind.SMALL)
        self._ends.pop()()

    def _start(self, group, _, ended):
        self.groups.append(len(group))
        self._ends.append(ended)

    def add(self, *requests):
        for each in requests:
            self._scheduler.add(each, RequestKind.SMALL)

    def confirm(self):
        self._first(True)


def on_a_virtual_clock(test):
    trio.run(test, clock=MockClock(autojump_threshold=0))


def test_those_that_come_while_the_peers_work_share_the_next_commit():
    async def run():
        relay = Relay()
        relay.add(Request(), Request(), Request())
        assert relay.groups == [1]
        relay.confirm()
        assert relay.groups == [1, 3]

    on_a_virtual_clock(run)


def test_a_silent_peer_delays_them_briefly():
    async def run():
        relay = Relay()
        relay.add(Request(), Request())
        await trio.sleep(1.01 * LINGER_S)
        assert relay.groups == [1, 2]

    on_a_virtual_clock(run)


@pytest.mark.parametrize("last", [Request(replicated=False), Request(size_bytes=OPERATOR_BYTES)])
def test_neither_a_request_without_replicas_nor_a_full_group_waits(last):
    async def run():
        relay = Relay()
        relay.add(Request(), last)
        assert relay.groups == [1, 2]

    on_a_virtual_clock(run)


def test_the_operator_does_not_wait_for_the_replicas_of_an_end_user():
    async def run():
        relay = Relay(USER)
        relay.add(Request())
        assert relay.groups == [1, 1]

    on_a_virtual_clock(run)
