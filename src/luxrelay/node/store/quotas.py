"""Storage quotas: bytes by account, and which namespace is evicted from first.

A parent and its lanes share one account, because operators configure channels, not senders, and
because keys are free: with a quota per lane, a sender with many keys would have as many quotas. A
lane with a configured quota is its own account. The topics of a pattern with a quota share one
account, because names are free too. The lanes of the cluster's relays have dead letters, and are a
second account with the same quota; so a backlog and its letters cannot take each other's room.

Eviction takes the oldest messages of the account's largest namespace. One that floods therefore
shrinks to the size of the others before any of them loses a message. Among many namespaces of which
none stands out, as with a topic for each order, size is chance: the longest unchanged one loses.

A partner has any number of keys, so the lanes of an account are grouped by their `routes`, and all
of that applies within the largest group. A firm that floods first shrinks to the others' size.
`writing.routed` has the rule for how much all partners get.

There is one entry per namespace. An account has a heap only from an eviction until that has twice
as many entries as members. Changes here also concern `writing.eviction` and
docs/explanation/store.md.

Source: LP-6421 §1.1, "Why Per-Namespace Quotas?"; 21-31; decisions P13, P27, J6, J11.

Does no I/O.
"""

import heapq
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import IntEnum
from functools import lru_cache
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.namespace import derived_namespace
from luxrelay.node.store.config import RelayStoreConfig, WhenFull
from luxrelay.node.store.namespaces import NamespaceState
from luxrelay.node.store.room import crowds_lanes, letters_limit
from luxrelay.node.store.routes import OWN, UNKNOWN, LaneRoute, LaneRoutes, largest_route
from luxrelay.node.store.topic_settings import pattern_accounts

LOW_WATER_PERCENT: Final = 90
"""After a quota or the store was full, eviction continues down to this percentage of it."""
ROOMY_PERCENT: Final = 75
"""Below this percentage, older messages are fetched again. It is far below the low-water mark, so
that eviction never leads to refetching the evicted messages."""
RELEASE_LANES_PERCENT: Final = 60
"""Above this percentage of ``store.lanes_max``, queues let their finished lanes go."""
WARN_LANES_PERCENT: Final = 70
"""Above this percentage of ``store.lanes_max`` the health page warns, which finished lanes thus
never cause."""
WARN_BYTES_PERCENT: Final = 70
"""Above this percentage of a limit that refuses, the health page warns."""
END_USER_LANES_PERCENT: Final = 75
"""End users open no lane above this one in the topics that patterns carry."""
_MANY: Final = 16
_STANDS_OUT: Final = 4
"""Among ``_MANY`` or more namespaces, one stands out above this multiple of their mean size."""
_SHARES: Final = 16
"""An eviction step frees at least 1 / _SHARES of the space above the low-water mark, so that an
account of many equal namespaces needs few steps."""
BROUGHT: Final[LaneRoute] = ("*",)
"""The group of the bytes that partners have brought into the firm's own lanes."""
_LETTERS: Final = b"letters"


class Lack(IntEnum):
    """The limit that a message would exceed."""

    NAMESPACES = 0
    """The number of namespaces that have messages; nothing is evicted for it."""
    DENIED = 1
    """The quota of its account is 0, or smaller than the message."""
    ACCOUNT = 2
    """The quota of its account."""
    STORE = 3
    """The store as a whole."""


class Shortage(NamedTuple):
    """Why a message did not fit."""

    lack: Lack
    """What is full."""
    account: NamespaceId
    """The account the message belongs to."""


class Payment(NamedTuple):
    """One eviction step: a namespace loses its oldest messages."""

    namespace: NamespaceId
    """The namespace to evict from."""
    size_bytes: int
    """The least number of bytes to free, if it has that many."""


class BroughtBytes(NamedTuple):
    """The partners' part of an own lane, at most; a key may publish at several firms."""

    size_bytes: int = 0
    last_seq: int = 0
    older_bytes: int = 0
    """The part up to `older_seq`. It lapses by itself, or a lane in use would never forget any."""
    older_seq: int = 0

    def since(self, earliest: int) -> BroughtBytes:
        """Return what remains when the lane begins at ``earliest``."""
        if earliest <= self.older_seq:
            return self
        size = 0 if earliest > self.last_seq else self.size_bytes - self.older_bytes
        return BroughtBytes(size, self.last_seq, size, self.last_seq)

    def less(self, size_bytes: int) -> BroughtBytes:
        """Return what remains when the lane has given some bytes back."""
        size, older = (max(x - size_bytes, 0) for x in (self.size_bytes, self.older_bytes))
        return self._replace(size_bytes=size, older_bytes=older)


