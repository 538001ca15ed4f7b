"""`Place`: where a stream goes on after a lost connection. There is no I/O here.

Theory of operation
-------------------
A subscriber only fills one in to ask for a stream. The stream of replies advances its own.
*Positions*: `Place` keeps, for each lane, the sequence up to which everything came in order. A new
connection subscribes behind it, so nothing is lost or repeated. Of the slot at the position the
content ids are kept, for the relay may cut off a page inside a slot and send it again.
*Forgetting*: a relay's `Progress` tells its horizon, and a lane goes once its newest message is
dated at or before that. A lane without a position is read from its oldest message, and a message
that is newer than its lane's entry is delivered whatever its sequence. So forgetting can only cause
a repeat.
*Bounds*: a place has the lanes that moved last, `LANES_MAX` or as many as the relay takes.
"""

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.model.events import Beyond, Live, Progress
from luxrelay.bus.seq_ranges import NAMED_MAX, ToldGaps, inside
from luxrelay.client.core.reader.sweeps import Sweeps
from luxrelay.client.values import Event, Message
from luxrelay.client.wire.events import Began

LANES_MAX: Final = 100_000
"""Lanes of one place, unless its relay takes more."""


@dataclass(slots=True)
class Place:
    """The position of a subscription."""

    positions: dict[NamespaceId, int] = field(default_factory=OrderedDict)
    """Maps each namespace or lane to the sequence up to which everything was delivered."""
    gaps: ToldGaps = field(default_factory=ToldGaps)
    """Reported gaps that may still be filled; they are read again after reconnecting."""
    _slot: dict[NamespaceId, tuple[int, list[ContentId]]] = field(default_factory=dict)
    _kept: frozenset[NamespaceId] = field(default=frozenset(), compare=False)
    timestamps: dict[NamespaceId, int] = field(default_factory=dict, compare=False)
    """The newest timestamp up to each position.

    They let a relay detect sequences that were signed again after it lost its store.
    """
    since_ms: int = field(default=0, compare=False)
    """After a start by ``last`` or ``since_ms``, lanes without a position are read from this
    time."""
    complete_ms: int = field(default=0, compare=False)
    """All that the relay had stored by then was delivered, Unix milliseconds."""
    horizon_ms: int = field(default=0, compare=False)
    """Lanes whose newest message is dated up to here were read and may be dropped."""
    _lanes_max: int = field(default=0, compare=False, repr=False)
    _began_ms: int = field(default=0, compare=False, repr=False)
    _ttl_ms: int = field(default=0, compare=False, repr=False)
    _sweeps: Sweeps = field(default_factory=Sweeps, compare=False, repr=False)

    def position(self, lane: NamespaceId) -> int:
        """Return the sequence up to which a lane was delivered."""
        return self.positions.get(lane, 0)

    def named(
        self, namespaces: Sequence[NamespaceId], most: int = NAMED_MAX
    ) -> dict[NamespaceId, int]:
        """Return the positions to subscribe with: of ``namespaces``, and those that moved last."""
        self._kept = frozenset(namespaces)
        if not self._kept <= self.positions.keys():  # nothing of a new topic was read and dropped
            self.horizon_ms = 0
        lanes = sorted(self.positions, key=self._kept.__contains__)
        return {each: self.positions[each] for each in lanes[-most:]}

    def take(self, event: Event | Began | Progress) -> bool:
        """Advance past an event; False if the subscriber need not see it."""
        if isinstance(event, Began):
            self._begin(event)
            return False
        if isinstance(event, Gap):
            return event.reason == "displaced" or self._gap(event)
        if isinstance(event, Progress):
            self._progress(event)
        elif isinstance(event, Live):
            self._reach(event.positions, {})
        elif isinstance(event, Beyond) and event.anew:
            self.rewind(event.namespace_id, event.held)
        elif isinstance(event, Message):
            return self._arrival(event)
        return True

    def _arrival(self, message: Message) -> bool:
        if message.late:
            return message.contested or self._late(message)
        if message.completes:
            return True
        # Its relay may have declared the gap in error, or be another than the one that did.
        if inside(self.gaps.ranges.get(message.header.namespace_id, ()), message.header.seq):
            return self._late(message)
        return self._message(message)

    def _begin(self, began: Began) -> None:
        self._ttl_ms = began.now_ms - began.expired_ms if began.expired_ms else 0
        self._lanes_max, self._began_ms = began.positions_max, began.now_ms
        self._reach(began.positions, began.timestamps)
        self.since_ms = self.since_ms or began.since_ms
        self.complete_ms = max(self.complete_ms or began.gone_ms, began.forgotten_ms)
        for each in self._kept:
            self.positions.setdefault(each, 0)

    def _gap(self, gap: Gap) -> bool:
        lane, newest_ms = gap.namespace_id, gap.newest_ms if gap.final else 0
        passed = gap.expired and gap.last <= self.positions.get(lane, 0)
        if passed:
            return False
        if 0 < newest_ms <= self.horizon_ms and not self.positions.get(lane):
            return False  # it was read, and then dropped
        known_ms = self.timestamps.get(lane, 0)
        self._move(lane, gap.last)
        if newest_ms:
            self.timestamps[lane] = max(known_ms, newest_ms)
        if not gap.expired:
            self.gaps.tell(lane, gap.first, gap.last)
        return True

    def _progress(self, progress: Progress) -> None:
        self.complete_ms = progress.complete_ms or self.complete_ms
        # No horizon is later than what has expired by the relay's own time to live.
        horizon_ms = max(0, min(progress.horizon_ms, self.complete_ms - self._ttl_ms))
        self.horizon_ms = horizon_ms or self.horizon_ms
        if self.since_ms <= horizon_ms:  # all that the start has passed over is gone
            self.since_ms = 0
        if horizon_ms and self._sweeps.is_due(len(self.positions)):
            for lane in [each for each in self.positions if each not in self._kept]:
                # Without a timestamp of its own, a lane has none later than this notice.
                if self.timestamps.setdefault(lane, progress.complete_ms) <= horizon_ms:
                    self._forget(lane)

    def _late(self, message: Message) -> bool:
        header, lane = message.header, message.header.namespace_id
        if lane in self.timestamps:
            self.timestamps[lane] = max(self.timestamps[lane], header.timestamp)
        self.gaps.fill(lane, header.seq)
        return not self.gaps.was_read(header.encode())

    def _reach(
        self, positions: Mapping[NamespaceId, int], timestamps: Mapping[NamespaceId, int]
    ) -> None:
        for lane, seq in positions.items():
            self._move(lane, seq)
            if lane in timestamps and self.positions.get(lane) == seq:
                self.timestamps.setdefault(lane, timestamps[lane])

    def rewind(self, lane: NamespaceId, seq: int) -> bool:
        """Set a lane back for the next subscription; False when it is not above ``seq``."""
        if self.positions.get(lane, 0) <= seq:
            return False
        self.positions[lane] = seq
        self._slot.pop(lane, None)
        return True

    def _message(self, message: Message) -> bool:
        header, lane = message.header, message.header.namespace_id
        before, (seq, known) = self.positions.get(lane, 0), self._slot.get(lane, (0, []))
        # A relay's archive sends a dropped lane again. No stored message had expired when its
        # stream began; that is judged by this relay's clock, since an earlier one may be wrong.
        archived = header.timestamp <= self.horizon_ms and message.expires_at <= self._began_ms
        if archived and lane not in self._slot:
            if lane in self.positions and lane not in self._kept:
                self._forget(lane)
            return False
        newest_ms = self.timestamps.get(lane, 0)
        anew = header.seq <= before and 0 < newest_ms < header.timestamp
        if header.content_id in known if header.seq == seq else header.seq <= before and not anew:
            return False
        if anew:
            self.positions[lane] = header.seq - 1
        self._slot[lane] = header.seq, [*(known if header.seq == seq else ()), header.content_id]
        self._move(lane, header.seq)
        self.timestamps[lane] = max(newest_ms, header.timestamp)
        return True

    def _move(self, namespace_id: NamespaceId, seq: int) -> None:
        if seq > self.positions.get(namespace_id, 0):  # over messages whose times are not known
            self.timestamps.pop(namespace_id, None)
        advance(self.positions, namespace_id, seq)
        if len(self.positions) > max(LANES_MAX, self._lanes_max):
            self._forget(next(each for each in self.positions if each not in self._kept))

    def _forget(self, lane: NamespaceId) -> None:
        del self.positions[lane]
        self._slot.pop(lane, None)
        self.timestamps.pop(lane, None)
        self.gaps.ranges.pop(lane, None)


def advance(positions: dict[NamespaceId, int], lane: NamespaceId, seq: int) -> None:
    """Raise a lane's position; ``positions`` stay in the order in which they moved."""
    if seq > positions.get(lane, -1):
        positions.pop(lane, None)
        positions[lane] = seq
