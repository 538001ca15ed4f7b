"""Collects what the ledger judges: `Facts` from a survey, and `PageFindings` from pages."""

from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import replace
from itertools import chain

from luxrelay.base.proto.relay_sync_pb2 import ForgottenLane
from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.seq_ranges import of_seqs
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.ledger.erasures import erased_ranges
from luxrelay.spark.source.ledger.facts import SKEW_MS, Facts, PageFindings, ReadKind, RelayFacts
from luxrelay.spark.source.offsets import (
    Span,
    beside,
    deleted_upto,
    head_seq,
    joined,
    lost_spans,
    overlap,
    spans_between,
)
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.planning.bounds import firsts_at_relays
from luxrelay.spark.source.planning.selection import added_relays
from luxrelay.spark.source.relays.arrivals import ArrivalFinder, Arrivals
from luxrelay.spark.source.relays.asking import ask_each
from luxrelay.spark.source.relays.headers import firsts_since, head_of
from luxrelay.spark.source.relays.overdue import emptied
from luxrelay.spark.source.relays.remains import cut_packs, stripped_starts
from luxrelay.spark.source.relays.restarts import is_current
from luxrelay.spark.source.relays.survey import Survey, Surveyor
from luxrelay.spark.source.relays.token_topics import relays_with_token
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.rpc.client import RelaySyncClient


def stream_reader(options: SourceOptions) -> ReadKind:
    """Return what kind of stream has these options."""
    if options.deliver == "tasks":
        return ReadKind.ARCHIVE
    return ReadKind.LATEST if options.heads == "latest" else ReadKind.STREAM


def facts_of(
    surveyor: Surveyor, survey: Survey, start: Position, reader: ReadKind, known_ms: int = 0
) -> Facts:
    """Return the facts of a survey, for a position that is complete up to ``known_ms``."""
    options, names = surveyor.options, dict[bytes, str]()
    seen_ms = {x: min(known_ms, start.status.away.get(x, MAX_I64)) for x in options.relays}
    heads, relays = dict[str, dict[str, PeerHead]](), dict[str, RelayFacts]()
    with_token = relays_with_token(options)
    common = _common_topics(start, survey) if with_token and not options.scope else set()
    for relay, believed in survey.heads.items():
        horizon = surveyor.horizons.get(relay)
        forgotten = [
            each
            for each in (horizon.last_forgotten if horizon else ())
            if len(each.parent_id) == NAMESPACE_BYTES
            and _concerns(each, start, survey, recalled_ms(start, relay, known_ms))
        ]
        names |= {each.parent_id: each.topic for each in forgotten if each.topic}
        own = {x.namespace_id: x for x in (*map(head_of, forgotten), *survey.stated[relay])}
        # Prefer the believed head, which is corrected for restarts. In a doubted lane keep the
        # stated head, because the believed one lacks the sequences without a signature.
        own |= {x.namespace_id: x for x in believed if x.namespace_id.hex() not in survey.doubted}
        # A token is not served expired messages, so their lane is doubted until they are deleted.
        # By then the position would be complete beyond them, and not ask for the forgotten lane.
        doubted = (x for x in own.values() if x.namespace_id.hex() in survey.doubted)
        expired = (x for x in doubted if x.earliest_seq and 0 < x.newest_ms < x.window_start_ms)
        if survey.doubted and relay in with_token:
            own |= {x.namespace_id: emptied(x) for x in expired}
        for head in filter(head_seq, own.values()):
            lane = head.namespace_id.hex()
            # Pass on every head of a lane that has had no row, also an outdated one: the ledger
            # judges those by their dates.
            is_unread = not start.lasts.get(lane) and lane not in start.restarts
            is_possible = (head.earliest_seq or head.contiguous_seq) < MAX_I64
            if is_possible and (is_unread or is_current(start, head)):
                heads.setdefault(lane, {})[relay] = head
        # If a forgotten lane has restarted, its new head does not show whether the stream had read
        # the earlier messages to their end.
        hidden = (x for x in forgotten if not _continues(own[NamespaceId(x.namespace_id)], x))
        hidden_ms = max((each.arrived_ms for each in hidden), default=0)
        served = {bytes.fromhex(x) for x, y in start.status.servers.items() if relay in y}
        if relay in with_token and relay in start.relays:  # a narrower token may hide them now
            served |= common
        said = RelayFacts({x.parent_id for x in own.values() if head_seq(x)}, served)
        relays[relay] = (
            said._replace(
                now_ms=horizon.now_ms,
                horizon_ms=horizon.horizon_ms,
                horizons=horizon.topics,
                forgotten_ms=max(horizon.forgotten_ms, hidden_ms),
                unread_ms=horizon.unread_ms,
                store_since_ms=horizon.store_since_ms,
            )
            if horizon
            else said
        )
    stated = {lane: min(x.parent_id for x in each.values()).hex() for lane, each in heads.items()}
    return Facts(
        reader=reader,
        listed=options.relays,
        relays=relays,
        heads=heads,
        reach=survey.reach,
        topics=stated | survey.parents,
        now_ms=surveyor.now_ms,
        seen_ms=seen_ms,
        names={**names, **survey.topics} if names else survey.topics,
        dates=survey.dates,
        stated_firsts=_stated_firsts(survey, heads.keys()),
        scope=options.scope,
        pass_erasures=options.pass_erasures,
    )


