"""Reassembles payloads from their segments, in bounded memory.

Theory of operation
===================

*Decides*: which segments belong together, which are kept, which may be acknowledged, when a payload
is whole, and which partial one is given up.

*Does not know*: causal order, encryption, the network.

*Acknowledgement*: a payload's last segment may be acknowledged only once the payload is whole. Its
sender needs every segment acknowledged, so it is never told of a success that nobody has had.

*Room*: the partial payloads other than the largest share ``buffered_bytes_max``, so the largest can
always grow. Of a segment that does not fit, only the retrieval hint is kept. The segment that would
complete its payload is then postponed until the others are fetched, for one payload at a time. So a
payload that never ends delays no other. A segment that no store has is postponed until there is
room; if the largest payload stalls meanwhile, that is given up.

*Completed payloads* are remembered while segments that they did not need are still to come, which
would otherwise begin them again.

*Timers*: one for each partial payload, from its last new segment, and one while a segment waits for
room.

*Bounds*: `SegmentationConfig`. Memory is ``buffered_bytes_max``, the largest payload, and the one
that is being fetched.

*Deviations from the specification*: revision B, which has no length, leaves the padding of a
recovered last segment in the payload; here the hash finds it again (at most 16 tries).

Source: segmentation specification, revisions B and C; decision C4.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from enum import Enum
from typing import Final

from luxrelay.channel.actions import Acceptance, Postponed
from luxrelay.channel.params import SegmentationConfig
from luxrelay.channel.partial import (
    CompletedPayload,
    PartialPayload,
    SegmentSpan,
    name_of,
    place_of,
)
from luxrelay.channel.segments import Segment
from luxrelay.channel.state import Row, StateJournal, StateTable
from luxrelay.channel.wire import HistoryEntry


class Reason(Enum):
    """Why a partial payload was given up."""

    EXPIRED = "no new segment for too long"
    EVICTED = "other partial messages needed its place"
    HASH_MISMATCH = "its segments do not have the hash they claim"
    NOT_STORED = "its segments could not be fetched again"


@dataclass(frozen=True, slots=True)
class Complete:
    """A payload that has been reassembled."""

    sender_id: str
    """Whose."""
    payload: bytes
    """The bytes."""


@dataclass(frozen=True, slots=True)
class SetGivenUp:
    """A partial payload will not become whole."""

    sender_id: str
    """Whose."""
    payload_hash: bytes
    """The hash that identifies the payload."""
    reason: Reason
    """Why."""


@dataclass(frozen=True, slots=True)
class SegmentOrigin:
    """The message that a segment came in."""

    message_id: str = ""
    clock: int = 0
    """Its sender's clock."""
    hint: bytes = b""
    """Its name in a store; empty if none has it."""
    lost: Collection[str] = ()
    """The ids that it has waited for in vain."""


@dataclass(slots=True)
class SegmentationStats:
    """Counters of reassembly."""

    completed: int = 0
    """Payloads made whole."""
    recovered: int = 0
    """Completed payloads that needed parity segments."""
    duplicate: int = 0
    """Segments that were there already, or late."""
    mismatched: int = 0
    """Segments that contradict others of their payload."""
    given_up: int = 0
    """Partial payloads given up."""


Outcome = Complete | SetGivenUp
_UNKNOWN: Final = SegmentOrigin()


