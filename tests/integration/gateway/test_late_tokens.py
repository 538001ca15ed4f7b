"""A refused token is read again from its function, file or context, and a late one is awaited."""

import argparse
import json
import pickle
from dataclasses import replace
from pathlib import Path

import pytest

from luxrelay.cli.options.gateway import add_gateway, chosen_relays
from luxrelay.client import Client, PublisherConfig, connect
from luxrelay.client.connection import Contexts, RelayContext
from luxrelay.errors import ArchiveArgumentError, ClientRefusedError, PublishError
from luxrelay.spark.sink.options import SinkOptions

from .conftest import GENEROUS, PARENT, TOPIC, RunningGateway

pytestmark = pytest.mark.slow
FILE = Path("app.token")


@pytest.fixture
def relay(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    stand = RunningGateway(tmp_path, replace(GENEROUS, anonymous="nobody"))
    yield stand
    stand.stop()


def issue(relay, address=None):
    """Put a new token into the file and the context."""
    FILE.write_text(token := relay.token("read", "publish"))
    with Contexts.changed() as contexts:
        contexts.put("work", RelayContext(address or relay.address, token))
    return token


@pytest.fixture
def cut_off(relay, eventually):
    """Revoke a client's token, and wait for the second in which its socket still works."""

    def revoke(client, token):
        (port,) = client._inner._core.sockets
        socket = port._dialler.current
        relay.revoke(token)
        eventually(lambda: socket.ended)

    return revoke


def of_command(*words):
    add_gateway(parser := argparse.ArgumentParser())
    arguments = parser.parse_args(words)
    arguments.prepare(arguments)
    return chosen_relays(arguments)


def of_sink(**options):
    return SinkOptions.connection(SinkOptions.parse({"keyFile": "unused"} | options))


SOURCES = {
    "function": lambda address: connect(address, FILE.read_text),
    "context": lambda _: connect(context="work"),
    "--token-file": lambda address: of_command("--gateway", address, "--token-file", FILE.name),
    "--context": lambda _: of_command("--context", "work"),
    "tokenFile": lambda address: of_sink(gateway=address, tokenFile=FILE.name),
}


@pytest.mark.parametrize("source", SOURCES)
def test_a_refusal_reads_the_token_again_and_an_empty_file_keeps_it(relay, source):
    old = issue(relay)
    with SOURCES[source](relay.address).client() as client:
        client.gaps(PARENT)
        relay.revoke(old)
        FILE.write_text("")
        Contexts.path().unlink()
        with pytest.raises(ClientRefusedError, match=old.split("_")[1]) as raised:
            client.gaps(PARENT)
        assert raised.value.renewable
        issue(relay)
        assert client.gaps(PARENT) == []


def test_queue_and_subscription_outlast_a_late_token(relay, caplog, cut_off, eventually):
    old = issue(relay)
    with Client(connect(context="work")) as client:
        subscription = client.subscribe(TOPIC)
        cut_off(client, old)
        for number in range(20):
            client.send(TOPIC, str(number))
        assert subscription.receive(1) is None
        eventually(lambda: "gateway.token" in caplog.text)
        assert client.stats.stored == 0
        issue(relay)
        client.flush()
        assert [subscription.receive(60).text for _ in range(20)] == [*map(str, range(20))]


def test_opening_waits_for_a_revoked_token_but_not_for_a_malformed_one(relay):
    relay.revoke(old := issue(relay))
    valid = issue(relay)
    late, malformed = (iter([first] * 4 + [valid]) for first in (old, "nonsense"))
    with Client(connect(relay.address, late.__next__, connect_s=60)) as client:
        client.publish(TOPIC, "opened")
    with pytest.raises(ClientRefusedError), Client(relay.address, malformed.__next__):
        pass


def test_the_wait_ends_with_the_timeout_and_names_the_token(relay, cut_off):
    old = issue(relay)
    with Client(relay.address, FILE.read_text) as client:
        cut_off(client, old)
        with pytest.raises(PublishError, match="token"):
            client.publish(TOPIC, "late", timeout_s=5)
        issue(relay)


@pytest.mark.parametrize("case", ["fixed", "logout", "scope"])
def test_these_refusals_are_final(relay, cut_off, case):
    tokens = [issue(relay)]
    token = tokens[0] if case == "fixed" else lambda: tokens[-1]
    with Client(relay.address, token, config=PublisherConfig(wait_s=120)) as client:
        tokens.append(relay.token("read") if case == "scope" else None)
        cut_off(client, tokens[0])
        with pytest.raises(PublishError):
            client.publish(TOPIC, "refused")
        assert client.stats.refused == 1


@pytest.mark.parametrize("source", ["context", "--context"])
def test_the_token_of_a_context_that_has_moved_is_not_sent_to_its_old_address(relay, source):
    old = issue(relay)
    with SOURCES[source](relay.address).client() as client:
        relay.revoke(old)
        issue(relay, f"http://{relay.address}/another")
        with pytest.raises(ClientRefusedError, match=old.split("_")[1]):
            client.gaps(PARENT)


def test_a_connection_of_a_context_pickles_after_a_renewal(relay):
    old, connection = issue(relay), connect(context="work")
    for _ in range(2):
        relay.revoke(old)
        old = issue(relay)
        with connection.client() as client:
            assert client.gaps(PARENT) == []
        connection = pickle.loads(pickle.dumps(connection))  # noqa: S301  our bytes


def test_the_sink_takes_a_file_or_a_variable_for_each_gateway(relay, monkeypatch):
    first, second, third = (f"http://{relay.address}/{name}" for name in "abc")
    monkeypatch.setenv("SECOND_TOKEN", "two")
    monkeypatch.setenv("LUXRELAY_TOKEN", "for-none-of-them")
    FILE.write_text("one\r\n", encoding="utf-16")
    own = {
        "tokenFile": json.dumps({first: FILE.name}),
        "tokenVariable": json.dumps({second: "SECOND_TOKEN"}),
    }

    tokens = of_sink(gateway=f"{first},{second},{third}", **own).tokens

    assert (tokens[first](), tokens[second], tokens[third]) == ("one", "two", "")
    with pytest.raises(ArchiveArgumentError, match="addresses in gateway"):
        of_sink(gateway=first, **own)
