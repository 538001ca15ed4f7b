"""`ArchiveReader`: queries by namespace, time, sender and blob, with proofs and without a JVM.

delta-rs reads the tables. A page is built in two steps: first the sort keys of its messages
(timestamp, namespace, sequence, content id), day by day, from narrow columns of the files that the
bounds do not exclude; then the rows with these keys. A cursor is the key of the last message, so it
stays valid while the archive grows. A pack is returned as its records, and a cursor within one also
has an index. What stands in for a relay takes packs whole (`ArchiveReader._of_packs`).

A page has at most ``limit`` records, up to `LIMIT_MAX`. The matching keys of one day are in memory
at once, about 100 bytes each. A reader sees the tables as of its last `refresh`. The root of its
day proves a message (`proofs`); there is no proof until that root is written.

Source: LP-6440; decisions P20, P21, S16, P38.
"""

# Public signatures name types that are not imported at run time, and `inspect` would evaluate them.
from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from datetime import date, timedelta
from itertools import accumulate, islice, pairwise
from operator import ge, gt, le, lt
from typing import TYPE_CHECKING, Any, Final, Literal

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.query.answers import AnswerPlace, ArchivedMessage, ArchivePage, NamespaceReach
from luxrelay.archive.query.proofs import PageProver
from luxrelay.archive.query.records import cursor_after, in_portions, records_behind, split_cursor
from luxrelay.archive.query.sender_order import first_in_lanes
from luxrelay.archive.query.sql import answer
from luxrelay.archive.rows.schema import SERVED, TOPICS
from luxrelay.archive.tables.account import superseded
from luxrelay.archive.tables.delta import all_rows, erased_senders, retired, table_rows
from luxrelay.archive.tables.folder import committed_offsets, open_folder
from luxrelay.archive.tables.missing_reasons import passed_spans
from luxrelay.archive.tables.root import Root
from luxrelay.archive.tables.snapshot import TableSnapshot
from luxrelay.bus.header import ContentId, MsgHeader
from luxrelay.bus.inclusion import InclusionProof, MessageProof, ServedCopy
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.pack import INDEX_BYTES
from luxrelay.bus.rules.slots import SlotCandidate, settle
from luxrelay.errors import ArchiveArgumentError, ArchiveError, ProofError
from luxrelay.spark.rows.schema import MAX_I64, MAX_TIMESTAMP_MS, MS_PER_DAY, Table, prune_key

if TYPE_CHECKING:
    from pyarrow.dataset import Expression


