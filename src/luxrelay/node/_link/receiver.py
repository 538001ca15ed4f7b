"""`Receiver`: answers the frames that a configured peer sends on the topic stream.

Messages enter as history, as those of a catch-up do. The relay takes only what its own
configuration carries, whatever the peer sends.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from luxrelay._relay.batch import Batch
from luxrelay._relay.log import field_log
from luxrelay.bus import Code, NamespaceId, Verdict, VerdictKind, topic_namespace
from luxrelay.bus.signed_policy import SignedPolicy
from luxrelay.errors import LuxRelayError
from luxrelay.gossip import PeerId
from luxrelay.net.addresses import peer_text
from luxrelay.node._link import wire
from luxrelay.node._link.parts import StreamParts
from luxrelay.node._link.wire import Entry, Kind
from luxrelay.store.config import WhenFull

log = field_log(logging.getLogger("luxrelay.node._topic_stream"))

_SETTLED: Final = frozenset({Code.CONTENTION, Code.DUPLICATE, Code.EXPIRED})
_ROWS_MAX: Final = 16 * wire.ENTRIES_MAX
"""Rows read for one comparison; where other topics have more, the peer lists its messages."""


class Receiver:
    """Handles one peer's frames; its methods block."""

    def __init__(self, parts: StreamParts, peer: PeerId) -> None:
        self._parts = parts
        self._peer = peer
        self._declined = 0
        self.lacking = 0
        """Messages that the last comparison found, and that could not be stored yet."""

    def answer(self, kind: Kind, fields: Sequence[bytes]) -> bytes:
        """Act on a frame, and return the field of its answer.

        Raises:
            FrameError: the frame is malformed.
            StoreError: the store cannot be read.

        """
        match kind, fields:
            case Kind.NAMES, _:
                names = map(wire.text_of, fields)
                self._parts.names.expect(filter(self._parts.hosted.carries_name, names))
            case Kind.POLICY, [name, *documents] if documents:
                self._take_policy(wire.text_of(name), documents)
            case Kind.LIVE | Kind.HISTORY, _:
                return self._take_messages(fields, history=kind is Kind.HISTORY)
            case Kind.COMPARE, [after, last, digest]:
                return bytes([self._digest(after, last) == digest])
            case Kind.OFFER, _:
                now_ms = self._parts.clock_ms()
                return bytes(self._wants(Entry.decode(each), now_ms) for each in fields)
            case Kind.COMPARED, []:
                self.lacking, self._declined = self._declined, 0
            case _:
                raise wire.malformed()
        return b""

    def _take_policy(self, name: str, documents: Sequence[bytes]) -> None:
        """Follow the topic as the peer does, unless our own operator has configured it."""
        hosted, topic = self._parts.hosted, topic_namespace(name)
        entry = hosted.entry(topic)
        if hosted.matches(name) and (entry is None or entry.origin == "demand"):
            try:
                signed = [SignedPolicy.decode(each) for each in documents]
                hosted.follow(topic, content_topic=name, documents=signed)
            except (LuxRelayError, OSError) as error:
                words = (
                    "a peer's signed policy is not taken over, so anybody may write to the topic"
                )
                where = {"peer": peer_text(self._peer), "namespace": topic.hex()}
                log(logging.ERROR, words, **where, error=str(error))

    def _take_messages(self, fields: Sequence[bytes], *, history: bool) -> bytes:
        """Store messages; return the earliest timestamp of those that may be accepted later."""
        parts, messages = self._parts, wire.messages_of(fields)
        names = filter(parts.hosted.matches, {name for name, _ in messages})
        topics = {
            x: topic for x in names if (topic := topic_namespace(x)) not in parts.headers_only
        }
        batch = Batch()
        for name, message in messages:
            if name in topics:
                batch.add_served(topics[name], message, source=self._peer)
        with parts.names.giving(topics):
            commit = parts.ingest.served(batch)
        parts.metrics.received += len(messages)
        parts.metrics.stored += len(commit.stored)
        declined = [
            header.timestamp
            for header, verdict in zip(commit.batch.headers, commit.verdicts, strict=True)
            if self._may_come_again(header.namespace_id, verdict)
        ]
        self._declined += len(declined) if history else 0
        return min(declined).to_bytes(8, "big") if declined else b""

    def _may_come_again(self, lane: NamespaceId, verdict: Verdict) -> bool:
        store = self._parts.store
        if verdict.code is Code.STORE_FULL and store.config.when_full is WhenFull.EVICT:
            # If the lane has room, the message is older than all that it could evict, and stays so.
            return not store.has_room_for(lane)
        # Our own clock may be slow, so a timestamp is no final objection.
        ignored = verdict.kind is VerdictKind.IGNORE and verdict.code not in _SETTLED
        return ignored or verdict.code is Code.TIMESTAMP_INVALID

    def _digest(self, after: bytes, last: bytes) -> bytes:
        rows, reached = self._parts.store.timeline(after, last, _ROWS_MAX, self._parts.clock_ms())
        ours = set(filter(self._is_subscribed, {parent for parent, _ in rows}))
        return (
            wire.digest(key for parent, key in rows if parent in ours) if reached == last else b""
        )

    def _is_subscribed(self, topic: NamespaceId) -> bool:
        name = self._parts.names.name_of(topic)
        return bool(name) and self._parts.hosted.matches(name)

    def _wants(self, entry: Entry, now_ms: int) -> bool:
        store = self._parts.store
        if entry.parent in self._parts.headers_only:
            return False
        if not self._parts.names.name_of(entry.parent):
            return True  # its time to live and its quota follow from the name, which comes with it
        if entry.timestamp + store.config.ttl_ms_of(entry.parent) <= now_ms:
            return False
        if store.has(entry.content_id) or store.keeps_loser(entry.content_id, now_ms):
            return False
        head = store.head(entry.lane)
        # One that is newer than all that was deleted is of a lane that has begun again.
        if entry.seq > head.floor or entry.timestamp > (head.floor_ms or head.newest_ms):
            return True
        # What was evicted here would only evict something else.
        return store.keeps_older(entry.lane, entry.parent)
