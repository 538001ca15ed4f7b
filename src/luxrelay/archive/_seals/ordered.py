"""`OrderedErasures`: which sequences of a run the archive's orders explain. Pure.

Relays may have erased a message before the archive read it. Mostly that leaves a gap, which the
table ``passed`` then closes. But if the archive has another message with that sequence, only the
order is left. It must fit the run's time, or it would also excuse the loss of that other message.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable

from luxrelay.bus import NamespaceId, seq_ranges
from luxrelay.bus._erasure import Erasures, Order, OrderScope
from luxrelay.bus._seals.seal import DAY_MS, EMPTY_DIGEST, SealedRun, chained
from luxrelay.bus.header import message_id
from luxrelay.bus.seq_ranges import SeqRanges


class OrderedErasures:
    """Calls its functions only for the few runs that the orders alone leave open.

    Args:
        orders: All that the archive has.
        sealed: Returns the runs in the archive's seals of a topic, a day and a lane.
        archived_after: Returns a lane's archived sequences that are dated soon after a time.

    """

    def __init__(
        self,
        orders: Iterable[Order],
        sealed: Callable[[bytes, int, bytes], Iterable[SealedRun]],
        archived_after: Callable[[int, bytes], SeqRanges],
    ) -> None:
        self._sealed, self._archived_after = sealed, archived_after
        self._until_ms = Erasures(orders := [*orders]).until_ms
        self._alone = {chained(EMPTY_DIGEST, x) for x in self._until_ms[OrderScope.MESSAGE]}
        """The digests of the runs that consist of one message which an order names."""
        self._dates = defaultdict[bytes, list[int]](list)
        """By slot, the times of the orders that name a content id."""
        for order in orders:
            if order.slot and order.slot != order.target and not order.pack_id:
                self._dates[order.slot].append(order.until_ms)

    def of(self, topic: bytes, run: SealedRun) -> SeqRanges:
        """Return the sequences of a run whose messages may be erased."""
        targets = {
            OrderScope.TOPIC: topic,
            OrderScope.LANE: run.lane,
            OrderScope.SENDER: run.sender,
        }
        until_ms = max(self._until_ms[x].get(y, -1) for x, y in targets.items())
        if run.digest in self._alone or until_ms >= run.newest_ms:
            return [(run.first, run.last)]
        seqs = range(run.first, run.last + 1) if self._alone else ()
        named = seq_ranges.of_seqs(x for x in seqs if self._names(topic, run, x))
        if until_ms < run.oldest_ms:
            return named
        # The order ends within the run, and nothing shows where.
        hidden = self._archived_after(until_ms, run.lane)
        return seq_ranges.union(named, seq_ranges.within(hidden, run.first, run.last - 1))

    def _names(self, topic: bytes, run: SealedRun, seq: int) -> bool:
        """Return whether an order for one message fits a sequence of a run."""
        slot = message_id(NamespaceId(run.lane), seq)
        if self._until_ms[OrderScope.MESSAGE].get(slot, -1) >= run.oldest_ms:
            return True
        if run.first == run.last:  # its digest shows that no order has its content id
            return False
        dates = (each for each in self._dates.get(slot, ()) if each >= run.oldest_ms)
        # An order has its message's timestamp. One of 0.7.0 has the time at which it was given.
        return any(
            each <= run.newest_ms or not self._is_sealed(topic, run.lane, seq, each)
            for each in dates
        )

    def _is_sealed(self, topic: bytes, lane: bytes, seq: int, timestamp: int) -> bool:
        runs = self._sealed(topic, timestamp // DAY_MS, lane)
        return any(
            x.first <= seq <= x.last and x.oldest_ms <= timestamp <= x.newest_ms for x in runs
        )
