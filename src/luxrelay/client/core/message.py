"""`TopicMessage`, which the application gets, and `MessageSource`, which makes it.

A signed message gives one `TopicMessage`, or as a pack one for each record. A loop over records
must cost about a microsecond for each, so a record's header is made when it is first read, and the
cells of a pack are parsed together once a few of its records have been taken.
"""

from collections.abc import Awaitable, Generator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, fields
from functools import cache
from typing import TYPE_CHECKING, Any, Final, overload

from luxrelay.bus import ContentId, MsgHeader
from luxrelay.bus.encryption.error_text import encrypt_error
from luxrelay.bus.encryption.keys import public_key_of
from luxrelay.bus.encryption.records import (
    ENCRYPTED_MARKER,
    RecordDecryptor,
    is_encrypted,
    named_key,
    row_of,
)
from luxrelay.bus.header import header_with_id
from luxrelay.bus.model.history import cursor_of
from luxrelay.bus.records.body import Columns, columns_of
from luxrelay.bus.records.envelope import MessageEnvelope, unwrap
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.field_columns import FieldColumns, decode_columns
from luxrelay.bus.records.fields import RECORD_KIND, Fields, decode_fields, id_and_key
from luxrelay.bus.records.pack import pack_head, record_id
from luxrelay.client.core.proof_file import ProofParts
from luxrelay.client.core.unnamed_topic import UnnamedTopic
from luxrelay.client.values import Message
from luxrelay.errors import ClientArgumentError, DecryptionError, ProofError

_NO_ENVELOPE: Final = MessageEnvelope()
_fill: Final = object.__setattr__
_MARKER_END_MAX: Final = 64
"""The first line of a request may precede the marker of an encrypted payload."""
_SINGLE_CELLS_MAX: Final = 8
"""A table or a worker may need only a few records of a pack, and parses those one by one."""


class _Sourced:
    """The source is no field, so that no copy of a record contains the rest of its pack."""

    __slots__ = ("_cell", "_source")
    _source: MessageSource
    _cell: bytes


