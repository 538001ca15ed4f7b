"""Two relays from ``cluster init`` share the progress of a queue's group."""

import json
import re
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from clusters import Cluster  # in tests/support
from group_files import read_group
from relay_pages import get, is_ready, problems

from luxrelay import Client, Group, connect
from luxrelay.bus import topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import Gap, PublisherConfig, Query
from luxrelay.client.calls import Call
from luxrelay.errors import PublishError
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import read_runtime

pytestmark = pytest.mark.slow
TOPIC, GROUP = "/jobs/1/mail", "mailers"
WAIT_S = 120


class Relays(Cluster):
    def __init__(self, folder, eventually, *, one_disk=True):
        super().__init__(folder, one_disk=one_disk)
        self.token, self._eventually = Path(folder, "app.token").read_text().strip(), eventually
        for path in folder.glob("*/relay.toml"):
            text = path.read_text().replace("queue_groups", 'quota_bytes = "200kB"\nqueue_groups')
            path.write_text(text.replace("[sync]", "[sync]\nrefill_wait_ms = 1000"))

    def at(self, number):
        return read_runtime(self.folder / f"relay-{number}" / "data")

    def start(self, *numbers):
        super().start(*numbers)
        self._eventually(lambda: all(is_ready(self.at(each)) for each in numbers))

    def submit(self, number, names, size=0, **more):
        relay = connect(self.at(number).gateway, self.token)
        with Client(relay, key=self.folder / "sender.pem", **more) as publisher:
            for each in names:
                publisher.send(TOPIC, f"{each} ".encode() + bytes(size))

    def work(self, number, count, group=GROUP):
        relay = connect(self.at(number).gateway, self.token)
        with Client(relay) as client, client.subscribe(TOPIC, group=group, ack="next") as jobs:
            done = [jobs.receive(WAIT_S).payload.split()[0].decode() for _ in range(count)]
            jobs.ack()
        return done

    def groups(self, number):
        with connect(self.at(number).gateway, self.token).client() as client:
            call = Call(target="/v1/groups", read=lambda answer: json.loads(answer.body))
            return client.call(call)["groups"]

    def lags(self, number):
        return {each["group"]: each["lag"] for each in self.groups(number)}

    def admin(self, number, *words):
        keys = self.folder / f"relay-{number}" / "keys"
        if not (file := keys / "admin.token").exists():
            file.write_text(TokenFile(keys, 9).new("admin", ["admin"], 1_700_000_000_000)[0])
        address = ["--gateway", self.at(number).admin, "--token-file", str(file)]
        self._eventually(lambda: main(["group", words[0], *address, TOPIC, *words[1:]]) == 0)


def with_short_ttl(config):
    text, count = re.subn(r"(?m)^ttl_ms = .*", "ttl_ms = 3000", config)
    assert count
    return text


@pytest.fixture
def relays(tmp_path, eventually):
    words = ["cluster", "init", "--relays", "2", "--queue", f"{TOPIC}={GROUP}"]
    assert main([*words, "--out", str(tmp_path / "cluster")]) == 0
    with closing(Relays(tmp_path / "cluster", eventually)) as cluster:
        cluster.start(1, 2)
        yield cluster


def test_planned_restarts_and_a_lost_disk_repeat_no_finished_job(relays, eventually):
    relays.submit(1, range(30), replicas=2)
    assert relays.work(1, 10) == [str(each) for each in range(10)]
    relays.stop(1)
    assert relays.work(2, 10) == [str(each) for each in range(10, 20)]
    relays.start(1)
    assert relays.work(1, 5) == [str(each) for each in range(20, 25)]
    eventually(lambda: relays.lags(2) == {GROUP: 5})
    relays.destroy(1)
    relays.start(1)
    assert relays.work(1, 5) == [str(each) for each in range(25, 30)]


@pytest.mark.long
def test_relays_that_were_all_restored_mark_the_jobs_that_they_repeat(relays):
    def restart(meanwhile):
        for number in (1, 2):
            relays.stop(number)
        for groups in relays.folder.glob("*/data/groups"):
            meanwhile(groups, groups.parent.with_name("backup"))
        relays.start(1, 2)

    def restore(groups, backup):
        shutil.rmtree(groups)
        shutil.copytree(backup, groups)

    def attempt():
        relay = connect(relays.at(1).gateway, relays.token)
        with Client(relay) as client, client.subscribe(TOPIC, group="audit") as jobs:
            (job := jobs.receive(WAIT_S)).ack(wait=True)
            return job.text, job.attempt

    relays.submit(1, ["before", "after"], replicas=2)
    assert attempt() == ("before ", 1)
    restart(shutil.copytree)
    assert attempt() == ("after ", 1)
    restart(restore)
    assert attempt() == ("after ", 2)


def test_each_relay_warns_of_a_worker_that_puts_off_jobs(relays, eventually):
    relays.submit(1, ["refused"], replicas=2)
    relay = connect(relays.at(1).gateway, relays.token)
    with Client(relay) as client, client.subscribe(TOPIC, group=GROUP) as jobs:

        def is_shown():
            if (job := jobs.receive(0.1)) is not None:
                job._release(0.5)
            return all("group-paused" in problems(relays.at(each)) for each in (1, 2))

        eventually(is_shown, WAIT_S)


