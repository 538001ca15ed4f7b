"""Requests and answers of a gateway, as values.

The layouts as bytes are those of docs/reference/http.md, big-endian.

Source: LP-6411 §4; decisions P22, P23, J6.
"""

import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import (
    Code,
    MsgHeader,
    NamespaceId,
    check_sidecar,
    verify_headers,
)
from luxrelay.bus import constants as c
from luxrelay.bus.answers import Gap, SeqRange
from luxrelay.bus.crypto.kzg_blob import unverifiable
from luxrelay.bus.header import check_wire_blob
from luxrelay.bus.model.events import Missed, Notice, Withheld
from luxrelay.bus.model.groups import Blocked
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.errors import (
    ClientArgumentError,
    ClientRemoteError,
    HeaderError,
    KzgUnavailableError,
    ProofError,
)

_ITEM: Final = struct.Struct(">20sHI")
_RECORD: Final = struct.Struct(">B20sQQHI")
_HELD: Final = 1
_LATE: Final = 2
_REGRESSED: Final = 4
_COMPLETES: Final = 8
_SIDECAR_HELD: Final = 16
_CONTESTED: Final = 32
_EXCERPT: Final = 64
_WITH_SIDECAR: Final = 1 << 31


def checked_payload(payload: bytes, size_max: int = c.MAX_BLOB_BYTES) -> bytes:
    """Return a payload; raise `ClientArgumentError` if it does not fit into one message."""
    if len(payload) > size_max:
        raise ClientArgumentError(
            f"a payload of {len(payload):,} bytes exceeds the limit of {size_max:,}",
            hint="a channel carries more, in segments: see the package luxrelay.channel",
        )
    return payload


@dataclass(frozen=True, slots=True, kw_only=True)
class Outgoing:
    """A signed message to publish."""

    header: bytes
    """LP-6411 header with its signature."""
    blob: bytes = b""
    """The payload that the header commits to."""
    parent: bytes = b""
    """The namespace that the header's lane belongs to, 20 bytes; empty if it is not a lane."""
    sidecar: bytes = b""
    """The TFHE sidecar that the header refers to; empty when it refers to none."""

    def __post_init__(self) -> None:
        """Refuse what no relay can take."""
        kzg = len(self.header) > 1 and self.header[c.OFFSET_FLAGS] & c.FLAG_KZG_COMMITMENT
        checked_payload(self.blob, c.MAX_WIRE_BLOB_BYTES if kzg else c.MAX_BLOB_BYTES)
        for name, value, most in (
            ("header", self.header, c.MAX_HEADER_BYTES),
            ("sidecar", self.sidecar, c.MAX_BLOB_BYTES),
        ):
            if len(value) > most:
                raise ClientArgumentError(
                    f"a {name} of {len(value):,} bytes exceeds the limit of {most:,}",
                    where=f"Outgoing.{name}",
                )
        if len(self.parent) not in (0, c.NAMESPACE_BYTES):
            raise ClientArgumentError(
                "a parent id must be empty or have 20 bytes", where="Outgoing.parent"
            )

    def encode(self) -> bytes:
        """Return the message as encoded in a publish request."""
        return b"".join(self._parts())

    @property
    def _size_bytes(self) -> int:
        tail = 4 + len(self.sidecar) if self.sidecar else 0
        return _ITEM.size + len(self.header) + len(self.blob) + tail

    def _parts(self) -> tuple[bytes, ...]:
        parent = self.parent or bytes(c.NAMESPACE_BYTES)
        follows = _WITH_SIDECAR if self.sidecar else 0
        head = _ITEM.pack(parent, len(self.header), len(self.blob) | follows)
        tail = len(self.sidecar).to_bytes(4, "big") + self.sidecar if follows else b""
        return head, self.header, self.blob, tail


