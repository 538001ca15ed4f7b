"""A stream's offset: the sequences that it has passed, and those still missing below them. Pure.

A position is a set of sequences: in each namespace all up to the last one, less the owed ranges. A
micro-batch is the difference of two positions, so it is the same each time it is planned, and a
message that comes after its lane has gone on is read once, by the batch that takes it off the list.

Spark keeps a position as a JSON object of integers. A namespace as hex has its last sequence; the
other keys are there only when needed:

    version                             of this format (`formats`)
    at:<namespace>                      the lane's date: no message that was read is newer
    again:<namespace>:<after>:<upto>    a `Restart`, with its ``since_ms``
    fork:<namespace>:<relay>            the relay has a numbering of its own, this one (`forks`)
    from                                ``startingTimestamp``: no row is dated earlier
    horizon                             a deleted message of this date or older is accounted for
    horizon:*                           so is a stored one, in the topics that are selected now
    horizon:<topic>                     both, for a topic with a shorter retention than others
    complete                            when relays last had nothing unseen, by their clocks
    missed:<since>                      end of a time in which messages may have been lost uncounted
    owed:<namespace>:<first>            last sequence of a passed range that some relay lacked
    open:<namespace>:<first>            the same, if no relay lacked it: its deletion is a loss
    began:<namespace>                   owed sequences up to this one are excused or counted already
    unused:<namespace>                  owed sequences up to this one seem unsent, or long deleted
    early:<namespace>                   owed sequences up to this one may be dated before ``from``
    gone:<namespace>                    unread sequences up to this one, which some relays deleted
    before:<namespace>:<first>          last of an unpassed range whose deletion is no loss
    cut:<namespace>:<seq>               records of an unpassed pack that were erased by then
    passed:<namespace>                  no owed or gone message of the lane is dated later
    relay:<address>                     what only this relay has deleted counts from this date
    since:<topic, pattern or *>         the same for what was added to the selection
    scope:<namespace>                   0; a topic or namespace that the options named
    pattern:<text>                      0; a pattern of the options
    rows:raw                            0; the query delivers raw rows
    unknown:rows, unknown:selection     0; a converted offset, which did not say
    unknown:deletions                   0; ``before`` and ``cut`` may lack some
    left:<namespace>                    0; a lane that was read before, and that no pattern matches
    lanes                               0; all namespaces are known to be lanes, except:
    plain:<namespace>                   0
    late:<namespace>:<seq>:<content>    expiry of a contested message, read when the key appears
    read:<namespace>:<seq>:<content>    expiry of one that was read with its sequence
    policy:<topic>:<owner>              the highest version of that owner's policy (`owners`)
    lost                                sequences that expired unread, in total

`status.py` has the keys that only describe the stream, and `start.py` those of a first offset.
`packed_lanes.py` has a shorter form for many lanes, and `lane_topics.py` the topics of some.
"""

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.formats import VERSION, lasts_of, upgraded
from luxrelay.spark.source.checkpoint.lane_topics import LaneTopics
from luxrelay.spark.source.checkpoint.packed_lanes import unpacked
from luxrelay.spark.source.checkpoint.status import Status
from luxrelay.spark.source.offsets import (
    Offsets,
    Span,
    beside,
    joined,
    overlap,
    spans_between,
)

OWED_MAX: Final = 1_024
"""Owed ranges of one namespace; beyond that its oldest are given up."""
ALL: Final = "*"
"""Stands for a topic in the keys that concern every selected topic."""
_MARKS: Final = {
    "at": "dates",
    "began": "began",
    "unused": "unused",
    "early": "early",
    "gone": "gone",
    "passed": "passed",
    "horizon": "horizons",
    "relay": "relays",
    "since": "since",
    "policy": "policies",
    "fork": "forks",
}
"""The kinds of keys that map a name to a number, each with its field of `Position`."""


class Content(NamedTuple):
    """One of several messages that a sender signed for one sequence."""

    namespace: bytes
    seq: int
    content_id: bytes


class Restart(NamedTuple):
    """A lane is read from a sequence that the position does not have for it."""

    after: int
    """The batch in which this appears reads the lane from above this sequence."""
    upto: int = 0
    """Sequences up to this one may have been read before."""
    since_ms: int = 0
    """Among the sequences up to ``upto``, only messages that are dated after this time are read."""


