"""Builds the receipts of published messages, at the commit and whenever a client asks again.

A message may go after its receipt, so a later request reads its fate from the store.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import count
from typing import Final, Protocol

from luxrelay.bus import (
    Code,
    ContentId,
    MsgHeader,
    NamespaceId,
    Verdict,
    VerdictKind,
)
from luxrelay.bus.verdict import Receipt
from luxrelay.node.core.commit.batch import Commit
from luxrelay.node.core.commit.receipt_cache import RECEIPTS_KEPT, ReceiptCache
from luxrelay.node.core.commit.validate import DUPLICATE, ERASED
from luxrelay.node.store import NamespaceHead, StoredMessage
from luxrelay.node.store.messages import Fate, MessageTrace

_GONE: Final = {
    Fate.SUPERSEDED: (
        Code.CONTENTION,
        "another message has won its slot; sign it again, GET /v1/displaced/{digest} has a copy",
    ),
    Fate.EXPIRED: (Code.EXPIRED, "its time to live is over"),
    Fate.THINNED: (Code.EXPIRED, "it was deleted early because its namespace is thinned"),
    Fate.EVICTED: (Code.STORE_FULL, "it was evicted for newer messages; peers may still have it"),
    Fate.ERASED: (Code.ERASED, "an operator has erased it"),
}
"""Code and reason of the receipt of a message that is no longer stored."""
_WRONG_SEQUENCE: Final = frozenset({Code.CONTENTION, Code.SEQUENCE_GAP})
"""Codes whose receipt names the next free sequence."""
_IN_DOUBT: Final = "the message may have been stored before it was erased; send it again"
_STORED: Final = Fate.STORED.value


class ReceiptStore(Protocol):
    """What receipts need of a store."""

    def is_erased(self, header: MsgHeader, parent: NamespaceId) -> bool:
        """Return True when an erasure order covers a message."""

    def fate(self, trace: MessageTrace, now_ms: int) -> tuple[Fate, bytes]:
        """Return what has become of a message, and the content id that superseded it."""

    def has(self, content_id: ContentId) -> bool:
        """Return True when the content is stored."""

    def keeps_loser(self, content_id: ContentId, now_ms: int) -> bool:
        """Return True when the content has lost its slot and is kept with its payloads."""

    def displaced(self, digest: bytes, now_ms: int) -> tuple[object, StoredMessage] | None:
        """Return a message that lost its slot, by the digest of its header; None if not kept."""

    def encoded_header(self, content_id: ContentId) -> bytes | None:
        """Return the header that is stored with a content, or None."""

    def head(self, namespace_id: NamespaceId) -> NamespaceHead:
        """Return a namespace's head."""


