"""`compact`, `retain`, `erase`: merge small files, delete by retention class, erase on request.

Theory of operation
-------------------
*Decides* which rows are past their time, and which days have too many files.
*Does not know* relays and micro-batches.
A message is kept by the class of its policy: Standard 30 days, Archive a year, Permanent for ever;
Ephemeral is never written. An unknown class counts as Standard. A message's age counts from the
later of the sender's and the first relay's time, so that neither can make it expire early. Before
rows are deleted, the table ``retired`` notes up to which sequence a namespace has been
retired: what was deleted on purpose is no gap. An erased namespace is recorded as such, its rows
are deleted from every table and every older version, and `ingest` never reads it again. The same
happens to the lanes of an erased sender; in shared namespaces that sender's sequences are recorded
in ``passed``. So is that of a pack that loses a record, whose row stays (`erased_records`).
*Bounds*: a day is rewritten when it has ``FILES_MIN`` files or more, into files of
``FILE_BYTES``.
*What else to change when you change this*: `schema`, `derived`, `batches`.

Source: LP-6400 retention classes; decisions J1, J2, P42.
"""

import json
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pyarrow.compute as pc

from luxrelay.archive.rows.finished_rows import NAMED
from luxrelay.archive.rows.schema import (
    ACCOUNT,
    CONTENTION,
    ERASED,
    ERASED_SENDERS,
    ERASURES,
    FINALITY,
    GAPS,
    MESSAGES,
    PASSED,
    PEOPLE,
    REJECTS,
    RETIRED,
    RUNS,
    SEALS,
    SERVED,
    TABLES,
    TOPICS,
    WRITTEN,
)
from luxrelay.archive.seals.pruning import erase_seals, retain_seals
from luxrelay.archive.session import ArchiveSession
from luxrelay.archive.settings import configured
from luxrelay.archive.steps import step
from luxrelay.archive.tables.account import note_passed, restarts_of, settle_account, with_restart
from luxrelay.archive.tables.commits import (
    Run,
    change_rows,
    execute,
    inserting,
    merge,
    on_days,
    read_table,
    running,
    spark_errors,
    table_name,
)
from luxrelay.archive.tables.delta import (
    all_rows,
    among,
    erased,
    erased_senders,
    erasure_orders,
    file_counts,
    is_append_only,
    rows_of,
)
from luxrelay.archive.tables.derived import refresh
from luxrelay.archive.tables.drain import drain
from luxrelay.archive.tables.fence import fence
from luxrelay.archive.tables.finality import reconcile_states
from luxrelay.archive.tables.missing_reasons import PassedRow, merged, passed_rows
from luxrelay.archive.tables.root import Location, Root
from luxrelay.archive.upkeep.closing import erase_names
from luxrelay.archive.upkeep.erased_keys import keyed_rows
from luxrelay.archive.upkeep.erased_records import RecordErasure
from luxrelay.archive.upkeep.erased_rows import ErasedRows, signed_orders
from luxrelay.archive.upkeep.old_files import COMMIT_HOURS, drop_marked, old_rows, purge, vacuum
from luxrelay.bus.constants import HASH_BYTES, MAX_U64
from luxrelay.bus.erasure.orders import Erasures, Order, OrderScope
from luxrelay.bus.policy import RetentionClass
from luxrelay.errors import ArchiveArgumentError, ArchiveError
from luxrelay.spark.rows.decode import KEY_BYTES_MAX, key_address
from luxrelay.spark.rows.schema import MAX_I64, MS_PER_DAY, Table
from luxrelay.spark.source.aliases import with_aliases

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

FILES_MIN: Final = 4
"""A day of a table with this many files is compacted."""
FILE_BYTES: Final = 64 * 1024 * 1024
"""Size that compaction aims at: small enough that bounds of files rule most of them out."""
KEEP_DAYS: Final[Mapping[int, int | None]] = {
    RetentionClass.STANDARD: 30,
    RetentionClass.ARCHIVE: 365,
    RetentionClass.PERMANENT: None,
}
"""Days that messages of a class are kept; None for ever."""
SERVED_DAYS: Final = 30
"""Days that ``raw`` and ``rejects`` are kept."""
SENDERS_MAX: Final = 10_000
"""Senders of one erasure: each is a literal of its statements."""
_KEY_IN_HEADER: Final = (
    "substring(header, 109, CAST(conv(hex(substring(header, 107, 2)), 16, 10) AS INT))"
)
"""senderPubKey, behind its length; SQL counts bytes from 1 (LP-6411 §1.2)."""
_Rows = Callable[[Run, Table], "DataFrame | None"]


