"""Requests and replies as payloads: one line of ASCII, then the application's bytes.

    REQ1 <id> <deadline>
    REP1 <caller> <id> ok|error

Attributes follow that line in a message envelope; a reply has one only if its request had.
A reply names the address that *signed* the request, never one that the request states. So nobody
can make a responder sign a reply to another caller, not even by copying that caller's id.
At an encrypted topic, the caller puts a public key before its bytes, and the reply's bytes are
encrypted for that key.
There is no I/O here.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from luxrelay.bus import MsgHeader
from luxrelay.bus.encryption.keys import KEY_BYTES, is_usable
from luxrelay.bus.model.groups import REQUEST_LINE
from luxrelay.bus.records.envelope import unwrap

ID_BYTES: Final = 16
_REPLY: Final = re.compile(rb"([0-9a-f]{32}) (ok|error)\n")


@dataclass(frozen=True, slots=True)
class Request:
    """What a caller asks of a responder; its signature has been verified."""

    payload: bytes
    header: MsgHeader
    """The header of the message that carried it; ``sender_address`` is the caller."""
    id: str
    """Chosen by the caller. With its address, it identifies a request that is delivered again."""
    deadline_ms: int
    """When the caller stops waiting, Unix milliseconds."""
    attributes: Mapping[str, str] = field(default_factory=dict, hash=False)
    """What the caller has signed with the payload."""
    accepts_attributes: bool = False
    """The caller gave ``attributes``, perhaps empty ones, so the reply may have some."""
    _reply_key: bytes = field(default=b"", repr=False)
    """At an encrypted topic, the caller's public key for the reply."""

    @property
    def text(self) -> str:
        """The payload decoded as UTF-8, with invalid bytes replaced."""
        return self.payload.decode(errors="replace")

    @property
    def sender(self) -> str:
        """The address of the caller's key, 40 hex digits."""
        return self.header.sender_address.hex()


@dataclass(frozen=True, slots=True)
class Reply:
    """The answer to a request; its signature has been verified."""

    payload: bytes
    header: MsgHeader
    """The header of the message that carried it; ``sender_address`` is the responder."""
    attributes: Mapping[str, str] = field(default_factory=dict, hash=False)
    """What the responder has signed with the payload; empty unless the request was given some."""

    @property
    def text(self) -> str:
        """The payload decoded as UTF-8, with invalid bytes replaced."""
        return self.payload.decode(errors="replace")

    @property
    def sender(self) -> str:
        """The address of the responder's key, 40 hex digits."""
        return self.header.sender_address.hex()


def encode_request(request_id: str, deadline_ms: int, payload: bytes) -> bytes:
    """Return the message that carries a request."""
    return b"REQ1 %b %d\n%b" % (request_id.encode(), deadline_ms, payload)


def decode_request(header: MsgHeader, blob: bytes, *, is_encrypted: bool = False) -> Request | None:
    """Return the request in a message; None if the message is not a request."""
    if (line := REQUEST_LINE.match(blob)) is None:
        return None
    start = line.end() + KEY_BYTES * is_encrypted
    reply_key = blob[line.end() : start]
    if is_encrypted and not is_usable(reply_key):
        return None
    envelope, payload = unwrap(blob[start:])
    attributes = envelope.attributes if envelope else {}
    named = line[1].decode(), int(line[2])
    return Request(payload, header, *named, attributes, bool(envelope), reply_key)


def reply_prefix(caller: bytes) -> bytes:
    """Return how all replies to an address begin."""
    return b"REP1 %b " % caller.hex().encode()


def encode_reply(request: Request, payload: bytes, *, ok: bool) -> bytes:
    """Return the message that carries the result of a request, or the reason for its failure."""
    line = b"%b %b\n" % (request.id.encode(), b"ok" if ok else b"error")
    return reply_prefix(request.header.sender_address) + line + payload


def decode_reply(header: MsgHeader, blob: bytes, caller: bytes) -> tuple[str, Reply, bool] | None:
    """Return the request's id, the reply, and whether it is ok; None unless it is to ``caller``."""
    prefix = reply_prefix(caller)
    if not blob.startswith(prefix) or (line := _REPLY.match(blob, len(prefix))) is None:
        return None
    return line[1].decode(), Reply(blob[line.end() :], header), line[2] == b"ok"


def unwrapped(reply: Reply) -> Reply:
    """Return the reply to a request that had an envelope, with its own one read."""
    envelope, payload = unwrap(reply.payload)
    return replace(reply, payload=payload, attributes=envelope.attributes) if envelope else reply
