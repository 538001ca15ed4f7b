"""Turns the envelopes that gossip delivers into a batch, and its verdicts into the router's.

A peer's rate limit is applied before anything is parsed. Decoding looks only at bytes and topics:
signatures and clocks are the validator's. The exception is an envelope that holds many messages:
its one signature and its time are checked here, and its rows have no announcement of their own.

Source: LP-6420 §3.1, §4.2, §7.1; G6, G8, G20, G31, G43, J6, J7; docs/reference/verdicts.md.
"""

from collections.abc import Callable, Sequence
from typing import Final

from luxrelay.base.observers import Observers
from luxrelay.bus import Code, MsgHeader, NamespaceId, SigningKey, Verdict, VerdictKind
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.verdict import ignore, reject
from luxrelay.errors import EnvelopeError, HeaderError, TopicError
from luxrelay.gossip import HeaderAnnouncement, MessageType, PeerId, Validate
from luxrelay.gossip.announcements import decode_header_with_blob, parent_named
from luxrelay.gossip.batch import HeaderBatch
from luxrelay.gossip.topics import parse_topic
from luxrelay.node.core.commit.batch import Batch, Commit, Origin
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.commit.verdict_counts import PeerVerdicts
from luxrelay.node.core.latency import LatencyHistogram
from luxrelay.node.core.provider.checks import AwaitingProvider
from luxrelay.node.mesh.gossip.copies import SecondCopies
from luxrelay.node.mesh.gossip.global_topics import CLAIMS, OTHER_TOPIC, GlobalTopics, keys_of
from luxrelay.node.mesh.gossip.held import HeldGossip

_HEADER_TYPES: Final = frozenset({MessageType.HEADER, MessageType.HEADER_WITH_BLOB})
_FORGED_BATCH: Final = reject(Code.SOURCE_SIGNATURE, "the signature of the batch does not verify")
_BLOB_TOO_LONG: Final = reject(Code.MALFORMED_PAYLOAD, "a blob in a batch is above inline_blob_max")
_TAKEN_AS_HISTORY: Final = frozenset({Code.RATE_LIMITED, Code.SEQUENCE_GAP, Code.TIMESTAMP_INVALID})
"""Refusals by the rules that only live messages have."""


