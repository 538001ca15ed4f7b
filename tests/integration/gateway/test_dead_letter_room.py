"""A group whose dead letters have no room goes on, and loses no job."""

from base64 import b64decode
from dataclasses import replace

import pytest

from luxrelay import Client
from luxrelay.node.health.groups import group_problems
from luxrelay.node.store import RelayStoreConfig

from .conftest import TOPIC, now_ms
from .test_consumer_groups import PRIVATE, WAIT_S, relays  # noqa: F401
from .test_retries import Shop

# ruff: noqa: F811  the fixture is imported

COUNT = 120


def number_of(letter):
    return int(b64decode(letter["payload"]).split()[0])


@pytest.mark.slow
def test_jobs_wait_for_room_outside_the_window_and_all_run_after_retries(
    relays, tmp_path, monkeypatch, capsys, eventually
):
    limits = {"closed_network": True, "when_full": "refuse", "max_storage_bytes": 2**21}
    store = replace(RelayStoreConfig.small(), namespace_quota_bytes=2**21, **limits)
    relay = relays(store=store, group_unacknowledged_max=16)
    parts = relay.stand.relay.parts
    parts.store.eraser.name_relays([parts.identity.public_field])
    groups, error = relay.stand.relay.groups, "x" * 200

    def problems():
        return "; ".join(map(repr, group_problems(groups, now_ms)))

    with Client(relay.stand.address, relay.token) as client:
        shop = Shop(
            relay, client, tmp_path, monkeypatch=monkeypatch, capsys=capsys, eventually=eventually
        )
        for number in range(COUNT):
            client.send(TOPIC, f"{number} {'.' * 6000}")
        client.publish(TOPIC, "good")
        with client.subscribe(TOPIC, group="billing") as jobs:
            while (job := jobs.receive(WAIT_S)).text != "good":
                job.reject(error)
            job.ack(wait=True)
            eventually(lambda: "room for its dead letters is full" in problems())
            assert 0 < len(shop.run("dead-letters")) < COUNT
            assert client.publish(PRIVATE, "another topic").stored

            oldest, second = sorted(shop.run("dead-letters"), key=number_of)[:2]
            assert shop.retry(second["id"]) == 1
            (job := jobs.receive(WAIT_S)).ack(wait=True)
            eventually(lambda: f"the dead letter {oldest['id'][:12]} of {TOPIC}" in problems())
            assert len(shop.run("skip", oldest["id"])["skipped"]) == 1

            done = [number_of(oldest), number_of(second)]
            while len(done) < COUNT:
                for _ in range(eventually(lambda: shop.retry("--all"))):
                    (job := jobs.receive(WAIT_S)).ack(wait=True)
                    done.append(int(job.text.split()[0]))

    assert sorted(done) == list(range(COUNT))
    assert "group-dead-letters" not in problems()