@dataclass(frozen=True, slots=True, kw_only=True)
class CountedQuota:
    """The usage that a relay has recorded for a prepaid quota."""

    account: bytes
    """The quota's hash, 32 bytes."""
    charged: bool
    """Whether the relay has charged anything to it; otherwise all numbers are 0."""
    messages_limit: int
    """Messages that it covers."""
    bytes_limit: int
    """Blob bytes that it covers."""
    messages_used: int
    """Messages charged at this relay."""
    bytes_used: int
    """Blob bytes charged at this relay."""
    expires_ms: int
    """When it expires, Unix milliseconds."""

    @classmethod
    def of(cls, value: Mapping[str, Any]) -> CountedQuota:
        """Parse a JSON object; a malformed one raises the built-in error that it causes."""
        return cls(
            account=from_hex(value["account"]),
            charged=value["charged"] is True,
            messages_limit=int(value["messagesLimit"]),
            bytes_limit=int(value["bytesLimit"]),
            messages_used=int(value["messagesUsed"]),
            bytes_used=int(value["bytesUsed"]),
            expires_ms=int(value["expiresMs"]),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Message:
    """A message stored on a relay."""

    header: MsgHeader
    """The header, exactly as the sender signed it."""
    blob: bytes | None
    """The payload and any KZG proofs; None if the relay has only the header, or if verifying the
    proofs needs ``luxrelay[kzg]``."""
    parent: NamespaceId
    """The namespace that the header's is a lane of, or the header's own."""
    received_at: int
    """When the relay received it, Unix milliseconds."""
    expires_at: int
    """When it expires on the relay, Unix milliseconds."""
    late: bool = False
    """It is out of order: it fills a reported gap, or is another candidate for its slot."""
    regressed: bool = False
    """Its timestamp is before its predecessor's (LP-6411 §2.3).

    Relays refuse such a message when it is live, and flag it when it comes from history.
    """
    completes: bool = False
    """It was delivered before without its blob or sidecar, which has now arrived."""
    sidecar_held: bool = False
    """The relay has its TFHE sidecar; fetch it with ``blob`` and the sidecar's commitment."""
    contested: bool = False
    """Its sender signed the sequence twice. It is late, and moves no position."""
    excerpt: bytes = b""
    """Stands in for the blob, and has the remaining records of a pack of which some were erased.
    The sender has signed them; that the others were erased is the relay's word."""

    @property
    def payload(self) -> bytes | None:
        """The blob without its KZG proofs."""
        return self.blob and self.blob[: self.header.blob_len]


@dataclass(frozen=True, slots=True)
class Reconnected:
    """The connection was lost, and the subscription has resumed at its position."""

    attempts: int
    """Connections tried."""


Event = Message | Notice | Reconnected | Blocked | Missed | Withheld


@dataclass(frozen=True, slots=True, kw_only=True)
class FollowedNamespace:
    """A namespace that a relay follows."""

    namespace_id: NamespaceId
    content_topic: str
    """The topic from which the id is derived; empty if the relay knows only the id."""
    origin: str
    """Who added it: ``file``, ``cluster``, ``call`` (operator) or ``demand`` (application)."""
    documents: int
    """Signed policies that came with it."""

    @classmethod
    def of(cls, value: Mapping[str, Any]) -> FollowedNamespace:
        """Parse a JSON object; a malformed one raises the built-in error that it causes."""
        return cls(
            namespace_id=NamespaceId(from_hex(value["namespaceId"])),
            content_topic=str(value["contentTopic"]),
            origin=str(value["origin"]),
            documents=int(value["documents"]),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """One page of messages, and what is known of the rest."""

    messages: Sequence[Message]
    """The messages in the requested order; candidates for one slot are adjacent."""
    complete: bool
    """No message of the requested range is missing from this page."""
    has_more: bool
    """More results follow; continue with ``next_cursor``."""
    next_cursor: str
    """Opaque; empty at the end."""
    earliest_seq: int = 0
    """Lowest sequence that the relay serves."""
    gaps: Sequence[SeqRange] = ()
    """First and last sequence of each gap in the covered range."""
    unanswered: bool = False
    """An archive may have more of the range, but did not answer."""
    impaired: str = ""
    """Says why the relay may lack messages of a page of history that its peers have."""
    contested: bool = False
    """Whether a sequence in the range of a page of history was signed twice."""
    dropped: Sequence[Gap] = ()
    """The ranges of a page of history in which the relay has not kept all messages of such
    sequences."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Checks:
    """What a client verifies in each message, since a relay need not be trusted."""

    signatures: bool = True
    """Whether to verify the header's signature."""
    bound_network: str = ""
    """Name of the network if it uses bound signatures; empty for those of LP-6411."""

    def check(self, header: MsgHeader, blob: bytes | None) -> None:
        """Verify that the message is what its sender signed.

        Raises:
            ClientRemoteError: it is not.
        """
        if self.signatures:
            (signed,) = verify_headers([header], self.bound_network)
            _require_intact(header, blob, signed=signed)

    def _cannot_verify(self, header: MsgHeader) -> bool:
        return self.signatures and unverifiable(header)

    def _check_all(self, messages: Sequence[Message]) -> None:
        """Verify messages as `check` does, their signatures in one batch."""
        if type(self).check is not Checks.check:  # an application's subclass checks more
            for each in messages:
                self.check(each.header, each.blob)
        elif self.signatures:
            verdicts = verify_headers([each.header for each in messages], self.bound_network)
            for each, signed in zip(messages, verdicts, strict=True):
                _require_intact(each.header, each.blob, signed=signed)


def _require_intact(header: MsgHeader, blob: bytes | None, *, signed: bool) -> None:
    if not signed:
        raise ClientRemoteError(
            "a signature is invalid",
            where=f"sequence {header.seq}",
            hint=(
                "The network may use bound signatures (`signing` of /v1/limits): if so, give "
                "its name (--bound for a command); otherwise try another relay"
            ),
        )
    if blob is not None and not (verdict := check_wire_blob(header, blob)).accepted:
        if verdict.code is Code.UNSUPPORTED_COMMITMENT:  # not the relay's fault
            raise KzgUnavailableError(verdict.reason, where=f"sequence {header.seq}")
        raise ClientRemoteError(
            "a blob does not match its header's commitment", where=f"sequence {header.seq}"
        )


def _require_signed(header: MsgHeader, excerpt: bytes) -> None:
    try:
        Excerpt.decode(header, excerpt)
    except ProofError as error:
        what = f"an excerpt does not match its header: {error.what}"
        raise ClientRemoteError(what, where=f"sequence {header.seq}") from error


def sidecar_commitment(header: MsgHeader) -> bytes:
    """Return what a relay gives the sidecar of a header by.

    Raises:
        ClientArgumentError: the header refers to none.
    """
    if header.tfhe_sidecar is None:
        raise ClientArgumentError("the header refers to no sidecar", where="sidecar")
    return header.tfhe_sidecar.commitment


def checked_sidecar(header: MsgHeader, data: bytes) -> bytes:
    """Return a sidecar that a relay sent.

    Raises:
        ClientRemoteError: it is not the one that the header refers to.
    """
    verdict = check_sidecar(header, data)
    if not verdict.accepted:
        raise ClientRemoteError(verdict.reason, where=f"sequence {header.seq}")
    return data


def decode_records(data: bytes, checks: Checks) -> Iterator[Message]:
    """Yield the messages of an answer in bytes.

    Raises:
        ClientRemoteError: the bytes are cut off, no header, or not what the sender signed.

    """
    messages = list(_unchecked_records(data, checks))
    checks._check_all(messages)  # noqa: SLF001
    yield from messages


def encoded_header(data: bytes) -> bytes:
    """Return the header of the first message of an answer in bytes; nothing is checked."""
    size = _RECORD.unpack(data[: _RECORD.size].ljust(_RECORD.size))[4]
    return data[_RECORD.size : _RECORD.size + size]


def _unchecked_records(data: bytes, checks: Checks) -> Iterator[Message]:
    position = 0
    while position < len(data):
        if len(data) - position < _RECORD.size:
            raise ClientRemoteError("a response ends inside a message", where=f"byte {position}")
        flags, parent, received, expires, header_len, blob_len = _RECORD.unpack_from(data, position)
        begin = position + _RECORD.size
        middle = begin + header_len
        position = middle + blob_len
        if position > len(data):
            raise ClientRemoteError("a response ends inside a message", where=f"byte {begin}")
        try:
            header = MsgHeader.decode(data[begin:middle])
        except HeaderError as error:
            raise ClientRemoteError(
                f"a malformed header: {error.what}", where=error.where
            ) from error
        blob = data[middle:position] if flags & _HELD else None
        if header.flags and checks._cannot_verify(header):  # noqa: SLF001
            blob = None  # an error would let one message stop every reader of its topic
        excerpt = data[middle:position] if flags & (_EXCERPT | _HELD) == _EXCERPT else b""
        if excerpt and checks.signatures:
            _require_signed(header, excerpt)
        yield Message(
            header=header,
            blob=blob,
            excerpt=excerpt,
            parent=NamespaceId(parent),
            received_at=received,
            expires_at=expires,
            late=bool(flags & _LATE),
            regressed=bool(flags & _REGRESSED),
            completes=bool(flags & _COMPLETES),
            sidecar_held=bool(flags & _SIDECAR_HELD),
            contested=bool(flags & _CONTESTED),
        )
