"""`SavedGroup`: the state of a group apart from its tables, and its form as named rows; no I/O.

A row's name begins with its kind, and its value is a JSON array or object. A save replaces the rows
of the same names. A key with an empty or default value may be absent.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.node.core.groups.storage.saved_jobs import pack_json, pack_of, states_json, states_of
from luxrelay.node.core.groups.values import (
    Checkpoint,
    Counts,
    Forgotten,
    Generation,
    GroupRecord,
    GroupSettings,
    LaneExtent,
    LostJobs,
    LostPeriod,
    OnDisk,
    PackSum,
    Park,
    Retry,
    SavedLane,
    Slot,
    Totals,
)

type Rows = dict[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedGroup:
    """A group's whole state, or in an *update* only what has changed since the last save."""

    record: GroupRecord
    store_id: str
    """The id of the store with which the checkpoints were last compared."""
    checked_ms: int
    """The group has seen every commit up to about this time."""
    counts: Counts
    lanes: Mapping[NamespaceId, SavedLane]
    forgotten: Forgotten = Forgotten()  # noqa: RUF009  immutable
    attended_ms: int = 0
    """When it last had a member at any relay; 0 if the file does not say."""
    losses_told: Mapping[str, int] = field(default_factory=dict)
    """Maps each partner to the time up to which the workers have heard of its losses."""
    told_periods: Sequence[LostPeriod] = ()
    """The partners' losses that workers have confirmed; in an update, only the new ones."""
    reported: Sequence[LostJobs] = ()
    """The losses that are kept for a peer that was away; in an update, only the new ones."""
    unsent_losses: int = 0
    """How many of the latest losses include all that no member has confirmed."""
    told: Sequence[LostJobs] | None = None
    """The losses that members have confirmed; None if they are as in the last save."""
    running: Mapping[ContentId, Slot] | None = None
    """See `ReturningMembers.slots`; None if they are as in the last save."""
    pack_sizes: Mapping[NamespaceId, Mapping[int, int]] = field(default_factory=dict)
    """The records of unfinished packs, by sequence; in an update, only the new ones."""
    pack_sums: Mapping[NamespaceId, Sequence[PackSum]] = field(default_factory=dict)
    """The records in ranges of further packs; an update has only the lanes where they changed."""
    parks: Sequence[Park] = ()
    """The parked keys; an update has only those that have changed."""
    retries: Sequence[Retry] = ()
    """The retries; an update has only those that have changed."""
    repeats_ms: int = 0
    is_delivering: bool = False
    """It hands out jobs, so this state may be behind."""
    holders: Sequence[str] | None = None
    """The names of the members that may have leases; None if they are as in the last save."""


def without_table(saved: SavedGroup) -> SavedGroup:
    """Return a state that reads the spans of its waiting rows again, since those rows are lost."""
    lanes = {
        name: lane._replace(on_disk=OnDisk(), in_memory=(), only={}) if lane.on_disk.rows else lane
        for name, lane in saved.lanes.items()
    }
    return replace(saved, lanes=lanes)


def rows_of(saved: SavedGroup, *, whole: bool) -> Rows:
    """Return the rows of a whole state or of an update."""
    rows: Rows = {"group": asdict(saved.record)} if whole else {}
    rows["progress"] = _progress_json(saved)
    rows |= {f"lane {name.hex()}": _lane_json(lane) for name, lane in saved.lanes.items()}
    rows |= {f"park {each.letter_id.hex()}": _with_hex(each) for each in saved.parks}
    rows |= {f"retry {each.letter_id.hex()}": _with_hex(each) for each in saved.retries}
    rows |= named_by_value("reported", map(_with_hex, saved.reported))
    rows |= named_by_value("told_period", saved.told_periods)
    for name, sizes in saved.pack_sizes.items():
        rows |= {f"pack_size {name.hex()} {seq}": [seq, size] for seq, size in sizes.items()}
    rows |= {f"pack_sums {name.hex()}": sums for name, sums in saved.pack_sums.items()}
    if saved.told is not None:
        rows["told"] = list(map(_with_hex, saved.told))
    if saved.holders is not None:
        rows["holders"] = saved.holders
    if saved.running is not None:
        rows["running"] = [_with_hex([job, *slot]) for job, slot in saved.running.items()]
    return rows


def named_by_value(kind: str, values: Iterable[Sequence[object]]) -> Rows:
    """Return rows for values that are only ever added."""
    return {" ".join([kind, *map(str, each)]): each for each in values}


def group_of(rows: Rows) -> SavedGroup:
    """Return the state that rows have, the earliest first; raises `ValueError` for damage."""
    try:
        return _group_of(rows)
    except (TypeError, LookupError, AttributeError) as error:
        raise ValueError(f"unexpected format: {error!r}") from error


