"""Finds a row's attributes, id, delay and record key among its columns."""

from collections.abc import Iterable
from itertools import repeat
from typing import NamedTuple

import pyarrow as pa

from luxrelay.client.arrow.envelopes import EnvelopeCells


class EnvelopeColumns(NamedTuple):
    """The places of the columns, as far as the rows have them."""

    attributes: int | None = None
    id: int | None = None
    delay: int | None = None
    key: int | None = None
    deleted: int | None = None

    def cells(self, rows: pa.RecordBatch) -> Iterable[EnvelopeCells | None]:
        """Return the cells of a batch; None without such columns."""
        if self == EnvelopeColumns():
            return repeat(None)
        # As bytes: Spark's strings need not be UTF-8.
        text = pa.large_binary()
        types = pa.map_(text, text), text, pa.float64(), text, pa.bool_()
        columns = (
            repeat(None) if at is None else rows.column(at).cast(kind, safe=False).to_pylist()
            for at, kind in zip(self, types, strict=True)
        )
        return zip(*columns, strict=False)
