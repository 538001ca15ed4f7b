"""`SubscriberPosition`: what a subscriber's application has handled of its topics.

It is saved as a snapshot followed by records, both JSON:

- ``[lane, sequence, timestamp, id]``: a message that came in order was handled. Applying it twice,
  or after later ones, changes nothing. Version 2 has no id.
- ``[lane, sequence, checkpoint, gaps]``: the whole state of one lane, after any other change. A
  late message adds its id and timestamp.
- ``[id]``: a content of a contested slot was handled.
- ``[zeros, null, [complete, horizon, topic…], []]``: the topics were read up to a `Progress`.
  Release 0.2.0 takes it for the checkpoint of a lane without a position, and drops it.

A lane goes when the horizon of its topic has passed its newest message and it has no open gap. That
needs no record: a lane that a later run finds again is dropped again. There is no I/O here.
"""

from __future__ import annotations

import json
from collections import OrderedDict
from collections.abc import Collection, Iterable
from dataclasses import astuple, dataclass, replace
from itertools import islice
from typing import Any, Final

from luxrelay._model.events import Progress
from luxrelay._model.requests import HANDLED_BYTES
from luxrelay._parsing.wire import from_hex
from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.seq_ranges import ToldGaps, inside
from luxrelay.client._core.subscriptions.handled import HandledMessages, short_id
from luxrelay.client._core.subscriptions.resume import Checkpoints, raise_checkpoint, record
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
        self.checkpoints: Checkpoints = {}
        self.gaps = ToldGaps()
        self.ids = HandledMessages()
        self.origins: dict[NamespaceId, tuple[int, int]] = {}
        """The sequences that the start has passed over, each with the time of that.

        A lane of which no timestamp is known gets one here too, by which it can be dropped.
        """
        self.since_ms: dict[NamespaceId, int] = {}
        """`Place.since_ms` of the topics that began with their last messages or at a time."""
        self.progress: dict[NamespaceId, TopicProgress] = {}
        self.topics = topics
        """The topics or patterns that it has positions of, also from earlier runs."""
        self.parents: dict[NamespaceId, NamespaceId] = {}
        """The topic of each lane as far as it is known, if there are several `topics`."""

    def is_new(self, message: Message) -> bool:
        """Return False for a message that was handled before, or that precedes the start."""
        header = message.header
        if header in self.ids:
            return False
        if self.is_missing(header) or not (message.contested or message.completes):
            return True
        return not self._precedes_start(header) if message.contested else self.lacks(header)

    def is_missing(self, header: MsgHeader) -> bool:
        """Return whether a message's sequence is in an open gap."""
        return inside(self.gaps.ranges.get(header.namespace_id, ()), header.seq)

    def lacks(self, header: MsgHeader) -> bool:
        """Return whether it is certain that a message after the start was never handled."""
        remembered = header.timestamp > self.ids.forgotten_ms
        return remembered and header not in self.ids and not self._precedes_start(header)

    def _precedes_start(self, header: MsgHeader) -> bool:
        seq, time_ms = self.origins.get(header.namespace_id, (0, 0))
        return header.seq <= seq and header.timestamp <= time_ms

    def handled(self, message: Message) -> list[bytes]:
        """Move past a message, or take it out of its gap; return the records of that."""
        header, name = message.header, short_id(message.header)
        if message.contested:  # the slot's other content may still be owed
            return [b'["%b"]' % name.hex().encode()] * self.ids.add_contested(name)
        if record(self.checkpoints, message):
            self.set_back(header.namespace_id, header.seq)
        self.note_parent(header.namespace_id, message.parent)
        self.gaps.fill(header.namespace_id, header.seq)
        self.ids.add(name, header.timestamp)
        if message.late or message.completes:
            return [self.lane_record(header.namespace_id, name.hex(), header.timestamp)]
        advance(self.sequences, header.namespace_id, header.seq)
        return []

    def note_parent(self, lane: NamespaceId, parent: NamespaceId | None) -> None:
        """Remember a lane's topic, whose horizon may differ from that of the others."""
        if len(self.topics) > 1 and parent is not None and parent in self.topics:
            self.parents[lane] = parent

    def pass_gap(self, gap: Gap) -> list[Gap]:
        """Move past a gap; return the parts of it whose messages have not come meanwhile."""
        lane, first, last = gap.namespace_id, gap.first, gap.last
        position, gaps = self.sequences.get(lane, 0), self.gaps.ranges.get(lane, [])
        parts = [(max(a, first), min(b, last)) for a, b in (*gaps, (position + 1, last))]
        if gap.final:
            self.gaps.close(lane, first, last)
        elif last > position:
            self.gaps.tell(lane, *parts[-1])
        advance(self.sequences, lane, last)
        if gap.final and gap.newest_ms and last > position:
            raise_checkpoint(self.checkpoints, lane, last, gap.newest_ms, in_order=False)
        self.note_parent(lane, gap.parent_id)
        return [replace(gap, first=a, last=b) for a, b in parts if a <= b]

    def set_back(self, lane: NamespaceId, seq: int) -> None:
        """Forget what lies above a sequence, because it was signed again."""
        self.sequences[lane] = seq
        if (checkpoint := self.checkpoints.pop(lane, None)) and seq:
            self.checkpoints[lane] = seq, checkpoint[1]
        for first, last in self.gaps.ranges.pop(lane, ()):
            if first <= seq:
                self.gaps.tell(lane, first, min(last, seq))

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

    def newest_ms(self, lane: NamespaceId) -> int:
        """Return the time by which a lane is dropped; 0 if it has none yet."""
        return (self.checkpoints.get(lane) or self.origins.get(lane) or (0, 0))[1]

    def horizon_ms(self, topics: Iterable[NamespaceId]) -> int:
        """Return the lowest horizon of some topics."""
        known = (self.progress.get(each) for each in topics)
        return min((each.horizon_ms if each else 0 for each in known), default=0)

    def prune(self, lanes_max: int, unknown: Iterable[NamespaceId]) -> None:
        """Drop the lanes that the horizon has passed, then those that moved longest ago.

        Args:
            lanes_max: How many may stay.
            unknown: The topics that a lane may belong to which is not in `parents`.
        """
        topics, lowest_ms = self.topics, self.horizon_ms(unknown)
        self.progress = {x: each for x, each in self.progress.items() if x in topics}
        self.since_ms = {x: each for x, each in self.since_ms.items() if x in topics}
        horizons = {each: self.horizon_ms([each]) for each in topics}
        now_ms = max((x.complete_ms for x in self.progress.values() if x.horizon_ms), default=0)
        for lane, seq in list(self.sequences.items()):
            if lane in topics:
                continue
            parent, newest_ms = self.parents.get(lane), self.newest_ms(lane)
            horizon_ms = lowest_ms if parent is None else horizons.get(parent)
            if horizon_ms is None or not seq:  # its topic has left the file, or it says nothing
                del self.sequences[lane]
            elif not newest_ms:
                if now_ms:
                    self.origins[lane] = seq, now_ms
            elif newest_ms <= horizon_ms and lane not in self.gaps.ranges:
                del self.sequences[lane]
        quiet = (each for each in self.sequences if each not in topics)
        for lane in list(islice(quiet, max(0, len(self.sequences) - lanes_max))):
            del self.sequences[lane]  # its gaps are reported again when it is read again
        for table in (self.checkpoints, self.origins, self.parents, self.gaps.ranges):
            for lane in table.keys() - self.sequences.keys():
                del table[lane]

    def lane_record(self, lane: NamespaceId, *late: str | int) -> bytes:
        """Return the record of a lane's whole state."""
        state = self.sequences.get(lane), self.checkpoints.get(lane), self.gaps.ranges.get(lane, ())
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
            "handled": self.ids.snapshot(),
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
        for topic, times in snapshot.get("progress", {}).items():
            self.progress[_lane(topic)] = TopicProgress(*map(int, times))
        for topic, lanes in snapshot.get("lanes", {}).items():
            self.parents |= dict.fromkeys(map(_lane, lanes), _lane(topic))
        if "handled" in snapshot:
            self.ids.restore(snapshot["handled"])
        for each in records:
            self._restore_record(each)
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
        if raise_checkpoint(self.checkpoints, lane, seq, time_ms, in_order=True):
            self.set_back(lane, seq)
        self.gaps.fill(lane, seq)
        advance(self.sequences, lane, seq)

    def _restore_lane(
        self, lane: NamespaceId, seq: int | None, checkpoint: Any, gaps: list[list[int]]
    ) -> None:
        if seq is not None:
            advance(self.sequences, lane, seq)
            self.sequences[lane] = seq  # it may have been set back
        self.checkpoints.pop(lane, None)
        if checkpoint is not None:
            self.checkpoints[lane] = int(checkpoint[0]), int(checkpoint[1])
        self.gaps.ranges.pop(lane, None)
        for first, last in gaps:
            self.gaps.tell(lane, first, last)