@dataclass(frozen=True, slots=True)
class TopicMessage(_Sourced):
    """What one call of ``send`` or ``publish`` has sent; its signature has been verified."""

    payload: bytes
    """The bytes that were sent."""
    header: MsgHeader
    """The header: ``seq``, ``timestamp``, ``sender_address``, and the lane as ``namespace_id``.
    The messages of a pack share all of it but ``content_id``, which names each one."""
    late: bool = False
    """Whether it arrived after later messages of its lane, or after another with its sequence."""
    attempt: int = 1
    """In a group, which delivery this is; above 1 a member may have handled it already."""
    topic: str = field(default="", kw_only=True)
    """The content topic, for which the sender has signed it; its id in hex if that was given."""
    attributes: Mapping[str, str] = field(default_factory=dict, kw_only=True, hash=False)
    """What the sender has signed with the payload."""
    id: str | None = field(default=None, kw_only=True)
    """The id that the sender gave it. Outside a group, messages with a repeated id come too."""
    packed: bool = field(default=False, kw_only=True)
    """Whether it travelled in a pack, under one signature with others."""
    index: int = field(default=0, kw_only=True)
    """Its place in the pack, from 0."""
    key: str | None = field(default=None, kw_only=True)
    """The key that the sender gave it, and has signed."""
    deleted: bool = field(default=False, kw_only=True)
    """Whether it says that its key has no value any more."""

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> object:
            """Fill a slot that `MessageSource.message` has left empty."""
            if name == "header":
                source = self._source
                value = header_with_id(source.header, source.id_of(self.index))
                _fill(self, name, value)
            elif name in Fields._fields:
                attributes, job_id, key, deleted = decode_fields(self._cell)
                _fill(self, "attributes", attributes)
                _fill(self, "id", job_id)
                _fill(self, "key", key)
                _fill(self, "deleted", deleted)
            return object.__getattribute__(self, name)

    @property
    def text(self) -> str:
        """The payload decoded as UTF-8, with invalid bytes replaced."""
        return self.payload.decode(errors="replace")

    @property
    def records(self) -> list[TopicMessage]:
        """A list of this message alone."""
        return [self]

    @property
    def sender(self) -> str:
        """The address of the sender's key, 40 hex digits."""
        return self.header.sender_address.hex()

    @property
    def cursor(self) -> str:
        """Its place in the topic's history: the ``before`` of a page of older messages."""
        if not self.packed:
            return cursor_of(self.header)
        pack_id = record_id(self.header.content_id, self.index)  # the XOR undoes itself
        return cursor_of(header_with_id(self.header, pack_id), self.index)

    @property
    def encrypted(self) -> bool:
        """Whether it travelled encrypted, so that no relay could read it; False in a copy."""
        source: MessageSource | None = getattr(self, "_source", None)
        return source is not None and source.decryptor is not None

    def proof(self, *, whole_pack: bool = False, disclose: bool = False) -> bytes:
        """Return a file for ``luxrelay verify``: the signed message, with payload and topic.

        That of a message in a pack discloses no other.

        Args:
            whole_pack: Prove all of its pack instead, unless some of that was erased.
            disclose: At an encrypted topic, add the key that opens this record and no other.
                Without it, the proof has only the ciphertext.

        Raises:
            ProofError: this is a copy that lacks some of what was signed, or its sender has signed
                its pack only as a whole.
        """
        source: MessageSource | None = getattr(self, "_source", None)
        topic = "" if isinstance(self.topic, UnnamedTopic) else self.topic
        if source is None:
            try:  # a plain message without an envelope may have all that was signed
                return ProofParts(self.header, topic, "", b"").file(self.payload)
            except ProofError:
                raise ProofError(
                    "this is a copy of a message, and lacks some of what was signed",
                    where="proof",
                    hint="call proof() of the received message, before it is copied or pickled",
                ) from None
        data_key = source.data_key(self.index) if disclose else None
        parts = ProofParts(
            source.header, topic, source.bound_network, source.envelope, data_key=data_key
        )
        if source.pack is None:
            return parts.file(source.signed_records()[0][0])
        if whole_pack and isinstance(source.pack, bytes):
            return parts.file(source.pack)
        return parts.record_file(source.pack, self.index)

    def ack(self, *, wait: bool = False) -> Awaitable[None]:
        """Finish a job of a group, or this one message of a subscriber with ``ack="explicit"``.

        Any thread or task may call this, `nak`, `in_progress` and `reject`, and none of them waits.
        Only the first that settles a job counts. The result need not be awaited, but may be.

        Args:
            wait: Block the thread until it is saved. A task awaits the subscriber's ``flush()``
                instead. A position is saved only up to the first unacknowledged message.

        Raises:
            ClientArgumentError: it is not from a group of a `Client`, or of a subscriber with
                ``ack="explicit"``.
            ClientUnreachableError: with ``wait``, no relay has confirmed it for a minute.
        """
        del wait
        raise _no_job("ack")

    def nak(self, delay_s: float = 0.0, error: str = "") -> Awaitable[None]:
        """Have the job delivered again after ``delay_s`` seconds; it counts as a failed attempt.

        If it was the last attempt, its dead letter has the first 200 characters of ``error``.
        """
        del delay_s, error
        raise _no_job("nak")

    def in_progress(self) -> Awaitable[None]:
        """Start the job's ``ack_wait_s`` again."""
        raise _no_job("in_progress")

    def reject(self, error: str = "") -> Awaitable[None]:
        """Make the job a dead letter at once."""
        del error
        raise _no_job("reject")


class BoundMessage(TopicMessage):
    """A message that refers to its subscriber; a copy in another process is a plain message."""

    __slots__ = ("__weakref__",)

    def __reduce__(self) -> tuple[Any, ...]:
        state = [getattr(self, each.name) for each in fields(TopicMessage)]
        return TopicMessage, (self.payload, self.header), state


class _UnopenedMessage(TopicMessage):
    """A record that does not decrypt: reading its payload or attributes raises why not."""

    __slots__ = ()

    def __getattribute__(self, name: str) -> object:
        if name in {"payload", "attributes"}:
            where = f"{self.topic}, key {self.key!r:.100}"
            raise DecryptionError.of(self._source.failures[self.index].reason, where)
        return super().__getattribute__(name)

    def __repr__(self) -> str:
        return f"<TopicMessage key={self.key!r}: {self._source.failures[self.index].what}>"


