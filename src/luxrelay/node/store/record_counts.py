"""How many records the stored messages have. A lane's state counts signed messages.

Each slice has a ``packs`` row for each lane with packs: their records beyond one each. The row
changes in the batch that changes the messages, and goes with its slice. A message without its
payload counts as one.

A slice that was written without such rows has a row with an empty key. It says below which message
key the others count; `maintenance.pack_rows` moves it to the end.
"""

from collections.abc import Collection, Iterable

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.records.pack import record_count
from luxrelay.bus.records.stored_records import rows_by_index
from luxrelay.errors import HeaderError, StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.layout import BlobLocation, MessageRow
from luxrelay.node.store.slices import Slice


def further_records(where: Slice, row: MessageRow, unwritten: bytes | None = None) -> int:
    """Return a message's records beyond the first; ``unwritten`` is its blob, if in a batch."""
    try:
        if row.excerpt:
            return max(0, len(rows_by_index(MsgHeader.decode(row.header), None, row.excerpt)) - 1)
        blob = row.inline_blob
        if row.place is BlobLocation.APART:
            blob = unwritten or where.get(layout.BLOBS, row.commitment) or b""
    except HeaderError, StoreError:  # a count must not keep a damaged message from deletion
        return 0
    return record_count(blob[: layout.blob_len_of(row.header)]) - 1


def further_records_of(slices: Iterable[Slice], lanes: Collection[NamespaceId]) -> int:
    """Return `further_records` of all messages of some lanes; reads no disk."""
    counts = (each.further_records for each in slices if each.further_records)
    return sum(further.get(lane, 0) for further in counts for lane in lanes)
