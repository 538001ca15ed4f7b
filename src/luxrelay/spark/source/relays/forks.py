"""Lanes that two clusters have numbered separately.

A key that publishes a topic at two clusters which are not linked has one lane id at both, with
different messages for the same sequence. One position cannot stand for both. So once their messages
contradict each other, one cluster keeps the lane's id, and the planner knows each other cluster's
lane by an alias (`aliases`). To the ledger that is a lane like any other. Tasks get the real id,
and ask only that cluster. An archive keeps its account and its gaps by the aliases too.

Until then the clusters share a position, and a message that both have is read once, as after an
import. Within a cluster or a consortium, two messages for one sequence are a contest (`contests`).
"""

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import cached_property
from itertools import chain
from typing import Final, NamedTuple

from luxrelay.bus.model.resolution import Resolution
from luxrelay.errors import SyncRemoteError, SyncUnreachableError
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.aliases import alias_of, fork_key, forked_lanes
from luxrelay.spark.source.checkpoint.position import Position, Restart
from luxrelay.spark.source.connection import connect, timestamp_of
from luxrelay.spark.source.ledger.facts import SKEW_MS, time_to_live_ms
from luxrelay.spark.source.offsets import Span, deleted_upto
from luxrelay.spark.source.relays.agreement import Heads
from luxrelay.spark.source.relays.clusters import memberships, with_absent
from luxrelay.spark.source.relays.headers import firsts_since, head_of, message_near
from luxrelay.spark.source.relays.survey import Survey, Surveyor
from luxrelay.spark.source.relays.verifier import Verifier
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.rpc.client import RelaySyncClient

_ASK_AGAIN_S: Final = 60.0
"""Operators link and split clusters, so their relays are asked again after this time."""


class NewForks(Exception):  # noqa: N818  it is no error
    """The planning must begin again, with these in `SourceOptions.forks` too."""

    def __init__(self, forks: Mapping[str, int]) -> None:
        super().__init__(forks)
        self.forks = forks


def forks_of(forks: Mapping[str, int], lanes: Collection[str]) -> dict[str, int]:
    """Return the forks of which the alias or the real id is among some lanes.

    Without its fork, a cluster's deleted messages would count as a loss of the other numbering.
    """
    return {
        key: number
        for key, lane, _, number in forked_lanes(forks)
        if lane.hex() in lanes or alias_of(lane, number).hex() in lanes
    }


class _Copy(NamedTuple):
    """A lane at one relay."""

    relay: str
    head: PeerHead


class _Sample(NamedTuple):
    """One message of a copy; of a deleted one, only the head's word is left."""

    seq: int
    date_ms: int
    header: bytes = b""


