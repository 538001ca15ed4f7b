"""Finds the contents of contested slots that a subscriber may lack.

A slot is *contested* when a displaced message names it. Reading a lane brings only the winner, and
only if it had won by then; everything else is sent from here, marked late. It goes ahead of
the lane's higher sequences, because a process that shares its key has sent its messages in order.

The relay cannot know which content a client had from an earlier subscription or another relay. A
client that drops repeats says so with ``handled``, and gets every content that it has not named.
Any other client gets what is new to this subscription: the losers of the slots that it reads, and
what arrives while it is connected. Over gRPC its positions stand for what was in the slots at its
start. A WebSocket or an event stream that resumes gets both contents of the contests that are about
as new as its last message of the lane, or newer: a repeat, and no loss.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from heapq import heappop, heappush
from itertools import count
from typing import Final, NamedTuple

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.bus.model.requests import HANDLED_BYTES, SubscribeRequest
from luxrelay.node.core.subscriptions.reading import READ_BYTES
from luxrelay.node.store import RelayStore, StoredMessage
from luxrelay.node.store.displaced.rows import Displacement

READ_MAX: Final = 128
"""Slots read at once."""
_SPREAD_MS: Final = 10_000
"""This allows time for a contest to reach the other relays, and for a sender's clock to be ahead of
theirs."""


class Contested(NamedTuple):
    """A content of a contested slot."""

    message: StoredMessage
    parent: NamespaceId
    winner: bool


class _Owed(NamedTuple):
    """A displaced message that has yet to be read."""

    seq: int
    number: int
    """Counts them as they are found."""
    entry: Displacement
    earlier: bool
    """It is from before the subscription's start."""


