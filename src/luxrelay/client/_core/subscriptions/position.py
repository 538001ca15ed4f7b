"""`SubscriberPosition`: what a subscriber's application has handled of its topics.

It is saved as a snapshot followed by records, both JSON:

- ``[lane, sequence, timestamp, id]``: a message that came in order was handled. Applying it twice,
  or after later ones, changes nothing. Version 2 has no id.
- ``[lane, sequence, checkpoint, gaps]``: the whole state of one lane, after any other change. The
  checkpoint is a sequence and a timestamp, followed by the origin and the quiet gaps. A late
  message adds its id and timestamp.
- ``[id]``: a content of a contested slot was handled.
- ``[zeros, null, [complete, horizon, topic…], []]``: the topics were read up to a `Progress`.
  Release 0.2.0 takes it for the checkpoint of a lane without a position, and drops it.

It decides nothing: it applies the items of a `LaneTable` as the application handles them.
A lane is retired when the horizon of its topic has passed its newest message and it has no open
gap. That needs no record: a lane that a later run finds again is retired again. There is no I/O.
"""

from __future__ import annotations

import json
from collections import OrderedDict
from collections.abc import Collection, Iterable
from dataclasses import astuple, dataclass
from itertools import islice
from typing import Any, Final

from luxrelay._model.events import Progress
from luxrelay._model.requests import HANDLED_BYTES
from luxrelay._parsing.wire import from_hex
from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.seq_ranges import SeqRanges, ToldGaps, minus, within
from luxrelay.client._core.reader.actions import LaneSnapshot
from luxrelay.client._core.reader.handled import HandledMessages, short_id
from luxrelay.client._core.reader.retired import RetiredEnd, RetiredLanes
from luxrelay.client.session import advance
from luxrelay.client.values import Message

_PROGRESS: Final = bytes(NAMESPACE_BYTES).hex()
"""Stands for the lane in a record of progress."""


def message_record(header: MsgHeader) -> bytes:
    """Return the record of a message that came in order."""
    lane, name = header.namespace_id.hex(), short_id(header).hex()
    return f'["{lane}",{header.seq},{header.timestamp},"{name}"]'.encode()


def _lane(digits: str) -> NamespaceId:
    return NamespaceId(from_hex(digits, NAMESPACE_BYTES))


