"""When a position drops a lane, and what it says of lanes that it has never seen. Pure.

A lane is dropped when every relay answers, none has a message of it, nothing is owed, and its date
is at or before the horizon of its topic. The position keeps that horizon in its place. Should the
lane come back, its messages up to the horizon are settled.

Relays stop listing such lanes too. They name them on request, as far back as they can. Beyond
that, a relay only says when the last message of any such lane had arrived, and a position that was
complete only before that time may have missed messages.
"""

from collections.abc import Collection, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import replace
from heapq import nsmallest
from typing import Final

from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.aliases import alias_of, forked_lanes
from luxrelay.spark.source.checkpoint.position import ALL, Position
from luxrelay.spark.source.ledger.facts import SKEW_MS, Facts, ReadKind
from luxrelay.spark.source.ledger.rules import RangeEntry, RangeVerdict
from luxrelay.spark.source.ledger.steps import Step, given_up, with_missed
from luxrelay.spark.source.offsets import NAMESPACES_MAX, beside, end_offsets, spans_between

_IDLE_SHARE: Final = 8
IDLE_MIN_MS: Final = 2_000
IDLE_MAX_MS: Final = 900_000
"""An idle stream makes an empty batch after this share of the time back to the horizon, within
these bounds. Spark saves an offset only with a batch, and a stale one would warn needlessly."""
_KEPT_PERCENT: Final = 90
"""A position that outgrows `NAMESPACES_MAX` is pruned to this percentage of it."""


def complete_ms(position: Position, facts: Facts) -> int:
    """Return the time up to which no lane has an unseen or unread message.

    That is the present, unless a lane has unread messages. Then it is just before the date of the
    oldest such lane, which relays will forget first.
    """
    lasts = position.lasts
    ahead = {name: x for name, x in facts.reach.items() if x.last > lasts.get(name, 0)}
    behind = (name for name, last in end_offsets(ahead, lasts).items() if last > lasts.get(name, 0))
    return min([facts.now_ms, *(facts.dates[x] - 1 for x in behind if x in facts.dates)])


def is_stale(position: Position, now_ms: int, retention_ms: int) -> bool:
    """Return whether an offset that is complete up to ``now_ms`` is worth an empty batch."""
    idle_ms = retention_ms // _IDLE_SHARE
    return now_ms - position.complete_ms >= min(max(idle_ms, IDLE_MIN_MS), IDLE_MAX_MS)


def blind_relays(start: Position, known_ms: int, facts: Facts, *, holds: bool) -> dict[str, int]:
    """Return the relays that may have lost lanes which a position has not seen, and until when.

    Args:
        start: A position that was saved, with its restarts.
        known_ms: Up to when it is complete; 0 if the offset does not say.
        facts: What the relays say.
        holds: Relays keep what the reader has not confirmed.

    """
    times = {x: y.unread_ms if holds else y.forgotten_ms for x, y in facts.relays.items()}
    if not known_ms and _is_recent(start, facts, max(times.values(), default=0)):
        return {}
    is_new = any(each.store_since_ms > known_ms > 0 for each in facts.relays.values())
    # The archive notices a lost store by its own records.
    if is_new and facts.reader is not ReadKind.ARCHIVE and not _has_old_messages(start, facts):
        times = {x: max(times[x], y.store_since_ms) for x, y in facts.relays.items()}
    return {
        relay: min(time_ms, facts.now_ms)
        for relay, time_ms in times.items()
        if time_ms > facts.seen_ms[relay]
    }


def missed_until(
    blind: Mapping[str, int], listed: Collection[str], servers: Mapping[str, Collection[str]]
) -> int:
    """Return until when a whole topic may have lost lanes unseen; 0 if no topic may have.

    That needs all of the topic's relays to be among the `blind_relays`.
    """
    groups = (x for x in (listed, *servers.values()) if x and blind.keys() >= {*x})
    return max((min(blind[relay] for relay in group) for group in groups), default=0)


def _has_old_messages(position: Position, facts: Facts) -> bool:
    """Return whether the relays know a message that was read, as new stores do after a refill."""
    return any(
        0 < last <= reach.last and (reach.earliest <= last or reach.gone >= last)
        for lane, last in position.lasts.items()
        if (reach := facts.reach.get(lane)) and lane not in position.restarts
    )


