"""`DeadLetter`: the payload in which a relay wraps a message that a group has given up on.

It is one line of JSON, a line feed, and the original payload. For a record of a pack, that is an
excerpt of this record alone. If the pack has no second signature it is the bare record, which
nothing proves. If it is too large for one message, two consecutive ones have the same line and half
of the payload each.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from luxrelay.base.parsing.text import parse_json
from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus import MsgHeader, check_blob, verify_headers
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.crypto.kzg_blob import unverifiable
from luxrelay.bus.encryption.error_text import decrypt_error
from luxrelay.bus.encryption.records import ENCRYPTED_MARKER, RecordDecryptor, is_encrypted, row_of
from luxrelay.bus.header import header_with_id
from luxrelay.bus.records.envelope import MessageEnvelope, read_envelope, unwrap, wrap
from luxrelay.bus.records.excerpt import SIGNATURE_ATTRIBUTE, Excerpt
from luxrelay.bus.records.fields import plain_blob
from luxrelay.bus.records.pack import RECORDS_MAX, new_pack, pack_head, record_id
from luxrelay.bus.records.record import Record, records_of
from luxrelay.errors import ClientRemoteError, DecryptionError, HeaderError, ProofError

_VERSION: Final = 1
RETRIES_ASKED_MAX: Final = 256
"""The most dead letters in one request for retries; a relay reads and verifies each."""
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
    """The original header, as its sender signed it; for a record, with its ``content_id``."""
    payload: bytes | None
    """The original payload; None in a ``part``, if the relay lacked it, or it is unverifiable.
    That of a pack that has failed whole, with no ``index``, is binary data: use `records`."""
    error: str = ""
    """What the last worker reported as the cause, if anything."""
    envelope: bytes = b""
    """What the sender signed in front of ``payload``; `attributes` and `id` read it."""
    part: int = 0
    """1 or 2 for the halves of a dead letter that is too large for one message; see `join`."""
    index: int | None = None
    """The job's place in its pack, from 0; None if the job was a whole message."""
    excerpt: bytes = field(default=b"", repr=False)
    """What proves such a record; empty if its pack has no second signature."""
    ciphertext: bytes = field(default=b"", repr=False)
    """The signed blob of an encrypted job. ``payload`` is None until `Client.decrypt_letter`."""

    @property
    def encrypted(self) -> bool:
        """Whether the job's payload and attributes, and a worker's ``error``, were encrypted."""
        return bool(self.ciphertext)

    def decrypted(self, decryptor: RecordDecryptor) -> DeadLetter:
        """Return it in clear text; raises `DecryptionError`."""
        head = pack_head(self.ciphertext)
        packed = head and head.columns(self.ciphertext)
        (payload, cell), delay_ms = row_of(self.ciphertext)
        sender = self.header.sender_address
        payloads, cells, failures = decryptor.decrypt(sender, packed or ([payload], [cell]))
        if failures:
            raise DecryptionError.of(next(iter(failures.values())).reason, self.topic)
        if packed:
            blob = new_pack((payloads, cells), delay_ms=delay_ms)
        else:
            blob = plain_blob((payloads[0], cells[0] if cells else b""), delay_ms)
        error = decrypt_error(decryptor.secrets, self.header.content_id, self.error)
        return _with_clear_blob(replace(self, error=self.error if error is None else error), blob)

    @property
    def proven(self) -> bool:
        """Whether the sender's signature covers ``payload``; else only the relay vouches for it."""
        return self.index is None or bool(self.excerpt)

    @property
    def attributes(self) -> Mapping[str, str]:
        """The job's attributes; empty without ``payload``."""
        envelope = self._decoded_envelope()
        if not envelope.pack:
            return envelope.attributes
        return {name: x for name, x in envelope.attributes.items() if name != SIGNATURE_ATTRIBUTE}

    @property
    def id(self) -> str | None:
        """The id that the job was published with; None without ``payload``."""
        return self._decoded_envelope().id

    @property
    def key(self) -> str | None:
        """The job's key; None without ``payload``."""
        return self._decoded_envelope().key

    @property
    def deleted(self) -> bool:
        """Whether the job was a deletion of its key."""
        return self._decoded_envelope().deleted

    @property
    def records(self) -> list[Record]:
        """The records of a whole pack, in order; any other job has one, if it has a payload."""
        if self.payload is None:
            return []
        records = records_of(self.envelope + self.payload if self.envelope else wrap(self.payload))
        return records if self.index is None else [replace(records[0], index=self.index)]

    def _decoded_envelope(self) -> MessageEnvelope:
        return unwrap(self.envelope)[0] or MessageEnvelope()

    def encode(self) -> bytes:
        """Return the payload of the dead letter."""
        return self._line() + (
            self.excerpt or self.ciphertext or self.envelope + (self.payload or b"")
        )

    def _line(self) -> bytes:
        has_blob = self.payload is not None or self.encrypted
        first = {
            "deadLetter": _VERSION,
            "topic": self.topic,
            "group": self.group,
            "attempts": self.attempts,
            "reason": self.reason,
            "header": to_hex(self.header.encode()),
            "payloadFollows": has_blob and self.index is None and not self.part,
            "contentId": to_hex(self.header.content_id),  # for readers without SHA-3
        }
        optional = {"error": self.error, "part": self.part}
        line = first | {name: value for name, value in optional.items() if value}
        if self.index is not None:
            line["index"] = self.index
            if self.excerpt or has_blob:
                line["record"] = "excerpt" if self.excerpt else "unproven"
        return json.dumps(line).encode() + b"\n"

    @classmethod
    def join(
        cls, first: bytes, second: bytes, bound_network: str = "", *, unproven: bool = False
    ) -> DeadLetter:
        """Decode a letter from the payloads of a ``part`` 1 and of its sender's next message."""
        letter, follows = cls._parse(first)
        rest = first.partition(b"\n")[2] + second.partition(b"\n")[2]
        follows = "blob" if letter.index is None else follows
        return _verified(replace(letter, part=0), follows, rest, bound_network, unproven=unproven)

    @classmethod
    def decode(cls, data: bytes, bound_network: str = "", *, unproven: bool = False) -> DeadLetter:
        """Parse a payload of a dead-letter topic, and verify the original message.

        Args:
            data: The payload.
            bound_network: Name of the network if it uses bound signatures.
            unproven: Also give the ``payload`` of a record that is not `proven`. Ask for that only
                if a relay that you trust has signed the dead letter.

        Raises:
            ClientRemoteError: it is no dead letter, or the original is not what its sender signed.
        """
        letter, follows = cls._parse(data)
        rest = data.partition(b"\n")[2]
        follows = "" if letter.part else follows
        return _verified(letter, follows, rest, bound_network, unproven=unproven)

    @classmethod
    def _parse(cls, data: bytes) -> tuple[DeadLetter, str]:
        """Return the letter of the first line, without a payload, and the form of what follows."""
        try:
            value = parse_json(data.partition(b"\n")[0])
            letter = cls._of(value)
            if letter.index is None:
                return letter, "blob" if value["payloadFollows"] else ""
            return letter, str(value.get("record", ""))
        except (ValueError, TypeError, KeyError, HeaderError) as error:
            raise _invalid(f"the payload is no dead letter: {error!r}"[:200]) from error

    @classmethod
    def _of(cls, value: object) -> DeadLetter:
        if not isinstance(value, dict) or value.get("deadLetter") != _VERSION:
            raise ValueError(f"expected format version {_VERSION}")
        types = {"topic": str, "group": str, "attempts": int, "reason": str, "header": str}
        if not all(type(value[name]) is kind for name, kind in types.items()):
            raise TypeError("a member has the wrong type")
        index = value.get("index")
        if index is not None and not (type(index) is int and 0 <= index < RECORDS_MAX):
            raise ValueError("the index is out of range")
        return cls(
            topic=value["topic"],
            group=value["group"],
            attempts=value["attempts"],
            reason=value["reason"],
            header=MsgHeader.decode(from_hex(value["header"])),
            payload=None,
            error=str(value.get("error", "")),
            part=next((n for n in (1, 2) if value.get("part") == n), 0),
            index=index,
        )


