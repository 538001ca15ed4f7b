"""Senders and every kind of reader at a lone relay whose store goes back to an older copy."""

import json
import shutil
import time
import urllib.request
from base64 import b64decode
from contextlib import ExitStack, closing
from itertools import islice

import pytest
from plain_stream import Subscribe, subscribe
from ports import held_port

from luxrelay import Channel, Client, connect
from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import Beyond, Gap, LaneSigner, Message
from luxrelay.client.core.subscriptions.place import Place
from luxrelay.keyfile import create_key_file
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.standings import relay_standings
from luxrelay.spark.source.relays.survey import Surveyor
from luxrelay.sync import PublishItem, RelaySyncClient
from luxrelay.sync.following import Followed, FollowedBeyond, SubscribeWanted

pytestmark = pytest.mark.slow
TOPIC = "/chat/1/room"
PARENT = topic_namespace(TOPIC)


def now_ms():
    """Return the wall clock."""
    return time.time_ns() // 1_000_000


class Lone:
    """A relay without peers that keeps its addresses and its token."""

    def __init__(self, node):
        self.node, self.data = node, node.folder / "data"
        node.sections["gateway"] = {"admin_listen": "", "gap_wait_ms": 0}
        for section in ("gateway", "sync"):
            node.sections[section]["listen"] = f"127.0.0.1:{held_port()}"
        self.at = node.start()
        self.token = TokenFile(self.data, 10).new("app", ["publish", "read"], now_ms())[0]
        self.relay = connect(self.at.gateway, self.token, connect_s=60)

    def back_up(self):
        """Copy the store."""
        self.node.stop()
        shutil.copytree(self.data / "store", self.node.folder / "copy")
        self.node.start()

    def restore(self):
        """Put the copy back; without one the store is lost."""
        self.node.stop()
        shutil.rmtree(self.data / "store")
        if (self.node.folder / "copy").exists():
            shutil.copytree(self.node.folder / "copy", self.data / "store")
        self.node.start()

    def forgetful(self, key, texts):
        """Publish as a sender that believes the relay's head; return its lane."""
        signer = LaneSigner(key, PARENT)
        with RelaySyncClient(self.at.sync) as client:
            head = client.get_head(signer.namespace_id)
            signer.follow(head.latest_seq, head.latest_timestamp)
            made = [signer.sign(text.encode(), now_ms()) for text in texts]
            items = [PublishItem(header=x.header, blob=x.blob, parent_id=PARENT) for x in made]
            assert all(each.stored for each in client.publish(items))
        return signer.namespace_id


@pytest.fixture
def lone(new_node):
    """A running relay."""
    return Lone(new_node("relay"))


def over_websocket(lone, place):
    """Yield texts and `Beyond` events; ``place`` is a dict that keeps where the reader is."""
    kept = place.setdefault("place", Place())
    with (
        lone.relay.client() as client,
        closing(subscribe(client, Subscribe(namespaces=[PARENT]), place=kept)) as events,
    ):
        for event in events:
            if isinstance(event, Message):
                yield event.blob.decode()
            elif isinstance(event, Beyond):
                yield event.held, event.position, event.anew


def over_sse(lone, place):
    """Yield the same as a browser would get it."""
    headers = {"Accept": "text/event-stream", "Last-Event-ID": place.get("id", "")}
    url = f"http://{lone.at.gateway}/v1/events?topic={TOPIC}"
    request = urllib.request.Request(url, headers=headers)
    with urllib.request.urlopen(request, timeout=90) as lines:  # noqa: S310
        for line in lines:
            field, _, value = line.decode().strip().partition(": ")
            event = json.loads(value) if field == "data" else {"type": ""}
            if field == "id":
                place["id"] = value
            elif event["type"] == "message":
                yield b64decode(event["blob"]).decode()
            elif event["type"] == "beyond":
                yield event["held"], event["position"], event.get("anew", False)


def over_grpc(lone, place):
    """Yield the same over the sync port."""
    positions, timestamps = place.setdefault("seqs", {}), place.setdefault("times", {})
    wanted = SubscribeWanted(namespaces=[PARENT], positions=positions, timestamps=timestamps)
    with RelaySyncClient(lone.at.sync) as client, closing(client.subscribe(wanted)) as events:
        for event in events:
            if isinstance(event, Followed):
                header = MsgHeader.decode(event.message.header)
                positions[header.namespace_id] = header.seq
                timestamps[header.namespace_id] = header.timestamp
                yield event.message.blob.decode()
            elif isinstance(event, FollowedBeyond):
                yield event.held, event.position, event.anew