def _is_recent(position: Position, facts: Facts, forgotten_ms: int) -> bool:
    """Return whether a checkpoint that has no time is newer than all forgotten lanes.

    Relays forget the oldest lanes first. So it is, if they still list the end of one that it read.
    """
    read = [(x, last) for x, last in position.lasts.items() if last]
    for name, last in read:
        if (reach := facts.reach.get(name)) is None:
            continue
        stored = reach.earliest <= last and facts.dates.get(name, 0) > forgotten_ms
        if stored if reach.held else last == reach.last:
            return True
    return not read


def with_lanes_dropped(
    saved: Position, start: Position, step: Step, facts: Facts, given: AbstractSet[str]
) -> Step:
    """Return a step whose end has the horizons in place of the lanes that are over.

    Args:
        saved: Where the batch begins.
        start: The same with its restarts; a lane that the batch moves stays, for its tasks.
        step: The batch.
        facts: What the relays say.
        given: The lanes of ``startingOffsets``, which relays may not have yet.

    """
    end = _with_topics(_with_waiting_lanes(step.end, facts), facts)
    spent = {x for x, y in end.restarts.items() if _is_spent(saved, x, y.upto, y.since_ms)}
    end = replace(end, restarts={x: y for x, y in end.restarts.items() if x not in spent})
    general_ms = facts.horizon_ms()
    if not general_ms and len(end.lasts) <= NAMESPACES_MAX:
        return step._replace(end=end)
    idle, over = _idle(start, end, facts), set[str]()
    if general_ms:
        end, over = _with_horizons(end, facts, idle - (given - end.dates.keys()), general_ms)
    if (count := len(end.lasts) - len(over)) > NAMESPACES_MAX:
        surplus = count - NAMESPACES_MAX * _KEPT_PERCENT // 100
        oldest = nsmallest(surplus, idle - over, key=lambda name: end.dates.get(name, 0))
        newest_ms = max(facts.dates.values(), default=0)
        horizon_ms = max([end.horizon_ms, *(end.dates.get(name, newest_ms) for name in oldest)])
        end, over = replace(end, horizon_ms=horizon_ms), over.union(oldest)
    gone = spans_between(end.lasts, {lane: end.gone[lane] for lane in over & end.gone.keys()})
    lost = beside(gone, end.before)
    claims = [
        each for each in step.claims if each.span.namespace.hex() not in over or not each.case
    ]
    losses = [given_up(end, span) for span in lost]
    for lane in {each.span.namespace.hex() for each in losses if each.is_undercounted}:
        end = with_missed(end, end.from_ms, end.passed.get(lane, facts.now_ms) + SKEW_MS)
    claims += losses
    claims += (RangeEntry(span, RangeVerdict.SETTLED) for span in beside(gone, lost))
    end = replace(end, lost=min(end.lost + sum(each.lost for each in losses), MAX_I64))
    return step._replace(end=end.without(over) if over else end, claims=claims)


def _with_waiting_lanes(end: Position, facts: Facts) -> Position:
    """Return a position with an entry for each lane that has unread messages.

    The entry's date is the present horizon, so a later horizon does not settle those messages.
    """
    stored = (x for x, reach in facts.reach.items() if reach.held and x not in end.lasts)
    waiting = dict.fromkeys(stored, 0)
    undated = (x for x in (*waiting, *end.gone) if not (end.lasts.get(x) or x in end.dates))
    dates = {lane: end.horizon_of(facts.topics.get(lane, lane)) for lane in undated}
    dates = {lane: date_ms for lane, date_ms in dates.items() if date_ms}
    return replace(end, lasts={**end.lasts, **waiting}, dates={**end.dates, **dates})


def _with_topics(end: Position, facts: Facts) -> Position:
    """Return a position that knows the topics whose lanes are over before the general horizon."""
    general_ms = max((x.lag_ms() for x in facts.relays.values() if x.horizon_ms), default=0)
    topics = {lane: facts.topics[lane] for lane in end.lasts.keys() & facts.topics.keys()}
    lags_ms = {topic: facts.lag_ms(topic) for topic in {*topics.values()}}
    lags_ms = {x: y for x, y in lags_ms.items() if y < general_ms or x in end.topics.lags_ms}
    topics = {lane: topic for lane, topic in topics.items() if topic in lags_ms}
    return replace(end, topics=end.topics.including(topics, lags_ms))