def has_letters(account: NamespaceId) -> bool:
    """Return whether an account is the one for the dead letters of a topic or a pattern."""
    return len(account) > NAMESPACE_BYTES


def without_letters(account: NamespaceId) -> NamespaceId:
    """Return the account of that topic or pattern itself."""
    return NamespaceId(account[-NAMESPACE_BYTES:])


@lru_cache(maxsize=4096)
def _lanes_of(topic: NamespaceId, keys: frozenset[bytes]) -> frozenset[NamespaceId]:
    return frozenset(derived_namespace(topic, key) for key in keys)


def low_water(size_bytes: int) -> int:
    """Return the size down to which eviction continues."""
    return size_bytes * LOW_WATER_PERCENT // 100


def partners_least(limit_bytes: int) -> int:
    """Return what partners keep of a limit that the firm itself fills, so that they get through.

    It lies above the low-water mark, where the firm's messages are evicted without partners too.
    """
    return (limit_bytes - low_water(limit_bytes)) // 2


def _pattern_quotas(config: RelayStoreConfig) -> dict[NamespaceId, int]:
    """Return the quotas of the patterns' accounts; one that only chooses otherwise inherits its."""
    own = {each.account: each.quota_bytes for each in config.topic_rules.patterns}
    shared = pattern_accounts(config.topic_rules, config.topic_defaults())
    return own | {account: settings.quota_bytes for account, settings in shared.items()}


def _step(limit_bytes: int) -> int:
    return (limit_bytes - low_water(limit_bytes)) // _SHARES


