"""Converts the group files of releases up to 0.9.0: a log in JSON, and perhaps a table beside it.

The new file is written from the two old ones, which stay as they are. Until the log is deleted,
each start converts it again. So a crash or a full disk loses nothing, and a
restored backup of an earlier release takes the place of the new file.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import batched
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import read_bounded, sync_folder
from luxrelay.base.os.formats import log_records, log_seed
from luxrelay.node.core.groups.storage.database import (
    Connection,
    DamagedError,
    OpenFiles,
    connect,
    remove_database,
    translated_errors,
)
from luxrelay.node.core.groups.storage.file import Finished, GroupFile, require_version
from luxrelay.node.core.groups.storage.saved_group import (
    Rows,
    SavedGroup,
    group_of,
    named_by_value,
    without_table,
)
from luxrelay.node.core.groups.values import FinishedIds, JobId, KeyEntry, WaitingRow, split_keys
from luxrelay.node.core.groups.waiting.table import row_of

LOG_SUFFIX: Final = ".group"
_TABLE_SUFFIX: Final = ".waiting"
_LOG_BYTES_MAX: Final = 1024 * 1024 * 1024
_BATCH: Final = 256
"""The rows that are in memory together; one may stand for a pack."""


def convert(open_files: OpenFiles, log: Path) -> None:
    """Replace a log with a new file; raises as `GroupFile.load` does."""
    saved, version = read_log(log)
    file = GroupFile.new(log.parent, saved.record.key, open_files)
    with closing(file.database):
        try:
            if version:
                _copy_table(log.with_suffix(_TABLE_SUFFIX), version, file)
        except DamagedError:
            file.clear()
            saved = without_table(saved)
        file.save(saved, Finished(), whole=True)
    log.unlink()
    sync_folder(log.parent)


def remove_tables(folder: Path) -> None:
    """Delete the old tables, once no log is left."""
    for path in fs.glob(folder, f"*{_TABLE_SUFFIX}*"):
        remove_database(path)


def read_log(path: Path) -> tuple[SavedGroup, Sequence[int]]:
    """Return the state in a log, and the identity and the version of its table, if it has one.

    The first line is a snapshot, and each further one has a checksum and an update.
    """
    first, *lines = read_bounded(path, _LOG_BYTES_MAX).split(b"\n")
    try:
        snapshot = json.loads(first)
        require_version(snapshot["version"], 1, path)
        group = snapshot["group"]
        group["settings"] |= {x: bool(snapshot.get(x)) for x in ("ids_per_sender", "by_key")}
        group["generation"] = snapshot.get("generation", (0, ""))
        group["configured_ms"] = int(snapshot.get("configured_ms", 0))
        rows: Rows = {"group": group}
        for line in (snapshot, *map(json.loads, log_records(lines, log_seed(first)))):
            rows |= _rows_of_line(line)
        rows["holders"] = sorted(set(_holders_in(rows)))
        identity, number = map(int, rows["progress"].get("table", (0, 0)))
        return group_of(rows), (identity, number) if "table" in rows["progress"] else ()
    except (TypeError, LookupError, AttributeError, RecursionError) as error:
        raise ValueError(f"unexpected format: {error!r}") from error


def _holders_in(rows: Rows) -> Iterator[str]:
    """Yield the members that have jobs; a log names them with each job."""
    for details in (row[1] for name, row in rows.items() if name.startswith("lane ")):
        for states in (details, *(pack[3] for pack in details.get("packs", ()))):
            yield from (holder for _, _, (_, holder, _) in states.get("jobs", ()) if holder)


def _rows_of_line(line: dict[str, Any]) -> Rows:
    line["counts"].pop("members", None)
    details = line.get("details", {})
    rows: Rows = {"progress": line}
    rows |= {f"lane {name}": [lane, details.get(name, {})] for name, lane in line["lanes"].items()}
    rows |= {f"park {each[2]}": each for each in line.get("parks", ())}
    rows |= named_by_value("reported", line.get("reported", ()))
    rows |= named_by_value("told_period", line.get("told_periods", ()))
    for name, sizes in line.get("pack_sizes", {}).items():
        rows |= {f"pack_size {name} {seq}": [seq, size] for seq, size in sizes}
    rows |= {f"pack_sums {name}": sums for name, sums in line.get("pack_sums", {}).items()}
    return rows | {name: line[name] for name in ("told", "running") if name in line}


def _copy_table(path: Path, version: Sequence[int], file: GroupFile) -> None:
    """Add a table's contents to the file's first save; raises `DamagedError` if it is of no use."""
    with translated_errors(path), closing(connect(path)) as old:
        query = "SELECT 1 FROM version WHERE identity = ? AND ? BETWEEN oldest AND newest"
        if not old.execute(query, version).fetchall():
            raise DamagedError(0, "it does not have the version of its group", str(path))
        with file.database.using() as new:
            for rows in batched(_jobs(old, version[1]), _BATCH, strict=False):
                file.table.insert(new, rows)
            for name, marks in (("finished", "?, ?, ?"), ("dropped", "?, ?, ?, ?")):
                if _has(old, name):
                    found = old.execute(f"SELECT * FROM {name}")  # noqa: S608  a constant
                    new.executemany(f"INSERT INTO {name} VALUES ({marks})", found)  # noqa: S608
            _copy_ids(old, new, file)


def _has(old: Connection, table: str, column: str = "%") -> bool:
    query = "SELECT 1 FROM pragma_table_info(?) WHERE name LIKE ?"
    return bool(old.execute(query, (table, column)).fetchall())


def _jobs(old: Connection, number: int) -> Iterator[WaitingRow]:
    """Yield the rows that a version had, since the table was saved before the log."""
    pack = "pack" if _has(old, "jobs", "pack") else "NULL"
    query = (
        "SELECT rowid, id_key, sent_ms, is_copy, slot, content_id, due_ms, since_ms, attempts,"  # noqa: S608
        f" suspect, reason, error, {pack} FROM jobs WHERE added <= ?1 AND (taken = 0 OR taken > ?1)"
    )
    has_keys = _has(old, "keys")
    for rowid, id_key, sent_ms, is_copy, *values in old.execute(query, [number]):
        of_row = "SELECT key, place, has_timer FROM keys WHERE job = ?"
        keys = list(map(KeyEntry._make, old.execute(of_row, [rowid]))) if has_keys else []
        job_id = id_key and JobId(id_key, sent_ms)
        yield row_of(values)._replace(due_ms=values[2], job_id=job_id, is_copy=is_copy, keys=keys)


def _copy_ids(old: Connection, new: Connection, file: GroupFile) -> None:
    query = "SELECT content_id, sent_ms, sent_ms, id_key FROM ids"  # as 0.8.0 has them
    evicted_ms = 0
    if _has(old, "id_runs"):
        query = "SELECT content_id, sent_ms, saved_ms, keys FROM id_runs"
        (evicted_ms,) = old.execute("SELECT max(evicted_ms) FROM id_state").fetchone()
    newest_ms = 0
    for rows in batched(old.execute(query), _BATCH, strict=False):
        ids = [
            FinishedIds(message, sent_ms, split_keys(keys)) for message, sent_ms, _, keys in rows
        ]
        # A later time of the save only keeps an id for longer.
        file.ids.totals = file.ids.add(new, ids, max(saved_ms for _, _, saved_ms, _ in rows))
        newest_ms = max(newest_ms, *(each.sent_ms for each in ids))
    file.ids.totals = file.ids.totals._replace(evicted_ms=evicted_ms, without_keys_ms=newest_ms)