class ForkFinder:
    """Compares the clusters' lanes; it costs nothing while the relays' heads are equal."""

    def __init__(self, surveyor: Surveyor, monotonic: Callable[[], float]) -> None:
        self._surveyor, self._monotonic = surveyor, monotonic
        self._options = options = surveyor.options
        self._said: dict[str, Resolution | None] = {}
        self._ask_at = float("-inf")
        self._clusters: list[list[str]] = []
        self._agreeing: set[tuple[_Copy, ...]] = set()
        self._confirmed: set[bytes] = set()  # lanes that may go on while a cluster is away
        self.lanes = {alias_of(x, n): x for _, x, _, n in forked_lanes(options.forks)}
        """The real id of each alias."""
        self.failed: set[str] = set()
        """The relays that have failed in the last comparison of lanes."""

    @property
    def has_clusters(self) -> bool:
        """Whether the relays are known to be of several clusters."""
        return len(self._clusters) > 1

    def by_others(
        self, spans: Iterable[Span], holders: Mapping[bytes, Collection[str]]
    ) -> dict[frozenset[str], list[Span]]:
        """Return some spans by the relays that their tasks must not ask."""
        groups: dict[frozenset[str], list[Span]] = {}
        for span in spans:
            others = self._others(span.namespace, holders.get(span.namespace, ()))
            groups.setdefault(others, []).append(span)
        return groups

    def _others(self, lane: bytes, holders: Collection[str]) -> frozenset[str]:
        """Return the relays that a task must not ask for a lane which the planner saw at some."""
        if not (self.lanes or self.has_clusters):
            return frozenset()
        real, options = self.lanes.get(lane, lane), self._options
        numbers = {relay: options.forks.get(fork_key(real, relay)) for relay in options.relays}
        apart = {x for x, y in numbers.items() if (alias_of(real, y) if y else real) != lane}
        # Such a cluster may get a numbering of its own before the task runs.
        lacking = (x for x in self._clusters if holders and {*x}.isdisjoint(holders))
        return frozenset(apart.union(*lacking))

    def applied(self, position: Position, survey: Survey) -> Position:
        """Return a position in which each new alias begins above what is read under the real id.

        Raises:
            NewForks: the survey has a numbering that the options lack.
            SyncUnreachableError: a relay fails, or a cluster is away that a lane needs.

        """
        self.require_known(position, survey)
        aliases = {alias.hex(): lane.hex() for alias, lane in self.lanes.items()}
        # A read that begins now has an entry for each alias, and has placed none.
        new = aliases.keys() - position.lasts.keys() if position.complete_ms else aliases.keys()
        position = self._moved_to_aliases(position, survey, {x: aliases[x] for x in new})
        restarts = {}
        with _Probe(self._surveyor) as probe:
            for alias in sorted(new):
                if not (own := _longest(survey, alias)):
                    continue
                lane = aliases[alias]
                main = _longest(survey, lane)
                if alias not in position.lasts and position.lasts.get(lane):
                    after = probe.read_upto(own, main, position, lane)
                else:
                    after = probe.shared_upto(own, main) if main else 0
                if self._options.deliver == "tasks":  # `ingest` merges what it reads again
                    after = min(after, own.head.earliest_seq - 1)
                if after > position.lasts.get(alias, 0):
                    restarts[alias] = Restart(after)
        return position.restarted(restarts)

    def _moved_to_aliases(
        self, position: Position, survey: Survey, new: Mapping[str, str]
    ) -> Position:
        """Move what a position says of deleted messages from some lanes to their new aliases."""
        stated = self._with_forgotten(survey).stated if new else {}
        copies = (_Copy(relay, head) for relay, held in stated.items() for head in held)
        for relay, head in (x for x in copies if x.head.namespace_id.hex() in new):
            alias, top = head.namespace_id.hex(), deleted_upto(head)
            lane, date_ms = new[alias], head.floor_ms if head.earliest_seq else head.newest_ms
            if position.gone.get(lane) == top:
                # Without an entry, the ledger would count the claim as given up.
                gone = {**position.gone, lane: position.lasts.get(lane, 0)}
                position = replace(position, gone=gone)
            # This numbering was read, and the other looked like a restart while this one was away.
            _, upto, since_ms = position.restarts.get(lane, Restart(0))
            has_gone_on = relay in position.status.away and date_ms > since_ms and top > upto
            is_read = since_ms and (date_ms == since_ms or has_gone_on)
            # The horizon stands for an alias that the position has dropped since.
            is_over = date_ms <= position.horizon_of(head.parent_id.hex(), stored=True)
            if is_read and not is_over and alias not in position.lasts:
                position = position.restarted({alias: Restart(min(top, upto))})
                position = replace(position, dates={**position.dates, alias: since_ms})
        return position

    def require_known(self, position: Position, survey: Survey) -> None:
        """Raise `NewForks` if a cluster's lane contradicts another's, and has no alias."""
        self.failed = set()
        if len(self._options.relays) == 1 or not _differ(survey := self._with_forgotten(survey)):
            self._confirmed.clear()
            return
        self._learn_clusters(survey)
        if new := self._joined(position) or (self.has_clusters and self._found(position, survey)):
            raise NewForks(new)
        self._require_comparable(position, survey, position.owed)

    def as_numbered(self, end: Position, spans: Sequence[Span], survey: Survey) -> Survey:
        """Return the heads for a batch that is read again, without the numberings that it lacked.

        Raises:
            SyncUnreachableError: a relay fails, or the cluster of one of its lanes is away.

        """
        if len(self._options.relays) == 1 or not _differ(full := self._with_forgotten(survey)):
            return survey
        self._learn_clusters(full)
        self._require_comparable(end, full, spans)
        lanes = {span.namespace for span in spans}
        with _Probe(self._surveyor) as probe:
            apart = {
                (relay, lane)
                for lane, copies in self._shared(full)
                for copy in (probe.apart(copies, end) if lane in lanes else ())
                for relay in self._cluster_of(copy.relay)
            }

        def without(heads: Heads) -> dict[str, list[PeerHead]]:
            return {x: [y for y in heads[x] if (x, y.namespace_id) not in apart] for x in heads}

        return survey.with_heads(without(survey.heads))._replace(stated=without(survey.stated))

    def _cluster_of(self, relay: str) -> list[str]:
        return next(each for each in self._clusters if relay in each)

    def _with_forgotten(self, survey: Survey) -> Survey:
        """Return a survey whose stated heads include the lanes that relays have forgotten."""
        stated = dict(survey.stated)
        for relay in stated.keys() & self._surveyor.horizons.keys():
            if forgotten := self._surveyor.horizons[relay].last_forgotten:
                heads = (*map(head_of, forgotten), *stated[relay])
                stated[relay] = [*{head.namespace_id: head for head in heads}.values()]
        return survey._replace(stated=stated)

    def after_move(self, position: Position, survey: Survey) -> dict[str, int]:
        """Return the forks for relays that have replaced a position's, and contradict its dates.

        The position keeps the former numbering, since the query may return to those relays.

        Raises:
            SyncUnreachableError: a relay fails.

        """
        lanes: dict[bytes, list[_Copy]] = {}
        for copy in (x for relay in survey.heads for x in _copies_at(survey, relay)):
            if position.lasts.get(copy.head.namespace_id.hex()):
                lanes.setdefault(copy.head.namespace_id, []).append(copy)
        forks: dict[str, int] = {}
        with _Probe(self._surveyor) as probe:
            is_other = probe.contradict_dates(chain(*lanes.values()), position)
            for lane in lanes.keys() - self.lanes.keys():
                # What looked like a restart at the former relays may have been their numbering.
                if is_other or (
                    _read_until_ms(position, lane.hex())
                    and probe.contradict_dates(lanes[lane], position)
                ):
                    number = self._number_of(lanes[lane], position, probe)
                    forks |= {fork_key(lane, relay): number for relay in self._options.relays}
        return {key: number for key, number in forks.items() if key not in self._options.forks}

    def _number_of(self, copies: Sequence[_Copy], position: Position, probe: _Probe) -> int:
        """Return the number of the alias whose date some copies of a lane have, or a new one."""
        lane = copies[0].head.namespace_id
        used = sorted({n for _, x, _, n in forked_lanes(self._options.forks) if x == lane})
        for number in used:
            date_ms = position.dates.get(alias_of(lane, number).hex())
            if date_ms and any(probe.has_date(copy, date_ms) for copy in copies):
                return number
        return max(used, default=0) + 1

    def _require_comparable(self, position: Position, survey: Survey, due: Iterable[Span]) -> None:
        """Keep a lane from going on in another numbering while its own cluster is away.

        ``due`` has what is still to be read below the position.
        """
        away = [relay for x in self._clusters if survey.heads.keys().isdisjoint(x) for relay in x]
        if not away:
            self._confirmed.clear()
            return
        known = self._confirmed | self.lanes.keys() | {*self.lanes.values()}
        owing = {span.namespace for span in due}
        lanes: dict[bytes, list[_Copy]] = {}
        for copy in (x for relay in survey.heads for x in _copies_at(survey, relay)):
            if copy.head.namespace_id not in known and copy.head.earliest_seq:
                lanes.setdefault(copy.head.namespace_id, []).append(copy)
        with _Probe(self._surveyor) as probe:
            for lane, copies in lanes.items():
                last, date_ms = position.lasts.get(lane.hex()), position.dates.get(lane.hex())
                if not (last and date_ms):
                    continue
                has_more = (x.head.latest_seq > last or x.head.newest_ms > date_ms for x in copies)
                if lane in owing or any(has_more):
                    if probe.contradict_dates(copies, position):
                        raise _other_numbering(lane, away)
                    self._confirmed.add(lane)

    def _learn_clusters(self, survey: Survey) -> None:
        is_due = self._monotonic() >= self._ask_at
        if relays := [relay for relay in survey.heads if is_due or relay not in self._said]:
            self._said |= memberships(self._options, relays)
            unheard = [relay for relay in self._options.relays if relay not in self._said]
            self._clusters = with_absent(self._options, self._said, unheard)
        if is_due:
            self._ask_at = self._monotonic() + _ASK_AGAIN_S

    def _joined(self, position: Position) -> dict[str, int]:
        """Return the forks for the relays that were away or unlisted when their cluster got one."""
        forks, listed_ms = self._options.forks, position.relays
        # Partners and the open network form one group, although their numberings may differ.
        firms = {each and each.firm for each in self._said.values()}
        if not self.has_clusters and (None in firms or len(firms) > 1):
            return {}
        return {
            key: number
            for _, lane, relay, number in forked_lanes(forks)
            for cluster in self._clusters
            if relay in cluster
            for other in cluster
            if (key := fork_key(lane, other)) not in forks
            # Two clusters that were linked later keep their numberings.
            and (self.has_clusters or listed_ms.get(other, MAX_I64) > listed_ms.get(relay, 0))
        }

    def _found(self, position: Position, survey: Survey) -> dict[str, int]:
        forks, agreeing = dict[str, int](), set[tuple[_Copy, ...]]()
        with _Probe(self._surveyor) as probe:
            for lane, copies in self._shared(survey):
                try:
                    apart = [] if copies in self._agreeing else probe.apart(copies, position)
                except SyncUnreachableError, SyncRemoteError:
                    self.failed.add(probe.last_asked)
                    continue
                if not apart:
                    agreeing.add(copies)
                    continue
                used = (n for _, x, _, n in forked_lanes(self._options.forks) if x == lane)
                for number, copy in enumerate(apart, max(used, default=0) + 1):
                    cluster = self._cluster_of(copy.relay)
                    forks |= {fork_key(lane, relay): number for relay in cluster}
        self._agreeing = agreeing
        return forks

    def _shared(self, survey: Survey) -> Iterator[tuple[bytes, tuple[_Copy, ...]]]:
        """Yield the lanes that several clusters have under their real id, with a copy of each."""
        lanes: dict[bytes, dict[int, _Copy]] = {}
        for number, cluster in enumerate(self._clusters):
            copies = (copy for relay in cluster for copy in _copies_at(survey, relay))
            for copy in sorted(copies, key=lambda each: each.head.latest_seq):
                name = copy.head.namespace_id
                if name != copy.head.parent_id and name not in self.lanes:
                    lanes.setdefault(name, {})[number] = copy
        for lane, by_cluster in lanes.items():
            copies_of_lane = sorted(by_cluster.values(), key=lambda each: each.relay)
            if len({(x.head.latest_seq, x.head.newest_ms) for x in copies_of_lane}) > 1:
                yield lane, tuple(copies_of_lane)


