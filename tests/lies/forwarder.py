"""`Forwarder`: a gateway on loopback that passes a real relay's answers through lies.

It has no sender's key and no relay's key, like the operator of a proxy. It speaks HTTP/1.1 and
both subprotocols of the WebSocket, and reads messages in the binary format only.
"""

import asyncio
import json
import socket
import struct
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import h11
import wsproto
from wsproto.events import BytesMessage, CloseConnection, Message, TextMessage
from wsproto.utilities import ProtocolError

from luxrelay.bus import MsgHeader

Json = dict[str, Any]
_STORED, _PUBLISHED = struct.Struct(">B20sQQHI"), struct.Struct(">20sHI")
_MESSAGES_TYPE = "application/vnd.luxrelay.messages"
_BROKEN = (OSError, EOFError, h11.ProtocolError, ProtocolError)


@dataclass(frozen=True)
class Record:
    """A message as a relay sends it."""

    flags: int
    parent: bytes
    received_ms: int
    expires_ms: int
    signed: bytes
    blob: bytes

    @cached_property
    def header(self) -> MsgHeader:
        return MsgHeader.decode(self.signed)

    @property
    def lane(self) -> str:
        """Its lane as JSON has it."""
        return f"0x{self.header.namespace_id.hex()}"

    def encode(self) -> bytes:
        fields = self.flags, self.parent, self.received_ms, self.expires_ms
        return _STORED.pack(*fields, len(self.signed), len(self.blob)) + self.signed + self.blob


Item = Record | Json
"""A message, or a text frame."""


def _split(data: bytes, prefix: struct.Struct) -> Iterator[tuple]:
    """Yield the fields, header and blob of each message; a prefix ends in their two lengths."""
    view = memoryview(data)
    while view:
        *fields, header_bytes, blob_bytes = prefix.unpack_from(view)
        header, view = view[prefix.size :][:header_bytes], view[prefix.size + header_bytes :]
        blob, view = view[:blob_bytes], view[blob_bytes:]
        yield *fields, bytes(header), bytes(blob)


def _records(data: bytes) -> list[Record]:
    return [Record(*each) for each in _split(data, _STORED)]


def _published(data: bytes) -> list[Record]:
    return [Record(1, parent, 0, 0, *rest) for parent, *rest in _split(data, _PUBLISHED)]


class Lie:
    """The places at which a forwarder can lie. This class changes nothing, nor its arguments."""

    def stream(self, item: Item) -> Sequence[Item]:
        """Return what a WebSocket gets in place of a message or a text frame."""
        return self.page([item]) if isinstance(item, Record) else [item]

    def page(self, records: Sequence[Record]) -> Sequence[Record]:
        """Return the messages of a query or of a page of history."""
        return records

    def part(self, value: Json) -> Json:
        """Return what replaces an object at any depth of any JSON."""
        return value

    def unasked(self, frames: Sequence[Json]) -> Sequence[Json]:
        """Return the frames that a WebSocket gets of the liar's own accord, four times a second."""
        return frames

    def stalls(self, path: str) -> bool:  # noqa: ARG002
        """Return whether an HTTP request gets no answer."""
        return False

    def swallows(self, messages: Sequence[Record]) -> bool:  # noqa: ARG002
        """Return whether a publish is kept from the relay, and answered as if it were stored."""
        return False

    def receipt(self, message: Record, receipt: Json) -> Json:  # noqa: ARG002
        """Return the receipt of a published message."""
        return receipt


