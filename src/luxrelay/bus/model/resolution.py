"""A relay's answer to the question whether a period is complete.

All times are the signed timestamps of messages, in Unix milliseconds. A period includes its start
and excludes its end.
"""

from dataclasses import astuple, dataclass, field
from typing import Any, Final, Literal, get_args

from luxrelay.bus.topics.patterns import TopicPattern, Wildcard, is_name, looks_like_pattern

PeriodState = Literal["complete", "lost", "open", "unknown"]
PERIOD_STATES: Final[tuple[PeriodState, ...]] = get_args(PeriodState)


@dataclass(frozen=True, slots=True)
class Holder:
    """A relay or a member from which messages of the period may still arrive."""

    source: str
    """The peer id of a relay of the cluster, or the name of another member."""
    resolved_ms: int
    """Its messages that are dated before this time have arrived."""


@dataclass(frozen=True, slots=True)
class PossibleLoss:
    """A period in which messages of one source may never have reached the relay."""

    source: str
    """The peer id of a relay of the cluster, or the name of another member."""
    topic: str
    """A name or a pattern; ``**`` if it may be any topic."""
    since_ms: int
    until_ms: int
    reason: str
    """``deleted``, ``refused``, ``payload``, ``reset``, ``removed`` or ``silent``."""


@dataclass(frozen=True, slots=True)
class MemberShare:
    """The part of a question that another member has shared with the relay in the period."""

    name: str
    topics: tuple[str, ...]
    """Names and patterns."""
    excluded: tuple[str, ...] = ()
    """Parts of those that a limit keeps from that member, or from the relay's firm."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Resolution:
    """What a relay knows of a period. It is that relay's word, and is not signed."""

    state: PeriodState
    """``complete``; ``lost`` if it is closed with `losses`; ``open``; or ``unknown``."""
    resolved_ms: int | None = None
    """Every message dated before this time has been stored, or lies in a possible loss. None if the
    relay can state no time."""
    holders: tuple[Holder, ...] = ()
    """The sources that have not reached the end of the period, the furthest behind first."""
    losses: tuple[PossibleLoss, ...] = ()
    """The possible losses that overlap the period."""
    expired: bool = False
    """Whether part of the period has since expired, or was evicted, at this relay."""
    known_since_ms: int = 0
    """A period that begins before this time is ``unknown``."""
    reason: str = ""
    """Why the state is ``unknown``, or what keeps the period open."""
    since_ms: int = 0
    """The start of the period that was judged."""
    until_ms: int = 0
    """Its end."""
    relay: str = ""
    """The peer id of the relay. Empty, like the following fields, if it has not judged."""
    firm: str = ""
    """The name of the relay's own member in the roster."""
    cluster: tuple[str, ...] = ()
    """The peer ids of its cluster, with its own; over gRPC also their sync addresses."""
    topics: tuple[str, ...] = ()
    """The part of the question that the relay carries, as names, patterns and ids in hex."""
    added_ms: tuple[tuple[str, int], ...] = ()
    """Each part that it began to carry after the start of the period, with that time."""
    members: tuple[MemberShare, ...] = ()
    """The other members that the answer covers."""
    unlinked: tuple[str, ...] = field(default=(), compare=False)
    """The peer ids in its cluster to which the relay has no link now. Only gRPC reports them."""

    @property
    def complete(self) -> bool:
        """Whether every message of the period has reached the relay."""
        return self.state == "complete"

    def to_json(self) -> dict[str, Any]:
        """Return the body of ``/v1/resolved``."""
        return {
            "state": self.state,
            "resolvedMs": self.resolved_ms,
            "holders": [{"source": x.source, "resolvedMs": x.resolved_ms} for x in self.holders],
            "losses": [dict(zip(_LOSS_KEYS, astuple(x), strict=True)) for x in self.losses],
            "expired": self.expired,
            "knownSinceMs": self.known_since_ms,
            "reason": self.reason,
            "sinceMs": self.since_ms,
            "untilMs": self.until_ms,
            "relay": self.relay,
            "firm": self.firm,
            "cluster": [*self.cluster],
            "topics": [*self.topics],
            "addedMs": dict(self.added_ms),
            "members": [
                {"name": x.name, "topics": [*x.topics], "excluded": [*x.excluded]}
                for x in self.members
            ],
        }

    @classmethod
    def of(cls, found: Any) -> Resolution:
        """Undo `to_json`; another form raises `KeyError`, `TypeError` or `ValueError`."""
        losses = ([kind(x[key]) for key, kind in _LOSS_KEYS.items()] for x in found["losses"])
        return cls(
            state=state_of(found["state"]),
            resolved_ms=None if found["resolvedMs"] is None else int(found["resolvedMs"]),
            holders=tuple(Holder(str(x["source"]), int(x["resolvedMs"])) for x in found["holders"]),
            losses=tuple(PossibleLoss(*each) for each in losses),
            expired=bool(found["expired"]),
            known_since_ms=int(found["knownSinceMs"]),
            reason=str(found["reason"]),
            since_ms=int(found.get("sinceMs", 0)),
            until_ms=int(found.get("untilMs", 0)),
            relay=str(found.get("relay", "")),
            firm=str(found.get("firm", "")),
            cluster=_texts(found.get("cluster", ())),
            topics=_texts(found.get("topics", ())),
            added_ms=tuple((str(x), int(ms)) for x, ms in dict(found.get("addedMs", ())).items()),
            members=tuple(
                MemberShare(str(x["name"]), _texts(x["topics"]), _texts(x["excluded"]))
                for x in found.get("members", ())
            ),
        )


def _texts(values: Any) -> tuple[str, ...]:
    return tuple(map(str, values))


_LOSS_KEYS: Final = {"source": str, "topic": str, "sinceMs": int, "untilMs": int, "reason": str}
OPEN_NETWORK: Final = "this relay is on the open network, where nobody knows all relays"
NOT_CARRIED: Final = "this relay does not carry the topic in full"
"""The reason by which a relay says that it has no part of a question."""
DENIED: Final = "the token allows no topic of a pattern"
"""The text with which a gateway refuses a question about a name or a pattern."""


def state_of(text: object) -> PeriodState:
    """Return a relay's state of a period; one of a later release is ``unknown``."""
    return next((each for each in PERIOD_STATES if each == text), "unknown")


def pattern_of(part: str) -> TopicPattern:
    """Return one of the `Resolution.topics` as a pattern; no text is refused."""
    wildcards = {each.value: each for each in Wildcard}
    return TopicPattern(tuple(wildcards.get(each, each) for each in part.split("/")))


def topic_or_pattern(text: str) -> TopicPattern:
    """Return what a question is about; raises `BusArgumentError`."""
    is_topic = is_name(text) and not looks_like_pattern(text)
    return TopicPattern.exactly(text) if is_topic else TopicPattern.parse(text)
