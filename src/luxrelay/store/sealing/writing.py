"""`SealedWrite`: what one atomic write adds to the runs.

A message joins a run in the write that makes it whole. It extends the latest run of its lane if it
has the next sequence and is not dated earlier; otherwise it begins one. A message that is stored
twice, as after an eviction, is in two runs, which does no harm.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from itertools import islice
from typing import Final

from luxrelay.bus import MsgHeader
from luxrelay.bus._retry import is_private_retry
from luxrelay.bus._seals.seal import DAY_MS, EMPTY_DIGEST, RUN_MESSAGES_MAX, chained
from luxrelay.store import layout
from luxrelay.store.rocks import RowBatch
from luxrelay.store.sealing.table import DAYS, PARTNERS, RunKind, RunTable, Tail, day_key, run_row

_HOUR_MS: Final = 3_600_000
_TAILS_MAX: Final = 32_768
"""Lanes whose latest run is in memory; any other costs a read."""
_KINDS: Final = [bytes([each]) for each in range(4)]
_RETRY, _RIVAL = int(RunKind.RETRY), int(RunKind.RIVAL)


class SealedWrite:
    """Nothing is visible before `publish`.

    Args:
        table: The store's.
        foreign: The lanes to which a partner adds in this write.

    """

    __slots__ = ("_begun", "_closed", "_foreign", "_overflown", "_rows", "_table", "_tails")

    def __init__(self, table: RunTable, foreign: Container[bytes]) -> None:
        self._table, self._foreign = table, foreign
        self._tails: dict[bytes, Tail] = {}
        self._closed: list[tuple[bytes, bytes]] = []
        """The rows of runs that have changed, and are no longer the latest of their lanes."""
        self._begun: dict[tuple[int, bytes], int] = {}
        self._rows: dict[int, int] = {}
        self._overflown: list[tuple[int, bytes]] = []

    def add(
        self, header: MsgHeader, topic: bytes, blob: bytes | None, arrived_ms: int, *, rival: bool
    ) -> None:
        """Record a whole message; ``rival`` if its sequence has had another content here."""
        timestamp, seq, lane = header.timestamp, header.seq, header.namespace_id
        # Only an import can be dated that far ahead, and its days would push out the present ones.
        if not self._table.floor_ms <= timestamp <= arrived_ms + DAY_MS:
            return
        day, kind = timestamp // DAY_MS, is_private_retry(blob) * _RETRY | rival * _RIVAL
        prefix = day_key(day) + topic + lane + _KINDS[kind]
        tail = self._tails.get(prefix) or self._table.tail(prefix)
        if tail is not None and not rival:
            count, sender, first, last, oldest_ms, newest_ms, digest = tail
            if (
                seq == last + 1 < first + RUN_MESSAGES_MAX
                and newest_ms <= timestamp
                and (newest_ms // _HOUR_MS == timestamp // _HOUR_MS or self._is_crowded(day))
                and (lane != topic or sender == header.sender_address)
            ):
                digest = chained(digest, header.content_id)
                self._tails[prefix] = count, sender, first, seq, oldest_ms, timestamp, digest
                return
        if self._admits(day, PARTNERS if lane in self._foreign else topic):
            if prefix in self._tails:
                self._closed.append(run_row(prefix, self._tails[prefix]))
            count, digest = (
                0 if tail is None else tail[0] + 1,
                chained(EMPTY_DIGEST, header.content_id),
            )
            self._tails[prefix] = (
                count,
                header.sender_address,
                seq,
                seq,
                timestamp,
                timestamp,
                digest,
            )

    def _is_crowded(self, day: int) -> bool:
        """Return whether a day has too many runs to end each at the full hour.

        Such an end lets the export of a local day do without messages of the days around it.
        """
        return self._table.rows[day] > self._table.rows_max // 8

    def _admits(self, day: int, account: bytes) -> bool:
        """Count a new run. No topic, and no partner, may fill the table and spoil others' days."""
        table, key = self._table, (day, account)
        begun = self._begun.get(key, 0)
        if begun + (table.begun[day][account] if day in table.begun else 0) >= table.rows_max // 2:
            if key not in table.overflown and key not in self._overflown:
                self._overflown.append(key)
            return False
        self._begun[key] = begun + 1
        self._rows[day] = self._rows.get(day, table.rows[day]) + 1
        return True

    def stage(self, batch: RowBatch) -> None:
        """Put the rows into the batch that has the messages."""
        if self._tails or self._overflown:
            rows = [*self._closed, *(run_row(*each) for each in self._tails.items())]
            rows += [(DAYS + day_key(day), layout.u64(x)) for day, x in self._rows.items()]
            rows += [(DAYS + day_key(day) + account, b"") for day, account in self._overflown]
            batch.put_rows(self._table.database.table(layout.RUNS), rows)

    def publish(self) -> None:
        """Apply the written batch to the table."""
        table = self._table
        table.tails.update(self._tails)
        if len(table.tails) > _TAILS_MAX:
            table.tails = dict(islice(table.tails.items(), _TAILS_MAX // 2, None))
        for (day, account), begun in self._begun.items():
            table.begun.setdefault(day, Counter())[account] += begun
            table.rows[day] = self._rows[day]
        table.overflown.update(self._overflown)
