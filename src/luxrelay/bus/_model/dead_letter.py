"""`DeadLetter`: the payload in which a relay wraps a message that a group has given up on.

It is one line of JSON, a line feed, and the original payload. If that is too large for one message,
two consecutive ones have the same line and half of the payload each.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from luxrelay._base.parsing.text import parse_json
from luxrelay._base.parsing.wire import from_hex, to_hex
from luxrelay.bus import MsgHeader, check_blob, verify_headers
from luxrelay.bus._envelope import MessageEnvelope, read_envelope, unwrap
from luxrelay.bus._kzg_blob import unverifiable
from luxrelay.bus._model.record import Record, records_of
from luxrelay.bus._pack import rows_of
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.errors import ClientRemoteError, HeaderError

_VERSION: Final = 1
REFUSED_JOB: Final = "refused by owners: "
"""Begins the error of a job whose sender the topic's owner does not admit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetter:
    """A message that failed at every attempt. Only the relay vouches for the other fields."""

    topic: str
    """The topic that the message was published to."""
    group: str
    """The group that gave up on it."""
    attempts: int
    """How often it was delivered."""
    reason: str
    """How the last attempt ended: ``nak``, ``reject``, ``timeout`` or ``disconnect``."""
    header: MsgHeader
    """The original header, as its sender signed it."""
    payload: bytes | None
    """The original payload; None in a ``part``, if the relay lacked it, or it is unverifiable.
    That of a pack is binary data: use `records`."""
    error: str = ""
    """What the last worker reported as the cause, if anything."""
    envelope: bytes = b""
    """What the sender signed in front of ``payload``; `attributes` and `id` read it."""
    part: int = 0
    """1 or 2 for the halves of a dead letter that is too large for one message; see `join`."""

    @property
    def attributes(self) -> Mapping[str, str]:
        """The job's attributes; empty without ``payload``."""
        return self._decoded_envelope().attributes

    @property
    def id(self) -> str | None:
        """The id that the job was published with; None without ``payload``."""
        return self._decoded_envelope().id

    @property
    def records(self) -> list[Record]:
        """The records of a pack, in their order; any other job has one, if it has a payload."""
        if self.payload is None:
            return []
        rows = rows_of(self.envelope + self.payload)
        return records_of(rows) if rows else [Record(self.payload, self.attributes, 0)]

    def _decoded_envelope(self) -> MessageEnvelope:
        return unwrap(self.envelope)[0] or MessageEnvelope()

    def encode(self) -> bytes:
        """Return the payload of the dead letter."""
        first = {
            "deadLetter": _VERSION,
            "topic": self.topic,
            "group": self.group,
            "attempts": self.attempts,
            "reason": self.reason,
            "header": to_hex(self.header.encode()),
            "payloadFollows": self.payload is not None,
            "contentId": to_hex(self.header.content_id),  # for readers without SHA-3
        }
        optional = {"error": self.error, "part": self.part}
        line = json.dumps(first | {name: value for name, value in optional.items() if value})
        return line.encode() + b"\n" + self.envelope + (self.payload or b"")

    @classmethod
    def join(cls, first: bytes, second: bytes, bound_network: str = "") -> DeadLetter:
        """Like `decode`, for the payloads of a ``part`` 1 and of its sender's next message."""
        letter = replace(cls.decode(first, bound_network), part=0)
        blob = first.partition(b"\n")[2] + second.partition(b"\n")[2]
        return cls.decode(replace(letter, payload=blob, envelope=b"").encode(), bound_network)

    @classmethod
    def decode(cls, data: bytes, bound_network: str = "") -> DeadLetter:
        """Parse a payload of a dead-letter topic, and verify the original message.

        Args:
            data: The payload.
            bound_network: Name of the network if it uses bound signatures.

        Raises:
            ClientRemoteError: it is no dead letter, or the original is not what its sender signed.
        """
        line, _, rest = data.partition(b"\n")
        try:
            letter = cls._of(parse_json(line), rest)
        except (ValueError, TypeError, KeyError, HeaderError) as error:
            raise _invalid(f"the payload is no dead letter: {error!r}"[:200]) from error
        (signed,) = verify_headers([letter.header], bound_network)
        if not signed:
            raise _invalid("the original message has an invalid signature")
        if unverifiable(letter.header):
            return replace(letter, payload=None)
        if letter.payload is not None and not check_blob(letter.header, letter.payload).accepted:
            raise _invalid("the original payload does not match its header")
        if letter.payload is None:
            return letter
        blob = letter.payload[: letter.header.blob_len]  # KZG proofs may follow
        _, size = read_envelope(blob) or (None, 0)
        return replace(letter, envelope=blob[:size], payload=blob[size:])

    @classmethod
    def _of(cls, value: object, rest: bytes) -> DeadLetter:
        if not isinstance(value, dict) or value.get("deadLetter") != _VERSION:
            raise ValueError(f"expected format version {_VERSION}")
        types = {"topic": str, "group": str, "attempts": int, "reason": str, "header": str}
        if not all(type(value[name]) is kind for name, kind in types.items()):
            raise TypeError("a member has the wrong type")
        return cls(
            topic=value["topic"],
            group=value["group"],
            attempts=value["attempts"],
            reason=value["reason"],
            header=MsgHeader.decode(from_hex(value["header"])),
            payload=rest if value["payloadFollows"] else None,
            error=str(value.get("error", "")),
            part=next((n for n in (1, 2) if value.get("part") == n), 0),
        )


def messages_of(letter: DeadLetter) -> list[bytes]:
    """Return the payloads of the one or two messages that carry a dead letter."""
    if len(whole := letter.encode()) <= MAX_BLOB_BYTES:
        return [whole]
    blob = whole.partition(b"\n")[2]
    halves = blob[: len(blob) // 2], blob[len(blob) // 2 :]
    # With the line in front, no sender's text can pass for a dead letter of the relay.
    bare = replace(letter, payload=None, envelope=b"")
    return [replace(bare, part=n).encode() + half for n, half in enumerate(halves, 1)]


def _invalid(what: str) -> ClientRemoteError:
    hint = "whoever may publish to a dead-letter topic can put anything there; check the sender"
    return ClientRemoteError(what, where="dead letter", hint=hint)
