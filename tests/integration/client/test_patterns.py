"""The Python clients and `sub` follow topics by pattern."""

import logging
from contextlib import closing, suppress

import pytest

from luxrelay import Client, LaneSigner, Last, SigningKey, connect
from luxrelay.bus import topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import Gap, SubscriberConfig
from luxrelay.errors import ClientArgumentError, ClientRefusedError, ClientRemoteError
from luxrelay.node.core.access.tokens import TokenFile

from .conftest import PATIENCE_S, now_ms, started
from .test_failover import Link

pytestmark = pytest.mark.slow


@pytest.fixture
def client(relay):
    with Client(relay) as opened:
        yield opened


def take(subscriber, count):
    found = [subscriber.receive(PATIENCE_S) for _ in range(count)]
    subscriber.ack()
    return sorted((each.topic.rpartition("/")[2], each.text) for each in found)


def put(relay, topic, *messages):
    with relay.client() as client:
        client.name_topic(topic)
        assert all(each.stored for each in client.publish(messages))


def knows(connection):
    with suppress(ClientRefusedError), connection.client() as client:
        return client.described("/v1/limits")
    return None


def signed(topic, *texts):
    signer = LaneSigner(SigningKey.generate(), topic_namespace(topic))
    return [signer.sign(each.encode(), now_ms()) for each in texts]


def test_a_later_run_resumes_and_reads_the_topics_that_began_meanwhile(
    client, topic, tmp_path, monkeypatch
):
    monkeypatch.setattr("luxrelay.client.wire.patterns.NAMED_MAX", 2)  # several frames
    options = {
        "pattern": f"{topic}/*",
        "position": tmp_path / "position",
        "start": "latest",
        "config": SubscriberConfig(lanes_max=1),
    }

    def subscriber():
        return client.subscribe(**options)

    for name in "abcde":
        client.publish(f"{topic}/{name}", "before")
    with subscriber() as first:
        for name in ("a", "deeper/x", "f"):
            client.publish(f"{topic}/{name}", "live")
        assert take(first, 2) == [("a", "live"), ("f", "live")]
    for name in "bg":
        client.publish(f"{topic}/{name}", "away")
    with subscriber() as second:
        assert take(second, 2) == [("b", "away"), ("g", "away")]
        client.publish(f"{topic}/a", "last")
        assert take(second, 1) == [("a", "last")]


@pytest.mark.parametrize("start", ["latest", Last(1)])
def test_a_start_counts_once_even_if_there_was_no_topic(client, topic, tmp_path, start):
    options = {"pattern": f"{topic}/**", "position": tmp_path / "position", "start": start}
    client.subscribe(**options).close()
    client.publish(f"{topic}/a", "1")
    client.publish(f"{topic}/a", "2")
    with client.subscribe(**options) as subscriber:
        assert take(subscriber, 2) == [("a", "1"), ("a", "2")]


def test_last_gives_the_latest_value_of_each_topic(client, topic):
    for name, text in ("a1", "a2", "b1"):
        client.publish(f"{topic}/{name}", text)
    with client.subscribe(pattern=[f"{topic}/*", f"{topic}/**"], start=Last(1)) as subscriber:
        assert take(subscriber, 2) == [("a", "2"), ("b", "1")]


def test_a_gap_of_an_earlier_run_is_filled_with_its_topic(
    relay, module_node, topic, tmp_path, eventually
):
    """The token has only a prefix, and the reader cannot name a topic that it has not met."""
    tokens = TokenFile(module_node.folder / "data", 10)
    token, _ = tokens.new("user", ["read"], now_ms(), topic_prefixes=[f"{topic}/"])
    user = connect(relay.url, token, connect_s=PATIENCE_S)
    first, lost, third = signed(f"{topic}/a", "1", large := "2" * 1_500_000, "3")
    put(relay, f"{topic}/a", first, third)
    eventually(lambda: knows(user))
    events = []
    options = {"pattern": f"{topic}/*", "position": tmp_path / "position"}
    with Client(user) as client, client.subscribe(on_event=events.append, **options) as subscriber:
        assert take(subscriber, 2) == [("a", "1"), ("a", "3")]
    assert any(isinstance(each, Gap) for each in events)
    put(relay, f"{topic}/a", lost)
    with Client(user) as client, client.subscribe(**options) as subscriber:
        assert take(subscriber, 1) == [("a", large)]


def test_it_goes_on_at_another_relay_which_has_more_topics(relay, node, topic):
    other = started(node, gossip={"carry": "open"})
    a, b = signed(f"{topic}/a", "1", "2"), signed(f"{topic}/b", "1")
    put(other, f"{topic}/a", a[0])
    with (
        Client(connect([other.url, relay.url])) as client,
        client.subscribe(pattern=f"{topic}/*") as subscriber,
    ):
        assert take(subscriber, 1) == [("a", "1")]
        node.kill()
        put(relay, f"{topic}/a", *a)
        put(relay, f"{topic}/b", *b)
        assert take(subscriber, 2) == [("a", "2"), ("b", "1")]
        put(relay, f"{topic}/c", *signed(f"{topic}/c", "1"))
        assert take(subscriber, 1) == [("c", "1")]


def test_a_relay_cannot_give_a_message_another_name(relay, client, topic):
    client.publish(f"{topic}/real", "on")
    with closing(Link(relay)) as link:
        link.forges = b"/real", b"/fake"
        with (
            pytest.raises(ClientRemoteError, match="another topic"),
            Client(connect(link.url)) as bus,
            bus.subscribe(pattern=f"{topic}/*") as subscriber,
        ):
            subscriber.receive(PATIENCE_S)


def test_sub_prints_each_line_with_its_topic(
    relay, client, topic, *, tmp_path, monkeypatch, capsys
):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    client.publish(f"{topic}/\x1b[2J", "on")
    assert main(["sub", "--pattern", f"{topic}/*", "--count", "1", "--gateway", relay.url]) == 0
    assert capsys.readouterr().out == f"{topic}/\\x1b[2J\ton\n"


def test_a_plain_topic_with_a_star_is_itself_and_gets_a_warning(client, topic, caplog):
    client.publish(f"{topic}/a", "other")
    client.publish(f"{topic}/*", "star")
    with caplog.at_level(logging.WARNING), client.subscribe(f"{topic}/*") as subscriber:
        assert take(subscriber, 1) == [("*", "star")]
    assert "pattern=" in caplog.text


@pytest.mark.parametrize(
    "arguments",
    [{}, {"topics": "/a", "pattern": "/a/*"}, {"pattern": "/a*"}, {"pattern": "/*", "group": "g"}],
)
def test_wrong_arguments_are_refused_before_connecting(arguments):
    with pytest.raises(ClientArgumentError):
        Client(connect("127.0.0.1:1"), lazy=True).subscribe(**arguments)


@pytest.mark.parametrize(("last", "warned"), [(">", 1), ("#", 1), ("+/a", 1), ("c++/*", 0)])
def test_a_wildcard_of_another_system_gets_a_warning(client, caplog, last, warned):
    with client.subscribe(pattern=f"/fleet/{last}"):
        assert caplog.text.count("the wildcards are * for one part") == warned


def test_an_oversize_payload_is_pointed_to_channels(client, topic):
    with pytest.raises(
        ClientArgumentError, match=r"^a payload of 2,097,153 bytes [^;]*; a channel"
    ):
        client.send(topic, bytes(2**21 + 1))