def _common_topics(start: Position, survey: Survey) -> set[bytes]:
    """Return the topics that a stream has read while all relays had them (`absence`)."""
    heads = chain.from_iterable(survey.stated.values())
    read = {head.parent_id for head in heads if start.lasts.get(head.namespace_id.hex())}
    return {topic for topic in read if topic.hex() not in start.status.servers}


def _stated_firsts(survey: Survey, lanes: AbstractSet[str]) -> dict[str, int]:
    found = dict[str, int]()
    for head in chain.from_iterable(survey.stated.values()):
        if head.earliest_seq and (lane := head.namespace_id.hex()) in lanes:
            found[lane] = min(head.earliest_seq, found.get(lane, MAX_I64))
    return found


def recalled_ms(start: Position, relay: str, known_ms: int) -> int:
    """Return after which arrival a lane that a relay has forgotten may be new to a position."""
    if relay not in start.status.away:
        return known_ms
    # The relay may have been away long before the stream noticed. The position's horizon does not
    # advance while a relay is away, so it is a safe lower bound.
    return min(known_ms, start.horizon_ms or start.relays.get(relay) or start.status.away[relay])


def _concerns(lane: ForgottenLane, start: Position, survey: Survey, seen_ms: int) -> bool:
    """Return whether a forgotten lane is being read, or may have come after the last survey."""
    name = lane.namespace_id.hex()
    return name in start.lasts or name in survey.reach or 0 < seen_ms < lane.arrived_ms + SKEW_MS


def _continues(head: PeerHead, lane: ForgottenLane) -> bool:
    """Return whether a head reports all the messages of a forgotten lane as deleted."""
    deleted_ms = head.floor_ms if head.earliest_seq else head.newest_ms
    return deleted_upto(head) >= lane.last_seq and deleted_ms >= lane.newest_timestamp


def oldest_recalled_ms(
    options: SourceOptions, start: Position, survey: Survey, horizon_ms: int
) -> int:
    """Return the date of the oldest lane that relays must be asked for, should they not list it.

    A position needs the topic of a lane to drop it early. And it needs a relay's word that a
    message was deleted, to tell that an added relay has it only because of a longer retention.
    """
    # An outdated head is no evidence (`facts_of`), so it does not name the topic either.
    heads = chain.from_iterable(survey.stated.values())
    listed = {head.namespace_id.hex() for head in heads if is_current(start, head)}
    dates = (start.dates.get(lane, 0) for lane in start.lasts.keys() - listed - start.left)
    unlisted = (x for x in dates if x > horizon_ms or not start.complete_ms)
    new = survey.dates.keys() - start.lasts.keys() if added_relays(options, start) else ()
    old = (x for x in new if survey.dates[x] <= start.horizon_of(survey.parents[x], stored=True))
    return min(chain(unlisted, map(survey.dates.__getitem__, old)), default=MAX_I64)


def repeats_of(
    options: SourceOptions, start: Position, survey: Survey, facts: Facts
) -> dict[str, int]:
    """Return `Facts.repeats`, for the dropped lanes that only a relay added since still stores.

    Raises:
        SyncUnreachableError: every relay fails.

    """
    found, mixed = dict[str, int](), dict[int, set[str]]()
    for lane in facts.reach.keys() - start.lasts.keys() - facts.added if start.relays else ():
        heads, horizon_ms = (
            facts.heads.get(lane, {}),
            start.horizon_of(facts.topics[lane], stored=True),
        )
        top = max(map(deleted_upto, heads.values()), default=0)
        keepers = [relay for relay, head in heads.items() if 0 < head.earliest_seq <= top]
        if (
            horizon_ms
            and keepers
            and all(start.relays.get(x, MAX_I64) > horizon_ms for x in keepers)
        ):
            if facts.dates.get(lane, MAX_I64) <= horizon_ms:
                found[lane] = facts.reach[lane].last
            else:
                mixed.setdefault(horizon_ms, set()).add(lane)
    for horizon_ms, lanes in mixed.items():
        firsts, faults = firsts_at_relays(options, survey.heads, lanes, horizon_ms + 1)
        olds = {x: min(y.seq for y in each) - 1 for x, each in firsts.items() if not faults}
        # Only a stored message shows by its date that the deleted ones below it are old too.
        found |= {x: last for x, last in olds.items() if last >= facts.reach[x].earliest}
    return {} if facts.silent else found


