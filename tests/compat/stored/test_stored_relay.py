"""Today's relay runs on each release's folder, and clients go on from their files."""

import io
import json
import threading
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import anyio
import pytest

from luxrelay import channel
from luxrelay.bus import topic_namespace
from luxrelay.bus.model.events import Progress
from luxrelay.channel.runtime.remote import RemoteMessaging
from luxrelay.client import AsyncRelayClient, Client, connect
from luxrelay.client.core.subscriptions.position import SubscriberPosition
from luxrelay.client.core.subscriptions.position_formats import load_position
from luxrelay.client.state.position_log import parse_log
from luxrelay.keyfile import read_key_file
from luxrelay.sync import RelaySyncClient

from .recorded import stored_since

pytestmark = pytest.mark.slow
TOPIC = "/chat/1/room"


@pytest.fixture
def relay(stored, eventually):
    """The addresses of the running relay."""
    with stored.running_relay(eventually) as runtime:
        yield runtime


def get(address, path, token):
    """Return the answer of the gateway, or its status when it refuses."""
    request = Request(f"http://{address}{path}", headers={"Authorization": f"Bearer {token}"})
    try:
        with urlopen(request, timeout=120) as answer:  # noqa: S310  the loopback
            return json.load(answer)
    except HTTPError as error:
        with error:
            return error.code


def test_the_relay_is_the_same(stored, relay):
    """Identity, messages, tokens, bans and followed namespaces."""
    expected = stored.expected
    app, admin, revoked = (expected["tokens"][name] for name in ("app", "admin", "revoked"))
    with RelaySyncClient(relay.sync) as client:
        served = [
            ("0x" + message.header.hex(), "0x" + message.blob.hex())
            for head in client.list_heads()
            for page in client.iter_pages(head.namespace_id)
            for message in page.messages
        ]

    assert sorted(served) == sorted((each["header"], each["blob"]) for each in stored.messages)
    assert relay.peer_id == expected["peerId"]
    bans = get(relay.admin, "/admin/v1/bans", admin)["bans"]
    assert [(ban["peerId"], ban["reason"]) for ban in bans] == [(expected["banned"], "a fixture")]
    assert get(relay.admin, "/admin/v1/bans", app) == 403
    assert get(relay.gateway, "/v1/namespaces", revoked) == 401
    followed = get(relay.admin, "/admin/v1/namespaces", admin)["namespaces"]
    assert {each["contentTopic"] for each in followed} == {TOPIC, expected.get("followed", TOPIC)}
    named = get(relay.gateway, "/v1/directory?pattern=/chat/*/room", app)["topics"]
    assert [(each["topic"], each["messages"]) for each in named] == [(TOPIC, len(served))]


@pytest.mark.parametrize("stored", ["482efbd", "ba98f2a9", "e2253339"], indirect=True)
def test_a_stored_topic_matches_a_pattern_once_a_client_names_it(stored, eventually):
    """The configuration has only its id, and these releases stored no names."""
    config, by_id = Path("relay.toml"), f'id = "{topic_namespace(TOPIC).hex()}"'
    config.write_text(config.read_text().replace(f'content_topic = "{TOPIC}"', by_id))
    with (
        stored.running_relay(eventually) as relay,
        Client(relay.gateway) as client,
        client.subscribe(pattern="/chat/*/room") as subscriber,
    ):
        assert not client.topics(TOPIC)
        client.publish(TOPIC, "named")
        found = [subscriber.receive(120) for _ in range(len(stored.slots) + 1)]

    old = [each.header for each in found if each.payload != b"named"]
    assert sorted(["0x" + each.namespace_id.hex(), each.seq] for each in old) == stored.slots


def test_history_has_every_message(stored, relay):
    """The index by topic and time is built when the relay opens the store."""
    with Client(relay.gateway) as client:
        headers = [each.header for each in client.history(TOPIC, 1000)]

    assert sorted(["0x" + each.namespace_id.hex(), each.seq] for each in headers) == stored.slots
    assert [each.timestamp for each in headers] == sorted(each.timestamp for each in headers)


def test_tokens_stay_when_one_is_added(stored, cli):
    """The file is written again with everything that it had."""
    listing = ("node", "token", "list", "--config", "relay.toml", "--json")
    before = cli(*listing)
    cli("node", "token", "new", "--config", "relay.toml", "--scope", "read", "later")

    kept = [each for each in json.loads(cli(*listing)) if each["name"] != "later"]
    assert kept == json.loads(before)
    assert {each["name"] for each in kept} >= {"app", "admin"}
    assert stored.expected["tokens"]["app"] not in before


