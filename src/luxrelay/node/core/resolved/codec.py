"""Marks, positions and tables as JSON, for the link and the store.

A reader ignores keys that it does not know, so a later release can add some. The decoders raise
only `ValueError`.

Does no I/O.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import repeat
from typing import Any, Final

from luxrelay.base.parsing.text import parse_json
from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import MAX_U64, NAMESPACE_BYTES
from luxrelay.bus.topics.patterns import is_name
from luxrelay.errors import BusArgumentError
from luxrelay.node.core.resolved.spans import SPANS_MAX
from luxrelay.node.core.resolved.values import (
    HELD_MAX,
    PASSED_MAX,
    LossReason,
    LostSpan,
    Mark,
    MarkCursor,
    MarkPosition,
    MarkSource,
    PartnerProgress,
    Pause,
    PeerTerms,
    ResolvedTable,
    Sharing,
    SharingTerms,
    SourceRow,
    TopicCover,
    parsed,
)

_MEMBER: Final = "member "


def encode_mark(mark: Mark) -> bytes:
    """Return the field of a mark."""
    return _json(
        cursor=mark.cursor,
        **_rows(mark.rows),
        losses=_by_source(mark.losses, _spans),
        yours=mark.yours_ms,
        behind=mark.behind,
        shares=mark.shares,
        passes=mark.passes,
        members=mark.members,
        heard=None if mark.heard is None else list(map(_source, mark.heard)),
        retired=mark.is_retired,
        pauses=_by_source(mark.pauses, list),
        terms=mark.terms,
        cluster_terms=mark.cluster_terms,
        undelivered=_by_source(mark.undelivered, _spans),
        running=_by_source(mark.running, int),
        records=mark.records_ms,
    )


def decode_mark(data: bytes) -> Mark:
    """Undo `encode_mark`."""
    with _reading(data) as found:
        return Mark(
            _cursor_in(found["cursor"]),
            _rows_in(found),
            _sources_in(found["losses"], _spans_in),
            _time_in(found["yours"]),
            behind=bool(found["behind"]),
            shares=_patterns_in(found["shares"]),
            passes=_patterns_in(found["passes"]),
            members=tuple(map(str, found["members"])),
            heard=_optional(found["heard"], lambda each: tuple(map(_source_in, each))),
            is_retired=bool(found["retired"]),
            pauses=_sources_in(found["pauses"], _pause_in),
            terms=_optional(found["terms"], _terms_in),
            cluster_terms=_optional(found["cluster_terms"], _peer_terms_in),
            undelivered=_sources_in(found["undelivered"], _spans_in),
            running=_sources_in(found["running"], _time_in),
            records_ms=_time_in(found["records"]),
        )


def encode_position(position: MarkPosition) -> bytes:
    """Return the answer to a mark."""
    floors = _by_source(position.floors, int)
    return _json(cursor=position.cursor, floors=floors, forwards=position.forwards)


def decode_position(data: bytes) -> MarkPosition:
    """Undo `encode_position`."""
    with _reading(data) as found:
        floors = _sources_in(found["floors"], _time_in)
        return MarkPosition(_cursor_in(found["cursor"]), floors, bool(found["forwards"]))


def encode_times(table: ResolvedTable) -> bytes:
    """Return the part of a table that changes every second."""
    return _json(
        own=table.own.name,
        times=(table.since_ms, table.taken_ms, table.whole_ms),
        runs=table.runs,
        **_rows(table.rows),
        cursors=table.cursors,
        floors=_by_source(table.peer_floors, lambda each: _by_source(each, int)),
        deliveries=table.deliveries,
    )


def encode_records(table: ResolvedTable) -> bytes:
    """Return the rest of a table."""
    return _json(
        losses=_by_source(table.losses, _spans),
        carried=_dates(table.carried),
        shared=_by_source(table.shared, lambda each: [(*x.terms, *x[1:3]) for x in each]),
        shares=table.peer_shares,
        partly=_by_source(table.shared, lambda each: [x.partly for x in each]),
        unheard=sorted(map(_source, table.unheard)),
        pauses=_by_source(table.pauses, list),
        terms=table.terms,
        peer_terms=table.peer_terms,
        undelivered=_by_source(table.undelivered, _spans),
        vouches_from=table.vouches_from_ms,
        settled=table.settled_ms,
        headers_only=_dates(table.headers_only),
    )


def decode_table(times: bytes, records: bytes) -> ResolvedTable:
    """Undo `encode_times` and `encode_records`."""
    with _reading(times) as found, _reading(records) as rest:
        since_ms, taken_ms, whole_ms = map(_time_in, found["times"])
        partly = rest.get("partly", {})
        shared = {
            _source_in(key): tuple(
                map(_sharing_in, each, partly.get(key) or repeat(()), strict=False)
            )
            for key, each in rest["shared"].items()
        }
        # A table without the key `settled` has reported the losses of these intervals at once.
        ends = (x.until_ms for each in shared.values() for x in each if x.unstated_ms < x.until_ms)
        return ResolvedTable(
            own=MarkSource(found["own"]),
            since_ms=since_ms,
            taken_ms=taken_ms,
            whole_ms=whole_ms,
            runs=tuple((_time_in(first), _time_in(last)) for first, last in found["runs"]),
            rows=_rows_in(found),
            cursors={relay: _cursor_in(each) for relay, each in found["cursors"].items()},
            losses=_sources_in(rest["losses"], _spans_in),
            carried=_dates_in(rest["carried"]),
            shared=shared,
            peer_shares={k: _patterns_in(v) or () for k, v in rest["shares"].items()},
            peer_floors=_sources_in(found["floors"], lambda each: _sources_in(each, _time_in)),
            # The table's first format has none of the following.
            unheard=frozenset(map(_source_in, rest.get("unheard", ()))),
            pauses=_sources_in(rest.get("pauses", {}), _pause_in),
            terms=_peer_terms_in(rest.get("terms", {})),
            peer_terms={k: _peer_terms_in(v) for k, v in rest.get("peer_terms", {}).items()},
            deliveries={
                relay: PartnerProgress(*map(_time_in, each))
                for relay, each in found.get("deliveries", {}).items()
            },
            undelivered=_sources_in(rest.get("undelivered", {}), _spans_in),
            vouches_from_ms=_time_in(rest.get("vouches_from", 0)),
            settled_ms=_time_in(rest.get("settled", max(ends, default=0))),
            headers_only=_dates_in(rest.get("headers_only", {})),
        )


def _json(**fields: object) -> bytes:
    return json.dumps(fields, separators=(",", ":"), ensure_ascii=False).encode()


@contextmanager
def _reading(data: bytes) -> Iterator[Any]:
    try:
        yield parse_json(data)
    except (TypeError, LookupError, AttributeError, BusArgumentError) as error:
        raise ValueError("a field is missing or of another type") from error


def _optional[Value](found: Any, decode: Callable[[Any], Value]) -> Value | None:
    return None if found is None else decode(found)


def _source(source: MarkSource) -> str:
    return _MEMBER * source.is_member + source.name


def _source_in(found: Any) -> MarkSource:
    return MarkSource(found.removeprefix(_MEMBER), found.startswith(_MEMBER))


def _by_source[Value](
    values: Mapping[MarkSource, Value], encode: Callable[[Value], object]
) -> object:
    return {_source(key): encode(each) for key, each in values.items()}


def _sources_in[Value](found: Any, decode: Callable[[Any], Value]) -> dict[MarkSource, Value]:
    return {_source_in(key): decode(each) for key, each in found.items()}


def _time_in(found: Any) -> int:
    if type(found) is not int or not 0 <= found <= MAX_U64:
        raise ValueError("a time is out of range")
    return found


def _patterns_in(found: Any) -> tuple[str, ...] | None:
    return None if found is None else tuple(parsed(each).text for each in found)


def _terms_in(found: Any) -> SharingTerms:
    ours, closed, theirs = map(_patterns_in, found[:3])
    return SharingTerms(ours or (), closed or (), theirs)


def _peer_terms_in(found: Any) -> dict[str, PeerTerms]:
    return {k: PeerTerms(_terms_in(v[0]), bool(v[1]), bool(v[2])) for k, v in found.items()}


def _sharing_in(found: Any, partly: Any) -> Sharing:
    until_ms, unstated_ms = map(_time_in, found[3:])
    return Sharing(_terms_in(found), until_ms, unstated_ms, _patterns_in(partly) or ())


def _pause_in(found: Any) -> Pause:
    return Pause(*map(_time_in, found))


def _cursor_in(found: Any) -> MarkCursor:
    return MarkCursor(*map(_time_in, found))


def _topics(topics: TopicCover) -> str:
    if topics.pattern:
        return f"pattern {topics.pattern}"
    return f"name {topics.name}" if is_name(topics.name) else f"id {topics.id.hex()}"


def _topics_in(found: Any) -> TopicCover:
    kind, _, text = found.partition(" ")
    if kind == "pattern":
        return TopicCover(pattern=parsed(text).text)
    if kind == "name" and is_name(text):
        return TopicCover.named(text)
    if kind == "id" and len(topic := bytes.fromhex(text)) == NAMESPACE_BYTES:
        return TopicCover(NamespaceId(topic))
    raise ValueError("a topic is malformed")


def _dates(dates: Mapping[TopicCover, int]) -> dict[str, int]:
    return {_topics(topics): ms for topics, ms in dates.items()}


def _dates_in(found: Any) -> dict[TopicCover, int]:
    return {_topics_in(topics): _time_in(ms) for topics, ms in found.items()}


def _rows(rows: Mapping[MarkSource, SourceRow]) -> dict[str, object]:
    """Return the rows, and under a key of their own the periods that they have passed."""
    passed = {source: row.passed for source, row in rows.items() if row.passed}
    return {
        "rows": _by_source(rows, _row),
        "passed": _by_source(passed, lambda each: {_topics(k): v for k, v in each.items()}),
    }


def _rows_in(found: Any) -> dict[MarkSource, SourceRow]:
    rows = _sources_in(found["rows"], _row_in)
    for source, topics in _sources_in(found.get("passed", {}), dict).items():
        if len(topics) > HELD_MAX or any(len(each) > PASSED_MAX for each in topics.values()):
            raise ValueError("a row has too many periods")
        periods = {
            _topics_in(k): [(_time_in(start), _time_in(end)) for start, end in v]
            for k, v in topics.items()
        }
        rows[source] = rows[source].passing(periods)
    return rows


def _row(row: SourceRow) -> object:
    return row.time_ms, _dates(row.held), row.unknown


def _row_in(found: Any) -> SourceRow:
    time_ms, held, unknown = found
    if len(held) > HELD_MAX:
        raise ValueError("a row holds too many topics")
    return SourceRow(_time_in(time_ms), unknown=bool(unknown)).holding(_dates_in(held).items())


def _spans(spans: Sequence[LostSpan]) -> object:
    return [(_topics(each.topics), *each[1:]) for each in spans]


def _spans_in(found: Any) -> tuple[LostSpan, ...]:
    if len(found) > SPANS_MAX:
        raise ValueError("a source has too many losses")
    return tuple(
        LostSpan(_topics_in(topics), LossReason(reason), *map(_time_in, times))
        for topics, reason, *times in found
    )
