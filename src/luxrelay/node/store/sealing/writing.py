"""`SealedWrite`: what one atomic write adds to the runs.

A message joins a run in the write that makes it whole. It extends the latest run of its lane if it
has the next sequence and is not dated earlier; otherwise it begins one. A message that is stored
twice, as after an eviction, is in two runs, which does no harm.

After a pause of the time to live, a sender may have begun again at 1, and its new 3 may come first.
A run of the old 1 and 2 and the new 3 could not be cut, and a verifier might give it an old 3. But
most senders that pause just go on, and cannot each have a row for every message. So the run goes on
with a `RunPause`, and is split there if the lane begins another run at about that time.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice, product
from typing import Final

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.records.envelope import RETRY_MARKERS
from luxrelay.bus.records.retry import is_private_retry
from luxrelay.bus.seals.erased import DatedErasure
from luxrelay.bus.seals.seal import DAY_MS, EMPTY_DIGEST, RUN_MESSAGES_MAX, SealPeriod, chained
from luxrelay.bus.seq_ranges import SeqRanges, inside
from luxrelay.node.store import layout
from luxrelay.node.store.namespaces import NamespaceState
from luxrelay.node.store.quotas import QuotaAccounts
from luxrelay.node.store.rocks import RowBatch
from luxrelay.node.store.sealing.fingerprints import DeletedMessage, NewFingerprints, fingerprint
from luxrelay.node.store.sealing.table import (
    DAYS_KEPT,
    ERASURES,
    FOREIGN,
    LISTED_KINDS,
    OWN,
    RunDay,
    RunFields,
    RunKind,
    RunPause,
    RunSeries,
    RunTable,
    SealCoverage,
    Tail,
    day_key,
    next_key,
    run_row,
)
from luxrelay.node.store.slices import NEVER

_HOUR_MS: Final = 3_600_000
_TAILS_MAX: Final = 32_768
"""Lanes whose latest run is in memory; any other costs a read."""
_BURST_MS: Final = 1000
_RETRY, _RIVAL, _DOUBT = int(RunKind.RETRY), int(RunKind.RIVAL), int(RunKind.DOUBT)
_ERASED: Final = int(RunKind.ERASED)


class SealedWrite:
    """Collects one write's additions to the seals' runs, which are visible after `publish`.

    Args:
        table: The store's.
        quotas: Knows which lanes partners have brought.

    """

    __slots__ = ("_begun", "_deleted", "_quotas", "_rows", "_table", "_tails")

    def __init__(self, table: RunTable, quotas: QuotaAccounts) -> None:
        self._table, self._quotas = table, quotas
        self._deleted: NewFingerprints | None = None
        self._tails: dict[RunSeries, Tail] = {}
        self._rows: list[tuple[bytes, bytes]] = []
        """The rows of the runs that have changed and are no longer the latest of their lanes."""
        self._begun: dict[tuple[RunDay, bytes], tuple[int, int]] = {}
        """The number of new runs, including those that do not fit, and the room; by day and
        topic."""

    def add(
        self,
        header: MsgHeader,
        state: NamespaceState,
        blob: bytes | None,
        arrived_ms: int,
        *,
        rival: bool,
    ) -> None:
        """Record a whole message; ``rival`` if its sequence has had another content here."""
        timestamp, seq, lane = header.timestamp, header.seq, header.namespace_id
        topic, is_foreign = state.parent, self._is_foreign(lane)
        # Only an import can be dated that far ahead, and its days would push out the present ones.
        if not self._table.floors_ms[is_foreign] <= timestamp <= arrived_ms + DAY_MS:
            return
        kind = _RIVAL if rival else 0
        if (
            blob and blob.startswith(RETRY_MARKERS) and is_private_retry(blob)
        ):  # mostly saves the call
            kind |= _RETRY
        series = (is_foreign, timestamp // DAY_MS), topic, lane, kind
        tail = self._tails.get(series) or self._table.tail(series)
        if tail is not None and not rival:
            key, sender, first, last, oldest_ms, newest_ms, digest, pause = tail
            is_same_second = newest_ms // 1000 == timestamp // 1000
            if (
                seq == last + 1 < first + RUN_MESSAGES_MAX
                and newest_ms <= timestamp
                and (is_same_second or self._may_span(series, tail, timestamp))
                and (lane != topic or sender == header.sender_address)
                # An order for a sender or a topic explains only the runs that it covers whole.
                and not (state.erased and inside(state.erased, last))
            ):
                if not is_same_second and timestamp - newest_ms > self._ttl_ms(series):
                    pause = RunPause(last, newest_ms, digest, timestamp, EMPTY_DIGEST)
                if pause:
                    later = chained(pause.later_digest, header.content_id)
                    pause = pause._replace(later_digest=later)
                digest = chained(digest, header.content_id)
                self._tails[series] = key, sender, first, seq, oldest_ms, timestamp, digest, pause
                return
        self._begin_run(series, tail, header, state)

    def _begin_run(
        self, series: RunSeries, tail: Tail | None, header: MsgHeader, state: NamespaceState
    ) -> None:
        day, topic, lane, kind = series
        seq, timestamp = header.seq, header.timestamp
        digest, gone = chained(EMPTY_DIGEST, header.content_id), self.gone_from(header, timestamp)
        if any(digest.startswith(each.fingerprint) for each in gone):
            return  # it is listed already, and must not be both in a run and a rival
        # If the lane has begun again, a run from here on could span messages that it had before.
        later = self._table.fingerprints.sequences_above(lane, seq, _rest_of_day(timestamp))
        if not kind & _RIVAL and (gone or not all(map(state.holds, later))):
            series = day, topic, lane, kind | _RIVAL
            tail = self._table.tail(series)
        self._split_lane(series, timestamp)
        self._begin(series, tail, (header.sender_address, seq, seq, timestamp, timestamp, digest))

    def add_doubt(self, header: MsgHeader, topic: bytes, arrived_ms: int) -> None:
        """Record a message as `RunKind.DOUBT`. One row stands for all of a burst."""
        timestamp, is_foreign = header.timestamp, self._is_foreign(header.namespace_id)
        if not self._table.floors_ms[is_foreign] <= timestamp <= arrived_ms + DAY_MS:
            return
        series = (is_foreign, timestamp // DAY_MS), topic, header.namespace_id, _DOUBT
        if tail := self._tails.get(series) or self._table.tail(series):
            key, sender, first, last, oldest_ms, newest_ms, digest, _ = tail
            if oldest_ms - _BURST_MS <= timestamp <= newest_ms + _BURST_MS:
                times = min(oldest_ms, timestamp), max(newest_ms, timestamp)
                self._tails[series] = key, sender, first, last, *times, digest, None
                return
        self._split_lane(series, timestamp)
        self._begin(series, tail, (b"", header.seq, header.seq, timestamp, timestamp, EMPTY_DIGEST))

    def add_erased(self, topic: bytes, erased: DatedErasure, arrived_ms: int) -> None:
        """Record messages of one day as `RunKind.ERASED`."""
        lane, first, last, oldest_ms, newest_ms = erased
        if self._table.floors_ms[OWN] == NEVER or oldest_ms > arrived_ms + DAY_MS:
            return
        account = ERASURES + self._is_foreign(NamespaceId(lane))
        series = (account, oldest_ms // DAY_MS), topic, lane, _ERASED
        if tail := self._tails.get(series) or self._table.tail(series):
            key, _, low, high, since_ms, until_ms, _, _ = tail
            ttl_ms = self._ttl_ms(series)  # beyond it, the lane may have begun again
            is_near = since_ms - ttl_ms <= newest_ms and oldest_ms <= until_ms + ttl_ms
            if is_near and low - 1 <= last and first <= high + 1:
                seqs = min(low, first), max(high, last)
                times = min(since_ms, oldest_ms), max(until_ms, newest_ms)
                self._tails[series] = key, b"", *seqs, *times, EMPTY_DIGEST, None
                return
        # A peer that keeps an erased message offers it with each comparison.
        for x in self._table.rows_at(series, first):
            if last <= x.last and x.oldest_ms <= oldest_ms and newest_ms <= x.newest_ms:
                return
        self._begin(series, tail, (b"", first, last, oldest_ms, newest_ms, EMPTY_DIGEST))

    def add_erased_unseen(self, state: NamespaceState, erased: SeqRanges) -> None:
        """Record erased sequences of a lane whose messages are not there to be dated.

        They count for the time to live before the lane's newest message. Older ones would have
        expired anyway, and may be from before the lane began again.
        """
        newest_ms, lane = state.newest_ms or state.latest_timestamp, state.namespace_id
        age_ms = min(self._table.config.ttl_ms_of(state.parent), DAYS_KEPT * DAY_MS)
        period = SealPeriod(max(0, newest_ms - age_ms), newest_ms + 2 * LIVE_TOLERANCE_MS)
        for (since_ms, until_ms), seqs in product(period.days(), erased):
            dated = DatedErasure(lane, *seqs, since_ms, until_ms - 1)
            self.add_erased(state.parent, dated, state.arrived_ms or newest_ms)

    def add_deleted(self, header: MsgHeader, arrived_ms: int) -> None:
        """Keep the fingerprint of a message that has been recorded, and is not in its slot."""
        lane, timestamp = header.namespace_id, header.timestamp
        is_foreign = self._is_foreign(lane)
        if self._table.floors_ms[is_foreign] <= timestamp <= arrived_ms + DAY_MS:
            self._deleted = self._deleted or NewFingerprints(self._table.fingerprints)
            deleted = DeletedMessage(fingerprint(header.content_id), timestamp, timestamp)
            self._deleted.add(lane, header.seq, deleted, is_foreign=is_foreign)

    def gone_from(self, header: MsgHeader, since_ms: int = 0) -> list[DeletedMessage]:
        """Return the messages of a header's day that have left its slot, from a time on."""
        period = _rest_of_day(max(since_ms, header.timestamp // DAY_MS * DAY_MS))
        known = self._deleted or self._table.fingerprints
        return [*known.at(header.namespace_id, header.seq, period)]

    def listing(self, header: MsgHeader, topic: bytes) -> SealCoverage:
        """Return what seals say of a message."""
        message = DeletedMessage(fingerprint(header.content_id), header.timestamp, header.timestamp)
        slot = header.namespace_id, header.seq
        return self._table.listing(topic, slot, message, self.gone_from(header))

    def _is_foreign(self, lane: NamespaceId) -> bool:
        """Return whether a partner adds to a lane in this write, or has brought all of it."""
        return lane in self._quotas.foreign or bool(self._quotas.routes_of(lane)[0])

    def _ttl_ms(self, series: RunSeries) -> int:
        return self._table.config.ttl_ms_of(NamespaceId(series[1]))

    def _may_span(self, series: RunSeries, tail: Tail, timestamp: int) -> bool:
        """Return whether a run goes on over a pause.

        It ends at the full hour, so that the export of a local day needs no other messages, except
        on a day with many runs. It also ends at a long pause if its lane's other rows show that the
        sender may have begun again.
        """
        _, _, _, last, oldest_ms, newest_ms, _, _ = tail
        table = self._table
        if newest_ms // _HOUR_MS != timestamp // _HOUR_MS and not table.is_crowded(series[0]):
            return False
        if timestamp - newest_ms <= self._ttl_ms(series):
            return True
        times_ms = [each.newest_ms for each in table.rows_at(series, last + 1)]
        for other, (*_, other_ms, _, _) in self._lane_tails(series, (*LISTED_KINDS, _DOUBT)):
            times_ms += [other_ms] * (other != series)
        return max(times_ms, default=-1) < oldest_ms

    def _lane_tails(
        self, series: RunSeries, kinds: Iterable[int]
    ) -> Iterator[tuple[RunSeries, Tail]]:
        """Yield the latest rows of some kinds that the lane of a series has on that day."""
        (_, day), topic, lane, _ = series
        table = self._table
        for kind, account in product(kinds, (OWN, FOREIGN)):
            other = (account, day), topic, lane, kind
            tail = self._tails.get(other)
            if tail is None and table.rows[account, day]:
                tail = table.tail(other)
            if tail is not None:
                yield other, tail

    def _split_lane(self, series: RunSeries, timestamp: int) -> None:
        """Split the runs of a lane that have resumed at about the time of a new row, or later."""
        for other, tail in self._lane_tails(series, (0, _RETRY)):
            key, pause = tail[0], tail[-1]
            if pause and timestamp <= pause.resumed_ms + self._ttl_ms(series):
                earlier, later = pause.split(tail[1:-1])
                self._tails[other] = key, *earlier, None
                self._begin(other, None, later)

    def _begin(self, series: RunSeries, stored: Tail | None, fields: RunFields) -> None:
        """Add a row after the latest of its series: that of this write, or else ``stored``."""
        account = series[:2]
        begun, room = self._begun.get(account) or (0, self._table.room(*account))
        self._begun[account] = begun + 1, room
        if begun >= room:
            return
        before = self._tails.get(series) or stored
        if before and (series in self._tails or before[-1]):
            self._rows.append(run_row((*before[:-1], None)))
        self._tails[series] = next_key(series, before), *fields, None

    def stage(self, batch: RowBatch) -> None:
        """Put the rows into the batch that has the messages."""
        rows = self._rows
        rows += map(run_row, self._tails.values())
        if self._begun:
            added = Counter[RunDay]()
            for (day, topic), (begun, room) in self._begun.items():
                added[day] += min(begun, room)
                rows += [(day_key(day, topic), b"")] * (begun > room)
            rows += [(day_key(x), layout.u64(self._table.rows[x] + added[x])) for x in added]
        for key, value in rows:
            batch.put(layout.RUNS, key, value)
        if self._deleted:
            self._deleted.stage(batch)

    def publish(self) -> None:
        """Apply the written batch to the table."""
        table = self._table
        if self._deleted:
            self._deleted.publish()
        table.tails.update(self._tails)
        if len(table.tails) > _TAILS_MAX:
            table.tails = dict(islice(table.tails.items(), _TAILS_MAX // 2, None))
        for account, (begun, room) in self._begun.items():
            table.count(*account, min(begun, room))
            if begun > room:
                table.overflown.add(account)


def _rest_of_day(since_ms: int) -> SealPeriod:
    return SealPeriod(since_ms, (since_ms // DAY_MS + 1) * DAY_MS)
