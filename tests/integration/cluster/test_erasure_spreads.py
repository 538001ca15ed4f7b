"""One order erases at every relay of a cluster, and nothing brings the messages back."""

import json
import shutil
from random import Random

import pytest
from clusters import Cluster
from forked import run_command

from luxrelay import Client, connect
from luxrelay.bus import Code, SigningKey, topic_namespace
from luxrelay.client import Outgoing

from .test_patterns_carried import ROOM, WAIT_S, Relays

pytestmark = pytest.mark.slow
SECRET = Random(3).randbytes(48)


@pytest.fixture
def relays(tmp_path, eventually):
    made = Relays(tmp_path / "cluster", 3, eventually)
    yield made
    made.close()


def data(relays, number):
    return relays.folder / f"relay-{number}" / "data"


def erase(relays, *words, number=1):
    config, key = relays.folder / f"relay-{number}" / "relay.toml", relays.folder / "erase.key"
    return run_command("node", "erase", "--config", config, "--key", key, "--json", *words)


def confirmed(relays, *words):
    done = erase(relays, "--yes", "--wait-s", WAIT_S, *words)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


def files_with_secret(relays):
    def has(path):
        try:
            return SECRET in path.read_bytes()
        except (FileNotFoundError, IsADirectoryError):
            return False

    return [path for path in relays.folder.glob("relay-*/data/**/*") if has(path)]


def read(relays, *numbers):
    """Return the payloads and the events that a new reader gets up to the last message."""
    found, events = [], []
    with (
        Client(connect([relays.at(each).gateway for each in numbers], relays.token)) as client,
        client.subscribe(ROOM, on_event=events.append) as reader,
    ):
        while b"last" not in found:
            found.append(reader.receive(WAIT_S).payload)
    told = [x for x in events if type(x).__name__ in {"Gap", "Withheld"}]
    return found, [(x.first, x.last, x.final, x.erased) for x in told]


@pytest.mark.long
def test_it_holds_at_relays_that_ran_come_from_a_backup_or_have_lost_their_data(
    relays, eventually, tmp_path
):
    relays.start(1, 2, 3)
    with Client(relays.relay(1), replicas=3) as client:
        receipts = [client.publish(ROOM, each) for each in (b"first", SECRET, b"last")]
    relays.kill(3)
    shutil.copytree(data(relays, 3), tmp_path / "backup")
    which = "--message", receipts[1].content_id.hex()
    expected = [b"first", b"last"], [(2, 2, True, True)]

    assert json.loads(erase(relays, *which, "--dry-run").stdout)["messages"] == 1
    assert "nothing was erased" in erase(relays, *which).stderr
    assert not (data(relays, 1) / "erasures.jsonl").exists()
    done = erase(relays, *which, "--yes", "--wait-s", 0)
    assert done.returncode == 1
    assert "it is not connected" in done.stdout

    eventually(lambda: relays.holds(2) == 2, WAIT_S)
    Cluster.start(relays, 3)
    assert read(relays, 3) == expected
    assert len(confirmed(relays)["relays"]) == 3
    assert files_with_secret(relays) == []
    assert read(relays, 1, 2, 3) == expected

    relays.destroy(2)
    relays.destroy(3)
    shutil.copytree(tmp_path / "backup", data(relays, 3))
    assert files_with_secret(relays)
    relays.start(2, 3)
    confirmed(relays)
    assert files_with_secret(relays) == []
    eventually(lambda: read(relays, 2) == read(relays, 3) == expected, WAIT_S)


def test_a_retry_is_refused_for_good_and_the_sender_goes_on(relays):
    relays.start(1, 2, 3)
    with Client(relays.relay(1), replicas=2) as client, relays.relay(2).client() as raw:
        client.publish(ROOM, SECRET)
        (sent,) = client.history(ROOM)
        confirmed(relays, "--sender", client.sender)

        again = Outgoing(header=sent.header.encode(), blob=SECRET, parent=topic_namespace(ROOM))
        (receipt,) = raw.publish([again])

        # Clients of all releases sign again only for another code, or for one of these numbers.
        assert (receipt.code, receipt.stored) == (Code.ERASED, False)
        assert (receipt.expected_seq, receipt.retry_after_ms) == (0, 0)
        assert client.publish(ROOM, b"last").seq == 2
    assert read(relays, 3)[0] == [b"last"]
    assert files_with_secret(relays) == []


def test_erased_jobs_do_not_run_and_their_dead_letters_go(relays, eventually):
    jobs, letters = "/fleet/jobs", "/fleet/jobs/dead-letters"
    relays.start(1, 2, 3)
    with Client(relays.relay(1), replicas=3) as client, Client(relays.relay(1)) as worker:
        client.publish(jobs, b"dead " + SECRET)
        client.publish(jobs, b"failed " + SECRET)
        client.publish(jobs, b"delayed " + SECRET, delay_s=3600)
        with worker.subscribe(jobs, group="g") as given:
            given.receive(WAIT_S).reject("no")
            failed = given.receive(WAIT_S)
            eventually(lambda: list(worker.history(letters)), WAIT_S)

            done = confirmed(relays, "--topic", jobs)

            assert (done["messages"], done["deadLetters"]) == (3, 1)
            assert files_with_secret(relays) == []
            failed.nak(0)
            client.publish(jobs, b"next")
            (job := given.receive(WAIT_S)).ack()
            assert job.payload == b"next"

    def counts():
        with relays.relay(1).client() as raw:
            (group,) = raw.described("/v1/groups")["groups"]
        return group["lag"], group["expired"]

    eventually(lambda: counts() == (0, 0), WAIT_S)


def test_a_relay_obeys_no_key_that_it_does_not_list(relays, eventually):
    relays.edit(
        r"erase_keys = .*", f'erase_keys = ["{SigningKey.generate().public_field.hex()}"]', 2
    )
    relays.start(1, 2, 3)
    relays.publish(1, [ROOM], SECRET, replicas=3)

    refused = erase(relays, "--topic", ROOM, "--yes", number=2)
    erase(relays, "--topic", ROOM, "--yes", "--wait-s", 0)

    assert (refused.returncode, "does not list" in refused.stderr) == (1, True)
    eventually(lambda: "does not list" in erase(relays, "--wait-s", 0).stdout, WAIT_S)
    eventually(lambda: [relays.holds(each) for each in (1, 2, 3)] == [0, 1, 0], WAIT_S)
