"""Exports, seals, records for seals, forgotten lanes and a worker's record go on as they were."""

import hashlib
import json
import logging
import shutil
import time
from pathlib import Path

import pytest

from luxrelay.client import Client
from luxrelay.node.store import RelayStore

from .recorded import stored_since

pytestmark = stored_since("68c428c2")
ROOM, JOBS = "/chat/1/room", "/jobs/1/work"


@pytest.fixture
def expected(stored, monkeypatch):
    monkeypatch.chdir("seals")
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("state").absolute()))
    monkeypatch.setenv("LUXRELAY_TOKEN", stored.expected["seals"]["token"])
    Path("data/store/luxrelay-original").unlink()  # or the unpacked store counts as restored
    return stored.expected["seals"]


@pytest.fixture
def verify(expected, cli):
    """Verifies a file against the seals that the release has handed over."""

    def run(file, name):
        topic = {"room": ROOM, "jobs": JOBS}[name]
        question = "--topic", topic, *expected["period"], "--stored-by", expected["peerId"]
        return json.loads(cli("verify", file, *question, "--seals", f"{name}.seals", "--json"))

    return run


def messages_of(export):
    return [each for each in export.splitlines() if each.startswith('{"header"')]


def test_the_exports_verify(verify):
    for file, name in ("room.proof", "room"), ("archive.proof", "room"), ("jobs.proof", "jobs"):
        assert verify(file, name)["messages"] == len(messages_of(Path(file).read_text())) >= 2


def test_the_archive_exports_the_same_file(expected, cli):
    exported = cli("archive", "prove", "--out", "archive", "--topic", ROOM, *expected["period"])

    assert exported == Path("archive.proof").read_text()


@pytest.mark.slow
def test_the_relay_seals_the_day_again(stored, expected, verify, cli, eventually):
    with stored.running_relay(eventually, "seals") as relay:
        for name, topic in ("room", ROOM), ("jobs", JOBS):
            exported = cli("prove", topic, *expected["period"], "--gateway", relay.gateway)
            Path("again.proof").write_text(exported)

            assert verify("again.proof", name)["state"] == "verified"
            assert messages_of(exported) == messages_of(Path(f"{name}.proof").read_text())


@pytest.mark.slow
def test_a_new_key_seals_the_day(stored, expected, cli, eventually):
    Path("data/identity.pem").unlink()
    cli("keys", "new", "data/identity.pem")

    with stored.running_relay(eventually, "seals") as relay:
        exported = cli("prove", ROOM, *expected["period"], "--gateway", relay.gateway)

    assert (relay.peer_id in exported, expected["peerId"] in exported) == (True, False)
    assert messages_of(exported) == messages_of(Path("room.proof").read_text())


@pytest.mark.slow
def test_prove_says_that_the_day_has_expired(stored, expected, cli, eventually, monkeypatch):
    with stored.days_later(7, monkeypatch).running_relay(eventually, "seals") as relay:
        said = cli("prove", ROOM, *expected["period"], "--gateway", relay.gateway, status=1)

    assert said.startswith("expired: ")
    assert ("archive prove" in said, "missing" in said) == (True, False)


@pytest.mark.slow
def test_a_worker_notices_that_its_group_is_lost(stored, expected, eventually, caplog):
    """The name of its file has the relay's address."""

    def record(gateway):
        digest = hashlib.sha256(f"{gateway} {JOBS} python".encode()).hexdigest()
        return Path(f"state/luxrelay/groups/{digest}.group")

    shutil.rmtree("data/groups")
    with stored.running_relay(eventually, "seals") as relay, Client(relay.gateway) as worker:
        record(expected["gateway"]).rename(record(relay.gateway))
        with caplog.at_level(logging.WARNING):
            worker.subscribe(JOBS, group="python", start="latest").close()

    assert "no longer has the group python" in caplog.text


def test_the_store_lists_the_lanes_that_it_has_forgotten(stored):
    with RelayStore.open(Path("fleet/data/store"), now_ms=time.time_ns() // 10**6) as store:
        page = store._following.forgotten(0, b"", 1000, lambda *_: True)

    listed = {"0x" + lane.namespace_id.hex() for lane, _ in page.lanes}
    assert listed >= set(stored.expected["fleet"]["lanes"]["unlisted"]) > set()
