"""`RestingLanes`: the lanes that a stream sets aside, so that a planning costs by the others. Pure.

Theory of operation
-------------------
A lane may rest if the stream has read it to its end, its position has nothing else to say of it,
and every relay states that very end and still stores a message. Such a lane needs no decision
until one of its heads changes. It is taken out of the position and out of the surveys, so the
planner and the ledger do not know of it, and only the offset still has it (`packed_lanes`).

A lane *wakes* in the survey that finds a change. That survey raises `LanesWoken`, so that no
planning sees the heads of a lane that its position lacks. All lanes wake while a relay is away.

Lanes also tell which relays carry a topic, and how new it is there. So each topic that a survey
shows or the options name keeps a lane awake that all relays store, and that no resting one is
newer than. For a pattern, its newest topic does.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import chain, islice
from typing import Final

from luxrelay.spark.source.checkpoint.packed_lanes import packed_keys, packed_lane, unpacked_lanes
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.options import SourceOptions
from luxrelay.sync.heads import PeerHead

AWAKE_MAX: Final = 500
"""With at most this many lanes a planning is cheap, and the offset stays readable."""
_RESTING_PER_AWAKE: Final = 50
"""This many resting lanes cost `RestingLanes.rest` less than an awake one costs a planning."""

_Heads = Mapping[str, Sequence[PeerHead]]
_Listings = Mapping[str, Mapping[bytes, PeerHead]]


class LanesWoken(Exception):  # noqa: N818  it is no error
    """The planning has to begin again, from `RestingLanes.with_woken`."""


class RestingLanes:
    """Keeps the lanes that are read and unchanged, during one run of a stream."""

    def __init__(self) -> None:
        self._texts: dict[bytes, str] = {}
        self._woken: list[str] = []
        self._heads: dict[str, dict[bytes, PeerHead]] = {}
        self._recent: dict[bytes, None] | None = None
        """The awake lanes, and those that rest since the last review; None before the first."""
        self._by_topic: dict[bytes, list[tuple[int, bytes]]] = {}
        """Dates and lanes, ascending; some of these may have woken."""
        self._shown: set[bytes] = set()
        """The topics that stand for what the options name."""
        self._work = 0
        self.version = 0
        """Rises when other lanes rest."""

    def __len__(self) -> int:
        return len(self._texts)

    @property
    def has_woken(self) -> bool:
        """Whether the stream's position lacks lanes that rest no more."""
        return bool(self._woken)

    def keys(self) -> dict[str, int]:
        """Return their part of an offset."""
        return packed_keys(chain(self._texts.values(), self._woken))

    def is_due(self, position: Position) -> bool:
        """Count a micro-batch; return whether the awake lanes have cost as much as `rest` will."""
        self._work += len(position.lasts)
        has_many = len(position.lasts) + len(self) > AWAKE_MAX
        return has_many and self._work * _RESTING_PER_AWAKE >= len(self)

    def rest(
        self,
        options: SourceOptions,
        position: Position,
        stated: _Heads,
        names: Mapping[bytes, str],
        busy: Collection[bytes],
        *,
        shows_all_topics: bool,
    ) -> Position:
        """Return a position without the lanes that rest from now on; the ``busy`` ones do not.

        ``stated`` has the heads of every listed relay, and ``names`` those of topics.
        """
        self._work = 0
        heads = {x: {bytes(y.namespace_id): y for y in held} for x, held in stated.items()}
        new: dict[bytes, list[tuple[int, bytes]]] = {}
        for lane in map(bytes.fromhex, position.dates.keys() - _with_more(position)):
            own = [each[lane] for each in heads.values() if lane in each]
            last, date_ms = position.lasts.get(lane.hex()), position.dates[lane.hex()]
            if lane in busy or len(own) < len(heads):
                continue
            if all(_is_at(x, own[0], last, date_ms) for x in own):
                new.setdefault(own[0].parent_id, []).append((date_ms, lane))
        topics = new.keys() if shows_all_topics else _standing_for(options, new, names)
        self._shown.update(topics)
        for topic, lanes in new.items():
            lanes.sort()
            if topic in self._shown:
                lanes.pop()
            earlier = (x for x in self._by_topic.get(topic, ()) if x[1] in self._texts)
            self._by_topic[topic] = sorted([*earlier, *lanes])
            for date_ms, lane in lanes:
                self._texts[lane] = packed_lane(lane, position.lasts[lane.hex()], date_ms)
                for relay, each in heads.items():
                    self._heads.setdefault(relay, {})[lane] = each[lane]
        self.version += 1
        gone = {lane.hex() for lanes in new.values() for _, lane in lanes}
        return replace(position.without(gone), lanes=position.lanes - gone, topics=position.topics)

    def wake(self, lanes: Iterable[bytes] | None = None) -> None:
        """Wake those of some lanes that rest; by default all."""
        for lane in [*self._texts] if lanes is None else {x for x in lanes if x in self._texts}:
            self._woken.append(self._texts.pop(lane))
            self.version += 1
            for each in self._heads.values():
                del each[lane]
            if self._recent is not None:
                self._recent[lane] = None
        if not self._texts:
            self._recent = None
            self._by_topic.clear()
            self._shown.clear()

    def with_woken(self, position: Position) -> Position:
        """Return the stream's position with the lanes that have woken since the last call."""
        woken = [*unpacked_lanes("".join(self._woken))]
        self._woken = []
        lasts = {lane: last for lane, last, _ in woken}
        return replace(
            position,
            lasts={**position.lasts, **lasts},
            dates={**position.dates, **{lane: date_ms for lane, _, date_ms in woken}},
            # Only lanes rest, and a position knows either of all or of none that they are lanes.
            lanes=position.lanes and position.lanes.union(lasts),
        )

    def review(
        self, heads: _Listings, changed: Sequence[Iterable[bytes] | None], topics: Iterable[bytes]
    ) -> None:
        """Wake what a survey needs, given all relays' heads and further topics that it shows.

        ``changed`` has the `Listing.take_changed` of each relay.
        """
        if self._recent is None or None in changed:
            lanes = dict.fromkeys(chain(self._texts, *heads.values()))
        else:
            lanes = dict.fromkeys(chain(self._recent, *filter(None, changed)))
        awake_lanes = (x for x in lanes if x not in self._texts)
        self._recent = {x: None for x in awake_lanes if any(x in y for y in heads.values())}
        for relay, held in heads.items():
            known = self._heads.get(relay, {})
            # A listing keeps the object of a head for as long as that does not change.
            self.wake(x for x in lanes if x in known and known[x] is not held.get(x))
        dates = _stored_by_all(awake := self.awake(heads))
        shown = (head.parent_id for held in awake.values() for head in held)
        for topic in {*shown, *topics, *self._shown}:
            dated = self._by_topic.get(topic, [])
            while dated and dated[-1][1] not in self._texts:
                dated.pop()
            if dated and dated[-1][0] > dates.get(topic, 0):
                self.wake([dated.pop()[1]])
            elif topic in self._shown and topic not in dates:
                self.wake()

    def awake(self, heads: _Listings) -> dict[str, list[PeerHead]]:
        """Return the heads of the other lanes, as of the last `review`."""
        if (lanes := self._recent) is None:
            return {relay: [*held.values()] for relay, held in heads.items()}
        return {relay: [held[x] for x in lanes if x in held] for relay, held in heads.items()}


