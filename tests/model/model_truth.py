"""What is true of a relay and of a subscriber, in dictionaries; no code of the store is used.

`Truth` sees each message that comes to a relay with its verdict, refuses a verdict that the rules
do not allow, and keeps the rows that follow. Which messages a full relay evicts is the relay's
choice; the model demands that it has a quota and counts them.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from model_relays import TTL_MS

from luxrelay.bus import Code, MsgHeader, Verdict
from luxrelay.bus.seq_ranges import ToldGaps
from luxrelay.sync.following import (
    Followed,
    FollowedBeyond,
    FollowedDisplaced,
    FollowedDropped,
    FollowedLive,
    FollowedWaiting,
)

TOLERANCE_MS = 30_000
TURN_MS = 500
"""A payload that has been refused for so long gets a turn."""
ABSENT_MS = 1500
"""After so long without a request its sender has given up."""
Slot = tuple[bytes, int]


class Row(NamedTuple):
    """A message at one relay."""

    header: MsgHeader
    blob: bytes
    expires_at: int


def slot_of(header: MsgHeader) -> Slot:
    """Return lane and sequence."""
    return header.namespace_id, header.seq


def members(spans: Iterable[Any]) -> list[int]:
    """Return the sequences of inclusive ranges, in their order."""
    return [seq for first, last in spans for seq in range(first, last + 1)]


@dataclass
class Truth:
    """One relay."""

    tight: bool = False
    """It has a quota of a few messages."""
    rows: dict[Slot, Row] = field(default_factory=dict)
    latest: Counter[bytes] = field(default_factory=Counter)
    floor: Counter[bytes] = field(default_factory=Counter)
    newest_ms: Counter[bytes] = field(default_factory=Counter)
    floor_ms: Counter[bytes] = field(default_factory=Counter)
    """The newest timestamp that each lane has lost."""
    fresh: list[MsgHeader] = field(default_factory=list)
    """Stored during this step."""
    displaced: list[MsgHeader] = field(default_factory=list)
    """Lost their slots during this step."""
    rivals: set[bytes] = field(default_factory=set)
    """Content ids that first came during this step, for a slot that another message had."""
    losers: dict[bytes, Row] = field(default_factory=dict)
    """Kept beside the slots that they lost, by content id."""
    receipts: dict[bytes, Row] = field(default_factory=dict)
    """Acknowledged since its start, by digest."""
    stops: dict[bytes, Code] = field(default_factory=dict)
    """The refusal behind which a lane takes no more of a client's current request."""
    waiters: dict[tuple[bytes, bytes], tuple[int, int]] = field(default_factory=dict)
    """When a payload first and last began a request that lost, by lane and payload."""
    gone: int = 0
    """Rows expired or evicted since its start."""
    started_ms: int = 0
    caught_up: bool = False
    jumped: bool = False
    """Its clock was set since its start."""
    believed_ms: int | None = 0
    """Error of its clock at its start; None once a deletion cycle has seen another."""

    def served(self, lane: bytes, now_ms: int) -> dict[int, Row]:
        """Return the rows of a lane that are not past their time, ascending."""
        found = {seq: row for (name, seq), row in self.rows.items() if name == lane}
        return {seq: found[seq] for seq in sorted(found) if found[seq].expires_at > now_ms}

    def floor_due(self, lane: bytes, now_ms: int) -> int:
        """Return the floor that a deletion cycle would leave."""
        past = (s for (n, s), row in self.rows.items() if n == lane and row.expires_at <= now_ms)
        return max([self.floor[lane], *past])

    def serves(self, header: MsgHeader, now_ms: int) -> bool:
        """Return whether readers get this very message."""
        row = self.rows.get(slot_of(header))
        return row is not None and row.header == header and row.expires_at > now_ms

    def contiguous(self, lane: bytes) -> int:
        """Return the highest sequence with no hole above the floor (P25)."""
        seq = self.floor[lane]
        while (lane, seq + 1) in self.rows:
            seq += 1
        return seq

    def judged(self, door: str, row: Row, verdict: Verdict, now_ms: int, *, evicted: bool) -> None:
        """Take a message that came; ``evicted`` when rows made room during its batch."""
        header, (lane, seq) = row.header, slot_of(row.header)
        old = self.rows.get((lane, seq))
        same = old is not None and old.header == header
        lives = old is not None and old.expires_at > now_ms
        lower = lives and old.header.content_id < header.content_id
        beaten = old is not None and not same and (door == "publish" or lower)
        ahead_ms = header.timestamp - now_ms
        untimely = door != "sync" and abs(ahead_ms) > TOLERANCE_MS
        expired = row.expires_at <= now_ms
        stop = self.stops.get(lane)
        # Behind a lost slot, a message whose own slot is taken still gets CONTENTION.
        behind = stop is Code.TIMESTAMP_INVALID or (stop is not None and (old is None or evicted))
        allowed = {
            Code.OK: stop is None
            and not (expired or untimely)
            and (evicted or not (same or beaten)),
            Code.DUPLICATE: same,
            Code.CONTENTION: beaten and stop is not Code.TIMESTAMP_INVALID,
            Code.SEQUENCE_GAP: behind and not (untimely or (same and lives)),
            Code.RATE_LIMITED: door == "publish" and not (same and lives),  # see `note_turn`
            Code.EXPIRED: expired or (same and not lives),
            Code.STORE_FULL: self.tight and stop is None,
            Code.TIMESTAMP_INVALID: untimely or ahead_ms > TOLERANCE_MS,
        }
        assert allowed.get(verdict.code), f"{door} of {seq}: {verdict.code.name} {verdict.reason}"
        is_kept = verdict.accepted or (verdict.code is Code.CONTENTION and door != "publish")
        if is_kept and lives and not same and header.content_id not in self.losers:
            self.rivals.add(header.content_id)
        if verdict.code is Code.CONTENTION and door != "publish":
            self.losers[header.content_id] = row
        if verdict.accepted:
            if lives and not same:
                self.losers[old.header.content_id] = old
            if lives and not (same or evicted):
                self.displaced.append(old.header)
            self.rows.pop((lane, seq), None)
            if seq <= self.floor[lane] and 0 < self.floor_ms[lane] < header.timestamp:
                self._begin_again(lane, seq)
            self.rows[lane, seq] = row
            self.newest_ms[lane] = max(header.timestamp, self.newest_ms[lane])
            self.latest[lane] = max(seq, self.latest[lane])
            self.fresh.append(header)

    def note_stop(self, header: MsgHeader, code: Code) -> None:
        """Stop a lane at a client's message that must be signed again, so that order is kept."""
        old = self.rows.get(slot_of(header))
        is_stored = old is not None and old.header == header
        if code is Code.CONTENTION or (code is Code.TIMESTAMP_INVALID and not is_stored):
            self.stops[header.namespace_id] = code

    def note_turn(self, first: Row, codes: list[Code], now_ms: int) -> None:
        """Take a client's request in one lane; it waits only for another that keeps losing."""
        lane = first.header.namespace_id
        self.waiters = {k: v for k, v in self.waiters.items() if abs(now_ms - v[1]) < ABSENT_MS}
        own = lane, first.blob
        if waits := Code.RATE_LIMITED in codes:
            assert Code.OK not in codes, "a message is stored during another's turn"
            due = (k for k, (since, last) in self.waiters.items() if last - since >= TURN_MS)
            assert any(k[0] == lane and k != own for k in due), "a wait for nobody's turn"
        if waits or codes[0] is Code.CONTENTION:
            self.waiters[own] = self.waiters.get(own, (now_ms,))[0], now_ms
        elif codes[0] is Code.OK:
            self.waiters.pop(own, None)

    def _begin_again(self, lane: bytes, seq: int) -> None:
        if self.latest[lane] <= self.floor[lane]:
            self.latest[lane] = max([seq - 1, *(s for name, s in self.rows if name == lane)])
        self.floor[lane] = seq - 1
        if not any(name == lane for name, _ in self.rows):
            self.floor[lane] = self.latest[lane] = self.floor_ms[lane] = 0

    def forget(self, slots: Iterable[Slot]) -> None:
        """Rows are gone, and nothing at or below them is expected (P25)."""
        for lane, seq in list(slots):
            timestamp = self.rows.pop((lane, seq)).header.timestamp
            self.floor[lane] = max(seq, self.floor[lane])
            self.floor_ms[lane] = max(timestamp, self.floor_ms[lane])
            if not any(name == lane for name, _ in self.rows):
                self.floor_ms[lane] = self.newest_ms[lane]
            self.gone += 1

    def expire(self, now_ms: int) -> None:
        """Every row past its time is gone (P14)."""
        self.forget(slot for slot, row in self.rows.items() if row.expires_at <= now_ms)

    def fate(self, acknowledged: Row, now_ms: int) -> tuple[str, bytes]:
        """Return what a receipt says now, and the winner of its slot."""
        row = self.rows.get(slot_of(acknowledged.header))
        if row is not None and row.header != acknowledged.header:
            return "superseded", row.header.content_id
        if (row or acknowledged).expires_at <= now_ms:
            return "expired", b""
        return ("evicted" if row is None else "stored"), b""


