"""A running stream asks its questions on the connections that it keeps."""

from contextlib import ExitStack
from threading import Event

import pytest
from bare_relay import bare_relay
from planned_stream import PlannedStream

from luxrelay.node.store import RelayStoreConfig
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays import asking, kept_connection
from luxrelay.sync.rpc.connection import RelayConnection

TOPIC = "/feed"


@pytest.fixture
def relays(tmp_path):
    with ExitStack() as stack:
        yield [stack.enter_context(bare_relay(tmp_path / x, RelayStoreConfig())) for x in "ab"]


@pytest.fixture
def dialled(monkeypatch):
    addresses = []

    def dial(client, real=RelayConnection._dial):
        addresses.append(client.address)
        return real(client)

    monkeypatch.setattr(RelayConnection, "_dial", dial)
    monkeypatch.setattr(kept_connection, "LENT_S", 60)
    return addresses


def options_of(relays):
    return {"relays": ",".join(each.address for each in relays), "subscribe": TOPIC}


def test_a_planning_opens_no_connection_until_a_relay_restarts(relays, dialled):
    stream = PlannedStream(options_of(relays))
    reader = stream.reader()

    def dials_for(seq):
        for relay in relays:
            relay.publish([TOPIC], seq)
        dialled.clear()
        reader.latestOffset(stream.offset or reader.initialOffset(), None)
        found = dialled.copy()
        assert [each for each, _ in stream.run(reader=reader)] == [seq]
        return found

    dials_for(1)
    assert dials_for(2) == []
    relays[1].stop()
    relays[1].start()
    assert set(dials_for(3)) <= {relays[1].address}


def test_a_borrower_that_is_late_closes_the_connection(relays, dialled, monkeypatch):
    options = SourceOptions.parse(options_of(relays))
    address = relays[0].address
    kept = kept_connection.KeptConnection(address, options)
    ended = Event()

    def list_topics(client):
        client.list_topics()

    def wait_for_close(_relay, client):
        client._calls.enter(ended.set)
        ended.wait()

    for _ in range(2):  # it keeps the second
        kept.run(list_topics)
    monkeypatch.setattr(asking, "wait", lambda futures, _: (set(), set(futures)))
    _, faults = asking.ask_each(options, [address], wait_for_close)
    dialled.clear()
    kept.run(list_topics)

    assert "no answer" in faults[address].what
    assert dialled == [address]