@dataclass(frozen=True, slots=True, kw_only=True)
class CompactReport:
    """What `compact` did."""

    files_before: int
    """Files of all tables before."""
    files_after: int
    """The number of files of all tables after the compaction."""
    compacted: int
    """Days, or tables without days, that were rewritten."""
    seconds: float
    """Time it took."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RetainReport:
    """What `retain` or `erase` removed."""

    messages: int
    """Signed messages."""
    records: int = 0
    """Records that were erased from packs which stay."""
    others: int
    """Rows of ``raw`` and ``rejects``."""
    namespaces: int
    """Namespaces that lost messages."""
    run_id: str = ""
    """The receipt of an erasure in the table ``runs``."""
    seconds: float
    """Time it took."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RetentionConfig:
    """How long the messages of each retention class are kept."""

    keep_days: Mapping[int, int | None] = field(default_factory=lambda: dict(KEEP_DAYS))
    """Days by class (`RetentionClass`); None for ever."""
    unknown: int = RetentionClass.STANDARD
    """The retention class of messages whose policy is unknown."""
    served_days: int = SERVED_DAYS
    """Days of ``raw`` and ``rejects``, 1 or more."""

    def __post_init__(self) -> None:
        """Refuse what would delete by accident."""
        given = {days for days in self.keep_days.values() if days is not None}
        if set(self.keep_days) != set(KEEP_DAYS) or self.unknown not in self.keep_days:
            raise ArchiveArgumentError(
                "the classes are standard, archive and permanent", where="RetentionConfig"
            )
        if min(given | {self.served_days}) < 1:
            raise ArchiveArgumentError(
                "a class must be kept for at least one day", where="RetentionConfig.keep_days"
            )


def compact(
    session: ArchiveSession,
    *,
    out: Root,
    files_min: int = FILES_MIN,
    vacuum_hours: int | None = None,
) -> CompactReport:
    """Merge the files of days that have many, ordered by `Table.cluster_by`, and remove old files.

    Changes no row. May run again at any time.

    Args:
        session: A running Spark.
        out: The archive folder.
        files_min: Days with this many files are rewritten, 2 or more.
        vacuum_hours: Keep the files of all versions of the last so many hours; 24 or more, because
            a reader or another writer may still be using them. It holds for this call. When not
            given, each table's ``delta.deletedFileRetentionDuration`` does, by default a week.

    Raises:
        ArchiveArgumentError: a value is out of range.
        ArchiveError: ``archive.foreign``, ``archive.busy``, or ``archive.failed``.
    """
    if files_min < 2 or (vacuum_hours is not None and vacuum_hours < COMMIT_HOURS):
        raise ArchiveArgumentError(
            "files_min must be 2 or more, vacuum_hours 24 or more", where="compact"
        )
    began = time.monotonic()
    size = {"spark.databricks.delta.optimize.maxFileSize": str(FILE_BYTES)}
    with running(session.spark, out, "compact") as run, configured(run.spark, size):
        folder, before, compacted = run.folder, 0, 0
        for table in TABLES:
            counts = file_counts(folder, table)
            before += sum(counts.values())
            crowded = [day for day, files in counts.items() if files >= files_min]
            if crowded:
                days = [day for day in crowded if day is not None]
                where = f" WHERE {on_days(days)}" if days else ""
                order = f" ZORDER BY ({', '.join(table.cluster_by)})" if table.cluster_by else ""
                with step(f"compacting {table.name}"):
                    execute(
                        run.spark, folder, f"OPTIMIZE {table_name(folder, table)}{where}{order}"
                    )
            vacuum(run, table, vacuum_hours)  # a merge leaves files behind, and never a crowd
            compacted += len(crowded)
        reconcile_states(
            run
        )  # OPTIMIZE gives finality a new version, which a later run would check
        after = sum(sum(file_counts(folder, table).values()) for table in TABLES)
    return CompactReport(
        files_before=before,
        files_after=after,
        compacted=compacted,
        seconds=time.monotonic() - began,
    )


