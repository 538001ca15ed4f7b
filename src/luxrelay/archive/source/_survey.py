"""`Surveyor`: collects the heads of all relays when a read is planned."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from types import MappingProxyType
from typing import Final, NamedTuple

from luxrelay.archive.rows.schema import MAX_I64
from luxrelay.archive.source._listing import Listing
from luxrelay.archive.source._losses import erased_parts
from luxrelay.archive.source.offsets import Reach, Span, union_reach
from luxrelay.archive.source.options import SourceOptions
from luxrelay.archive.source.relays import SURVEY_THREADS
from luxrelay.bus import topic_namespace
from luxrelay.errors import ArchiveArgumentError, LuxRelayError, SyncUnreachableError
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.rpc._changed_heads_calls import HorizonFields

NAMES_SLACK: Final = 1_024
"""Names that a surveyor keeps beyond twice as many as the relays had."""


class Survey(NamedTuple):
    """The heads of all relays at one time, of the namespaces that are read."""

    reach: dict[str, Reach]
    """Up to the newest messages, holes or not."""
    down: tuple[str, ...]
    parents: dict[str, str]
    """The parent of each namespace in ``reach``; the namespace itself if it is not a lane."""
    heads: dict[str, list[PeerHead]]
    topics: Mapping[bytes, str] = MappingProxyType({})
    """The known names, by id; also of topics that are not read."""
    unnamed: int = 0
    """With patterns: topics with messages that are left out because no relay knows their name."""
    tell_horizons: bool = False
    """Whether every relay that answered reports a horizon."""
    dates: Mapping[str, int] = MappingProxyType({})
    """The newest timestamp of each namespace in ``reach``, where relays report one."""

    def with_heads(self, heads: dict[str, list[PeerHead]]) -> Survey:
        """Return it with other heads; a relay that has none there is down."""
        if heads.keys() == self.heads.keys() and all(heads[x] == self.heads[x] for x in heads):
            return self
        down = *self.down, *(relay for relay in self.heads if relay not in heads)
        reach = union_reach(heads.values())
        parents, dates = {name: name for name in reach}, dict[str, int]()
        for head in chain.from_iterable(heads.values()):
            if (name := head.namespace_id.hex()) in reach:
                if head.parent_id != head.namespace_id:
                    parents[name] = head.parent_id.hex()
                if head.newest_ms > dates.get(name, 0):
                    dates[name] = min(head.newest_ms, MAX_I64)
        return self._replace(reach=reach, down=down, parents=parents, heads=heads, dates=dates)

    def by_lane(self, names: AbstractSet[str]) -> dict[str, list[PeerHead]]:
        """Return the heads of some namespaces, as far as they have any."""
        found: dict[str, list[PeerHead]] = {}
        for held in self.heads.values() if names else ():
            for head in held:
                if (name := head.namespace_id.hex()) in names:
                    found.setdefault(name, []).append(head)
        return found

    def evicted(self, spans: Sequence[Span]) -> list[Span]:
        """Return what of some deleted spans the relays have all deleted before it expired."""
        heads, found = self.by_lane({span.namespace.hex() for span in spans}), []
        for name, first, last in spans:
            having = [x for x in heads.get(name.hex(), ()) if x.contiguous_seq >= first]
            if (evicted := min((x.evicted_seq for x in having), default=0)) >= first:
                found.append(Span(name, first, min(last, evicted)))
        return found

    def erased(self, spans: Sequence[Span]) -> list[Span]:
        """Return what of some spans is erased; a relay that is down may still have them."""
        heads = {} if self.down else self.by_lane({span.namespace.hex() for span in spans})
        return [
            x for span in spans for x in erased_parts(span, heads.get(span.namespace.hex(), ()))
        ]

    def names_of(self, spans: Iterable[Span]) -> dict[bytes, str]:
        """Return the known names of the topics of some spans, by lane."""
        parents = {x.namespace: self.parents.get(x.namespace.hex()) for x in spans}
        names = ((x, self.topics.get(bytes.fromhex(y) if y else x)) for x, y in parents.items())
        return {lane: name for lane, name in names if name is not None}

    def lanes(self, spans: Iterable[Span]) -> tuple[tuple[bytes, bytes], ...]:
        """Return those namespaces of some spans that are lanes, each with its parent."""
        names = dict.fromkeys(span.namespace.hex() for span in spans)
        return tuple(
            (bytes.fromhex(name), bytes.fromhex(parent))
            for name in names
            if (parent := self.parents.get(name, name)) != name
        )

    def topics_of(self, namespaces: Iterable[bytes]) -> dict[bytes, str]:
        """Return the known names of the topics of some namespaces, by id."""
        ids = {bytes.fromhex(self.parents.get(name.hex(), name.hex())) for name in namespaces}
        return {each: self.topics[each] for each in ids if each in self.topics}


class Surveyor:
    """Surveys the same relays again and again; pickles as its options.

    A name is checked by its hash, so one relay's word selects a topic at all of them.
    """

    def __init__(self, options: SourceOptions) -> None:
        self.options = options
        self.faults: dict[str, LuxRelayError] = {}
        """The error of each relay that failed in the last survey."""
        self._listings = {relay: Listing(relay, options) for relay in options.relays}
        self.horizon: HorizonFields | None = None
        """The horizon that is valid at all relays that reported one in the last survey."""
        self._forget_names()
        self._kept: set[str] = set()

    def _forget_names(self) -> None:
        self._names = {bytes(topic_namespace(name)): name for name in self.options.topics}
        self._matched: set[bytes] = set()
        self._names_max: int | None = None
        self._last: tuple[object, Survey] | None = None
        for listing in self._listings.values():
            listing.list_names_again()

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.options,)

    def keep(self, lanes: AbstractSet[str]) -> bool:
        """Keep selecting the topics of lanes that a pattern has matched before.

        Relays forget a name with the topic's last message, and those may have expired unread.

        Returns:
            Whether the last survey lacks any of them that was not kept before.

        """
        new = lanes - self._kept
        self._kept = set(lanes)
        if self._last is None or new <= self._last[1].reach.keys():
            return False
        self._last = None
        return True

    def survey(self, relays: Sequence[str] | None = None) -> Survey:
        """Ask the relays, or some of them; the result is the same object while nothing changes.

        Raises:
            SyncUnreachableError: no relay answers.
            ArchiveArgumentError: there are patterns, and no relay can know names.

        """
        # Relays do not say which names they drop, so all are listed again when they have doubled.
        if self._names_max is not None and len(self._names) > self._names_max:
            self._forget_names()
        asked = {relay: self._listings[relay] for relay in relays or self.options.relays}
        with ThreadPoolExecutor(max(1, min(SURVEY_THREADS, len(asked)))) as pool:
            faults = list(pool.map(Listing.refresh, asked.values()))
        self.faults = {x: fault for x, fault in zip(asked, faults, strict=True) if fault}
        answering = {relay: each for relay, each in asked.items() if relay not in self.faults}
        if not answering:
            first, *_ = self.faults.values()
            raise SyncUnreachableError(f"no relay answers: {first.what}", where=", ".join(asked))
        if self.options.patterns and not any(x.knows_names for x in self._listings.values()):
            raise ArchiveArgumentError(
                "no relay knows the names of topics, so a pattern can match none",
                where=", ".join(answering),
                hint="upgrade one of them, or name the topics",
            )
        for listing in asked.values():
            self._learn(listing)
        if self._names_max is None:
            self._names_max = 2 * len(self._names) + NAMES_SLACK
        horizons = [x.horizon for x in answering.values() if x.horizon and x.horizon.horizon_ms]
        self.horizon, all_report = _agreed(horizons), len(horizons) == len(answering)
        versions = [(relay, each.version) for relay, each in answering.items()]
        state = versions, len(self._names), all_report
        if self._last is None or self._last[0] != state:
            survey = self._joined({x: each.heads for x, each in answering.items()})
            self._last = state, survey._replace(tell_horizons=all_report)
        return self._last[1]

    def _learn(self, listing: Listing) -> None:
        for topic in listing.new_names:
            self._names[topic_id := bytes(topic.namespace_id)] = topic.name
            if any(pattern.matches(topic.name) for pattern in self.options.patterns):
                self._matched.add(topic_id)
        listing.new_names.clear()

    def _joined(self, heads: dict[str, list[PeerHead]]) -> Survey:
        unnamed = 0
        if self.options.patterns:
            others = [x for held in heads.values() for x in held if x.parent_id not in self._names]
            chosen = self._matched | {
                head.parent_id for head in others if head.namespace_id.hex() in self._kept
            }
            unnamed = len({head.parent_id for head in others if head.earliest_seq} - chosen)
            heads = {
                relay: [head for head in held if head.parent_id in chosen]
                for relay, held in heads.items()
            }
        down = tuple(relay for relay in self.options.relays if relay not in heads)
        return Survey({}, down, {}, {}, self._names, unnamed).with_heads(heads)


def _agreed(reported: Sequence[HorizonFields]) -> HorizonFields | None:
    if not reported:
        return None
    nows, horizons, forgotten, unread, lanes = zip(*reported, strict=True)
    times = min(nows), min(horizons), max(forgotten), max(unread)
    agreed = HorizonFields(*(min(each, MAX_I64) for each in times))
    return agreed._replace(last_forgotten=[*chain.from_iterable(lanes)])


def survey_of(options: SourceOptions) -> Survey:
    """Ask every relay for its heads, once; raises as `Surveyor.survey`."""
    return Surveyor(options).survey()
