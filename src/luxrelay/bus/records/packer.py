"""`Packer`: cuts a lane's records into blobs. No I/O.

Only the compression tells how many records fit a pack. So a lane remembers how well its last pack
shrank, aims a little below the limit, and tries again with fewer records if it has missed.
"""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import groupby, islice, repeat
from typing import Final, cast

from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.records.body import (
    EXPANDED_BYTES_MAX,
    EXPANSION_MAX,
    LENGTH_BYTES,
    Columns,
    record_sizes,
)
from luxrelay.bus.records.fields import Row, old_cell, plain_blob
from luxrelay.bus.records.pack import FIXED_BYTES, PACK_BYTES_MAX, RECORDS_MAX, new_pack, packs

_AIM: Final = 0.9
"""The share of the size limit that a pack aims at; the padding takes up to a sixteenth."""
_FIRST_RATIO: Final = 4.0
"""Usual for text."""
_UNTRIED_PACKS: Final = 7
"""After a pack that did not shrink, this many are not compressed."""
_SAVED_BYTES_MIN: Final = 1024
"""A lone record is worth a second signature if its compression saves this much."""
_STEPS: Final = 256, 16, 1
"""Records that are added at once while a table is filled; a sum costs little for each record."""


class _TableSizes:
    """The sizes of the tables that some records would make."""

    def __init__(self, records: Columns, sizes: Sequence[int] | None, overhead: int) -> None:
        self._sizes = sizes or list(record_sizes(records))
        self._row_bytes = LENGTH_BYTES * (2 if records[1] else 1) + overhead

    def size(self, first: int, end: int) -> int:
        """Return the bytes of a table of some records."""
        return sum(self._sizes[first:end]) + self._row_bytes * (end - first)

    def end_within(self, first: int, bytes_max: float, count_max: int) -> int:
        """Return the end of the longest table within both limits; it has one record at least."""
        last = min(len(self._sizes), first + count_max)
        end = first
        free_bytes = bytes_max
        for step in _STEPS:
            while end + step <= last and (size := self.size(end, end + step)) <= free_bytes:
                end += step
                free_bytes -= size
        return max(end, first + 1)


class Packer:
    """Cuts the records of one lane."""

    def __init__(self) -> None:
        self._ratio = _FIRST_RATIO
        self._untried = 0

    def blobs(
        self,
        payloads: Sequence[bytes],
        cells: Sequence[bytes] | None,
        *,
        version: int,
        bytes_max: int,
        records_max: int = RECORDS_MAX,
        compress: bool = False,
        delay_ms: int = 0,
        lone_is_plain: bool = True,
        sizes: Sequence[int] | None = None,
        keeps_last: bool = False,
        record_overhead: int = 0,
    ) -> Iterator[tuple[bytes, int]]:
        """Yield unsigned packs and plain messages in the records' order, each with its count.

        Args:
            payloads: The records' payloads.
            cells: Their `encode_fields`; None if none has any.
            version: The format that the relay offers; 0 for plain messages.
            bytes_max: The size limit of a pack with several records.
            records_max: The most records in a pack.
            compress: Whether the topic allows that.
            delay_ms: The delay of all the records.
            lone_is_plain: False for a pack even of one record, as far as a blob has room for it.
            sizes: Their `record_sizes`, if the caller has them.
            keeps_last: Leave out the message with the last record, since more may come to fill it.
            record_overhead: Bytes by which each record will grow before its pack is signed.
        """
        if version > 1:
            table = _TableSizes((payloads, cells), sizes, record_overhead)
            found = self._new_packs(
                (payloads, cells),
                table,
                bytes_max,
                records_max,
                compress=compress,
                delay_ms=delay_ms,
                keeps_last=keeps_last,
            )
        elif version and not delay_ms:
            # Half of such a pack is left for what its records will grow by.
            spare = bytes_max // 2 if record_overhead else 0
            count_max = min(records_max, spare // record_overhead or 1) if spare else records_max
            found = _old_packs(payloads, cells, bytes_max - spare, count_max)
        else:
            found = repeat((b"", 1), len(payloads))
        # What the caller keeps free of a pack's limit is also needed in the largest blob.
        blob_bytes_max = MAX_BLOB_BYTES - max(0, PACK_BYTES_MAX - bytes_max)
        first = 0
        for blob, count in found:
            if keeps_last and first + count == len(payloads):
                return
            if count > 1:
                yield blob, count
            else:
                payload = payloads[first]
                is_wanted = not lone_is_plain or len(blob) + _SAVED_BYTES_MIN < len(payload)
                if is_wanted and 0 < len(blob) <= blob_bytes_max:
                    yield blob, 1
                else:
                    yield plain_blob((payload, cells[first] if cells else b""), delay_ms), 1
            first += count

    def _new_packs(
        self,
        records: Columns,
        table: _TableSizes,
        bytes_max: int,
        records_max: int,
        *,
        compress: bool,
        delay_ms: int,
        keeps_last: bool,
    ) -> Iterator[tuple[bytes, int]]:
        payloads, cells = records
        room = bytes_max - FIXED_BYTES
        first = 0
        count_max = records_max
        while first < len(payloads):
            tries = compress and not self._untried
            aim = min(EXPANDED_BYTES_MAX, _AIM * self._ratio * room) if tries else 0
            end = table.end_within(first, max(room, aim), count_max)
            if keeps_last and end == len(payloads):  # not compressed only to be dropped
                return
            columns = payloads[first:end], cells[first:end] if cells else None
            blob = new_pack(columns, compress=tries, delay_ms=delay_ms)
            size = table.size(first, end)
            if not tries:
                self._untried = max(0, self._untried - 1)
            elif 2 * size >= room:  # the padding of a small pack would mislead
                self._ratio = min(EXPANSION_MAX, size / (len(blob) - FIXED_BYTES))
                self._untried = _UNTRIED_PACKS if self._ratio <= 1 else 0
            if len(blob) > bytes_max and end > first + 1:
                count_max = max(1, int(_AIM * (end - first)))
                continue
            yield blob, end - first
            first = end
            count_max = records_max


def _old_packs(
    payloads: Sequence[bytes], cells: Sequence[bytes] | None, bytes_max: int, records_max: int
) -> Iterator[tuple[bytes, int]]:
    """Yield packs of format 1, and an empty blob for each record that it cannot hold."""
    converted = map(lru_cache(old_cell), cells) if cells else repeat(b"")
    records = zip(payloads, converted, strict=False)
    for has_id, run in groupby(records, lambda each: each[1] is None):
        if has_id:
            yield from ((b"", 1) for _ in run)
        else:
            yield from _cut(cast("Iterator[Row]", run), bytes_max, records_max)


def _cut(later: Iterator[Row], bytes_max: int, records_max: int) -> Iterator[tuple[bytes, int]]:
    """Yield as `packs` does, but look only at the records of the next few packs."""
    rows: list[Row] = []
    while rows := rows + list(islice(later, 2 * RECORDS_MAX - len(rows))):
        is_last = len(rows) < 2 * RECORDS_MAX
        done = 0
        for blob, count in packs(rows, bytes_max, records_max):
            yield blob, count
            done += count
            if done >= RECORDS_MAX and not is_last:
                break
        del rows[:done]
