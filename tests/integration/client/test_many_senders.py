"""Readers of a relay whose senders are many, and come and go."""

import json
import os
from itertools import islice

import pytest

from luxrelay import Channel, Client, LaneSigner, Last, SigningKey
from luxrelay.bus import topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import Gap, Live, Missed

from .conftest import PATIENCE_S, now_ms, started

pytestmark = pytest.mark.slow


def crowd(relay, topic, numbers):
    """Publish each number with a key of its own, dated in that order."""
    parent, numbers = topic_namespace(topic), iter(numbers)
    with relay.client() as client:
        client.name_topic(topic)
        while some := list(islice(numbers, 200)):
            time_ms, signers = now_ms(), (LaneSigner(SigningKey.generate(), parent) for _ in some)
            batch = [x.sign(b"%d" % n, time_ms) for x, n in zip(signers, some, strict=True)]
            assert all(each.stored for each in client.publish(batch))


def until_live(relay, **options):
    """Return the texts and the events of a run that ends when it has caught up."""
    texts, events = [], []
    with Client(relay) as client, client.subscribe(on_event=events.append, **options) as subscriber:
        for _ in range(20 * PATIENCE_S):
            while message := subscriber.receive(0.05):
                texts.append(message.text)
            if any(isinstance(each, Live) for each in events):
                return texts, [each for each in events if not isinstance(each, Live)]
    return pytest.fail("it has not caught up")


@pytest.mark.long
def test_more_senders_than_a_frame_names_are_read_once(relay, topic, tmp_path, monkeypatch):
    monkeypatch.setattr("luxrelay.client.core.reader.handled.RECENT_MIN", 1)
    crowd(relay, topic, range(4200))
    runs = [
        {"topics": topic, "position": tmp_path / "all"},
        {"topics": topic, "position": tmp_path / "latest", "start": "latest"},
        {"pattern": topic, "position": tmp_path / "last", "start": Last(1)},
    ]
    assert [len(until_live(relay, **each)[0]) for each in runs] == [4200, 0, 1]
    crowd(relay, topic, [4200])
    assert [until_live(relay, **each) for each in runs] == [(["4200"], [])] * 3


def test_the_command_does_not_write_its_file_for_each_of_many_senders(
    relay, topic, tmp_path, monkeypatch, capsys
):
    crowd(relay, topic, range(600))
    replaced, real = [], os.replace
    monkeypatch.setattr(os, "replace", lambda *x, **named: replaced.append(real(*x, **named)))
    words = ["sub", "--gateway", relay.url, topic, "--position", str(tmp_path / "p")]
    for count in ("599", "1"):
        assert main([*words, "--count", count]) == 0
    printed = [int(line.split()[-1]) for line in capsys.readouterr().out.splitlines()]
    assert sorted(printed) == list(range(600))
    assert 0 < len(replaced) < 250


def test_a_channel_reads_the_history_of_all_senders(relay, topic):
    for name in "abc":
        with Channel(topic, name, relay=relay) as sender:
            sender.send(name)
    with Channel(topic, "reader", relay=relay) as reader:
        assert {reader.receive(PATIENCE_S / 6).message for _ in "abc"} == {b"a", b"b", b"c"}


@pytest.mark.long
def test_positions_shrink_and_readers_are_told_the_truth(node, tmp_path, eventually):
    """A store of ten lanes lists one of those that the horizon has passed."""
    store = {"ttl_ms": 4000, "expire_interval_ms": 100, "lanes_max": 10}
    relay = started(node, store=store, gossip={"carry": "open"})
    away, running = ({"pattern": "/order/*", "position": tmp_path / x} for x in ("away", "running"))
    until_live(relay, **away)
    events = []
    with (
        Client(relay) as shop,
        Client(relay) as client,
        client.subscribe(on_event=events.append, **running) as reader,
    ):
        for n in range(4):
            shop.publish(f"/order/{n}", "new")
        sequences = reader._inner._reader.position.lanes
        assert all(reader.receive(PATIENCE_S) for _ in range(4))
        eventually(lambda: not reader.receive(0.05) and len(sequences) == 1)
        eventually(lambda: len(shop.topics("/order/*")) <= 1)
    assert len(json.loads(running["position"].read_text())["positions"]) == 1
    assert all(isinstance(each, Live) for each in events)
    assert until_live(relay, **running) == until_live(relay, pattern="/order/*") == ([], [])
    _, (missed, *gaps) = until_live(relay, **away)
    assert isinstance(missed, Missed)
    assert all(isinstance(x, Gap) and x.topic.startswith("/order/") for x in gaps)
    assert until_live(relay, **away) == ([], [])