def test_sub_goes_on_from_a_place_file(stored, relay, cli):
    """Every message once, over the release's run and two of today's."""
    read = list(stored.expected["read"]["place.json"])
    for count in (5, 5):
        printed = cli(
            *("sub", "--gateway", relay.gateway, TOPIC),
            *("--position", "place.json", "--count", count, "--json"),
        )
        headers = [
            row["header"] for row in map(json.loads, printed.splitlines()) if "header" in row
        ]
        read += [[each["namespaceId"], each["seq"]] for each in headers]

    assert sorted(read) == stored.slots
    assert json.loads(Path("place.json").read_text().splitlines()[0])["namespace"]


@stored_since("ba98f2a9")
def test_subscriber_and_publisher_go_on(stored, relay):
    """The relay lacks the publisher's sequence 4, which must not be signed a second time."""
    connection, read = connect(relay.gateway), list(stored.expected["read"]["position.json"])
    for count in (5, 5):
        with (
            Client(connection) as client,
            client.subscribe(TOPIC, position="position.json") as subscriber,
        ):
            headers = [subscriber.receive(120).header for _ in range(count)]
            subscriber.ack()
        read += [["0x" + each.namespace_id.hex(), each.seq] for each in headers]
    with Client(connection, key="keys/secp256k1.pem", state={TOPIC: "publisher.json"}) as sender:
        sender.publish(TOPIC, b"next")

    assert sorted(read) == stored.slots
    assert sender.stats.last_seq == 5
    for name, version in (("position.json", 4), ("publisher.json", 1)):
        assert json.loads(Path(name).read_text())["version"] == version


@pytest.mark.parametrize("stored", ["ba98f2a9", "e2253339"], indirect=True)
@pytest.mark.usefixtures("stored")
def test_a_position_shrinks_once_the_horizon_has_passed_it():
    """Lanes without a timestamp are dated by the first notice."""
    topics = [topic_namespace(TOPIC)]
    position = SubscriberPosition(topics)
    load_position(position, *parse_log(Path("position.json").read_bytes()))
    lanes = []
    for horizon_ms in (1, 2**62):
        position.advance_to(Progress(2**62, horizon_ms), topics)
        position.prune(100, topics)
        lanes.append(len(position.lanes.keys() - topics))
    assert lanes[0] > lanes[1] == 0


def test_channel_send_finishes_the_file_in_its_state(stored, relay, cli, monkeypatch):
    """The relay never had the first file, so only the state can bring it."""
    received = []

    async def receive():
        key = read_key_file(Path("keys/secp256k1.pem"))
        config = channel.SdsConfig(acknowledge_after_ms=50)
        async with (
            AsyncRelayClient(relay.gateway, token=stored.expected["tokens"]["app"]) as client,
            channel.create_reliable_channel(
                RemoteMessaging(client, key), "files", TOPIC, "bob", sds_config=config
            ) as bob,
        ):
            with anyio.fail_after(180):
                async for event in bob.events():
                    if isinstance(event, channel.MessageReceived):
                        received.append(event.message)
                        if received[-1].endswith(b"the second file\n"):
                            break

    Path("second.txt").write_text("the second file\n")
    options = (
        *("--topic", TOPIC, "--gateway", relay.gateway, "--key", "keys/ed25519.pem"),
        *("--state", "send-state", "--acknowledgement-timeout-ms", 500),
        *("--max-retransmissions", 1_000),
    )
    chat_id = read_key_file(Path("keys/ed25519.pem")).public_field.hex()[:16]
    chat_state = channel.SqlitePersistence("send-state").path(
        channel.ChannelScope("files", chat_id)
    )
    receiver = threading.Thread(target=anyio.run, args=(receive,))
    receiver.start()
    try:
        if chat_state.exists():  # a file under the chat's sender id is the chat's to finish
            monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO()))
            cli("channel", "chat", "files", *options)
        cli("channel", "send", "second.txt", "--channel", "files", "--wait-s", 180, *options)
    finally:
        receiver.join()

    assert [each.splitlines()[-1] for each in received] == [b"the first file", b"the second file"]