class ReceiptIssuer:
    """Issues and looks up receipts; any thread may call it."""

    def __init__(self, store: ReceiptStore, clock_ms: Callable[[], int]) -> None:
        self._store = store
        self._clock_ms = clock_ms
        self.cache = ReceiptCache()
        self._repeats = lru_cache(RECEIPTS_KEPT)(lambda _digest: count())
        """Counts the answers to each erased message."""

    def issue(self, commit: Commit, linked: Callable[[NamespaceId], int]) -> list[Receipt]:
        """Return and cache a receipt for each input of a commit.

        A message that was already stored is answered as stored, so publishing again is safe.
        ``linked`` returns the number of peers to which links have taken a topic's new ones.
        """
        receipts: list[Receipt] = []
        peers: dict[NamespaceId, int] = {}
        for row in commit.batch.inputs():
            if isinstance(row, Verdict):
                receipts.append(Receipt(verdict=row.kind, code=row.code, reason=row.reason))
                continue
            header, verdict = commit.batch.headers[row], commit.verdicts[row]
            if (topic := commit.batch.parents[row]) not in peers and verdict.accepted:
                peers[topic] = linked(topic)
            receipt = self._receipt(header, verdict, peers[topic] if verdict.accepted else 0)
            # Whatever else is wrong with it: for its age or its slot a sender would sign it again.
            if not receipt.stored and self._store.is_erased(header, topic):
                receipt = self._erased(header, commit)
            receipts.append(self.cache.note(receipt, MessageTrace.of(header, commit.at_ms)))
        return receipts

    def _erased(self, header: MsgHeader, commit: Commit) -> Receipt:
        """Answer an erased message so that no client signs its payload again.

        A transport or proxy may repeat a request unnoticed. Its client takes a refusal for proof
        that another message has the slot, unless it knows that this one may have been stored. So
        an acknowledgement is repeated. Where there was none, or storage receipts are wanted, the
        first answer is the one that leaves the outcome open, and only the next is the refusal.
        """
        refusal = self._receipt(header, ERASED, 0)
        claimed = any(
            header.content_id in receipt_request.ids
            for receipt_request in commit.batch.receipt_requests
        )
        if not claimed and self.cache.trace(header.digest) is not None:
            accepted = replace(refusal, verdict=VerdictKind.ACCEPT, code=Code.OK, reason="")
            return replace(accepted, stored=True, fate=Fate.ERASED.value)
        is_taken = header.seq <= self._store.head(header.namespace_id).latest_seq
        if is_taken and next(self._repeats(header.digest)) == 0:
            return replace(refusal, code=Code.LOCAL_FAULT, reason=_IN_DOUBT, retry_after_ms=1)
        return refusal

    def look_up(self, digests: Sequence[bytes]) -> list[Receipt]:
        """Return the receipts of earlier messages, updated from the store."""
        now_ms = self._clock_ms()
        return [self._updated(each, now_ms) for each in self.cache.receipts(digests)]

    def _updated(self, receipt: Receipt, now_ms: int) -> Receipt:
        trace = self.cache.trace(receipt.digest)
        if trace is None:
            # The store remembers a displaced message over a restart, and on every relay.
            kept = self._store.displaced(receipt.digest, now_ms)
            if kept is None:
                return receipt
            trace = MessageTrace.of(kept[1].header, kept[1].received_at)
            receipt = replace(receipt, message_id=kept[1].header.message_id)
        fate, winner = self._store.fate(trace, now_ms)
        if fate is Fate.STORED:
            return replace(receipt, stored=True, fate=fate.value)
        code, reason = _GONE[fate]
        return replace(
            receipt,
            verdict=VerdictKind.IGNORE,
            code=code,
            reason=reason,
            stored=False,
            fate=fate.value,
            superseded_by=winner,
            expected_seq=self._store.head(trace.namespace_id).latest_seq + 1 if winner else 0,
        )

    def _receipt(self, header: MsgHeader, verdict: Verdict, peers: int) -> Receipt:
        lost = verdict.code in _WRONG_SEQUENCE
        expected = self._store.head(header.namespace_id).latest_seq + 1 if lost else 0
        # A late repetition of a stored message fails the clock rule before the duplicate rule.
        stored = verdict.accepted or verdict.code is Code.DUPLICATE or self._is_stored(header)
        if verdict.code is Code.LOCAL_FAULT:  # its row may be readable without being durable
            stored = False
        elif stored and not verdict.accepted:  # its row may only wait for the deletion cycle
            now_ms = self._clock_ms()
            stored = self._store.fate(MessageTrace.of(header, now_ms), now_ms)[0] is Fate.STORED
        # Readers get a displaced message too, so signing it again would deliver it twice.
        if not stored and self._store.keeps_loser(header.content_id, self._clock_ms()):
            verdict, stored, expected = DUPLICATE, True, 0
        return Receipt(
            verdict=verdict.kind,
            code=verdict.code,
            reason=verdict.reason,
            stored=stored,
            fate=_STORED if stored else "",
            message_id=header.message_id,
            peers_sent=peers,
            expected_seq=expected,
            digest=header.digest,
            retry_after_ms=verdict.retry_after_ms,
            budget=verdict.budget,
        )

    def _is_stored(self, header: MsgHeader) -> bool:
        """Whether this very header is stored; the content id does not cover its sidecar."""
        if header.tfhe_sidecar is None:
            return self._store.has(header.content_id)
        return self._store.encoded_header(header.content_id) == header.encode()