def retain(
    session: ArchiveSession,
    *,
    out: Root,
    now_ms: int | None = None,
    config: RetentionConfig | None = None,
    vacuum_hours: int | None = None,
) -> RetainReport:
    """Delete messages past their retention class by both the sender's and the relay's clock.

    Args:
        session: A running Spark.
        out: The archive folder.
        now_ms: The time, Unix milliseconds; the clock's when not given.
        config: Days by class.
        vacuum_hours: As in `compact`; deleted rows are on disk until then.

    Raises:
        ArchiveArgumentError: a value is out of range.
        ArchiveError: ``archive.foreign``, ``archive.busy``, or ``archive.failed``.
    """
    if vacuum_hours is not None and vacuum_hours < COMMIT_HOURS:
        raise ArchiveArgumentError("vacuum_hours must be 24 or more", where="retain")
    with running(session.spark, out, "retain", now_ms=now_ms) as run:
        return _retain(run, config or RetentionConfig(), vacuum_hours)


def _retain(run: Run, given: RetentionConfig, vacuum_hours: int | None = None) -> RetainReport:
    began = time.monotonic()
    drain(run)
    past = past_condition(given, run.now_ms) or "false"
    namespaces, messages = _count(_current_rows(run, MESSAGES), past)
    if messages:
        _require_deletable(run)
        _retire(run, past)
    retain_seals(run, past, given.keep_days, given.unknown)
    _delete_messages(run, past if messages else None)
    edge = run.now_ms - given.served_days * MS_PER_DAY
    others = sum(_delete(run, table, f"ingested_at < {edge}") for table in (SERVED, REJECTS))
    passed = passed_rows(run.folder)
    change_rows(
        run, PASSED, map(asdict, passed), map(asdict, merged(passed, restarts_of(run.folder)))
    )
    settle_account(run)
    refresh(run)
    run.details |= {"messages": messages, "others": others, "keep_days": dict(given.keep_days)}
    for table in (*WRITTEN, FINALITY, CONTENTION, SEALS):
        drop_marked(run, table)
        vacuum(run, table, vacuum_hours)
    return RetainReport(
        messages=messages,
        others=others,
        namespaces=namespaces,
        seconds=time.monotonic() - began,
    )


