"""Finality of archived messages, from signed statements.

A message is archived as pending, whatever its relay claims of it: a claim is not signed, and
stands in ``raw`` alone. The statements that a node reads (`bus.finality`) are read here as well,
whole and in order, checked the same way, and joined to the table ``messages`` by namespace,
sequence and header hash. The states go to the table ``finality`` and to the column of that name
in ``messages``; only statements that the table does not have yet are joined.
A message that comes later gets its state with the run that brings it.

A statement that does not check is counted and changes nothing; the others hold. Each signer's
last number is kept in the run's receipt, so the next run can tell that a file has passed unread.

Source: LP-6413; decisions J9, P40.
"""

import hashlib
import json
import logging
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.rows.schema import CONTENTION, FINALITY, MESSAGES, NAMESPACES, RUNS
from luxrelay.archive.session import ArchiveSession
from luxrelay.archive.steps import step
from luxrelay.archive.tables.commits import Run, on_days, read_table, running
from luxrelay.archive.tables.delta import all_rows, is_in, table_rows
from luxrelay.archive.tables.derived import refresh, settle_contention, skipped_by_refresh
from luxrelay.archive.tables.finality import write_states
from luxrelay.archive.tables.root import Root
from luxrelay.bus.files.statements import StatementFile
from luxrelay.bus.finality import FinalityRow, FinalityState, FinalityStatement, StatementOracle
from luxrelay.errors import ArchiveArgumentError, FinalityError
from luxrelay.spark.rows.schema import MAX_I64, Row, Table

_LOG: Final = logging.getLogger("luxrelay.archive")
_KEY: Final = ("namespace_id", "seq", "header_hash")

Named = tuple[bytes, int, bytes]
"""How a statement names a message: namespace, sequence, header hash."""
LatestStates = dict[Named, FinalityState]
"""The latest stated finality of each message."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Statements:
    """A file of signed statements, one in hex a line, and whose count."""

    path: Path
    """The file."""
    network: str
    """The network they speak of."""
    signers: tuple[bytes, ...]
    """Key fields of those whose statements count."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FinalityReport:
    """What the statements changed."""

    applied: int = 0
    """Statements that hold."""
    refused: int = 0
    """Statements that do not check."""
    messages: int = 0
    """Messages whose state is another one than before."""
    warnings: tuple[str, ...] = ()
    """Statements that may have been missed: between two files, or in a line that is cut short."""


def apply_finality(
    session: ArchiveSession, *, out: Root, statements: Statements, now_ms: int | None = None
) -> FinalityReport:
    """Apply signed finality statements to the archived messages; return what changed.

    Args:
        session: A running Spark.
        out: The archive folder.
        statements: The file, its network and its signers.
        now_ms: The time, Unix milliseconds; the clock's when not given.

    Raises:
        ArchiveArgumentError: the file cannot be read.
        ArchiveError: ``archive.foreign``, ``archive.busy``, or ``archive.failed``.

    """
    with running(session.spark, out, "finality", now_ms=now_ms) as run:
        refresh(run)
        return settle_finality(run, statements)


@step("applying finality statements")
def settle_finality(run: Run, statements: Statements) -> FinalityReport:
    """Bring the states and ``contention`` in line with the statements, after `refresh`."""
    saved = _saved_numbers(run)
    file = StatementFile(statements.path, saved)
    warnings: list[str] = []
    digest, latest_states, applied, refused = read_statements(
        statements, _archived_states(run), file=file, warn=warnings.append
    )
    receipt: Row = {"digest": digest, "applied": applied, "refused": refused}
    if file.last_numbers != saved:
        receipt["last_numbers"] = {signer.hex(): x for signer, x in file.last_numbers.items()}
        run.needs_receipt = True
    for warning in warnings:
        _LOG.warning("%s", warning)
        receipt.setdefault("warnings", []).append(warning)
    run.details["statements"] = receipt
    names = {name for name, _, _ in latest_states}

    def rows(table: Table, columns: Sequence[str]) -> list[Row]:
        ours = is_in(table, "namespace_id", names)
        found: list[Row] = table_rows(run.folder, table, columns, ours).to_pylist()
        return found

    before = {row["content_id"]: row for row in rows(FINALITY, FINALITY.names)}
    known = {_named(row): row["finality"] for row in before.values()}
    contested = {_named(row)[:2] for row in rows(CONTENTION, _KEY)}
    # A rival that came later may be the one that a known statement means.
    new = {
        key
        for key, state in latest_states.items()
        if known.get(key) != state or key[:2] in contested
    }
    summaries = rows(NAMESPACES, ("date", "namespace_id", "first_seq", "last_seq"))
    after: list[Row] = [
        row | {"finality": int(latest_states[_named(row)])} for row in _meant(run, new, summaries)
    ]
    changed = [
        row for row in after if before.get(row["content_id"], {}).get("finality") != row["finality"]
    ]
    states = {row["content_id"]: row["finality"] for row in changed}
    # First: after a crash these statements are new again.
    settle_contention(run, contested.intersection(_named(row)[:2] for row in changed), states)
    if changed:
        with skipped_by_refresh(run):
            write_states(run, (before[name] for name in states if name in before), changed)
    moved = sum(before.get(x, {}).get("finality", 0) != state for x, state in states.items())
    return FinalityReport(applied=applied, refused=refused, messages=moved, warnings=(*warnings,))