def _ranges(value: Any) -> SeqRanges:
    return [(int(first), int(last)) for first, last in value]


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
    """Sequences, checkpoints and open gaps, by lane."""

    def __init__(self, topics: Collection[NamespaceId] = ()) -> None:
        self.sequences: dict[NamespaceId, int] = OrderedDict()
        """Up to here all is handled or a gap; the lane that moved last is last."""
        self.checkpoints: dict[NamespaceId, tuple[int, int]] = {}
        """`Lane.dated_seq` and `Lane.newest_ms`."""
        self.gaps = ToldGaps()
        self.quiet: dict[NamespaceId, SeqRanges] = {}
        self.ids, self.retired = HandledMessages(), RetiredLanes()
        self.origins: dict[NamespaceId, tuple[int, int]] = {}
        """The sequences that the start has passed over, each with the time of that.

        A lane of which no timestamp is known gets a time here, by which it is retired.
        """
        self.since_ms: dict[NamespaceId, int] = {}
        """`Place.since_ms` of the topics that began with their last messages or at a time."""
        self.start_ms: dict[NamespaceId, int] = {}
        """`TopicStart.start_ms` of the topics that did not begin at the earliest message."""
        self.progress: dict[NamespaceId, TopicProgress] = {}
        self.topics = topics
        """The topics or patterns that it has positions of, also from earlier runs."""
        self.parents: dict[NamespaceId, NamespaceId] = {}
        """The topic of each lane as far as it is known, if there are several `topics`."""

    def of(self, lane: NamespaceId) -> LaneSnapshot:
        """Return the position of a lane."""
        gaps = [*self.gaps.ranges.get(lane, ())]
        quiet = minus(gaps, minus(gaps, self.quiet.get(lane, ())))
        dated, origin = self.checkpoints.get(lane, (0, 0)), self.origins.get(lane, (0, 0))
        seq = self.sequences.get(lane, 0)
        return LaneSnapshot(lane, self.parents.get(lane), seq, *dated, origin, gaps, quiet)

    def set(self, position: LaneSnapshot) -> None:
        """Replace the position of a lane."""
        lane = position.name
        advance(self.sequences, lane, position.seq)
        self.sequences[lane] = position.seq  # it may have been set back
        self.note_parent(lane, position.parent)
        for table in (self.checkpoints, self.origins, self.gaps.ranges, self.quiet):
            table.pop(lane, None)
        if position.newest_ms:
            self.checkpoints[lane] = position.dated_seq, position.newest_ms
        if any(position.origin):
            self.origins[lane] = position.origin
        for first, last in position.gaps:
            self.gaps.tell(lane, first, last)
        if position.quiet:
            self.quiet[lane] = position.quiet

    def handled(self, message: Message) -> list[bytes]:
        """Move past a message, or take it out of its gap; return the records of that."""
        header, name = message.header, short_id(message.header)
        if message.contested:  # the slot's other content may still be owed
            return [b'["%b"]' % name.hex().encode()] * self.ids.add_contested(name)
        lane = header.namespace_id
        self.note_parent(lane, message.parent)
        self._pass(lane, header.seq, header.timestamp)
        self.ids.add(name, header.timestamp)
        return [self.lane_record(lane, name.hex(), header.timestamp)] if message.late else []

    def _pass(self, lane: NamespaceId, seq: int, time_ms: int) -> None:
        known, known_ms = self.checkpoints.get(lane, (0, 0))
        self.checkpoints[lane] = max(known, seq), max(known_ms, time_ms)
        self.gaps.fill(lane, seq)
        advance(self.sequences, lane, seq)

    def note_parent(self, lane: NamespaceId, parent: NamespaceId | None) -> None:
        """Remember a lane's topic, whose horizon may differ from that of the others."""
        if len(self.topics) > 1 and parent is not None and parent in self.topics:
            self.parents[lane] = parent

    def advance_to(self, progress: Progress, topics: Collection[NamespaceId]) -> bytes:
        """Note that all before a notice was handled; return the record of that."""
        for topic in topics:
            known = self.progress.setdefault(topic, TopicProgress(0))
            known.complete_ms = progress.complete_ms or known.complete_ms
            known.horizon_ms = progress.horizon_ms or known.horizon_ms
            if self.since_ms.get(topic, 0) <= known.horizon_ms:
                self.since_ms.pop(topic, None)
        state = [progress.complete_ms, progress.horizon_ms, *(each.hex() for each in topics)]
        return json.dumps([_PROGRESS, None, state, []], separators=(",", ":")).encode()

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
        for lane, seq in list(self.sequences.items()):
            if lane in topics:
                continue
            parent, origin = self.parents.get(lane), self.origins.get(lane, (0, 0))
            newest_ms = self.checkpoints.get(lane, origin)[1]
            horizon_ms = lowest_ms if parent is None else horizons.get(parent)
            if horizon_ms is None or not seq:  # its topic has left the file, or it says nothing
                del self.sequences[lane]
                self.retired.discard(lane)
            elif not newest_ms:
                if now_ms and not self.of(lane).quiet:
                    self.origins[lane] = 0, now_ms
            elif newest_ms <= horizon_ms and lane not in self.gaps.ranges:
                del self.sequences[lane]
                self.retired.add(lane, RetiredEnd(seq, newest_ms, origin[0]))
        idle = (each for each in self.sequences if each not in topics)
        for lane in list(islice(idle, max(0, len(self.sequences) - lanes_max))):
            del self.sequences[lane]  # its gaps are reported again when it is read again
            self.retired.discard(lane)
        for table in (self.checkpoints, self.origins, self.parents, self.gaps.ranges, self.quiet):
            for lane in table.keys() - self.sequences.keys():
                del table[lane]

    def lane_record(self, lane: NamespaceId, *late: str | int) -> bytes:
        """Return the record of a lane's whole state."""
        x = self.of(lane)
        state = x.seq, [x.dated_seq, x.newest_ms, x.origin, x.quiet], x.gaps
        return json.dumps([lane.hex(), *state, *late], separators=(",", ":")).encode()

    def snapshot(self) -> dict[str, Any]:
        """Return the state of all lanes, after `prune`."""
        lanes: dict[str, list[str]] = {}
        for lane, parent in self.parents.items():
            lanes.setdefault(parent.hex(), []).append(lane.hex())
        return {
            "positions": {lane.hex(): seq for lane, seq in self.sequences.items()},
            "checkpoints": {lane.hex(): each for lane, each in self.checkpoints.items()},
            "gaps": [[lane.hex(), first, last] for lane, first, last in self.gaps.spans()],
            "origins": {lane.hex(): each for lane, each in self.origins.items()},
            "since": {topic.hex(): time_ms for topic, time_ms in self.since_ms.items()},
            "starts": {topic.hex(): time_ms for topic, time_ms in self.start_ms.items()},
            "quiet": {lane.hex(): each for lane, each in self.quiet.items()},
            "handled": self.ids.snapshot(),
            "retired": self.retired.snapshot(),
            "progress": {topic.hex(): astuple(each) for topic, each in self.progress.items()},
            "lanes": lanes,
        }

    def restore(self, snapshot: Any, records: Iterable[Any]) -> None:
        """Load a snapshot and the records after it; raises what a wrong form raises."""
        for lane, seq in snapshot["positions"].items():
            advance(self.sequences, _lane(lane), int(seq))
        for lane, (seq, time_ms) in snapshot.get("checkpoints", {}).items():
            self.checkpoints[_lane(lane)] = int(seq), int(time_ms)
        for lane, first, last in snapshot["gaps"]:
            self.gaps.tell(_lane(lane), int(first), int(last))
        for lane, (seq, time_ms) in snapshot.get("origins", {}).items():
            self.origins[_lane(lane)] = int(seq), int(time_ms)
        self.since_ms = {_lane(topic): int(ms) for topic, ms in snapshot.get("since", {}).items()}
        self.start_ms = {_lane(topic): int(ms) for topic, ms in snapshot.get("starts", {}).items()}
        self.quiet = {_lane(x): _ranges(each) for x, each in snapshot.get("quiet", {}).items()}
        for topic, times in snapshot.get("progress", {}).items():
            self.progress[_lane(topic)] = TopicProgress(*map(int, times))
        for topic, lanes in snapshot.get("lanes", {}).items():
            self.parents |= dict.fromkeys(map(_lane, lanes), _lane(topic))
        if "handled" in snapshot:
            self.ids.restore(snapshot["handled"])
        for each in records:
            self._restore_record(each)
        # Earlier releases have forgotten every lane at the horizon.
        horizon_ms = max((each.horizon_ms for each in self.progress.values()), default=0)
        self.retired.restore(snapshot.get("retired", [horizon_ms, ""]))
        if "handled" not in snapshot:  # earlier versions have no ids
            self.ids.forgotten_ms = max((ms for _, ms in self.checkpoints.values()), default=0)

    def _restore_record(self, value: Any) -> None:
        match value:
            case [lane, seq, checkpoint, gaps, name, time_ms]:
                self._restore_lane(_lane(lane), seq, checkpoint, gaps)
                self.ids.add(from_hex(name, HANDLED_BYTES), int(time_ms))
            case [marker, None, [complete_ms, horizon_ms, *topics], []] if marker == _PROGRESS:
                progress = Progress(int(complete_ms), int(horizon_ms))
                self.advance_to(progress, list(map(_lane, topics)))
            case [name]:
                self.ids.add_contested(from_hex(name, HANDLED_BYTES))
            case [lane, seq, int(time_ms), *names]:
                self._restore_message(_lane(lane), seq, time_ms)
                for name in names:
                    self.ids.add(from_hex(name, HANDLED_BYTES), time_ms)
            case _:
                self._restore_lane(_lane(value[0]), *value[1:])

    def _restore_message(self, lane: NamespaceId, seq: int, time_ms: int) -> None:
        known, known_ms = self.checkpoints.get(lane, (0, 0))
        if seq < known and time_ms > known_ms:  # earlier releases have no record of a new beginning
            old = self.of(lane)
            self.set(old._replace(seq=seq, dated_seq=seq, gaps=within(old.gaps, 1, seq)))
        self._pass(lane, seq, time_ms)

    def _restore_lane(self, lane: NamespaceId, seq: int | None, checkpoint: Any, gaps: Any) -> None:
        old = self.of(lane)
        dated_seq, newest_ms, *more = checkpoint or (0, 0)
        (origin_seq, origin_ms), quiet = more or (old.origin, ())
        seq, dated = old.seq if seq is None else int(seq), (int(dated_seq), int(newest_ms))
        origin = int(origin_seq), int(origin_ms)
        self.set(LaneSnapshot(lane, old.parent, seq, *dated, origin, _ranges(gaps), _ranges(quiet)))
