"""`Multiplexer`: sorts the frames of a multiplexed WebSocket by request and by stream.

Theory of operation
-------------------
*Decides* to which request or stream a message belongs, and when credit is returned. *Does not know*
sockets or clocks, nor what a stream's messages mean: their reader decodes and verifies them, so a
bad one ends only its stream.
*Credit* is returned for what the reader has taken. The socket itself is always read, so a reader
that takes nothing delays no other stream and no receipt.
*Bounds*: a stream's unread messages have `_UNREAD_BYTES_MAX`, whatever the relay makes of credit.

Source: docs/development/multiplexing.md.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final

from luxrelay.client.calls import GatewayResponse, refused
from luxrelay.client.wire.events import answer_of, format_errors
from luxrelay.client.wire.fitness import Impairments, impairments_of
from luxrelay.client.wire.websocket import WebSocketFrames, encode_json
from luxrelay.errors import ClientRemoteError, ClientUnreachableError, LuxRelayError

SUBPROTOCOL: Final = "luxrelay.v2"
WITNESS_OFFERED: Final = f"{SUBPROTOCOL}, luxrelay.witness"
"""With this offer the socket takes only a slot that no subscriber needs."""
CREDIT_BYTES: Final = 1024 * 1024
_UNREAD_BYTES_MAX: Final = 80 * 1024 * 1024
"""This limit is above a member's largest window of inline payloads."""


@dataclass(slots=True)
class PendingRequest:
    """A request; ``wake`` is called when it has its answer, or the connection has ended."""

    wake: Callable[[], None]
    answer: GatewayResponse | None = None
    """A result has the status 200, and an error that of its problem."""
    members: Mapping[str, Any] = field(default_factory=dict)
    """The JSON members of the result."""


@dataclass(slots=True)
class Inbox:
    """The received messages of one stream; ``wake`` is called when they change."""

    number: int
    wake: Callable[[], None]
    messages: list[str | bytes] = field(default_factory=list)
    size_bytes: int = 0
    cost: int = 0
    """Credit that is not returned yet."""
    end: LuxRelayError | None = None


class Multiplexer:
    """One open connection; ``received`` came behind the handshake, and errors name ``where``."""

    def __init__(self, received: bytes, where: str) -> None:
        self.frames = WebSocketFrames(received, where)
        self.hello: dict[str, Any] | None = None
        self.impaired: Impairments = {}
        """The relay's impaired services: from the greeting, and kept current after `watch`."""
        self._where = where
        self._numbers = count(1)
        self._pending: dict[int, PendingRequest] = {}
        self._inboxes: dict[int, Inbox] = {}
        self._selected: Inbox | None = None

    @property
    def is_idle(self) -> bool:
        """Whether it has neither a stream nor an unanswered request."""
        return not (self._pending or self._inboxes)

    def request(
        self, frame: Mapping[str, Any], body: Sequence[bytes] | None, pending: PendingRequest
    ) -> None:
        """Send a request; one with a ``body`` is a publish."""
        number = next(self._numbers)
        self._pending[number] = pending
        if body is None:
            self.frames.send_json({**frame, "id": number})
        else:
            head = encode_json({**frame, "id": number}).encode()
            self.frames.send_bytes((len(head).to_bytes(4, "big"), head, *body))

    def watch(self) -> None:
        """Ask the relay to report each change of `impaired`."""

        def answered() -> None:
            self.impaired = impairments_of(pending.members)

        self.request({"type": "watch"}, None, pending := PendingRequest(answered))

    def pad(self, size_bytes: int) -> None:
        """Send a ping padded to ``size_bytes``; the answer is ignored."""
        frame = encode_json({"type": "ping", "id": next(self._numbers)})
        self.frames.send_text(frame.encode().ljust(size_bytes))

    def open(self, request: Mapping[str, Any], wake: Callable[[], None]) -> Inbox:
        """Open a stream for a ``subscribe``, a ``join`` or ``heads``."""
        fields = dict(request)
        kind, inbox = fields.pop("type"), Inbox(next(self._numbers), wake)
        self._inboxes[inbox.number] = inbox
        credit = {"credit": CREDIT_BYTES} if kind != "join" else {}
        self.frames.send_json({"type": "open", "stream": inbox.number, **credit, kind: fields})
        return inbox

    def take(self, inbox: Inbox) -> list[str | bytes]:
        """Remove and return a stream's messages."""
        messages, inbox.messages, inbox.size_bytes = inbox.messages, [], 0
        if 2 * inbox.cost >= CREDIT_BYTES:
            self.send(inbox, {"type": "credit", "bytes": inbox.cost})
            inbox.cost = 0
        return messages

    def send(self, inbox: Inbox, frame: Mapping[str, Any]) -> None:
        """Send a frame about a stream, unless that has ended."""
        if inbox.end is None:
            self.frames.send_json({**frame, "stream": inbox.number})

    def close(self, inbox: Inbox, why: LuxRelayError) -> None:
        """End a stream, and drop what was not taken."""
        self.send(inbox, {"type": "close"})
        inbox.messages = []
        self._end(inbox, why)

    def receive(self) -> bool:
        """Sort what `frames` has received; return whether a message or a ping has come."""
        any_came = False
        for message in self.frames.messages():
            any_came = True
            if isinstance(message, bytes):
                self._deliver(message)
            elif message is not None:
                with format_errors(self._where):
                    self._sort(message, json.loads(message))
        return any_came

    def lost(self, what: str) -> None:
        """End all requests and streams."""
        for inbox in list(self._inboxes.values()):
            self._end(inbox, ClientUnreachableError(what, where=self._where))
        while self._pending:
            self._pending.popitem()[1].wake()

    def _sort(self, text: str, value: dict[str, Any]) -> None:
        match value["type"]:
            case "hello":
                self.hello, self.impaired = value, impairments_of(value)
            case "fitness":
                self._selected, self.impaired = None, impairments_of(value)
            case "events":
                self._selected = self._inboxes.get(value["stream"])
                if self._selected is not None:
                    self._selected.cost += int(value["cost"])
            case "result" | "pong":
                self._answer(value.get("id"), GatewayResponse(200, {}, text.encode()), value)
            case "error" if value.get("id") is None:  # nobody knows which caller waits in vain
                what = refused(answer_of(value["problem"])).what
                raise ClientRemoteError(f"a frame was refused: {what}", where=self._where)
            case "error":
                self._answer(value["id"], answer_of(value["problem"]), {})
            case "closed":
                self._selected, problem = None, value.get("problem")
                if (inbox := self._inboxes.get(value["stream"])) is not None:
                    ended = ClientUnreachableError("the relay closed the stream", where=self._where)
                    self._end(inbox, refused(answer_of(problem)) if problem else ended)
            case _:
                self._deliver(text)

    def _answer(self, number: Any, answer: GatewayResponse, members: Mapping[str, Any]) -> None:
        self._selected = None
        if (pending := self._pending.pop(number, None)) is not None:
            pending.answer, pending.members = answer, members
            pending.wake()

    def _deliver(self, message: str | bytes) -> None:
        if (inbox := self._selected) is None or inbox.end is not None:
            return
        inbox.messages.append(message)
        inbox.size_bytes += len(message)
        if inbox.size_bytes > _UNREAD_BYTES_MAX:
            self.close(inbox, ClientRemoteError("more was sent than asked for", where=self._where))
        inbox.wake()

    def _end(self, inbox: Inbox, why: LuxRelayError) -> None:
        self._inboxes.pop(inbox.number, None)
        inbox.end = inbox.end or why
        inbox.wake()