def _saved_numbers(run: Run) -> dict[bytes, int]:
    """Return each signer's last number, from the latest receipt that has them."""
    rows = all_rows(run.folder, RUNS, pc.match_substring(pc.field("details"), '"last_numbers":'))
    if not rows:
        return {}
    latest = max(rows, key=lambda row: row["ended_at"] or row["began_at"])
    numbers = json.loads(latest["details"])["statements"]["last_numbers"]
    return {bytes.fromhex(signer): number for signer, number in numbers.items()}


def _named(row: Row) -> Named:
    return row["namespace_id"], row["seq"], row["header_hash"]


def _meant(run: Run, named: Collection[Named], summaries: Iterable[Row]) -> list[Row]:
    """Return the archived message that each name means, with its content id and date.

    Senders of equal headers share a header hash: the lowest content id counts, as in a store.
    """
    from pyspark.sql import functions as f  # noqa: PLC0415  # heavy; a session is here

    seqs: dict[bytes, list[int]] = {}
    for name, seq, _ in sorted(named):
        seqs.setdefault(name, []).append(seq)
    days = set()
    for row in summaries:
        own = seqs.get(row["namespace_id"], [])
        if bisect_left(own, row["first_seq"]) < bisect_right(own, row["last_seq"]):
            days.add(row["date"])
    if not days:
        return []
    wanted = pa.table(dict(zip(_KEY, zip(*named, strict=True), strict=True)))
    low, high = min(own[0] for own in seqs.values()), max(own[-1] for own in seqs.values())
    archived = read_table(run.spark, run.folder, MESSAGES)
    archived = archived.where(f"{on_days(days)} AND seq BETWEEN {low} AND {high}")
    joined = archived.join(run.spark.createDataFrame(wanted), list(_KEY))
    found = joined.groupBy(*_KEY).agg(
        f.min("content_id").alias("content_id"), f.min_by("date", "content_id").alias("date")
    )
    rows: list[Row] = found.toArrow().to_pylist()
    return rows


def read_statements(
    statements: Statements,
    recorded: Callable[[FinalityRow], FinalityState] | None = None,
    *,
    file: StatementFile | None = None,
    warn: Callable[[str], None] = _LOG.warning,
) -> tuple[str, LatestStates, int, int]:
    """Return a digest of the valid statements, each message's latest state, and two counts.

    Args:
        statements: The file, its network and its signers.
        recorded: Returns a message's archived state, which an earlier file may have given it.
        file: An unused reader of the file, which knows the last numbers of earlier files.
        warn: Is told of statements that may have been missed.

    Returns:
        The counts are those of the valid and the invalid statements.

    Raises:
        ArchiveArgumentError: the file cannot be read.

    """
    # No limits: a run holds the state of every message that the file names in any case.
    oracle = StatementOracle(
        statements.network,
        statements.signers,
        rows_max=sys.maxsize,
        namespaces_max=sys.maxsize,
        recorded=recorded,
    )
    latest_states: LatestStates = {}
    digest, applied, refused = hashlib.sha3_256(), 0, 0
    file = file or StatementFile(statements.path)
    for statement in _statements_in(file, statements.path):
        try:
            if isinstance(statement, str):
                refused += 1
                continue
            oracle.apply(statement)
        except FinalityError:
            refused += 1
            continue
        applied += 1
        if missed := file.note_applied(statement):
            warn(f"{missed}; unless the signer skips numbers, apply the old and new file as one")
        digest.update(statement.digest)
        latest_states.update((row[:3], row.state) for row in statement.rows if row.seq <= MAX_I64)
    if line := file.cut_line:
        warn(f"the finality statement at {statements.path}:{line} is cut short or being written")
    return digest.hexdigest(), latest_states, applied, refused


def _statements_in(file: StatementFile, path: Path) -> Iterator[FinalityStatement | str]:
    try:
        yield from (statement for _, statement in file.new_statements())
    except OSError as error:
        raise ArchiveArgumentError(
            f"the statements cannot be read: {error.strerror}", where=str(path)
        ) from None


def _archived_states(run: Run) -> Callable[[FinalityRow], FinalityState]:
    """Return a lookup in the table ``finality``, which reads a lane when it is first asked for."""

    @cache
    def of_lane(name: bytes) -> dict[Named, int]:
        ours = is_in(FINALITY, "namespace_id", {name})
        found = table_rows(run.folder, FINALITY, FINALITY.names, ours).to_pylist()
        return {_named(row): row["finality"] for row in found}

    return lambda row: FinalityState(of_lane(row.namespace_id).get(row[:3], 0))