class Reassembly:
    """Puts segments together. The state of one participant in one channel.

    Args:
        config: Bounds and revision.
        journal: Where changes are written down.

    """

    def __init__(self, config: SegmentationConfig, journal: StateJournal) -> None:
        self._config = config
        self._journal = journal
        self._partial: OrderedDict[bytes, PartialPayload] = OrderedDict()
        """The one that was active last is last."""
        self._completed: OrderedDict[bytes, CompletedPayload] = OrderedDict()
        self._by_name: dict[bytes, list[SegmentSpan]] = {}
        self._size = 0
        self._fetching: PartialPayload | None = None
        self._full_since: float | None = None
        self._outcomes: list[Outcome] = []
        self.may_have_room = False
        """A postponed segment may be taken now; whoever offers them again resets this."""
        self.stats = SegmentationStats()

    # Inputs

    def offer(
        self, sender_id: str, data: bytes, now: float, origin: SegmentOrigin = _UNKNOWN
    ) -> tuple[Acceptance | Postponed, list[Outcome]]:
        """Return what became of a sender's segment, and which payloads have ended by it.

        Raises:
            SegmentError: the bytes are no segment of the configured revision.

        """
        segment = Segment.decode(data, self._config)
        found = self._payload_of(sender_id, segment, origin.clock)
        if isinstance(found, CompletedPayload):
            self._absorb_late(found, segment, origin.clock)
            return Acceptance.KEPT, []
        if not isinstance(found, PartialPayload):
            key = SegmentSpan.key_of(name_of(sender_id, segment), origin.clock)
            new = PartialPayload(key, sender_id=sender_id, head=segment, active_at=now)
            found = self._partial.get(key, new)  # a sender may repeat a clock
        answer = self._take(found, segment, data, origin, now)
        return answer, self._drain()

    def add(self, sender_id: str, data: bytes, now: float) -> list[Outcome]:
        """Add as `offer` does, for a caller that acknowledges nothing and has room."""
        return self.offer(sender_id, data, now)[1]

    def wake(self, now: float) -> list[Outcome]:
        """Give up the payloads that have timed out, or that stall while others wait for room."""
        timeout_s = self._config.set_timeout_ms / 1000
        while self._partial:
            oldest = next(iter(self._partial.values()))
            if oldest.active_at + timeout_s > now:
                break
            self._give_up(oldest, Reason.EXPIRED)
        stalled_at = self._stalled_at()
        if stalled_at is not None and stalled_at <= now:
            self._give_up(self._largest(), Reason.EVICTED)
        return self._drain()

    def wake_at(self) -> float | None:
        """Return when `wake` has something to do."""
        if not self._partial:
            return None
        oldest = next(iter(self._partial.values()))
        expires_at = oldest.active_at + self._config.set_timeout_ms / 1000
        stalled_at = self._stalled_at()
        return expires_at if stalled_at is None else min(expires_at, stalled_at)

    def restart_waits(self, now: float) -> None:
        """Begin all timeouts again, because we have not been receiving."""
        for found in self._partial.values():
            found.active_at = now

    def restore(self, rows: Iterable[Row], now: float) -> None:
        """Begin from what was kept; waiting times begin again, until `resume`.

        Args:
            rows: In the order of table and key; those of other parts are not looked at.
            now: Monotonic seconds.
        """
        sets: dict[bytes, bytes] = {}
        for row in rows:
            assert row.value is not None
            if row.table is StateTable.SETS:
                sets[row.key] = row.value
            elif row.table is StateTable.COMPLETED:
                self._remember(CompletedPayload.of_row(row.key, row.value))
            elif row.table in {StateTable.SEGMENTS, StateTable.STORED_SEGMENTS}:
                self._restore_segment(row, sets[row.key[:-3]], now)

    def resume(self, waited_s: Callable[[bytes], float]) -> None:
        """Count the time that each payload went without a segment before a restart."""
        for (name, _), found in zip(self.waits(), self._partial.values(), strict=True):
            found.active_at -= waited_s(name)
        for found in sorted(self._partial.values(), key=lambda each: each.active_at):
            self._partial.move_to_end(found.key)

    # Queries

    def waits(self) -> Iterator[tuple[bytes, float]]:
        """Yield for each payload a key that changes with each segment, and when the last came."""
        for key, one in self._partial.items():
            yield b"%s%d" % (key, one.size + len(one.stored)), one.active_at

    @property
    def held(self) -> int:
        """Payload bytes of partial messages."""
        return self._size

    def progress(self) -> list[tuple[str, int, int]]:
        """Return for each partial payload its sender, the segments held and the segments needed."""
        return [(one.sender_id, one.count, one.head.data_count) for one in self._partial.values()]

    # Taking a segment

    def _payload_of(self, sender_id: str, segment: Segment, clock: int) -> SegmentSpan | None:
        """Return the payload that a segment belongs to; None if it begins one."""
        place = place_of(segment)
        known = self._by_name.get(name_of(sender_id, segment), [])
        begun = [each for each in known if each.first_clock <= clock]
        for found in reversed(begun or known[:1]):
            if isinstance(found, CompletedPayload) and found.seen >> place & 1:
                continue
            return None if found.precedes(place, clock) else found
        return None

    def _take(
        self,
        found: PartialPayload,
        segment: Segment,
        data: bytes,
        origin: SegmentOrigin,
        now: float,
    ) -> Acceptance | Postponed:
        place, head = place_of(segment), found.head
        if (head.data_count, head.parity_count) != (segment.data_count, segment.parity_count):
            self.stats.mismatched += 1
            return Acceptance.UNCONFIRMED
        if place in found.pieces:
            self.stats.duplicate += 1
        elif place in found.stored:
            self._take_fetched(found, segment, data, now)
        elif found.count + 1 >= head.data_count:
            return self._take_final(found, segment, origin)
        elif self._fits(found, len(segment.payload)):
            self._note(found, place, origin.clock, now)
            self._keep(found, segment, data)
        elif origin.hint:
            self._note(found, place, origin.clock, now)
            self._leave_in_store(found, segment, origin)
        else:
            if self._full_since is None:
                self._full_since = now
            return Postponed()
        return Acceptance.UNCONFIRMED if place == found.places - 1 else Acceptance.KEPT

    def _take_final(
        self, found: PartialPayload, segment: Segment, origin: SegmentOrigin
    ) -> Acceptance | Postponed:
        """Complete a payload, once the segments that were left in a store are back."""
        if any(entry.message_id in origin.lost for entry in found.stored.values()):
            self._give_up(found, Reason.NOT_STORED)
            return Acceptance.UNCONFIRMED
        if found.stored:
            self._fetching = self._fetching or found
            found.waits_for_turn = self._fetching is not found
            return Postponed(() if found.waits_for_turn else tuple(found.stored.values()))
        place = place_of(segment)
        seen = sum(1 << each for each in found.pieces)
        if origin.message_id:  # a last segment that came early is unacknowledged, and comes again
            seen &= ~(1 << found.places - 1)
        seen |= 1 << place
        found.pieces[place] = segment.payload
        found.extend(place, origin.clock)
        payload = found.assemble(self._config.revision)
        if payload is None:
            self._give_up(found, Reason.HASH_MISMATCH)
            return Acceptance.UNCONFIRMED
        self._forget(found)
        if seen != (1 << found.places) - 1:
            completed = CompletedPayload(found.key, found.last_place, found.last_clock, seen=seen)
            self._remember(completed)
            self._journal.put(StateTable.COMPLETED, completed.key, completed.row())
        self.stats.completed += 1
        self.stats.recovered += found.last_place >= found.head.data_count
        self._outcomes.append(Complete(found.sender_id, payload))
        return Acceptance.KEPT

    def _take_fetched(
        self, found: PartialPayload, segment: Segment, data: bytes, now: float
    ) -> None:
        if found is not self._fetching:
            return
        place = place_of(segment)
        del found.stored[place]
        self._journal.remove(StateTable.STORED_SEGMENTS, found.segment_key(place))
        self._keep(found, segment, data)
        for each in [found, *(one for one in self._partial.values() if one.waits_for_turn)]:
            self._touch(each, now)

    def _fits(self, found: PartialPayload, size: int) -> bool:
        limit = self._config.buffered_bytes_max
        if self._size + size <= limit or not self._partial:
            return True
        largest = self._largest().size
        return found.size >= largest or self._size + size - max(largest, found.size + size) <= limit

    def _note(self, found: PartialPayload, place: int, clock: int, now: float) -> None:
        """Record the arrival of a new segment, which may begin its payload."""
        if found.key not in self._partial:
            if len(self._partial) >= self._config.sets_max:
                self._give_up(self._oldest_of_greediest(), Reason.EVICTED)
            self._open(found)
        found.extend(place, clock)
        self._touch(found, now)
        value = found.sender_id.encode() + b"\0" + found.last_clock.to_bytes(8, "big")
        self._journal.put(StateTable.SETS, found.key, value)

    def _keep(self, found: PartialPayload, segment: Segment, data: bytes) -> None:
        self._hold_bytes(found, segment)
        self._journal.put(StateTable.SEGMENTS, found.segment_key(place_of(segment)), data)

    def _leave_in_store(
        self, found: PartialPayload, segment: Segment, origin: SegmentOrigin
    ) -> None:
        place = place_of(segment)
        found.stored[place] = HistoryEntry(origin.message_id, origin.hint, found.sender_id)
        names = f"{origin.message_id}\0{origin.hint.hex()}\0".encode()
        head = replace(segment, payload=b"").encode(self._config.revision)
        self._journal.put(StateTable.STORED_SEGMENTS, found.segment_key(place), names + head)

    def _absorb_late(self, found: CompletedPayload, segment: Segment, clock: int) -> None:
        self.stats.duplicate += 1
        found.seen |= 1 << place_of(segment)
        found.extend(place_of(segment), clock)
        if found.seen == (1 << segment.data_count + segment.parity_count) - 1:
            self._forget_completed(found)
        else:
            self._journal.put(StateTable.COMPLETED, found.key, found.row())

    # The tables

    def _restore_segment(self, row: Row, set_value: bytes, now: float) -> None:
        assert row.value is not None
        key, data, names = row.key[:-3], row.value, list[bytes]()
        if row.table is StateTable.STORED_SEGMENTS:
            *names, data = data.split(b"\0", 2)
        segment = Segment.decode(data, self._config)
        sender, _, clock = set_value.partition(b"\0")
        if (found := self._partial.get(key)) is None:
            found = PartialPayload(key, sender_id=sender.decode(), head=segment, active_at=now)
            self._open(found)
        place = place_of(segment)
        found.extend(place, int.from_bytes(clock, "big") if clock else found.last_clock)
        if names:
            hint = bytes.fromhex(names[1].decode())
            found.stored[place] = HistoryEntry(names[0].decode(), hint, found.sender_id)
        else:
            self._hold_bytes(found, segment)

    def _hold_bytes(self, found: PartialPayload, segment: Segment) -> None:
        found.pieces[place_of(segment)] = segment.payload
        found.size += len(segment.payload)
        self._size += len(segment.payload)

    def _touch(self, found: PartialPayload, now: float) -> None:
        found.active_at = now
        self._partial.move_to_end(found.key)

    def _largest(self) -> PartialPayload:
        return max(self._partial.values(), key=lambda each: each.size)

    def _oldest_of_greediest(self) -> PartialPayload:
        """Return the least active payload of the sender that has begun the most."""
        counts = Counter(each.sender_id for each in self._partial.values())
        return max(self._partial.values(), key=lambda each: counts[each.sender_id])

    def _stalled_at(self) -> float | None:
        if self._full_since is None:
            return None
        since = max(self._full_since, self._largest().active_at)
        return since + self._config.stall_timeout_ms / 1000

    def _open(self, found: PartialPayload) -> None:
        self._partial[found.key] = found
        self._index(found)

    def _remember(self, found: CompletedPayload) -> None:
        if (earlier := self._completed.get(found.key)) is not None:
            self._forget_completed(earlier)
        self._completed[found.key] = found
        self._index(found)
        if len(self._completed) > self._config.completed_max:
            self._forget_completed(next(iter(self._completed.values())))

    def _index(self, found: SegmentSpan) -> None:
        known = self._by_name.setdefault(found.name, [])
        known.append(found)
        known.sort(key=lambda each: each.first_clock)

    def _unindex(self, found: SegmentSpan) -> None:
        known = [each for each in self._by_name.pop(found.name) if each is not found]
        if known:
            self._by_name[found.name] = known

    def _forget_completed(self, found: CompletedPayload) -> None:
        del self._completed[found.key]
        self._unindex(found)
        self._journal.remove(StateTable.COMPLETED, found.key)

    def _give_up(self, found: PartialPayload, reason: Reason) -> None:
        self._forget(found)
        self.stats.given_up += 1
        self._outcomes.append(SetGivenUp(found.sender_id, found.head.payload_hash, reason))

    def _forget(self, found: PartialPayload) -> None:
        """Drop a payload and its rows; one of a single segment has none."""
        if self._partial.get(found.key) is not found:
            return
        del self._partial[found.key]
        self._unindex(found)
        self._size -= found.size
        self._journal.remove(StateTable.SETS, found.key)
        for place in found.pieces:
            self._journal.remove(StateTable.SEGMENTS, found.segment_key(place))
        for place in found.stored:
            self._journal.remove(StateTable.STORED_SEGMENTS, found.segment_key(place))
        if found is self._fetching:
            self._fetching = None
        self._full_since = None
        self.may_have_room = True

    def _drain(self) -> list[Outcome]:
        outcomes, self._outcomes = self._outcomes, []
        return outcomes
