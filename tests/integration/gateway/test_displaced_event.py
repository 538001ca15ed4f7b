"""Subscribers learn that a message they may have received has lost its slot."""

import json
import subprocess
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from typing import Any

import pytest
from plain_stream import Subscribe, subscribe

from luxrelay.bus import MsgHeader, SigningKey
from luxrelay.client import Client, Displaced, LaneSigner, Live, Message, Outgoing, connect
from luxrelay.client.core.subscriptions.place import Place
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.following import Followed, SubscribeWanted
from luxrelay.sync.messages import WireMessage

from .conftest import PARENT, TOPIC, RunningGateway, now_ms

Events = Generator[Any]


class Rivals:
    """Two messages that one sender signed with the same sequence."""

    def __init__(self, stand: RunningGateway) -> None:
        self.stand = stand
        self.key, signed_at = SigningKey.generate(), now_ms()
        both = [LaneSigner(self.key, PARENT).sign(blob, signed_at) for blob in (b"a", b"b")]
        self.winner, self.loser = sorted(both, key=lambda x: MsgHeader.decode(x.header).content_id)
        won, lost = MsgHeader.decode(self.winner.header), MsgHeader.decode(self.loser.header)
        self.lane = lost.namespace_id
        self.event = Displaced(self.lane, 1, lost.content_id, lost.digest, won.content_id)

    def bring(self, message: Outgoing) -> None:
        """Store a message as a catch-up does."""
        self.stand.ingest.history(PARENT, [WireMessage(message.header, message.blob)])


def websocket(stand: RunningGateway, positions: Any = None, **more: Any) -> Events:
    with stand.client() as client:
        place = Place(positions or {}, timestamps=more.pop("timestamps", {}))
        yield from subscribe(client, Subscribe(namespaces=[PARENT], **more), place=place)


def grpc(stand: RunningGateway, positions: Any = None, **more: Any) -> Events:
    wanted = SubscribeWanted(namespaces=[PARENT], positions=positions or {}, **more)
    with RelaySyncClient(stand.grpc) as client:
        yield from client.subscribe(wanted)


def until(events: Iterator[Any], last: Callable[[Any], bool]) -> list[Any]:
    found = [next(events)]
    while not last(found[-1]):
        found.append(next(events))
    return found


def is_live(event: Any) -> bool:
    return isinstance(event, Live)


def payload(event: Any) -> bytes | None:
    if isinstance(event, Followed):
        return event.message.blob
    return event.blob if isinstance(event, Message) else None


def displaced_so_far(
    stand: RunningGateway, events: Iterator[Any], key: SigningKey
) -> list[Displaced]:
    """Publish and read two messages in turn; return the events of this kind among them."""
    signer, found = LaneSigner(key, PARENT), []
    for blob in (b"first", b"second"):
        stand.publish([signer.sign(blob, now_ms())])
        found += until(events, lambda event, blob=blob: payload(event) == blob)
    return [event for event in found if isinstance(event, Displaced)]


@pytest.fixture
def stand(stand_with: Callable[..., RunningGateway]) -> RunningGateway:
    return stand_with(grpc_listen="127.0.0.1:0")


TRANSPORTS = pytest.mark.parametrize("transport", [websocket, grpc])


@TRANSPORTS
def test_a_subscriber_that_has_the_loser_gets_the_event_and_the_winner(
    stand: RunningGateway, transport: Callable[..., Events]
) -> None:
    rivals = Rivals(stand)
    rivals.bring(rivals.loser)
    with closing(transport(stand, displaced=True)) as events:
        assert payload(until(events, is_live)[0]) == rivals.loser.blob
        rivals.bring(rivals.winner)
        assert next(events) == rivals.event
        assert payload(next(events)) == rivals.winner.blob
    assert stand.fetch(f"/v1/displaced/{rivals.event.digest.hex()}").status == 200


