"""`SubscriberPosition`: what a subscriber's application has handled of its topics.

It is saved as a snapshot followed by records, both JSON:

- ``[lane, sequence, timestamp, id]``: a message that came in order was handled. Applying it twice,
  or after later ones, changes nothing. Version 2 has no id.
- ``[lane, sequence, checkpoint, gaps]``: the whole state of one lane, after any other change. The
  checkpoint is a sequence and a timestamp, followed by the origin, the quiet gaps, a list of
  `HandledLane.told_ms` and the former ranges, and any doubt. A late message adds its id and
  timestamp.
- ``[id, ranges]``: the records of a pack with these indexes were handled.
- ``[id]``: a content of a contested slot was handled, or a partner's loss reported.
- ``[zeros, null, [complete, horizon, topic…], []]``: the topics were read up to a `Progress`.

It decides nothing: it applies the items of a `LaneTable` as the application handles them.
A lane is retired when the horizon of its topic has passed its newest message and it has no open
gap. That needs no record: a lane that a later run finds again is retired again. There is no I/O.

A position keeps the ends of the last 8,192 lanes that have passed the horizon, to see a hole if one
goes on. Beyond the relay's ``positionsMax`` (at least 100,000), the longest idle lanes are dropped
earlier, and may be repeated. A subscriber remembers the last 1,024 gaps of a lane.
"""

import json
from collections import OrderedDict
from collections.abc import Collection, Iterable
from dataclasses import astuple, dataclass
from itertools import islice
from typing import Any, Final

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.model.events import Progress
from luxrelay.bus.model.requests import HANDLED_BYTES
from luxrelay.bus.seq_ranges import GAPS_MAX, SeqRanges, minus, union, without
from luxrelay.client.core.owners.values import saved_of_json, saved_to_json
from luxrelay.client.core.owners.watch import SavedPolicies
from luxrelay.client.core.reader.handled import HandledMessages, short_id
from luxrelay.client.core.reader.saved import Doubt, HandledLane, RetiredLanes
from luxrelay.client.core.subscriptions.handled_records import HandledRecords, Records
from luxrelay.client.values import Message

PROGRESS: Final = bytes(NAMESPACE_BYTES).hex()
"""Stands for the lane in a record of progress."""


def message_record(header: MsgHeader) -> bytes:
    """Return the record of a message that came in order."""
    lane, name = header.namespace_id.hex(), short_id(header).hex()
    return f'["{lane}",{header.seq},{header.timestamp},"{name}"]'.encode()


def lane_record(lane: HandledLane, *late: str | int) -> bytes:
    """Return the record of a lane's whole state."""
    checkpoint = lane.dated_seq, lane.newest_ms, lane.origin, lane.quiet, _past(lane)
    state = lane.seq, (*checkpoint, *(lane.doubt or ())), lane.gaps
    return json.dumps([lane.name.hex(), *state, *late], separators=(",", ":")).encode()


def _past(lane: HandledLane) -> tuple[object, ...]:
    return (lane.told_ms, *lane.former) if lane.told_ms or lane.former else ()


def _lane(digits: str) -> NamespaceId:
    return NamespaceId(from_hex(digits, NAMESPACE_BYTES))


def _ranges(value: Any) -> SeqRanges:
    return union((int(first), int(last)) for first, last in value)[-GAPS_MAX:] if value else ()


@dataclass(slots=True)
class TopicProgress:
    """How far a topic or a pattern was read, in Unix milliseconds by the relays' clocks."""

    complete_ms: int
    """All that was stored by then is handled."""
    horizon_ms: int = 0
    """Lanes whose newest message is dated up to here were handled, and may have been dropped."""
    passed_ms: int = 0
    """Messages dated up to here had expired before the first run, so they are no gap."""


