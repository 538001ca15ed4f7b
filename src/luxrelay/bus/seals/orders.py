"""`OrderIndex`: finds the erasure orders that explain what an export lacks. Pure.

*A message*: its order has its content id, so the run is rebuilt with that, and the run's other
messages are still compared with the seal.
*A sender, lane or topic*: the order covers a run that ends by its time. If the run ends later,
nothing shows which of the absent messages were signed before the order, so none is explained.
*A record*: its order has its id. The other records rest on their sender's second signature.
*A record key*: its order lists such ids, and explains nothing that it does not list.

Source: vectors/seals/FORMAT.md.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.header import NamespaceId, message_id
from luxrelay.bus.records.index_sets import indexes_of
from luxrelay.bus.records.pack import INDEX_BYTES, record_index
from luxrelay.bus.seals.seal import EMPTY_DIGEST, SealedRun, chained
from luxrelay.bus.seq_ranges import SeqRanges


class OrderQuery(NamedTuple):
    """Asks a relay for the orders of a pack's records, or else of sequences of a lane on a day."""

    topic: NamespaceId
    pack: bytes = b""
    lane: bytes = b""
    day: int = 0
    first: int = 0
    last: int = 0


def name_of(order: Order) -> bytes:
    """Return the name under which an order is found, unless it is for a record key."""
    if order.scope is not OrderScope.MESSAGE:
        return order.target
    return pack_name(order.target) if order.may_name_record else order.slot


def pack_name(some_id: bytes) -> bytes:
    """Return what the ids of a pack and its records have in common."""
    return some_id[INDEX_BYTES:]


def slots_of(lane: bytes, seqs: SeqRanges) -> Iterator[tuple[int, bytes]]:
    """Yield some sequences of a lane, each with its message id."""
    for first, last in seqs:
        for seq in range(first, last + 1):
            yield seq, message_id(NamespaceId(lane), seq)


class OrderIndex:
    """Some orders, for one topic; it verifies no signature."""

    def __init__(self, topic: bytes, orders: Iterable[Order] = ()) -> None:
        self._topic = topic
        self._by_name = defaultdict[bytes, dict[Order, Order]](dict)
        """Orders, also one for each message that a list names whole, each with the signed one."""
        self._listed_packs = defaultdict[bytes, list[tuple[int, Order]]](list)
        self._with_lists: set[Order] = set()
        self.add(orders)

    def add(self, orders: Iterable[Order]) -> None:
        """Take more orders."""
        for order in orders:
            if order.scope is not OrderScope.KEY:
                self._by_name[name_of(order)][order] = order
            elif order not in self._with_lists:
                self._with_lists.add(order)
                self._add_listed(order)

    def _add_listed(self, order: Order) -> None:
        for each in order.listed:
            if each.records:
                self._listed_packs[each.content_id].append((each.records, order))
            else:
                alone = Order.of_listed(each)
                self._by_name[alone.slot][alone] = order

    def of_whole(self, run: SealedRun) -> Order | None:
        """Return an order that covers all messages of a run."""
        targets = {
            OrderScope.TOPIC: self._topic,
            OrderScope.LANE: run.lane,
            OrderScope.SENDER: run.sender,
        }
        for scope, target in targets.items():
            for order in self._by_name.get(target, ()):
                if order.scope is scope and order.until_ms >= run.newest_ms:
                    return order
        return None

    def of_messages(self, run: SealedRun, seqs: SeqRanges) -> dict[int, Order]:
        """Return by sequence the orders that may have the content ids of a run's messages."""

        def fit(order: Order) -> tuple[bool, bool]:
            # A slot may have had several contents. Such an order is dated like its message.
            is_dated = run.oldest_ms <= order.until_ms <= run.newest_ms
            return chained(EMPTY_DIGEST, order.target) == run.digest, is_dated

        slots = slots_of(run.lane, seqs) if self._by_name else ()
        return {seq: max(x, key=fit) for seq, slot in slots if (x := self._by_name.get(slot))}

    def of_run(self, run: SealedRun, seqs: SeqRanges) -> list[Order]:
        """Return the orders that explain the absence of some messages of a run."""
        if whole := self.of_whole(run):
            return [whole]
        named = self.of_messages(run, seqs).values()
        return list(dict.fromkeys(self._by_name[each.slot][each] for each in named))

    def of_records(self, pack_id: bytes) -> dict[int, Order]:
        """Return by index the orders that name records of a pack."""
        orders = self._by_name.get(pack_name(pack_id), ())
        named = {at: x for x in orders if (at := record_index(pack_id, x.target)) is not None}
        for records, order in self._listed_packs.get(pack_id, ()):
            named |= dict.fromkeys(indexes_of(records), order)
        return named