def _saved_horizon(end: Position, facts: Facts, lane: str) -> tuple[str, int]:
    """Return the topic of a lane that no relay names, and its horizon; 0 if that is unknown."""
    topic = end.topics.of(lane)
    # No listing shows what the relays have of a topic that the options no longer select.
    if topic is None or lane in end.left or (end.scope and topic not in end.scope):
        return "", 0
    name = bytes.fromhex(topic)
    stated = (x.horizons.get(name, x.horizon_ms) for x in facts.relays.values() if name in x.topics)
    return topic, max(0, min([facts.now_ms - end.topics.lags_ms[topic], *stated]))


def _with_horizons(
    end: Position, facts: Facts, idle: AbstractSet[str], general_ms: int
) -> tuple[Position, set[str]]:
    """Return a position with later horizons, and the idle lanes that those cover."""
    # The listings do not cover lanes that the options no longer select. Such a lane may still be
    # stored, so without a date of its own it gets the present.
    dates = {**dict.fromkeys(end.left, facts.now_ms), **end.dates}
    over, horizon_ms, horizons = set[str](), max(end.horizon_ms, general_ms), dict(end.horizons)
    by_topic: dict[str, int] = {}
    owed_ms = _owed_starts_ms(end, facts)
    pairs = [(x.hex(), alias_of(x, number).hex()) for _, x, _, number in forked_lanes(end.forks)]
    siblings = dict(pairs) | {alias: lane for lane, alias in pairs}
    for lane in idle:
        date_ms = max(dates.get(lane, 0), end.passed.get(lane, 0))
        if end.lasts[lane] and lane not in dates:
            horizon_ms = max(horizon_ms, facts.now_ms)
        elif date_ms > general_ms:
            # Another numbering of the lane names the topic too.
            named = lane if lane in facts.topics else siblings.get(lane, lane)
            if (topic := facts.topics.get(named)) is None:
                topic, own_ms = _saved_horizon(end, facts, lane)
            elif (own_ms := by_topic.get(topic, -1)) < 0:
                own_ms = by_topic[topic] = facts.horizon_ms(named, of_carriers=True)
            if date_ms > own_ms or owed_ms.get(topic, MAX_I64) <= own_ms:
                continue
            horizons[topic] = max(horizons.get(topic, 0), own_ms)
        over.add(lane)
    all_ms = horizons[ALL] = max(horizons.get(ALL, 0), general_ms)
    horizons = {x: y for x, y in horizons.items() if y > all_ms or x == ALL}
    since = {x: y for x, y in end.since.items() if y > general_ms}
    return replace(end, dates=dates, horizon_ms=horizon_ms, horizons=horizons, since=since), over


def _owed_starts_ms(end: Position, facts: Facts) -> dict[str, int]:
    """Return each topic's oldest missing start of a lane; a later horizon would excuse its loss."""
    found: dict[str, int] = {}
    for span in beside(end.missing(), end.accounted()):
        lane = span.namespace.hex()
        if span.first == 1 and (topic := facts.topics.get(lane) or end.topics.of(lane)):
            found[topic] = min(end.passed.get(lane, MAX_I64), found.get(topic, MAX_I64))
    return found


def _is_spent(start: Position, name: str, upto: int, since_ms: int) -> bool:
    """Return whether a restart that an earlier batch has recorded can be removed."""
    if name not in start.restarts or start.restarts[name][1:] != (upto, since_ms):
        return False
    return since_ms <= start.horizon_ms if since_ms else start.lasts[name] >= upto


def _idle(start: Position, end: Position, facts: Facts) -> set[str]:
    """Return the lanes that the batch does not move, and of which nothing is stored or owed."""
    busy = {span.namespace.hex() for span in (*start.owed, *end.owed)}
    busy.update(content.namespace.hex() for content in (*end.late, *end.read))
    busy.update(name for name, x in end.restarts.items() if start.restarts.get(name) != x)
    # The heads of an added lane leave out expired messages that the relay still stores.
    busy.update(facts.added)
    busy.update(lane for lane, last in start.gone.items() if end.gone.get(lane) != last)
    busy.update(x for x, y in facts.reach.items() if y.held or y.last > start.lasts.get(x, 0))
    return {x for x, last in start.lasts.items() if end.lasts.get(x) == last and x not in busy}