def row_of(header: MsgHeader, blob: bytes, received_ms: int) -> Row:
    """Return the row of a message that comes (P14)."""
    return Row(header, blob, min(received_ms, header.timestamp) + TTL_MS)


@dataclass
class Subscriber:
    """An application that keeps its positions and told gaps from relay to relay."""

    positions: Counter[bytes] = field(default_factory=Counter)
    gaps: ToldGaps = field(default_factory=ToldGaps)
    told: dict[bytes, Slot] = field(default_factory=dict)
    """By content id."""
    streamed: set[bytes] = field(default_factory=set)
    """Content ids that this stream has brought in order."""
    brought: set[bytes] = field(default_factory=set)
    """Content ids that this stream has brought, also late."""
    retracted: set[bytes] = field(default_factory=set)
    """Content ids that this stream has reported as displaced."""
    watched: set[Slot] = field(default_factory=set)
    """Slots told, or told as missing, on this stream: whatever comes into them is due as late."""
    given_up: set[Slot] = field(default_factory=set)
    """Slots told as expired or evicted on this stream. That is final for the deleted messages, but
    one that is newer than all of its lane was signed again, and is due."""
    newest_ms: Counter[bytes] = field(default_factory=Counter)
    """The newest timestamp that the relay had in each lane when this stream was last read."""
    relay: Any = None
    events: Any = None

    def leave(self) -> None:
        """End its stream."""
        if self.events is not None:
            self.events.close()
        self.relay = self.events = None
        self.watched.clear()
        self.given_up.clear()
        self.newest_ms.clear()
        self.streamed.clear()
        self.brought.clear()
        self.retracted.clear()

    def replay(self, truth: Truth, seen: Counter[str]) -> None:
        """Read a new stream until it is live."""
        for event in self.events:
            if isinstance(event, FollowedLive):
                return
            self._event(event, truth, seen)

    def listen(self, truth: Truth, seen: Counter[str]) -> None:
        """Read up to the next beat: nothing is untrue, repeated, or left out in silence."""
        now_ms, dropped = self.relay.now_ms, 0
        due = list(filter(self._is_due, truth.fresh))
        self.newest_ms = truth.newest_ms.copy()
        for event in iter(self.events.__next__, None):
            if isinstance(event, FollowedDropped):
                dropped += event.late
            else:
                self._event(event, truth, seen)
        seen["told drops"] += dropped
        missed = [h.seq for h in due if truth.serves(h, now_ms) and h.content_id not in self.told]
        assert len(missed) <= dropped, f"a subscriber is not told of {missed}"
        lost = self.streamed.intersection(header.content_id for header in truth.displaced)
        assert lost <= self.retracted, "a delivered message is displaced in silence"
        # Under a clock that jumped, rows are withheld and not given up.
        for lane, latest in () if truth.jumped else truth.latest.items():
            assert self.positions[lane] >= latest, f"the lane's end, {latest}, passes in silence"

    def _is_due(self, header: MsgHeader) -> bool:
        lane, seq = slot = slot_of(header)
        is_signed_again = slot in self.given_up and 0 < self.newest_ms[lane] < header.timestamp
        return seq > self.positions[lane] or slot in self.watched or is_signed_again

    def _event(self, event: Any, truth: Truth, seen: Counter[str]) -> None:
        now_ms = self.relay.now_ms
        if isinstance(event, Followed):
            self._message(event, truth, now_ms)
            seen["late messages"] += event.late
        elif isinstance(event, FollowedBeyond):
            self._beyond(event, truth)
            seen["told signed again" if event.anew else "told beyond"] += 1
        elif isinstance(event, FollowedDisplaced):
            row = truth.rows.get((event.namespace_id, event.seq))
            assert row is None or row.header.content_id != event.content_id, f"{event} is held"
            self.retracted.add(event.content_id)
            seen["told displaced"] += 1
        elif isinstance(event, FollowedWaiting):
            self._waiting(event, truth, now_ms)
            seen["told ends"] += 1
        else:
            self._gap(event, truth, now_ms)
            seen["told gaps"] += 1

    def _beyond(self, event: FollowedBeyond, truth: Truth) -> None:
        lane = event.namespace_id
        if not event.anew:
            assert truth.latest[lane] < event.position, "not beyond the head"
            return
        assert event.held < event.position == self.positions[lane], f"{event} goes not back"
        self.positions[lane] = event.held
        self.told = {c: (n, s) for c, (n, s) in self.told.items() if n != lane or s <= event.held}

    def _waiting(self, end: FollowedWaiting, truth: Truth, now_ms: int) -> None:
        lane = end.namespace_id
        assert end.first == self.positions[lane] + 1, f"{end} is not behind the position"
        assert max(truth.served(lane, now_ms), default=0) < end.first, f"{end} is held"

    def _message(self, event: Followed, truth: Truth, now_ms: int) -> None:
        header = MsgHeader.decode(event.message.header)
        lane, seq = slot_of(header)
        if truth.serves(header, now_ms):
            row = truth.rows[lane, seq]
        else:
            row = truth.losers.get(header.content_id) if event.late else None
            assert row is not None, f"{seq} is told and not held"
            assert row.expires_at > now_ms, f"the loser of {seq} has expired"
        # Without `handled` the relay cannot know that another has brought what it has just got.
        may_repeat = event.late and header.content_id in truth.rivals - self.brought
        assert event.message.blob == row.blob, f"{seq} has another blob"
        assert may_repeat or header.content_id not in self.told, f"{seq} is told twice"
        self.brought.add(header.content_id)
        if not event.late:
            assert seq == self.positions[lane] + 1, f"{seq} follows {self.positions[lane]}"
            self.positions[lane] = seq
            self.watched.add((lane, seq))
            self.streamed.add(header.content_id)
        self.told[header.content_id] = lane, seq

    def _gap(self, gap: Any, truth: Truth, now_ms: int) -> None:
        lane, seqs = gap.namespace_id, range(gap.first, gap.last + 1)
        assert gap.first <= self.positions[lane] + 1, f"{gap} leaves something out"
        if gap.last > self.positions[lane]:
            assert truth.served(lane, now_ms).keys().isdisjoint(seqs), f"{gap} is held"
            self.positions[lane] = gap.last
        if gap.reason in {"expired", "evicted"}:
            assert gap.last <= truth.floor_due(lane, now_ms), f"{gap} is expected still"
            self.given_up.update((lane, seq) for seq in seqs)
        else:
            self.watched.update((lane, seq) for seq in seqs)