def _with_more(position: Position) -> set[str]:
    """Return the lanes of which a position has more than the last sequence and the date."""
    lanes = [span.namespace for span in (*position.owed, *position.before)]
    lanes += (content.namespace for content in (*position.late, *position.read))
    lanes += (lane for lane, _ in position.cut)
    marks = position.restarts, position.gone, position.began, position.unused, position.passed
    return {lane.hex() for lane in lanes}.union(position.left, *marks)


def _is_at(head: PeerHead, first: PeerHead, last: int | None, date_ms: int) -> bool:
    """Return whether a relay stores a lane up to a position, under the first relay's topic."""
    return (
        head.earliest_seq > 0
        and head.contiguous_seq == head.latest_seq == last
        and head.newest_ms == date_ms
        and head.parent_id == first.parent_id != head.namespace_id
    )


def _standing_for(
    options: SourceOptions,
    lanes: Mapping[bytes, Sequence[tuple[int, bytes]]],
    names: Mapping[bytes, str],
) -> set[bytes]:
    """Return the named ones of some topics, and the newest of all and of each pattern."""
    topics = sorted(lanes, key=lambda topic: max(lanes[topic]), reverse=True)
    found = {*topics[:1], *lanes.keys() & options.parents}
    for pattern in options.patterns:
        matching = (x for x in topics if x in names and pattern.matches(names[x]))
        found.update(islice(matching, 1))
    return found


def _stored_by_all(heads: _Heads) -> dict[bytes, int]:
    """Return the date of each topic, by those of its lanes that every relay stores."""
    dates: dict[tuple[bytes, bytes], list[int]] = {}
    for head in chain.from_iterable(heads.values()):
        if head.earliest_seq:
            dates.setdefault((head.parent_id, head.namespace_id), []).append(head.newest_ms)
    found: dict[bytes, int] = {}
    for (topic, _), own in dates.items():
        if len(own) == len(heads):
            found[topic] = max(min(own), found.get(topic, 0))
    return found
