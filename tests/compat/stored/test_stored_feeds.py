"""Tables, signed changes, parked keys, pending retries and packs of format 2 go on."""

import json
from pathlib import Path

import pytest
from planned_stream import PlannedStream, last_offset

from luxrelay.client import Client, Group
from luxrelay.errors import KeyErasedError, PublishError

from .recorded import stored_since

pytestmark = stored_since("d3d46012")
FEED, BRIEF, JOBS = "/freight/1/shipments", "/freight/1/brief", "/freight/1/jobs"
GONE, AGAIN, EMPTIED, OWNED = "/freight/1/gone", "/freight/1/again", "/logs/1/web", "/bank/1/pay"
CHANGES = ["loaded 0", "", "loaded 2", ""]
"""What follows the pack in the feed: each of two senders changes one key and deletes one."""


@pytest.fixture
def expected(stored, monkeypatch):
    monkeypatch.chdir("feeds")
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("state").absolute()))
    monkeypatch.setenv("LUXRELAY_TOKEN", stored.expected["feeds"]["tokens"]["app"])
    return stored.expected["feeds"]


@pytest.fixture
def relay(stored, expected, eventually):  # noqa: ARG001
    with stored.running_relay(eventually, "feeds") as runtime:
        yield runtime


def feed(expected, first=0):
    """Return the texts of the feed's records that are not erased."""
    numbers = range(first, len(expected["ids"]))
    return [f"booked {each}" for each in numbers if each not in expected["erased"]] + CHANGES


def table_of(client, topic):
    with client.table(topic) as table:
        return {key: message.text for key, message in table.items()}


def test_tables_and_a_reader_go_on_after_erasures(expected, relay):
    """The log of one table has expired. The reader stands inside the partly erased pack."""
    with Client(relay.gateway, key="second.pem") as client:
        assert {x: table_of(client, x) for x in (FEED, BRIEF)} == expected["tables"]
        assert [each.text for each in client.history(FEED, 1000)] == feed(expected)
        for number in expected["erased"]:
            with pytest.raises(KeyErasedError):
                client.get(FEED, f"crate-{number}")
        rest = feed(expected, expected["read"])
        with client.subscribe(FEED, position="feed.position") as reader:
            assert [reader.receive(120).text for _ in rest] == rest

        erased = f"crate-{expected['erased'][0]}"
        for topic in FEED, BRIEF:
            client.publish(topic, "new", key=erased)
            client.delete(topic, "crate-99")
            now = expected["tables"][topic] | {erased: "new"}
            assert table_of(client, topic) == {k: v for k, v in now.items() if k != "crate-99"}


def test_signed_changes_stay_in_force(expected, relay, cli):
    def described(name, status=0):
        return cli("topic", "describe", name, "--json", "--gateway", relay.gateway, status=status)

    settings = {k: x["value"] for k, x in json.loads(described(EMPTIED))["settings"].items()}
    wanted = {"ttl_ms": 9 * 86_400_000, "quota_bytes": 64 * 2**20, "when_full": "evict"}
    assert settings.items() >= wanted.items()
    described(GONE, status=1)  # no relay carries it
    with Client(relay.gateway, expected["tokens"]["signed"], key="first.pem") as owner:
        for topic in AGAIN, EMPTIED:
            assert [each.text for each in owner.history(topic)] == ["after"]
        assert owner.publish(OWNED, "of the owner").stored
    with pytest.raises(PublishError, match="1003"), Client(relay.gateway) as stranger:
        stranger.publish(OWNED, "of a stranger")


def test_a_group_keeps_its_parks_its_retries_and_its_ids(relay, cli):
    with Client(relay.gateway) as client:
        member = client.subscribe(JOBS, group=Group("trackers", ordered="key"), ack="explicit")

        def work(count):
            """Return the texts of the next jobs, sorted by key alone."""
            jobs = []
            for _ in range(count):
                jobs.append(job := member.receive(120))
                job.ack(wait=True)
            return [each.text for each in sorted(jobs, key=lambda each: each.key)]

        assert work(4) == ["delayed 1", "delayed 2", "retried 1", "retried 2"]
        client.publish(JOBS, "done 1", key="done", id="done-1")
        client.publish(JOBS, "done 3", key="done", id="done-3")
        assert work(1) == ["done 3"]
        cli("group", "retry", JOBS, "--record-key", "parked", "--gateway", relay.gateway)
        assert work(2) == ["parked 1", "parked 2"]


def test_a_stream_goes_on_from_an_offset_of_version_2(relay):
    offset = last_offset(Path("checkpoint"))
    assert offset["version"] == 2
    with Client(relay.gateway, key="first.pem") as client:
        client.publish(JOBS, "next")

    stream = PlannedStream({"relays": relay.sync, "subscribe": JOBS}, offset)

    assert (stream.run(), stream.status.lost) == ([(2, "next")], 0)


def test_the_proofs_of_a_record_and_of_a_period_with_orders_hold(expected, cli):
    verified = json.loads(cli("verify", "record.proof", "--json"))
    assert verified["contentId"].endswith(expected["ids"][expected["read"] - 1])

    question = "--topic", FEED, *expected["period"], "--stored-by", expected["peerId"]
    erased_by = "--erased-by", cli("keys", "export-public", "erase.key").strip()
    verdict = json.loads(cli("verify", "period.proof", *question, *erased_by, "--json"))

    assert (verdict["records"], verdict["erasedRecords"]) == (len(feed(expected)), 2)


def test_the_archive_has_the_rest_of_the_pack(expected, cli):
    select = "SELECT payload FROM records WHERE key LIKE 'crate-%'"

    rows = json.loads(cli("archive", "query", "--out", "archive", "--json", "--sql", select))

    texts = [bytes.fromhex(each["payload"][2:]).decode() for each in rows]
    assert sorted(texts) == sorted(feed(expected))


def test_the_tables_survive_an_export_and_an_import(stored, expected, eventually, cli):
    cli("store", "verify", "data")
    Path("data/store").rename("replaced")
    cli("store", "import", "data", "export.jsonl")

    with stored.running_relay(eventually, "feeds") as relay, Client(relay.gateway) as client:
        assert {x: table_of(client, x) for x in (FEED, BRIEF)} == expected["tables"]