@TRANSPORTS
def test_a_subscriber_that_was_away_gets_it_when_it_resumes(
    stand: RunningGateway, transport: Callable[..., Events]
) -> None:
    rivals = Rivals(stand)
    rivals.bring(rivals.loser)
    rivals.bring(rivals.winner)
    with closing(transport(stand, {rivals.lane: 1}, displaced=True)) as events:
        event, *messages, _ = until(events, is_live)
    assert event == rivals.event
    both = [rivals.loser.blob, rivals.winner.blob]
    assert list(map(payload, messages)) == ([] if transport is grpc else both)


@TRANSPORTS
def test_a_subscriber_that_cannot_have_the_loser_gets_no_event(
    stand: RunningGateway, transport: Callable[..., Events]
) -> None:
    """One subscriber wants another sender only, and one starts after the displacement."""
    rivals, other = Rivals(stand), SigningKey.generate()
    rivals.bring(rivals.loser)
    with closing(transport(stand, senders=[other.public_field], displaced=True)) as events:
        until(events, is_live)
        rivals.bring(rivals.winner)
        assert displaced_so_far(stand, events, other) == []
    with closing(transport(stand, displaced=True)) as events:
        assert displaced_so_far(stand, events, SigningKey.generate()) == []


@TRANSPORTS
def test_a_client_that_does_not_ask_gets_no_event(
    stand: RunningGateway, transport: Callable[..., Events]
) -> None:
    """A client may not know the event, neither live nor after a resume."""
    rivals = Rivals(stand)
    rivals.bring(rivals.loser)
    with closing(transport(stand)) as events:
        until(events, is_live)
        rivals.bring(rivals.winner)
        assert displaced_so_far(stand, events, SigningKey.generate()) == []
    with closing(transport(stand, {rivals.lane: 1})) as events:
        assert displaced_so_far(stand, events, SigningKey.generate()) == []


def test_subscriber_passes_it_to_on_event_before_the_winner(stand: RunningGateway) -> None:
    rivals, events = Rivals(stand), []
    rivals.bring(rivals.loser)
    relay = connect(f"http://{stand.address}", stand.token("read"))
    with Client(relay) as client, client.subscribe(TOPIC, on_event=events.append) as reader:
        assert reader.receive(30).payload == rivals.loser.blob
        rivals.bring(rivals.winner)
        assert reader.receive(30).payload == rivals.winner.blob
    assert rivals.event in events


@pytest.mark.slow
def test_sub_reports_it(stand: RunningGateway) -> None:
    rivals = Rivals(stand)
    rivals.bring(rivals.loser)
    line = [
        sys.executable,
        "-m",
        "luxrelay",
        "sub",
        TOPIC,
        "--gateway",
        stand.address,
        "--count",
        "2",
    ]
    with subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as run:
        try:
            assert run.stdout.readline()
            rivals.bring(rivals.winner)
            _, errors = run.communicate(timeout=60)
        finally:
            run.kill()
    assert run.returncode == 0
    assert f"{rivals.lane.hex()[:12]} was displaced" in errors


def test_an_event_stream_has_it_as_json(stand: RunningGateway) -> None:
    rivals = Rivals(stand)
    rivals.bring(rivals.loser)
    path = f"/v1/events?namespace={PARENT.hex()}&follow=false&displaced=true"
    *_, live, _ = map(json.loads, stand.fetch(path).body.splitlines())
    rivals.bring(rivals.winner)

    lines = map(json.loads, stand.fetch(f"{path}&resume={live['id']}").body.splitlines())

    (line,) = (each for each in lines if each["type"] == "displaced")
    del line["id"]
    assert line == {
        "type": "displaced",
        "namespaceId": "0x" + rivals.lane.hex(),
        "seq": 1,
        "contentId": "0x" + rivals.event.content_id.hex(),
        "digest": "0x" + rivals.event.digest.hex(),
        "supersededBy": "0x" + rivals.event.superseded_by.hex(),
    }
