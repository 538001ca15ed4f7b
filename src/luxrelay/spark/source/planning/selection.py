"""What has changed since a checkpoint: which topics and relays a query reads. Pure."""

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import replace

from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import ArchiveArgumentError, ArchiveError
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import ALL, Position
from luxrelay.spark.source.ledger.facts import Facts
from luxrelay.spark.source.ledger.rules import RangeVerdict
from luxrelay.spark.source.ledger.steps import Step
from luxrelay.spark.source.offsets import described
from luxrelay.spark.source.options import SourceOptions


def require_same_rows(options: SourceOptions, saved: Position) -> None:
    """Refuse to continue a checkpoint of raw rows with records, unless the option ``rows`` says so.

    Raises:
        ArchiveArgumentError: the query's columns would change unasked.

    """
    if options.is_rows_given or options.rows == "raw":
        return
    # Where the offset does not say, only a query with one of these options had records by default.
    if saved.is_raw or ("rows" in saved.unknown and not options.subscribes):
        raise ArchiveArgumentError(
            "the checkpoint is of a query of raw rows, and the default is records",
            where="source luxrelay",
            hint="give rows=raw to keep the query's columns, or rows=records to change them",
        )


def warning_of_rows(options: SourceOptions, saved: Position) -> str:
    """Return the warning for a checkpoint that `require_same_rows` cannot judge."""
    if options.is_rows_given or options.rows == "raw" or "rows" not in saved.unknown:
        return ""
    return "this checkpoint continues with records; if its query had raw rows, give rows=raw"


def added_at_first(options: SourceOptions, start: Position, lanes: Iterable[str]) -> set[str]:
    """Return the lanes that a first read begins at whatever message the relays still have.

    These are all lanes but those for which the options fix a start.
    """
    is_period = options.starting_ms is not None and options.ending_ms is not None
    is_given = options.starting != "earliest" or is_period
    return {lane for lane in lanes if not (is_given and lane in start.lasts)}


def of_added_topics(options: SourceOptions, start: Position, facts: Facts) -> set[str]:
    """Return the lanes that the options select, and those of a checkpoint did not."""
    if (start.scope, start.patterns) == (options.scope, options.pattern_texts):
        return set()
    read = {facts.topics[lane] for lane in (start.lasts.keys() & facts.topics.keys()) - start.left}
    patterns = [*map(TopicPattern.parse, start.patterns)]

    def was_selected(lane: str, topic: str) -> bool:
        if start.scope:
            return not start.scope.isdisjoint({lane, topic})
        name = facts.names.get(bytes.fromhex(topic), "")
        if patterns:
            return topic in read or (bool(name) and any(each.matches(name) for each in patterns))
        return topic in read or "selection" not in start.unknown

    return {lane for lane, topic in facts.topics.items() if not was_selected(lane, topic)}


def added_relays(options: SourceOptions, start: Position) -> set[str]:
    """Return the listed relays that a checkpoint did not have; none if it does not say."""
    return {*options.relays} - start.relays.keys() if start.relays else set()


def of_added_relays(options: SourceOptions, start: Position, facts: Facts) -> set[str]:
    """Return the new lanes that only added relays know."""
    # If a relay was also removed from the list, the added address may be that same relay.
    if not (added := added_relays(options, start)) or start.relays.keys() - {*options.relays}:
        return set()
    return {x for x, heads in facts.heads.items() if x not in start.lasts and heads.keys() <= added}


def with_selection(
    options: SourceOptions, start: Position, facts: Facts, *, is_first: bool
) -> Position:
    """Return a position with the present options, and with the date from which new ones count."""
    # A message that is dated a little earlier may still be acknowledged.
    since_ms = max(0, facts.now_ms - facts.grace_ms)
    selected = start.selecting(options.scope, options.pattern_texts, facts.reach.keys())
    selected = replace(selected, is_raw=options.gives_raw_rows)
    # Relays without a horizon forget no lane, so the position needs no dates until one of them
    # claims a deletion. A relay that is away at the start may have a horizon.
    has_horizon = any(x.horizon_ms for x in facts.relays.values()) or (is_first and facts.silent)
    if not (has_horizon or start.relays or facts.heads.keys() - facts.reach.keys()):
        return selected
    if is_first:
        return replace(selected, relays=dict.fromkeys(options.relays, since_ms))
    removed = [date_ms for relay, date_ms in start.relays.items() if relay not in options.relays]
    listed_ms = min(removed, default=since_ms if start.relays else 0)
    selected = replace(selected, relays={x: start.relays.get(x, listed_ms) for x in options.relays})
    before, now = (
        _subjects(start.scope, start.patterns),
        _subjects(selected.scope, selected.patterns),
    )
    if ALL in before or now <= before:
        return selected
    read = {topic for lane, topic in facts.topics.items() if lane not in facts.added}
    since = {**start.since, **dict.fromkeys(now - before - read, since_ms)}
    horizons = {topic: date_ms for topic, date_ms in start.horizons.items() if topic != ALL}
    return replace(selected, since=since, horizons=horizons)


