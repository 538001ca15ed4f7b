"""A stream's offset: the sequences that it has passed, and those still missing below them. Pure.

A position is a set of sequences: in each namespace all up to the last one, less the owed ranges. A
micro-batch is the difference of two positions, so it is the same each time it is planned, and a
message that comes after its lane has gone on is read once, by the batch that takes it off the list.

Spark keeps a position as a JSON object of integers. A namespace as hex has its last sequence; the
other keys are there only when needed:

    at:<namespace>                      the lane's date: no message that was read is newer
    again:<namespace>:<after>:<upto>    a `Restart`, with its ``since_ms``
    horizon                             lanes with this date or an earlier one may have been dropped
    complete                            when relays last had nothing unseen, by their clocks
    missed:<since>                      end of a time in which lanes may have come and gone unseen
    owed:<namespace>:<first>            last sequence of a range that was passed unread
    open:<namespace>:<first>            the same, if all relays that answered had deleted the range
    began:<namespace>                   owed sequences up to this one precede the lane's first row
    gone:<namespace>                    unread sequences up to this one, which some relays deleted
    scope:<namespace>                   0; a topic or namespace that the options named
    pattern:<text>                      0; a pattern of the options
    left:<namespace>                    0; a lane that was read before, and that no pattern matches
    lanes                               0; all namespaces are known to be lanes, except:
    plain:<namespace>                   0
    late:<namespace>:<seq>:<content>    expiry of a contested message, read when the key appears
    read:<namespace>:<seq>:<content>    expiry of one that was read with its sequence
    policy:<topic>:<owner>              the highest version of that owner's policy (`owners`)
    lost                                sequences that expired unread, in total

`status` has the keys that only describe the stream.
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Final, NamedTuple

from luxrelay.archive.rows.schema import MAX_I64
from luxrelay.archive.source._checkpoint.status import Status
from luxrelay.archive.source.offsets import (
    Offsets,
    Span,
    beside,
    joined,
    lasts_of,
    overlap,
    spans_between,
)
from luxrelay.bus._patterns import TopicPattern

OWED_MAX: Final = 1_024
"""Owed ranges of one namespace; beyond that its oldest are given up."""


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
    """Of those, only messages that are dated later are read."""


class Newness(Enum):
    """Whether it is a loss that the first messages of a namespace expired unread."""

    KNOWN = auto()
    """The query was reading it or its topic, and came too late."""
    ADDED = auto()
    """The query begins to read it, at what the relays have."""
    UNSURE = auto()
    """A new topic of all, or of a pattern: the query came too late, or relays have only begun to
    carry it or learnt its name."""


@dataclass(frozen=True, slots=True)
class Position:
    """What a stream has read."""

    lasts: Mapping[str, int] = field(default_factory=dict)
    owed: tuple[Span, ...] = ()
    scope: frozenset[str] = frozenset()
    """Empty in a query of all namespaces, and in a checkpoint of an earlier release."""
    late: Mapping[Content, int] = field(default_factory=dict)
    read: Mapping[Content, int] = field(default_factory=dict)
    lost: int = 0
    patterns: frozenset[str] = frozenset()
    left: frozenset[str] = frozenset()
    """With patterns, all other lanes are known to match, whether or not their name still is."""
    dates: Mapping[str, int] = field(default_factory=dict)
    """A checkpoint of an earlier release has none, and a lane may lose its own (`dated`)."""
    restarts: Mapping[str, Restart] = field(default_factory=dict)
    horizon_ms: int = 0
    complete_ms: int = 0
    missed: tuple[int, int] | None = None
    unconfirmed: tuple[Span, ...] = ()
    """The owed ranges that are a loss as soon as a relay that did not answer confirms it."""
    gone: Mapping[str, int] = field(default_factory=dict)
    """Up to where all relays that know a lane have deleted it, if others do not know it. The lane
    stays at its entry; what it has not passed when it is dropped counts as lost."""
    policies: Mapping[str, int] = field(default_factory=dict, compare=False)
    """A new version alone makes no batch."""
    status: Status = field(default_factory=Status, compare=False)
    lanes: frozenset[str] = field(default=frozenset(), compare=False)
    """The namespaces that have proven to be lanes. Any key may sign in another namespace, so a
    relay that denied this could put its own messages in the place of the sender's."""
    began: Mapping[str, int] = field(default_factory=dict)
    """Where the query began the lanes that it is owed a start of. That start may have expired
    before the query began, so it is no loss if it never comes."""

    @classmethod
    def parse(cls, offset: Mapping[str, int]) -> Position:
        """Return the position that `offset` has written.

        Raises:
            ArchiveArgumentError: a key or a value is none of an offset.

        """
        lasts, restarts, missed = lasts_of(offset), {}, None
        marks: dict[str, dict[str, int]] = {"at": {}, "began": {}, "gone": {}}
        ranges: dict[str, list[Span]] = {"owed": [], "open": []}
        named = {kind: set[str]() for kind in ("scope", "pattern", "left", "plain")}
        contents: dict[str, dict[Content, int]] = {"late": {}, "read": {}}
        for key in offset.keys() - lasts.keys():
            value = offset[key]
            match key.split(":"):
                case ["at" | "began" | "gone" as kind, name]:
                    marks[kind][name] = value
                case ["again", name, after, upto]:
                    restarts[name] = Restart(int(after), int(upto), value)
                case ["missed", since]:
                    missed = int(since), value
                case ["scope" | "pattern" | "left" | "plain" as kind, *parts]:
                    named[kind].add(":".join(parts))
                case ["owed" | "open" as kind, name, first]:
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
            dates=marks["at"],
            restarts=restarts,
            horizon_ms=offset.get("horizon", 0),
            complete_ms=offset.get("complete", 0),
            missed=missed,
            unconfirmed=tuple(sorted(ranges["open"])),
            gone=marks["gone"],
            began=marks["began"],
            policies={x[len("policy:") :]: y for x, y in offset.items() if x.startswith("policy:")},
            status=Status.parse(offset),
            lanes=frozenset(lasts.keys() - named["plain"] if "lanes" in offset else ()),
        )

    def offset(self) -> Offsets:
        """Return it as Spark keeps it; equal positions have equal JSON."""
        holes = beside(self.owed, self.unconfirmed)
        keys = {
            f"{kind}:{span.namespace.hex()}:{span.first}": span.last
            for kind, spans in (("owed", holes), ("open", beside(self.owed, holes)))
            for span in spans
        }
        for kind, names in (("scope", self.scope), ("pattern", self.patterns), ("left", self.left)):
            keys |= {f"{kind}:{name}": 0 for name in names}
        for kind, contents in (("late", self.late), ("read", self.read)):
            for (name, seq, content), expires_at in contents.items():
                keys[f"{kind}:{name.hex()}:{seq}:{content.hex()}"] = expires_at
        for kind, marks in (("at", self.dates), ("began", self.began), ("gone", self.gone)):
            keys |= {f"{kind}:{name}": number for name, number in marks.items()}
        keys |= {f"policy:{name}": number for name, number in self.policies.items()}
        keys |= {
            f"again:{name}:{x.after}:{x.upto}": x.since_ms for name, x in self.restarts.items()
        }
        if not self.lanes.isdisjoint(self.lasts):
            keys |= {"lanes": 0} | {f"plain:{name}": 0 for name in self.lasts.keys() - self.lanes}
        if self.missed:
            keys[f"missed:{self.missed[0]}"] = self.missed[1]
        numbers = {"lost": self.lost, "horizon": self.horizon_ms, "complete": self.complete_ms}
        keys |= {key: number for key, number in numbers.items() if number}
        return dict(sorted({**self.lasts, **keys, **self.status.entries()}.items()))

    def owed_starts(self) -> list[Span]:
        """Return the owed ranges that lie below where the query began."""
        return overlap(self.owed, spans_between({}, self.began))

    def restarted(self, restarts: Mapping[str, Restart]) -> Position:
        """Return it with these lanes set to where they are read from, unless they were before."""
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
        )

    def may_repeat(self, start: Position) -> bool:
        """Return whether a batch from ``start`` to here reads sequences for a second time."""
        lasts = start.restarted(self.restarts).lasts
        return any(lasts[x] < min(each.upto, self.lasts[x]) for x, each in self.restarts.items())

    def without(self, lanes: AbstractSet[str]) -> Position:
        """Return it without the entries of some lanes, to which nothing is owed."""
        return replace(
            self,
            lasts={name: last for name, last in self.lasts.items() if name not in lanes},
            dates={name: date for name, date in self.dates.items() if name not in lanes},
            restarts={name: x for name, x in self.restarts.items() if name not in lanes},
            left=self.left - lanes,
            gone={name: last for name, last in self.gone.items() if name not in lanes},
        )

    def new_since(self, start: Position) -> list[Span]:
        """Return what a batch from ``start`` to here reads in order."""
        return beside(spans_between(start.lasts, self.lasts), self.owed)

    def late_since(self, start: Position) -> list[Span]:
        """Return what such a batch reads late, or gives up."""
        behind = spans_between(self.lasts, start.lasts)
        return beside(start.owed, [*self.owed, *behind])

    def has_rows_since(self, start: Position) -> bool:
        """Return whether such a batch has anything to read."""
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
        """Return it for a query with these options, which selects the ``listed`` lanes now."""
        left = self.lasts.keys() - listed - self.matching(patterns) if patterns else ()
        return replace(self, scope=scope, patterns=patterns, left=frozenset(left))

    def newness(
        self, parents: Mapping[str, str], names: Mapping[bytes, str], *, scoped: bool
    ) -> dict[str, Newness]:
        """Classify each namespace by whether a query at this position should have read it.

        Args:
            parents: The namespaces that relays have, each with its parent or itself.
            names: Of topics, by id.
            scoped: The options name topics, namespaces or patterns now.

        """
        topics = {parents[name] for name in (self.lasts.keys() & parents.keys()) - self.left}
        patterns = [*map(TopicPattern.parse, self.patterns)]

        def of(name: str, parent: str) -> Newness:
            if self.scope:
                return Newness.KNOWN if {name, parent} & self.scope else Newness.ADDED
            if parent in topics:
                return Newness.KNOWN
            if patterns:
                topic = names.get(bytes.fromhex(parent))
                matched = topic is not None and any(each.matches(topic) for each in patterns)
                return Newness.UNSURE if matched else Newness.ADDED
            if scoped:
                return Newness.ADDED
            return Newness.KNOWN if parent == name else Newness.UNSURE

        return {name: of(name, parent) for name, parent in parents.items()}