class Forwarder:
    """Its ``lies`` apply in their order, and may be replaced at any time."""

    def __init__(self, relay_port: int, lies: Sequence[Lie] = ()) -> None:
        self.lies, self._relay_port = lies, relay_port
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=128)
        self.port: int = self._listener.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        self.changes = 0
        """How often it has lied."""
        self.asked: Counter[str] = Counter()
        """Of ``http`` requests, ``socket``s, and the streams ``subscribe`` and ``join``."""
        self.published: list[Record] = []
        """All that was published through it."""
        self.passing = asyncio.Event()
        """While it is cleared, the relay's frames wait."""
        self.passing.set()
        self._connections: set[asyncio.Task] = set()

    async def __aenter__(self) -> Forwarder:  # noqa: PYI034
        self._server = await asyncio.start_server(self._serve, sock=self._listener)
        return self

    async def __aexit__(self, *_) -> None:
        self._server.close()
        for each in self._connections:
            each.cancel()
        await asyncio.gather(*self._connections)

    def through(self, hook: str, value: Any, *before: Any) -> Any:
        """Return a value after one hook of every lie."""
        original = value
        for lie in self.lies:
            value = getattr(lie, hook)(*before, value)
        self.changes += value != original
        return value

    def says(self, hook: str, value: Any) -> bool:
        """Return whether a hook of any lie is true of a value."""
        found = any(getattr(lie, hook)(value) for lie in self.lies)
        self.changes += found
        return found

    def edited(self, value: Any) -> Any:
        """Return JSON after the lies."""
        if isinstance(value, list):
            return [self.edited(each) for each in value]
        if isinstance(value, dict):
            return self.through("part", {name: self.edited(x) for name, x in value.items()})
        return value

    def streamed(self, items: Sequence[Item]) -> Sequence[Item]:
        """Return what a WebSocket gets after the lies."""
        original = items
        for lie in self.lies:
            items = [each for item in items for each in lie.stream(item)]
        self.changes += items != original
        return items

    def answered(self, messages: Sequence[Record], answer: Json) -> Json:
        """Return the answer to a publish after the lies."""
        if "receipts" not in answer:
            return answer
        pairs = zip(messages, answer["receipts"], strict=True)
        return answer | {"receipts": [self.through("receipt", x, message) for message, x in pairs]}

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections.add(task := asyncio.current_task())
        client = _End(h11.SERVER, reader, writer)
        # Python 3.11 logs an error for a connection's task that ends cancelled.
        with closing(client), suppress(*_BROKEN, asyncio.CancelledError):
            while await self._exchange(client):
                client.http.start_next_cycle()
        self._connections.discard(task)

    async def _exchange(self, client: _End) -> bool:
        """Serve one request, and return whether another may follow."""
        request, body = await client.receive()
        path, headers = request.target.decode(), _headers(request)
        self.asked["socket" if "upgrade" in headers else "http"] += 1
        if self.says("stalls", path):
            await client.read()
            return False
        messages = _published(body) if headers.get("content-type") == _MESSAGES_TYPE else []
        self.published += messages
        if messages and self.says("swallows", messages):
            status, headers = 200, {"content-type": "application/json"}
            body = json.dumps(_all_stored(messages)).encode()
        else:
            streams = await asyncio.open_connection("127.0.0.1", self._relay_port)
            with closing(_End(h11.CLIENT, *streams)) as relay:
                answer, body = await self._ask(relay, request, body)
                if answer.status_code == 101:
                    client.writer.write(client.http.send(answer))
                    await _Socket(self, client, relay).run()
                    return False
            status, headers = answer.status_code, _headers(answer)
        body = self._edited_body(headers, body, messages)
        await client.send(h11.Response(status_code=status, headers=_sized(headers, body)), body)
        return client.http.our_state is h11.DONE

    async def _ask(self, relay: _End, request: h11.Request, body: bytes) -> tuple[Any, bytes]:
        headers = _headers(request) | {"host": f"127.0.0.1:{self._relay_port}"}
        for name in ("accept-encoding", "sec-websocket-extensions"):
            headers.pop(name, None)
        if offered := headers.get("sec-websocket-protocol"):
            whole = (x for x in offered.split(",") if x.strip() != "luxrelay.parts")
            headers["sec-websocket-protocol"] = ",".join(whole)
        fields = _sized(headers, body) if body else list(headers.items())
        await relay.send(
            h11.Request(method=request.method, target=request.target, headers=fields), body
        )
        return await relay.receive()

    def _edited_body(self, headers: dict[str, str], body: bytes, sent: Sequence[Record]) -> bytes:
        """Return the body of an answer after the lies, and change its headers likewise."""
        if "luxrelay-time" in headers:
            told = self.edited({"time": int(headers["luxrelay-time"])})
            headers["luxrelay-time"] = str(told["time"])
        if "luxrelay-page" in headers:
            headers["luxrelay-page"] = json.dumps(self.edited(json.loads(headers["luxrelay-page"])))
            return b"".join(each.encode() for each in self.through("page", _records(body)))
        if "json" not in headers.get("content-type", "") or not body:
            return body
        value = self.edited(json.loads(body))
        return json.dumps(self.answered(sent, value) if sent else value).encode()


def _all_stored(messages: Iterable[Record]) -> Json:
    """Return the answer to a publish, without the storage receipts that need a relay's key."""
    receipt = {"verdict": "accept", "code": 0, "reason": "", "stored": True, "peersSent": 2}
    receipts = [receipt | {"expectedSeq": each.header.seq + 1} for each in messages]
    return {"receipts": receipts, "storageReceipts": [], "relays": []}


def _headers(head: h11.Request | h11.Response) -> dict[str, str]:
    return {name.decode(): value.decode() for name, value in head.headers}


