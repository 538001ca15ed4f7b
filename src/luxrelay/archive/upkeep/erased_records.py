"""`RecordErasure`: the packs of which orders name single records, and their rewriting.

A record's id shares all but its first bytes with its pack's, so Spark finds the few packs by
those. They come to the driver, which applies the rule of the relays (`cut_pack`).
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

import pyarrow as pa

from luxrelay.archive.rows.schema import MESSAGES, REJECTS
from luxrelay.archive.tables.commits import Run, execute, merge, table_name
from luxrelay.archive.tables.delta import among
from luxrelay.bus.erasure.orders import Erasures, Order, OrderScope
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.records.pack import INDEX_BYTES, record_count, record_id
from luxrelay.errors import HeaderError
from luxrelay.spark.rows.excerpts import CutPack, cut_pack
from luxrelay.spark.rows.schema import RECORD_COLUMNS, Table

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

_PACKS_AT_ONCE: Final = 500
"""Rewritten by one commit; the driver holds their records twice."""
_SHARED: Final = f"substring(content_id, {INDEX_BYTES + 1})"


class NamedPack(NamedTuple):
    """A pack that an order names, or that has a record which one names."""

    header: MsgHeader
    records: int
    """Counts the records that the orders erase."""
    goes_whole: bool
    """No record is left, so its row is deleted like a message's."""
    takes_others: bool
    """It would have to go with records that no order names."""
    as_ordered: bool
    """Whether orders name every missing record; otherwise only a relay says that they were
    erased."""


class RecordErasure:
    """Looks for the packs when it is made.

    Args:
        rows_of: Returns the rows of a table, or None if it has none.
        erasures: All orders, also those that the archive has taken earlier.
        orders: Those whose packs are looked for.
        keyed: The content ids of the packs that have records of erased keys.

    """

    def __init__(
        self,
        rows_of: Callable[[Table], DataFrame | None],
        erasures: Erasures,
        orders: Collection[Order],
        keyed: set[bytes],
    ) -> None:
        self._rows_of, self._erasures = rows_of, erasures
        self._targets = {x.target for x in orders if x.scope is OrderScope.MESSAGE}
        self._keyed = keyed
        self.matched: set[bytes] = set()
        """The ids in orders that have matched a row or one of its records."""
        self.packs = [*self._named()]
        self.rejected = {*self._rejects()}
        """The digests of rejected copies of such packs, which still have their payloads."""

    def _contents(
        self, ids: Collection[bytes]
    ) -> Iterator[tuple[MsgHeader, bytes, bytes | None, bytes | None]]:
        if ids and (messages := self._rows_of(MESSAGES)) is not None:
            rows = messages.where(among(_SHARED, {each[INDEX_BYTES:] for each in ids}))
            for row in rows.select("header", "parent_id", "blob", "excerpt").toLocalIterator():
                _, topic, blob, excerpt = (None if each is None else bytes(each) for each in row)
                yield MsgHeader.decode(bytes(row[0])), topic or b"", blob, excerpt

    def _named(self) -> Iterator[NamedPack]:
        for header, topic, blob, excerpt in self._contents(self._targets | self._keyed):
            as_served = cut_pack(Erasures(), header, topic, blob, excerpt)
            indexes = self._erasures.named_in(header, topic, blob, excerpt or b"")
            count = as_served.records if as_served else record_count(blob or b"")
            if header.content_id in self._targets:
                self.matched.add(header.content_id)
                if count > 1:
                    yield NamedPack(header, 0, goes_whole=True, takes_others=True, as_ordered=True)
            elif self._erasures.cannot_cut(header, topic, blob):
                named = [x for x in indexes if x < count]
                self.matched.update(record_id(header.content_id, x) for x in named)
                yield NamedPack(
                    header, len(named), goes_whole=False, takes_others=True, as_ordered=False
                )
            elif (cut := cut_pack(self._erasures, header, topic, blob, excerpt)) is not None:
                size = cut.records + len(cut.omitted) if cut.omitted else count
                named = [x for x in indexes if x < size]
                self.matched.update(record_id(header.content_id, x) for x in named)
                yield NamedPack(
                    header,
                    records=count - cut.records,
                    goes_whole=cut.excerpt is None and cut.as_ordered,
                    takes_others=False,
                    as_ordered=cut.as_ordered,
                )

    def _rejects(self) -> Iterator[bytes]:
        if not (self._targets or self._keyed) or (table := self._rows_of(REJECTS)) is None:
            return
        rows = table.where("blob IS NOT NULL").select("digest", "header")
        for digest, header in rows.toLocalIterator():
            with suppress(HeaderError):
                pack_id = MsgHeader.decode(bytes(header)).content_id
                if pack_id in self._keyed or self._erasures.records_of(pack_id):
                    yield bytes(digest)

    def cut(self, run: Run) -> None:
        """Put an excerpt in the place of each pack that stays, and empty its rejected copies."""
        ids = (x.header.content_id for x in self.packs if x.records and not x.goes_whole)
        while some := [*islice(ids, _PACKS_AT_ONCE)]:
            cuts = {
                bytes(header.content_id): cut
                for header, topic, *cells in self._contents(some)
                if (cut := cut_pack(self._erasures, header, topic, *cells)) is not None
            }
            _rewrite(run, cuts)
        if self.rejected:
            table, condition = table_name(run.folder, REJECTS), among("digest", self.rejected)
            execute(run.spark, run.folder, f"UPDATE {table} SET blob = NULL WHERE {condition}")  # noqa: S608


def _rewrite(run: Run, cuts: dict[bytes, CutPack]) -> None:
    changed = "blob", *RECORD_COLUMNS
    schema = pa.schema(MESSAGES.arrow().field(name) for name in ("content_id", *changed))
    rows = [cut._asdict() | {"content_id": name} for name, cut in cuts.items()]
    frame = run.spark.createDataFrame(pa.Table.from_pylist(rows, schema))
    values = ", ".join(f"{name} = s.{name}" for name in changed)
    merge(frame, run.folder, MESSAGES, (), f"WHEN MATCHED THEN UPDATE SET {values}")
