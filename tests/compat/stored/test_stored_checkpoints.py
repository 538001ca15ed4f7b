"""A stream goes on from each release's Spark checkpoints, and its offset shrinks; needs no JVM."""

from pathlib import Path

import pytest
from planned_stream import PlannedStream, last_offset

from luxrelay.client import Client
from luxrelay.sync import RelaySyncClient

from .recorded import stored_since

pytestmark = pytest.mark.slow
JOBS, ROOM, LASTING = "/jobs/1/work", "/chat/1/room", "/fleet/1/lasting"


@pytest.fixture(autouse=True)
def _own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def stream_of(checkpoint, **options):
    (folder,) = Path().glob(checkpoint)
    return PlannedStream({"rows": "messages", **options}, last_offset(folder))


def read(stream, relay):
    stream.options["relays"] = relay.sync
    return sorted(stream.run())


def publish(relay, key, text, *topics):
    with Client(relay.gateway, key=key) as client:
        for topic in topics:
            client.publish(topic, text)


def await_expiry(relay, eventually, kept=0):
    """An idle stream makes few batches, so its first should come after the deletion cycle."""
    with RelaySyncClient(relay.sync) as client:
        eventually(lambda: sum(head.messages for head in client.list_heads()) == kept)


def test_the_archives_offset_goes_on_and_shrinks(stored, eventually, monkeypatch):
    """It names five lanes, one of which had a hole."""
    stream, key = stream_of("archive/checkpoints/*", heads="latest"), "keys/secp256k1.pem"
    with stored.running_relay(eventually) as relay:
        publish(relay, key, "new", ROOM)
        assert (read(stream, relay), len(stream.position.lasts)) == ([(4, "new")], 5)

    with stored.days_later(2, monkeypatch).running_relay(eventually) as relay:
        await_expiry(relay, eventually)
        assert (read(stream, relay), stream.position.lasts, stream.position.dates) == ([], {}, {})
        publish(relay, key, "back", ROOM)
        assert ([text for _, text in read(stream, relay)], stream.position.lost) == (["back"], 0)


@stored_since("f31dd203")
def test_the_offsets_of_a_topic_and_a_pattern_go_on_and_shrink(stored, eventually, monkeypatch):
    """An offset without dates names fifteen lanes of the first day, which go at once."""
    monkeypatch.chdir("fleet")
    monkeypatch.setenv("LUXRELAY_TOKEN", stored.expected["fleet"]["tokens"]["app"])
    streams = (
        stream_of("topic-checkpoint", subscribe=JOBS),
        stream_of("pattern-checkpoint", subscribePattern="/fleet/**"),
    )
    sizes = [(len(each.position.lasts), len(each.position.dates)) for each in streams]
    assert sizes == ([(19, 0), (20, 0)] if stored.release == "f31dd203" else [(4, 4), (5, 5)])
    unread = [(1, "new"), (1, "unread 2"), (1, "unread 3"), (3, "unread 1")]

    with stored.running_relay(eventually, "fleet") as relay:
        publish(relay, "visitor.pem", "new", JOBS, "/fleet/1/old-0")
        assert [read(stream, relay) for stream in streams] == [unread, unread]
        assert [len(stream.position.lasts) for stream in streams] == [19 - 15 + 3, 20 - 15 + 3]

    with stored.days_later(2, monkeypatch).running_relay(eventually, "fleet") as relay:
        # For the archive: in topics that it has seen, or with a hold in all of its pattern.
        await_expiry(relay, eventually, kept=(kept := 2 if stored.release == "f31dd203" else 4))
        assert [read(stream, relay) for stream in streams] == [[], []]
        assert [len(stream.position.lasts) for stream in streams] == [0, kept]
        publish(relay, "lasting.pem", "back", JOBS, LASTING)
        for stream in streams:
            assert [text for _, text in read(stream, relay)] == ["back"]
            assert stream.position.lost == 0
