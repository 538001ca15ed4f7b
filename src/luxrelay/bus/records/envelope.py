"""The message envelope: attributes, id, delay and key, signed in front of the payload. No I/O.

Theory of operation
-------------------
LP-6411's header has no room for them, so they are the beginning of the blob:

    MARKER ‖ flags u8 ‖ delayMs u64 ‖ idLen u8 ‖ id ‖ count u8 ‖ count times attribute ‖ payload
    attribute: nameLen u8 ‖ name ‖ valueLen u16 ‖ value

*Any other blob is a payload without an envelope*, also one that begins with `MARKER` and is
malformed, so no blob stops a reader. A sender adds an envelope only if it has something to put in
it, or if the payload itself begins with `MARKER`.
*The delay counts from the header's timestamp.* A time of day would be wrong by the error of the
sender's clock, whereas clients correct a timestamp by the relays' time and relays check it. A
message that is signed again keeps its whole delay, and expiry counts from the same timestamp.
*A key and the mark of a deletion are attributes* with reserved names, which readers remove. With a
new field a reader of 0.8.0 would get a wrong payload, and with a new flag its relay would not
recognise a retry.
*Bounds*: `ATTRIBUTES_MAX`, `NAME_BYTES_MAX`, `ID_BYTES_MAX`, `DELAY_MS_MAX`, `ENVELOPE_BYTES_MAX`.

Source: docs/reference/wire-formats.md.
"""

import re
import struct
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Final

from luxrelay.errors import BusArgumentError

MARKER: Final = b"\xfflux.envelope.1\x00"
"""Begins no UTF-8 text and no protobuf message, and is too long for a ciphertext to begin so."""
ATTRIBUTES_MAX: Final = 64
NAME_BYTES_MAX: Final = 255
ID_BYTES_MAX: Final = 255
KEY_BYTES_MAX: Final = 1024
DELAY_MS_MAX: Final = 10 * 365 * 86_400_000
ENVELOPE_BYTES_MAX: Final = 16 * 1024
"""The largest envelope, from the marker to the last value; W3C baggage alone may take 8 KiB."""

KEY_ATTRIBUTE: Final = "luxrelay.key"
DELETED_ATTRIBUTE: Final = "luxrelay.deleted"
_RESERVED: Final = frozenset({KEY_ATTRIBUTE, DELETED_ATTRIBUTE})

_RETRY: Final = 0x01
PACK_FLAG: Final = 0x02
RETRY_MARKERS: Final = MARKER + bytes([_RETRY]), MARKER + bytes([_RETRY | PACK_FLAG])
"""How a retry begins."""
_GROUPS: Final = "luxrelay.groups"
"""With the flag of a retry, this attribute lists its groups, cluster and originals. Earlier readers
accept no new field and hide no other attribute, and no group's name has a colon."""
_CLUSTER: Final = "cluster:"
_ORIGINAL: Final = "original:"
_LETTER: Final = "letter:"
_FIXED: Final = struct.Struct(">BQ")
NAME_PATTERN: Final = rf"[!-<>-~]{{1,{NAME_BYTES_MAX}}}"
"""Visible ASCII without ``=``, so that ``NAME=VALUE`` has one reading."""
_NAME: Final = re.compile(NAME_PATTERN)
_NAMES_CACHED: Final = 1024