class _Probe(ExitStack):
    """Compares single headers, over one connection to each relay that it needs."""

    def __init__(self, surveyor: Surveyor) -> None:
        super().__init__()
        self._surveyor, self._options = surveyor, surveyor.options
        self._verifier = Verifier(surveyor.options)
        self._clients: dict[str, RelaySyncClient] = {}
        self.last_asked = ""

    def apart(self, copies: Sequence[_Copy], position: Position) -> list[_Copy]:
        """Return the copies that contradict the one which a position stands for."""
        lane = copies[0].head.namespace_id.hex()
        current = [x for x in copies if x.head.earliest_seq or _is_unaccounted(x, position)]
        longest = max(copies, key=lambda each: each.head.latest_seq)
        others = (x for x in copies if x is not longest)
        if all(x.head.earliest_seq for x in current) and not (
            current and any(self._contradict(x, longest) for x in others)
        ):
            return []
        # The lane's date is that of a message which the position has seen.
        date_ms = position.dates.get(lane, 0)
        dated = (x for x in copies if date_ms and self.has_date(x, date_ms))
        recent = [x for x in copies if x.head.newest_ms >= date_ms]
        known = (recent or copies) if lane in position.lasts else current
        main = next(dated, None) or max(known, key=lambda each: deleted_upto(each.head))
        rest = (x for x in current if x is not main)
        return [x for x in rest if _is_incomparable(x, main) or self._contradict(x, main)]

    def has_date(self, copy: _Copy, date_ms: int) -> bool:
        """Return whether a copy has a message of a date."""
        return self._first_since(copy, date_ms)[1] == date_ms

    def contradict_dates(self, copies: Iterable[_Copy], position: Position) -> bool:
        """Return whether a copy has messages from before its lane's date, and none one of it."""
        has_older = False
        for copy in copies:
            if not (date_ms := position.dates.get(copy.head.namespace_id.hex())):
                continue
            if copy.head.newest_ms == date_ms:
                return False
            seq, next_ms = self._first_since(copy, date_ms)
            if next_ms == date_ms:
                return False
            head, last = copy.head, position.lasts.get(copy.head.namespace_id.hex(), MAX_I64)
            has_older |= 0 < head.earliest_seq < seq
            has_older |= head.floor_seq >= last and 0 < head.floor_ms < date_ms
        return has_older

    def read_upto(self, own: _Copy, main: _Copy | None, position: Position, lane: str) -> int:
        """Return up to where a new alias has messages of the main lane, or ones that were read."""
        until_ms = _read_until_ms(position, lane)
        first, shared = own.head.earliest_seq, 0
        if main:
            seqs = range(first, min(own.head.latest_seq, main.head.latest_seq, MAX_I64 - 1) + 1)
            shared = bisect_left(seqs, True, key=lambda seq: self._differs_at(seq, own, main))
        if main and (date_ms := position.dates.get(lane)):
            # A message after the lane's date is unread, and no copy unless the main lane stores it.
            later = self._first_since(own, date_ms + 1)[0]
            if not 0 < main.head.earliest_seq <= later:
                shared = min(shared, later - first)
        newer = self._first_since(own, until_ms + 1)[0] if until_ms else first
        unread = max(first + shared, newer)
        return unread - 1 if unread > first else 0

    def shared_upto(self, own: _Copy, main: _Copy) -> int:
        """Return up to where the main lane stores all the messages of an alias; 0 for none."""
        first = own.head.earliest_seq
        last = min(own.head.contiguous_seq, main.head.contiguous_seq, MAX_I64 - 1)
        seqs = range(first, last + 1) if main.head.earliest_seq <= first else range(0)
        shared = bisect_left(seqs, True, key=lambda seq: self._differs_at(seq, own, main))
        return seqs[shared - 1] if shared else 0

    def _contradict(self, one: _Copy, other: _Copy) -> bool:
        low, high = sorted((one, other), key=lambda each: each.head.latest_seq)
        is_later = 0 < high.head.floor_ms < low.head.latest_timestamp
        if is_later and low.head.latest_seq <= high.head.floor_seq:  # deleted, but still dated
            return True
        return self._differs_at(low.head.latest_seq, low, high)

    def _differs_at(self, seq: int, one: _Copy, other: _Copy) -> bool:
        """Return whether one sender cannot have numbered two copies' messages near a sequence."""
        if not (ours := self._near(one, seq)) or not (theirs := self._near(other, ours.seq)):
            return False
        if ours.seq == theirs.seq:
            return ours != theirs if ours.header and theirs.header else ours[:2] != theirs[:2]
        low, high = sorted((ours, theirs), key=lambda each: each.seq)
        return low.date_ms > high.date_ms or (low is ours and self._hides_older(other, ours))

    def _hides_older(self, copy: _Copy, sample: _Sample) -> bool:
        """Return whether a copy's message with a sample's sequence has expired, unlike the sample.

        Until its deletion cycle a relay lists such a message to a token, and does not serve it.
        """
        head, horizon = copy.head, self._surveyor.horizons.get(copy.relay)
        # The believed head begins at the first message that the relay has shown.
        if not horizon or head.erased or sample.seq >= min(head.earliest_seq, head.contiguous_seq):
            return False
        lag_ms = horizon.now_ms - horizon.topics.get(head.parent_id, horizon.horizon_ms)
        is_fresh = sample.date_ms > horizon.now_ms - time_to_live_ms(min(lag_ms, MAX_I64)) // 2
        return (
            is_fresh
            and 0 < self._stated_firsts.get((copy.relay, head.namespace_id), 0) <= sample.seq
        )

    @cached_property
    def _stated_firsts(self) -> dict[tuple[str, bytes], int]:
        stated = self._surveyor.last.stated if self._surveyor.last else {}
        return {(x, y.namespace_id): y.earliest_seq for x, held in stated.items() for y in held}

    def _near(self, copy: _Copy, seq: int) -> _Sample | None:
        """Return a copy's valid message with a sequence or the next, or else its last one."""
        if not copy.head.earliest_seq:
            return _Sample(copy.head.latest_seq, copy.head.latest_timestamp)
        found = message_near(self._client(copy.relay), copy.head, min(seq, copy.head.latest_seq))
        valid = self._verifier.valid(copy.relay, copy.head.parent_id, found)
        return next((_Sample(x.seq, timestamp_of(x), x.header) for x in valid), None)

    def _first_since(self, copy: _Copy, time_ms: int) -> tuple[int, int]:
        """Return the sequence and date of a copy's first message from a time on, or of its next."""
        if not copy.head.earliest_seq:
            return copy.head.latest_seq, copy.head.newest_ms
        for _, first in firsts_since(self._client(copy.relay), [copy.head], time_ms):
            return first.seq, first.timestamp
        return copy.head.latest_seq + 1, MAX_I64

    def _client(self, relay: str) -> RelaySyncClient:
        self.last_asked = relay
        if relay not in self._clients:
            self._clients[relay] = self.enter_context(connect(relay, self._options))
        return self._clients[relay]


