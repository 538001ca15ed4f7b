"""Subscriptions as Server-Sent Events and as lines of JSON, read with curl."""

import json
import shutil
import socket
import subprocess
from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from luxrelay.bus import SigningKey
from luxrelay.client import LaneSigner, RelayClient
from luxrelay.node.api.http.schemas import SCHEMAS
from luxrelay.node.core.access.tokens import TokenFile

from .conftest import PARENT, TOPIC, RunningGateway, now_ms

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("curl"), reason="no curl")]
PATH = f"/v1/events?topic={TOPIC}"
CUT_OFF = 18
"""curl's exit code for a body without its end."""
Maker = Callable[..., RunningGateway]
Events = list[dict[str, Any]]


class Reader:
    """A running curl."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.process = process

    def until(self, kind: str) -> Events:
        """Return the events up to the next of a type, in either format; each is documented."""
        assert self.process.stdout is not None
        found: Events = []
        fields = {}
        for line in self.process.stdout:
            if line.startswith(b"id: "):
                fields = {"id": line[4:].decode().strip()}
            elif line.startswith((b"data: ", b"{")):
                found.append(json.loads(line.removeprefix(b"data: ")) | fields)
                fields = {}
                assert found[-1]["type"] in SCHEMAS["Event"]["properties"]["type"]["enum"], line
                if found[-1]["type"] == kind:
                    return found
        pytest.fail(f"no {kind} after {found}")


@contextmanager
def curl(url: str, *options: str) -> Iterator[Reader]:
    """Read an address."""
    words = ["curl", "-sN", "--noproxy", "*", "--max-time", "60", *options, url]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as process:
        try:
            yield Reader(process)
        finally:
            process.kill()


def held(url: str, *options: str) -> Events:
    """Return all events of a subscription that ends by itself."""
    with curl(url + "&follow=false", *options) as reader:
        found = reader.until("end")
        assert (found[-1]["code"], reader.process.wait()) == (1000, 0)
    return found


def texts(events: Events) -> list[bytes]:
    """Return the payloads, sorted: lanes have no order among each other."""
    return sorted(b64decode(each["blob"]) for each in events if each["type"] == "message")


def test_curl_resumes_over_a_restart(new_node: Callable[[str], Any]) -> None:
    """Nothing old, nothing twice, and nothing lost of a sender that began meanwhile."""
    node = new_node("relay")
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": "", "anonymous": "nobody"}
    address = node.start().gateway
    token, _ = TokenFile(node.folder / "data", 8).new("t", ["read", "publish"], 0)
    options = ["-H", f"Authorization: Bearer {token}", "-H", "Accept: text/event-stream"]
    known, newcomer = (LaneSigner(SigningKey.generate(), PARENT) for _ in range(2))

    def publish(signer: LaneSigner, text: bytes) -> None:
        with RelayClient(address, token=token) as client:
            assert client.publish([signer.sign(text, now_ms())])[0].stored

    publish(known, b"old")
    with curl(f"{address}{PATH}&after=latest", *options) as reader:
        assert texts(reader.until("live")) == []
        publish(known, b"two\n\ndata: lines")
        seen = reader.until("message")
        assert node.stop() == 0
        assert (reader.until("end")[-1]["code"], reader.process.wait()) == (1001, CUT_OFF)
    address = node.start().gateway
    publish(known, b"away")
    publish(newcomer, b"new")
    rest = held(
        f"{address}{PATH}&after=latest&resume=0", *options, "-H", f"Last-Event-ID: {seen[-1]['id']}"
    )

    assert texts(seen) == [b"two\n\ndata: lines"]
    assert texts(rest) == [b"away", b"new"]


@pytest.mark.parametrize(("form", "version"), [("sse", "--http1.1"), ("ndjson", "--http1.0")])
def test_every_id_resumes_exactly(stand_with: Maker, form: str, version: str) -> None:
    """Wherever a reader is cut off, it gets the other messages and gaps, once."""
    stand = stand_with(gap_wait_ms=600_000)
    stand.store_line(2)
    stand.store_line(2, first=4)
    url = f"{stand.address}{PATH}&format={form}"
    events = held(url, version)

    assert len(texts(events)) == 4
    for count, event in enumerate(events[:-1], 1):
        both = events[:count] + held(f"{url}&resume={event['id']}", version)
        assert texts(both) == texts(events)
        assert [(e["first"], e["last"]) for e in both if e["type"] == "gap"] == [(1, 3)]


def test_a_late_message_moves_no_id_back(stand_with: Maker) -> None:
    """It is marked, and pings come while nothing else does."""
    stand = stand_with(gap_wait_ms=0, ping_ms=100)
    signer = LaneSigner(SigningKey.generate(), PARENT)
    first, second = (signer.sign(b"x", now_ms()) for _ in range(2))
    stand.publish([second])
    with curl(stand.address + PATH) as reader:
        before = reader.until("live")[-1]
        reader.until("ping")
        stand.publish([first])
        late = reader.until("message")[-1]

    assert (late["late"], late["id"]) == (True, before["id"])


@pytest.mark.parametrize("bound", [{"event_id_lanes_max": 10}, {"head_bytes_max": 1024}])
def test_lanes_beyond_an_id_are_told_and_repeated(stand_with: Maker, bound: dict[str, int]) -> None:
    """Positions in a body resume them exactly."""
    stand = stand_with(**bound)
    for _ in range(12):
        stand.store_line(1)
    events = held(stand.address + PATH)
    live = events[-2]
    body = json.dumps({"namespaces": [PARENT.hex()], "positions": live["positions"]})

    assert [(e["lanes"], e["lanesMax"]) for e in events if e["type"] == "inexact"] == [(11, 10)]
    assert len(texts(held(f"{stand.address}{PATH}&resume={live['id']}"))) == 2
    stand.store_line(1)
    posted = ["-H", "Content-Type: application/json", "-d", body]
    assert len(texts(held(f"{stand.address}/v1/events?format=sse", *posted))) == 1


def test_tokens_and_places_are_those_of_websockets(
    stand_with: Maker, eventually: Callable[..., Any]
) -> None:
    """The scope is asked, a place is given back, and a revoked token ends its stream."""
    stand = stand_with(anonymous="nobody", subscribers_max=1)
    short = PATH + "&follow=false"
    assert stand.fetch(short).status == 401
    assert stand.fetch(short, Authorization=f"Bearer {stand.token('publish')}").status == 403
    token, record = stand.tokens.new("reader", ["read"], now_ms())
    bearer = f"Bearer {token}"
    eventually(lambda: stand.fetch(PATH, method="HEAD", Authorization=bearer).status == 200)
    with curl(stand.address + PATH, "-H", f"Authorization: {bearer}") as reader:
        reader.until("live")
        assert stand.fetch(short, Authorization=bearer).status == 503
        handshake = ["Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13"]
        handshake += [f"Sec-WebSocket-Key: {'A' * 22}==", f"Authorization: {bearer}"]
        asked = ["curl", "-si", "--noproxy", "*", "-m", "30", *(f"-H{each}" for each in handshake)]
        answer = subprocess.check_output([*asked, f"{stand.address}/v1/stream"])
        assert answer.startswith(b"HTTP/1.1 503")
    eventually(lambda: not stand.service.stats().streams.open)
    with curl(stand.address + PATH, "-H", f"Authorization: {bearer}") as reader:
        reader.until("live")
        stand.tokens.revoke(record.id)
        assert (reader.until("end")[-1]["code"], reader.process.wait()) == (4401, CUT_OFF)


def test_a_reader_that_takes_nothing_is_let_go(
    stand_with: Maker, eventually: Callable[..., Any]
) -> None:
    """It is counted as slow and has no place any more."""
    stand = stand_with(stall_ms=200)
    signer = LaneSigner(SigningKey.generate(), PARENT)
    counters = stand.service.stats().streams

    def let_go() -> bool:
        stand.publish([signer.sign(bytes(256 * 1024), now_ms())])
        return counters.slow == 1 and not counters.open

    with socket.create_connection(("127.0.0.1", int(stand.address.rpartition(":")[2]))) as stalled:
        stalled.sendall(f"GET {PATH} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        eventually(let_go, 30)
    assert counters.faults == 0


def test_answers_are_those_of_the_document(stand_with: Maker) -> None:
    """What does not fit is refused before a stream begins; a topic that is not carried is told."""
    stand = stand_with(asking_bytes_max=4096)
    operations = stand.fetch("/openapi.json").json["paths"]["/v1/events"]

    def status(query: str, body: bytes | None = None, **headers: Any) -> int:
        method = "GET" if body is None else "POST"
        answer = stand.fetch(f"/v1/events?follow=false{query}", method=method, body=body, **headers)
        described = operations[method.lower()]["responses"][str(answer.status)]
        assert answer.headers["Content-Type"] in described["content"]
        return answer.status

    assert status("&topic=a") == status("&topic=a&resume=&format=sse") == 200
    assert status("") == status("&topic=a", Last_Event_ID="\xff") == 400
    for wrong in (
        f"namespace={PARENT.hex()}",
        "after=x",
        "format=binary",
        "token=x",
        "resume=1",
        f"resume={'A' * 27}.{2**64}",
    ):
        assert status(f"&topic=a&{wrong}") == 400
    binary = json.dumps({"namespaces": [PARENT.hex()], "format": "binary"}).encode()
    for body in (b"[]", b"{", b"{}", binary, rb'{"\ud800":1}'):
        assert status("", body, Content_Type="application/json") == 400
    assert status("", bytes(4097), Content_Type="application/json") == 413
    assert status("&topic=a", Origin="https://evil.example") == 403
    assert status("&topic=a", Sec_Fetch_Site="cross-site") == 403
    assert len(held(f"{stand.address}/v1/events?topic=/other")[-2]["notCarried"]) == 1
    assert not stand.service.stats().contained