def _verified(
    letter: DeadLetter, follows: str, rest: bytes, bound_network: str, *, unproven: bool
) -> DeadLetter:
    """Return the letter of a line with what follows that line."""
    header, index = letter.header, letter.index
    (signed,) = verify_headers([header], bound_network)
    if not signed:
        raise _invalid("the original message has an invalid signature")
    if index is not None:
        letter = replace(letter, header=header_with_id(header, record_id(header.content_id, index)))
        if follows == "excerpt":
            return _with_blob(replace(letter, excerpt=rest), _record_in(header, rest, index))
        return _with_blob(letter, rest) if follows == "unproven" and unproven else letter
    if follows != "blob" or unverifiable(header):
        return letter
    if not check_blob(header, rest).accepted:
        raise _invalid("the original payload does not match its header")
    return _with_blob(letter, rest[: header.blob_len])  # KZG proofs may follow


def _with_blob(letter: DeadLetter, blob: bytes) -> DeadLetter:
    letter = _with_clear_blob(letter, blob)
    if ENCRYPTED_MARKER in blob and is_encrypted(records_of(blob)[0].payload):
        return replace(letter, payload=None, ciphertext=blob)
    return letter


def _with_clear_blob(letter: DeadLetter, blob: bytes) -> DeadLetter:
    _, size = read_envelope(blob) or (None, 0)
    return replace(letter, envelope=blob[:size], payload=blob[size:])


def _record_in(header: MsgHeader, excerpt: bytes, index: int) -> bytes:
    """Return the record that an excerpt proves, as the blob of a plain message."""
    try:
        held = Excerpt.decode(header, excerpt)
        return plain_blob(held.rows[index], held.delay_ms)
    except ProofError, KeyError:
        raise _invalid("the original record does not match its header") from None


def letter_of_line(data: bytes) -> DeadLetter | None:
    """Return what the first line of a dead letter says, unverified; None for another payload."""
    if not data.startswith(b'{"deadLetter"'):
        return None
    try:
        return DeadLetter._parse(data)[0]  # noqa: SLF001
    except ClientRemoteError:
        return None


def messages_of(letter: DeadLetter) -> list[bytes]:
    """Return the payloads of the one or two messages that carry a dead letter."""
    if len(whole := letter.encode()) <= MAX_BLOB_BYTES:
        return [whole]
    blob = whole.partition(b"\n")[2]
    halves = blob[: len(blob) // 2], blob[len(blob) // 2 :]
    # With the line in front, no sender's text can pass for a dead letter of the relay.
    lines = (replace(letter, part=number)._line() for number in (1, 2))  # noqa: SLF001
    return [line + half for line, half in zip(lines, halves, strict=True)]


def _invalid(what: str) -> ClientRemoteError:
    hint = "whoever may publish to a dead-letter topic can put anything there; check the sender"
    return ClientRemoteError(what, where="dead letter", hint=hint)