@dataclass(frozen=True, slots=True)
class MessageEnvelope:
    """What a sender says about a payload."""

    attributes: Mapping[str, str] = field(default_factory=dict)
    id: str | None = None
    """A group runs one job for all messages with this id."""
    delay_ms: int = 0
    """A group delivers the job no sooner than this after the header's timestamp."""
    retry: bool = False
    """It is a dead letter that was put back: a group runs it although it knows the id."""
    groups: tuple[str, ...] = ()
    """The groups that run this retry; empty for all."""
    pack: bool = False
    """The payload has records; see `pack.py`."""
    cluster: tuple[str, ...] = ()
    """The cluster that has the retry's ``groups``, as peer ids and times of creation; empty for
    all."""
    originals: tuple[str, ...] = ()
    """The messages of which this retry is a copy; see `retry.py`."""
    key: str | None = None
    """What the record is about, such as a shipment or a user."""
    deleted: bool = False
    """The record says that its key has no value any more."""
    letters: tuple[str, ...] = ()
    """The content ids of the dead letters, in hex, if this is a retry with a record key."""

    @property
    def written_attributes(self) -> Mapping[str, str]:
        """Its attributes, and those that stand for its key and its deletion."""
        if self.key is None:
            return self.attributes
        deletion = {DELETED_ATTRIBUTE: ""} if self.deleted else {}
        return {**self.attributes, KEY_ATTRIBUTE: self.key, **deletion}

    def encode(self) -> bytes:
        """Return the bytes that go in front of the payload.

        Raises:
            BusArgumentError: a value has the wrong type, or is beyond its limit.
        """
        if not 0 <= self.delay_ms <= DELAY_MS_MAX:
            raise BusArgumentError("a delay is between 0 and 10 years", where="delay")
        job_id = _bounded_bytes(self.id, "an", "id", ID_BYTES_MAX)
        if not _bounded_bytes(self.key, "a", "key", KEY_BYTES_MAX) and self.deleted:
            raise BusArgumentError("a deletion needs a record key", where="key")
        _check_own(self.attributes)
        listed = [*self.groups, *(_CLUSTER + each for each in self.cluster)]
        listed += (_ORIGINAL + each for each in self.originals)
        listed += (_LETTER + each for each in self.letters)
        written = self.written_attributes
        attributes = {**written, _GROUPS: ",".join(listed)} if listed else written
        flags = _RETRY * self.retry | PACK_FLAG * self.pack
        head = MARKER + _FIXED.pack(flags, self.delay_ms) + bytes([len(job_id)]) + job_id
        return head + _attribute_bytes(attributes, len(head))


def _bounded_bytes(text: str | None, article: str, name: str, bytes_max: int) -> bytes:
    if text is None:
        return b""
    data = _text_bytes(text, name)
    if not 0 < len(data) <= bytes_max:
        what = f"{article} {name} has 1 to {bytes_max} bytes, not {len(data)}"
        raise BusArgumentError(what, where=name)
    return data


def _check_own(attributes: Mapping[str, str]) -> None:
    if type(attributes) is not dict and not isinstance(attributes, Mapping):  # that check is slow
        what = f"expected a mapping of str to str, not {type(attributes).__name__}"
        raise BusArgumentError(what, where="attributes")
    if KEY_ATTRIBUTE in attributes or DELETED_ATTRIBUTE in attributes:
        what = f"the names {KEY_ATTRIBUTE} and {DELETED_ATTRIBUTE} are reserved"
        raise BusArgumentError(what, where="attributes", hint="give a record key instead")


def _attribute_bytes(attributes: Mapping[str, str], before: int) -> bytes:
    """Return the end of an envelope, given the bytes before; raises `BusArgumentError`."""
    if (count := len(attributes)) > ATTRIBUTES_MAX:
        what = f"{count} attributes, of at most {ATTRIBUTES_MAX}"
        raise BusArgumentError(what, where="attributes", hint="move some into the payload")
    data = count.to_bytes()
    for name, text in attributes.items():
        start, where = _checked_name(name)
        value = _text_bytes(text, where)
        if before + len(data) + len(start) + 2 + len(value) > ENVELOPE_BYTES_MAX:
            what = f"the attributes and the id take more than {ENVELOPE_BYTES_MAX:,} bytes"
            raise BusArgumentError(what, where=where, hint="move large values into the payload")
        data += start + len(value).to_bytes(2) + value
    return data


@lru_cache(_NAMES_CACHED)
def _checked_name(name: str) -> tuple[bytes, str]:
    """Return a name behind its length, and how an error calls it; records repeat their names."""
    if not _is_name(name):
        what = f"a name has 1 to {NAME_BYTES_MAX} visible ASCII characters other than '='"
        raise BusArgumentError(what, where=f"attribute {name!a:.80}")
    return len(name).to_bytes() + name.encode(), f"attribute {name}"


@lru_cache(_NAMES_CACHED)
def are_own_names(names: tuple[str, ...]) -> bool:
    """Return whether a sender may give its attributes these names."""
    return all(map(_is_name, names)) and _RESERVED.isdisjoint(names)


