"""Partly erased packs, places inside packs, retired keys, added topics and revocations go on."""

import json
from pathlib import Path

import pytest
from planned_stream import PlannedStream, last_offset

from luxrelay.bus import topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import Client, DeadLetter, Gap
from luxrelay.errors import ClientRefusedError, PublishError

from .recorded import stored_since

RELEASE_0_8 = "4631d4eb"
pytestmark = stored_since(RELEASE_0_8)
LOG, JOBS, CLUB, ADDED = "/logs/1/app", "/jobs/1/work", "/club/1/talk", "/added/1/later"


@pytest.fixture
def expected(stored, monkeypatch):
    monkeypatch.chdir("records")
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("state").absolute()))
    monkeypatch.setenv("LUXRELAY_TOKEN", stored.expected["records"]["tokens"]["app"])
    return stored.expected["records"]


@pytest.fixture
def relay(stored, expected, eventually):  # noqa: ARG001
    with stored.running_relay(eventually, "records") as runtime:
        yield runtime


def kept(expected, first=0):
    """Return the text and the id of each record of the log that is not erased."""
    numbered = list(enumerate(expected["ids"]))[first:]
    return [(f"line {n}", each) for n, each in numbered if n not in expected["erased"]]


def described(messages):
    return [(each.text, each.header.content_id.hex()) for each in messages]


@pytest.mark.slow
def test_readers_go_on_inside_a_partly_erased_pack(expected, relay):
    """One has closed its position file, and the other was killed."""
    rest = kept(expected, expected["read"])
    with Client(relay.gateway, key="sender.pem") as client:
        assert described(client.history(LOG, 1000)) == kept(expected)
        client.publish(LOG, "next")
        for position in "closed.position", "killed.position":
            events = []
            with client.subscribe(LOG, position=position, on_event=events.append) as reader:
                assert described(reader.receive(120) for _ in rest) == rest
                assert reader.receive(120).text == "next"
            gaps = [(each.erased, each.records) for each in events if isinstance(each, Gap)]
            assert gaps == [(True, tuple(expected["erased"]))]


@pytest.mark.slow
def test_a_group_goes_on_inside_a_pack_and_retries_the_letter_of_a_record(expected, relay, cli):
    numbers = range(expected["read"], len(expected["ids"]))
    with Client(relay.gateway) as client, client.subscribe(JOBS, group="packers") as member:

        def work():
            job = member.receive(120)
            job.ack()
            return job.text

        assert [work() for _ in numbers] == [f"line {each}" for each in numbers]
        (message,) = client.history(f"{JOBS}/dead-letters")
        letter = DeadLetter.decode(message.payload)
        assert (letter.payload, letter.index, letter.proven) == (b"line 0", 0, True)
        cli("group", "retry", JOBS, "--all", "--gateway", relay.gateway)
        assert work() == "line 0"


@pytest.mark.slow
def test_a_stream_goes_on_from_an_offset_with_a_version(stored, relay):
    offset = last_offset(Path("checkpoint"))
    assert offset["version"] == (1 if stored.release == RELEASE_0_8 else 2)
    with Client(relay.gateway, key="sender.pem") as client:
        client.publish(LOG, "next")

    stream = PlannedStream({"relays": relay.sync, "subscribe": LOG}, offset)

    assert (stream.run(), stream.status.lost) == ([(2, "next")], 0)


@pytest.mark.slow
def test_the_relay_keeps_a_retirement_an_added_topic_and_a_revocation(expected, relay, cli):
    """Its token file is from before the revocation."""
    owner = json.loads(cli("keys", "show", "owner.pem", "--json"))["address"]
    with Client(relay.gateway, key="carol.pem", owners={CLUB: owner}) as carol:
        carol.publish(CLUB, "of the new key")
        assert [each.text for each in carol.history(CLUB)] == ["of the old key", "of the new key"]
        assert [each.text for each in carol.history(ADDED)] == ["added"]
    for key, topic in ("bob.pem", CLUB), ("carol.pem", ADDED):
        with pytest.raises(PublishError, match="1003"), Client(relay.gateway, key=key) as barred:
            barred.publish(topic, "no writer")
    with (
        pytest.raises(ClientRefusedError, match="revoked"),
        Client(relay.gateway, expected["tokens"]["revoked"]) as revoked,
    ):
        revoked.history(LOG)


def test_the_proofs_of_a_record_hold(expected, cli):
    record_id = expected["ids"][expected["read"]]

    for name in "record.proof", "archived.proof":
        assert json.loads(Path(name).read_text())["format"] == "luxrelay-proof/4"
        assert json.loads(cli("verify", name, "--json"))["contentId"].endswith(record_id)
    again = cli("archive", "prove", "--out", "archive", record_id)
    assert again == Path("archived.proof").read_text()


def test_the_export_of_a_period_has_the_rest_of_the_pack(stored, expected, cli, capsys):
    """An export of 0.8.0 has no orders, so it cannot show that the erasure was ordered."""
    question = "--topic", LOG, *expected["period"], "--stored-by", expected["peerId"]
    erased_by = "--erased-by", cli("keys", "export-public", "erase.key").strip()

    status = main(["verify", "period.proof", *question, *erased_by, "--json"])

    assert status == (6 if stored.release == RELEASE_0_8 else 0)
    verdict = json.loads(capsys.readouterr().out)
    assert (verdict["records"], verdict["erasedRecords"]) == (len(kept(expected)), 2)
    assert verdict["faults"] == []


def test_the_archive_has_the_rest_of_the_pack(expected, cli):
    unnamed = topic_namespace(LOG).hex()
    select = f"SELECT * FROM records WHERE topic = '{unnamed}' ORDER BY index"  # noqa: S608

    rows = json.loads(cli("archive", "query", "--out", "archive", "--json", "--sql", select))

    found = [(bytes.fromhex(x["payload"][2:]).decode(), x["content_id"][2:]) for x in rows]
    assert found == kept(expected)


@pytest.mark.usefixtures("expected")
def test_the_excerpt_survives_an_import_and_a_restore(cli):
    def excerpts(export):
        return [
            each["excerpt"] for each in map(json.loads, export.splitlines()) if "excerpt" in each
        ]

    (excerpt,) = excerpts(Path("export.jsonl").read_text())
    cli("store", "import", "imported", "export.jsonl")
    cli("archive", "restore", "--out", "archive", "--store", "restored/store")

    for folder in "data", "imported", "restored":
        cli("store", "verify", folder)
        assert excerpts(cli("store", "export", folder)) == [excerpt]
