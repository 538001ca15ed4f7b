"""A relay with a trouble refuses or reports its services on every transport."""

from contextlib import closing

import pytest

from luxrelay.bus import Code
from luxrelay.bus.model.fitness import Service
from luxrelay.client import Client, connect
from luxrelay.node.core.fitness import monitor
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.store.rocks import Database
from luxrelay.sync import PublishItem
from luxrelay.sync.messages import WireMessage

from .conftest import PARENT, TOPIC
from .end_users import BrowserSocket
from .test_multiplexing import dial, signed  # noqa: F401

HISTORY = f"/v1/history?namespace={PARENT.hex()}"
IMPAIRED = "gateway.impaired"


@pytest.fixture(autouse=True)
def _no_wait_for_the_refill(monkeypatch):
    monkeypatch.setattr(monitor, "_START_WAIT_S", 0)


def sicken(stand, trouble, offered=Service):
    stand.observed[:], stand.offered[:] = [Problem(trouble, "in /secret", "mend it")], offered
    stand.ingest.fitness.look()


def test_streams_end_and_a_watcher_is_told(stand, dial):  # noqa: F811
    watcher, released = dial(stand), dial(stand)
    assert "impaired" not in watcher.ask("watch")
    assert released.subscribe(1) is None
    released.join(2)
    with closing(BrowserSocket(stand.address, "")) as plain:
        plain.send(type="subscribe", namespaces=[PARENT.hex()])
        plain.until("live")
        sicken(stand, "disk-full")
        assert plain.until("close")[-1]["reason"].startswith(IMPAIRED)
    told = watcher.answer("fitness")
    full = {"trouble": "disk-full", "reason": "its disk is full", "refused": True}
    assert (told["ready"], told["impaired"]["groups"]) == (False, full)
    released.wait(lambda: len(released.closed) == 2)
    assert {(x["code"], x["status"]) for x in released.closed.values()} == {(IMPAIRED, 503)}
    assert released.subscribe(3)["retryAfterMs"]
    assert released.ask("ping")["impaired"] == dial(stand).hello["impaired"] == told["impaired"]
    assert "fitness" not in released.answers


def test_a_refused_publish_has_stored_nothing_and_vouches_for_nothing(stand, dial):  # noqa: F811
    client, (old, new) = dial(stand), signed(b"old", b"new")
    stand.publish([old])
    sicken(stand, "data-folder", offered=())
    receipts = client.ask("publish", [old, new])["receipts"]
    assert [(x["stored"], x["code"]) for x in receipts] == [(False, Code.CATCHING_UP)] * 2
    headers = {"Authorization": f"Bearer {stand.token('publish')}"}
    headers["Content_Type"] = "application/vnd.luxrelay.messages"
    answer = stand.fetch("/v1/messages", method="POST", body=new.encode(), **headers)
    assert (answer.status, answer.json["code"], answer.headers["Retry-After"]) == (
        503,
        IMPAIRED,
        "1",
    )
    assert stand.store.stats().messages == 1


def test_a_full_disk_takes_only_dead_letters_and_keeps_its_workers(stand, dial):  # noqa: F811
    client, (job, letter, copy) = dial(stand), signed(b"job", b"letter", b"copy")
    stand.publish([job])
    sicken(stand, "disk-full", offered=())
    client.join(1)
    item = PublishItem(header=letter.header, blob=letter.blob, parent_id=PARENT)
    assert [stand.client_ingest.publish([item], own=own)[0].stored for own in (False, True)] == [
        False,
        True,
    ]
    (verdict,) = stand.ingest.history(PARENT, [WireMessage(copy.header, copy.blob)])
    assert verdict.code is Code.LOCAL_FAULT


@pytest.mark.parametrize("group", [None, "workers"])
def test_a_reader_gets_a_message_whose_first_write_seemed_to_fail(stand, dial, monkeypatch, group):  # noqa: F811
    client, (first, second) = dial(stand), signed(b"first", b"second")

    def fail(database):
        raise database._write_failed(OSError("Input/output error"))

    relay = connect(stand.address, stand.token("read"))
    with Client(relay) as bus, bus.subscribe(TOPIC, group=group, ack="next") as reader:
        stand.publish([first])
        assert reader.receive(30).payload == b"first"
        with monkeypatch.context() as patch:
            patch.setattr(Database, "sync", fail)
            assert client.ask("publish", [second])["receipts"][0]["code"] == Code.LOCAL_FAULT
        stand.publish(signed(b"of another sender"))  # this write reopens the store
        assert client.ask("publish", [second])["receipts"][0]["stored"]
        assert {reader.receive(30).payload for _ in range(2)} == {b"second", b"of another sender"}


def test_a_refilling_relay_leaves_history_to_a_peer_or_calls_it_partial(stand, dial):  # noqa: F811
    client = dial(stand)
    stand.store_line(3)
    assert stand.fetch(HISTORY).json["complete"]
    sicken(stand, "refill")
    assert stand.fetch(HISTORY).json["code"] == IMPAIRED
    assert client.subscribe(1, TOPIC, last=2)["code"] == IMPAIRED
    assert client.subscribe(2) is None
    assert (
        len(client.ask("publish", signed(b"new"), replicas=1, nonce="00" * 16)["storageReceipts"])
        == 1
    )
    sicken(stand, "refill", offered=())
    page = stand.fetch(HISTORY).json
    assert (len(page["messages"]), page["complete"]) == (4, False)
    assert page["impaired"]["history"]["trouble"] == "refill"