def _is_unaccounted(deleted: _Copy, position: Position) -> bool:
    """Return whether a position may not have counted the messages of a deleted copy yet."""
    if not position.complete_ms:  # they precede its start
        return False
    head, lane = deleted.head, deleted.head.namespace_id.hex()
    since_ms = position.complete_ms - SKEW_MS
    if deleted.relay in position.status.away:  # the horizon has stood still meanwhile
        since_ms = min(since_ms, position.horizon_of(head.parent_id.hex()))
    return head.newest_ms > since_ms or position.gone.get(lane) == head.latest_seq


def _is_incomparable(copy: _Copy, main: _Copy) -> bool:
    """Return whether a copy is deleted, and another has no message to compare with its last.

    That counts as a further numbering, so that a loss is rather overstated than hidden.
    """
    own, other = copy.head, main.head
    is_same = (own.latest_seq, own.newest_ms) == (other.latest_seq, other.newest_ms)
    is_stored = 0 < other.earliest_seq <= own.latest_seq <= other.latest_seq
    return not (own.earliest_seq or is_stored or is_same)


def _other_numbering(lane: bytes, away: Collection[str]) -> SyncUnreachableError:
    return SyncUnreachableError(
        f"no relay that can be read serves the lane {lane.hex()} as it was read",
        where=", ".join(sorted(away)),
        hint="its sender publishes at two clusters; start this relay, so that they can be compared",
    )


