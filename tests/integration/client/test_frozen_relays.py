"""A relay that takes connections and answers nothing is waited for once."""

from typing import Any

import pytest
from tests.history import links

from luxrelay import Client, connect
from luxrelay.client import Connection
from luxrelay.client.io.waiting import Patience, StallLimit
from luxrelay.errors import ClientUnreachableError

from .conftest import PATIENCE_S, numbered
from .test_failover import Link, Pair, pair, received, relays

__all__ = ["pair", "relays"]
pytestmark = pytest.mark.slow


def freeze(link: Link, relay: Connection) -> None:
    """Stall a link and shorten its limit; only now, so that a slow machine moves nobody earlier."""
    link.state = "stalled"
    relay._stalls[link.url, relay.failover_s].__init__(0.2)


@pytest.fixture
def timeouts(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The address of each relay that a client has waited for in vain."""
    places, late = [], Patience.late

    def counted(patience: Patience) -> ClientUnreachableError:
        error = late(patience)
        places.append(error.where)
        return error

    monkeypatch.setattr(Patience, "late", counted)
    return places


def test_a_publisher_waits_once_for_each(pair: Pair, timeouts: list[str]) -> None:
    """A kept connection is not replaced by a new one, and the next relay's limit is untouched."""
    relay = pair.connect()
    with Client(relay) as publisher:
        publisher.publish(pair.topic, "first")
        freeze(pair.a, relay)
        publisher.publish(pair.topic, "second")
    assert timeouts == [pair.a.url]
    assert [each.seconds() for each in relay._stalls.values()] == [0.4, PATIENCE_S]


def test_the_clients_of_a_connection_wait_once_together(pair: Pair, timeouts: list[str]) -> None:
    """Each has several for its calls and streams."""
    relay = pair.connect()
    with relay.client() as client:
        freeze(pair.a, relay)
        client.described("/v1/limits")
    with Client(relay), Client(relay) as client, client.respond(pair.topic, reply_topic=pair.topic):
        assert timeouts == [pair.a.url]


@pytest.mark.parametrize("group", [None, "workers"])
def test_an_idle_stream_notices(pair: Pair, group: str | None, monkeypatch: Any) -> None:
    """By a ping: neither the lag check nor the stream's own timeout is within reach."""
    monkeypatch.setattr("luxrelay.client.io.websocket.SILENCE_S", 10 * PATIENCE_S)
    monkeypatch.setattr(Patience, "quiet_s", lambda self: 0.05 * (not self._pinged))
    relay = pair.connect(failover_s=10 * PATIENCE_S)
    pair.b.put(pair.signed(2))
    with (
        Client(relay) as client,
        client.subscribe(pair.topic, group=group, ack="next") as subscriber,
    ):
        assert subscriber.receive(0.3) is None  # answered pings move nobody
        freeze(pair.a, relay)
        assert received(subscriber, 2) == numbered(2)


def test_idle_connections_go_with_a_lost_socket(pair: Pair, timeouts: list[str]) -> None:
    """A NAT forgets them all, and the next query would wait for its whole timeout."""
    nat = links.Link(int(pair.a.direct.url.rpartition(":")[2]))
    with Client(connect(f"127.0.0.1:{nat.port}", pair.a.direct.token)) as client:
        client.publish(pair.topic, "first")
        client.history(pair.topic)
        nat.forget()

        async def notice() -> None:
            client._inner._core.sockets[0]._dialler.current.end("its ping had no answer")

        client._call(notice)
        client.publish(pair.topic, "second")
        assert len(list(client.history(pair.topic))) == 2
    nat.close()
    assert not timeouts


def test_a_member_whose_connection_was_forgotten_stays_at_its_relay(pair: Pair, caplog) -> None:
    """At another, it would repeat the jobs of the members that have stayed."""
    nat, first = links.Link(int(pair.a.direct.url.rpartition(":")[2])), pair.a.direct
    relay = connect([f"127.0.0.1:{nat.port}", pair.b.url], first.token, failover_s=PATIENCE_S)
    with Client(relay) as client, client.subscribe(pair.topic, group="g") as jobs:
        nat.forget()

        async def notice() -> None:
            socket = client._inner._core.sockets[0]._dialler.current
            socket._give_up(socket._patience("a pong"))

        client._call(notice)
        pair.a.put(pair.signed(1))
        assert jobs.receive(PATIENCE_S) is not None
    nat.close()
    assert "the group g continues at" not in caplog.text


def test_a_relay_is_silent_until_it_sends_something() -> None:
    """Its kernel still takes what is sent; after a minute it is tried as before."""
    now = [0.0]
    stall = StallLimit(5, lambda: now[0])
    patience = Patience(30, "relay", lambda: now[0], stall=stall)
    patience.begin("a frame", 30)
    assert (patience.quiet_s(), patience.waits()) == (2.5, 30)
    patience.pinged(2.5)
    assert (patience.quiet_s(), patience.waits()) == (0, 5)
    patience.late()
    patience.moved(100)
    assert stall.is_silent()
    patience.received(1)
    assert not stall.is_silent()
    patience.late()
    now[0] += 60
    assert not stall.is_silent()
