"""Finds the archived records of erased record keys, also those that no relay had any more.

No column has the keys, so Spark reads the blobs of each key's topic up to the order's time.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import pyarrow as pa

from luxrelay.archive.tables.delta import among
from luxrelay.bus.erasure.orders import Erasures, Order, OrderScope
from luxrelay.bus.header import MsgHeader

if TYPE_CHECKING:
    from pyspark.sql import DataFrame


class KeyedRows(NamedTuple):
    """Content ids of the rows that orders for record keys reach."""

    whole: set[bytes]
    packs: set[bytes]
    """These lose some or all of their records."""


def keyed_rows(messages: DataFrame | None, orders: Sequence[Order]) -> KeyedRows:
    """Search the rows of ``messages``; `ErasedRows` finds the dead letters in other topics."""
    found = KeyedRows(set(), set())
    if messages is None or not (keyed := [x for x in orders if x.scope is OrderScope.KEY]):
        return found
    # A list may name a message that is dated after its order.
    until_ms = max(
        x for each in keyed for x in (each.until_ms, *(y.timestamp for y in each.listed))
    )
    topics = {each.topic for each in keyed}
    lanes = {message.lane for each in keyed for message in each.listed}
    places = f"{among('parent_id', topics)} OR {among('namespace_id', topics | lanes)}"
    rows = messages.where(f"({places}) AND timestamp <= {until_ms}")
    columns = rows.select("header", "parent_id", "blob", "excerpt")
    reached = columns.mapInArrow(partial(_reached, keyed), "content_id binary, is_whole boolean")
    for content_id, is_whole in reached.toLocalIterator():
        (found.whole if is_whole else found.packs).add(bytes(content_id))
    return found


def _reached(orders: list[Order], batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    erasures = Erasures(orders)
    for batch in batches:
        ids, are_whole = list[bytes](), list[bool]()
        for row in batch.to_pylist():
            header, blob = MsgHeader.decode(row["header"]), row["blob"]
            topic = row["parent_id"] or header.namespace_id
            is_whole = erasures.covers(header, topic, blob)
            if is_whole or erasures.named_in(header, topic, blob, row["excerpt"] or b""):
                ids.append(header.content_id)
                are_whole.append(is_whole)
        arrays = [pa.array(ids, pa.binary()), pa.array(are_whole, pa.bool_())]
        yield pa.RecordBatch.from_arrays(arrays, ["content_id", "is_whole"])
