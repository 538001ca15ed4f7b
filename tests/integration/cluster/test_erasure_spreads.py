"""One order erases at every relay of a cluster, and nothing brings the messages back."""

import json
import shutil
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random

import pytest
from clusters import Cluster
from forked import run_command

from luxrelay import Client, connect
from luxrelay.bus import Code, SignatureScheme, SigningKey, topic_namespace
from luxrelay.client import Gap, Live, Outgoing, PublisherConfig
from luxrelay.sync import RelaySyncClient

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
        except FileNotFoundError, IsADirectoryError:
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
    with Client(relays.relay(2)) as client:
        page = client.history(ROOM)
    assert ([(x.first, x.erased) for x in page.gaps], page.incomplete) == ([(2, True)], "")

    relays.destroy(2)
    relays.destroy(3)
    shutil.copytree(tmp_path / "backup", data(relays, 3))
    assert files_with_secret(relays)
    relays.start(2, 3)
    confirmed(relays)
    assert files_with_secret(relays) == []
    eventually(lambda: read(relays, 2) == read(relays, 3) == expected, WAIT_S)

    # A relay that is away may return from a backup, and one from a backup knows no order.
    relays.destroy(3)
    eventually(lambda: erase(relays, "--wait-s", 0).returncode == 1, WAIT_S)
    relays.kill(1)
    relays.kill(2)
    shutil.copytree(tmp_path / "backup", data(relays, 3))
    # As after a snapshot of the whole disk; a relay that notices a copy waits for a peer.
    (data(relays, 3) / "store" / "luxrelay-original").unlink(missing_ok=True)
    Cluster.start(relays, 3)
    alone = json.loads(erase(relays, "--wait-s", 0, number=3).stdout)
    assert [each["confirmed"] for each in alone["relays"]] == [True, False, False]


@pytest.mark.long
def test_an_import_brings_nothing_back_and_no_port_serves_it_meanwhile(relays, tmp_path):
    relays.start(1, 2, 3)
    relays.publish(1, [ROOM], SECRET, replicas=3)
    relays.publish(1, [ROOM], b"last", replicas=3)
    with Client(relays.relay(1)) as client:
        secret = next(x.header for x in client.history(ROOM) if x.payload == SECRET)
    before, after, sync = tmp_path / "before", tmp_path / "after", relays.at(3).sync

    def store(*words):
        done = run_command("store", *words, "--with-state")
        assert done.returncode == 0, done.stderr
        return done.stderr

    store("export", data(relays, 3), "--out", before)
    confirmed(relays, "--message", secret.content_id.hex())
    store("export", data(relays, 3), "--out", after)
    relays.stop(3)
    shutil.rmtree(data(relays, 3) / "store")
    assert "1 erased messages were left out" in store("import", data(relays, 3), before)
    assert files_with_secret(relays) == []

    # Without the orders, and with the state of a store that had obeyed them.
    (data(relays, 3) / "erasures.jsonl").unlink()
    shutil.rmtree(data(relays, 3) / "store")
    store("import", data(relays, 3), before)
    store("import", data(relays, 3), after)
    assert files_with_secret(relays)
    with ThreadPoolExecutor() as pool:
        started = pool.submit(relays.start, 3)
        assert first_head(sync, secret.namespace_id).messages == 0
        started.result()
    confirmed(relays)
    assert files_with_secret(relays) == []


def first_head(address, lane):
    """Return a head as soon as a sync port answers."""
    host, _, port = address.rpartition(":")
    deadline = time.monotonic() + WAIT_S
    while time.monotonic() < deadline:
        with suppress(OSError):
            socket.create_connection((host, int(port))).close()
            with RelaySyncClient(address) as client:
                return client.get_head(lane)
        time.sleep(0.001)
    raise TimeoutError


@pytest.mark.long
def test_a_relay_with_a_damaged_store_confirms_once_that_is_deleted(relays, eventually):
    relays.start(1, 2, 3)
    relays.publish(1, [ROOM], SECRET, replicas=3)
    repair = run_command("node", "repair", "--config", relays.folder / "relay-2" / "relay.toml")
    assert repair.returncode == 0, repair.stderr
    damaged = data(relays, 2) / "store.damaged"

    erase(relays, "--topic", ROOM, "--yes", "--wait-s", 0)
    eventually(lambda: all(damaged in x.parents for x in files_with_secret(relays)), WAIT_S)
    eventually(lambda: f"delete {damaged}" in erase(relays, "--wait-s", 0).stdout, WAIT_S)

    shutil.rmtree(damaged)
    confirmed(relays)
    assert files_with_secret(relays) == []


def test_the_end_of_a_lane_is_erased_although_a_relay_never_had_it(relays, eventually):
    relays.start(1, 2, 3)
    with Client(relays.relay(1)) as client:
        client.publish(ROOM, b"first")
        relays.wait_until_all_hold(1)
        relays.kill(3)
        secret = client.publish(ROOM, SECRET)
        signed_ms = max(each.header.timestamp for each in client.history(ROOM))
    done = erase(relays, "--message", secret.content_id.hex(), "--yes", "--wait-s", 0)
    assert json.loads(done.stdout)["untilMs"] == signed_ms  # an archive needs that
    eventually(lambda: not files_with_secret(relays) and relays.holds(2) == 1, WAIT_S)
    relays.start(3)
    confirmed(relays)
    events, both = [], connect([relays.at(each).gateway for each in (1, 3)], relays.token)
    with Client(both) as client, client.subscribe(ROOM, on_event=events.append) as reader:
        assert reader.receive(WAIT_S).payload == b"first"
        eventually(lambda: reader.receive(0.1) or any(isinstance(x, Live) for x in events), WAIT_S)
    assert [(x.first, x.erased) for x in events if isinstance(x, Gap)] == [(2, True)]


def test_a_second_process_of_a_key_does_not_publish_into_an_erased_slot(relays):
    """Readers have passed that sequence, so they would miss the message."""
    key = SigningKey.from_seed(SignatureScheme.ED25519, bytes(32))
    relays.start(1, 2, 3)
    with Client(relays.relay(1), key=key) as one, Client(relays.relay(1), key=key) as two:
        one.publish(ROOM, b"first")
        secret = two.publish(ROOM, SECRET)
        targets = "--message", secret.content_id.hex(), "--message", "ab" * 32
        done = confirmed(relays, *targets, "--allow-unmatched")
        assert (done["messages"], done["unmatched"]) == (1, ["ab" * 32])
        last = one.publish(ROOM, b"last")
        assert (secret.seq, last.seq) == (2, 3)
    confirmed(relays, "--message", last.content_id.hex())
    with Client(relays.relay(1), key=key, config=PublisherConfig(remember=False)) as without_state:
        assert without_state.publish(ROOM, b"new").seq == 4


def test_a_retry_is_refused_for_good_and_the_sender_goes_on(relays):
    relays.start(1, 2, 3)
    with Client(relays.relay(1), replicas=2) as client, relays.relay(2).client() as raw:
        client.publish(ROOM, SECRET)
        (sent,) = client.history(ROOM)
        confirmed(relays, "--sender", client.sender)

        again = Outgoing(header=sent.header.encode(), blob=SECRET, parent=topic_namespace(ROOM))
        (first,), (receipt,) = raw.publish([again]), raw.publish([again])

        # Clients of all releases sign again only for another code, or for one of these numbers.
        assert (first.code, first.expected_seq) == (Code.LOCAL_FAULT, 0)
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
    eventually(lambda: "is refused" in str(relays.status(2)["problems"]), WAIT_S)
    assert erase(relays, "--wait-s", 0, number=2).returncode == 1
