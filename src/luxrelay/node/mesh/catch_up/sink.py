"""`StoreSink`: what catch-up and reconciliation ask of a relay's store, and how it takes a page."""

import threading
from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from luxrelay.base.observers import Observers
from luxrelay.bus import Code, MsgHeader, NamespaceId, Verdict, VerdictKind
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.rules.validity import CLOSED, NOT_IN_FORCE
from luxrelay.bus.verdict import ACCEPTED
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.store import RelayStore
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.messages import WireMessage
from luxrelay.sync.postponed import (
    DECLINED_MS,
    DeclinedMessages,
    PostponedMessages,
    Spans,
    Terms,
    joined,
)
from luxrelay.sync.report import AcceptResult, Outcome

_HEADS_READ: Final = 1_000
_ALREADY_HERE: Final = frozenset({Code.DUPLICATE, Code.CONTENTION})
_DECLINED: Final = frozenset(
    {
        Code.STORE_FULL,
        Code.EXPIRED,
        Code.ERASED,
        Code.INVALID_NAMESPACE,
        Code.POLICY_VIOLATION,
        Code.FEE_TOO_LOW,
        Code.UNCHECKABLE,
        Code.UNSUPPORTED_COMMITMENT,
        Code.UNSUPPORTED_SCHEME,
    }
)
"""Verdicts that would be the same on a second fetch, so the message is not requested again."""
_NOT_WANTED: Final = frozenset({Code.STORE_FULL, Code.EXPIRED, Code.ERASED, Code.INVALID_NAMESPACE})
_INVALID: Final = (CLOSED, NOT_IN_FORCE)
"""After any other of those verdicts, the relay lacks a message that may be valid."""


class _Losers:
    """The content ids of fetched messages that lost their slots, while the winners are stored.

    A peer that never takes the winner would offer them for ever.
    """

    def __init__(self, store: RelayStore, entries_max: int) -> None:
        self._store, self._entries_max = store, entries_max
        self._lost: OrderedDict[object, tuple[NamespaceId, int, set[bytes]]] = OrderedDict()

    def note(self, header: MsgHeader) -> None:
        """Remember a loser; the oldest is forgotten beyond the bound."""
        slot = header.namespace_id, header.seq
        self._lost[header.content_id] = *slot, self._winners(*slot)
        if len(self._lost) > self._entries_max:
            self._lost.popitem(last=False)

    def __contains__(self, content_id: object) -> bool:
        lost = self._lost.get(content_id)
        # A winner may expire first, and then the slot is free for what the peers still serve.
        return lost is not None and lost[2] == self._winners(*lost[:2])

    def _winners(self, namespace_id: NamespaceId, seq: int) -> set[bytes]:
        return set(self._store.slot_holders(namespace_id, seq).values())


@dataclass(slots=True)
class SinkCounts:
    """What a `StoreSink` has been given."""

    pages: int = 0
    """Pages that were validated; shows an observer that a round makes progress."""
    early: int = 0
    """Messages that came before their time."""
    declined: int = 0
    """Messages that came and are not kept here."""


