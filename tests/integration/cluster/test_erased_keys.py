"""An operator erases a record key and revokes tokens from a machine that runs no relay."""

import json
import shutil

import pytest
from clusters import Cluster
from forked import run_command
from releases import source_of

from luxrelay import Client, Group
from luxrelay.errors import KeyErasedError

from .test_erasure_spreads import SECRET, data, files_with_secret
from .test_patterns_carried import WAIT_S, two
from .test_revocations_spread import admits

__all__ = ["two"]
pytestmark = pytest.mark.slow
TOPIC = "/fleet/1/drivers"
NAME = "Ysolde Brannock"


def remotely(relays, *words, key="erase.key", number=1):
    gateway = "--gateway", relays.at(number).gateway, "--token-file", relays.folder / "app.token"
    return run_command(*words, "--key", relays.folder / key, *gateway, "--json")


def erase_ann(relays, *words, **how):
    what = "--topic", TOPIC, "--record-key", "ann", "--yes", "--wait-s", WAIT_S
    return remotely(relays, "erase", *what, *words, **how)


def result_of(done):
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


def history(relays, number):
    with Client(relays.relay(number)) as client:
        page = client.history(TOPIC)
        return None if page.incomplete else [each.payload for each in page]


def payloads(relays, number):
    with Client(relays.relay(number)) as client:
        return [each.payload for each in client.history(TOPIC)]


def files_with_name(relays):
    files = (x for x in relays.folder.glob("relay-*/data/groups/*") if x.is_file())
    return [each for each in files if NAME.encode() in each.read_bytes()]


def test_one_order_erases_all_of_a_key_and_a_corrected_record_counts(two, eventually, tmp_path):
    two.start(1, 2)
    result_of(remotely(two, "topic", "create", TOPIC, "--keep-latest"))
    group = Group("billing", ordered="key")
    with Client(two.relay(1)) as client, client.subscribe(TOPIC, group=group) as jobs:
        client.publish(TOPIC, SECRET, key="ann", id="first")
        jobs.receive(WAIT_S).ack(wait=True)
        client.publish(TOPIC, SECRET, key="ann", id="second")
        jobs.receive(WAIT_S).reject(f"{NAME} has no address")
        eventually(lambda: len(client.history(TOPIC + "/dead-letters")), WAIT_S)
        for _ in range(300):
            client.send(TOPIC, SECRET, key="ann")
        client.publish(TOPIC, "other", key="bob")
        jobs.receive(WAIT_S).ack(wait=True)

        assert "node.erase_keys" in erase_ann(two, key="operator.key").stderr
        done = result_of(erase_ann(two, "--out", tmp_path / "orders"))

        assert (done["messages"] + done["records"], done["deadLetters"]) == (302, 1)
        lines = (data(two, 2) / "erasures.jsonl").read_bytes().splitlines()
        assert (len(lines), (tmp_path / "orders").read_bytes().splitlines()) == (1, lines)
        assert files_with_secret(two) + files_with_name(two) == []
        with pytest.raises(KeyErasedError):
            client.get(TOPIC, "ann")

        client.publish(TOPIC, "corrected", key="ann", id="first")
        assert jobs.receive(WAIT_S).text == "corrected"
        assert client.get(TOPIC, "ann").text == "corrected"


@pytest.mark.long
def test_a_peer_that_was_away_takes_the_rest_of_the_packs(two, eventually):
    two.start(1, 2)
    eventually(lambda: not two.status(1)["erasure"]["unsureOfKeys"], WAIT_S)
    two.stop(2)
    with Client(two.relay(1), pack=True) as client:
        client.publish(TOPIC, SECRET, key="ann")
        for key in ["ann", "bob", "ann"] * 20:
            client.send(TOPIC, SECRET if key == "ann" else "other", key=key)
        client.publish(TOPIC, "other", key="bob")
    assert erase_ann(two, "--wait-s", 0).returncode == 1

    two.start(2)
    result_of(remotely(two, "erase", "--wait-s", WAIT_S))
    eventually(lambda: history(two, 2) == [b"other"] * 21, 30)
    assert two.status(2)["store"]["messages"] < 21  # they came as excerpts
    assert files_with_secret(two) == []


@pytest.mark.long
def test_a_key_is_not_erased_beside_the_last_release(two, eventually):
    def all_have_answered():
        return not any(each["obstacle"] for each in two.status(1)["erasure"]["relays"].values())

    Cluster.start(two, 1)
    Cluster.start(two, 2, variables={"PYTHONPATH": str(source_of())})
    eventually(all_have_answered, 60)

    assert "upgrade all relays" in erase_ann(two).stderr
    assert not (data(two, 1) / "erasures.jsonl").exists()


def test_tokens_and_users_are_revoked_with_the_operators_key(two):
    def token(*words, key="operator.key"):
        return remotely(two, "token", *words, key=key)

    two.start(1, 2)
    whole = result_of(token("new", "--scope", "read", "tool"))["token"]
    limited = result_of(token("new", "--scope", "read", "--topic", "/chat/1/room", "ann"))["token"]
    assert run_command("keys", "new", two.folder / "stranger.key").returncode == 0
    assert token("revoke", "tool", key="stranger.key").returncode
    assert [admits(two, 2, token=each) for each in (whole, limited)] == [True, True]

    assert result_of(token("revoke", "tool"))["name"] == "tool"
    assert result_of(token("revoke-user", "ann"))["user"] == "ann"

    assert [admits(two, 2, token=each) for each in (whole, limited)] == [False, False]
    assert "tool" not in [each["name"] for each in result_of(token("list"))]


@pytest.mark.long
def test_a_pack_that_only_an_absent_relay_had_is_cut_and_can_be_signed_for(two, eventually):
    two.start(1, 2)
    eventually(lambda: not two.status(1)["erasure"]["unsureOfKeys"], WAIT_S)
    with Client(two.relay(1)) as client:
        client.publish(TOPIC, SECRET, key="ann")
    two.wait_until_all_hold(1)
    two.stop(1)
    with Client(two.relay(2), pack=True) as client:
        for key in ["ann", "bob"] * 10:
            client.send(TOPIC, SECRET if key == "ann" else "other", key=key)
    other = "--topic", TOPIC, "--record-key", "eve", "--allow-unmatched", "--yes", "--wait-s", 0
    remotely(two, "erase", *other, number=2)
    two.stop(2)
    # With an earlier order for a key, the relay need not ask its absent peer for its release.
    shutil.copy(data(two, 2) / "erasures.jsonl", data(two, 1))
    Cluster.start(two, 1)
    eventually(lambda: "untilMs" in erase_ann(two, "--wait-s", 0).stdout, WAIT_S)

    two.start(2)
    result_of(remotely(two, "erase", "--wait-s", WAIT_S))
    assert files_with_secret(two) == []
    result_of(erase_ann(two, number=2))
    eventually(lambda: payloads(two, 1) == [b"other"] * 10, 30)