class MessageSource:
    """A verified message as it travelled; any thread may make the application's messages of it.

    Args:
        header: As it was signed.
        content: The blob without KZG proofs, or an excerpt of the header's pack.
        topic: The content topic.
        bound_network: What the signature is bound to; empty for none.
    """

    __slots__ = (
        "_cells",
        "_columns",
        "_payloads",
        "_plain",
        "_signed",
        "_single_cells",
        "_without_rows",
        "bound_network",
        "decryptor",
        "envelope",
        "failures",
        "has_marker",
        "header",
        "indexes",
        "is_pack",
        "pack",
        "topic",
    )

    def __init__(
        self, header: MsgHeader, content: bytes | Excerpt, topic: str, bound_network: str
    ) -> None:
        self.header = header
        self.topic = topic
        self.bound_network = bound_network
        self.envelope = b""
        """The bytes of a plain blob before its payload."""
        self._plain: MessageEnvelope | None = None
        """The envelope of a message that is no pack."""
        self._columns: FieldColumns | None = None
        self._single_cells = 0
        self._payloads: Sequence[bytes]
        """The payloads by record index; an excerpt has empty ones for the records that it omits."""
        self._cells: Sequence[bytes] | None = None
        self.indexes: Sequence[int]
        """The record indexes of the messages, ascending; an excerpt lacks some."""
        if isinstance(content, Excerpt):
            self._payloads, self._cells = _excerpt_records(content)
            self.indexes = list(content.rows)
            self.is_pack = True
        else:
            head = pack_head(content)
            if (packed := head and head.columns(content)) is None:
                self._plain, payload = unwrap(content)
                self.envelope = content[: len(content) - len(payload)]
            self._payloads, self._cells = packed or ([payload], None)
            self.indexes = range(len(self._payloads))
            self.is_pack = packed is not None
        self.pack = content if self.is_pack else None
        """The whole blob of a pack, or its excerpt."""
        self._signed = None if self.is_pack else content
        self.decryptor: RecordDecryptor | None = None
        self.failures: dict[int, DecryptionError] = {}
        """By index, the records that do not decrypt."""
        first = self._payloads[self.indexes[0]] if self.indexes else b""
        self.has_marker = ENCRYPTED_MARKER in first[:_MARKER_END_MAX] and is_encrypted(first)
        """Whether its first record begins as an encrypted one does."""
        self._without_rows: MessageSource | None = None
        """What a record refers to; rows take several times the memory of their blob."""
        if self.is_pack:
            self._without_rows = copy(self)
            self._without_rows._payloads = self._without_rows._cells = ()  # noqa: SLF001

    def signed_records(self) -> Columns:
        """Return its records by index, as they were signed."""
        if isinstance(self._signed, bytes):
            (payload, cell), _ = row_of(self._signed)
            return [payload], [cell]
        assert self.pack is not None
        return _records_of(self.pack) or ((), None)

    def decrypt(self, decryptor: RecordDecryptor | None) -> None:
        """Replace its records by their clear text, or with None by what was signed."""
        if decryptor is self.decryptor or (self.decryptor and not self.failures):
            return
        is_as_signed = self.is_pack and self.decryptor is None
        payloads, cells = (self._payloads, self._cells) if is_as_signed else self.signed_records()
        failures: dict[int, DecryptionError] = {}
        if decryptor is not None:
            payloads, cells, failures = decryptor.decrypt(
                self.header.sender_address, (payloads, cells), self.indexes
            )
        # Each record now has a cell, so a plain message's envelope has nothing more to say.
        self._payloads, self._cells, self._plain, self._columns = payloads, cells, None, None
        self._single_cells = 0
        for each in (self, self._without_rows or self):
            each.decryptor, each.failures = decryptor, failures

    def data_key(self, index: int) -> bytes | None:
        """Return the key that opens one record; None unless it is encrypted."""
        if self.decryptor is None:
            return None
        return self.decryptor.data_key(self.header.sender_address, self.signed_records()[0][index])

    def reported_error(self, index: int, job_id: bytes, text: str) -> str:
        """Return a worker's error text for the relay; that of an encrypted job is encrypted too."""
        if self.decryptor is None or not text:
            return text
        secrets = self.decryptor.secrets
        secret = secrets.by_id[named_key(self.signed_records()[0][index]) or b""]
        return encrypt_error(public_key_of(secret), secrets.topic, job_id, text)

    def id_of(self, index: int) -> ContentId:
        """Return the ``header.content_id`` of a message."""
        whole = self.header.content_id
        return ContentId(record_id(whole, index)) if self.is_pack else whole

    @overload
    def message(self, index: int) -> TopicMessage: ...

    @overload
    def message[Kind: TopicMessage](
        self, index: int, kind: type[Kind], late: bool = False, attempt: int = 1
    ) -> Kind: ...

    def message(
        self,
        index: int,
        kind: type[TopicMessage] = TopicMessage,
        late: bool = False,
        attempt: int = 1,
    ) -> TopicMessage:
        """Return the message with one of `indexes`."""
        made = _PlainDraft() if kind is TopicMessage else _draft_of(kind)()  # type: ignore[arg-type]
        made.payload = self._payloads[index]
        made.late = late
        made.attempt = attempt
        made.topic = self.topic
        made.packed = self.is_pack
        made.index = index
        made._source = self._without_rows or self  # noqa: SLF001
        if columns := self._columns or (self._cells and self._count_single_cell()):
            firsts, keys, attributes = columns
            made.attributes = own_attributes = {}
            for names, values in attributes:
                if name := names[index]:
                    own_attributes[name] = values[index]
            made.key = keys[index] or None
            if (first := firsts[index]) == RECORD_KIND:
                made.id = None
                made.deleted = False
            else:
                made.id = first[1:] or None
                made.deleted = first[0] != RECORD_KIND
        elif not (self._cells and (cell := self._cells[index])):
            own = self._plain or _NO_ENVELOPE
            made.attributes = own.attributes or {}
            made.id = own.id
            made.key = own.key
            made.deleted = own.deleted
        elif usual := id_and_key(cell):  # cheaper now than the way through `__getattr__`
            made.attributes = {}
            made.id = usual[0] or None
            made.key = usual[1] or None
            made.deleted = False
        else:
            made._cell = cell  # noqa: SLF001
        if not self.is_pack:
            made.header = self.header
        made.__class__ = _UnopenedMessage if index in self.failures else kind
        message: TopicMessage = made
        return message

    def _count_single_cell(self) -> FieldColumns | None:
        """Return the fields of all records, if it is time to parse them."""
        self._single_cells += 1
        if self._single_cells == _SINGLE_CELLS_MAX and self._cells:
            self._columns = decode_columns(self._cells)
        return self._columns

    def record_keys(self) -> Sequence[str | None]:
        """Return the record keys of a pack by index; a record without one has None or ""."""
        if not self._cells:
            return [None] * len(self._payloads)
        self._columns = self._columns or decode_columns(self._cells)
        return self._columns[1] if self._columns else [decode_fields(x).key for x in self._cells]

    def messages(self) -> list[TopicMessage]:
        """Return all its messages."""
        return [*map(self.message, self.indexes)]