READERS = (over_websocket, over_sse, over_grpc)
OLD, NEW = [f"old {n}" for n in range(10)], [f"new {n}" for n in range(12)]


@pytest.mark.parametrize("kept", [0, 4])
def test_readers_get_what_was_signed_again(lone, kept):
    """Those that resume before the lane has grown again, and those that resume after."""
    key = SigningKey.generate()
    if kept:
        lone.forgetful(key, OLD[:kept])
        lone.back_up()
    lane = lone.forgetful(key, OLD[kept:])
    early, late = ({reader: {} for reader in READERS} for _ in range(2))
    for reader, place in (*early.items(), *late.items()):
        with closing(reader(lone, place)) as events:
            assert list(islice(events, 10)) == OLD
    read_ms = now_ms()
    lone.restore()

    with ExitStack() as stack:
        waiting = [stack.enter_context(closing(each(lone, early[each]))) for each in READERS]
        assert [next(each) for each in waiting] == [(kept, 10, False)] * 3
        lone.forgetful(key, NEW)
        waiting += [stack.enter_context(closing(each(lone, late[each]))) for each in READERS]
        for events in waiting:
            assert list(islice(events, 13)) == [(kept, 10, True), *NEW]

    options, offsets = SourceOptions.parse({"relays": lone.at.sync}), {lane.hex(): 10}
    # The archive allows for clocks that are two seconds apart.
    for at_ms, lanes in ((read_ms - 2_000, (lane.hex(),)), (now_ms(), ())):
        (stands,) = relay_standings(Surveyor(options), offsets, resumed=(offsets, at_ms)).values()
        assert stands.signed_again == lanes


def test_the_command_sub_resumes_with_what_was_signed_again(lone, tmp_path, capsys):
    """Its file has what it takes."""
    key = SigningKey.generate()
    words = ["sub", "--gateway", lone.at.gateway, TOPIC]
    words += ["--position", str(tmp_path / "place")]
    lone.forgetful(key, OLD)
    assert main([*words, "--count", "10"]) == 0
    lone.restore()
    lone.forgetful(key, NEW)
    capsys.readouterr()

    assert main([*words, "--count", "2"]) == 0

    out, err = capsys.readouterr()
    assert out.splitlines() == NEW[:2]
    assert f"was restarted after 0, the position in {tmp_path / 'place'} was 10" in err


def test_senders_with_a_key_file_go_on_behind_what_the_relay_lost(lone, tmp_path):
    """After more than 1,024 messages, by every way of sending; a reader gets the gap."""
    key, token = tmp_path / "key.pem", tmp_path / "token"
    create_key_file(key, SigningKey.generate())
    token.write_text(lone.token)
    token.chmod(0o600)
    lone.back_up()
    with Client(lone.relay, key=key) as publisher:
        for _ in range(1100):
            publisher.send(TOPIC, b"lost")
    gateway = ["--gateway", lone.at.gateway, "--token-file", str(token), "--key", str(key)]
    text = key.with_name("text")
    text.write_text("text")
    unanswered = ["--channel", "c", "--wait-s", "3"]
    runs = [
        ["pub", TOPIC, *gateway, "text"],
        ["pub", "--namespace", topic_namespace(TOPIC).hex(), *gateway, "text"],
        ["channel", "send", "--topic", TOPIC, *unanswered, *gateway, str(text)],
    ]
    for seq, words in enumerate(runs, 1101):
        lone.restore()
        assert main(words) == (words[0] == "channel")  # which nobody acknowledges
        events = []
        with (
            Client(lone.relay) as client,
            client.subscribe(TOPIC, on_event=events.append) as subscriber,
        ):
            assert subscriber.receive(90).header.seq == seq, words
        assert Gap(publisher.lane(TOPIC), 1, seq - 1, "missing") in events


def test_an_open_channel_hears_a_sender_that_signs_again(lone):
    """The sender's key is no file, so nothing is remembered for it."""
    key = SigningKey.generate()

    def say(*texts):
        with Channel(TOPIC, "alice", key, relay=lone.relay) as alice:
            for text in texts:
                alice.send(text)

    lone.back_up()
    with Channel(TOPIC, "bob", relay=lone.relay) as bob:
        say("a", "b", "c")
        assert [bob.receive(90).message for _ in range(3)] == [b"a", b"b", b"c"]
        lone.restore()
        say("d")
        assert bob.receive(90).message == b"d"
