"""`PeerBacklog`: what is still to be sent to one peer; no I/O.

A fresh commit is pushed. What the peer gets from the same source is only offered, and a moment
later, in case that source has died after reaching this relay alone. The backlog outlasts a stream,
so after a break the peer is offered what it has missed, and nothing is compared.

Each bound trades memory for work and loses nothing: payloads for which the `PushQueue` has no room
are read from the store again, and messages beyond `QUEUED_MAX` are found by a comparison.
"""

import math
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum, auto
from typing import Final

from luxrelay.base.pause import doubled
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.records.announcement import (
    is_new_pack,
)
from luxrelay.bus.records.retry import is_private_retry
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.allowance import LiveAllowance
from luxrelay.node.cluster.link.push_queue import QUEUED_MAX, PushQueue
from luxrelay.node.cluster.link.pushes import Push, TopicFraming, is_whole, pushes_of, with_receipts
from luxrelay.node.cluster.link.refusals import RefusedMessages
from luxrelay.node.cluster.link.selection import Selection, Share
from luxrelay.node.cluster.link.wire import Disposition, Entry
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.commit.receipt_requests import ReceiptRequests
from luxrelay.node.core.resolved.owed import OwedMessages
from luxrelay.node.core.resolved.values import LossReason
from luxrelay.node.store.routes import AcceptedBy

OFFER_DELAY_S: Final = 1.0
"""Long enough for a busy peer to have the message from its source."""
AGAIN_S: Final = 1.0
"""The pause before a further comparison; it doubles while each calls for another."""
AGAIN_MAX_S: Final = 300.0


class WorkKind(Enum):
    """The kinds of things that wait in a backlog."""

    NAME = auto()
    PUSH = auto()
    OFFER = auto()
    RETRY = auto()
    COMPARE = auto()
    """Compares the stores, and also their displaced messages."""