class SubscriberPosition:
    """A record for each lane, and the times of each topic."""

    def __init__(self, topics: Collection[NamespaceId] = ()) -> None:
        self.lanes: OrderedDict[NamespaceId, HandledLane] = OrderedDict()
        """The lane that moved last is last. Parents are known only if there are several topics."""
        self.ids, self.retired = HandledMessages(), RetiredLanes()
        self.packs = HandledRecords()
        self.since_ms: dict[NamespaceId, int] = {}
        """`Place.since_ms` of the topics that began with their last messages or at a time."""
        self.start_ms: dict[NamespaceId, int] = {}
        """`TopicStart.start_ms` of the topics that did not begin at the earliest message."""
        self.progress: dict[NamespaceId, TopicProgress] = {}
        self.topics = topics
        """The topics or patterns that it has positions of, also from earlier runs."""
        self.policies: SavedPolicies = {}
        """Kept also by a run without ``owners``, so that no relay can lead a later one back."""

    def set(self, lane: HandledLane) -> None:
        """Replace the record of a lane."""
        old, parent = self.lanes.get(lane.name), lane.parent
        self.lanes[lane.name], lane.parent = lane, old.parent if old else None
        self.note_parent(lane, parent)
        if lane.quiet:  # the table leaves in it what has been filled since
            lane.quiet = minus(lane.quiet, minus(lane.quiet, lane.gaps))
        if old and lane.seq > old.seq:
            self.lanes.move_to_end(lane.name)

    def handled(self, message: Message) -> list[bytes]:
        """Move past a message, or take it out of its gap; return the records of that."""
        header, name = message.header, short_id(message.header)
        self.packs.discard(name)
        if message.contested:  # the slot's other content may still be owed
            return self.remember(name)
        lane = self._pass(header.namespace_id, header.seq, header.timestamp)
        self.note_parent(lane, message.parent)
        self.ids.add(name, header.timestamp)
        return [lane_record(lane, name.hex(), header.timestamp)] if message.late else []

    def remember(self, name: bytes) -> list[bytes]:
        """Note something that relays send on every connection; return its record if it is new."""
        return [b'["%b"]' % name.hex().encode()] * self.ids.add_contested(name)

    def _get(self, name: NamespaceId) -> HandledLane:
        return self.lanes.get(name) or self.lanes.setdefault(name, HandledLane(name))

    def _pass(self, name: NamespaceId, seq: int, time_ms: int) -> HandledLane:
        if seq > (lane := self._get(name)).seq:
            self.lanes.move_to_end(name)
        lane.advance(seq, time_ms)
        if lane.quiet:
            lane.quiet = without(lane.quiet, seq)
        return lane

    def note_parent(self, lane: HandledLane, parent: NamespaceId | None) -> None:
        """Remember a lane's topic, whose horizon may differ from that of the others."""
        if len(self.topics) > 1 and parent in self.topics:
            lane.parent = parent

    def advance_to(self, progress: Progress, topics: Collection[NamespaceId]) -> bytes:
        """Note that all before a notice was handled; return the record of that."""
        for topic in topics:
            known = self.progress.setdefault(topic, TopicProgress(0))
            known.complete_ms = progress.complete_ms or known.complete_ms
            known.horizon_ms = progress.horizon_ms or known.horizon_ms
            if self.since_ms.get(topic, 0) <= known.horizon_ms:
                self.since_ms.pop(topic, None)
        state = [progress.complete_ms, progress.horizon_ms, *(each.hex() for each in topics)]
        return json.dumps([PROGRESS, None, state, []], separators=(",", ":")).encode()

    def horizon_ms(self, topics: Iterable[NamespaceId]) -> int:
        """Return the lowest horizon of some topics."""
        known = (self.progress.get(each) for each in topics)
        return min((each.horizon_ms if each else 0 for each in known), default=0)

    def prune(self, lanes_max: int, unknown: Iterable[NamespaceId]) -> None:
        """Retire the lanes that the horizon has passed, then drop those that moved longest ago.

        Args:
            lanes_max: How many may stay.
            unknown: The topics that a lane may belong to which is not in `parents`.
        """
        topics, lowest_ms = self.topics, self.horizon_ms(unknown)
        self.progress = {x: each for x, each in self.progress.items() if x in topics}
        self.since_ms = {x: each for x, each in self.since_ms.items() if x in topics}
        self.start_ms = {x: each for x, each in self.start_ms.items() if x in topics}
        horizons = {each: self.horizon_ms([each]) for each in topics}
        now_ms = max((x.complete_ms for x in self.progress.values() if x.horizon_ms), default=0)
        for lane in [each for each in self.lanes.values() if each.name not in topics]:
            horizon_ms = lowest_ms if lane.parent is None else horizons.get(lane.parent)
            if horizon_ms is None or lane.is_blank:  # its topic has left, or it says nothing
                self.retired.discard(self.lanes.pop(lane.name).name)
            elif lane.is_behind(horizon_ms, now_ms):
                self.retired.add(self.lanes.pop(lane.name))
        idle = (each for each in self.lanes if each not in topics)
        for name in list(islice(idle, max(0, len(self.lanes) - lanes_max))):
            del self.lanes[name]  # its gaps are reported again when it is read again
            self.retired.discard(name)

    def snapshot(self) -> dict[str, Any]:
        """Return the state of all lanes, after `prune`."""
        lanes = {name.hex(): each for name, each in self.lanes.items()}
        by_topic: dict[str, list[str]] = {}
        for name, each in lanes.items():
            if each.parent is not None:
                by_topic.setdefault(each.parent.hex(), []).append(name)
        return {
            "positions": {name: each.seq for name, each in lanes.items()},
            "checkpoints": {x: (y.dated_seq, y.newest_ms) for x, y in lanes.items() if y.newest_ms},
            "gaps": [[name, *gap] for name, each in lanes.items() for gap in each.gaps],
            "origins": {name: each.origin for name, each in lanes.items() if any(each.origin)},
            "since": {topic.hex(): time_ms for topic, time_ms in self.since_ms.items()},
            "starts": {topic.hex(): time_ms for topic, time_ms in self.start_ms.items()},
            "quiet": {name: each.quiet for name, each in lanes.items() if each.quiet},
            "past": {name: past for name, each in lanes.items() if (past := _past(each))},
            "doubts": {name: each.doubt for name, each in lanes.items() if each.doubt},
            "handled": self.ids.snapshot(),
            "packs": self.packs.snapshot(),
            "retired": self.retired.snapshot(),
            "progress": {topic.hex(): astuple(each) for topic, each in self.progress.items()},
            "lanes": by_topic,
        } | ({"policies": saved_to_json(self.policies)} if self.policies else {})

    def restore(self, snapshot: Any, records: Iterable[Any]) -> None:
        """Load a snapshot and the records after it, which `load_position` has converted."""
        checkpoints, origins, quiet, past, doubts = (
            snapshot[x] for x in ("checkpoints", "origins", "quiet", "past", "doubts")
        )
        gaps: dict[str, list[Any]] = {}
        for name, *gap in snapshot["gaps"]:
            gaps.setdefault(name, []).append(gap)
        for name, seq in snapshot["positions"].items():
            ranges = quiet.get(name, ()), past.get(name, ())
            rest = origins.get(name, (0, 0)), *ranges, *doubts.get(name, ())
            self._restore_lane(
                name, int(seq), (*checkpoints.get(name, (0, 0)), *rest), gaps.get(name, ())
            )
        self.since_ms = {_lane(topic): int(ms) for topic, ms in snapshot["since"].items()}
        self.start_ms = {_lane(topic): int(ms) for topic, ms in snapshot["starts"].items()}
        for topic, times in snapshot["progress"].items():
            self.progress[_lane(topic)] = TopicProgress(*map(int, times))
        for topic, names in snapshot["lanes"].items():
            parent = _lane(topic)
            for name in names:
                self._get(_lane(name)).parent = parent
        self.policies |= saved_of_json(snapshot.get("policies", {}))
        self.ids.restore(snapshot["handled"])
        self.retired.restore(snapshot["retired"])
        for pack in snapshot["packs"].items():
            self.packs.add(Records.of(*pack))
        for each in records:
            self._restore_record(each)

    def _restore_record(self, value: Any) -> None:
        match value:
            case [lane, seq, checkpoint, gaps, name, time_ms]:
                self._restore_lane(lane, seq, checkpoint, gaps)
                self.ids.add(self._whole(name), int(time_ms))
            case [marker, None, [complete_ms, horizon_ms, *topics], []] if marker == PROGRESS:
                progress = Progress(int(complete_ms), int(horizon_ms))
                self.advance_to(progress, list(map(_lane, topics)))
            case [name]:
                self.ids.add_contested(self._whole(name))
            case [name, indexes]:
                self.packs.add(Records.of(name, indexes))
            case [lane, seq, int(time_ms), *names]:
                self._pass(_lane(lane), seq, time_ms)
                for name in names:
                    self.ids.add(self._whole(name), time_ms)
            case _:
                self._restore_lane(*value)

    def _whole(self, digits: str) -> bytes:
        """Return the id of a message that is handled with all its records."""
        self.packs.discard(name := from_hex(digits, HANDLED_BYTES))
        return name

    def _restore_lane(self, name: str, seq: int, checkpoint: Any, gaps: Any) -> None:
        dated_seq, newest_ms, (origin_seq, origin_ms), quiet, past, *doubt = checkpoint
        dated = int(dated_seq), int(newest_ms)
        origin = int(origin_seq), int(origin_ms)
        own = self._get(_lane(name)).name
        lane = HandledLane(own, None, int(seq), *dated, origin, _ranges(gaps), _ranges(quiet))
        if past:
            lane.told_ms = int(past[0])
            lane.former = tuple((int(first), int(last), int(ms)) for first, last, ms in past[1:])
        if doubt:
            last, date_ms, unread_to, found_ms = map(int, doubt[:4])
            lane.doubt = Doubt(last, date_ms, unread_to, found_ms, _ranges(doubt[4]))
        self.set(lane)
