"""A relay and its readers go on from a folder in which most lanes have expired."""

import json
import shutil
from pathlib import Path

import pytest

from luxrelay.client import Client, Displaced, Group, Live, RelayClient, connect
from luxrelay.errors import ClientRefusedError
from luxrelay.node.folder import DataFolder

from .recorded import stored_since

pytestmark = [
    pytest.mark.slow,
    stored_since("f31dd203"),
]
JOBS, CLUB, ROOM, NOTES = "/jobs/1/work", "/club/1/talk", "/chat/1/room", "/visits/1/notes"


@pytest.fixture
def tokens(stored, monkeypatch):
    """The release's tokens; its folder is the working directory."""
    monkeypatch.chdir("fleet")
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("state").absolute()))
    monkeypatch.setenv("LUXRELAY_TOKEN", stored.expected["fleet"]["tokens"]["app"])
    return stored.expected["fleet"]["tokens"]


@pytest.fixture
def relay(stored, tokens, eventually, request):  # noqa: ARG001
    if getattr(request, "param", "") == "open":
        config = Path("relay.toml")
        config.write_text(config.read_text().replace("[gossip]\n", "[gossip]\nopen = true\n"))
    with stored.running_relay(eventually, "fleet") as runtime:
        yield runtime


def test_readers_get_what_they_had_not_read(stored, relay):
    """And then what is new, from senders whose heads are empty or no longer listed."""
    readers = (
        {"pattern": "/fleet/**", "position": "pattern.position"},
        {"topics": JOBS, "position": "topic.position"},
        {"topics": JOBS, "group": "packers"},
    )
    with Client(relay.gateway, key="visitor.pem") as client:
        for topic in (JOBS, "/fleet/1/old-0", "/visits/1/0"):
            client.publish(topic, "back")
        for options in readers:
            with client.subscribe(**options) as subscriber:
                texts = [subscriber.receive(120).text for _ in range(4)]
            assert sorted(texts) == ["back", *stored.expected["fleet"]["unread"]], options

        assert [each.header.seq for each in client.history("/visits/1/0")] == [2]


@pytest.mark.parametrize(
    "options",
    [
        {"pattern": "/fleet/**", "position": "pattern.position"},
        {"topics": JOBS, "position": "topic.position"},
    ],
)
def test_a_position_drops_the_lanes_that_have_expired(stored, relay, eventually, options):
    """And the next run gets neither their messages nor gaps for them."""

    def lanes():
        return len(json.loads(Path(options["position"]).read_text().splitlines()[0])["positions"])

    def run():
        events = []
        with client.subscribe(**options, on_event=events.append) as subscriber:
            eventually(lambda: events.append(subscriber.receive(0.05)) or Live in map(type, events))
        return [each for each in events if each and not isinstance(each, Live | Displaced)]

    before = lanes()
    with Client(relay.gateway) as client:
        run()
        assert lanes() < before or stored.release != "f31dd203"  # later ones drop them themselves
        assert run() == []


def test_the_relay_keeps_names_displaced_messages_closures_and_blocks(relay, tokens, cli):
    with Client(relay.gateway) as client, client.subscribe("/fleet/1/lasting") as subscriber:
        texts = {subscriber.receive(120).text for _ in range(4)}
        assert {each.name for each in client.topics("/fleet/2/*")} == {"/fleet/2/2", "/fleet/2/3"}
    assert texts == {"one of two", "other of two", "new", "unread 1"}
    assert "lanes closed" in cli("policy", "show", "--topic", CLUB, "--gateway", relay.gateway)
    with (
        RelayClient(relay.admin, token=tokens["app"]) as admin,
        pytest.raises(ClientRefusedError, match="another finalized block"),
    ):
        admin.announce_block("finalized", 7, b"\x01" * 32)


def test_a_users_group_keeps_its_dead_letters(relay, tokens, eventually):
    """Its member's token may publish there."""
    with Client(relay.gateway, tokens["limited"]) as user:
        user.subscribe(NOTES, group=Group("mine")).receive(120).reject()
        (letter,) = eventually(lambda: list(user.history(ROOM)))

    assert letter.payload.endswith(b"a note")


@pytest.mark.parametrize("relay", ["open"], indirect=True)
def test_a_recorded_message_is_completed(stored, relay, eventually):
    """Its publisher was killed before any relay had it; a second relay is its replica."""
    config = Path("relay.toml").read_text()
    Path("../second").mkdir()
    shutil.copy("club.policy", "../second")
    peer = f'[gossip]\npeers = ["{relay.gossip[0]}"]\n'
    Path("../second/relay.toml").write_text(config.replace("[gossip]\n", peer))
    DataFolder(Path("../second/data")).identity()
    shutil.copy("data/tokens.json", "../second/data")

    with stored.running_relay(eventually, "second") as second:
        connection = connect(second.gateway)
        with Client(connection, key="recorded.pem", replicas=2) as publisher:
            publisher.publish(ROOM, "next")
        with Client(second.gateway) as client:
            assert [each.text for each in client.history(ROOM)] == ["recorded", "next"]
