"""`UserBudgets`: each end user's share of the store's bytes and lanes.

*What counts* is what the store holds now. Each lane is charged, whole, to the user who has written
to it last through this relay. So whatever expires or is evicted frees the budget, a refused or
repeated message costs nothing, and what a lane has got through other relays counts too. A user can
take over another's lane only with room for all of it.
*The limits* are a share of the quota that a message goes to, the same share of the whole store, and
a share of its lanes. A user who is alone in a topic with its own quota may fill that quota, because
this evicts nobody else's messages. Once another writes there, that user can still send short
messages, as long as they evict nobody else's either. In a queue only unfinished jobs count.
*Sizes are cached*, and read again from the store before anything is refused.
*Bounds*: there is one entry for each lane, and each new one checks two old ones for expiry. No user
with messages is ever dropped, so nobody gets a new budget by crowding the table.

If a second user writes to a topic that one has filled, the first can still send messages of about 3
KiB that evict only its own. In a topic that does not evict, the only writer has the usual budget.
"""

import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha3_256
from typing import Final, NamedTuple

from luxrelay.base.settings.units import rounded_duration_text
from luxrelay.bus import Code, NamespaceId, Verdict
from luxrelay.bus.seq_ranges import minus
from luxrelay.bus.verdict import ExceededBudget, VerdictKind
from luxrelay.node.core.access.lane_file import KEY_BYTES, UserLaneFile
from luxrelay.node.core.commit.batch import Batch, Checked
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.store import RelayStore
from luxrelay.node.store.layout import INDEX_BYTES
from luxrelay.node.store.quotas import ROOMY_PERCENT

LANES_MIN: Final = 16
"""Lanes that a user may have in a store of any size."""
_ALL: Final = 100
_UNKNOWN: Final = NamespaceId(b"")
_CHECKED_PER_NEW_LANE: Final = 2
_LANES_COUNTED_PER_MS: Final = 10
"""A user's lanes are counted again no sooner than this allows, so that refusals stay cheap."""
_QUEUE_RETRY_MS: Final = 1000
_SHORT_BYTES: Final = 4096
"""The stored size up to which a message counts as short."""


@dataclass(slots=True)
class _ChargedLane:
    account: NamespaceId = _UNKNOWN
    size_bytes: int = 0
    """The bytes that are charged for the lane, including ``reserved_bytes``."""
    reserved_bytes: int = 0
    """Admitted, and not committed yet."""
    largest_bytes: int = 0
    """The size of the largest message that was admitted since the start."""
    expires_ms: int = 0


@dataclass(slots=True)
class _UserCharges:
    lanes: dict[NamespaceId, _ChargedLane] = field(default_factory=dict)
    by_account: Counter[NamespaceId] = field(default_factory=Counter)
    size_bytes: int = 0
    counted_ms: int = 0
    """When all lanes were last read from the store; 0 if they are only known from the file."""

    def put(self, name: NamespaceId, lane: _ChargedLane) -> None:
        self.drop(name)
        self.lanes[name] = lane
        self.by_account[lane.account] += lane.size_bytes
        self.size_bytes += lane.size_bytes

    def drop(self, name: NamespaceId) -> None:
        if (lane := self.lanes.pop(name, None)) is not None:
            self.size_bytes -= lane.size_bytes
            self.by_account[lane.account] -= lane.size_bytes
            if not self.by_account[lane.account]:
                del self.by_account[lane.account]


class _Excess(NamedTuple):
    """A limit that a message would exceed."""

    of: str
    """What the limit is a share of."""
    most: int
    needed: int
    """The user's amount with the message."""
    account: NamespaceId | None = None
    """Set if only the lanes of this account count."""
    counts_lanes: bool = False


