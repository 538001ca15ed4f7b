"""New envelopes for messages that came in a batch, signed when a peer needs them.

A batch's signature covers all of its entries and nothing less. A relay that sends a part of one, or
sends to a peer that takes no batches, is therefore the source of what it sends. Only accepted
messages are sent, and a message's single envelope is signed once, however often it is requested.

Source: LP-6420 §3.1; decisions G8, G34, G43.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from luxrelay.bus import NamespaceId, SigningKey
from luxrelay.gossip.announcements import HeaderAnnouncement, for_headers_global, header_envelope
from luxrelay.gossip.batch import Entry, sign_batch, split
from luxrelay.gossip.envelope import header_message_id
from luxrelay.gossip.message_keys import EnvelopeDigest
from luxrelay.gossip.peers import PeerState
from luxrelay.gossip.rpc import encode_message
from luxrelay.gossip.seen import CachedMessage
from luxrelay.gossip.topics import TopicKind, parse_topic, topic_for_namespace

_ENVELOPE_BYTES: Final = 140
"""The approximate bytes that a single envelope and its frame add to a header, a blob and twice the
topic."""


class EnvelopeSigner:
    """Makes a router the source of envelopes.

    Args:
        key: The relay's identity.
        clock_ms: The wall clock, Unix milliseconds; peers compare theirs with what a source stamps.

    """

    def __init__(self, key: SigningKey, clock_ms: Callable[[], int]) -> None:
        self._key = key
        self._clock_ms = clock_ms
        self.signatures = 0
        """How many it has made."""

    def announcement(self, header: bytes) -> HeaderAnnouncement:
        """Return our signed announcement of one header."""
        self.signatures += 1
        return HeaderAnnouncement.signed(header, self._key, self._clock_ms())

    def batch(self, topic: str, namespace_id: NamespaceId, entries: Sequence[Entry]) -> bytes:
        """Return our signed envelope of a batch."""
        self.signatures += 1
        return sign_batch(topic, namespace_id, entries, self._key, self._clock_ms())


def content_digest(topic: str, namespace_id: NamespaceId, entry: Entry) -> EnvelopeDigest:
    """Return what names a message on a topic, whichever relay signed for it and in which form."""
    header, blob = entry
    parts = (topic.encode(), namespace_id, len(header).to_bytes(2), header, blob)
    return EnvelopeDigest(hashlib.sha256(b"".join(parts)).digest())


class BatchedMessage(CachedMessage):
    """A message of a batch; it has no envelope of its own until `wire` is called."""

    __slots__ = ("_announcement", "digest", "entry", "namespace_id", "signer", "twin")

    def __init__(
        self,
        topic: str,
        namespace_id: NamespaceId,
        entry: Entry,
        signer: EnvelopeSigner,
        digest: EnvelopeDigest | None = None,
    ) -> None:
        super().__init__(topic, header_message_id(entry[0]), b"")
        self.size = len(entry[0]) + len(entry[1]) + 2 * len(topic) + _ENVELOPE_BYTES
        self.namespace_id = namespace_id
        self.entry = entry
        self.digest = digest or content_digest(topic, namespace_id, entry)
        """Its `content_digest`, which the caller may have computed."""
        self.signer = signer
        self.twin: BatchedMessage | None = None
        """The same header on its namespace's topic: one signature serves both envelopes."""
        self._announcement: HeaderAnnouncement | None = None

    def wire(self, spelled: str) -> bytes:
        """Return it as LP-6420's single envelope, under a spelling of its topic."""
        if not self._fragment:
            topic = parse_topic(self.topic)
            own = topic_for_namespace(topic.network, self.namespace_id)
            envelope = header_envelope(own, (self.twin or self).announcement(), self.entry[1])
            if topic.kind is TopicKind.HEADERS_GLOBAL:
                envelope = for_headers_global(envelope, parse_topic(own))
            self._fragment = encode_message(self.topic, envelope.encode())
        return super().wire(spelled)

    def announcement(self) -> HeaderAnnouncement:
        """Return our announcement of its header, which the first call signs."""
        if self._announcement is None:
            self._announcement = self.signer.announcement(self.entry[0])
        return self._announcement


class OutgoingBatch:
    """Accepted messages of one topic and namespace that fit one batch, on their way to peers.

    Args:
        messages: At least one.
        data: The envelope that holds exactly these; without it one is signed when it is needed.

    """

    __slots__ = ("_data", "_frames", "messages")

    def __init__(self, messages: Sequence[BatchedMessage], data: bytes = b"") -> None:
        self.messages = messages
        self._data = data
        self._frames: dict[str, bytes] = {}

    def send(self, state: PeerState, wanted: Sequence[BatchedMessage]) -> int:
        """Queue the ``wanted`` ones for a peer; return how many of them fitted.

        A peer that takes batches gets all: duplicates cost it less than a signature for each peer
        would cost us.
        """
        spelled = state.spell(self.messages[0].topic)
        if state.takes_batches and wanted and (self._data or len(wanted) > 1):
            return len(wanted) if state.outbox.message(self._frame(spelled)) else 0
        return sum(state.outbox.message(message.wire(spelled)) for message in wanted)

    def _frame(self, spelled: str) -> bytes:
        if not self._data:
            first, entries = self.messages[0], [message.entry for message in self.messages]
            self._data = first.signer.batch(first.topic, first.namespace_id, entries)
        if spelled not in self._frames:
            self._frames[spelled] = encode_message(spelled, self._data)
        return self._frames[spelled]


def regroup(messages: Iterable[BatchedMessage]) -> Iterator[OutgoingBatch]:
    """Yield messages of any topics in as few new batches as hold them."""
    groups: dict[tuple[str, NamespaceId], list[BatchedMessage]] = {}
    for message in messages:
        groups.setdefault((message.topic, message.namespace_id), []).append(message)
    for group in groups.values():
        for run in split(group, lambda message: message.entry):
            yield OutgoingBatch(run)
