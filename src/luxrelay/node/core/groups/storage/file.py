"""`GroupFile`: the durable state of one group, in the folder ``groups`` beside the store.

The first line is a snapshot in JSON. Each further line has a checksum and the new state of the
lanes that changed. A torn tail leaves an earlier state, which repeats messages and skips none. The
file is replaced by a snapshot when the lines outgrow it, and after a failed write. Only a snapshot
removes a lane; one that comes back after a restart is dropped again. A key with an empty or
default value may be absent.
"""

import json
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from hashlib import sha3_256
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import DISK, make_folder, read_bounded, sync_folder, write_whole
from luxrelay.base.os.formats import check_version, log_lines, log_records, log_seed
from luxrelay.base.os.system import open_file
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.errors import NodeError
from luxrelay.node.core.groups.storage.saved_jobs import pack_json, pack_of, states_json, states_of
from luxrelay.node.core.groups.values import (
    Checkpoint,
    Counts,
    Forgotten,
    Generation,
    GroupKey,
    GroupRecord,
    GroupSettings,
    LaneExtent,
    LostJobs,
    LostPeriod,
    OnDisk,
    PackSum,
    Park,
    RetriedRange,
    Retry,
    SavedLane,
    Slot,
    TableVersion,
    Totals,
)

GROUPS_FOLDER: Final = "groups"
SUFFIX: Final = ".group"
TABLE_SUFFIX: Final = ".waiting"
DELETED_FILE: Final = "deleted.json"
RETRIED_FILE: Final = "retried.json"
_VERSION: Final = 1
_LATER_SETTINGS: Final = "ids_per_sender", "by_key"
_LOG_BYTES_MIN: Final = 256 * 1024
"""The lines may grow to this size, or to that of the snapshot."""
_FILE_BYTES_MAX: Final = 1024 * 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedGroup:
    """The content of a file, or with only the changed lanes that of one line."""

    record: GroupRecord
    store_id: str
    """The id of the store with which the checkpoints were last compared."""
    checked_ms: int
    """The group has seen every commit up to about this time."""
    counts: Counts
    lanes: Mapping[NamespaceId, SavedLane]
    forgotten: Forgotten = Forgotten()  # noqa: RUF009  immutable
    table: TableVersion | None = None
    """The state of the table of waiting jobs that goes with these lanes, if it has a table."""
    attended_ms: int = 0
    """When it last had a member at any relay; 0 if the file does not say."""
    losses_told: Mapping[str, int] = field(default_factory=dict)
    """Up to when its workers have heard of each partner's losses."""
    told_periods: Sequence[LostPeriod] = ()
    """The partners' losses that workers have confirmed; in a line, only the new ones."""
    reported: Sequence[LostJobs] = ()
    """The losses that are remembered for a peer that was away; in a line, only the new ones."""
    unsent_losses: int = 0
    """How many of the latest losses include all that no member has confirmed."""
    told: Sequence[LostJobs] | None = None
    """The losses that members have confirmed; None if they are as in the line before."""
    running: Mapping[ContentId, Slot] | None = None
    """See `ReturningMembers.slots`; None if they are as in the line before."""
    pack_sizes: Mapping[NamespaceId, Mapping[int, int]] = field(default_factory=dict)
    """The records of unfinished packs, by sequence; in a line, only the new ones."""
    pack_sums: Mapping[NamespaceId, Sequence[PackSum]] = field(default_factory=dict)
    """The same for ranges of further packs; in a line, only of the lanes where they changed."""
    parks: Sequence[Park] = ()
    """In a line, only those that have changed."""
    retries: Sequence[Retry] = ()
    """In a line, only those that have changed."""
    repeats_ms: int = 0
    is_delivering: bool = False
    """It hands out jobs, so this state may be behind."""
    holders: Sequence[str] | None = None
    """The names of the members that may have leases; None if they are as in the line before."""


class GroupFile:
    """One group's file. Its methods block and raise `OSError`; call one at a time."""

    def __init__(self, folder: Path, topic: str, name: str) -> None:
        digest = sha3_256(f"{name}\n{topic}".encode()).hexdigest()[:32]
        self.path = folder / f"{digest}{SUFFIX}"
        self._seed = 0
        self._free_bytes = 0

    @property
    def needs_snapshot(self) -> bool:
        """Whether `append` must not be used."""
        return self._free_bytes <= 0

    def replace(self, saved: SavedGroup) -> None:
        """Write a snapshot, atomically and durably."""
        self._free_bytes = 0
        group = asdict(saved.record)
        added = {name: group.pop(name) for name in ("generation", "configured_ms")}
        added |= {name: group["settings"].pop(name) for name in _LATER_SETTINGS}
        value = {"version": _VERSION, "group": group, **added, **_progress(saved)}
        snapshot = json.dumps(value).encode()
        make_folder(self.path.parent)
        write_whole(self.path, snapshot + b"\n")
        self._seed, self._free_bytes = log_seed(snapshot), max(_LOG_BYTES_MIN, len(snapshot))

    def append(self, changes: SavedGroup) -> None:
        """Add one line, durably."""
        data = log_lines([json.dumps(_progress(changes)).encode()], self._seed)
        free_bytes, self._free_bytes = self._free_bytes - len(data), 0
        handle = open_file(self.path, os.O_WRONLY | os.O_APPEND)
        try:
            while data:
                data = data[DISK.write(handle, data) :]
            DISK.sync(handle)
        finally:
            os.close(handle)
        self._free_bytes = free_bytes

    def delete(self) -> None:
        """Remove the file, durably."""
        self._free_bytes = 0
        self.path.unlink(missing_ok=True)
        if fs.exists(self.path.parent):
            sync_folder(self.path.parent)


