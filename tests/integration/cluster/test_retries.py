"""A retry among several relays, and beside the programs of the last release."""

import json
import os
import subprocess
import sys
from contextlib import closing

import pytest
from releases import run_from, source_of

from luxrelay import Group

from .test_group_replication import GROUP, TOPIC, WAIT_S
from .test_records_beside_release import NEW, OLD, Mixed, relays  # noqa: F401

# ruff: noqa: F811  the fixture is imported

pytestmark = [pytest.mark.slow, pytest.mark.long]
BY_KEY = Group(GROUP, ordered="key")
WORKER = """
import json, sys
from luxrelay import Client, connect

with Client(connect(sys.argv[1], sys.argv[2])) as client:
    with client.subscribe(sys.argv[3], group=sys.argv[4], max_in_flight=16) as jobs:
        for _ in range(int(sys.argv[5])):
            (job := jobs.receive(120)).ack(wait=True)
            print(json.dumps([job.key, job.text]))
"""


def command(relays, number, *words, release=None):
    where = "--gateway", relays.at(number).gateway, "--token-file", relays.folder / "app.token"
    return run_from(release, "group", words[0], TOPIC, *words[1:], *where)


def park(relays, eventually, number, keys):
    """Send two records for each key in one pack, and have the first ones fail."""
    with relays.client(number, pack=True) as client:
        for text in "01":
            for key in keys:
                client.send(TOPIC, text, key=key)
        client.flush()
        with client.subscribe(TOPIC, group=BY_KEY, max_in_flight=16) as jobs:
            for _ in keys:
                jobs.receive(WAIT_S).reject()
            eventually(lambda: relays.groups(number)[0]["parkedKeys"] == len(keys))


def work_as_released(relays, number, count):
    """Return what a worker of the last release runs for each key."""
    words = relays.at(number).gateway, relays.token, TOPIC, GROUP, str(count)
    env = os.environ | {"PYTHONPATH": str(source_of())}
    printed = subprocess.check_output([sys.executable, "-c", WORKER, *words], env=env, timeout=180)
    texts = {}
    for key, text in map(json.loads, printed.splitlines()):
        texts[key] = texts.get(key, "") + text
    return texts


class Current(Mixed):
    def start(self, number):
        super(Mixed, self).start(number)


def test_a_retry_is_confirmed_by_two_relays_and_outlasts_the_first(tmp_path, eventually):
    words = ["cluster", "init", "--relays", "2", "--queue", f"{TOPIC}={GROUP}"]
    assert run_from(None, *words, "--out", tmp_path / "cluster").returncode == 0
    with closing(Current(tmp_path / "cluster", eventually, one_disk=False)) as relays:
        super(Mixed, relays).start(1, 2)
        park(relays, eventually, 1, "ab")
        relays.stop(2)
        done = command(relays, 1, "retry", "--all")
        assert (done.returncode, "only one relay has saved" in done.stderr) == (1, True)
        relays.start(2)
        eventually(lambda: command(relays, 1, "retry", "--all").returncode == 0)
        relays.stop(1)
        assert work_as_released(relays, 2, 4) == {"a": "01", "b": "01"}
        relays.start(1)
        eventually(lambda: relays.lags(1) == {GROUP: 0})
        letters = json.loads(command(relays, 1, "dead-letters", "--json").stdout)
        assert [each["state"] for each in letters] == ["retried"] * 2


def test_each_release_retries_in_order_or_says_why_it_cannot(relays, eventually):
    with relays.client(NEW) as client, client.subscribe(TOPIC, group=BY_KEY):
        peer_id = relays.at(NEW).gossip[0].rpartition("/")[2]
        eventually(lambda: relays.groups(OLD)[0]["coordinator"] == peer_id)
        park(relays, eventually, NEW, "abc")
        done = command(relays, OLD, "retry", "--all")
        assert (done.returncode, "upgrade the relay" in done.stderr) == (1, True)
        done = command(relays, NEW, "retry", "--record-key", "a", release=source_of())
        assert done.returncode == 0, done.stderr
        done = command(relays, NEW, "retry", "--all")
        assert (done.returncode, "only one relay has saved" in done.stderr) == (1, True)
        # The older relay passes the jobs on, and knows nothing of their excerpts.
        assert work_as_released(relays, OLD, 6) == dict.fromkeys("abc", "01")
