"""`TopicMessage`: what a subscriber gives to the application."""

from __future__ import annotations

from collections.abc import Awaitable, Generator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Self

from luxrelay.bus import MsgHeader
from luxrelay.bus._envelope import unwrap
from luxrelay.bus._model.history import cursor_of
from luxrelay.bus._model.record import Record, records_of
from luxrelay.bus._pack import layout, unpack
from luxrelay.client._core.activity import LOG
from luxrelay.client._core.proof_file import ProofParts
from luxrelay.client._core.unnamed_topic import UnnamedTopic
from luxrelay.errors import ClientArgumentError


class _Signed:
    """What `TopicMessage.proof` needs. These are no fields, so `dataclasses.asdict` omits them."""

    __slots__ = ("_bound_network", "_envelope", "_pack")


@lru_cache(maxsize=1024)
def _warn_of_pack(topic: str) -> None:
    # Once, and no error: any writer of the topic could stop its readers with one.
    LOG.warning("a pack of records in %s is read as one payload: use message.records", topic)


@dataclass(frozen=True, slots=True)
class TopicMessage(_Signed):
    """A message with its payload; its signature and commitment have been verified."""

    payload: bytes
    """Reading that of a pack logs a warning: use `records`."""
    header: MsgHeader
    """The header: ``seq``, ``timestamp``, ``sender_address``, and the lane as ``namespace_id``."""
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
    """Whether it is a pack of `records`."""

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> bytes:
            """Return the payload of a pack, whose slot is empty so that reading it comes here."""
            if name != "payload":
                return object.__getattribute__(self, name)
            _warn_of_pack(self.topic)
            return self._pack

    @classmethod
    def _of(
        cls,
        blob: bytes,
        header: MsgHeader,
        topic: str,
        bound_network: str,
        *,
        late: bool = False,
        attempt: int = 1,
    ) -> Self:
        """Return the message of a verified blob without KZG proofs."""
        found, payload = unwrap(blob)
        if found is None:
            made = cls(payload, header, late, attempt, topic=topic)
        else:
            values = payload, header, late, attempt
            packed = found.pack and layout(payload) is not None
            made = cls(
                *values, topic=topic, attributes=found.attributes, id=found.id, packed=packed
            )
            if packed:
                object.__setattr__(made, "_pack", payload)
                object.__delattr__(made, "payload")
            object.__setattr__(made, "_envelope", blob[: len(blob) - len(payload)])
        if bound_network:
            object.__setattr__(made, "_bound_network", bound_network)
        return made

    @property
    def text(self) -> str:
        """The payload decoded as UTF-8, with invalid bytes replaced."""
        return self.payload.decode(errors="replace")

    @property
    def records(self) -> list[Record]:
        """The records of a pack, in their order; any other message has one."""
        if not self.packed or (rows := unpack(self._content)) is None:
            return [Record(self.payload, self.attributes, 0)]
        return records_of(rows)

    @property
    def _content(self) -> bytes:
        """The payload, without the warning."""
        return getattr(self, "_pack", b"") or self.payload

    @property
    def sender(self) -> str:
        """The address of the sender's key, 40 hex digits."""
        return self.header.sender_address.hex()

    @property
    def cursor(self) -> str:
        """Its place in the topic's history: the ``before`` of a page of older messages."""
        return cursor_of(self.header)

    def proof(self) -> bytes:
        """Return a file for ``luxrelay verify``: the signed message, with payload and topic.

        Raises:
            ProofError: this is a copy that lacks some of what was signed.
        """
        network, envelope = getattr(self, "_bound_network", ""), getattr(self, "_envelope", b"")
        topic = "" if isinstance(self.topic, UnnamedTopic) else self.topic
        return ProofParts(self.header, topic, network, envelope).file(self._content)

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
    """It refers to its subscriber; a copy in another process is a plain message."""

    __slots__ = ("__weakref__",)

    def __reduce__(self) -> tuple[Any, ...]:
        values = self._content, self.header, self.late, self.attempt
        return TopicMessage, values, [*values, self.topic, self.attributes, self.id, self.packed]


class _Done:
    """What a job's calls return.

    Users of other libraries await these calls. An error for that would skip the rest of a handler
    whose job is already acknowledged.
    """

    def __await__(self) -> Generator[Any, None, None]:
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