def read_group(path: Path) -> SavedGroup:
    """Return the state in a file.

    Raises:
        ValueError: it is damaged.
        NodeError: a later release has written it (``store.version``).
        OSError: it cannot be read.

    """
    first, *lines = read_bounded(path, _FILE_BYTES_MAX).split(b"\n")
    try:
        snapshot = json.loads(first)
        _check_version(snapshot, path)
        states = [snapshot, *map(json.loads, log_records(lines, log_seed(first)))]
        group, last = snapshot["group"], states[-1]
        settings = group["settings"] | {x: bool(snapshot.get(x)) for x in _LATER_SETTINGS}
        lanes = {
            name: (lane, state.get("details", {}).get(name, {}))
            for state in states
            for name, lane in state["lanes"].items()
        }
        return SavedGroup(
            record=GroupRecord(
                **group | {"settings": GroupSettings(**settings)},
                generation=_generation(*snapshot.get("generation", (0, ""))),
                configured_ms=int(snapshot.get("configured_ms", 0)),
            ),
            store_id=str(last["store"]),
            checked_ms=int(last["checked_ms"]),
            counts=Counts(
                **{name: int(count) for name, count in last["counts"].items() if name != "members"},
                elsewhere=Totals(*map(int, last.get("counted_elsewhere", ()))),
            ),
            lanes={_name(k): _lane(_name(k), *v) for k, v in lanes.items()},
            forgotten=Forgotten(*map(int, last.get("forgotten", ()))),
            table=TableVersion(*map(int, last["table"])) if "table" in last else None,
            attended_ms=int(last.get("attended_ms", 0)),
            unsent_losses=int(last.get("unsent_losses", 0)),
            losses_told={str(k): int(v) for k, v in dict(last.get("losses_told", {})).items()},
            reported=[_loss(_name(x), *y) for each in states for x, *y in each.get("reported", ())]
            or (),
            told=_told(states),
            running=_running(states),
            told_periods=_told_periods(states) or (),
            pack_sizes=_pack_sizes(states),
            pack_sums=_pack_sums(states),
            parks=[_park(row) for each in states for row in each.get("parks", ())] or (),
            retries=[_retry(row) for each in states for row in each.get("retries", ())] or (),
            repeats_ms=int(last.get("repeats_ms", 0)),
            is_delivering=bool(last.get("is_delivering")),
            holders=_holders(states),
        )
    except (TypeError, KeyError, AttributeError, RecursionError) as error:
        raise ValueError(f"unexpected format: {error!r}") from error


def _park(row: Sequence[Any]) -> Park:
    key, at_ms, letter, released_ms, topic, place, is_skipped = row
    letter_id = ContentId(from_hex(letter))
    return Park(
        from_hex(key),
        int(at_ms),
        letter_id,
        int(released_ms),
        _name(topic),
        from_hex(place),
        bool(is_skipped),
    )


def _retry(row: Sequence[Any]) -> Retry:
    return Retry._make(from_hex(each) if isinstance(each, str) else each for each in row)


def _told(states: Sequence[dict[str, Any]]) -> list[LostJobs] | None:
    rows = next((each["told"] for each in reversed(states) if "told" in each), None)
    return None if rows is None else [_loss(_name(lane), *rest) for lane, *rest in rows]


def _holders(states: Sequence[dict[str, Any]]) -> list[str] | None:
    names = next((each["holders"] for each in reversed(states) if "holders" in each), ())
    return list(map(str, names)) or None


def _running(states: Sequence[dict[str, Any]]) -> dict[ContentId, Slot] | None:
    rows = next((each["running"] for each in reversed(states) if "running" in each), ())
    return {ContentId(from_hex(x)): (_name(lane), int(seq)) for x, lane, seq in rows} or None


def _told_periods(states: Sequence[dict[str, Any]]) -> list[LostPeriod]:
    rows = (row for each in states for row in each.get("told_periods", ()))
    return [LostPeriod(str(x), str(why), int(since), int(until)) for x, why, since, until in rows]


def _pack_sizes(states: Sequence[dict[str, Any]]) -> dict[NamespaceId, dict[int, int]]:
    found: dict[NamespaceId, dict[int, int]] = {}
    for state in states:
        for name, sizes in state.get("pack_sizes", {}).items():
            found.setdefault(_name(name), {}).update((int(x), int(y)) for x, y in sizes)
    return found


