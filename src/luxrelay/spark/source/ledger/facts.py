"""What the relays have said, in the form in which the ledger judges it. Pure."""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import lru_cache
from typing import Final, NamedTuple

from luxrelay.bus.answers import Head
from luxrelay.bus.topics.horizon import horizon_lag_ms
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.offsets import Reach, Span

SKEW_MS: Final = 60_000
"""How far the clock of a sender or a relay may be ahead of this machine's."""


class ReadKind(Enum):
    """What a read can do about a message that no relay has yet."""

    STREAM = auto()
    """It keeps the range in its offset, and reads it late."""
    ARCHIVE = auto()
    """``ingest`` has a table of gaps, from which it asks again."""
    LATEST = auto()
    """A stream with ``heads=latest`` never returns to it."""
    BATCH = auto()
    """A batch read has no later chance."""


class RelayFacts(NamedTuple):
    """What one answering relay says of itself; a time that it does not state is 0."""

    topics: AbstractSet[bytes] = frozenset()
    """The topics of which it names a lane."""
    former_topics: AbstractSet[bytes] = frozenset()
    """The topics that the stream has seen at the relay before."""
    now_ms: int = 0
    horizon_ms: int = 0
    """It stores and accepts no message of this date or an earlier one."""
    horizons: Mapping[bytes, int] = {}
    """Maps each topic with a shorter retention to its own horizon."""
    forgotten_ms: int = 0
    """The latest arrival in a lane that it has forgotten and cannot name."""
    unread_ms: int = 0
    """Equals `forgotten_ms`, without the lanes that an archive's holds have covered."""
    store_since_ms: int = 0
    """When its store was made or last restored."""

    def carries(self, heads: Iterable[Head]) -> bool:
        """Return whether it gets the topic of a lane, given the other relays' heads."""
        return any(x.parent_id in self.topics or x.parent_id in self.former_topics for x in heads)

    def lag_ms(self, topic: bytes | None = None) -> int:
        """Return how far a topic's horizon lies back, or the general one."""
        horizon_ms = self.horizons.get(topic, self.horizon_ms) if topic else self.horizon_ms
        return min(max(0, self.now_ms - horizon_ms), MAX_I64) if self.horizon_ms else MAX_I64

    @property
    def blind_ms(self) -> int:
        """The time until which the relay may have had messages of which it now has no record."""
        return max(self.forgotten_ms, self.store_since_ms)


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """The heads of one survey; lanes and topics are keyed by their ids as hex."""

    reader: ReadKind
    listed: Sequence[str]
    relays: Mapping[str, RelayFacts]
    """The listed relays that answer."""
    heads: Mapping[str, Mapping[str, Head]]
    """The heads by lane and relay, also those that no signature backs. A forgotten lane has an
    empty one."""
    reach: Mapping[str, Reach]
    """The messages that are known to exist."""
    topics: Mapping[str, str]
    """The topic of each lane in `heads`."""
    now_ms: int
    seen_ms: Mapping[str, int] = field(default_factory=dict)
    """Maps each relay to up to when the read has seen all of its lanes."""
    names: Mapping[bytes, str] = field(default_factory=dict)
    """The known names of topics."""
    dates: Mapping[str, int] = field(default_factory=dict)
    """The newest timestamp of each lane in `reach`."""
    stated_firsts: Mapping[str, int] = field(default_factory=dict)
    """Maps each lane to the lowest sequence that a relay calls stored, even without showing it."""
    scope: AbstractSet[str] = frozenset()
    """The topics and lanes that the options name."""
    added: AbstractSet[str] = frozenset()
    """The lanes that are read for the first time because the query, topic or relay is new."""
    since: Mapping[str, int] = field(default_factory=dict)
    """Maps each topic to the date at which it was added to the query's selection."""
    repeats: Mapping[str, int] = field(default_factory=dict)
    """Maps each lane to up to which sequence stored messages are no newer than the position's
    horizon."""
    denying: AbstractSet[str] = frozenset()
    """The relays whose token hides a topic that they have served."""
    is_narrowed: bool = False
    """Spark repeats a batch, and the options may no longer select one of that batch's lanes."""
    pass_erasures: bool = False

    @property
    def silent(self) -> list[str]:
        """The listed relays that do not answer."""
        return [relay for relay in self.listed if relay not in self.relays]

    def horizon_ms(self, lane: str = "", *, of_carriers: bool = False) -> int:
        """Return the date up to which no relay accepts a lane's messages; 0 if that is unknown.

        With ``of_carriers``, a relay that has no lane of the topic does not count.
        """
        relays = [*self.relays.values()]
        is_partial = len(relays) < len(self.listed) or bool(self.denying)
        if is_partial or not all(each.horizon_ms for each in relays):
            return 0
        dates = [
            each.horizons.get(topic, each.horizon_ms)
            for topic in {head.parent_id for head in self.heads.get(lane, {}).values()}
            for each in relays
            if topic in each.topics or not of_carriers
        ]
        return min(self.now_ms, *(dates or (each.horizon_ms for each in relays)))

    def lag_ms(self, topic: str) -> int:
        """Return the longest `RelayFacts.lag_ms` of a topic among the relays that have it."""
        name = bytes.fromhex(topic)
        lags_ms = (each.lag_ms(name) for each in self.relays.values() if name in each.topics)
        return max(lags_ms, default=MAX_I64)

    def expiry_ms(self, lane: str) -> int:
        """Return when the messages of a lane expire at the last relay that lists it."""
        if lane not in self.dates or not (heads := self.heads.get(lane)):
            return MAX_I64
        lag_ms = max(self.relays[relay].lag_ms(head.parent_id) for relay, head in heads.items())
        return min(self.dates[lane] + time_to_live_ms(lag_ms), MAX_I64)

    @property
    def latest_horizon_ms(self) -> int:
        """The horizon of the shortest retention that any relay states."""
        stated = (x for y in self.relays.values() for x in (y.horizon_ms, *y.horizons.values()))
        return max(stated, default=0)

    @property
    def grace_ms(self) -> int:
        """How long after its date a message may still be acknowledged.

        Relays accept a date that is half a minute off. A very short retention gets a shorter time,
        since the stream could not outwait it otherwise.
        """
        return max(0, min(SKEW_MS, (self.now_ms - self.latest_horizon_ms) // 3))

    def names_of(self, spans: Sequence[Span]) -> dict[bytes, str]:
        """Return the known names of the topics of some spans, by lane."""
        lanes = {span.namespace: self.topics.get(span.namespace.hex(), "") for span in spans}
        names = ((lane, self.names.get(bytes.fromhex(topic))) for lane, topic in lanes.items())
        return {lane: name for lane, name in names if name}


@lru_cache(maxsize=1_024)
def time_to_live_ms(lag_ms: int) -> int:
    """Return the retention of a topic whose horizon lies so far back."""
    return bisect_left(range(lag_ms), lag_ms, key=horizon_lag_ms)


class CutPack(NamedTuple):
    """A pack of which every relay has erased some records."""

    lane: bytes
    seq: int
    erased: int
    """How many records."""
    signed_ms: int


@dataclass(slots=True)
class PageFindings:
    """What pages have shown of the ranges that a batch passes, or was owed."""

    read: list[Span] = field(default_factory=list)
    """Messages that a relay has, and that the batch takes."""
    deferred: list[Span] = field(default_factory=list)
    """Owed messages that a relay has, and that a later batch takes."""
    bare: list[Span] = field(default_factory=list)
    """Headers whose payloads no relay serves."""
    deleted: dict[str, list[Span]] = field(default_factory=dict)
    """Maps each relay to what its pages lack although it expects none of it. Pages outrank
    heads."""
    failed: AbstractSet[str] = frozenset()
    """The relays that have listed heads, and then failed to serve pages."""
    dates: dict[str, int] = field(default_factory=dict)
    """Maps each lane to the timestamp of the message after its newest hole."""
    below_holes: dict[str, tuple[int, int]] = field(default_factory=dict)
    """Maps each lane to the sequence and timestamp of the message before its first hole."""
    bare_ms: dict[tuple[bytes, int], int] = field(default_factory=dict)
    """The timestamp of each header in `bare`, by lane and sequence."""
    cut: Sequence[CutPack] = ()
    """The partly erased packs among `read`, and those of the added lanes that later batches
    take."""
    stripped: Sequence[Span] = ()
    """The headers of the added lanes, for later batches, whose payloads are deleted already."""