def _copies_at(survey: Survey, relay: str) -> Iterator[_Copy]:
    """Yield a relay's proven lanes, and those that it says it has deleted."""
    yield from (_Copy(relay, x) for x in survey.heads.get(relay, ()) if x.earliest_seq)
    deleted = (x for x in survey.stated.get(relay, ()) if x.latest_seq and not x.earliest_seq)
    yield from (_Copy(relay, x) for x in deleted if x.latest_timestamp)


def _differ(survey: Survey) -> bool:
    """Return whether some relay is away, or has other newest messages than the rest."""
    tops = {
        frozenset((x.namespace_id, x.latest_seq, x.newest_ms) for x in heads)
        for heads in survey.stated.values()
    }
    return len(tops) > 1 or bool(survey.down)


def _longest(survey: Survey, lane: str) -> _Copy | None:
    name = bytes.fromhex(lane)
    copies = (
        _Copy(x, y) for x, heads in survey.heads.items() for y in heads if y.namespace_id == name
    )
    stored = (copy for copy in copies if copy.head.earliest_seq)
    return max(stored, key=lambda copy: copy.head.latest_seq, default=None)


def _read_until_ms(position: Position, lane: str) -> int:
    """Return the date up to which a position has read a lane at all clusters, if it says so."""
    if "rows" in position.unknown:  # a converted offset knows no forks, and went by the date alone
        return position.dates.get(lane, 0)
    return position.restarts[lane].since_ms if lane in position.restarts else 0