def erase(
    session: ArchiveSession,
    *,
    out: Root,
    namespace_id: bytes | None = None,
    senders: Collection[bytes] = (),
    dry_run: bool = False,
    now_ms: int | None = None,
    orders: Path | None = None,
    signers: Collection[bytes] = (),
    only_writer: bool = False,
    allow_unmatched: bool = False,
    content_ids: Collection[bytes] = (),
    whole_pack: bool = False,
) -> RetainReport:
    """Delete messages from every table and from the disk, and never archive them again.

    The dead letters that hold copies of them go too. A record goes alone, and the others of its
    pack stay. Older versions of the tables and their change feeds cannot be read afterwards, unless
    no file had such a message and no earlier erasure was cut off. May run again after a crash. The
    table ``runs`` gets a receipt.

    Args:
        session: A running Spark.
        out: The archive folder.
        namespace_id: 20 bytes.
        senders: Addresses of 20 bytes, ``SENDERS_MAX`` at most: their lanes, their messages in
            namespaces that they share with others, and their names.
        dry_run: Count, and change no row.
        now_ms: The time, Unix milliseconds; the clock's when not given.
        orders: A relay's file of erasure orders. Each covers messages up to its own time.
        signers: The key fields of which one must have signed each order.
        only_writer: No other program is writing to the tables. Files of the last day that no
            commit names are then deleted too, as what a killed writer has left.
        allow_unmatched: Accept a namespace, a sender or an id of which the archive has nothing.
        content_ids: The ids of messages or records, 32 bytes each.
        whole_pack: With a single id in ``content_ids``: erase the whole pack that has this id, or
            that has this record and cannot be cut.

    Raises:
        ArchiveArgumentError: a value is out of range, matches nothing, or would erase other records
            too; nothing is changed then.
        ArchiveError: ``archive.foreign``, ``archive.busy``, ``archive.failed``, or
            ``archive.unconfirmed``: the rows are deleted, but a file was left because another
            writer may be about to commit it.
    """
    named = [] if namespace_id is None else [namespace_id]
    given = [] if orders is None else signed_orders(orders, signers)
    sizes = {len(each) for each in (*named, *senders)}
    if {len(each) for each in content_ids} - {HASH_BYTES}:
        raise ArchiveArgumentError("a content id has 32 bytes", where="erase")
    if (sizes != {20} and (sizes or not (orders or content_ids))) or len(senders) > SENDERS_MAX:
        raise ArchiveArgumentError(
            f"name a namespace or 1 to {SENDERS_MAX:,} addresses, of 20 bytes each", where="erase"
        )
    if whole_pack and (len({*content_ids}) != 1 or orders or sizes):
        raise ArchiveArgumentError(
            "a pack is erased whole only with a single id, so nothing was erased",
            where="--whole-pack",
            hint="leave it out to erase only the named records",
        )
    began = time.monotonic()
    with running(session.spark, out, "erase", now_ms=now_ms) as run:
        if not dry_run:
            fence(run)
        drain(run)  # staged files are in no table, and have headers and rejected payloads
        among_rows = partial(
            _Erasure, run, named, frozenset(senders), given, content_ids=content_ids
        )
        erasure = among_rows(_current_rows)
        if not whole_pack:
            erasure.require_alone()
        elif packs := erasure.uncut_packs():
            among_rows = partial(among_rows, content_ids=packs)
            erasure = among_rows(_current_rows)
        found = erasure.count()
        if not allow_unmatched:
            _require_matches(erasure, among_rows)
        if not dry_run:
            _require_deletable(run)
            run.details |= found | {
                "namespace_id": None if namespace_id is None else namespace_id.hex(),
                "senders": sorted(each.hex() for each in senders),
                "orders": len(given),
                "content_ids": sorted(each.hex() for each in content_ids),
            }
            # Old files serve running queries and followers, and most orders concern other archives.
            unfinished = _unfinished_erasures(run)
            on_disk = any(found.values()) or erasure.has_names() or _in_old_files(among_rows)
            run.details |= {"after_unfinished": unfinished} if unfinished else {}
            run.announce()  # first: after a crash the rows are not to be counted
            erasure.bar()
            erasure.delete()
            if erase_seals(run) or on_disk or unfinished:
                erasure.remove_files(only_writer=only_writer)
    run_id = "" if dry_run else run.folder.run_id
    return RetainReport(**found, run_id=run_id, seconds=time.monotonic() - began)


def _require_matches(erasure: _Erasure, among_rows: Callable[[_Rows], _Erasure]) -> None:
    """Refuse a target that no row and no old file has, since it may be mistyped."""
    if unmatched := erasure.unmatched():
        with suppress(ArchiveError), spark_errors("old files"):  # one may be unreadable
            unmatched &= among_rows(old_rows).unmatched()
    if unmatched:
        more = f" and {len(unmatched) - 1} more" if len(unmatched) > 1 else ""
        raise ArchiveArgumentError(
            f"the archive has nothing of {min(unmatched).hex()}{more}, so nothing was erased",
            where="erase",
            hint="check it; --allow-unmatched accepts that, and keeps its later messages out",
        )


def _unfinished_erasures(run: Run) -> list[str]:
    """Return the ids of the erasures that were cut off, unless a later one has purged since."""
    receipts = all_rows(run.folder, RUNS, pc.field("kind") == "erase")
    ended = (json.loads(x["details"]) for x in receipts if x["ended_at"] is not None)
    purged = {each for details in ended for each in details.get("after_unfinished", ())}
    return sorted({x["run_id"] for x in receipts if x["ended_at"] is None} - purged)


def _in_old_files(among_rows: Callable[[_Rows], _Erasure]) -> bool:
    """Return whether rows to erase were deleted earlier, as by `retain`, and are still on disk."""
    try:
        with spark_errors("old files"):
            return any(among_rows(old_rows).count().values())
    except ArchiveError:  # a file that a killed writer has left unreadable may have them
        return True