class StoreSink:
    """Adapts the store and `Ingest` to what a catch-up asks of its sink."""

    def __init__(
        self,
        store: RelayStore,
        ingest: Ingest,
        postponed: PostponedMessages,
        declined_ms: int = DECLINED_MS,
        counts: SinkCounts | None = None,
    ) -> None:
        """Serve one store; what came before its time is noted in ``postponed``."""
        self._store = store
        self._ingest = ingest
        self._postponed = postponed
        self._noting = threading.Lock()  # catching up and comparing have threads of their own
        self._declined = DeclinedMessages(postponed.entries_max, self._terms, declined_ms)
        self._counts = counts or SinkCounts()
        self.losers = _Losers(store, postponed.entries_max)
        self.gaps = store.expected
        self.policy_terms = ingest.policy_terms
        self.stored: Observers[str, NamespaceId] = Observers()
        """Notified of the peer and the parent of each page with new messages."""
        self.declined: Observers[str, NamespaceId, WireMessage, Verdict] = Observers()
        """Notified of a page's last message of each lane that may be valid and was not admitted."""

    def heads(self, parent: NamespaceId | None) -> Iterator[PeerHead]:
        """Yield our heads of a parent and its lanes."""
        cursor = b""
        while True:
            heads, cursor = self._store.heads(parent, cursor, _HEADS_READ)
            yield from (head.answer(None) for head in heads)
            if not cursor:
                return

    def own_head(self, theirs: PeerHead, now_ms: int) -> PeerHead | None:
        """Return what a peer's head is compared with, if `heads` has no messages of its lane."""
        head = self._store.head(theirs.namespace_id)
        if not head.latest_seq:
            # A peer may still list a lane whose messages it has deleted. Once that lane is older
            # than our horizon, count it as equal, or readers would be warned of a missing end.
            horizon_ms = self._store.horizon_ms(theirs.parent_id, now_ms)
            return theirs if not theirs.reach and 0 < theirs.newest_ms <= horizon_ms else None
        own = head.answer(None)  # an unlisted one keeps evicted messages from being fetched again
        newer = head.namespace_id != head.parent and theirs.newest_ms > head.newest_ms
        if head.messages or not newer or not 0 < theirs.earliest_seq <= head.latest_seq:
            return own
        # The lane has begun again, or the peer keeps messages for longer. In doubt one message that
        # we have had is fetched: if it is another by now, the store expects the lower ones too.
        seq = 0 if theirs.latest_seq <= head.latest_seq else head.latest_seq - 1
        return replace(own, contiguous_seq=seq, latest_seq=seq)

    def skip_to(self, namespace_id: NamespaceId, parent: NamespaceId, seq: int) -> None:
        """Keep the hole open although no peer that answered has it.

        That proves nothing: they may have lost a disk or evicted it, and its holder may be away.
        The store closes the hole when a later message of the lane expires here, because timestamps
        do not decrease in a lane. Until then each catch-up asks the peers that list it.
        """

    def postponed(self, now_ms: int) -> Mapping[str, Spans]:
        """Return what each peer is not asked for now."""
        with self._noting:
            return joined(self._postponed.spans(now_ms), self._declined.spans(now_ms))

    @property
    def postponed_count(self) -> int:
        """How many messages are remembered as dated in the future."""
        return len(self._postponed)

    def _terms(self, namespace_id: NamespaceId, parent: NamespaceId) -> Terms:
        roomy = self._store.keeps_older(namespace_id, parent)
        return Terms(self._ingest.policy_terms(parent), roomy)

    def accept(
        self, peer: str, parent: NamespaceId, messages: Sequence[WireMessage]
    ) -> AcceptResult:
        """Validate and store one page; return what became of each message."""
        hashes = self._ingest.policy_terms(parent)
        verdicts = self._ingest.history(parent, messages, peer)
        lacking: dict[NamespaceId, tuple[WireMessage, Verdict]] = {}
        for message, verdict in zip(messages, verdicts, strict=True):
            if verdict is ACCEPTED:
                continue
            if verdict.kind is VerdictKind.IGNORE and verdict.code in _DECLINED:
                if verdict.code not in _NOT_WANTED and verdict not in _INVALID:
                    lacking[message.namespace_id] = message, verdict
                with self._noting:
                    self._counts.declined += 1
                    # A version that arrived meanwhile may admit it.
                    if hashes == self._ingest.policy_terms(parent):
                        self._declined.note(
                            peer, message.namespace_id, parent, message.seq, verdict.retry_after_ms
                        )
            elif verdict.code is Code.CONTENTION:
                with self._noting:
                    self.losers.note(MsgHeader.decode(message.header))
            elif verdict.code is Code.TIMESTAMP_INVALID:
                due_ms = MsgHeader.decode(message.header).timestamp - LIVE_TOLERANCE_MS
                with self._noting:
                    self._counts.early += 1
                    self._postponed.put_off(peer, message.namespace_id, message.seq, due_ms)
        namespaces = dict.fromkeys(message.namespace_id for message in messages)
        reached = {each: self._store.head(each).contiguous_seq for each in namespaces}
        self._counts.pages += 1
        if ACCEPTED in verdicts:
            self.stored.notify(peer, parent)
        for message, verdict in lacking.values():
            self.declined.notify(peer, parent, message, verdict)
        return AcceptResult(
            outcomes=tuple(map(_outcome, verdicts)),
            contiguous_seq=next(iter(reached.values()), 0),
            reached=reached,
        )


def _outcome(verdict: Verdict) -> Outcome:
    if verdict.accepted:
        return Outcome.STORED
    if verdict.kind is VerdictKind.REJECT and verdict.code is not Code.TIMESTAMP_INVALID:
        return Outcome.REJECTED
    # A timestamp out of range is not the peer's fault: our own clock may be slow.
    return Outcome.DUPLICATE if verdict.code in _ALREADY_HERE else Outcome.UNKEPT