def _excerpt_records(excerpt: Excerpt) -> Columns:
    return columns_of([excerpt.rows.get(index, (b"", b"")) for index in range(excerpt.count)])


def _records_of(pack: bytes | Excerpt) -> Columns | None:
    if isinstance(pack, Excerpt):
        return _excerpt_records(pack)
    head = pack_head(pack)
    return None if head is None else head.columns(pack)


def content_of(message: Message) -> bytes | Excerpt:
    """Return what `MessageSource` takes of a message that has its payload or an excerpt."""
    if message.excerpt:
        return Excerpt.decode(message.header, message.excerpt)
    payload = message.payload
    assert payload is not None
    return payload


@cache
def _draft_of(kind: type) -> Any:
    """Return a class with the same slots that is not frozen, and so is quick to fill."""
    writable = {name: getattr(object, name) for name in ("__init__", "__setattr__", "__delattr__")}
    return type("Draft", (kind,), {"__slots__": (), **writable})


_PlainDraft: Final = _draft_of(TopicMessage)


class _Done:
    """What a job's calls return.

    Users of other libraries await these calls. An error for that would skip the rest of a handler
    whose job is already acknowledged.
    """

    def __await__(self) -> Generator[Any]:
        yield from ()

    def __bool__(self) -> bool:
        return False  # it stands in for None


DONE: Final = _Done()


def _no_job(where: str) -> ClientArgumentError:
    return ClientArgumentError(
        "this message is not acknowledged by itself",
        where=where,
        hint='subscribe with ack="explicit", or call the subscriber\'s ack(); '
        "only a group has nak, in_progress and reject",
    )