def _group_of(rows: Rows) -> SavedGroup:
    kinds = defaultdict[str, Rows](dict)
    for name, value in rows.items():
        kind, _, rest = name.partition(" ")
        kinds[kind][rest] = value
    pack_sizes = defaultdict[NamespaceId, dict[int, int]](dict)
    for name, (seq, size) in kinds["pack_size"].items():
        pack_sizes[name_of(name.split()[0])][int(seq)] = int(size)
    group = rows["group"]
    settings = GroupSettings(**group["settings"])
    generation = generation_of(*group["generation"])
    progress = rows["progress"]
    running = {
        ContentId(from_hex(job)): (name_of(lane), int(seq))
        for job, lane, seq in rows.get("running", ())
    }
    return SavedGroup(
        record=GroupRecord(**group | {"settings": settings, "generation": generation}),
        store_id=str(progress["store"]),
        checked_ms=int(progress["checked_ms"]),
        counts=Counts(
            **{name: int(count) for name, count in progress["counts"].items()},
            elsewhere=Totals(*map(int, progress.get("counted_elsewhere", ()))),
        ),
        forgotten=Forgotten(*map(int, progress.get("forgotten", ()))),
        attended_ms=int(progress.get("attended_ms", 0)),
        unsent_losses=int(progress.get("unsent_losses", 0)),
        losses_told={str(x): int(ms) for x, ms in progress.get("losses_told", {}).items()},
        repeats_ms=int(progress.get("repeats_ms", 0)),
        is_delivering=bool(progress.get("is_delivering")),
        lanes={name_of(x): _lane(name_of(x), *value) for x, value in kinds["lane"].items()},
        parks=list(map(_park, kinds["park"].values())) or (),
        retries=list(map(_retry, kinds["retry"].values())) or (),
        reported=_losses(kinds["reported"].values()) or (),
        told_periods=list(map(_period, kinds["told_period"].values())) or (),
        pack_sizes=dict(pack_sizes),
        pack_sums={name_of(x): list(map(_sum, sums)) for x, sums in kinds["pack_sums"].items()},
        told=_losses(rows["told"]) if "told" in rows else None,
        holders=list(map(str, rows.get("holders", ()))) or None,
        running=running or None,
    )


def name_of(digits: str) -> NamespaceId:
    """Parse the id of a lane or a topic."""
    return NamespaceId(from_hex(digits, NAMESPACE_BYTES))


def generation_of(number: int, relay: str) -> Generation:
    """Parse a generation."""
    return Generation(int(number), str(relay))


def _with_hex(values: Iterable[object]) -> list[object]:
    return [each.hex() if isinstance(each, bytes) else each for each in values]


def _progress_json(saved: SavedGroup) -> dict[str, Any]:
    counts = saved.counts
    return {
        "store": saved.store_id,
        "checked_ms": saved.checked_ms,
        "counts": {
            "redelivered": counts.redelivered,
            "dead_lettered": counts.dead_lettered,
            "expired": counts.expired,
        },
        "counted_elsewhere": counts.elsewhere,
        "forgotten": saved.forgotten,
        "attended_ms": saved.attended_ms,
        "unsent_losses": saved.unsent_losses,
        "losses_told": saved.losses_told,
        "repeats_ms": saved.repeats_ms,
        "is_delivering": saved.is_delivering,
    }


def _lane_json(lane: SavedLane) -> list[Any]:
    seq, content_id, newest_ms = lane.checkpoint
    more = {
        **states_json(lane.jobs),
        "packs": list(map(pack_json, lane.packs)),
        "only": [[seq, _with_hex(ids)] for seq, ids in lane.only.items()],
        "contested": _with_hex(lane.contested),
        "lost": lane.lost,
        "elsewhere": lane.elsewhere,
        "extent": () if _is_implied(lane.extent, lane.checkpoint) else lane.extent,
        "on_disk": lane.on_disk if lane.on_disk.rows else (),
        "in_memory": lane.in_memory,
        "unreported": [each[1:] for each in lane.unreported],
    }
    given = {key: value for key, value in more.items() if value}
    return [[seq, content_id.hex(), newest_ms, lane.unfinished, [*lane.attempts.items()]], given]


def _is_implied(extent: LaneExtent, checkpoint: Checkpoint) -> bool:
    first, last, newest_ms = extent
    return first == 1 and last <= checkpoint.seq and newest_ms <= checkpoint.newest_ms


def _lane(name: NamespaceId, values: Any, more: dict[str, Any]) -> SavedLane:
    seq, content_id, newest_ms, unfinished, attempts = values
    return SavedLane(
        Checkpoint(int(seq), from_hex(content_id), int(newest_ms)),
        _ranges(unfinished) or (),
        {int(each): int(count) for each, count in attempts},
        states_of(more),
        {int(each): _ids(ids) for each, ids in more.get("only", ())},
        _ids(more.get("contested", ())) or (),
        _ranges(more.get("lost", ())) or (),
        _ranges(more.get("elsewhere", ())) or (),
        LaneExtent(*map(int, more.get("extent", ()))),
        OnDisk(*map(int, more.get("on_disk", ()))),
        _ranges(more.get("in_memory", ())) or (),
        [_loss(name, *each) for each in more.get("unreported", ())] or (),
        tuple(map(pack_of, more.get("packs", ()))),
    )


def _loss(name: NamespaceId, first: Any, last: Any, newest_ms: Any, evicted: Any) -> LostJobs:
    return LostJobs(name, int(first), int(last), int(newest_ms), bool(evicted))


def _ranges(values: Any) -> list[tuple[int, int]]:
    return [(int(first), int(last)) for first, last in values]


def _ids(values: Any) -> list[ContentId]:
    return [ContentId(from_hex(each)) for each in values]


def _park(row: Sequence[Any]) -> Park:
    key, at_ms, letter, released_ms, topic, place, is_skipped = row
    letter_id = ContentId(from_hex(letter))
    return Park(
        from_hex(key),
        int(at_ms),
        letter_id,
        int(released_ms),
        name_of(topic),
        from_hex(place),
        bool(is_skipped),
    )


def _retry(row: Sequence[Any]) -> Retry:
    return Retry._make(from_hex(each) if isinstance(each, str) else each for each in row)


def _losses(rows: Iterable[Sequence[Any]]) -> list[LostJobs]:
    return [_loss(name_of(lane), *rest) for lane, *rest in rows]


def _period(row: Sequence[Any]) -> LostPeriod:
    source, reason, since_ms, until_ms = row
    return LostPeriod(str(source), str(reason), int(since_ms), int(until_ms))


def _sum(row: Sequence[Any]) -> PackSum:
    return PackSum(*map(int, row))
