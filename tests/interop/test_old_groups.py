"""A group whose members are at a relay of 0.2.0 and at this one."""

from contextlib import closing

import pytest
from tests.history.relays import Cluster
from tests.interop.test_old_node import source_of

from luxrelay import Client, connect

pytestmark = [pytest.mark.interop, pytest.mark.slow]
TOPIC = "/jobs/1/mail"


def test_each_relay_serves_its_members_and_the_new_one_reports_the_split(tmp_path, eventually):
    with closing(Cluster(tmp_path / "cluster", [TOPIC])) as cluster:
        new, _, old = cluster.relays
        old.source = source_of("f31dd203")
        old.set("node", network_id=None)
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