class UserBudgets:
    """Admits the messages of end users; any thread may call it.

    Args:
        store: Knows the lanes' sizes and the quotas.
        config: Has the shares.
        file: Keeps the lanes' users over a restart; None to keep them in memory only.
        clock_ms: The wall clock, Unix milliseconds.

    """

    def __init__(
        self,
        store: RelayStore,
        config: GatewayConfig,
        file: UserLaneFile | None,
        clock_ms: Callable[[], int],
    ) -> None:
        self._store, self._file, self._clock_ms = store, file, clock_ms
        self._bytes_percent = config.user_storage_percent
        self._lanes_percent = config.user_lanes_percent
        self._lock = threading.Lock()
        self._users: dict[bytes, _UserCharges] = {}
        self._user_of: OrderedDict[NamespaceId, bytes] = OrderedDict(file.read() if file else {})
        """The user who is charged for each lane; the first lane is the next to be checked for
        expiry."""
        for name, key in self._user_of.items():
            self._users.setdefault(key, _UserCharges()).put(name, _ChargedLane())

    def __len__(self) -> int:
        return len(self._user_of)

    def reserve(self, checked: Checked) -> None:
        """Charge the accepted rows of a user's batch, or refuse them; `settle` must follow."""
        batch, verdicts = checked.batch, checked.verdicts
        key = sha3_256(batch.user.encode()).digest()[:KEY_BYTES]
        refused: dict[NamespaceId, Verdict] = {}
        taken: list[NamespaceId] = []
        with self._lock:
            if key in self._users and not self._users[key].counted_ms:
                self._count(key)
            for row in (row for row, verdict in enumerate(verdicts) if verdict.accepted):
                name, parent = batch.headers[row].namespace_id, batch.parents[row]
                is_new = self._user_of.get(name) != key
                # A lane's later messages are refused too, or a smaller one would leave a gap.
                refusal = refused.get(name) or self._admit(key, name, parent, _size_of(batch, row))
                if refusal is not None:
                    verdicts[row] = refused[name] = refusal
                elif is_new:
                    taken.append(name)
            for _ in range(min(_CHECKED_PER_NEW_LANE * len(taken), len(self._user_of))):
                self._update(oldest := next(iter(self._user_of)))
                if oldest in self._user_of:
                    self._user_of.move_to_end(oldest)
            if taken and self._file is not None:
                self._file.add(taken, self._user_of)

    def settle(self, checked: Checked) -> None:
        """End the reservation of a batch, whatever its commit has stored."""
        batch, sizes = checked.batch, Counter[NamespaceId]()
        for row, verdict in enumerate(checked.verdicts):
            if verdict.accepted:
                sizes[batch.headers[row].namespace_id] += _size_of(batch, row)
        with self._lock:
            for name, size_bytes in sizes.items():
                self._users[self._user_of[name]].lanes[name].reserved_bytes -= size_bytes
            for name in sizes:
                self._update(name)

    # Counting.

    def _measured(
        self, name: NamespaceId, parent: NamespaceId | None = None, more_bytes: int = 0
    ) -> _ChargedLane:
        """Return a lane as the store has it now, with a further message reserved."""
        store, key = self._store, self._user_of.get(name)
        before = _ChargedLane() if key is None else self._users[key].lanes[name]
        head, largest = store.head(name), max(before.largest_bytes, more_bytes)
        account = store.account_of(name, parent or head.parent)
        if parent is None and not head.messages:  # the store may not know its topic yet
            account = before.account
        held = head.size_bytes
        if held and head.parent in store.config.queues:
            released = store.queues.released(head.parent, head)
            stored = [(max(head.earliest_seq, released.last + 1), head.latest_seq)]
            left = minus(stored, released.finished) if released.last < head.latest_seq else ()
            unfinished = sum(last - first + 1 for first, last in left)
            held = min(held, unfinished * max(largest, held // head.messages))
        reserved = before.reserved_bytes + more_bytes
        expires_ms = max(head.newest_ms, head.latest_timestamp) or self._clock_ms()
        expires_ms += store.config.ttl_ms_of(parent or head.parent)
        return _ChargedLane(account, held + reserved, reserved, largest, expires_ms)

    def _charge(self, key: bytes, name: NamespaceId, lane: _ChargedLane) -> None:
        if self._user_of.get(name, key) != key:
            self._forget(name)
        self._user_of[name] = key
        if key not in self._users:
            self._users[key] = _UserCharges(counted_ms=self._clock_ms())
        self._users[key].put(name, lane)

    def _forget(self, name: NamespaceId) -> None:
        user = self._users[key := self._user_of.pop(name)]
        user.drop(name)
        if not user.lanes:
            del self._users[key]

    def _update(self, name: NamespaceId) -> None:
        if (lane := self._measured(name)).size_bytes:
            self._users[self._user_of[name]].put(name, lane)
        else:
            self._forget(name)

    def _count(self, key: bytes) -> None:
        if (user := self._users.get(key)) is None:
            return
        now_ms = self._clock_ms()
        if not 0 <= now_ms - user.counted_ms < len(user.lanes) // _LANES_COUNTED_PER_MS:
            user.counted_ms = now_ms
            for name in list(user.lanes):
                self._update(name)

    # Judging.

    def _admit(
        self, key: bytes, name: NamespaceId, parent: NamespaceId, size_bytes: int
    ) -> Verdict | None:
        """Reserve room for a message, or return its refusal."""
        lane = self._measured(name, parent, size_bytes)
        excess_of = partial(self._excess, key, name, parent, lane, short=size_bytes <= _SHORT_BYTES)
        if excess_of() is not None:
            self._count(key)
            if (excess := excess_of()) is not None:
                return self._refusal(key, excess, name, parent)
        self._charge(key, name, lane)
        return None

    def _excess(
        self, key: bytes, name: NamespaceId, parent: NamespaceId, lane: _ChargedLane, *, short: bool
    ) -> _Excess | None:
        """Return the limit that a user would exceed if a lane were as given."""
        config, user = self._store.config, self._users.get(key) or _UserCharges()
        before, account = user.lanes.get(name), lane.account
        if before is None and self._lanes_percent < _ALL:
            most = max(LANES_MIN, config.namespaces_max * self._lanes_percent // _ALL)
            if len(user.lanes) >= most:
                return _Excess("store.lanes_max", most, len(user.lanes) + 1, counts_lanes=True)
        if self._bytes_percent == _ALL:
            return None
        before = before or _ChargedLane()
        needed = user.by_account[account] + lane.size_bytes
        needed -= before.size_bytes if before.account == account else 0
        most = self._store.quota_of(account) * self._bytes_percent // _ALL
        if needed > most and not (
            self._evicts_only(account, parent)
            and (
                self._is_alone(user, name, account)
                or (short and self._dominates(user, account, most))
            )
        ):
            return _Excess("the topic's quota", most, needed, account)
        needed = user.size_bytes + lane.size_bytes - before.size_bytes
        most = config.max_storage_bytes * self._bytes_percent // _ALL
        return _Excess("store.max_storage_bytes", most, needed) if needed > most else None

    def _evicts_only(self, account: NamespaceId, parent: NamespaceId) -> bool:
        """Return whether a topic has a quota of its own, which refuses nobody when it is full."""
        return account == parent and self._store.evicts(account)

    def _is_alone(self, user: _UserCharges, name: NamespaceId, account: NamespaceId) -> bool:
        return all(each == name or each in user.lanes for each in self._store.lanes_of(account))

    def _dominates(self, user: _UserCharges, account: NamespaceId, most: int) -> bool:
        """Return whether a user is above the budget already, and more would evict no other's."""
        store, held = self._store, user.by_account[account]
        size_bytes = store._size_of(account)  # noqa: SLF001
        if held <= max(most, size_bytes // 2):
            return False
        # Eviction takes from the largest lane.
        return _ALL * size_bytes < ROOMY_PERCENT * store.quota_of(account) or any(
            2 * x.size_bytes > size_bytes for x in user.lanes.values() if x.account == account
        )

    def _refusal(
        self, key: bytes, excess: _Excess, name: NamespaceId, parent: NamespaceId
    ) -> Verdict:
        unit, setting, percent = "bytes", "gateway.user_storage_percent", self._bytes_percent
        if excess.counts_lanes:
            unit, setting, percent = "lanes", "gateway.user_lanes_percent", self._lanes_percent
        words = (
            f"the user's budget of {excess.most:,} {unit} is used up, and the message needs "
            f"{excess.needed - excess.most:,} more ({setting}: {percent} % of {excess.of})"
        )
        own = list(self._users[key].lanes.values()) if key in self._users else []
        if self._user_of.get(name) != key and not excess.counts_lanes:
            own.append(self._measured(name, parent))  # it may have been filled at another relay
        lanes = [each for each in own if excess.account in (None, each.account)]
        free_ms, retry_ms = _free_at_ms(lanes, excess), 0
        wait_ms = None if free_ms is None else max(0, free_ms - self._clock_ms())
        if wait_ms is None:
            outlook = "waiting does not help"
        elif excess.account in self._store.config.queues:  # a client waits, as for a full queue
            outlook, retry_ms = "finished jobs free it", _QUEUE_RETRY_MS
        else:  # no time to retry after: clients would wait for hours, and hold up other topics
            outlook = f"enough of its messages expire within {rounded_duration_text(wait_ms)}"
        budget = ExceededBudget(unit, excess.most, excess.needed - excess.most, wait_ms)
        reason = f"{words}; {outlook}"
        return Verdict(VerdictKind.IGNORE, Code.RATE_LIMITED, reason, retry_ms, budget=budget)


def _size_of(batch: Batch, row: int) -> int:
    """Return about what the store will charge for a row."""
    header = batch.headers[row]
    return INDEX_BYTES + len(header.encode()) + header.blob_len + len(batch.sidecars[row] or b"")


def _free_at_ms(lanes: Iterable[_ChargedLane], excess: _Excess) -> int | None:
    """Return when enough whole lanes will have expired; None if all of them are not enough."""
    lacking = excess.needed - excess.most
    for lane in sorted(lanes, key=lambda each: each.expires_ms):
        lacking -= 1 if excess.counts_lanes else lane.size_bytes
        if lacking <= 0:
            return lane.expires_ms
    return None