class _Erasure:
    """The rows of some namespaces, senders and orders, in all tables."""

    def __init__(
        self,
        run: Run,
        namespaces: list[bytes],
        senders: frozenset[bytes],
        orders: list[Order],
        rows: _Rows,
        *,
        content_ids: Collection[bytes],
    ) -> None:
        self._run, self._senders = run, senders
        self._ids = frozenset(content_ids)
        self._named = namespaces
        self._rows = partial(rows, run)
        self._theirs = among("sender_address", senders)
        self._whole = [*namespaces, *(self._lanes() if senders else ())]
        self._inside = among("namespace_id", self._whole)
        # With all erased namespaces: after a crash no message is left to name the lanes.
        self._gone = {*self._whole, *erased(run.folder)}
        served = (
            among("namespace", self._gone),
            among(NAMED, self._gone),  # a broken row may name it here alone
            among(_KEY_IN_HEADER, self._keys() if senders else ()),
        )
        lasting = [Order(OrderScope.SENDER, each, MAX_U64) for each in senders]
        lasting += [Order(OrderScope.LANE, each, MAX_U64) for each in self._gone]
        self._earlier = erasure_orders(run.folder)
        given = orders + [Order(OrderScope.MESSAGE, x, run.now_ms) for x in content_ids]
        keyed = keyed_rows(self._rows(MESSAGES), orders)
        all_orders = Erasures([*self._earlier, *given])
        self._records = RecordErasure(self._rows, all_orders, given, keyed.packs)
        emptied = (x.header for x in self._records.packs if x.goes_whole and x.records)
        self._orders = given + [
            Order(OrderScope.MESSAGE, x.content_id, max(1, x.timestamp)) for x in emptied
        ]
        self._single = ErasedRows(self._rows, self._orders, lasting, keyed.whole)
        self._served = " OR ".join([*served, self._single.rejected])
        self._messages = f"{self._inside} OR {self._theirs} OR {self._single.messages}"

    def _lanes(self) -> list[bytes]:
        """Return the lanes of the senders, without those that hold a message of anybody else."""
        if (rows := self._rows(MESSAGES)) is None:
            return []
        own = rows.where(f"{self._theirs} AND parent_id != namespace_id").select("namespace_id")
        shared = rows.where(f"({self._theirs}) IS NOT TRUE").select("namespace_id")
        return [bytes(name) for (name,) in own.subtract(shared).collect()]

    def _keys(self) -> list[bytes]:
        """Return the senders' keys as rows of relays name them; a key may have rejects only."""
        tables = (rows for rows in map(self._rows, (SERVED, REJECTS)) if rows is not None)
        keys = (x.selectExpr(f"{_KEY_IN_HEADER} AS key") for x in tables)
        valid = (x.where(f"length(key) <= {KEY_BYTES_MAX}").distinct() for x in keys)
        found = (bytes(key) for each in valid for (key,) in each.toLocalIterator())
        return list({key for key in found if key_address(key) in self._senders})

    def require_alone(self) -> None:
        """Refuse to erase records that no order names; a signed order may name a whole pack."""
        for pack in self._records.packs:
            if pack.takes_others and (pack.records or pack.header.content_id in self._ids):
                cause = "was signed only as a whole" if pack.records else "is named as a whole"
                raise ArchiveArgumentError(
                    f"a pack {cause}, so its other records would go too; nothing was erased",
                    where=f"pack {pack.header.content_id.hex()}",
                    hint="if all its records may go, first erase it in a command of its own: "
                    f"--message {pack.header.content_id.hex()} --whole-pack",
                )

    def uncut_packs(self) -> list[bytes]:
        """Return the ids of the packs that have a named record, and can only go whole."""
        return [x.header.content_id for x in self._records.packs if x.takes_others]

    def unmatched(self) -> set[bytes]:
        """Return the targets that have no row, no name and no earlier erasure."""
        folder, messages = self._run.folder, self._rows(MESSAGES)
        named = {*self._named}.difference(erased(folder))
        named -= {row["namespace_id"] for row in rows_of(folder, TOPICS, named)}
        served = f"{among('namespace', named)} OR {among(NAMED, named)}"
        if named and (
            _count(messages, among("namespace_id", named))[1]
            or any(_count(self._rows(each), served)[1] for each in (SERVED, REJECTS))
        ):
            named = set()
        senders = {*self._senders - erased_senders(folder)}
        senders -= {row["sender_address"] for row in all_rows(folder, PEOPLE)}
        if senders and messages is not None:
            found = messages.where(self._theirs).select("sender_address").distinct().collect()
            senders -= {bytes(address) for (address,) in found}
        if senders:
            senders -= set(map(key_address, self._keys()))
        ids = self._ids.difference(self._records.matched, (x.target for x in self._earlier))
        return named | senders | ids

    def has_names(self) -> bool:
        """Return whether one of the namespaces or senders has a name."""
        people = (row["sender_address"] for row in all_rows(self._run.folder, PEOPLE))
        return not self._senders.isdisjoint(people) or bool(
            rows_of(self._run.folder, TOPICS, self._whole)
        )

    def count(self) -> dict[str, int]:
        """Return how much there is, by the names of `RetainReport`."""
        namespaces, messages = _count(self._rows(MESSAGES), self._messages)
        others = sum(_count(self._rows(each), self._served)[1] for each in (SERVED, REJECTS))
        if (served := self._single.served()) is not None:
            others += served.where(f"({self._served}) IS NOT TRUE").count()
        return {
            "messages": messages,
            "records": sum(x.records for x in self._records.packs if not x.goes_whole),
            "others": others + len(self._records.rejected),
            "namespaces": namespaces,
        }

    def bar(self) -> None:
        """Note what is never taken up again, and which sequences are no gaps; before rows go."""
        run, now = self._run, self._run.now_ms
        new = sorted(self._senders - erased_senders(run.folder))
        change_rows(run, ERASED_SENDERS, (), ({"sender_address": x, "erased_at": now} for x in new))
        known, whole = all_rows(run.folder, RETIRED), {"up_to": MAX_I64, "cause": ERASED}
        rows = ({"namespace_id": name, "retired_at": now, **whole} for name in self._whole)
        change_rows(run, RETIRED, known, [*known, *rows])
        known = all_rows(run.folder, ERASURES)
        # The slot that an order names erases nothing, but explains a gap (`ordered_gaps`).
        rows = (
            {"scope": x.scope.value, "target": x.target, "until_ms": x.until_ms}
            | {"slot": None if x.pack_id else x.slot or None}
            | {"signed": x.encode().decode() if x.signature else None}
            # Of two orders with one key the later is kept, so the signed ones come last.
            for x in sorted(self._orders, key=lambda each: bool(each.signature))
        )
        change_rows(run, ERASURES, known, [*known, *rows])
        messages = read_table(run.spark, run.folder, MESSAGES)
        shared = messages.where(f"({self._messages}) AND NOT {self._inside}")
        packs = (x.header for x in self._records.packs if x.as_ordered)
        slots = chain(
            shared.select("namespace_id", "seq", "timestamp").toLocalIterator(),
            ((x.namespace_id, x.seq, x.timestamp) for x in packs),
        )
        note_passed(run, (PassedRow(bytes(x), seq, seq, now, at, at) for x, seq, at in slots))

    def delete(self) -> None:
        """Delete the rows."""
        run = self._run
        if (served := self._single.served()) is not None:
            keys = served.select(*SERVED.key).distinct()
            merge(keys, run.folder, SERVED, (), "WHEN MATCHED THEN DELETE")
        _delete_messages(run, self._messages)
        self._records.cut(run)
        for table in (SERVED, REJECTS):
            _delete(run, table, self._served)
        gone = with_aliases(self._gone)
        for table in (GAPS, ACCOUNT, CONTENTION, PASSED, TOPICS):
            rows = all_rows(run.folder, table)
            change_rows(run, table, (row for row in rows if row["namespace_id"] in gone), ())
        erase_names(run, self._gone)
        settle_account(run)
        refresh(run)

    def remove_files(self, *, only_writer: bool) -> None:
        """Remove the old files of every table, and then the senders' names."""
        run = self._run
        _require_none([x for table in TABLES for x in purge(run, table, only_writer=only_writer)])
        # Last, so that a command that was cut off can be given again by the same name.
        people = all_rows(run.folder, PEOPLE)
        change_rows(run, PEOPLE, (x for x in people if x["sender_address"] in self._senders), ())
        _require_none(purge(run, PEOPLE, only_writer=only_writer))


