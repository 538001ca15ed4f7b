"""`TableRecords`: the rows of a table that `send_arrow` sends, checked before any is queued.

Arrow makes the cells of usual rows, many at once. Any other row passes the checks of ``send``,
which either make its cell too, or say what is wrong with it. No I/O.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from luxrelay.bus.records.envelope import MessageEnvelope
from luxrelay.client.arrow.columns import sent_columns
from luxrelay.client.arrow.envelopes import envelope_of
from luxrelay.client.arrow.records import (
    BYTES,
    RecordColumns,
    pending_of,
    sorting_order,
    usual_records,
)
from luxrelay.client.core.envelope import RECORD_BYTES_MAX, checked_cell
from luxrelay.client.core.lanes.pending import PendingRecords
from luxrelay.errors import BusArgumentError, ClientArgumentError, PublishError

_PART_ROWS: Final = 65_536
"""Rows whose cells are made at once; that takes several temporary copies of them."""
_FIELDS: Final = "attributes", "id", "delay_s", "key", "deleted"
_NOTHING_SENT: Final = "no row of the table was sent"
_UNSENT: Final = "give this error's unsent to send_arrow again, and not the whole table"


class _Part(NamedTuple):
    """Consecutive rows of the table that is being sent."""

    records: RecordColumns
    delays_ms: NDArray[np.int64]


class TableRecords:
    """The records of a table, in the order in which they are sent.

    Raises:
        ClientArgumentError: a column or a row cannot be sent.
    """

    def __init__(self, table: Any) -> None:
        rows = sent_columns(table)
        self._order: NDArray[np.int64] | None = None
        if "key_order" in rows.column_names:
            self._order = sorting_order(rows["key_order"])
            rows = rows.drop_columns("key_order").take(self._order)
        self._rows = rows
        self._parts = [self._part(first) for first in range(0, len(rows), _PART_ROWS)]
        self._given = 0
        """How many records have been yielded."""
        self._last = PendingRecords([])

    def pending(self) -> Iterator[PendingRecords]:
        """Yield all records, once. The caller removes from each part those that it has queued."""
        for records, delays_ms in self._parts:
            changes = (np.flatnonzero(np.diff(delays_ms)) + 1).tolist()
            for start, end in pairwise([0, *changes, len(delays_ms)]):
                for pending in pending_of([records.between(start, end)], int(delays_ms[start])):
                    self._given += len(pending)
                    self._last = pending
                    yield pending

    @contextmanager
    def returning_unsent(self) -> Iterator[None]:
        """Put the rows that are not queued into a `PublishError` that ends the block."""
        try:
            yield
        except PublishError as error:
            queued = self._given - len(self._last)
            error.unsent = self._rows.slice(queued)
            if len(error.unsent):
                # A full queue advises to publish again, which would repeat the queued rows.
                error.hint = _UNSENT if error.withdrawn else f"{error.hint}; {_UNSENT}"
            error.withdrawn = not queued
            raise

    def _part(self, first: int) -> _Part:
        rows = self._rows.slice(first, _PART_ROWS)
        payloads = _joined(rows["payload"])
        fields = [_joined(rows[x]) if x in rows.column_names else None for x in _FIELDS]
        records, is_usual = usual_records(payloads, *fields, bytes_max=RECORD_BYTES_MAX)
        delays_ms = np.zeros(len(rows), np.int64)
        others = np.flatnonzero(~is_usual)
        if not len(others):
            return _Part(records, delays_ms)

        columns = (
            [None] * len(others) if each is None else each.take(others).to_pylist()
            for each in fields
        )
        cells = []
        for index, *values in zip(others.tolist(), *columns, strict=True):
            try:
                cell, delays_ms[index] = _checked_row(records.payloads[index].as_py(), values)
            except (BusArgumentError, ClientArgumentError) as error:
                raise self._refusal(first + index, error) from None
            cells.append(cell)
        filled = pc.replace_with_mask(records.cells, ~is_usual, pa.array(cells, BYTES))
        return _Part(RecordColumns(records.payloads, filled), delays_ms)

    def _refusal(
        self, index: int, error: BusArgumentError | ClientArgumentError
    ) -> ClientArgumentError:
        number = index if self._order is None else int(self._order[index])
        where = ", ".join(filter(None, (f"the row at index {number}", error.where)))
        return ClientArgumentError(error.what, where=where, hint=_NOTHING_SENT)


def _checked_row(payload: bytes | None, fields: list[Any]) -> tuple[bytes, int]:
    """Return a row's cell and its delay; raises as ``send`` does."""
    if payload is None:
        raise ClientArgumentError("only a deletion may have a null payload", where="payload")
    entries, job_id, delay_s, key, deleted = fields
    pairs = [(each["key"], each["value"]) for each in entries or ()]
    envelope = envelope_of((pairs, job_id, delay_s, key, deleted)) or MessageEnvelope()
    cell = checked_cell(
        payload, envelope.attributes or None, envelope.id, envelope.key, deleted=envelope.deleted
    )
    return cell, envelope.delay_ms


def _joined(values: pa.ChunkedArray) -> pa.Array:
    """Return a column as one array; a single chunk is not copied."""
    return values.chunk(0) if values.num_chunks == 1 else values.combine_chunks()
