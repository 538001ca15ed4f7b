"""Packs, proofs from clients, erasure orders, attempts and retries go on as they were."""

import json
from pathlib import Path

import pytest

from luxrelay.client import Client

from .recorded import releases_since, stored_since

pytestmark = [
    pytest.mark.slow,
    stored_since("72fc6e31"),
]
LOG, JOBS, ROOM = "/logs/1/app", "/jobs/1/work", "/chat/1/room"


@pytest.fixture
def expected(stored, monkeypatch):
    monkeypatch.chdir("logs")
    monkeypatch.setenv("LUXRELAY_TOKEN", stored.expected["logs"]["tokens"]["app"])
    return stored.expected["logs"]


@pytest.fixture
def gateway(stored, expected, eventually):  # noqa: ARG001
    with stored.running_relay(eventually, "logs") as runtime:
        yield runtime.gateway


def records(expected):
    lines = [(f"line {n}", {"offset": str(n)}) for n in range(expected["records"])]
    return [*lines, ("plain", {})]


def select(cli, statement):
    return json.loads(cli("archive", "query", "--out", "archive", "--json", "--sql", statement))


def test_the_relay_has_every_record(expected, gateway):
    with Client(gateway) as client:
        messages = list(client.history(LOG, 1000))
        (topic,) = client.topics(LOG)

    assert topic.messages == len(records(expected))
    assert [(x.text, x.attributes) for each in messages for x in each.records] == records(expected)
    assert len({each.header.seq for each in messages}) < expected["records"] / 10


def test_the_archive_has_every_record(expected, cli):
    rows = select(cli, f"SELECT * FROM records WHERE topic = '{LOG}' ORDER BY seq, index")  # noqa: S608

    found = [(bytes.fromhex(x["payload"][2:]).decode(), dict(x["attributes"] or {})) for x in rows]
    assert found == records(expected)


def test_the_proofs_of_a_reader_and_a_publisher_hold(expected, cli):
    stored_by = "--stored-by", expected["peerId"]

    assert LOG in cli("verify", "reader.proof")
    assert "plain" in cli("verify", "publisher.proof", *stored_by)
    assert {json.loads(x.read_text())["format"] for x in Path().glob("*.proof")} == {
        "luxrelay-proof/2"
    }


def test_the_relay_keeps_its_orders(gateway, cli):
    with Client(gateway) as client:
        page = client.history(ROOM)
    state = json.loads(cli("node", "erase", "--config=relay.toml", "--json"))

    assert [each.text for each in page] == ["before", "after"]
    assert [each["confirmed"] for each in state["relays"]] == [True]


def test_a_restore_obeys_the_orders_of_the_relay_and_the_archive(expected, cli):  # noqa: ARG001
    """The archive still has Bob's message, whose order came later."""

    def restored(folder):
        cli("archive", "restore", "--out", "archive", "--store", f"{folder}/store")
        blobs = (json.loads(line)["blob"] for line in cli("store", "export", folder).splitlines())
        return {bytes.fromhex(each[2:]) for each in blobs}

    Path("ordered").mkdir()
    Path("ordered/erasures.jsonl").write_bytes(Path("data/erasures.jsonl").read_bytes())

    whole = restored("plain")
    assert whole & {b"before", b"a secret", b"after"} == {b"before", b"after"}
    assert whole - restored("ordered") == {b"of bob"}


def test_the_archive_keeps_its_order(expected, cli):
    orders = select(cli, "SELECT target FROM erasures WHERE until_ms > 0")  # 0 marks a slot
    room = select(cli, f"SELECT text FROM chat WHERE room = '{ROOM}' ORDER BY text")  # noqa: S608

    assert orders == [{"target": "0x" + expected["secret"]}]
    assert [each["text"] for each in room] == ["after", "before", "of bob"]


def test_attempts_waits_and_a_retry_go_on(stored, gateway, cli):
    """The retry runs only in the group that failed, and is not made again."""
    retry = ("group", "retry", JOBS, "--all", "--json", "--gateway", gateway)
    assert json.loads(cli(*retry))["retried"] == []

    def take(client, group, count):
        with client.subscribe(JOBS, group=group) as member:
            jobs = [member.receive(120) for _ in range(count)]
            assert member.receive(1) is None
            return {(each.text, each.attempt) for each in jobs}

    # A fixture is a restored copy. Stores that can tell so mark the jobs that may have run since.
    attempt = 2 if stored.release in releases_since("e0d429f9") else 1
    with Client(gateway) as client:
        client.publish(JOBS, "last")
        assert take(client, "packers", 3) == {("soon", 2), ("poison", attempt), ("last", 1)}
        assert take(client, "auditors", 1) == {("last", 1)}
    groups = json.loads(cli("group", "list", "--json", "--gateway", gateway))
    assert {each["group"]: each["delayed"] for each in groups} == {"auditors": 0, "packers": 1}
