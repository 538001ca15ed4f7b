"""A group whose members are at a relay of an earlier release and at this one."""

import json
from contextlib import closing

import pytest
from forked import run_command
from tests.history.relays import Cluster
from tests.interop.test_old_node import source_of

from luxrelay import Client, connect

pytestmark = [pytest.mark.interop, pytest.mark.slow]
TOPIC = "/jobs/1/mail"


def test_each_relay_serves_its_members_and_the_new_one_reports_the_split(tmp_path, eventually):
    with closing(Cluster(tmp_path / "cluster", [TOPIC])) as cluster:
        new, _, old = cluster.relays
        old.source = source_of("f31dd203")
        old.set("node", network_id=None, erase_keys=None)
        cluster.start()

        def is_split():
            return any(each["check"] == "group-split" for each in new.health()[1])

        with Client(connect(new.url, cluster.token)) as here:
            with (
                Client(connect(old.url, cluster.token)) as there,
                there.subscribe(TOPIC, group="mailers") as theirs,
            ):
                ours = here.subscribe(TOPIC, group="mailers")
                eventually(is_split)
                here.publish(TOPIC, "first")
                assert theirs.receive(120).text == "first"
                theirs.ack()
            eventually(lambda: not is_split() and not new.get("/v1/groups")["groups"][0]["lag"])
            here.publish(TOPIC, "second")
            assert ours.receive(120).text == "second"


def test_a_group_and_its_dead_letters_go_on_beside_a_relay_of_0_3(
    tmp_path, eventually, monkeypatch
):
    def lags():
        return [[x["lag"] for x in each.get("/v1/groups")["groups"]] for each in cluster.relays]

    def take(relay, settle):
        with (
            Client(connect(relay.url, cluster.token)) as client,
            client.subscribe(TOPIC, group="mailers", max_in_flight=1) as jobs,
        ):
            settle(job := jobs.receive(120))
            return job.text, job.attempt

    def retry(relay):
        done = run_command("group", "retry", TOPIC, "--all", "--json", "--gateway", relay.url)
        assert done.returncode == 0, done.stderr
        return len(json.loads(done.stdout)["retried"])

    with closing(Cluster(tmp_path / "cluster", [TOPIC, f"{TOPIC}/dead-letters"])) as cluster:
        new, other, old = cluster.relays
        old.source = source_of("5c3ce7e3")
        old.set("node", erase_keys=None)
        cluster.start()
        monkeypatch.setenv("LUXRELAY_TOKEN", cluster.token)
        with Client(connect(new.url, cluster.token), replicas=3) as client:
            client.publish(TOPIC, "job", id="17")
        assert take(new, lambda job: job.nak()) == ("job", 1)
        assert take(old, lambda job: job.reject()) == ("job", 2)
        eventually(lambda: lags() == [[0]] * 3)
        eventually(lambda: retry(new))
        assert take(old, lambda job: job.ack(wait=True)) == ("job", 1)
        eventually(lambda: lags() == [[0]] * 3)
        assert retry(other) == 0
        assert [retry(old), retry(old)] == [1, 0]  # it remembers none, and this machine does
        assert not any("malformed" in each.log.read_text() for each in cluster.relays)