def test_attempts_and_waits_outlast_a_rolling_restart(relays):
    def fail(number, delay_s):
        relay = connect(relays.at(number).gateway, relays.token)
        with Client(relay) as client, client.subscribe(TOPIC, group=GROUP) as jobs:
            (job := jobs.receive(WAIT_S)).nak(delay_s)
            return job.text, job.attempt

    relays.submit(1, ["waits", "poison"], replicas=2)
    assert [fail(1, 3600), fail(1, 0)] == [("waits ", 1), ("poison ", 1)]
    relays.stop(1)
    assert fail(2, 0) == ("poison ", 2)
    relays.start(1)
    relays.stop(2)
    assert fail(1, 0) == ("poison ", 3)


def test_a_relay_that_was_away_learns_what_was_retried(relays, eventually, capsys, monkeypatch):
    def run(number, *words):
        address = ["--gateway", relays.at(number).gateway, "--json"]
        capsys.readouterr()
        assert main(["group", words[0], TOPIC, *address, *words[1:]]) == 0
        return json.loads(capsys.readouterr().out)

    monkeypatch.setenv("LUXRELAY_TOKEN", relays.token)
    relays.stop(2)
    relays.submit(1, ["job"])
    with Client(connect(relays.at(1).gateway, relays.token)) as client:
        client.subscribe(TOPIC, group=GROUP).receive(WAIT_S).reject()
    eventually(lambda: run(1, "dead-letters"))
    assert main(["group", "retry", TOPIC, "--all", "--gateway", relays.at(1).gateway]) == 1
    assert relays.work(1, 1) == ["job"]
    relays.start(2)
    eventually(lambda: [each["state"] for each in run(2, "dead-letters")] == ["retried"])


def test_a_reset_and_a_deletion_reach_a_relay_that_was_away(relays, eventually):
    relays.submit(1, range(3), replicas=2)
    for group in (GROUP, "audit"):
        relays.work(1, 3, group)
    eventually(lambda: relays.lags(2) == {GROUP: 0, "audit": 0})
    relays.stop(2)
    relays.admin(1, "reset", GROUP, "--to", "earliest")
    relays.admin(1, "delete", "audit")
    relays.work(1, 1)
    relays.start(2)
    assert relays.lags(1) == relays.lags(2) == {GROUP: 2}


def test_a_full_queue_refuses_until_jobs_are_finished(relays, eventually):
    relays.submit(1, range(18), 10_000, replicas=2)
    with pytest.raises(PublishError, match="the queue is full"):
        relays.submit(1, ["too much"], 30_000, config=PublisherConfig(wait_s=5))
    eventually(lambda: "group-filling" in str(get(relays.at(1).http, "/healthz")[1]))
    relays.stop(2)
    relays.work(1, 18)
    relays.submit(1, range(18, 30), 10_000)
    relays.start(2)  # it has jobs that the other relay has finished and deleted meanwhile
    assert relays.work(2, 12) == [str(each) for each in range(18, 30)]
    eventually(lambda: relays.lags(1) == {GROUP: 0})
    eventually(lambda: "group-filling" not in str(get(relays.at(1).http, "/healthz")[1]))
    assert get(relays.at(1).http, "/healthz")[1]["problems"] == []


@pytest.mark.long
@pytest.mark.parametrize("slow", [False, True], ids=["below the floor", "behind a slow job"])
def test_jobs_run_whose_slots_were_used_again_and_released_while_their_relay_was_away(relays, slow):
    relays.submit(1, ["first"], replicas=2)
    relays.stop(1)
    relays.submit(2, ["apart-1", "apart-2"])
    relays.kill(2)
    Cluster.start(relays, 1)  # alone, it serves without becoming ready
    relay, group = connect(relays.at(1).gateway, relays.token), Group(GROUP, ack_wait_s=600)
    with Client(relay) as worker, worker.subscribe(TOPIC, group=group) as jobs:
        first = jobs.receive(WAIT_S)
        if not slow:
            first.ack(wait=True)
        for _ in range(3):
            relays.submit(1, range(9), 10_000)
            for _ in range(9):
                jobs.receive(WAIT_S).ack(wait=True)
        with relay.client() as client:
            stored = client.messages(Query(namespace_id=first.header.namespace_id))
            assert not {2, 3} & {each.header.seq for each in stored}

        relays.start(2)
        late = [jobs.receive(WAIT_S) for _ in range(2)]
        assert sorted(each.text for each in late) == ["apart-1 ", "apart-2 "]
        for each in (first, *late):
            each.ack(wait=True)
        relays.submit(2, ["last"])
        assert jobs.receive(WAIT_S).text == "last "


