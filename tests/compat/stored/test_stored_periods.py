"""Resolved times, losses, closed days, limits, a stream's status and a spool go on as they were."""

import json
from pathlib import Path

import pytest
from planned_stream import PlannedStream, last_offset

from luxrelay.archive import stream_status
from luxrelay.client import Client

from .recorded import stored_since

pytestmark = [
    pytest.mark.slow,
    stored_since("e0d429f9"),
]
ROOM, ORDERS = "/chat/1/room", "/freight/north/orders"


def enter(stored, name, monkeypatch):
    """Change to a relay's folder, as after an upgrade in place; return what is expected of it."""
    monkeypatch.chdir(f"periods/{name}")
    monkeypatch.setenv("XDG_STATE_HOME", str(stored.folder / "new-state"))
    monkeypatch.setenv("LUXRELAY_TOKEN", stored.expected["periods"][name]["token"])
    Path("data/store/luxrelay-original").unlink()  # or the unpacked store counts as restored
    return stored.expected["periods"][name]


@pytest.fixture
def single(stored, monkeypatch):
    return enter(stored, "single", monkeypatch)


@pytest.fixture
def relay(stored, single, eventually):  # noqa: ARG001
    with stored.running_relay(eventually, "periods/single") as runtime:
        yield runtime


def answer_of(gateway, topic, expected):
    """Return today's answer for the recorded period, and the release's."""
    with Client(gateway) as client:
        answer = client.resolved(topic, *expected["period"]).to_json()
    keys = "state", "losses", "expired", "knownSinceMs"
    return [{key: each[key] for key in keys} for each in (answer, expected["answer"])]


def test_a_loss_is_still_reported(single, relay):
    now, before = answer_of(relay.gateway, ROOM, single)

    assert (now, [loss["reason"] for loss in now["losses"]]) == (before, ["reset"])


def test_the_archive_keeps_its_closed_days(single, cli):
    select = "SELECT CAST(date AS VARCHAR) AS day, state FROM days ORDER BY date"

    days = json.loads(cli("archive", "query", "--out", "archive", "--json", "--sql", select))

    assert days == single["days"]
    assert {"complete", "lost"} <= {each["state"] for each in days}


@pytest.mark.parametrize(
    ("name", "options"), [("away", {}), ("resolved", {"waitForResolved": "true"})]
)
def test_a_stream_goes_on_from_an_offset_with_a_status(relay, name, options, eventually):
    offset = last_offset(Path(f"{name}-checkpoint"))
    status = stream_status({"sources": [{"endOffset": offset}]})
    assert (len(status.away), bool(status.resolved_ms)) == ((0, True) if options else (1, False))
    with Client(relay.gateway, key="sender.pem") as client:
        client.publish(ROOM, "fourth")

    stream = PlannedStream({"relays": relay.sync, "subscribe": ROOM, **options}, offset)

    assert eventually(stream.run, 300) == [(4, "fourth")]
    assert (stream.status.lost, len(stream.status.away)) == (0, 0)


def test_the_spool_of_a_killed_application_is_shipped_once(stored, relay, cli):
    (spool,) = stored.folder.glob("periods/state/luxrelay/logs-*/*")

    for _ in range(2):
        cli("logs", "ship", spool, "--gateway", relay.gateway)

    with Client(relay.gateway) as client:
        records = [record for message in client.history(ROOM) for record in message.records]
    found = [(each.text, each.attributes["user"]) for each in records if each.attributes]
    assert found == [(f"queued {number}", str(number)) for number in range(3)]


def test_a_limit_and_the_reports_of_an_absent_partner_hold(stored, cli, eventually, monkeypatch):
    """The configured roster lacks the limit, without which the period would wait for South."""
    expected = enter(stored, "shipper", monkeypatch)

    with stored.running_relay(eventually, "periods/shipper") as relay:
        now, before = answer_of(relay.gateway, ORDERS, expected)
        status = cli("consortium", "status", "--config=relay.toml")

    assert (now, now["state"]) == (before, "complete")
    assert "/freight/north/**" in status