def without_hidden(options: SourceOptions, survey: Survey, lanes: AbstractSet[str]) -> Survey:
    """Return a survey in which some lanes begin at the first message that their pages have.

    A relay deletes expired messages only now and then. Until then its heads include them, but it
    does not serve them to a token.
    """
    if not (lanes and (options.token_file or options.token_variable)):
        return survey

    def ask(relay: str, client: RelaySyncClient) -> list[PeerHead]:
        held = survey.heads[relay]
        stored = {
            x.namespace_id: x for x in held if x.earliest_seq and x.namespace_id.hex() in lanes
        }
        firsts = dict(firsts_since(client, [*stored.values()], 0))
        served = {x: firsts[x.hex()].seq if x.hex() in firsts else 0 for x in stored}
        return [replace(x, earliest_seq=served.get(x.namespace_id, x.earliest_seq)) for x in held]

    answers, _ = ask_each(options, survey.heads, ask, len(lanes))
    return survey.with_heads(survey.heads | answers)


def findings_of(
    options: SourceOptions,
    survey: Survey,
    passed: Sequence[Span],
    late: Sequence[Span],
    found: Iterable[Arrivals],
) -> PageFindings:
    """Return what pages have shown, for a stream's batch that passes and takes late some spans."""
    if stream_reader(options) is not ReadKind.STREAM:
        return by_heads(options, survey, passed)
    whole, bare, findings = list[Span](), list[Span](), PageFindings()
    ends = {span.namespace: span.last for span in passed}
    for each in found:
        name, first, last = each.span
        if len(each.whole) == each.span.size:
            whole.append(each.span)
            continue
        whole += (Span(name, *x) for x in of_seqs(each.whole))
        if below := min((x for x in each.whole if x + 1 not in each.whole), default=0):
            findings.below_holes.setdefault(name.hex(), (below, each.measures[below].signed_ms))
        headers = [seq for seq in each.due if seq <= last and seq not in each.whole]
        bare += (Span(name, *x) for x in of_seqs(headers))
        findings.bare_ms |= {(name, seq): each.measures[seq].signed_ms for seq in headers}
        for relay, spans in each.deleted.items():
            findings.deleted.setdefault(relay, []).extend(spans)
        after = (
            x
            for x in each.measures
            if x not in each.whole or (x > first and x - 1 not in each.whole)
        )
        dates = [each.measures[x].signed_ms for x in after if x <= ends.get(name, last) + 1]
        findings.dates[name.hex()] = max([findings.dates.get(name.hex(), 0), *dates])
    # A raw row says by itself that its payload is missing.
    findings.read = joined(
        [*overlap(passed, [*whole, *bare] if options.rows == "raw" else whole), *late]
    )
    findings.deferred, findings.bare = beside(whole, findings.read), beside(bare, whole)
    return findings


def by_heads(options: SourceOptions, survey: Survey, passed: Sequence[Span]) -> PageFindings:
    """Return the findings of a read that leaves holes to its tasks."""
    gone = lost_spans(passed, survey.reach)
    if options.deliver == "rows":  # `ingest` compares its gaps with the signed orders
        lanes = {x.namespace_id.hex() for y in survey.heads.values() for x in y if x.erased}
        for lane, heads in survey.by_lane(lanes).items():
            gone += (Span(bytes.fromhex(lane), *each) for each in erased_ranges(heads))
    return PageFindings(read=beside(passed, gone))


def with_remains(
    findings: PageFindings,
    finder: ArrivalFinder,
    survey: Survey,
    added: AbstractSet[str],
    lasts: Mapping[str, int],
) -> PageFindings:
    """Return a micro-batch's findings with erased records, and with what added lanes lack ahead.

    Raises:
        SyncUnreachableError: every relay fails.

    """
    options, reach = finder.options, survey.reach
    lanes = [lane for lane in added if lane in reach and reach[lane].held]
    passed = {lane: max(lasts.get(lane, 0), reach[lane].earliest - 1) for lane in lanes}
    ahead = spans_between(passed, {lane: reach[lane].last for lane in lanes})
    needs_payloads = options.gives_records and stream_reader(options) is ReadKind.STREAM
    return replace(
        findings,
        cut=cut_packs(options, survey, [*findings.read, *ahead]),
        stripped=stripped_starts(finder, ahead) if needs_payloads else (),
    )