def _pack_sums(states: Sequence[dict[str, Any]]) -> dict[NamespaceId, list[PackSum]]:
    latest = {name: rows for each in states for name, rows in each.get("pack_sums", {}).items()}
    return {_name(x): [PackSum(*map(int, row)) for row in rows] for x, rows in latest.items()}


def write_deleted(folder: Path, deleted: Mapping[GroupKey, Generation]) -> None:
    """Save the generations of deleted groups, durably; raises `OSError`."""
    groups = [[*key, *generation] for key, generation in deleted.items()]
    make_folder(folder)
    write_whole(folder / DELETED_FILE, json.dumps({"version": _VERSION, "groups": groups}).encode())


def read_deleted(path: Path) -> dict[GroupKey, Generation]:
    """Return what `write_deleted` has saved; raises as `read_group` does."""
    try:
        value = json.loads(read_bounded(path, _FILE_BYTES_MAX))
        _check_version(value, path)
        return {(str(x), str(name)): _generation(*rest) for x, name, *rest in value["groups"]}
    except (TypeError, KeyError, RecursionError) as error:
        raise ValueError(f"unexpected format: {error!r}") from error


def write_retried(folder: Path, runs: Iterable[RetriedRange]) -> None:
    """Save which dead letters were put back, durably; raises `OSError`."""
    rows = [[topic.hex(), lane.hex(), *numbers] for topic, lane, *numbers in runs]
    make_folder(folder)
    write_whole(folder / RETRIED_FILE, json.dumps({"version": _VERSION, "runs": rows}).encode())


def read_retried(path: Path) -> list[RetriedRange]:
    """Return what `write_retried` has saved; raises as `read_group` does."""
    try:
        value = json.loads(read_bounded(path, _FILE_BYTES_MAX))
        _check_version(value, path)
        return [RetriedRange(_name(x), _name(y), *map(int, rest)) for x, y, *rest in value["runs"]]
    except (TypeError, KeyError, RecursionError) as error:
        raise ValueError(f"unexpected format: {error!r}") from error


def _name(digits: str) -> NamespaceId:
    return NamespaceId(from_hex(digits, NAMESPACE_BYTES))


def _check_version(value: dict[str, Any], path: Path) -> None:
    check_version(
        value["version"],
        supported=_VERSION,
        name="the state of a consumer group",
        where=path,
        error=partial(NodeError, code="store.version"),
    )


def _generation(number: int, relay: str) -> Generation:
    return Generation(int(number), str(relay))


def _progress(saved: SavedGroup) -> dict[str, Any]:
    lanes, details = {}, {}
    for name, lane in saved.lanes.items():
        seq, content_id, newest_ms = lane.checkpoint
        attempts = list(lane.attempts.items())
        lanes[name.hex()] = [seq, content_id.hex(), newest_ms, lane.unfinished, attempts]
        more = {
            **states_json(lane.jobs),
            "packs": list(map(pack_json, lane.packs)),
            "only": [[seq, [x.hex() for x in ids]] for seq, ids in lane.only.items()],
            "contested": [each.hex() for each in lane.contested],
            "lost": lane.lost,
            "elsewhere": lane.elsewhere,
            "extent": () if _is_implied(lane.extent, lane.checkpoint) else lane.extent,
            "on_disk": lane.on_disk if lane.on_disk.rows else (),
            "in_memory": lane.in_memory,
            "unreported": [each[1:] for each in lane.unreported],
        }
        if own := {key: value for key, value in more.items() if value}:
            details[name.hex()] = own
    counts = asdict(saved.counts)
    elsewhere = counts.pop("elsewhere")  # it has a key of its own
    numbers = {"checked_ms": saved.checked_ms, "counts": counts}
    value = {"store": saved.store_id, **numbers, "forgotten": saved.forgotten, "lanes": lanes}
    given = {
        "details": details,
        "table": saved.table,
        "attended_ms": saved.attended_ms,
        "losses_told": saved.losses_told,
        "told_periods": saved.told_periods,
        "reported": [[lane.hex(), *rest] for lane, *rest in saved.reported],
        "unsent_losses": saved.unsent_losses,
        "counted_elsewhere": any(elsewhere) and elsewhere,
        "pack_sizes": {name.hex(): [*sizes.items()] for name, sizes in saved.pack_sizes.items()},
        "pack_sums": {name.hex(): sums for name, sums in saved.pack_sums.items()},
        "parks": [[x.hex() if isinstance(x, bytes) else x for x in each] for each in saved.parks],
        "retries": [[x.hex() if isinstance(x, bytes) else x for x in y] for y in saved.retries],
        "repeats_ms": saved.repeats_ms,
        "is_delivering": saved.is_delivering,
    }
    if saved.told is not None:
        value["told"] = [[lane.hex(), *rest] for lane, *rest in saved.told]
    if saved.holders is not None:
        value["holders"] = saved.holders
    if saved.running is not None:
        value["running"] = [[x.hex(), lane.hex(), seq] for x, (lane, seq) in saved.running.items()]
    return value | {key: each for key, each in given.items() if each}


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