@dataclass(frozen=True, slots=True)
class Position:
    """What a stream has read."""

    lasts: Mapping[str, int] = field(default_factory=dict)
    owed: tuple[Span, ...] = ()
    scope: frozenset[str] = frozenset()
    """The topics and namespaces that the options name; empty in a query of all namespaces."""
    late: Mapping[Content, int] = field(default_factory=dict)
    read: Mapping[Content, int] = field(default_factory=dict)
    lost: int = 0
    patterns: frozenset[str] = frozenset()
    left: frozenset[str] = frozenset()
    """Lanes that were read before, and that no pattern of the options matches now.

    All other lanes count as matching, even if the relays have forgotten their topics' names.
    """
    dates: Mapping[str, int] = field(default_factory=dict)
    """A timestamp for each lane that no message which was read there exceeds.

    A lane may have none: LP-6421 requires no date in a head, and an offset needs none.
    """
    restarts: Mapping[str, Restart] = field(default_factory=dict)
    horizon_ms: int = 0
    complete_ms: int = 0
    missed: tuple[int, int] | None = None
    unconfirmed: tuple[Span, ...] = ()
    """The owed ranges that no relay has lacked; a relay that did not answer may still have them."""
    gone: Mapping[str, int] = field(default_factory=dict)
    """Maps a lane to the sequence up to which some relays say that they have deleted it, above its
    last signed message. Such a claim moves no lane; what the lane has not passed when it is dropped
    counts as lost."""
    before: tuple[Span, ...] = ()
    """What was deleted above a lane's last sequence when its query, topic or relay was added, or
    what a claim in `gone` has of the time before the horizon."""
    cut: Mapping[tuple[bytes, int], int] = field(default_factory=dict)
    """How many records each partly erased pack had lost, by lane and sequence."""
    policies: Mapping[str, int] = field(default_factory=dict, compare=False)
    """A new version alone makes no batch."""
    status: Status = field(default_factory=Status, compare=False)
    lanes: frozenset[str] = field(default=frozenset(), compare=False)
    """The namespaces that have proven to be lanes. Any key may sign in another namespace, so a
    relay that denied this could put its own messages in the place of the sender's."""
    began: Mapping[str, int] = field(default_factory=dict)
    """Owed sequences up to this one are read if they come, and are no new loss if they do not.
    For example, a stream that begins at sequence 5 of a relay that is catching up has 4 here."""
    unused: Mapping[str, int] = field(default_factory=dict)
    """Owed sequences up to this one are not expected: they are overdue and no relay has had them,
    or they are settled, or the only relays of their topic deleted them before the start."""
    early: Mapping[str, int] = field(default_factory=dict)
    """Owed sequences up to this one may have been signed before `from_ms`."""
    passed: Mapping[str, int] = field(default_factory=dict)
    """A date for each lane that none of its owed or gone messages exceeds."""
    horizons: Mapping[str, int] = field(default_factory=dict)
    """The date up to which every message has been read, counted or excused: by topic, and under
    `ALL` for all selected topics."""
    relays: Mapping[str, int] = field(default_factory=dict)
    """The listed relays, each with the date after which its deletions count."""
    since: Mapping[str, int] = field(default_factory=dict)
    """Maps each topic, pattern or `ALL` that was added to the selection to the date after which
    deletions count."""
    from_ms: int = 0
    forks: Mapping[str, int] = field(default_factory=dict)
    """Which further numbering of a lane a relay has, by ``<lane>:<relay>``."""
    is_raw: bool = field(default=False, compare=False)
    unknown: frozenset[str] = field(default=frozenset(), compare=False)
    """Which of ``rows``, ``selection`` and ``deletions`` the offset does not say."""
    topics: LaneTopics = field(default_factory=LaneTopics, compare=False)

    @classmethod
    def parse(cls, offset: Mapping[str, int]) -> Position:
        """Return the position that `offset` has written.

        Raises:
            ArchiveArgumentError: a key or a value is none of an offset.

        """
        offset = unpacked(offset)
        lasts, restarts, missed = lasts_of(offset), {}, None
        offset = upgraded(offset)
        marks: dict[str, dict[str, int]] = {kind: {} for kind in _MARKS}
        ranges: dict[str, list[Span]] = {"owed": [], "open": [], "before": []}
        named = {kind: set[str]() for kind in ("scope", "pattern", "left", "plain", "unknown")}
        contents: dict[str, dict[Content, int]] = {"late": {}, "read": {}}
        cut: dict[tuple[bytes, int], int] = {}
        for key in offset.keys() - lasts.keys():
            value = offset[key]
            match key.split(":"):
                case [kind, *parts] if parts and kind in marks:
                    marks[kind][":".join(parts)] = value
                case ["again", name, after, upto]:
                    restarts[name] = Restart(int(after), int(upto), value)
                case ["cut", name, seq]:
                    cut[bytes.fromhex(name), int(seq)] = value
                case ["missed", since]:
                    missed = int(since), value
                case ["scope" | "pattern" | "left" | "plain" | "unknown" as kind, *parts]:
                    named[kind].add(":".join(parts))
                case ["owed" | "open" | "before" as kind, name, first]:
                    ranges[kind].append(Span(bytes.fromhex(name), int(first), value))
                case ["late" | "read" as kind, name, seq, content]:
                    one = Content(bytes.fromhex(name), int(seq), bytes.fromhex(content))
                    contents[kind][one] = value
        return cls(
            lasts,
            tuple(joined([*ranges["owed"], *ranges["open"]])),
            frozenset(named["scope"]),
            **contents,
            lost=offset.get("lost", 0),
            patterns=frozenset(named["pattern"]),
            left=frozenset(named["left"]),
            restarts=restarts,
            horizon_ms=offset.get("horizon", 0),
            complete_ms=offset.get("complete", 0),
            missed=missed,
            unconfirmed=tuple(sorted(ranges["open"])),
            before=ahead_of(lasts, ranges["before"]),
            cut=cut,
            dates=marks["at"],
            gone=marks["gone"],
            began=marks["began"],
            unused=marks["unused"],
            early=marks["early"],
            passed=marks["passed"],
            horizons=marks["horizon"],
            relays=marks["relay"],
            since=marks["since"],
            policies=marks["policy"],
            status=Status.parse(offset),
            lanes=frozenset(lasts.keys() - named["plain"] if "lanes" in offset else ()),
            forks=marks["fork"],
            from_ms=offset.get("from", 0),
            is_raw="rows:raw" in offset,
            unknown=frozenset(named["unknown"]),
            topics=LaneTopics.parse(offset),
        )

    def offset(self) -> Offsets:
        """Return it as Spark keeps it; equal positions have equal JSON."""
        holes = beside(self.owed, self.unconfirmed)
        ranges = {"owed": holes, "open": beside(self.owed, holes), "before": self.before}
        keys = {
            f"{kind}:{span.namespace.hex()}:{span.first}": span.last
            for kind, spans in ranges.items()
            for span in spans
        }
        named = {
            "scope": self.scope,
            "pattern": self.patterns,
            "left": self.left,
            "unknown": self.unknown,
            "rows": {"raw"} if self.is_raw else set(),
        }
        keys |= {f"{kind}:{name}": 0 for kind, names in named.items() for name in names}
        keys["version"] = VERSION
        keys |= self.topics.entries
        keys |= {f"cut:{name.hex()}:{seq}": count for (name, seq), count in self.cut.items()}
        for kind, contents in (("late", self.late), ("read", self.read)):
            for (name, seq, content), expires_at in contents.items():
                keys[f"{kind}:{name.hex()}:{seq}:{content.hex()}"] = expires_at
        for kind, attribute in _MARKS.items():
            keys |= {f"{kind}:{name}": number for name, number in getattr(self, attribute).items()}
        keys |= {
            f"again:{name}:{x.after}:{x.upto}": x.since_ms for name, x in self.restarts.items()
        }
        if not self.lanes.isdisjoint(self.lasts):
            keys |= {"lanes": 0} | {f"plain:{name}": 0 for name in self.lasts.keys() - self.lanes}
        if self.missed:
            keys[f"missed:{self.missed[0]}"] = self.missed[1]
        numbers = {
            "lost": self.lost,
            "horizon": self.horizon_ms,
            "complete": self.complete_ms,
            "from": self.from_ms,
        }
        keys |= {key: number for key, number in numbers.items() if number}
        return dict(sorted({**self.lasts, **keys, **self.status.entries()}.items()))

    def accounted(self) -> list[Span]:
        """Return the owed ranges that are excused or counted already."""
        return overlap(self.owed, spans_between({}, self.began))

    def missing(self) -> list[Span]:
        """Return the owed ranges that their senders may have used."""
        return beside(self.owed, spans_between({}, self.unused))

    def restarted(self, restarts: Mapping[str, Restart]) -> Position:
        """Return the position with each restarted lane set back to where it is read again.

        A restart that the position has already changes nothing.
        """
        new = {name: x for name, x in restarts.items() if self.restarts.get(name) != x}
        if not new:
            return self
        ahead = [Span(bytes.fromhex(name), x.after + 1, MAX_I64) for name, x in new.items()]
        return replace(
            self,
            lasts={**self.lasts, **{name: x.after for name, x in new.items()}},
            owed=tuple(beside(self.owed, ahead)),
            restarts={**self.restarts, **new},
            gone={name: last for name, last in self.gone.items() if name not in new},
            before=tuple(x for x in self.before if x.namespace.hex() not in new),
            cut={slot: count for slot, count in self.cut.items() if slot[0].hex() not in new},
            unused={name: last for name, last in self.unused.items() if name not in new},
            early={name: last for name, last in self.early.items() if name not in new},
        )

    def may_repeat(self, start: Position) -> bool:
        """Return whether the batch from ``start`` to this position reads a sequence again."""
        lasts = start.restarted(self.restarts).lasts
        return any(lasts[x] < min(each.upto, self.lasts[x]) for x, each in self.restarts.items())

    def without(self, lanes: AbstractSet[str]) -> Position:
        """Return the position without some lanes, which must have no owed ranges."""
        return replace(
            self,
            lasts={name: last for name, last in self.lasts.items() if name not in lanes},
            dates={name: date for name, date in self.dates.items() if name not in lanes},
            restarts={name: x for name, x in self.restarts.items() if name not in lanes},
            left=self.left - lanes,
            before=tuple(x for x in self.before if x.namespace.hex() not in lanes),
            cut={slot: count for slot, count in self.cut.items() if slot[0].hex() not in lanes},
            gone={name: last for name, last in self.gone.items() if name not in lanes},
            passed={name: date for name, date in self.passed.items() if name not in lanes},
            topics=self.topics.without(lanes),
        )

    def new_since(self, start: Position) -> list[Span]:
        """Return the ranges that the batch from ``start`` to this position reads in order."""
        return beside(spans_between(start.lasts, self.lasts), self.owed)

    def late_since(self, start: Position) -> list[Span]:
        """Return the owed ranges of ``start`` that the batch to this position reads or gives up."""
        behind = spans_between(self.lasts, start.lasts)
        return beside(start.owed, [*self.owed, *behind])

    def has_rows_since(self, start: Position) -> bool:
        """Return whether the batch from ``start`` to this position has anything to read."""
        begin = start.restarted(self.restarts)
        return bool(
            self.new_since(begin) or self.late_since(begin) or self.late.keys() - start.late.keys()
        )

    def matching(self, patterns: frozenset[str]) -> AbstractSet[str]:
        """Return the lanes that are known to match one of some patterns."""
        return (
            self.lasts.keys() - self.left if self.patterns and self.patterns <= patterns else set()
        )

    def selecting(
        self, scope: frozenset[str], patterns: frozenset[str], listed: AbstractSet[str]
    ) -> Position:
        """Return the position with a query's present selection; ``listed`` are its lanes now."""
        left = self.lasts.keys() - listed - self.matching(patterns) if patterns else ()
        # Once the horizon has passed every start, no relay has a message from before one.
        is_young = self.horizon_ms < max([0, *self.relays.values(), *self.since.values()])
        unknown = self.unknown & {"deletions"} if is_young else frozenset()
        return replace(self, scope=scope, patterns=patterns, left=frozenset(left), unknown=unknown)

    def horizon_of(self, topic: str, *, stored: bool = False) -> int:
        """Return the date up to which a topic's deleted or ``stored`` messages are accounted for.

        ``horizon`` may also be a query's start, so it does not show that a stored message was read.
        """
        general_ms = self.horizons.get(ALL, 0) if stored else self.horizon_ms
        return max(general_ms, self.horizons.get(topic, 0))


def ahead_of(lasts: Mapping[str, int], spans: Iterable[Span]) -> tuple[Span, ...]:
    """Return what of some spans lies above the last sequences, in the lanes that have one."""
    known = (span for span in spans if span.namespace.hex() in lasts)
    cut = (x._replace(first=max(x.first, lasts[x.namespace.hex()] + 1)) for x in known)
    return tuple(joined(span for span in cut if span.size > 0))
