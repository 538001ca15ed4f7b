"""Detects lanes that have restarted their sequence or reappeared, and selects the valid heads.

A sender that has lost its state, at relays that have lost or forgotten its lane, signs low
sequences a second time. Sequences cannot show that, so a position has a date for each lane, and a
newer message at or below its entry was not read. The lane is then read again from there.

Only a head that is newer than the entry is looked into, by the headers at the ends of
what was read. Relays learn of a restart at different times, so a head from before it is left out.
A restart counts if a relay shows such a message with a valid signature, or all of them report it.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import Position, Restart
from luxrelay.spark.source.connection import timestamp_of
from luxrelay.spark.source.offsets import Span, deleted_upto, head_seq
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.asking import ask_each, no_relay_answers
from luxrelay.spark.source.relays.contests import Contests
from luxrelay.spark.source.relays.headers import Slot, firsts_since, headers_at, headers_within
from luxrelay.spark.source.relays.survey import Survey
from luxrelay.spark.source.relays.verifier import Verifier
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.messages import WireMessage
from luxrelay.sync.rpc.client import RelaySyncClient

_NO_RESTART: Final = Restart(0)


class Renewal(NamedTuple):
    """One relay's evidence that a sender has restarted its sequence.

    These are messages at or below the lane's offset that are newer than the lane's date. For
    example, the stream read up to 50 yesterday, and the relay has a message 1 of today.
    """

    after: int
    first_ms: int
    """The timestamp of the first such message, or a later time."""
    beside_older: bool
    """The relay may still have messages from before."""
    shown: WireMessage | None = None
    """That message, if the relay has served it."""


class View(NamedTuple):
    """The position and the survey from which a batch is planned."""

    start: Position
    """The position, with the restarts that begin in this batch."""
    survey: Survey
    """The survey, without the heads that do not apply to that position."""


def view_of(options: SourceOptions, start: Position, survey: Survey) -> View:
    """Return where each lane of a position continues, and the heads that apply to it.

    Raises:
        SyncUnreachableError: every relay fails.

    """
    found, survey = _renewals(options, start, current(start, survey))
    restarts, postponed = _undated(options, start, survey), set[tuple[str, str]]()
    for name, heads in survey.by_lane(found.keys()).items():
        last, relays = start.lasts[name], found[name]
        after, first_ms = map(min, zip(*(x[:2] for x in relays.values()), strict=True))
        if any(
            head_seq(x) > last and x.newest_ms < first_ms and (x.earliest_seq or survey.listed == 1)
            for x in heads
        ):
            # Postpone the restart until the earlier messages are read or counted as lost. After the
            # restart, the heads that show them no longer count.
            postponed |= {(relay, name) for relay in relays}
        else:
            restarts[name] = Restart(after, last, start.dates[name])
    start = start.restarted(restarts)
    survey = current(start, _without_heads(survey, postponed))
    survey = _cut_at_earlier_messages(options, start, survey)
    return View(start.restarted(_returning(options, start, survey)), survey)


def current(position: Position, survey: Survey) -> Survey:
    """Return a survey without the heads from before a lane was dropped or began again."""
    empty = {x.namespace_id.hex() for xs in survey.heads.values() for x in xs if not x.earliest_seq}
    unknown = survey.by_lane(empty - position.lasts.keys())

    def counts(head: PeerHead) -> bool:
        name = head.namespace_id.hex()
        if head.earliest_seq or name not in unknown:
            return is_current(position, head)
        horizon_ms, others = position.horizon_of(head.parent_id.hex()), unknown[name]
        # This head has no date, so use another relay's date of the same messages.
        if not head.newest_ms:
            dates = (x.newest_ms or x.floor_ms for x in others if deleted_upto(x) >= head_seq(head))
            return not any(0 < date_ms <= horizon_ms for date_ms in dates)
        return head.newest_ms > horizon_ms and not any(
            x.newest_ms > head.newest_ms and head_seq(x) < head_seq(head) for x in others
        )

    if not empty and not position.restarts:
        return survey
    return survey.with_heads({x: [*filter(counts, held)] for x, held in survey.heads.items()})


def is_current(position: Position, head: PeerHead) -> bool:
    """Return whether a head applies to the position.

    A head from before the lane's restart does not, nor does an empty head that is older than the
    lane's date.
    """
    name = head.namespace_id.hex()
    _, upto, since_ms = position.restarts.get(name, _NO_RESTART)
    if not head.newest_ms:
        return True
    if head.newest_ms <= since_ms and head.latest_seq <= upto:
        return False
    return bool(head.earliest_seq) or head.newest_ms >= position.dates.get(name, 0)


def as_planned(
    options: SourceOptions, end: Position, survey: Survey
) -> tuple[Survey, dict[bytes, int]]:
    """Return the heads for a batch that is read again, and the dates of lanes that began again.

    The newer messages of those belong to a later batch. Raises as `view_of`.
    """
    found, survey = _renewals(options, end, survey)

    def of_plan(relay: str, head: PeerHead) -> PeerHead:
        name = head.namespace_id.hex()
        renewal = found.get(name, {}).get(relay)
        if renewal is None or renewal.beside_older:
            return head
        last = end.lasts[name]  # it has deleted all that was planned
        return replace(head, earliest_seq=0, contiguous_seq=last, latest_seq=last)

    if found:
        heads = {x: [of_plan(x, head) for head in held] for x, held in survey.heads.items()}
        survey = survey.with_heads(heads)
    return survey, {bytes.fromhex(x): end.dates[x] for x in found}


def _without_heads(survey: Survey, pairs: set[tuple[str, str]]) -> Survey:
    """Return a survey without the heads that some relays have of some lanes."""
    if not pairs:
        return survey
    return survey.with_heads(
        {
            relay: [head for head in held if (relay, head.namespace_id.hex()) not in pairs]
            for relay, held in survey.heads.items()
        }
    )


def _renewals(
    options: SourceOptions, position: Position, survey: Survey
) -> tuple[dict[str, dict[str, Renewal]], Survey]:
    """Return the renewals by lane and relay, and the survey without the relays that fail now.

    Raises:
        SyncUnreachableError: every relay fails.

    """

    def ask(relay: str, client: RelaySyncClient) -> dict[str, Renewal]:
        held = survey.heads[relay]
        newer = [x for x in held if x.newest_ms > position.dates.get(x.namespace_id.hex(), MAX_I64)]
        return dict(_renewed(client, position, newer))

    def is_proven(relay: str, name: str, message: WireMessage | None) -> bool:
        if message is None or timestamp_of(message) <= position.dates[name]:
            return False
        parent = bytes.fromhex(survey.parents.get(name, name))
        return message.seq <= position.lasts[name] and bool(
            verifier.valid(relay, parent, [message])
        )

    found, verifier = dict[str, dict[str, Renewal]](), Verifier(options)
    for relay, renewed in (answering := _of_answering(options, survey, ask)).items():
        for name, renewal in renewed.items():
            found.setdefault(name, {})[relay] = renewal
    for name, relays in found.items():
        if len(relays) < survey.listed:
            found[name] = {x: y for x, y in relays.items() if is_proven(x, name, y.shown)}
    if any(found.values()):
        _leave_out_contests(options, answering, found)
    found = {name: relays for name, relays in found.items() if relays}
    return found, survey.with_heads({relay: survey.heads[relay] for relay in answering})


def _leave_out_contests(
    options: SourceOptions, relays: Iterable[str], found: Mapping[str, dict[str, Renewal]]
) -> None:
    """Remove the renewals that are a second message for a stored sequence: that is a contest."""
    contests = Contests(options)
    contests.poll(relays)
    for contest in contests:
        lane, seq, _ = contest.slot
        renewals = found.get(lane.hex(), {})
        for relay in contest.received.keys() & renewals.keys():
            if renewals[relay].after == seq - 1:
                del renewals[relay]


def _renewed(
    client: RelaySyncClient, position: Position, heads: Sequence[PeerHead]
) -> Iterator[tuple[str, Renewal]]:
    """Yield the renewals among heads that are newer than their entries."""
    for head in _suspects(client, position, heads):
        name = head.namespace_id.hex()
        date, last = position.dates[name], position.lasts[name]
        floor = head.floor_seq if head.floor_ms <= date and head.floor_ms else 0
        if not head.earliest_seq:
            yield name, Renewal(0, head.newest_ms, beside_older=False)
            continue
        first = dict(firsts_since(client, [head], 0)).get(name)
        if first is None or first.timestamp > date:
            first_ms = first.timestamp if first else head.newest_ms
            shown = first.message if first else None
            yield name, Renewal(min(floor, last), first_ms, bool(head.newest_timestamp), shown)
        # Timestamps show no restart in a namespace of many senders, whose times do not rise, or for
        # a message that was signed late to fill a hole.
        elif head.namespace_id != head.parent_id and (
            not head.newest_timestamp or first.timestamp > head.latest_timestamp
        ):
            new = dict(firsts_since(client, [head], date + 1)).get(name)
            if new is not None and new.seq <= last:
                yield (
                    name,
                    Renewal(new.seq - 1, new.timestamp, beside_older=True, shown=new.message),
                )


def _suspects(
    client: RelaySyncClient, position: Position, heads: Sequence[PeerHead]
) -> Iterator[PeerHead]:
    """Yield the heads that may show a restart, and not just further messages."""
    further, fallen = [], []
    for head in heads:
        last = position.lasts.get(head.namespace_id.hex(), 0)
        # New messages can lie below older stored ones only if the relay has lowered its floor, the
        # sequence up to which it has deleted the lane.
        may_have_fallen = head.floor_ms and 0 < head.earliest_seq <= last
        if head.newest_timestamp:
            if may_have_fallen:
                yield head
        elif head_seq(head) <= last:
            yield head
        elif 0 < head.earliest_seq <= last:
            further.append((head, last))
            if may_have_fallen and head.earliest_seq < last:
                fallen.append((head, head.earliest_seq))
    yield from _newer_at(client, position, further)
    yield from _newer_at(client, position, fallen)
    yield from _restarted_and_deleted(client, position, heads)


def _restarted_and_deleted(
    client: RelaySyncClient, position: Position, heads: Sequence[PeerHead]
) -> Iterator[PeerHead]:
    """Yield the heads of lanes that restarted and were deleted up to their position."""
    slots = [
        (head, head.earliest_seq)
        for head in heads
        if head.namespace_id != head.parent_id
        and head.floor_ms > position.dates[name := head.namespace_id.hex()]
        and head.floor_seq <= position.lasts.get(name, 0) < head.earliest_seq
    ]
    for (head, _), page in headers_at(client, slots):
        # An import without a date gives the floor the newest message's date, so check the header.
        if min(map(timestamp_of, page.messages), default=0) > head.floor_ms:
            yield head


def _newer_at(
    client: RelaySyncClient, position: Position, slots: Sequence[Slot]
) -> Iterator[PeerHead]:
    for (head, seq), page in headers_at(client, slots):
        if page.messages:
            if min(map(timestamp_of, page.messages)) > position.dates[head.namespace_id.hex()]:
                yield head
        # The slot is a hole; in a contiguous range its message has just expired.
        elif head.contiguous_seq < seq:
            yield head


def _undated(options: SourceOptions, start: Position, survey: Survey) -> dict[str, Restart]:
    """Return a restart for each undated lane in which all relays are behind the offset.

    Without a date, the offset cannot show whether the sender has restarted its sequence. So the
    lane is read again.
    """
    if survey.down or not survey.tell_horizons or len(start.dates) == len(start.lasts):
        return {}
    given = {} if isinstance(options.starting, str) else options.starting
    return {
        name: Restart(reach.earliest - 1, start.lasts[name])
        for name, reach in survey.reach.items()
        if reach.last < start.lasts.get(name, 0) and name not in start.dates and name not in given
    }


def _cut_at_earlier_messages(options: SourceOptions, start: Position, survey: Survey) -> Survey:
    """End a head at its last new message if messages from before the restart lie above it."""
    if not start.restarts:
        return survey

    def cut(client: RelaySyncClient, head: PeerHead) -> PeerHead:
        name = head.namespace_id.hex()
        _, upto, since_ms = start.restarts.get(name, _NO_RESTART)
        if not head.latest_timestamp <= since_ms < head.newest_ms or head.latest_seq > upto:
            return head
        last = start.lasts[name]
        messages = headers_within(client, Span(head.namespace_id, last + 1, upto))
        seqs = sorted({each.seq for each in messages if timestamp_of(each) > since_ms})
        contiguous = max(last, min(head.floor_seq, max(seqs, default=last)))
        for seq in seqs:
            contiguous += seq == contiguous + 1
        latest = max(seqs, default=last)
        earliest = head.earliest_seq if head.earliest_seq <= latest else 0
        return replace(head, earliest_seq=earliest, contiguous_seq=contiguous, latest_seq=latest)

    def ask(relay: str, client: RelaySyncClient) -> list[PeerHead]:
        return [cut(client, head) for head in survey.heads[relay]]

    return survey.with_heads(_of_answering(options, survey, ask))


def _of_answering[AnswerT](
    options: SourceOptions, survey: Survey, ask: Callable[[str, RelaySyncClient], AnswerT]
) -> dict[str, AnswerT]:
    """Return what each relay that has not failed answers; raises as `view_of`."""
    answers, faults = ask_each(options, survey.heads, ask, len(survey.reach))
    if faults and not answers:
        raise no_relay_answers(faults)
    return answers


def _returning(options: SourceOptions, start: Position, survey: Survey) -> dict[str, Restart]:
    """Return the restarts of dropped lanes whose old messages ``ingest`` reads again, and merges.

    A refill may bring more of them, so the restart has no end until the lane has a newer message.
    """
    if options.deliver != "tasks" or not start.horizon_ms:
        return {}

    def horizon_ms(name: str) -> int:
        return start.horizon_of(survey.parents[name])

    def end_of_old(name: str) -> int:
        return survey.reach[name].last if survey.dates.get(name, 0) > horizon_ms(name) else MAX_I64

    endless = (x for x, y in start.restarts.items() if y.upto == MAX_I64 and x in survey.reach)
    found = {x: Restart(start.lasts[x], end_of_old(x)) for x in endless if end_of_old(x) < MAX_I64}
    fresh = {name: horizon_ms(name) for name in survey.reach.keys() - start.lasts.keys()}
    old = _with_old_messages(options, survey, fresh)
    return found | {name: Restart(0, end_of_old(name)) for name in old}


def _with_old_messages(
    options: SourceOptions, survey: Survey, lanes: Mapping[str, int]
) -> set[str]:
    """Return the lanes that may have a message dated up to the time that is given for each."""
    if not lanes:
        return set()
    found: set[str] = set()
    firsts: dict[str, list[Slot]] = {}

    def is_old(head: PeerHead, date_ms: int) -> bool:
        return date_ms <= lanes[head.namespace_id.hex()]

    for relay, held in survey.heads.items():
        stored = [x for x in held if x.earliest_seq and x.namespace_id.hex() in lanes]
        found |= {x.namespace_id.hex() for x in stored if is_old(x, x.latest_timestamp)}
        firsts[relay] = [(x, x.earliest_seq) for x in stored if x.earliest_seq < x.latest_seq]

    def ask(relay: str, client: RelaySyncClient) -> set[str]:
        return {
            head.namespace_id.hex()
            for (head, _), page in headers_at(client, firsts[relay])
            if not is_old(head, min(map(timestamp_of, page.messages), default=0))
        }

    # The lanes of a relay that fails here are returned too, because a task may still reach it.
    newer, _ = ask_each(options, firsts, ask, len(lanes))
    for relay, slots in firsts.items():
        found |= {head.namespace_id.hex() for head, _ in slots} - newer.get(relay, set())
    return found
