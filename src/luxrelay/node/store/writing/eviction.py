"""Chooses the messages to delete when they expire or a quota or the store is full.

The order is: expired messages, then the oldest of accounts above their quota, then the oldest of
the store. A full quota evicts from its own account only. A message older than everything that could
be evicted for it is refused, because it would be the next to go.

In a consortium, partners' messages go before the firm's own, and evict only each other (`routed`).

A store that refuses evicts only from the topics that have chosen to, and a store that evicts spares
those that refuse.

A queue gives up only what is finished (`releasing`). A full store spares the rest of it while the
queue is within its quota.

The writer asks for up to ``gc_chunk_size`` victims under its lock and commits them as one batch. A
put evicts only what it needs; the deletion cycle continues down to the low-water mark.

A slice is not ordered by expiry, so a `Sweep` reads all its times and remembers the earliest expiry
that remains; until then the slice needs no second look. A chunk is limited in messages found and in
rows read, because the writer waits for it. Changes here also concern `quotas`, `retention` and
docs/explanation/store.md.

A full topic evicts from its largest lane. Among lanes of similar size, the longest idle one goes
first. A message is refused if it is older than everything that it would evict, or larger than its
quota. At a relay that keeps no payloads, a receipt says only that the payload was passed on.

Source: LP-6421 §1.3; ADR 0006 §1; decisions P1, P2, P12, P13, P14, J8.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig, WhenFull
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.quotas import (
    WARN_BYTES_PERCENT,
    Lack,
    Payment,
    Shortage,
    low_water,
    partners_least,
)
from luxrelay.node.store.slices import NEVER, Slice, Slices

ROWS_PER_MESSAGE: Final = 8
"""Rows that a chunk may scan for each message of its limit."""
_SPARED_SHARE: Final = 100
_STEP_SHARE: Final = 1000
"""In a store that refuses, a topic that evicts keeps a hundredth of the store from others, and
gives way in thousandths."""

type IsRetried = Callable[[int, int], bool]
"""Asked with the sequence and timestamp of each dead letter of a lane, in their order."""


class Sweep:
    """One step through a slice's time index; the slice remembers where the next begins."""

    __slots__ = ("_earliest", "_last", "_limit", "_now_ms", "_where")

    def __init__(self, where: Slice, now_ms: int, limit: int) -> None:
        self._where = where
        self._now_ms = now_ms
        self._limit = limit
        self._last: bytes | None = None
        self._earliest = NEVER

    def chunk(self) -> list[bytes]:
        """Return the keys of up to ``limit`` messages that are due."""
        where = self._where
        if not where.position:
            where.seen_due = NEVER
        found: list[bytes] = []
        rows = where.table.scan(where.position, b"", layout.TIMES)
        for looked_at, (key, value) in enumerate(rows):
            if looked_at == ROWS_PER_MESSAGE * self._limit or len(found) == self._limit:
                return found
            expires_at = layout.read_u64(value)
            if expires_at <= self._now_ms:
                found.append(key[8:])
            else:
                self._earliest = min(self._earliest, expires_at)
            self._last = key
        self._last = None
        return found

    def passed(self) -> None:
        """Move the slice's position past this chunk, once its messages are handled."""
        where = self._where
        where.seen_due = min(where.seen_due, self._earliest)
        if self._last is not None:
            where.position = self._last + b"\x00"
        else:
            where.position = b""
            where.next_due = where.seen_due


