"""`OrderedErasures`: which sequences of a run the archive's orders explain. Pure.

Relays may have erased a message before the archive read it. Mostly that leaves a gap, which the
table ``passed`` then closes. But if the archive has another message with that sequence, only the
order is left. It must fit the run's time, or it would also excuse the loss of that other message.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping

from luxrelay.bus import NamespaceId, seq_ranges
from luxrelay.bus.erasure.orders import Erasures, Order, OrderScope
from luxrelay.bus.header import message_id
from luxrelay.bus.seals.seal import DAY_MS, EMPTY_DIGEST, SealedRun, chained
from luxrelay.bus.seq_ranges import SeqRanges


def _with_listed(order: Order) -> Iterable[Order]:
    """Return an order, or in place of one for a record key those for the messages that it lists."""
    if order.scope is not OrderScope.KEY:
        return [order]
    return (Order.of_listed(each) for each in order.listed if not each.records)


class OrderedErasures:
    """Calls its functions only for the few runs that the orders alone leave open.

    Args:
        orders: All that the archive has.
        sealed: Returns the runs in the archive's seals of a topic, a day and a lane.
        archived_after: Returns a lane's archived sequences that are dated soon after a time.
        restarted_ms: When some lanes have first begun again.

    """

    def __init__(
        self,
        orders: Iterable[Order],
        sealed: Callable[[bytes, int, bytes], Iterable[SealedRun]],
        archived_after: Callable[[int, bytes], SeqRanges],
        restarted_ms: Mapping[bytes, int],
    ) -> None:
        self._restarted_ms = restarted_ms
        self._sealed, self._archived_after = sealed, archived_after
        orders = [x for each in orders for x in _with_listed(each)]
        self._until_ms = Erasures(orders).until_ms
        self._alone = {chained(EMPTY_DIGEST, x) for x in self._until_ms[OrderScope.MESSAGE]}
        """The digests of the runs that consist of one message which an order names."""
        self._by_slot = defaultdict[bytes, list[Order]](list)
        """The orders that name a content id."""
        for order in orders:
            if order.slot and order.slot != order.target and not order.pack_id:
                self._by_slot[order.slot].append(order)
        unplaced = (x for x in orders if x.scope is OrderScope.MESSAGE and not x.slot)
        self._unplaced_ms = max((each.until_ms for each in unplaced), default=-1)
        """The latest time of an order without a slot; 0.7.0 kept none."""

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

    def possible(self, topic: bytes, run: SealedRun) -> SeqRanges:
        """Return the sequences of a run that an order of 0.7.0 may or may not mean."""
        seqs = range(run.first, run.last + 1) if self._by_slot else ()
        named = seq_ranges.of_seqs(x for x in seqs if any(self._fitting(topic, run, x)))
        if run.first == run.last or self._unplaced_ms < run.oldest_ms:
            return named
        hidden = self._archived_after(run.oldest_ms // DAY_MS * DAY_MS, run.lane)
        return seq_ranges.union(named, seq_ranges.within(hidden, run.first, run.last))

    def _names(self, topic: bytes, run: SealedRun, seq: int) -> bool:
        """Return whether an order for one message fits a sequence of a run."""
        slot = message_id(NamespaceId(run.lane), seq)
        if self._until_ms[OrderScope.MESSAGE].get(slot, -1) >= run.oldest_ms:
            return True
        orders = self._fitting(topic, run, seq)
        return any(not self._may_mean_another(topic, run, each) for each in orders)

    def _fitting(self, topic: bytes, run: SealedRun, seq: int) -> Iterator[Order]:
        """Yield the orders by content id whose slots and times fit a sequence of a run."""
        if run.first == run.last:  # its digest shows that no order has its content id
            return
        for order in self._by_slot.get(message_id(NamespaceId(run.lane), seq), ()):
            # An order has its message's timestamp. One of 0.7.0 has the time at which it was given.
            at_ms = order.until_ms
            if at_ms >= run.oldest_ms and (
                at_ms <= run.newest_ms or not self._is_sealed(topic, run.lane, seq, at_ms)
            ):
                yield order

    def _may_mean_another(self, topic: bytes, run: SealedRun, order: Order) -> bool:
        """Return whether an order that is dated after a run may be of a rival or a later start."""
        if order.until_ms <= run.newest_ms:
            return False
        if self._restarted_ms.get(run.lane, order.until_ms) < order.until_ms:
            return True
        alone = chained(EMPTY_DIGEST, order.target)
        runs = self._sealed(topic, run.oldest_ms // DAY_MS, run.lane)
        return any(each.digest == alone for each in runs)

    def _is_sealed(self, topic: bytes, lane: bytes, seq: int, timestamp: int) -> bool:
        runs = self._sealed(topic, timestamp // DAY_MS, lane)
        return any(
            x.first <= seq <= x.last and x.oldest_ms <= timestamp <= x.newest_ms for x in runs
        )