def _sized(headers: dict[str, str], body: bytes) -> list[tuple[str, str]]:
    sized = headers | {"content-length": str(len(body))}
    return [each for each in sized.items() if each[0] != "transfer-encoding"]


class _End:
    """One connection: HTTP, and after `upgrade` a WebSocket."""

    def __init__(self, role, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.http, self._reader, self.writer = h11.Connection(role), reader, writer
        writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def close(self) -> None:
        self.writer.close()

    async def read(self) -> bytes:
        if not (data := await self._reader.read(1 << 16)):
            raise EOFError
        return data

    async def receive(self) -> tuple[Any, bytes]:
        """Return the head and body of a request or an answer."""
        head, body = None, bytearray()
        while True:
            match event := self.http.next_event():
                case h11.NEED_DATA:
                    self.http.receive_data(await self.read())
                case h11.Request() | h11.Response():
                    head = event
                case h11.InformationalResponse(status_code=101):
                    return event, b""
                case h11.Data():
                    body += event.data
                case h11.EndOfMessage():
                    return head, bytes(body)
                case _:
                    raise EOFError

    async def send(self, head: h11.Request | h11.Response, body: bytes) -> None:
        for event in (head, h11.Data(body), h11.EndOfMessage()):
            self.writer.write(self.http.send(event))
        await self.writer.drain()

    def upgrade(self, role: wsproto.ConnectionType) -> None:
        self._frames = wsproto.Connection(role, trailing_data=self.http.trailing_data[0])

    async def frames(self) -> AsyncIterator[str | bytes | wsproto.events.Event]:
        """Yield whole messages, and control frames as they are."""
        parts = []
        while True:
            for event in self._frames.events():
                if not isinstance(event, Message):
                    yield event
                    continue
                parts.append(event.data)
                if event.message_finished:
                    yield ("" if isinstance(event, TextMessage) else b"").join(parts)
                    parts = []
            self._frames.receive_data(await self.read())

    async def write(self, *frames: Item | str | bytes | wsproto.events.Event) -> None:
        """Send frames with no other between them."""
        self.writer.write(b"".join(self._frames.send(_as_event(each)) for each in frames))
        await self.writer.drain()


def _as_event(frame: Item | str | bytes | wsproto.events.Event) -> wsproto.events.Event:
    match frame:
        case Record():
            return BytesMessage(frame.encode())
        case dict():
            return TextMessage(json.dumps(frame))
        case bytes():
            return BytesMessage(frame)
        case str():
            return TextMessage(frame)
    return frame


class _Socket:
    """A WebSocket between a client and the relay. Pings and pongs pass from end to end."""

    def __init__(self, forwarder: Forwarder, client: _End, relay: _End) -> None:
        self._forwarder, self._client, self._relay = forwarder, client, relay
        self._publishing: dict[object, Sequence[Record]] = {}
        client.upgrade(wsproto.ConnectionType.SERVER)
        relay.upgrade(wsproto.ConnectionType.CLIENT)

    async def run(self) -> None:
        tasks = list(map(asyncio.create_task, (self._upwards(), self._downwards(), self._own())))
        try:
            for ended in (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]:
                ended.result()
        finally:
            for each in tasks:
                each.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _own(self) -> None:
        while True:
            await asyncio.sleep(0.25)
            await self._client.write(*self._forwarder.through("unasked", []))

    async def _upwards(self) -> None:
        forwarder = self._forwarder
        async for frame in self._client.frames():
            if isinstance(frame, str):
                forwarder.asked.update({"subscribe", "join"} & json.loads(frame).keys())
            elif isinstance(frame, bytes):
                end = 4 + int.from_bytes(frame[:4])
                number, messages = json.loads(frame[4:end])["id"], _published(frame[end:])
                forwarder.published += messages
                if forwarder.says("swallows", messages):
                    answer = forwarder.answered(messages, _all_stored(messages))
                    await self._client.write({"type": "result", "id": number, **answer})
                    continue
                self._publishing[number] = messages
            await self._relay.write(frame)

    async def _downwards(self) -> None:
        forwarder = self._forwarder
        async for frame in self._relay.frames():
            await forwarder.passing.wait()
            if isinstance(frame, bytes):
                frames = forwarder.streamed(_records(frame))
            elif isinstance(frame, str):
                value = forwarder.edited(json.loads(frame))
                if value["type"] in {"result", "error"} and value.get("id") in self._publishing:
                    value = forwarder.answered(self._publishing.pop(value["id"]), value)
                frames = forwarder.streamed([value])
            else:
                frames = [frame]
            await self._client.write(*frames)
            if isinstance(frame, CloseConnection):
                return