def since_by_topic(position: Position, facts: Facts) -> Mapping[str, int]:
    """Return the date before which each topic was not selected, where that is still known."""
    if not position.since:
        return {}
    patterns = [*map(TopicPattern.parse, position.patterns)]

    def since_ms(topic: str) -> int:
        name = facts.names.get(bytes.fromhex(topic), "")
        subjects = [x.text for x in patterns if name and x.matches(name)] or [topic]
        return min(position.since.get(x, position.since.get(ALL, 0)) for x in subjects)

    return {topic: since_ms(topic) for topic in {*facts.topics.values()}}


def is_narrowed(options: SourceOptions, saved: Position) -> bool:
    """Return whether the options may no longer select one of a position's lanes."""
    if not (saved.scope or saved.patterns):
        return bool(options.scope or options.patterns)
    return not (saved.scope <= options.scope and saved.patterns <= options.pattern_texts)


def has_other_relays(options: SourceOptions, start: Position) -> bool:
    """Return whether the options list none of a checkpoint's relays."""
    return bool(start.relays) and start.relays.keys().isdisjoint(options.relays)


def refuse_other_source(
    options: SourceOptions, start: Position, facts: Facts, *, is_renumbered: bool
) -> None:
    """Fail a strict query whose checkpoint has nothing in common with what it reads.

    Spark assigns offsets to the sources of a query by their order. With ``is_renumbered`` the
    relays have other messages in the checkpoint's lanes.

    Raises:
        ArchiveError: ``archive.data_loss``.

    """
    stored = {lane for lane, reach in facts.reach.items() if reach.held}
    has_common = bool(start.lasts.keys() & facts.heads.keys()) and not is_renumbered
    if not (options.fail_on_data_loss and stored) or has_common:
        return
    saved = _subjects(start.scope, start.patterns)
    selected = _subjects(options.scope, options.pattern_texts)
    if has_other_relays(options, start):
        what = "relays"
    elif ALL in saved | selected or not saved.isdisjoint(selected):
        return
    elif facts.topics.keys() <= of_added_topics(options, start, facts):
        what = "topics"
    else:
        return
    raise ArchiveError(
        f"the checkpoint is of other {what}, so rows may be missing or come twice",
        where="source luxrelay",
        hint="if two sources of the query have changed places, restore their order;"
        " to continue with this checkpoint, run once with failOnDataLoss=false",
        code="archive.data_loss",
    )


def warning_of_changes(options: SourceOptions, start: Position, facts: Facts) -> str:
    """Return the warning of a change since the checkpoint that may repeat or drop rows."""
    lanes = (x for x in of_added_topics(options, start, facts) if x in facts.reach)
    topics = {facts.topics[lane] for lane in lanes if facts.reach[lane].held}
    swapped = (
        "If the sources of a query have changed places, each has the offsets of another, and rows"
        " come twice: restore their order, or use a new checkpoint"
    )
    if not topics:
        is_other = has_other_relays(options, start)
        return f"the checkpoint is of other relays. {swapped}" if is_other else ""
    first = min(facts.names.get(bytes.fromhex(topic), topic) for topic in topics)
    text = (
        f"{first!r}{f' and {len(topics) - 1} more topics are' if len(topics) > 1 else ' is'} new to"
        " this checkpoint, and read from the oldest stored message. Spark drops the rows that come"
        " behind the watermark of a query"
    )
    has_dropped = start.scope - options.scope or start.patterns - options.pattern_texts
    return f"{text}. {swapped}" if has_dropped else text


def warning_of_repeats(start: Position, step: Step, facts: Facts) -> str:
    """Return the warning of stored messages from before the horizon, which were probably read."""
    new = facts.reach.keys() - start.lasts.keys()
    old = {x for x in new if facts.dates.get(x, MAX_I64) <= start.horizon_of(facts.topics[x])}
    if not old or not (
        spans := [x for x in step.spans(RangeVerdict.READ) if x.namespace.hex() in old]
    ):
        return ""
    return (
        f"reading {described(spans, facts.names_of(spans))}, from before the checkpoint's horizon."
        " If an earlier run has read these messages at another relay, their rows come twice"
    )


def _subjects(scope: AbstractSet[str], patterns: AbstractSet[str]) -> set[str]:
    return {*scope, *patterns} or {ALL}