def take_key(attributes: dict[str, str]) -> tuple[str | None, bool]:
    """Remove the key and the mark of a deletion from `written_attributes`, and return them."""
    key = attributes.pop(KEY_ATTRIBUTE, "")
    is_deleted = attributes.pop(DELETED_ATTRIBUTE, None) is not None
    return (key, is_deleted) if 0 < len(key.encode()) <= KEY_BYTES_MAX else (None, False)


def wrap(payload: bytes, envelope: MessageEnvelope | None = None) -> bytes:
    """Return the blob for a payload: the payload itself, unless it needs an envelope.

    Raises:
        BusArgumentError: see `MessageEnvelope.encode`.
    """
    if envelope is not None and envelope != _EMPTY:
        return envelope.encode() + payload
    return _EMPTY.encode() + payload if payload.startswith(MARKER) else payload


def unwrap(blob: bytes) -> tuple[MessageEnvelope | None, bytes]:
    """Return the envelope of a blob, None if it has none, and the payload."""
    if not blob.startswith(MARKER) or (found := read_envelope(blob)) is None:
        return None, blob
    return found[0], blob[found[1] :]


def envelope_of(blob: bytes) -> bytes:
    """Return the bytes of a blob that come before its payload."""
    found = read_envelope(blob)
    return b"" if found is None else blob[: found[1]]


def read_envelope(blob: bytes) -> tuple[MessageEnvelope, int] | None:
    """Return the envelope and its size; None unless the blob begins with a well-formed one.

    The first `ENVELOPE_BYTES_MAX` bytes are enough, and the payload is not copied. KZG proofs are
    no part of ``blob``.
    """
    if not blob.startswith(MARKER):
        return None
    data, attributes = blob[:ENVELOPE_BYTES_MAX], dict[str, str]()
    try:
        flags, delay_ms = _FIXED.unpack_from(data, len(MARKER))
        job_id, at = _read_text(data, len(MARKER) + _FIXED.size, 1)
        count, at = data[at], at + 1
        if delay_ms > DELAY_MS_MAX or count > ATTRIBUTES_MAX:
            return None
        for _ in range(count):
            name, at = _read_text(data, at, 1)
            if name in attributes or not _is_name(name):
                return None
            attributes[name], at = _read_text(data, at, 2)
    except struct.error, IndexError, ValueError:
        return None
    # Other flags are ignored, so that a later release can define them.
    retry, pack = bool(flags & _RETRY), bool(flags & PACK_FLAG)
    key, deleted = take_key(attributes)
    envelope = MessageEnvelope(
        attributes, job_id or None, delay_ms, retry, pack=pack, key=key, deleted=deleted
    )
    if not (retry and _GROUPS in attributes):
        return envelope, at
    listed = attributes.pop(_GROUPS).split(",")
    named = replace(
        envelope,
        groups=tuple(x for x in listed if not x.startswith((_CLUSTER, _ORIGINAL, _LETTER))),
        cluster=_values(listed, _CLUSTER),
        originals=_values(listed, _ORIGINAL),
        letters=_values(listed, _LETTER),
    )
    return named, at


def _values(listed: list[str], prefix: str) -> tuple[str, ...]:
    return tuple(each.removeprefix(prefix) for each in listed if each.startswith(prefix))


def _is_name(name: object) -> bool:
    return isinstance(name, str) and _NAME.fullmatch(name) is not None


def _read_text(data: bytes, at: int, length_bytes: int) -> tuple[str, int]:
    start = at + length_bytes
    end = start + int.from_bytes(data[at:start])
    if end > len(data) or b"\0" in data[start:end]:
        raise ValueError("the text is cut, or has a zero byte")
    return data[start:end].decode(), end


def _text_bytes(text: object, where: str) -> bytes:
    if not isinstance(text, str):
        what = f"expected str, not {type(text).__name__}"
        raise BusArgumentError(what, where=where, hint="convert it with str()")
    try:
        data = text.encode()
    except UnicodeEncodeError as error:
        raise BusArgumentError("the text has a lone surrogate", where=where) from error
    if b"\0" in data:  # an environment variable cannot hold one, nor can PostgreSQL's text
        raise BusArgumentError("the text has a zero character", where=where)
    return data


_EMPTY: Final = MessageEnvelope()
