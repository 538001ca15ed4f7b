"""A group works through a pack while one of its two relays runs the last release."""

from contextlib import ExitStack, closing

import pytest
from releases import run_from, source_of

from luxrelay import Client, connect

from .test_group_replication import GROUP, TOPIC, WAIT_S, Relays

pytestmark = [pytest.mark.slow, pytest.mark.long]
NEW, OLD = 1, 2


@pytest.fixture
def relays(tmp_path, eventually):
    words = ["cluster", "init", "--relays", "2", "--queue", f"{TOPIC}={GROUP}"]
    assert run_from(source_of(), *words, "--out", tmp_path / "cluster").returncode == 0
    with closing(Mixed(tmp_path / "cluster", eventually, one_disk=False)) as cluster:
        cluster.start(NEW)
        cluster.start(OLD)
        yield cluster


class Mixed(Relays):
    def start(self, number):
        variables = {"PYTHONPATH": str(source_of())} if number == OLD else None
        super(Relays, self).start(number, variables=variables)

    def client(self, number, **more):
        return Client(connect(self.at(number).gateway, self.token, connect_s=WAIT_S), **more)

    def submit_pack(self, numbers):
        with self.client(NEW, key=self.folder / "sender.pem", replicas=2, pack=True) as client:
            client.send_arrow(TOPIC, {"payload": [b"%d" % each for each in numbers]})

    def numbers(self, number, count):
        return list(map(int, self.work(number, count)))


def test_a_failover_inside_a_pack_repeats_and_skips_no_record(relays, eventually):
    relays.submit_pack(range(10))
    assert relays.numbers(NEW, 4) == [0, 1, 2, 3]
    relays.stop(NEW)
    assert relays.numbers(OLD, 3) == [4, 5, 6]
    relays.start(NEW)
    eventually(lambda: relays.lags(NEW) == {GROUP: 3})
    relays.stop(OLD)
    assert relays.numbers(NEW, 3) == [7, 8, 9]
    relays.start(OLD)
    eventually(lambda: relays.lags(OLD) == relays.lags(NEW) == {GROUP: 0})


@pytest.mark.parametrize(("coordinator", "other"), [(NEW, OLD), (OLD, NEW)])
def test_a_worker_that_is_passed_on_gets_each_record(relays, eventually, coordinator, other):
    with ExitStack() as stack:
        idle = stack.enter_context(relays.client(coordinator)).subscribe(TOPIC, group=GROUP)
        stack.enter_context(idle)
        peer_id = relays.at(coordinator).gossip[0].rpartition("/")[2]
        eventually(lambda: relays.groups(other)[0]["coordinator"] == peer_id)
        relays.submit_pack(range(600))  # enough for runs, and for the widest window
        assert relays.numbers(other, 600) == list(range(600))
        assert relays.groups(other)[0]["coordinator"] == peer_id
    eventually(lambda: relays.lags(coordinator) == {GROUP: 0})