@dataclass(slots=True)
class _StorageAccount:
    """One quota and the namespaces that share it."""

    quota: int
    of_pattern: bool
    size_bytes: int = 0
    members: OrderedDict[NamespaceId, int] = field(default_factory=OrderedDict)
    """Their sizes, the longest unchanged first."""
    heap: list[tuple[int, NamespaceId]] = field(default_factory=list)
    """(−size, namespace); only a member's newest entry is valid, and older ones are skipped."""

    has_letters: bool = False
    evicts: bool = True
    family: str = ""
    """Like the quota, `evicts` and `family` stay while the account has messages, also if its name
    comes late."""

    groups: dict[LaneRoute, _StorageAccount] = field(default_factory=dict)
    """Groups the members by their route; empty while all have been the relay's own."""

    def group(self, route: LaneRoute, namespace: NamespaceId, size_bytes: int) -> None:
        """Record a size within a route's group; call it before `resize`."""
        groups = self.groups
        if not groups:
            groups[OWN] = _StorageAccount(0, False, self.size_bytes, self.members.copy())
        groups.setdefault(route, _StorageAccount(0, False)).resize(namespace, size_bytes)
        if not groups[route].members and route != OWN:
            del groups[route]

    def sizes_by_route(self) -> dict[LaneRoute, int]:
        return {route: each.size_bytes for route, each in self.groups.items()}

    def largest_group(self) -> _StorageAccount:
        """Return the members that are evicted from first."""
        return self.groups[largest_route(self.sizes_by_route())] if self.groups else self

    def partners(self) -> dict[LaneRoute, int]:
        """Return the sizes of partners' routes; a lane with an unknown one may be the firm's."""
        return {k: v.size_bytes for k, v in self.groups.items() if k not in {OWN, UNKNOWN, BROUGHT}}

    def foreign_bytes(self) -> int:
        """Return all that partners have brought; for any thread."""
        return sum(v.size_bytes for k, v in list(self.groups.items()) if k not in {OWN, UNKNOWN})

    def payment(self, excess: int, limit_bytes: int, *, of_topics: bool) -> Payment | None:
        """Return the next step that frees a part of ``excess``; None if there is none."""
        if excess <= 0 or not (largest := self.largest()):
            return None
        size, payer = largest[0]
        next_size = largest[1][0] if len(largest) > 1 else 0
        count = len(self.members)
        if count >= _MANY and size * count <= _STANDS_OUT * self.size_bytes:
            payer, size = next(iter(self.members.items()))
            next_size = size
        step = _step(limit_bytes)
        if of_topics:  # a step would be all that one of many small topics has
            step = min(step, size // 2)
        return Payment(payer, min(excess, max(size - next_size, step, 1)))

    def resize(self, namespace: NamespaceId, size_bytes: int) -> None:
        self.size_bytes += size_bytes - self.members.pop(namespace, 0)
        if not size_bytes:
            return
        self.members[namespace] = size_bytes
        if len(self.heap) >= 2 * len(self.members) + 8:
            self.heap = []
        elif self.heap:
            heapq.heappush(self.heap, (-size_bytes, namespace))

    def largest(self) -> list[tuple[int, NamespaceId]]:
        """Return the largest member and the next one, with their sizes."""
        if not self.heap:
            self.heap = [(-size, name) for name, size in self.members.items()]
            heapq.heapify(self.heap)
        found: list[tuple[int, NamespaceId]] = []
        while self.heap and len(found) < 2:
            size, name = heapq.heappop(self.heap)
            if self.members.get(name) == -size and all(name != other for _, other in found):
                found.append((-size, name))
        for size_bytes, name in found:
            heapq.heappush(self.heap, (-size_bytes, name))
        return found


class QuotaAccounts:
    """Sizes by account, kept in step with the namespaces."""

    __slots__ = (
        "_accounts",
        "_config",
        "_default",
        "_evictable",
        "_evicting",
        "_family_lanes",
        "_full",
        "_homes",
        "_kept",
        "_patterns",
        "brought",
        "filling",
        "foreign",
        "lanes_by_route",
        "letter_bytes",
        "letters_limit",
        "relay_keys",
        "rerouted",
        "routes",
        "yielding_bytes",
    )

    def __init__(self, config: RelayStoreConfig) -> None:
        self._config = config
        self._default = config.default_quota_bytes()
        self._patterns = _pattern_quotas(config)
        self._accounts: dict[NamespaceId, _StorageAccount] = {}
        self._homes: dict[NamespaceId, NamespaceId] = {}
        self._full: set[NamespaceId] = set()
        self._evicting: set[NamespaceId] = set()
        """In a store that refuses, the accounts that evict."""
        self._family_lanes = Counter[str]()
        self.filling: set[NamespaceId] = set()
        """The accounts above `WARN_BYTES_PERCENT` that will refuse, other than queues."""
        self.yielding_bytes = 0
        """The size of the queues and of the accounts that evict, which may make room."""
        self.relay_keys: frozenset[bytes] = frozenset()
        """The key fields that sign dead letters; `update` every lane after a change."""
        self.letters_limit = letters_limit(config.max_storage_bytes)
        """The room of all dead letters, which lies beside the store's limit."""
        self.letter_bytes = 0
        """The size of the accounts that `has_letters`."""
        self.routes: dict[NamespaceId, LaneRoutes] = {}
        """The routes of the lanes that are not just the relay's own, while they have messages or
        are being written."""
        self.brought: dict[NamespaceId, BroughtBytes] = {}
        self.rerouted: set[NamespaceId] = set()
        """The lanes whose `routes` or `brought` are not saved yet."""
        self.lanes_by_route = Counter[LaneRoute]()
        self.foreign: set[NamespaceId] = set()
        """The lanes of the current write that do not come from the relay's own firm."""
        # The lanes of `routes` in the whole store, as groups alone.
        self._evictable = _StorageAccount(config.max_storage_bytes, of_pattern=True)
        self._kept = _StorageAccount(config.max_storage_bytes, of_pattern=True)

    def account_of(self, namespace: NamespaceId, parent: NamespaceId) -> NamespaceId:
        """Return the account whose quota ``namespace`` uses."""
        if namespace in self._config.namespace_quotas:
            return namespace
        ruled = self._config.topic_accounts.get(parent)
        account = parent if ruled is None else ruled[0]
        is_of_a_relay = namespace in _lanes_of(parent, self.relay_keys)
        return self.letters_account(account) if is_of_a_relay else account

    def letters_account(self, account: NamespaceId) -> NamespaceId:
        """Return the account that has the dead letters among the messages of an account."""
        return NamespaceId(_LETTERS + account) if self._refuses(account) else account

    def _refuses(self, account: NamespaceId) -> bool:
        # Whatever evicts makes room by itself.
        return self._config.when_full is WhenFull.REFUSE and not self._config.evicts(account)

    def quota(self, account: NamespaceId) -> int:
        """Return the bytes an account may hold; 0 denies it (P1)."""
        account = without_letters(account)
        if (ruled := self._config.topic_accounts.get(account)) and ruled[0] == account:
            return ruled[1]
        default = self._patterns.get(account, self._default)
        return self._config.namespace_quotas.get(account, default)

    @property
    def lanes(self) -> int:
        """The number of namespaces that have messages."""
        return len(self._homes)

    def size_bytes(self, account: NamespaceId) -> int:
        """Return the bytes an account holds."""
        known = self._accounts.get(account)
        return 0 if known is None else known.size_bytes

    def extra_bytes(self, account: NamespaceId | None) -> int:
        """Return the bytes that come on top of a quota, or else of the store's limit.

        They are partners' and cannot be evicted, so counting them would take the firm's room.
        """
        known = self._kept if account is None else self._accounts.get(account)
        if known is None or not known.groups or (account is not None and self.evicts(account)):
            return 0
        return min(known.foreign_bytes(), self._config.max_storage_bytes // 2)

    def counted_bytes(self, account: NamespaceId) -> int:
        """Return the bytes that count against an account's quota."""
        if (known := self._accounts.get(account)) is None:
            return 0
        return known.size_bytes - (self.extra_bytes(account) if known.groups else 0)

    def is_spared(self, account: NamespaceId) -> bool:
        """Return whether a full store keeps an account: it refuses, or is a queue in its quota."""
        config = self._config
        if account not in config.queues:
            return not self.evicts(account)
        refuses = config.topic_choices.get(account, config.when_full) is WhenFull.REFUSE
        return refuses or self.counted_bytes(account) <= self.quota(account)

    def crowds_lanes(self, account: NamespaceId, free: int) -> bool:
        """Return whether an account must leave the ``free`` lanes to other topics."""
        known = self._accounts.get(account)
        family = known.family if known else self._config.topic_families.get(account, "")
        return crowds_lanes(len(known.members) if known else 0, self._family_lanes[family], free)

    def may_evict_for(self, shortage: Shortage) -> bool:
        """Return whether anything could be deleted for a message, other than a queue's jobs."""
        if shortage.lack is Lack.STORE:
            return self._config.when_full is WhenFull.EVICT or bool(self._evicting)
        # A lane is freed only of what has expired.
        return shortage.lack is Lack.NAMESPACES or self.evicts(shortage.account)

    def largest_evicting(self, above_bytes: int) -> NamespaceId | None:
        """Return the largest lane of the largest account that evicts in a store that refuses."""
        account = max(self._evicting, key=self.size_bytes, default=None)
        if account is None or self.size_bytes(account) <= above_bytes:
            return None
        return self.largest(account)

    def free_bytes(self, namespace: NamespaceId, parent: NamespaceId) -> int:
        """Return how much more the account of a namespace may hold."""
        return self.room_of(self.account_of(namespace, parent))

    def room_of(self, account: NamespaceId) -> int:
        """Return how much more an account may hold."""
        free = self.quota(account) - self.counted_bytes(account)
        return min(free, self.letters_room(account)) if has_letters(account) else free

    def letters_room(self, account: NamespaceId) -> int:
        """Return what the room of all dead letters has for one account.

        It may hold as much as it leaves free, so one failing group never blocks the next.
        """
        return (self.letters_limit - self.letter_bytes - self.size_bytes(account)) // 2

    def update(self, namespace: NamespaceId, parent: NamespaceId, size_bytes: int) -> None:
        """Record the current size and parent of a namespace."""
        account = self.account_of(namespace, parent)
        home = self._homes.get(namespace)
        if home is not None and home != account:
            self._resize(home, namespace, 0)
        if size_bytes:
            self._homes[namespace] = account
        else:
            self._homes.pop(namespace, None)
        self._resize(account, namespace, size_bytes)
        if home is not None and not size_bytes and namespace not in self.foreign:
            self.reroute(namespace, (OWN,))

    @contextmanager
    def recharged(self, parent_of: Callable[[NamespaceId], NamespaceId]) -> Iterator[None]:
        """Charge every lane again after a block that changes the settings of topics."""
        sizes = {lane: self._accounts[home].members[lane] for lane, home in self._homes.items()}
        for lane, home in self._homes.items():
            self._resize(home, lane, 0)
        try:
            yield
        finally:
            self._patterns = _pattern_quotas(self._config)
            for lane, size_bytes in sizes.items():
                home = self._homes[lane] = self.account_of(lane, parent_of(lane))
                self._resize(home, lane, size_bytes)

    def track_brought(self, before: NamespaceState, state: NamespaceState) -> None:
        """Keep `brought` in step with a change of a lane; call it before `update`."""
        lane, growth = state.namespace_id, state.size_bytes - before.size_bytes
        new = old = self.brought.get(lane, BroughtBytes())
        if growth > 0 and lane in self.foreign and OWN in self.routes_of(lane):
            new = old._replace(size_bytes=old.size_bytes + growth, last_seq=state.latest)
        elif not old.size_bytes:
            return
        elif state.evicted > before.evicted and self.evicts(self.account_of(lane, state.parent)):
            new = old.less(-growth)  # whichever messages the lane has lost
        new = new.less(max(new.size_bytes - state.size_bytes, 0)).since(state.earliest)
        if new != old:
            self.brought[lane] = new
            self.rerouted.add(lane)
            if new.size_bytes <= 0:
                del self.brought[lane]

    def has_messages(self, namespace: NamespaceId) -> bool:
        """Return whether a namespace takes one of the store's lanes."""
        return namespace in self._homes

    def routes_of(self, namespace: NamespaceId) -> LaneRoutes:
        """Return a lane's routes."""
        return self.routes.get(namespace, (OWN,))

    def _payer(self, namespace: NamespaceId) -> LaneRoute:
        routes = self.routes_of(namespace)
        return OWN if OWN in routes else routes[0]

    def reroute(self, namespace: NamespaceId, routes: LaneRoutes, latest: int = 0) -> None:
        """Replace a lane's routes; ``latest`` is its last sequence, if it may become an own one."""
        if (before := self.routes_of(namespace)) == routes:
            return
        old, new, payer = before[0], routes[0], self._payer(namespace)
        self.rerouted.add(namespace)
        self.routes[namespace] = routes
        if new == OWN:
            del self.routes[namespace]
        for route, change in (new, 1), (old, -1):
            self.lanes_by_route[route] += change * (route != OWN)
            if not self.lanes_by_route[route]:
                del self.lanes_by_route[route]
        if payer != self._payer(namespace) and (home := self._homes.get(namespace)) is not None:
            size = self._accounts[home].members[namespace]
            self._group(home, payer, namespace, 0)
            self.brought.pop(namespace, None)
            if OWN in routes and payer != UNKNOWN:
                self.brought[namespace] = BroughtBytes(size, latest)
            self._group(home, self._payer(namespace), namespace, size)

    def _group(self, account: NamespaceId, route: LaneRoute, lane: NamespaceId, size: int) -> None:
        known = self._accounts[account]
        if route != OWN:
            (self._evictable if self.evicts(account) else self._kept).group(route, lane, size)
        elif lane in self.brought or BROUGHT in known.groups:
            brought = min(size, self.brought.get(lane, BroughtBytes()).size_bytes)
            self._group(account, BROUGHT, lane, brought)
            size -= brought
        known.group(route, lane, size)

    def evicts(self, account: NamespaceId) -> bool:
        """Return whether an account's messages can be evicted to make room."""
        known = self._accounts.get(account)
        return self._config.evicts(account) if known is None else known.evicts

    def kept_by_route(self, account: NamespaceId | None) -> dict[LaneRoute, int]:
        """Return others' bytes that cannot be evicted, in such an account or else in the store."""
        known = self._kept if account is None else self._accounts.get(account)
        return {k: v for k, v in known.sizes_by_route().items() if k != OWN} if known else {}

    def partner_bytes(self, account: NamespaceId | None) -> int:
        """Return the partners' bytes that can be evicted, in such an account or in the store."""
        known = self._evictable if account is None else self._accounts.get(account)
        return sum(known.partners().values()) if known else 0

    def all_partner_bytes(self) -> int:
        """Return the partners' bytes in the store, also those that cannot be evicted."""
        return self._evictable.foreign_bytes() + self._kept.foreign_bytes()

    def is_partners(self, namespace: NamespaceId) -> bool:
        """Return whether a lane counts against a partner."""
        return self._payer(namespace) not in {OWN, UNKNOWN}

    def partner_payment(self, account: NamespaceId | None, down_to: int) -> Payment | None:
        """Return a small eviction step while `partner_bytes` is above ``down_to``."""
        known = self._evictable if account is None else self._accounts.get(account)
        if known is None or (excess := sum((sizes := known.partners()).values()) - down_to) <= 0:
            return None
        group, needed = known.groups[largest_route(sizes)], min(excess, _step(known.quota) + 1)
        return group.payment(needed, known.quota, of_topics=known.of_pattern)

    def brought_payment(self, account: NamespaceId | None, excess: int) -> Payment | None:
        """Return an eviction step from the own lane into which partners have brought most."""
        known = self._evictable if account is None else self._accounts.get(account)
        if known is None or excess <= 0 or BROUGHT not in known.groups:
            return None
        size, lane = known.groups[BROUGHT].largest()[0]
        return Payment(lane, min(size, excess))

    def partners_half(self) -> int:
        """Return how large `partner_bytes` may grow in the store."""
        most = self._config.max_storage_bytes
        return max(most // 2 - self.extra_bytes(None), partners_least(most))

    def take_next_route(self, namespace: NamespaceId) -> bool:
        """Spare a lane that is due for eviction if it has another route; return whether it has."""
        if others := () if self._payer(namespace) == OWN else self.routes_of(namespace)[1:]:
            self.reroute(namespace, others)
        return bool(others)

    def over(self) -> NamespaceId | None:
        """Return an account above its quota that evicts, None without one.

        Quotas are enforced on arrival, so only a changed configuration leaves an account above.
        """
        return min(self._full, default=None)

    def namespaces(self, account: NamespaceId) -> list[NamespaceId]:
        """Return the namespaces of an account that have messages, the longest unchanged first."""
        return list(known.members) if (known := self._accounts.get(account)) else []

    def largest_unspared(self) -> NamespaceId | None:
        """Return the largest namespace of the largest account that is not spared."""
        accounts = [each for each in self._accounts if not self.is_spared(each)]
        return self.largest(max(accounts, key=self.size_bytes)) if accounts else None

    def payment(self, account: NamespaceId) -> Payment | None:
        """Return the next eviction step towards the low-water mark; None once that is reached."""
        known = self._accounts.get(account)
        if known is None:
            return None
        excess = known.size_bytes - self.partner_bytes(account) - low_water(known.quota)
        return known.largest_group().payment(excess, known.quota, of_topics=known.of_pattern)

    def largest(self, account: NamespaceId) -> NamespaceId | None:
        """Return the account's largest namespace, which is evicted from first; None if empty."""
        known = self._accounts.get(account)
        found = known.largest_group().largest() if known is not None else []
        return found[0][1] if found else None

    def _resize(self, account: NamespaceId, namespace: NamespaceId, size_bytes: int) -> None:
        known = self._accounts.get(account)
        if known is None:
            known = _StorageAccount(self.quota(account), of_pattern=account in self._patterns)
            known.has_letters = has_letters(account)
            known.evicts = self._config.evicts(account)
            known.family = self._config.topic_families.get(account, "")
            self._accounts[account] = known
        if known.groups or namespace in self.routes or namespace in self.brought:
            self._group(account, self._payer(namespace), namespace, size_bytes)
        lanes_before, bytes_before = len(known.members), known.size_bytes
        known.resize(namespace, size_bytes)
        if known.family and len(known.members) != lanes_before:
            self._family_lanes[known.family] += len(known.members) - lanes_before
            if not self._family_lanes[known.family]:
                del self._family_lanes[known.family]
        if known.has_letters:
            self.letter_bytes += known.size_bytes - bytes_before
        if known.evicts:
            self.yielding_bytes += known.size_bytes - bytes_before
            _include(self._full, account, wanted=known.size_bytes > known.quota)
            if self._config.when_full is WhenFull.REFUSE:
                _include(self._evicting, account, wanted=bool(known.members))
        elif account in self._config.queues:
            self.yielding_bytes += known.size_bytes - bytes_before
        else:
            is_filling = 100 * known.size_bytes > WARN_BYTES_PERCENT * known.quota
            _include(self.filling, account, wanted=is_filling)
        if not known.members:
            del self._accounts[account]


def _include(accounts: set[NamespaceId], account: NamespaceId, *, wanted: bool) -> None:
    if wanted:
        accounts.add(account)
    else:
        accounts.discard(account)