class ContestedCursor:
    """A subscription's position in the store's list of displaced messages, for each topic.

    A subscription by pattern has one position for all, and ``selects`` its topics.
    """

    def __init__(
        self,
        store: RelayStore,
        request: SubscribeRequest,
        now_ms: int,
        selects: Callable[[NamespaceId], bool] | None = None,
    ) -> None:
        self._selects = selects
        self._added: deque[NamespaceId] = deque()
        self._store = store
        self._request = request
        self._handled = request.handled or frozenset()
        self.starts: dict[NamespaceId, int] = {}
        """Where the relay has started lanes that the request has no position of."""
        self._started_revision = store.losers.revision
        self._started_ms = now_ms
        from_now = request.after is None and not request.positions
        topics: Sequence[NamespaceId | None] = request.namespaces if selects is None else [None]
        first = self._started_revision if from_now else 0
        self._revisions = dict.fromkeys(() if request.ordered else topics, first)
        self._numbers = count()
        self.owed: dict[NamespaceId, list[_Owed]] = {}
        """A heap for each lane. The entries are the store's own, whose limit so bounds them."""

    def add(self, topic: NamespaceId) -> None:
        """Rescan the records of a topic that was not selected when they were first passed."""
        if self._store.losers.has_changed(topic, 0):
            self._added.append(topic)

    @property
    def due(self) -> bool:
        """Whether `collect` may find something."""
        losers = self._store.losers
        revisions = list(self._revisions.items())  # a worker may be in `collect`
        return bool(self._added) or any(
            losers.has_changed(topic, revision) for topic, revision in revisions
        )

    def collect(self, now_ms: int) -> tuple[list[Displacement], list[DisplacedLoss]]:
        """Add the store's news to ``owed``; return each lane's last contest, and the losses."""
        latest: dict[NamespaceId, Displacement] = {}
        losses: list[DisplacedLoss] = []
        while self._added:  # `add` runs on the loop meanwhile, so it leaves the revisions alone
            self._revisions[self._added.popleft()] = 0
        losers = self._store.losers
        for topic in list(self._revisions):
            added = self._selects is not None and topic is not None
            while losers.has_changed(topic, self._revisions[topic]):
                revision, records = losers.since(self._revisions[topic], now_ms, topic, limit=1)
                self._revisions[topic], earlier = revision, revision <= self._started_revision
                for record in records:
                    if not (added or self._applies(record, earlier=earlier)):
                        continue
                    if isinstance(record, DisplacedLoss):
                        losses.append(record)
                        continue
                    owed = _Owed(record.seq, next(self._numbers), record, earlier)
                    heappush(self.owed.setdefault(record.namespace_id, []), owed)
                    if not (earlier or added):
                        latest[record.namespace_id] = record
            if added:
                del self._revisions[topic]
        return list(latest.values()), losses

    def owes(self, lane: NamespaceId, last: int) -> bool:
        """Return whether a content of a lane is unread, at a sequence up to ``last``."""
        return lane in self.owed and self.owed[lane][0].seq <= last

    def read(self, lanes: Iterable[tuple[NamespaceId, int]], now_ms: int) -> list[Contested]:
        """Return the lowest contents of lanes, each up to a sequence; blocks."""
        found: list[Contested] = []
        slots, size_bytes = READ_MAX, READ_BYTES
        for lane, last in lanes:
            while slots and size_bytes > 0 and self.owes(lane, last):
                owed = heappop(self.owed[lane])
                if not self.owed[lane]:
                    del self.owed[lane]
                contents = self._contents(owed.entry, now_ms, earlier=owed.earlier)
                size_bytes -= sum(len(each.message.blob or b"") for each in contents)
                slots -= 1
                found += contents
        return found

    def _applies(self, record: Displacement | DisplacedLoss, *, earlier: bool) -> bool:
        """Whether a record concerns the subscriber; ``earlier`` is from before its start."""
        request, lane = self._request, record.namespace_id
        if not (request.lanes or lane in request.namespaces):
            return False
        if self._selects is not None and not self._selects(record.parent):
            return False
        if not earlier:
            return True
        last = record.last if isinstance(record, DisplacedLoss) else record.seq
        if lane in request.positions:
            is_wanted = request.handled is not None or self._is_in_doubt(record)
            return is_wanted or last > request.positions[lane]
        return request.after is not None and last > self.starts.get(lane, request.after)

    def _contents(self, entry: Displacement, now_ms: int, *, earlier: bool) -> list[Contested]:
        if self._is_in_doubt(entry):
            return self._unproven(entry, now_ms)
        if self._request.handled is None:
            wants_loser = not self._was_passed(entry)
            # A winner that was here before its loser has been sent in its place in the lane.
            wants_winner = entry.had_slot and not earlier
        else:
            wants_loser, wants_winner = map(self._is_wanted, (entry.content_id, entry.winner))
        found = []
        if wants_loser and (row := self._store.losers.read(entry)):
            found.append(Contested(row.message, entry.parent, winner=False))
        if wants_winner and (winner := self._winner(entry, now_ms)):
            found.append(winner)
        return found

    def _is_in_doubt(self, record: Displacement | DisplacedLoss) -> bool:
        """Return whether a client without ``handled`` may lack either content of a passed slot."""
        request, lane = self._request, record.namespace_id
        may_repeat = request.prefers_repeats and request.handled is None
        if not may_repeat or isinstance(record, DisplacedLoss):
            return False
        is_recent = record.displaced_at + _SPREAD_MS >= request.timestamps.get(lane, 0)
        return is_recent and record.seq <= request.positions.get(lane, 0)

    def _unproven(self, entry: Displacement, now_ms: int) -> list[Contested]:
        """Return a slot's contents, without the one that the request's timestamp singles out."""
        row = self._store.losers.read(entry)
        loser = row and Contested(row.message, entry.parent, winner=False)
        both = [each for each in (loser, self._winner(entry, now_ms)) if each]
        newest = self._request.timestamps.get(entry.namespace_id)
        others = [each for each in both if each.message.header.timestamp != newest]
        is_last = entry.seq == self._request.positions[entry.namespace_id]
        return others if is_last and len(others) == len(both) - 1 == 1 else both

    def _was_passed(self, entry: Displacement) -> bool:
        """Return whether a loser had its slot at the start, and a named position covers it."""
        request, lane = self._request, entry.namespace_id
        return (
            entry.had_slot
            and entry.received_at <= self._started_ms
            and entry.seq <= request.positions.get(lane, 0)
            and entry.timestamp <= request.timestamps.get(lane, entry.timestamp)
        )

    def _winner(self, entry: Displacement, now_ms: int) -> Contested | None:
        """Return the content that has displaced another, also if it has lost the slot since.

        Its own entry may not be collected yet, and it would then follow its sender's later ones.
        """
        store = self._store
        if held := store.get_contents([entry.winner], now_ms)[0]:
            return Contested(held[0], entry.parent, winner=True)
        lost = store.losers.entry(entry.winner, now_ms)
        row = store.losers.read(lost) if lost else None
        return Contested(row.message, entry.parent, winner=False) if row else None

    def _is_wanted(self, content_id: ContentId) -> bool:
        return content_id[:HANDLED_BYTES] not in self._handled