class PeerBacklog:
    """The names, messages and comparisons that wait for one peer; thread-safe.

    Args:
        selection: The topics that the peer has subscribed to.
        name_of: Returns a topic's name; empty if it is not known.
        wake: Called when work of a kind appears where there was none; it must not block.
        peer: The peer's id, as bytes and as text.
        cursor: By which the peer resumes.
        unnamed_max: Topics that are remembered as passed over because they have no name.

    """

    def __init__(
        self,
        selection: Selection,
        name_of: Callable[[NamespaceId], str],
        wake: Callable[[WorkKind], None],
        *,
        peer: tuple[bytes, str],
        cursor: bytes,
        unnamed_max: int,
    ) -> None:
        self.selection, self.cursor, self.wake = selection, cursor, wake
        self._peer, self.relay = peer
        self.sources: frozenset[bytes] = frozenset()
        """The relays whose commits the peer gets."""
        self.attached = False
        """Whether a stream takes from it."""
        self.pieces_from = math.inf
        """From this time on large payloads are kept with their commits, to be sent in pieces."""
        self.takes_new_packs = False
        """What the peer has announced; only for a partner does that count."""
        self.withheld_packs = 0
        """How often a pack was not sent for lack of that."""
        self.names_cursor = b""
        self.mark_sent_at = math.inf
        """When the mark that the peer has yet to answer was sent; infinite if there is none."""
        self.displaced_revision = 0
        self.allowance = LiveAllowance()
        self.owed = OwedMessages(name_of)
        """Has each message from before it is queued until it is answered."""
        self._name_of = name_of
        self._unnamed_max = unnamed_max
        self._lock = threading.Lock()
        self._pushes = PushQueue(self._overflow)
        self._offers: deque[tuple[float, Entry]] = deque()
        self._refused = RefusedMessages()
        self._whole: dict[Entry, None] = {}
        self._unnamed: set[NamespaceId] = set()
        self._compare_from_ms: int | None = 0
        self._compare_at = -math.inf
        self._repeats = 0

    def __len__(self) -> int:
        return len(self._pushes) + len(self._offers) + len(self._refused) + len(self._whole)

    @property
    def is_partner(self) -> bool:
        """Whether the peer is another firm's."""
        return self.selection.within is not None

    def withholds(self, blob: bytes | None, excerpt: bytes = b"") -> bool:
        """Return whether a message has a format that the peer's readers would mistake."""
        return self.is_partner and not self.takes_new_packs and is_new_pack(blob, excerpt)

    def lag(self, now_ms: int) -> tuple[int, int | None] | None:
        """Return how many records the peer is owed, and the timestamp of the oldest.

        None while a comparison has yet to find that out.
        """
        count, oldest_ms = self.owed.lag(now_ms)
        with self._lock:  # it may also refuse messages from before its resolved time
            if len(self._refused) > count:
                return len(self._refused), next(self._refused.entries()).timestamp
            is_counted = self._compare_from_ms is None and not self.owed.is_comparing
        return (count, oldest_ms) if count or is_counted else None

    # The stream.

    def attach(self) -> None:
        """Begin a stream; a comparison that is due at all is due now."""
        with self._lock:
            self.attached, self._compare_at = True, -math.inf

    def detach(self, unanswered: Iterable[Push]) -> list[Push]:
        """End a stream; return the pushes that will get no answer, which are offered later."""
        with self._lock:
            self.attached, lost = False, [*unanswered, *self._pushes.take_all()]
            self.pieces_from = math.inf
            self._pushes.payloads_sent()
            self._pushes.add_late((entry for push in lost for entry in push.entries), 0.0)
            self._pushes.add_late((entry for _, entry in self._offers), 0.0)
            self._offers.clear()
        return lost

    def select(self, selection: Selection, now: float) -> None:
        """Take the peer's new selection, and schedule the earlier messages of its new topics."""
        with self._lock:
            before, self.selection = self.selection, selection
            if selection.exceeds(before):
                self.displaced_revision = 0
                self._compare(0, now, soon=True)

    # Topics.

    def terms(self, topics: Iterable[NamespaceId], now: float) -> dict[NamespaceId, TopicFraming]:
        """Return those that the peer wants; the unnamed ones are looked at again in `named`."""
        wanted: dict[NamespaceId, TopicFraming] = {}
        with self._lock:  # or a name could be learnt between the lookup and the note
            selection = self.selection
            whole_max = wire.INLINE_BYTES_MAX if selection.fetches else wire.FRAME_BYTES_MAX
            for topic in topics:
                if share := selection.share(topic, name := self._name_of(topic)):
                    payload_max = whole_max if share is Share.WHOLE else 0
                    wanted[topic] = TopicFraming(wire.topic_field(topic, name), payload_max)
                elif selection.patterns and not name:
                    self._unnamed.add(topic)
            if len(self._unnamed) > self._unnamed_max:  # more than a store holds: some are gone
                self._unnamed.clear()
                self._compare(0, now)
        return wanted

    def named(self, names: Iterable[str], now: float) -> None:
        """Schedule the earlier messages of topics whose names have become known."""
        with self._lock:
            for name in names if self._unnamed else ():
                if (topic := topic_namespace(name)) in self._unnamed:
                    self._unnamed.remove(topic)
                    if self.selection.matches(name):
                        self._compare(0, now)

    # Commits.

    def add(
        self,
        batch: Batch,
        receipt_requests: ReceiptRequests | None,
        now: float,
        *,
        fresh: bool,
        at_ms: int = 0,
    ) -> None:
        """Queue the stored messages that the peer wants and has not sent itself.

        Those that a partner has brought are only offered, so that a peer can charge what is pushed
        to the firm that has pushed it.
        """
        terms = self.terms(set(batch.parents), now)
        pushed, offered = list[int](), list[int]()
        for row, (parent, source) in enumerate(zip(batch.parents, batch.sources, strict=True)):
            if parent in terms and source != self._peer:
                (pushed if fresh and source not in self.sources else offered).append(row)
        if self.is_partner:  # `completed` has the others once their payloads are here
            pushed, offered = (
                [x for x in rows if _crosses(batch, x)] for rows in (pushed, offered)
            )
        if any(self.withholds(batch.blobs[x], batch.excerpt(x)) for x in pushed):
            # An offer asks again, once the peer has said what it takes.
            offered += pushed
            pushed = []
        is_own = batch.provenance is None or not any(batch.provenance.routes.values())
        has_room = pushed and is_own and self.attached and self._pushes.has_room
        in_pieces = now >= self.pieces_from
        frames = pushes_of(batch, pushed, terms, now, in_pieces=in_pieces) if has_room else []
        first = [x for each in frames for x in each.entries] or list(_entries(batch, pushed))
        later = list(_entries(batch, offered))
        if self.is_partner and (
            sizes := {x: n for x in pushed + offered if (n := batch.records([x])) > 1}
        ):
            self.owed.note_packs(dict(zip(_entries(batch, sizes), sizes.values(), strict=True)))
        self._owe(batch, first + later, at_ms)
        with self._lock:
            if not self.attached:
                self._pushes.add_late(first + later, now)
                return
            if frames:
                self._push(frames, receipt_requests)
            elif pushed:
                self._offer_late(first, now)
            if offered:
                self._offer(later, now)

    def _owe(self, batch: Batch, entries: list[Entry], at_ms: int) -> None:
        routes = batch.provenance.routes if batch.provenance else {}
        if foreign := {lane for lane, route in routes.items() if route and route[0]}:
            self.owed.owe([x for x in entries if x.lane in foreign], AcceptedBy.PARTNER, at_ms)
            entries = [each for each in entries if each.lane not in foreign]
        if entries:
            by = AcceptedBy.CLUSTER if all(batch.sources) else AcceptedBy.SELF
            self.owed.owe(entries, by, at_ms)

    def completed(
        self, batch: Batch, now: float, accepted_by: Callable[[NamespaceId], AcceptedBy]
    ) -> None:
        """Offer a partner the messages whose payloads have arrived after their headers."""
        if self.is_partner and (terms := self.terms(set(batch.parents), now)):
            rows = [row for row, parent in enumerate(batch.parents) if parent in terms]
            rows = [row for row in rows if not is_private_retry(batch.blobs[row])]
            for entry in _entries(batch, rows):
                self.offer_whole(entry, accepted_by(entry.lane))

    def offer_packs(self, batch: Batch, now: float) -> None:
        """Offer a peer of the cluster the completed packs, of which it may have only a part."""
        rows = [row for row in range(len(batch)) if batch.excerpt(row) or batch.records([row]) > 1]
        terms = self.terms({batch.parents[row] for row in rows}, now)
        if entries := [each for each in _entries(batch, rows) if each.parent in terms]:
            self.offer_again(entries)

    def offer_whole(self, entry: Entry, by: AcceptedBy) -> None:
        """Offer a partner one such message."""
        self.owed.owe_again([entry], by)
        self.offer_again([entry])

    def _push(self, frames: Sequence[Push], receipt_requests: ReceiptRequests | None) -> None:
        if not self._pushes.has_ready:
            self.wake(WorkKind.PUSH)
        for each in frames:
            self._pushes.add(
                each
                if receipt_requests is None
                else with_receipts(each, receipt_requests, self.relay)
            )

    def take_pushes(self, size_bytes: int, now: float) -> list[Push]:
        """See `PushQueue.take`."""
        with self._lock:
            taken = self._pushes.take(size_bytes, now)
            if self._pushes.late_count:
                self.wake(WorkKind.OFFER)
        return taken

    def payloads_sent(self) -> None:
        """See `PushQueue.payloads_sent`."""
        with self._lock:
            self._pushes.payloads_sent()

    # Offers.

    def offer_again(self, entries: Iterable[Entry]) -> None:
        """Take back messages whose stream has ended."""
        with self._lock:
            self._offer_late(entries, 0.0)

    def _offer_late(self, entries: Iterable[Entry], now: float) -> None:
        self._pushes.add_late(entries, now)
        self.wake(WorkKind.OFFER)

    def _offer(self, entries: Iterable[Entry], now: float) -> None:
        if not self._offers:
            self.wake(WorkKind.OFFER)
        due = now + OFFER_DELAY_S
        for entry in entries:
            if len(self._offers) < QUEUED_MAX:
                self._offers.append((due, entry))
            else:
                self._overflow(entry, now)

    def _overflow(self, entry: Entry, now: float) -> None:
        self._leave(entry, now, soon=True)

    def _leave(self, entry: Entry, now: float, *, soon: bool = False) -> None:
        self.owed.leave_to_comparison(entry)
        self._schedule(entry.timestamp, now, soon=soon)

    def leave_to_comparison(self, entries: Iterable[Entry], now: float) -> None:
        """Take back messages that cannot be read now."""
        with self._lock:
            for entry in entries:
                self._leave(entry, now)

    @property
    def late_count(self) -> int:
        """The messages that the peer has missed, and that wait to be offered."""
        return self._pushes.late_count

    def take_late(self, now: float) -> list[Entry]:
        """See `PushQueue.take_late`."""
        with self._lock:
            taken = self._pushes.take_late(now)
            if self._pushes.has_ready:
                self.wake(WorkKind.PUSH)
        return taken

    @property
    def offers_due(self) -> float:
        """When the next message is to be offered."""
        with self._lock:
            return self._offers[0][0] if self._offers else math.inf

    def take_offers(self, now: float) -> list[Entry]:
        """Remove the messages that are due to be offered."""
        taken: list[Entry] = []
        with self._lock:
            while self._offers and self._offers[0][0] <= now and len(taken) < wire.ENTRIES_MAX:
                taken.append(self._offers.popleft()[1])
        return taken

    # What the peer has not taken.

    def answered(self, entries: Sequence[Entry], fates: bytes, now: float) -> None:
        """Take the peer's answer to some messages; raises `FrameError`."""
        if not fates:
            self.owed.settle(entries)
            return
        if len(fates) != len(entries):
            raise wire.malformed()
        self.settle(entries, fates)
        with self._lock:
            for entry, fate in zip(entries, fates, strict=True):
                if fate in {Disposition.SETTLED, Disposition.DECLINED}:
                    continue
                self.owed.postpone(entry)
                if fate == Disposition.WHOLE and len(self._whole) < QUEUED_MAX:
                    self._whole[entry] = None
                elif fate == Disposition.AGAIN and len(self._refused) < QUEUED_MAX:
                    self._refused.add(entry)
                else:
                    self._leave(entry, now)
        self.wake(WorkKind.RETRY)

    def settle(self, entries: Sequence[Entry], fates: bytes) -> None:
        """Take the final ones among the answers to some messages, or to their offer."""
        answers = list(zip(entries, fates, strict=True))
        self.owed.settle([entry for entry, fate in answers if not fate])
        if Disposition.DECLINED in fates:
            declined = [entry for entry, fate in answers if fate == Disposition.DECLINED]
            self.owed.lose(declined, LossReason.REFUSED)

    def take_whole(self) -> list[Entry]:
        """Remove messages whose payloads the peer wants in a frame."""
        with self._lock:
            return [self._whole.popitem()[0] for _ in range(min(len(self._whole), 16))]

    def take_refused(self, passing: Iterable[NamespaceId]) -> list[Entry]:
        """See `RefusedMessages.take`."""
        with self._lock:
            return self._refused.take(passing)

    def hurry(self, now: float) -> bool:
        """Bring forward a comparison that waits; return whether there is one."""
        with self._lock:
            if self._compare_from_ms is not None:
                self._schedule(self._compare_from_ms, now, soon=True)
            return self._compare_from_ms is not None

    @property
    def refused_count(self) -> int:
        """The messages that wait to be tried again."""
        return len(self._refused)

    # Comparisons.

    def compare_again(self, from_ms: int, now: float) -> None:
        """Schedule a comparison of the messages from a timestamp on, after a pause."""
        with self._lock:
            self._compare(from_ms, now)

    def _compare(self, from_ms: int, now: float, *, soon: bool = False) -> None:
        self.owed.compare(from_ms)
        self._schedule(from_ms, now, soon=soon)

    def _schedule(self, from_ms: int, now: float, *, soon: bool) -> None:
        if self._compare_from_ms is None:
            self._repeats += 1
            self._compare_at = now + doubled(AGAIN_S, self._repeats, AGAIN_MAX_S)
            self._compare_from_ms = from_ms
            self.wake(WorkKind.COMPARE)
        self._compare_from_ms = min(from_ms, self._compare_from_ms)
        if soon and self._compare_at > now + AGAIN_S:  # they are not what the peer keeps declining
            self._compare_at = now + AGAIN_S
            self.wake(WorkKind.COMPARE)

    def take_comparison(self, now: float) -> tuple[int | None, float]:
        """Return the timestamp at which a due comparison begins, or None and when one is due."""
        with self._lock:
            if self._compare_from_ms is None:
                self._repeats = 0
                return None, math.inf
            if now < self._compare_at:
                return None, self._compare_at
            from_ms, self._compare_from_ms = self._compare_from_ms, None
            self.owed.begin_comparison()
            if not from_ms:
                self._unnamed.clear()  # the comparison meets those that are still stored
            return from_ms, now


def _crosses(batch: Batch, row: int) -> bool:
    return is_whole(batch, row) and not is_private_retry(batch.blobs[row])


def _entries(batch: Batch, rows: Iterable[int]) -> Iterator[Entry]:
    return (Entry.of(batch.parents[row], batch.headers[row]) for row in rows)
