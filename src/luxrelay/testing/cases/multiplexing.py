"""Vectors of the multiplexed WebSocket: what a relay accepts, and how a client sorts its frames."""

import json
from collections.abc import Iterator, Sequence
from typing import Any, Final

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.client import Outgoing
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.exchange import parsed_json
from luxrelay.node.api.http.json_types import NUMBER_MAX
from luxrelay.node.api.http.messages import batch_of_bytes
from luxrelay.node.api.http.multiplex import frames
from luxrelay.testing.cases.case import Case, Json
from luxrelay.testing.messages import NAMESPACE, message_line

_TOPIC: Final = "/chat/1/room"
_LANE: Final = {"topic": _TOPIC, "lane": to_hex(bytes(range(20)))}
_OF_THE_CONNECTION: Final = frozenset({"hello", "result", "error", "closed", "pong"})


def files() -> Iterator[tuple[str, list[Case]]]:
    """Yield the files."""
    signed = (
        Outgoing(header=m.header.encode(), blob=m.blob, parent=NAMESPACE) for m in message_line(2)
    )
    body = b"".join(each.encode() for each in signed)
    yield "valid-frames", [Case(name, x, {"wellFormed": True}) for name, x in _valid(body)]
    refused = _invalid(body)
    yield "reject-frames", [Case(x, y, {"wellFormed": False, "where": z}) for x, y, z in refused]
    yield "valid-routing", [Case(x, {"received": y}, {"streams": z}) for x, y, z in _routing()]


def _text(kind: str, **members: Any) -> Json:
    return {"text": json.dumps({"type": kind, **members}, separators=(",", ":"))}


def _binary(body: bytes, kind: str = "publish", **members: Any) -> Json:
    head = _text(kind, **members)["text"].encode()
    return {"binary": to_hex(len(head).to_bytes(4, "big") + head + body)}


def _valid(body: bytes) -> Iterator[tuple[str, Json]]:
    yield "a publish", _binary(body, id=0, topics=[_TOPIC])
    yield "with replicas", _binary(body, id=1, replicas=2, nonce="ab" * 16, timeoutMs=900)
    yield "to an empty lane", _binary(body, id=2, lanes=[_LANE | {"empty": True}], publisher="p")
    yield "lanes", _text("lanes", id=NUMBER_MAX, lanes=[_LANE])
    unnamed = {"namespace": to_hex(NAMESPACE), "lane": _LANE["lane"]}
    yield "lanes without a name", _text("lanes", id=3, lanes=[unnamed])
    yield "refresh", _text("refresh", id=4, token="a.b.c")  # noqa: S106  no secret
    yield "a subscription", _text("open", stream=1, credit=0, subscribe={"topics": [_TOPIC]})
    yield "a member", _text("open", stream=2, join={"topic": _TOPIC, "group": "workers"})
    yield "credit", _text("credit", stream=1, bytes=412)
    yield "a report", _text("report", stream=2, window=16, id=1)
    yield "close", _text("close", stream=1)
    yield "ping", _text("ping")


def _invalid(body: bytes) -> Iterator[tuple[str, Json, str]]:
    yield "a frame of luxrelay.v1", _text("subscribe", namespaces=[]), "type"
    yield "no object", {"text": "[]"}, "type"
    yield "a binary ping", _binary(b"", "ping"), "type"
    yield "a length beyond the end", {"binary": "0x000000107b7d"}, "length"
    yield "a publish without an id", _binary(body), "publish.id"
    yield "an id as text", _binary(body, id="a1"), "publish.id"
    yield "an id of 2^53", _text("ping", id=2**53), "ping.id"
    yield "a publish without messages", _text("publish", id=1), "publish.messages"
    yield "messages twice", _binary(body, id=1, messages=[]), "publish.messages"
    yield "an empty topic", _binary(body, id=1, topics=[""]), "publish.topics"
    yield "a lane without a topic", _text("lanes", id=1, lanes=[{"lane": "00"}]), "lanes.lanes"
    yield "an open of nothing", _text("open", stream=1), "open"
    yield "an open of both", _text("open", stream=1, subscribe={}, join={}), "open"
    yield "negative credit", _text("credit", stream=1, bytes=-1), "credit.bytes"
    yield "a stream that is true", _text("close", stream=True), "close.stream"
    yield "an unknown member", _text("close", stream=1, why="done"), "close.why"


def _routing() -> Iterator[tuple[str, list[Json], Json]]:
    one, two = _text("events", stream=1, cost=40), _text("events", stream=2, cost=0)
    subscribed, live = _text("subscribed", positions={}), _text("live", positions={})
    yield (
        "two streams in turns",
        [_text("hello"), one, subscribed, two, _text("joined"), one, live, {"binary": "0x00"}],
        {"1": {"events": [2, 6, 7], "cost": 80}, "2": {"events": [4], "cost": 0}},
    )
    yield (
        "saved has an id and is an event",
        [two, _text("saved", id=7), _text("result", id=7)],
        {"2": {"events": [1], "cost": 0}},
    )
    yield (
        "an event of a later release",
        [one, _text("novel"), live, _text("pong"), _text("novel")],
        {"1": {"events": [1, 2], "cost": 40}},
    )


def answer(given: Json) -> Json:
    """Return what a relay makes of a frame, or a client of those that it has received."""
    if "received" in given:
        return _sorted(given["received"])
    try:
        text, body = frames.split(given["text"] if "text" in given else from_hex(given["binary"]))
        frame = frames.decode(parsed_json(text), binary=body is not None)
        read = [] if body is None else batch_of_bytes(body, frames.LANES_MAX).headers
    except GatewayError as error:
        return {"wellFormed": False, "where": error.where}
    headers = [to_hex(each.encode()) for each in read]
    return {"wellFormed": True, "type": type(frame).__name__.lower(), "headers": headers}


def _sorted(received: Sequence[Json]) -> Json:
    streams: Json = {}
    current: Json | None = None
    for index, message in enumerate(received):
        value = json.loads(message.get("text", "{}"))
        if value.get("type") == "events":
            current = streams.setdefault(str(value["stream"]), {"events": [], "cost": 0})
            current["cost"] += value["cost"]
        elif value.get("type") in _OF_THE_CONNECTION:
            current = None
        elif current is not None:
            current["events"].append(index)
    return {"streams": streams}