def _require_none(left: Sequence[Location]) -> None:
    """Raise if files were left; the receipt then has no end, so the next erasure looks again."""
    if left:
        raise ArchiveError(
            f"the erasure is not confirmed: its rows are deleted, but may still be in {len(left):,}"
            " uncommitted file(s), which another Delta writer may be about to commit",
            where=str(left[0]),
            hint="run it again when that writer has ended; if it has failed or was killed,"
            f" add --only-writer, or wait {COMMIT_HOURS} hours",
            code="archive.unconfirmed",
        )


def past_condition(config: RetentionConfig, now_ms: int) -> str:
    """Return the SQL condition of messages that are past their class; empty when none can be."""
    parts = []
    for kind, days in config.keep_days.items():
        if days is None:
            continue
        edge = now_ms - days * MS_PER_DAY
        held = f"coalesce(retention, {config.unknown}) = {int(kind)}"
        # By the day first, which is a folder: younger days are not even opened.
        oldest = f"date <= DATE'1970-01-01' + {max(0, edge) // MS_PER_DAY}"
        parts.append(f"({held} AND {oldest} AND timestamp < {edge} AND received_at < {edge})")
    return " OR ".join(parts)


def _retire(run: Run, past: str) -> None:
    """Note how far each namespace is about to be retired: before the rows go."""
    going = read_table(run.spark, run.folder, MESSAGES).where(past)
    # Sequences from before a restart say nothing of those after it.
    going = with_restart(run.spark, going, restarts_of(run.folder)).where("restart = restarts")
    highest = going.groupBy("namespace_id")
    rows = highest.agg({"seq": "max"}).toDF("namespace_id", "up_to")
    rows = rows.selectExpr("*", f"{run.now_ms}L AS retired_at", "'retention' AS cause")
    clauses = (
        "WHEN MATCHED AND s.up_to > t.up_to THEN UPDATE SET up_to = s.up_to,"
        f" retired_at = s.retired_at WHEN NOT MATCHED THEN {inserting(RETIRED)}"
    )
    merge(rows, run.folder, RETIRED, (), clauses)