LIMIT_MAX: Final = 10_000
"""Records of one page at most."""
WINDOW: Final = 4
"""Sequences of a namespace looked at first, for each message wanted."""
WINDOW_GROWTH: Final = 64
"""How much longer the next window is, where there are gaps."""
_EPOCH: Final = date(1970, 1, 1)
_PLACE_COLUMNS: Final = ("timestamp", "namespace_id", "seq", "content_id")
_ROW_COLUMNS: Final = (
    *_PLACE_COLUMNS, "date", "header", "blob", "received_at", "expires_at", "finality", "copies",
    "sender_address", "parent_id", "sidecar", "excerpt",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class _Scope:
    """The filter and the order of one query."""

    condition: Expression
    first_day: date
    last_day: date
    seqs: tuple[int, int] | None = None
    """Bounds on sequences; if set, the result is in order of sequence, not of time."""
    descending: bool = False


@dataclass(slots=True)
class _Matches:
    places: list[tuple[AnswerPlace, int]] = field(default_factory=list)
    """The sort key of each match, with the length of its payload in bytes."""
    files: int = 0


class ArchiveReader:
    """Answers questions about the archive at ``path``; one thread at a time.

    Args:
        path: The folder.
        page_bytes_max: Payload bytes of a page, but one message at least; 0 for no bound.

    Raises:
        ArchiveError: ``archive.foreign``: there is no archive; ``archive.setup``: `deltalake` is
            not installed.

    """

    def __init__(self, path: Root, *, page_bytes_max: int = 0) -> None:
        self._folder = open_folder(path)
        self._bytes_max = page_bytes_max
        self._table = TableSnapshot(self._folder)
        self._prover = PageProver(self._folder, self._table)
        self._opens_packs = True

    def _of_packs(self) -> ArchiveReader:
        """Return a reader of the same tables whose pages have signed messages, packs whole."""
        reader = copy(self)
        reader._opens_packs = False  # noqa: SLF001
        return reader

    def refresh(self) -> bool:
        """Load the current version of the tables; return whether messages have changed."""
        self._prover = PageProver(self._folder, self._table)
        return self._table.refresh()

    def by_namespace(
        self,
        namespace_id: bytes,
        *,
        from_seq: int = 1,
        to_seq: int = MAX_I64,
        limit: int = 100,
        cursor: bytes = b"",
        max_bytes: int = 0,
        descending: bool = False,
    ) -> ArchivePage:
        """Return messages of a namespace, both bounds included, in order of sequence.

        Args:
            namespace_id: 20 bytes.
            from_seq: Lowest sequence.
            to_seq: Highest sequence.
            limit: Records of the page.
            cursor: ``next_cursor`` of the page before.
            max_bytes: Payload bytes of the page, but one message at least; 0 for no bound.
            descending: The highest sequence first.

        Raises:
            ArchiveArgumentError: a value is out of range.

        """
        _check(len(namespace_id) == 20, "a namespace has 20 bytes", "namespace_id")
        _check(0 <= from_seq <= MAX_I64 and to_seq >= 0, "sequences are 0 to 2^63-1", "from_seq")
        condition = _of(namespace_id)
        seqs = (from_seq, min(to_seq, MAX_I64))
        scope = replace(self._all_days(condition, seqs=seqs), descending=descending)
        return self._page(scope, limit, cursor, max_bytes)

    def by_time(
        self,
        from_ms: int,
        to_ms: int,
        *,
        namespace_id: bytes | None = None,
        limit: int = 100,
        cursor: bytes = b"",
        max_bytes: int = 0,
        descending: bool = False,
    ) -> ArchivePage:
        """Return messages whose header timestamp lies in a range, both bounds included.

        Raises:
            ArchiveArgumentError: a value is out of range.

        """
        scope = _in_time(from_ms, to_ms)
        if namespace_id is not None:
            _check(len(namespace_id) == 20, "a namespace has 20 bytes", "namespace_id")
            scope = _narrowed(scope, "namespace", namespace_id)
        return self._page(replace(scope, descending=descending), limit, cursor, max_bytes)

    def by_sender(
        self,
        address: bytes,
        *,
        from_ms: int = 0,
        to_ms: int = MAX_TIMESTAMP_MS,
        limit: int = 100,
        cursor: bytes = b"",
    ) -> ArchivePage:
        """Return messages of a sender's address in order of time.

        Raises:
            ArchiveArgumentError: a value is out of range.

        """
        _check(len(address) == 20, "an address has 20 bytes", "address")
        return self._page(_narrowed(_in_time(from_ms, to_ms), "sender", address), limit, cursor)

    def search(
        self,
        *,
        parent: bytes | None = None,
        senders: Sequence[bytes] = (),
        from_ms: int = 0,
        to_ms: int = MAX_TIMESTAMP_MS,
        limit: int = 100,
        cursor: bytes = b"",
        descending: bool = False,
    ) -> ArchivePage:
        """Return messages of a namespace with its lanes, and of some addresses, in order of time.

        What is not given narrows nothing. Arguments and errors are those of `by_time`.
        """
        scope = _in_time(from_ms, to_ms)
        condition = scope.condition
        if parent is not None:
            condition &= _is("parent_id", parent) | _is("namespace_id", parent)
        if senders:
            condition &= pc.field("sender_key").isin([prune_key(each) for each in senders])
            condition &= pc.field("sender_address").isin(pa.array(senders, pa.binary()))
        return self._page(replace(scope, condition=condition, descending=descending), limit, cursor)

    def by_sender_in_lanes(
        self, address: bytes, from_ms: int, to_ms: int, *, limit: int, cursor: bytes, max_bytes: int
    ) -> ArchivePage:
        """Return messages of a sender by namespace and sequence, as a store's index has them.

        Arguments and errors are those of `by_sender`.
        """
        _check(len(address) == 20, "an address has 20 bytes", "address")
        scope = _narrowed(_in_time(from_ms, to_ms), "sender", address)
        after = AnswerPlace.decode(cursor) if cursor else None
        found, best = _Matches(), None
        for part in self._parts(scope, limit + 1, None):
            found.files += self._table.files_of(part)
            rows = self._table.rows((*_PLACE_COLUMNS, "blob_len"), part)
            best = first_in_lanes(rows, best, limit + 1, after)
        for row in [] if best is None else best.to_pylist():
            found.places.append((_place_of(row), row["blob_len"]))
        return self._cut(found, limit, max_bytes)

    def by_blob(self, commitment: bytes, *, limit: int = 100, cursor: bytes = b"") -> ArchivePage:
        """Return messages that commit to a blob or sidecar; scans two columns of every file.

        Raises:
            ArchiveArgumentError: a value is out of range.

        """
        _check(len(commitment) == 32, "a commitment has 32 bytes", "commitment")
        named = _is("blob_commitment", commitment) | _is("sidecar_commitment", commitment)
        return self._page(self._all_days(named), limit, cursor)

    def prove(self, message: ArchivedMessage) -> tuple[InclusionProof, bytes] | None:
        """Return the proof of a message and the root it leads to; None without a root yet.

        Raises:
            ArchiveError: ``archive.failed``: the table ``roots`` holds another root than the
                messages have now.

        """
        return self._prover.prove([message])[0]

    def prove_all(
        self, messages: Sequence[ArchivedMessage]
    ) -> list[tuple[InclusionProof, bytes] | None]:
        """Return `prove` of each message; a page of them costs about as much as one."""
        return self._prover.prove(messages)

    def message_proof(
        self, content_id: bytes, *, bound_network: str | None = None, whole_pack: bool = False
    ) -> MessageProof:
        """Return the checked proof of one message, or of one record alone; scans every file.

        Args:
            content_id: 32 bytes.
            bound_network: The network, if its signatures are bound.
            whole_pack: Prove the whole pack of a record, which discloses its other records.

        Raises:
            ArchiveArgumentError: no message has this id.
            ArchiveError: ``archive.failed``: its day has no root yet, or the proof does not hold.
            ProofError: its pack can only be proven whole.

        """
        where = content_id.hex()
        if (message := self._by_own_id(content_id)) is None:
            hint = "it is not ingested yet, or was deleted; `archive query --json` shows contentId"
            raise ArchiveArgumentError("the archive has no such message", where=where, hint=hint)
        proven = self.prove(message)
        if proven is None:
            hint = "run `luxrelay archive ingest`, which writes roots at its end"
            raise ArchiveError(
                "its day has no root yet", where=where, hint=hint, code="archive.failed"
            )
        proof = MessageProof(
            header=MsgHeader.decode(message.header),
            blob=message.blob,
            inclusion=proven[0],
            root=proven[1],
            topic=self.names(TOPICS).get(message.parent_id or message.place.namespace_id),
            bound_network=bound_network,
            receipts=self._served(message),
        )
        if message.is_packed and not whole_pack:
            source = message.blob or Excerpt.decode(proof.header, message.excerpt or b"")
            proof = proof.of_record(source, message.index)
        try:
            proof.check()
        except ProofError as error:
            hint = "give --bound and --network as to ingest; else run `archive audit --verify 200`"
            raise ArchiveError(error.what, where=where, hint=hint, code="archive.failed") from None
        return proof

    def _by_own_id(self, content_id: bytes) -> ArchivedMessage | None:
        """Return the message or the record that has an id."""
        ids = self._table.rows(["content_id"]).column(0)
        related = ids.filter(pc.ends_with(ids, content_id[INDEX_BYTES:])).to_pylist()
        for _, message in self.by_ids("content_id", related[:LIMIT_MAX]) if related else ():
            for each in (message, *message._records()):  # noqa: SLF001
                if each.place.content_id == content_id:
                    return each
        return None

    def _served(self, message: ArchivedMessage) -> tuple[ServedCopy, ...]:
        """Return who served a message; the times are in ``raw``, which is kept for less long."""
        place = message.place
        own = _is("date", message.date) & _is("content_id", message.pack_id)
        lists = self.rows(["relays"], own).column(0).to_pylist()
        slot = _is("namespace", place.namespace_id) & _is("seq", place.seq) & _is("code", 0)
        rows = table_rows(self._folder, SERVED, ["relay", "header", "received_at"], slot)
        times = {
            row["relay"]: row["received_at"]
            for row in rows.to_pylist()
            if MsgHeader.decode(row["header"]).content_id == message.pack_id
        }
        return tuple(ServedCopy(relay, times.get(relay)) for relays in lists for relay in relays)

    def names(self, table: Table) -> dict[bytes, str]:
        """Return the names in ``TOPICS`` by namespace, or those in ``PEOPLE`` by address."""
        key, name = table.names[:2]
        return {row[key]: row[name] for row in all_rows(self._folder, table)}

    def namespaces(self) -> list[bytes]:
        """Return every archived namespace, ascending; scans one column of every file."""
        rows = self._table.rows(["namespace_id"])
        return sorted(rows.column(0).unique().to_pylist())

    def reaches(self) -> list[NamespaceReach]:
        """Return the archived range of each namespace; scans five columns of every file."""
        columns = ["namespace_id", "seq", "timestamp", "header_hash", "parent_id"]
        rows = self._table.rows(columns).combine_chunks()
        last = rows.sort_by([("namespace_id", "ascending"), ("seq", "ascending")])
        grouped = last.group_by("namespace_id", use_threads=False).aggregate(
            [("seq", "min"), ("seq", "count"), ("seq", "count_distinct")]
            + [(name, "last") for name in columns[1:]]
        )
        found = []
        for row in grouped.to_pylist():
            first, end = row["seq_min"], row["seq_last"]
            whole = end - first + 1 == row["seq_count_distinct"]
            holes = [] if whole else self.holes(row["namespace_id"], 1)
            found.append(
                NamespaceReach(
                    namespace_id=row["namespace_id"],
                    parent_id=row["parent_id_last"],
                    first_seq=first,
                    contiguous_seq=holes[0][0] - 1 if holes else end,
                    last_seq=end,
                    last_timestamp=row["timestamp_last"],
                    last_header_hash=row["header_hash_last"],
                    messages=row["seq_count"],
                )
            )
        return found

    def holes(self, namespace_id: bytes, limit: int) -> list[tuple[int, int]]:
        """Return the lowest missing ranges of a namespace between its first and last sequence."""
        rows = self._table.rows(["seq"], _of(namespace_id))
        seqs = sorted(rows.column(0).unique().to_pylist())
        return [(a + 1, b - 1) for a, b in pairwise(seqs) if b > a + 1][:limit]

    def by_ids(
        self, column: Literal["message_id", "content_id"], ids: Sequence[bytes]
    ) -> list[tuple[bytes, ArchivedMessage]]:
        """Return the messages that have one of ``ids``, each with its id; scans every file.

        Raises:
            ArchiveArgumentError: more than ``LIMIT_MAX`` ids.

        """
        _check(len(ids) <= LIMIT_MAX, f"{LIMIT_MAX} ids at most", "ids")
        wanted = pc.field(column).isin(pa.array([bytes(each) for each in ids], pa.binary()))
        columns = [*_ROW_COLUMNS, *({column} - set(_ROW_COLUMNS))]
        rows = self._table.rows(columns, wanted)
        return [(row[column], _message(_place_of(row), row)) for row in rows.to_pylist()]

    def content_ids(self, namespace_id: bytes) -> list[bytes]:
        """Return the content ids of a namespace, 32 bytes each, in no order."""
        rows = self._table.rows(["content_id"], _of(namespace_id))
        ids: list[bytes] = rows.column(0).to_pylist()
        return ids

    def contended_losers(self, namespace_id: bytes) -> set[bytes]:
        """Return the content ids of contested slots that a relay does not keep.

        Source: the rule itself, over the messages as they are; the table ``contention`` may be
        older.
        """
        rows = self._table.rows(["seq"], _of(namespace_id))
        counts = rows.group_by("seq").aggregate([("seq", "count")])
        several = counts.filter(pc.field("seq_count") > 1).column("seq")
        if not len(several):
            return set()
        condition = _of(namespace_id) & pc.field("seq").isin(several.combine_chunks())
        columns = ["namespace_id", "seq", "timestamp", "sender_pub_key", "content_id"]
        found = self._table.rows(columns, condition).to_pylist()
        earlier = superseded(self._folder, found)
        slots: dict[int, list[SlotCandidate]] = {}
        for row in (each for each in found if each["content_id"] not in earlier):
            rival = SlotCandidate(ContentId(row["content_id"]), row["sender_pub_key"])
            slots.setdefault(row["seq"], []).append(rival)
        dropped = (set(rivals) - set(settle(rivals)) for rivals in slots.values())
        return earlier | {rival.content_id for rivals in dropped for rival in rivals}

    def rows(self, columns: Sequence[str], condition: Expression | None = None) -> pa.Table:
        """Return columns of the messages that fit, as the reader sees them now.

        Raises:
            ArchiveError: ``archive.failed``: a file of the newest version is gone or broken.

        """
        return self._table.rows(columns, condition)

    def retired(self) -> dict[bytes, int]:
        """Return up to which sequence each namespace was deleted on purpose."""
        return retired(self._folder)

    def erased_senders(self) -> frozenset[bytes]:
        """Return the addresses of the senders that were erased."""
        return erased_senders(self._folder)

    def left_out(self) -> dict[bytes, int]:
        """Return each namespace's highest sequence that was read, deleted or passed over."""
        found = self.retired()
        try:
            offsets = committed_offsets(open_folder(self._folder.path).checkpoint)
        except ArchiveError as error:  # the tables are served all the same
            logging.getLogger("luxrelay.archive").warning("gaps at a head are unknown: %s", error)
            offsets = {}
        for name, seq in offsets.items():
            found[bytes.fromhex(name)] = max(seq, found.get(bytes.fromhex(name), 0))
        for span in passed_spans(self._folder):
            found[span.namespace] = max(span.last, found.get(span.namespace, 0))
        return found

    def sql(self, statement: str) -> pa.Table:
        """Return what a SELECT over the tables yields; tables are named as in the folder.

        Raises:
            ArchiveError: ``archive.failed``: the statement is wrong, or its answer too long.

        """
        return answer(self._folder, statement)

    def _all_days(self, condition: Expression, *, seqs: tuple[int, int] | None = None) -> _Scope:
        days = self._table.days or [_EPOCH]
        return _Scope(condition, days[0], days[-1], seqs)

    def _page(self, scope: _Scope, limit: int, cursor: bytes, max_bytes: int = 0) -> ArchivePage:
        _check(1 <= limit <= LIMIT_MAX, f"a page has 1 to {LIMIT_MAX} messages", "limit")
        after, index = split_cursor(cursor)
        if not self._opens_packs:
            return self._cut(self._places(scope, limit + 1, after), limit, max_bytes)
        # The pack of the cursor comes again, and may have no record left.
        found = self._places(scope, limit + 2, after, with_cursor=index is not None)
        messages = in_portions(found.places, self._rows)
        following = records_behind(messages, cursor, descending=scope.descending)
        records, room = list[ArchivedMessage](), max_bytes or self._bytes_max or MAX_I64
        has_more = len(found.places) == limit + 2
        for record in islice(following, limit + 1):
            room -= len((record.body if record.is_packed else record.blob) or b"")
            if len(records) == limit or (records and room < 0):
                has_more = True
                break
            records.append(record)
        # Without a record, all these messages were deleted since their places were read.
        last = cursor_after(records[-1]) if records else b""
        return ArchivePage(
            messages=tuple(records),
            next_cursor=(last or found.places[-1][0].encode()) if has_more else b"",
            files=found.files,
            files_in_all=self._table.files,
        )

    def _cut(self, found: _Matches, limit: int, max_bytes: int) -> ArchivePage:
        if max_bytes := max_bytes or self._bytes_max:
            sizes = accumulate(size for _, size in found.places)
            limit = min(limit, max(1, sum(total <= max_bytes for total in sizes)))
        places = [place for place, _ in found.places[:limit]]
        more = len(found.places) > limit
        return ArchivePage(
            messages=tuple(self._rows(places)),
            next_cursor=places[-1].encode() if more else b"",
            files=found.files,
            files_in_all=self._table.files,
        )

    def _places(
        self, scope: _Scope, wanted: int, after: AnswerPlace | None, *, with_cursor: bool = False
    ) -> _Matches:
        """Return the sort keys of the first ``wanted`` matches after a cursor, or from it on."""
        found = _Matches()
        order = _time_order if scope.seqs is None else _seq_order
        parts, follows = (self._parts_back, lt) if scope.descending else (self._parts, gt)
        if with_cursor:
            follows = le if scope.descending else ge
        for part in parts(scope, wanted, after):
            found.files += self._table.files_of(part)
            rows = self._table.rows((*_PLACE_COLUMNS, "blob_len"), part)
            lists = (rows.column(name).to_pylist() for name in rows.column_names)
            places = [(AnswerPlace(*each), size) for *each, size in zip(*lists, strict=True)]
            if after is not None:
                places = [each for each in places if follows(order(each[0]), order(after))]
            places.sort(key=lambda each: order(each[0]), reverse=scope.descending)
            found.places += places[: wanted - len(found.places)]
            if len(found.places) >= wanted:
                break
        return found

    def _parts(self, scope: _Scope, wanted: int, after: AnswerPlace | None) -> Iterator[Expression]:
        """Yield conditions that cover the scope in order.

        Time goes day by day. Sequences are dense, so a namespace goes by windows of them, across
        the days; where there are gaps the windows grow, so that few of them reach any end.
        """
        if scope.seqs is None:
            begin = _day(after.timestamp) if after is not None else scope.first_day
            for day in self._table.days:
                if max(scope.first_day, begin) <= day <= scope.last_day:
                    yield _is("date", day) & scope.condition
            return
        first, last = max(scope.seqs[0], after.seq if after else 0), scope.seqs[1]
        last, size = min(last, self._table.last_seq), wanted * WINDOW
        seq = pc.field("seq")
        while first <= last:
            end = min(last, first + size - 1)
            yield scope.condition & (seq >= pa.scalar(first)) & (seq <= pa.scalar(end))
            first, size = end + 1, size * WINDOW_GROWTH

    def _parts_back(
        self, scope: _Scope, wanted: int, after: AnswerPlace | None
    ) -> Iterator[Expression]:
        """Yield conditions as `_parts` does, from the upper end."""
        if scope.seqs is None:
            end = scope.last_day if after is None else _day(min(after.timestamp, MAX_TIMESTAMP_MS))
            for day in reversed(self._table.days):
                if scope.first_day <= day <= min(scope.last_day, end):
                    yield _is("date", day) & scope.condition
            return
        last = min(scope.seqs[1], after.seq if after else MAX_I64, self._table.last_seq)
        seq, size = pc.field("seq"), wanted * WINDOW
        while scope.seqs[0] <= last:
            first = max(scope.seqs[0], last - size + 1)
            yield scope.condition & (seq >= pa.scalar(first)) & (seq <= pa.scalar(last))
            last, size = first - 1, size * WINDOW_GROWTH

    def _rows(self, places: Sequence[AnswerPlace]) -> Iterator[ArchivedMessage]:
        if not places:
            return
        days = {_day(place.timestamp) for place in places}
        keys = {prune_key(place.namespace_id) for place in places}
        seqs = [place.seq for place in places]
        condition = (
            pc.field("date").isin(pa.array(sorted(days), pa.date32()))
            & pc.field("namespace_key").isin(pa.array(list(keys), pa.int64()))
            & (pc.field("seq") >= pa.scalar(min(seqs)))
            & (pc.field("seq") <= pa.scalar(max(seqs)))
            & pc.field("content_id").isin(pa.array([p.content_id for p in places], pa.binary()))
        )
        rows = self._table.rows(_ROW_COLUMNS, condition)
        by_place = {_place_of(row): row for row in rows.to_pylist()}
        # What was deleted since its place was read is left out.
        yield from (_message(place, by_place[place]) for place in places if place in by_place)


def _of(namespace_id: bytes) -> Expression:
    return _is("namespace_key", prune_key(namespace_id)) & _is("namespace_id", namespace_id)


def _place_of(row: dict[str, Any]) -> AnswerPlace:
    return AnswerPlace(*(row[name] for name in _PLACE_COLUMNS))


def _message(place: AnswerPlace, row: dict[str, Any]) -> ArchivedMessage:
    return ArchivedMessage(
        place=place,
        date=row["date"],
        header=row["header"],
        blob=row["blob"],
        received_at=row["received_at"],
        expires_at=row["expires_at"],
        finality=row["finality"] or 0,
        copies=row["copies"],
        sender_address=row["sender_address"],
        parent_id=row["parent_id"],
        sidecar=row["sidecar"],
        excerpt=row["excerpt"],
    )


def _seq_order(place: AnswerPlace) -> tuple[int, bytes]:
    return place.seq, place.content_id


def _time_order(place: AnswerPlace) -> AnswerPlace:
    return place


def _day(timestamp: int) -> date:
    return _EPOCH + timedelta(days=timestamp // MS_PER_DAY)


def _is(name: str, value: object) -> Expression:
    return pc.field(name) == pa.scalar(value)


def _in_time(from_ms: int, to_ms: int) -> _Scope:
    _check(0 <= from_ms <= to_ms, "times ascend from 0, in milliseconds", "from_ms")
    last = min(to_ms, MAX_TIMESTAMP_MS)
    _check(from_ms <= last, "times end with the year 9999", "from_ms")
    stamp = pc.field("timestamp")
    condition = (stamp >= pa.scalar(from_ms)) & (stamp <= pa.scalar(last))
    return _Scope(condition, _day(from_ms), _day(last))


def _narrowed(scope: _Scope, what: str, value: bytes) -> _Scope:
    column = "namespace_id" if what == "namespace" else "sender_address"
    condition = scope.condition & _is(f"{what}_key", prune_key(value)) & _is(column, value)
    return _Scope(condition, scope.first_day, scope.last_day)


def _check(holds: bool, rule: str, where: str) -> None:
    if not holds:
        raise ArchiveArgumentError(rule, where=where)