class GossipIngest:
    """Gossip's way into `Ingest`; any thread may call it.

    Args:
        ingest: Validates and stores.
        globals_: Judges hints and block announcements, and names the parents of global headers.
        identity: Signs the accepted part of a batch that has waited for the provider.
        inline_blob_max: Largest blob that travels inside an announcement, bytes.
        peers_max: Peers for which refusals are counted.
        clock_ms: The wall clock, Unix milliseconds.

    """

    def __init__(
        self,
        ingest: Ingest,
        globals_: GlobalTopics,
        identity: SigningKey,
        *,
        inline_blob_max: int,
        peers_max: int,
        clock_ms: Callable[[], int],
    ) -> None:
        self._validator, self._counts = ingest.validator, ingest.counts
        self._wanted = ingest.wanted
        self._copies = SecondCopies(
            lambda batch: ingest.ingest(batch, Origin.GOSSIP).verdicts,
            self._validator.check_envelope,
        )
        self.held = HeldGossip(identity, clock_ms)
        self._inline_blob_max = inline_blob_max
        self._clock_ms = clock_ms
        self._globals = globals_
        self.refused = PeerVerdicts(peers_max)
        """Refused envelopes by peer and code."""
        self.latency = LatencyHistogram()
        """Milliseconds from a header's timestamp to its commit here."""
        self.dropped: Observers[PeerId, NamespaceId | None] = Observers()
        """Notified of a peer whose messages came too fast or too late, and of their topic."""

    def committed(self, commit: Commit) -> None:
        """Let gossip still forward the live messages that a repair has brought before it."""
        if commit.batch.unlisted:
            self._copies.expect(commit.stored, commit.at_ms - LIVE_TOLERANCE_MS)

    def read(self, items: Sequence[Validate]) -> list[VerdictKind]:
        """Return the kind of verdict on each message, in order; accepted ones are durable."""
        return [verdict.kind for verdict in self._read(items, again=False)]

    def release_held(self) -> list[tuple[str, bytes]]:
        """Ingest the envelopes for which the provider has answered; return those to forward."""
        return self.held.release(lambda items: self._read(items, again=True))

    def _read(self, items: Sequence[Validate], *, again: bool) -> list[Verdict]:
        admitted = {item.peer for item in items} if again else self._admitted(items)
        batch, topics = Batch(proofs_checked=again), list[str]()
        signers: list[tuple[range, bytes]] = []
        for item in items:
            if item.batch is None:
                self._read_single(item, batch, charged=item.peer in admitted)
            else:
                self._read_batch(item, item.batch, batch, charged=item.peer in admitted)
                if item.batch.source != item.peer:
                    signers.append((range(len(topics), len(batch)), item.batch.source))
            topics += [item.topic] * (len(batch) - len(topics))
        by_row = self._copies.ingest(batch, topics)
        self._note_holders(batch, by_row, signers)
        if not again:  # the wait for the provider is no latency of the network
            self._observe(batch, by_row)
        verdicts = batch.in_input_order(by_row)
        self._count(items, verdicts)
        if AwaitingProvider in map(type, by_row):
            self.held.add(items, verdicts)
        return verdicts

    def _note_holders(
        self, batch: Batch, verdicts: Sequence[Verdict], signers: Sequence[tuple[range, bytes]]
    ) -> None:
        """Name the signers of forwarded batches as holders of the payloads that they leave out."""
        for rows, signer in signers:
            for row in rows:
                if batch.blobs[row] is None and verdicts[row].code is Code.OK:
                    self._wanted.hear(batch.headers[row].blob_commitment, signer)

    def _admitted(self, items: Sequence[Validate]) -> set[bytes]:
        """Charge each peer once for all that it sent; return those whose rate allowed that."""
        sent: dict[bytes, list[int]] = {}
        for item in items:
            sums = sent.get(item.peer) or sent.setdefault(item.peer, [0, 0])
            sums[0] += item.count * keys_of(item.message)
            sums[1] += len(item.data)
        return {peer for peer, sums in sent.items() if self._validator.admit_all(peer, *sums)}

    def _over_rate(self, item: Validate) -> Verdict | None:
        """Charge a peer for one message of an envelope; return the refusal if it is over a rate."""
        size = len(item.data) // item.count
        for _ in range(keys_of(item.message)):
            verdict = self._validator.admit(item.peer, size)
            if not verdict.accepted:
                return verdict
            size = 0
        return None

    def _read_single(self, item: Validate, batch: Batch, *, charged: bool) -> None:
        """Add an envelope's message to the batch, or the verdict that it has instead."""
        verdict = None if charged else self._over_rate(item)
        if verdict is None:
            verdict = self._globals.claim(item, self._clock_ms())
        if verdict is None:
            verdict = self._decode(item, batch)
        if verdict is not None:
            batch.refuse(verdict)

    def _read_batch(
        self, item: Validate, sent: HeaderBatch, batch: Batch, *, charged: bool
    ) -> None:
        """Add each entry of an envelope to the batch, or the verdict that it has instead.

        The source's signature is checked once, and only if the peer's rate admits an entry.
        """
        over = [None if charged else self._over_rate(item) for _ in sent.entries]
        refused = None if all(each is not None for each in over) else self._refusal(item, sent)
        for (header, blob), late in zip(sent.entries, over, strict=True):
            verdict = refused if late is None else late
            if verdict is None and len(blob) > self._inline_blob_max:
                verdict = _BLOB_TOO_LONG
            if verdict is None:
                verdict = self._add(item, header, blob or None, sent.namespace_id, batch)
            if verdict is not None:
                batch.refuse(verdict)

    def _refusal(self, item: Validate, sent: HeaderBatch) -> Verdict | None:
        """Return why no entry of a batch is accepted; None when its envelope is in order."""
        verdict = self._validator.check_age(sent.timestamp_ms, self._clock_ms())
        if not verdict.accepted:
            return verdict
        return None if item.message.verify(sent.source) else _FORGED_BATCH

    def _decode(self, item: Validate, batch: Batch) -> Verdict | None:
        """Add an envelope's message to the batch, or return why it holds none."""
        message = item.message
        if message.topic != item.topic:
            return OTHER_TOPIC
        if message.type not in _HEADER_TYPES:
            return ignore(Code.UNSUPPORTED_TYPE, f"type {message.type} is not used on this topic")
        try:
            topic = parse_topic(item.topic)
        except TopicError as error:
            return reject(Code.WRONG_TOPIC, str(error))
        try:
            blob: bytes | None = None
            if message.type is MessageType.HEADER_WITH_BLOB:
                announcement, blob = decode_header_with_blob(message.payload, self._inline_blob_max)
            else:
                announcement = HeaderAnnouncement.decode(message.payload)
        except EnvelopeError as error:
            return reject(Code.MALFORMED_PAYLOAD, str(error))
        named = topic.namespace_id or parent_named(message)
        return self._add(
            item, announcement.header_bytes, blob, named, batch, announcement=announcement
        )

    def _add(
        self,
        item: Validate,
        header_bytes: bytes,
        blob: bytes | None,
        named: NamespaceId,
        batch: Batch,
        *,
        announcement: HeaderAnnouncement | None = None,
    ) -> Verdict | None:
        """Add a message whose envelope names a namespace, or return why it gets no row."""
        try:
            header = MsgHeader.decode(header_bytes)
        except HeaderError as error:
            return reject(Code(error.verdict_code), error.what)
        parent = parse_topic(item.topic).namespace_id
        if parent is None:
            parent = self._globals.parent_of(header, named)
        if parent is None:
            return ignore(
                Code.INVALID_NAMESPACE, "this relay does not carry the header's namespace"
            )
        batch.add(header, parent, blob, source=item.peer, announcement=announcement)
        return None

    def _observe(self, batch: Batch, verdicts: Sequence[Verdict]) -> None:
        """Measure the latency of new messages."""
        now_ms = self._clock_ms()
        new = (h for h, v in zip(batch.headers, verdicts, strict=True) if v.code is Code.OK)
        self.latency.observe_all([now_ms - header.timestamp for header in new])

    def _count(self, items: Sequence[Validate], verdicts: Sequence[Verdict]) -> None:
        claims: list[Verdict] = []
        messages: list[Verdict] = []
        dropped: set[tuple[PeerId, str]] = set()
        carriers = (item for item in items for _ in range(item.count))
        for item, verdict in zip(carriers, verdicts, strict=True):
            if isinstance(verdict, AwaitingProvider):
                continue  # it is counted once it is decided
            (claims if item.message.type in CLAIMS else messages).append(verdict)
            if not verdict.accepted:
                self.refused.add(item.peer, verdict)
                if verdict.code in _TAKEN_AS_HISTORY and item.message.type not in CLAIMS:
                    dropped.add((item.peer, item.topic))
        for peer, topic in dropped:
            self.dropped.notify(peer, parse_topic(topic).namespace_id)
        self._counts.add_all("claims", claims)
        self._counts.add_all(Origin.GOSSIP.value, messages)