def _current_rows(run: Run, table: Table) -> DataFrame | None:
    """Return the newest version of a table; None for an empty one, which saves Spark's jobs."""
    return read_table(run.spark, run.folder, table) if file_counts(run.folder, table) else None


def _count(rows: DataFrame | None, condition: str) -> tuple[int, int]:
    """Return how many namespaces and rows fit."""
    if rows is None:
        return 0, 0
    name = "namespace_id" if "namespace_id" in rows.columns else "namespace"
    counts = rows.where(condition).selectExpr(f"count(DISTINCT {name})", "count(*)")
    namespaces, count = counts.collect()[0]
    return namespaces, count


def _delete(run: Run, table: Table, condition: str) -> int:
    """Delete rows; return how many they were."""
    count = _count(_current_rows(run, table), condition)[1]
    if count:
        statement = f"DELETE FROM {table_name(run.folder, table)} WHERE {condition}"  # noqa: S608
        with step(f"deleting from {table.name}"):
            execute(run.spark, run.folder, statement)
    return count


def _require_deletable(run: Run) -> None:
    """Raise if ``messages`` is append-only, before other tables record the deletion."""
    if is_append_only(run.folder):
        raise ArchiveError(
            "the table has delta.appendOnly; nothing was deleted",
            where=str(run.folder.table(MESSAGES)),
            hint="a constraint or property of the table forbids it; change that, then run it again",
            code="archive.failed",
        )


def _delete_messages(run: Run, condition: str | None) -> None:
    """Delete messages, then the states that have none, also those that a crash has left."""
    if condition is not None:
        _delete(run, MESSAGES, condition)
    if file_counts(run.folder, FINALITY):
        states, messages = (read_table(run.spark, run.folder, x) for x in (FINALITY, MESSAGES))
        alone = states.select("content_id").join(messages, "content_id", "left_anti")
        merge(alone, run.folder, FINALITY, (), "WHEN MATCHED THEN DELETE")
