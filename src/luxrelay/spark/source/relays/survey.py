"""`Surveyor`: collects the heads of all relays for a plan, as far as `agreement` believes them."""

import time
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import chain
from types import MappingProxyType
from typing import Final, NamedTuple

from luxrelay.bus import topic_namespace
from luxrelay.bus.model.tokens import has_lapsed
from luxrelay.errors import (
    ArchiveArgumentError,
    LuxRelayError,
    SyncUnreachableError,
)
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.client import is_busy, last_fault
from luxrelay.spark.source.connection import SURVEY_THREADS
from luxrelay.spark.source.ledger.facts import SKEW_MS
from luxrelay.spark.source.offsets import Reach, Span, head_seq, union_reach
from luxrelay.spark.source.options import SourceOptions, file_for
from luxrelay.spark.source.outage import FINAL_REFUSAL
from luxrelay.spark.source.relays.agreement import (
    agreed_horizon,
    agreed_now_ms,
    believed,
    disputes,
    erased_by_all,
)
from luxrelay.spark.source.relays.asking import Faults, is_refusal, no_relay_answers
from luxrelay.spark.source.relays.listing import Listing
from luxrelay.spark.source.relays.proofs import Prover
from luxrelay.spark.source.relays.resting import LanesWoken, RestingLanes
from luxrelay.spark.source.relays.verifier import Verifier
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.rpc.changed_heads_calls import HorizonFields
from luxrelay.sync.rpc.faults import is_timeout, is_unauthenticated

NAMES_SLACK: Final = 1_024
"""Names that a surveyor keeps beyond twice as many as the relays had."""