class Evictor:
    """Chooses the messages to evict; delete them before asking again."""

    def __init__(self, ledger: Ledger, config: RelayStoreConfig) -> None:
        self._slices: Slices = ledger.slices
        self._ledger = ledger
        self._config = config
        self._pressed: set[NamespaceId] = set()
        self._store_evicts = config.when_full is WhenFull.EVICT
        self._store_pressed = self._store_evicts and ledger.counted_bytes > config.max_storage_bytes

    def victims_for(self, shortage: Shortage, header: MsgHeader) -> list[bytes]:
        """Return messages to evict so that ``header`` may fit; none if it must be refused."""
        quotas, account = self._ledger.quotas, None
        if shortage.lack is Lack.ACCOUNT and quotas.evicts(shortage.account):
            account = shortage.account
        elif shortage.lack is not Lack.STORE:
            return []
        if header.namespace_id in quotas.foreign:
            return self._for_partner(account, header)
        if found := self.of_partners(account, partners_least(self._limit(account))):
            return found
        if account is not None:
            self._pressed.add(account)
            return self._of_account(account, header, self._config.gc_chunk_size)
        if not self._store_evicts:
            return self._of_evicting(shortage.account, header)
        self._store_pressed = True
        over = self._ledger.quotas.over()
        if over is not None:
            return self._of_account(over, None, self._config.gc_chunk_size)
        return self._of_store(header, self._config.gc_chunk_size)

    def _of_evicting(self, account: NamespaceId, header: MsgHeader) -> list[bytes]:
        """Return what makes room for a message in a store that refuses."""
        quotas, most = self._ledger.quotas, self._config.max_storage_bytes
        # A refused client tries again and again, and must not take each reply before it is read.
        if (payer := quotas.largest_evicting(most // _SPARED_SHARE)) is not None:
            payment = Payment(payer, most // _STEP_SHARE)
        elif quotas.evicts(account) and (payer := quotas.largest(account)) is not None:
            payment = Payment(payer, 1)
        else:
            return []
        return self._of_lane(payment, header, self._config.gc_chunk_size)

    def _limit(self, account: NamespaceId | None) -> int:
        quotas = self._ledger.quotas
        return self._config.max_storage_bytes if account is None else quotas.quota(account)

    def _held(self, account: NamespaceId | None) -> int:
        ledger = self._ledger
        return ledger.counted_bytes if account is None else ledger.quotas.size_bytes(account)

    def _for_partner(self, account: NamespaceId | None, header: MsgHeader) -> list[bytes]:
        quotas, lane = self._ledger.quotas, header.namespace_id
        theirs, brought = quotas.partner_bytes(account), quotas.brought_payment(account, 1)
        is_largest = brought == Payment(lane, 1) and quotas.brought[lane].size_bytes > theirs
        # A message that cannot fit must not cost other partners theirs.
        fits = header.blob_len < self._limit(account) - self._held(account) + theirs
        if fits and not is_largest and (found := self.of_partners(account, 0, header=header)):
            return found
        # A key that also publishes at this firm replaces its own messages, as it does there.
        is_own = account and not quotas.is_partners(lane) and quotas.has_messages(lane)
        return self._of_lane(Payment(lane, 1), header, 1) if is_own or is_largest else []

    def of_partners(
        self,
        account: NamespaceId | None,
        down_to: int,
        *,
        header: MsgHeader | None = None,
        limit: int = 0,
    ) -> list[bytes]:
        """Return some of the partners' messages above a size, in an account or in the store."""
        quotas = self._ledger.quotas
        while payment := quotas.partner_payment(account, down_to):
            if not quotas.take_next_route(payment.namespace):
                return self._of_lane(payment, header, limit or self._config.gc_chunk_size)
        return []

    def _of_partners_first(
        self, account: NamespaceId | None, header: MsgHeader | None, limit: int
    ) -> list[bytes]:
        """Return their part of what is above the low-water mark, or in the way of a message."""
        most, theirs = self._limit(account), self._ledger.quotas.partner_bytes(account)
        excess = self._held(account) - theirs - low_water(most)
        if found := self.of_partners(account, max(-excess, partners_least(most)), limit=limit):
            return found
        payment = self._ledger.quotas.brought_payment(account, max(excess, header is not None))
        return self._of_lane(payment, None, limit) if payment else []

    def victims_of_pressure(self, limit: int) -> tuple[list[bytes], Lack]:
        """Return up to ``limit`` messages above a low-water mark, and the limit concerned."""
        over = self._ledger.quotas.over()
        if over is not None:
            self._pressed.add(over)
        while self._pressed:
            account = min(self._pressed)
            found = self._of_account(account, None, limit)
            if found:
                return found, Lack.ACCOUNT
            self._pressed.discard(account)
        if self._store_pressed:
            found = self._of_store(None, limit)
            if found:
                return found, Lack.STORE
            self._store_pressed = False
        return [], Lack.STORE

    def of_retried(self, lane: NamespaceId, is_retried: IsRetried) -> list[bytes]:
        """Return a lane's first dead letters that are retried, if their room is running out."""
        ledger = self._ledger
        if (state := ledger.states.get(lane)) is None or not state.messages:
            return []
        account = ledger.quotas.account_of(lane, state.parent)
        held = ledger.quotas.counted_bytes(account)
        if 100 * held <= WARN_BYTES_PERCENT * (held + ledger.quotas.room_of(account)):
            return []
        kept_after = ledger.kept_after(state)
        found = []
        start = layout.slot_key(lane, state.earliest)
        for key, value in self._slices.scan(layout.HEADERS, start, layout.after(lane)):
            _, seq = layout.split_slot(key)
            may_go = kept_after is None or seq <= kept_after
            if not (may_go and is_retried(seq, layout.decode_row(value).timestamp)):
                break
            found.append(key)
        return found

    def past(self, now_ms: int) -> Iterator[Slice]:
        """Yield the slices whose whole span has expired, oldest first."""
        return (each for each in self._slices.live if each.end_ms <= now_ms + 1)

    def due(self, now_ms: int) -> Slice | None:
        """Return the first slice that may have expired messages to sweep, None without one."""
        return next((each for each in self._slices.live if each.next_due <= now_ms), None)

    def aged(self, cutoff_ms: int) -> Iterator[bytes]:
        """Yield the rows of ``times`` up to the cut-off, oldest first.

        These have expired too, unless the window was shortened after they arrived.
        """
        start = min(self._ledger.time_hint, c.MAX_U64)
        return self._slices.keys(layout.TIMES, layout.u64(start), layout.u64(cutoff_ms + 1))

    def released(self) -> Iterator[bytes]:
        """Yield the keys of messages that the archive or a retry has needed, and no longer does."""
        for namespace in sorted(self._ledger.holding):
            after = self._ledger.kept_after(self._ledger.states[namespace])
            end = layout.after(namespace)
            if after is not None and after < c.MAX_U64:
                stop = layout.slot_key(namespace, after + 1)
            else:
                stop = end
            yield from self._slices.keys(layout.HELD, namespace, stop)
            if next(self._slices.keys(layout.HELD, namespace, end), None) is None:
                self._ledger.holding.discard(namespace)

    def _of_account(
        self, account: NamespaceId, header: MsgHeader | None, limit: int
    ) -> list[bytes]:
        """Return the oldest messages of the account's largest namespace, for its low-water mark."""
        if found := self._of_partners_first(account, header, limit):
            return found
        quotas = self._ledger.quotas
        while True:
            # Below the mark it may still be full: the message is larger than the space above it.
            payment = quotas.payment(account)
            payer, needed = payment or (None if header is None else quotas.largest(account), 1)
            if payer is None:
                return []
            if not quotas.take_next_route(payer):
                return self._of_lane(Payment(payer, needed), header, limit)

    def _of_lane(self, payment: Payment, header: MsgHeader | None, limit: int) -> list[bytes]:
        payer, needed = payment
        state = self._ledger.states[payer]
        if header is not None and payer == header.namespace_id and header.seq <= state.earliest:
            return []
        start = layout.slot_key(payer, state.earliest)
        rows = self._slices.scan(layout.HEADERS, start, layout.after(payer))
        return _take(rows, needed, limit)

    def _of_store(self, header: MsgHeader | None, limit: int) -> list[bytes]:
        """Return the oldest messages of the store, towards its low-water mark."""
        if found := self._of_partners_first(None, header, limit):
            return found
        own_bytes = self._ledger.counted_bytes - self._ledger.quotas.partner_bytes(None)
        needed = own_bytes - low_water(self._config.max_storage_bytes)
        if needed <= 0 and header is None:
            return []
        keys = self._oldest()
        first = next(keys, None)
        if first is None:
            return []
        self._ledger.time_hint = layout.read_u64(first)
        if header is not None and header.timestamp < self._ledger.time_hint:
            return []
        oldest = [first, *islice(keys, limit - 1)]
        may_spare = self._config.queues or self._config.topic_choices
        if may_spare and not (oldest := [x for x in oldest if not self._is_spared(x)]):
            return self._of_largest(needed, limit)
        return _take(self._with_values(oldest), needed, limit)

    def _is_spared(self, index_key: bytes) -> bool:
        lane, _ = layout.split_slot(index_key[8:])
        quotas, topic = self._ledger.quotas, self._ledger.states[lane].parent
        return quotas.is_spared(quotas.account_of(topic, topic))

    def _of_largest(self, needed: int, limit: int) -> list[bytes]:
        """Return the oldest messages of the largest namespace that is not spared."""
        if (payer := self._ledger.quotas.largest_unspared()) is None:
            return []
        return self._of_lane(Payment(payer, needed), None, limit)

    def _oldest(self) -> Iterator[bytes]:
        start = layout.u64(min(self._ledger.time_hint, c.MAX_U64))
        return self._slices.keys(layout.TIMES, start, b"")

    def _with_values(self, index_keys: list[bytes]) -> Iterator[tuple[bytes, bytes]]:
        for index_key in index_keys:
            key = index_key[8:]
            value = self._slices.get(layout.HEADERS, key)
            if value is not None:
                yield key, value


def _take(rows: Iterator[tuple[bytes, bytes]], needed: int, limit: int) -> list[bytes]:
    """Return keys from the front until their messages add up to ``needed`` bytes."""
    taken: list[bytes] = []
    for key, value in islice(rows, limit):
        taken.append(key)
        needed -= layout.charge_bytes(layout.decode_row(value))
        if needed <= 0:
            break
    return taken