def test_progress_is_taken_only_from_a_configured_peer(relays, eventually):
    relays.stop(2)
    config = relays.folder / "relay-2" / "relay.toml"
    config.write_text(re.sub(r'(?m)^peers = \["/ip4.*\n', "open = true\n", config.read_text()))
    relays.start(2)
    relays.submit(1, range(3))
    eventually(lambda: relays.lags(2) == {GROUP: 3})
    relays.work(1, 3)
    assert relays.groups(2)[0]["coordinator"] is None
    relays.stop(1)  # it sends all that a peer will take
    assert relays.lags(2) == {GROUP: 3}


@pytest.mark.long
def test_what_expires_at_a_relay_with_other_settings_is_not_finished(relays, eventually):
    relays.stop(2)
    config = relays.folder / "relay-2" / "relay.toml"
    text = with_short_ttl(re.sub(r"queue_groups.*\n", "", config.read_text()))
    config.write_text(text.replace("[store]", "[store]\nexpire_interval_ms = 200"))
    relays.start(2)
    relays.submit(2, range(5), replicas=2)
    with connect(relays.at(2).gateway, relays.token).client() as client:
        eventually(lambda: [x.floor_seq for x in client.heads(topic_namespace(TOPIC))] == [5])
    assert relays.groups(2)[0]["expired"] == 0  # its peers still have them
    relays.stop(2)
    assert relays.work(1, 5) == [str(each) for each in range(5)]


@pytest.mark.long
def test_a_worker_is_told_of_expired_jobs_once_whichever_relay_serves_it(relays, eventually):
    for number in (1, 2):
        relays.stop(number)
        config = relays.folder / f"relay-{number}" / "relay.toml"
        config.write_text(with_short_ttl(config.read_text()))
    relays.start(1, 2)
    relays.submit(1, range(5), replicas=2)
    eventually(lambda: [relays.groups(x)[0]["expired"] for x in (1, 2)] == [5, 5], 90)

    def gaps_at(number):
        events, relay = [], connect(relays.at(number).gateway, relays.token)
        with (
            Client(relay) as client,
            client.subscribe(TOPIC, group=GROUP, ack="next", on_event=events.append) as jobs,
        ):
            eventually(lambda: client.publish(TOPIC, "next") and jobs.receive(1), 60)
        return [(x.first, x.last) for x in events if isinstance(x, Gap) and x.last == 5]

    assert gaps_at(1) == [(1, 5)]
    coordinator = [relays.at(x).peer_id for x in (1, 2)].index(relays.groups(1)[0]["coordinator"])
    relays.stop(1 + coordinator)
    assert gaps_at(2 - coordinator) == []


@pytest.mark.long
def test_a_relay_that_was_away_repeats_no_lane_that_was_released_and_dropped(relays, eventually):
    for number in (1, 2):
        relays.stop(number)
    config = relays.folder / "relay-1" / "relay.toml"
    limits = "[store]\nlanes_max = 20\nexpire_interval_ms = 200"
    text = config.read_text().replace("[store]", limits)
    config.write_text(text.replace("[gateway]", "[gateway]\ngroup_lanes_max = 1"))
    relays.start(1, 2)

    def submit(name, **more):
        with Client(connect(relays.at(1).gateway, relays.token), **more) as once:
            once.publish(TOPIC, name)

    for number in range(18):
        submit(str(number), replicas=2)
    relays.stop(2)
    relays.work(1, 18)
    (path,) = (relays.folder / "relay-1" / "data" / "groups").glob("*.sqlite")
    for number in range(12):
        submit(f"new-{number}")
    # The file is rewritten once more lanes are dropped than kept: 14 of the 30, or up to 17.
    eventually(lambda: len(read_group(path).lanes) <= 16)
    relays.stop(1)  # its journal has the ids no longer
    relays.start(1, 2)
    assert relays.work(2, 12) == [f"new-{number}" for number in range(12)]
    assert [relays.groups(each)[0]["expired"] for each in (1, 2)] == [0, 0]


@pytest.mark.long
def test_a_job_that_expires_while_it_runs_outlasts_its_coordinator(relays, eventually):
    for number in (1, 2):
        relays.stop(number)
        config = relays.folder / f"relay-{number}" / "relay.toml"
        config.write_text(with_short_ttl(config.read_text()))
    relays.start(1, 2)
    both = connect([relays.at(x).gateway for x in (1, 2)], relays.token)
    group = Group(GROUP, ack_wait_s=600)
    with Client(both) as client, client.subscribe(TOPIC, group=group, ack="explicit") as jobs:
        job = eventually(lambda: client.publish(TOPIC, "slow") and jobs.receive(2), 60)
        ids = [relays.at(x).peer_id for x in (1, 2)]
        coordinator = 1 + ids.index(relays.groups(1)[0]["coordinator"])
        (path,) = (relays.folder / f"relay-{3 - coordinator}").rglob("*.sqlite")

        def has_waiting_loss():
            return any(each.unreported for each in read_group(path).lanes.values())

        eventually(has_waiting_loss, 60)
        relays.kill(coordinator)
        eventually(lambda: relays.groups(3 - coordinator)[0]["members"], 60)
        job.ack(wait=True)
        eventually(lambda: not has_waiting_loss(), 60)
    assert relays.groups(3 - coordinator)[0]["expired"] == 0