class Survey(NamedTuple):
    """The heads of all relays at one time, of the namespaces that are read."""

    reach: dict[str, Reach]
    """How far each lane goes, up to its newest messages, holes or not."""
    down: tuple[str, ...]
    parents: dict[str, str]
    """The parent of each namespace in ``reach``; the namespace itself if it is not a lane."""
    heads: dict[str, list[PeerHead]]
    topics: Mapping[bytes, str] = MappingProxyType({})
    """The known names, by id; also of topics that are not read."""
    unnamed: int = 0
    """With patterns, this counts the topics with messages that are left out because no relay knows
    their name."""
    tell_horizons: bool = False
    """Whether every relay that answered reports a horizon."""
    dates: Mapping[str, int] = MappingProxyType({})
    """The newest timestamp of each namespace in ``reach``, where relays report one."""
    stated: Mapping[str, list[PeerHead]] = MappingProxyType({})
    """The heads as the relays gave them."""
    doubted: Mapping[str, int] = MappingProxyType({})
    """The highest sequence that a relay states, in the namespaces where that is not believed."""
    versions: Mapping[str, int] = MappingProxyType({})
    """Maps some relays to a number that changes whenever they have a new displaced message."""

    def as_stated(self) -> Survey:
        """Return the survey with the unverified heads, for a report of what may be missing."""
        return self.with_heads(dict(self.stated))

    def with_heads(self, heads: dict[str, list[PeerHead]]) -> Survey:
        """Return the survey with other heads; a relay that is not in ``heads`` counts as down."""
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
        """Return what of some spans every listed relay has erased."""
        heads, listed = self.by_lane({x.namespace.hex() for x in spans}), self.listed
        return [
            y for x in spans for y in erased_by_all(x, heads.get(x.namespace.hex(), ()), listed)
        ]

    @property
    def listed(self) -> int:
        """How many relays the options list."""
        return len(self.heads) + len(self.down)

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

    def __init__(self, options: SourceOptions, resting: RestingLanes | None = None) -> None:
        self._resting = RestingLanes() if resting is None else resting
        self._reset(options)

    def use_forks(self, forks: Mapping[str, int]) -> None:
        """Survey with these forks from now on."""
        if forks != self.options.forks:
            self._reset(replace(self.options, forks=forks))

    def _reset(self, options: SourceOptions) -> None:
        self.options = options
        self.faults: Faults = {}
        """The error of each relay that failed in the last survey."""
        self.verifier, self._prover = Verifier(options), Prover(options)
        # The heads as stated, also by relays that then failed to prove them.
        self._stated: dict[str, list[PeerHead]] = {}
        self.horizons: dict[str, HorizonFields] = {}
        """What each relay has reported in the last survey."""
        self.now_ms = 0
        """The time of the last survey, which no single relay's clock decides."""
        self._listings = {relay: Listing(relay, options) for relay in options.relays}
        self.horizon: HorizonFields | None = None
        """The horizon on which the relays that answered the last survey agree."""
        self._forget_names()
        self._kept: set[str] = set()
        self._reviewed: object = None
        self._unused: dict[str, LuxRelayError | None] = {}
        """The outcomes of the refreshes of a survey that has raised `LanesWoken`."""
        self._lanes: AbstractSet[str] = frozenset()

    def _forget_names(self) -> None:
        self._names = {bytes(topic_namespace(name)): name for name in self.options.topics}
        self._matched: set[bytes] = set()
        self._names_max: int | None = None
        self._last: tuple[object, Survey] | None = None
        for listing in self._listings.values():
            listing.list_names_again()

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.options,)

    @property
    def denied(self) -> dict[str, frozenset[bytes]]:
        """The named topics that each relay's token does not allow, for the relays with any."""
        return {relay: each.denied for relay, each in self._listings.items() if each.denied}

    @property
    def last(self) -> Survey | None:
        """The last survey that has succeeded."""
        return self._last[1] if self._last else None

    @property
    def awaits_token(self) -> bool:
        """Whether a relay has refused a token that may be renewed, so that its address is right."""
        faults = self.faults.items()
        return any(has_lapsed(y.what) and self._renews(x, y) for x, y in faults)

    def _renews(self, relay: str, fault: LuxRelayError) -> bool:
        return is_unauthenticated(fault) and file_for(self.options.token_file, relay) is not None

    def causes(self, relays: Iterable[str]) -> Faults:
        """Return why some relays are left out, also those that the last survey has not asked."""
        found = ((x, self.faults.get(x) or last_fault(self.options, x)) for x in relays)
        return {relay: fault for relay, fault in found if fault}

    def keep(self, position: Position) -> bool:
        """Keep selecting the topics of lanes that a pattern has matched before.

        Relays forget a name with the topic's last message, and those may have expired unread. From
        now on, a head that calls one of the position's lanes a plain namespace is ignored.

        Returns:
            Whether the last survey lacks any of them that was not kept before, or has such a head.

        """
        matching = position.matching(self.options.pattern_texts)
        new, proven = matching - self._kept, position.lanes - self._lanes
        self._kept, self._lanes = set(matching), position.lanes
        if (last := self.last) is None or (
            new <= last.reach.keys() and all(last.parents.get(name) != name for name in proven)
        ):
            return False
        self._last = None
        return True

    def recall(self, since_ms: int) -> bool:
        """Ask, from the next survey on, for all forgotten lanes with an arrival after a time.

        They are then in ``last_forgotten`` of `horizons`, whose marks cover only the others. A lane
        is there once for each time that it was forgotten or began again, and may have a head too.

        Returns:
            Whether the last survey may lack some of them.

        """
        wanting = [listing.recall(since_ms) for listing in self._listings.values()]
        return any(wanting)

    def survey(self, relays: Sequence[str] | None = None) -> Survey:
        """Ask the relays, or some of them; the result is the same object while nothing changes.

        Raises:
            SyncUnreachableError: no relay answers.
            ArchiveArgumentError: there are patterns, and no relay can know names.
            LanesWoken: resting lanes have changed; the next survey has the same answers.

        """
        # Relays do not say which names they drop, so all are listed again when they have doubled.
        if self._names_max is not None and len(self._names) > self._names_max:
            self._forget_names()
        asked = {relay: self._listings[relay] for relay in relays or self.options.relays}
        outcomes, self._unused = self._unused, {}
        if outcomes.keys() != asked.keys():
            with ThreadPoolExecutor(max(1, min(SURVEY_THREADS, len(asked)))) as pool:
                outcomes = dict(zip(asked, pool.map(Listing.refresh, asked.values()), strict=True))
        self.faults = {relay: fault for relay, fault in outcomes.items() if fault}
        self._review_resting(outcomes)
        self._stated = {x: held for x, held in self._stated.items() if x not in self.faults}
        answering = {relay: each for relay, each in asked.items() if relay not in self.faults}
        if not answering:
            final = [x for x, y in self.faults.items() if is_refusal(y) and not self._renews(x, y)]
            error = no_relay_answers(self.faults)
            if len(final) == len(self.options.relays):
                error = SyncUnreachableError(error.what, where=error.where, hint=FINAL_REFUSAL)
            raise error
        if self.options.patterns and not any(x.knows_names for x in self._listings.values()):
            raise ArchiveArgumentError(
                "no relay knows the names of topics, so a pattern can match none",
                where=", ".join(answering),
                hint="list a LuxRelay relay, or name the topics",
            )
        for listing in asked.values():
            self._learn(listing)
        lacks_names = any(x not in self._names for y in answering.values() for x in y.unnamed)
        for listing in self._listings.values():
            listing.seeks_names = lacks_names
        if self._names_max is None:
            self._names_max = 2 * len(self._names) + NAMES_SLACK
        horizons = {
            x: y.horizon if y.horizon and y.horizon.horizon_ms else None
            for x, y in answering.items()
        }
        reported, own_ms = [*filter(None, horizons.values())], time.time_ns() // 1_000_000
        all_report = len(reported) == len(answering)
        versions = [(relay, each.version) for relay, each in answering.items()]
        state = versions, len(self._names), all_report, self._resting.version
        if self._last is None or self._last[0] != state:
            until_ms = max(own_ms, min((x.now_ms for x in reported), default=0)) + SKEW_MS
            heads = self._resting.awake({x: each.heads for x, each in answering.items()})
            survey = self._joined(heads, until_ms)
            # A relay that failed to back its heads is asked again, although they have not changed.
            whole = survey.heads.keys() == answering.keys()
            reporting = {x: y.version for x, y in answering.items() if y.reports_displaced}
            survey = survey._replace(tell_horizons=all_report, versions=reporting)
            self._last = state if whole else None, survey
        self.now_ms = agreed_now_ms(reported, len(self.options.relays), own_ms)
        self.horizon = agreed_horizon(horizons, self.now_ms)
        self.horizons = {relay: each for relay, each in horizons.items() if each}
        return self._last[1]

    def _review_resting(self, outcomes: dict[str, LuxRelayError | None]) -> None:
        resting, listings = self._resting, self._listings
        changed = [each.take_changed() for each in listings.values()]
        if self.faults or self.denied or len(outcomes) < len(listings):
            resting.wake()
        elif resting:
            horizons = (each.horizon for each in listings.values() if each.horizon)
            forgotten = {x.namespace_id: x.parent_id for y in horizons for x in y.last_forgotten}
            state = [each.version for each in listings.values()], forgotten, resting.version
            if state != self._reviewed:
                resting.wake(forgotten)
                heads = {relay: each.heads for relay, each in listings.items()}
                resting.review(heads, changed, forgotten.values())
                self._reviewed = *state[:-1], resting.version
        if resting.has_woken:
            self._unused = outcomes  # or a busy stream would never get to plan
            raise LanesWoken

    def refuse_stalled(self, left_out: Iterable[str], lasts: Mapping[str, int]) -> None:
        """Keep a read that has found nothing from ending as if there were nothing.

        This fails no read for which another relay has a row.

        Raises:
            SyncUnreachableError: a relay that may have messages above ``lasts`` was too slow.

        """
        none_has_any = not any(map(head_seq, chain.from_iterable(self._stated.values())))
        for relay in left_out:
            if not isinstance(fault := last_fault(self.options, relay), SyncUnreachableError):
                continue
            if relay in self._stated:
                stored = (x for x in self._stated[relay] if x.earliest_seq)
                stalled = any(x.latest_seq > lasts.get(x.namespace_id.hex(), 0) for x in stored)
            else:  # a rate delays the list of heads too
                stalled = is_busy(fault) or (none_has_any and is_timeout(fault))
            if stalled:
                raise SyncUnreachableError(
                    f"no other relay has anything to read, and this one is too slow: {fault.what}",
                    where=relay,
                    hint="raise timeoutMs, or have its operator raise the limit",
                )

    def _learn(self, listing: Listing) -> None:
        for topic in listing.new_names:
            self._names[topic_id := bytes(topic.namespace_id)] = topic.name
            if any(pattern.matches(topic.name) for pattern in self.options.patterns):
                self._matched.add(topic_id)
        listing.new_names.clear()

    def _is_possible(self, head: PeerHead) -> bool:
        # Asked for a namespace by its id, a relay of the base protocol names no parent.
        is_plain = head.parent_id == head.namespace_id and not self.options.namespaces
        return not (is_plain and head.namespace_id.hex() in self._lanes)

    def _joined(self, heads: dict[str, list[PeerHead]], until_ms: int) -> Survey:
        heads, unnamed = {x: [*filter(self._is_possible, held)] for x, held in heads.items()}, 0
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
        listed = len(self.options.relays)
        self._stated |= heads
        disputed = disputes(heads, listed)
        stored = {
            relay: [x for x in held if x.earliest_seq and x.namespace_id in disputed]
            for relay, held in heads.items()
        }
        proofs, faults = self._prover.proofs(stored, self.verifier, until_ms)
        self.faults |= faults
        if not (heads := {relay: held for relay, held in heads.items() if relay not in faults}):
            raise no_relay_answers(self.faults)
        down = tuple(relay for relay in self.options.relays if relay not in heads)
        survey = Survey({}, down, {}, {}, self._names, unnamed, stated=heads)
        survey = survey.with_heads(believed(heads, disputed, proofs, listed))
        highest = {x.hex(): max(map(head_seq, y.values())) for x, y in disputed.items()}
        known = survey.by_lane(highest.keys())
        doubted = {
            x: y for x, y in highest.items() if y > max(map(head_seq, known.get(x, ())), default=0)
        }
        return survey._replace(doubted=doubted)


def survey_of(options: SourceOptions) -> Survey:
    """Ask every relay for its heads, once; raises as `Surveyor.survey`."""
    return Surveyor(options).survey()
