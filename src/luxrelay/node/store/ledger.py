"""`Ledger`: namespace states and totals, as readers see them.

The writer replaces whole `NamespaceState` values after its batch is written and never mutates a
published one, so a reader's state stays consistent without a lock. Rows and tree change under
``lock``: its holder sees a tree that matches the id rows exactly.

Source: retention document, "Merkle Tree Implications"; decisions P3, P4, J4, J8.
"""

import threading
from collections import Counter, OrderedDict
from collections.abc import Iterable, Mapping, Sequence

from luxrelay.bus import NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.proofs.merkle import MerkleTree
from luxrelay.errors import StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.dates import entries
from luxrelay.node.store.deletions import Deletions
from luxrelay.node.store.displaced.index import DisplacedIndex
from luxrelay.node.store.handoff import Holds
from luxrelay.node.store.head_log import HeadLog
from luxrelay.node.store.horizons import Horizons
from luxrelay.node.store.hot_cache import HotCache
from luxrelay.node.store.namespaces import NamespaceHead, NamespaceState
from luxrelay.node.store.quotas import BroughtBytes, QuotaAccounts, has_letters
from luxrelay.node.store.released import ReleasedRanges
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.room import crowds_bytes
from luxrelay.node.store.routes import AcceptedBy, decode_route
from luxrelay.node.store.sealing.table import RunTable
from luxrelay.node.store.slices import Slices


class Ledger:
    """Published namespace states with their sums."""

    __slots__ = (
        "_config",
        "_hashing",
        "blob_hint",
        "cache_hint",
        "changes",
        "deletions",
        "displaced",
        "empty",
        "forgotten",
        "held",
        "holding",
        "holds",
        "horizons",
        "hot",
        "lock",
        "messages",
        "quotas",
        "released",
        "returning",
        "runs",
        "size_bytes",
        "slices",
        "states",
        "time_hint",
        "topics",
        "tree",
    )

    def __init__(self, slices: Slices, config: RelayStoreConfig | None = None) -> None:
        self.slices = slices
        """The messages."""
        self.displaced = DisplacedIndex()
        """The messages that lost their slot."""
        self.released = ReleasedRanges(slices.database)
        """What queues have deleted above the floors."""
        self.states: dict[NamespaceId, NamespaceState] = {}
        """The listed namespaces."""
        self.empty: OrderedDict[NamespaceId, None] = OrderedDict()
        """The listed namespaces that have no messages, the longest empty first."""
        self.topics: Counter[NamespaceId] = Counter()
        """How many of them each parent has."""
        self.returning: Mapping[NamespaceId, NamespaceState] = {}
        """The unlisted states that a batch is listing again, as they were before it."""
        self.changes = HeadLog()
        """The states in the order of their last change."""
        self.messages = 0
        self.size_bytes = 0
        self.time_hint = 0
        """A lower bound of all timestamps, so that a scan for the oldest skips the tombstones."""
        self.blob_hint = b""
        """If blobs are limited, no message before this ``times`` key has a blob."""
        self.cache_hint = b""
        """No message before this ``times`` key has a blob that counts against
        ``blob_cache_bytes``."""
        self._config = config = config or RelayStoreConfig()
        self.hot = HotCache(config)
        """The newest slots."""
        self.quotas = QuotaAccounts(config)
        """Sizes by account (P1)."""
        self.forgotten = 0
        """The number of unlisted namespaces, whose heads are only on disk."""
        self.horizons = Horizons(config, self.watermark)
        self.deletions = Deletions(config)
        self.runs = RunTable(slices.database, config)
        self.holds = Holds()
        self.held = 0
        """The number of expired messages that wait for the archive."""
        self.holding: set[NamespaceId] = set()
        """The namespaces with such messages; it may include some that have none left."""
        self.tree = MerkleTree()
        """The content ids of every message (J4)."""
        self.lock = threading.Lock()
        """Held while the rows and the tree change together, and by readers of the tree."""
        self._hashing = threading.Lock()

    def came(self, first_ms: int) -> None:
        """Lower the hints for new messages or blobs whose earliest timestamp is ``first_ms``."""
        self.time_hint = min(self.time_hint, first_ms)
        if first_ms <= c.MAX_U64:
            self.blob_hint = min(self.blob_hint, layout.u64(first_ms))
            self.cache_hint = min(self.cache_hint, layout.u64(first_ms))

    def oldest_ms(self) -> int | None:
        """Return the earliest timestamp of a stored message; None without one."""
        start = layout.u64(min(self.time_hint, c.MAX_U64))
        first = next(self.slices.keys(layout.TIMES, start, b""), None)
        return None if first is None else layout.read_u64(first)

    def raise_time_hint(self) -> None:
        """Move `time_hint` past the deleted messages; call it with the writer's lock."""
        oldest_ms = self.oldest_ms()
        self.time_hint = c.MAX_U64 if oldest_ms is None else oldest_ms

    @classmethod
    def load(
        cls,
        database: Database,
        config: RelayStoreConfig | None = None,
        *,
        trees: Mapping[int, MerkleTree] | None = None,
        read_only: bool = False,
        displaced_revision: int = 0,
    ) -> Ledger:
        """Load the ledger: counters as stored, and held ranges rebuilt from the message rows.

        Args:
            database: The store's database.
            config: Bounds.
            trees: Saved Merkle trees, by slice number.
            read_only: Change nothing.
            displaced_revision: That of the displaced messages in a ledger that this replaces.

        Raises:
            StoreError: ``store.corrupt`` or ``store.io``.

        """
        config = config or RelayStoreConfig()
        slices = Slices.load(database, config, trees=trees or {}, read_only=read_only)
        ledger = cls(slices, config)
        states = [read_state(database, *row) for row in database.scan(layout.NAMESPACES, b"", b"")]
        ledger.released.load({x.namespace_id: x for x in states}, read_only=read_only)
        ledger._load_routes(database, {each.namespace_id for each in states if each.messages})
        # Eviction and unlisting take the lanes in the order of their last change.
        for state in sorted(states, key=lambda each: each.newest_ms):
            if state.latest > state.contiguous:
                _find_ranges(ledger, state)
            ledger.publish([state], state.messages, state.size_bytes)
        ledger.runs.load()
        ledger.holds.load(database)
        ledger.horizons.load(database)
        ledger.deletions.load(database)
        ledger.horizons.survey(ledger.states.values())
        ledger.displaced.revision = displaced_revision
        ledger.displaced.load(database)
        ledger.forgotten = sum(1 for _ in database.keys(layout.FORGOTTEN, b"", b""))
        for each in ledger.slices.live:
            ledger.held += each.held
            if each.held:
                held = each.table.keys(b"", b"", layout.HELD)
                ledger.holding.update(layout.split_slot(key)[0] for key in held)
            ledger.tree.add(each.tree)
        return ledger

    def _load_routes(self, database: Database, stored: set[NamespaceId]) -> None:
        prefix = layout.ROUTES_PREFIX
        for key, value in database.scan(layout.META, prefix, layout.after(prefix)):
            if (lane := NamespaceId(key.removeprefix(prefix))) in stored:
                self.quotas.reroute(lane, tuple(map(decode_route, value.split(b" "))))
                self.quotas.rerouted.discard(lane)
            else:
                self.quotas.rerouted.add(lane)  # so that the next write deletes the row
        prefix = layout.BROUGHT_PREFIX
        for key, value in database.scan(layout.META, prefix, layout.after(prefix)):
            if (lane := NamespaceId(key.removeprefix(prefix))) in stored:
                numbers = (int.from_bytes(value[at : at + 8]) for at in range(0, 32, 8))
                self.quotas.brought[lane] = BroughtBytes(*numbers)
            else:
                self.quotas.rerouted.add(lane)

    @property
    def counted_bytes(self) -> int:
        """The bytes that count against ``max_storage_bytes``."""
        quotas = self.quotas
        letter_bytes = min(quotas.letter_bytes, quotas.letters_limit)
        return self.size_bytes - quotas.extra_bytes(None) - letter_bytes

    def watermark(self, state: NamespaceState) -> int | None:
        """Return how far the archive has read a namespace; None if no archive reads it.

        A lane without its own watermark starts at 0 if its parent has one, or a hold covers it.
        """
        if state.watermark is None and self.holds.covers(state.parent):
            return 0
        if state.watermark is not None or state.parent == state.namespace_id:
            return state.watermark
        parent = self.states.get(state.parent)
        return None if parent is None or parent.watermark is None else 0

    def kept_after(self, state: NamespaceState) -> int | None:
        """Return the sequence above which expired messages wait for the archive or for a retry."""
        watermark = self.watermark(state)
        if (first := self._config.needed_letters.get(state.namespace_id)) is None:
            return watermark
        return first - 1 if watermark is None else min(watermark, first - 1)

    def arrived_by(self, state: NamespaceState) -> int:
        """Return a time by which all messages of a lane had arrived."""
        return max(state.arrived_ms, self.horizons.opened_ms)  # a restart may forget the former

    def is_released(self, state: NamespaceState, seq: int, timestamp: int) -> bool:
        """Return whether a queue has deleted this message; a newer one reuses the sequence."""
        if state.parent not in self._config.queues:
            return False
        if seq <= min(state.evicted, state.floor) and timestamp <= state.floor_ms:
            return True
        spans = self.released.within(state.namespace_id, seq, seq)
        return any(timestamp <= span.newest_ms for span in spans)

    def lost_ms(self, topic: NamespaceId) -> int:
        """Return the newest date that a topic has lost for its age or for room; 0 for none."""
        times = filter(None, (self.deletions.times.get((topic, by)) for by in AcceptedBy))
        dates = [each.expired_ms for each in times]
        # Once a topic has no listed lane, its times have joined those of its whole pattern.
        if forgotten := self.horizons.last_forgotten(self.slices.database, topic):
            dates.append(forgotten.newest_timestamp)
        return max(dates, default=0)

    def tree_nodes(self) -> list[bytes]:
        """Return a snapshot of the level-1 hashes; writers wait only for a copy, not the hashing.

        Source: J4.
        """
        with self._hashing:
            with self.lock:
                changed = self.tree.changed()
            return self.tree.rehash(changed)

    def publish(self, states: Sequence[NamespaceState], messages: int, size_bytes: int) -> None:
        """Make ``states`` visible to readers, and add to the totals."""
        for state in states:
            name, before = state.namespace_id, self.states.get(state.namespace_id)
            self.states[name] = state
            if before is not None and (self.quotas.foreign or self.quotas.brought):
                self.quotas.track_brought(before, state)
            self.quotas.update(name, state.parent, state.size_bytes)
            if state.messages:
                self.empty.pop(name, None)
            else:
                self.empty[name] = None
            if before is None or before.parent != state.parent:
                self.topics[state.parent] += 1
                if before is not None:
                    self._leave(before.parent)
        self.changes.note([state.namespace_id for state in states])
        self.messages += messages
        self.size_bytes += size_bytes

    def head(self, namespace: NamespaceId) -> NamespaceHead:
        """Return the head of ``namespace``, zeros for an unknown one."""
        state = self.find(namespace)
        if state is None:
            return NamespaceHead(namespace_id=namespace, parent=namespace)
        return state.head()

    def find(self, namespace: NamespaceId) -> NamespaceState | None:
        """Return the state of a namespace, listed or not; None for an unknown one."""
        # In this order: a batch deletes the row on disk before it publishes the state.
        return (
            self.states.get(namespace)
            or self.remembered(namespace)
            or self.returning.get(namespace)
            or self.states.get(namespace)
        )

    def remembered(self, namespace: NamespaceId) -> NamespaceState | None:
        """Return the state of an unlisted namespace; None if there is none.

        It has no messages, so nothing up to its latest sequence is expected.
        """
        database = self.slices.database
        if (value := database.get(layout.FORGOTTEN, namespace)) is None:
            return None
        state = read_state(database, namespace, value)
        if state.latest > state.floor:
            state.delete_to(state.latest, state.newest_ms)
        return state

    def never_fits(self, namespace: NamespaceId, parent: NamespaceId, size_bytes: int) -> bool:
        """Return whether a message is too large for an empty quota or store that takes others."""
        quota = self.quotas.quota(self.quotas.account_of(namespace, parent))
        return 0 < min(quota, self._config.max_storage_bytes) < size_bytes

    def why_full(self, namespace: NamespaceId, parent: NamespaceId, size_bytes: int) -> str:
        """Explain which limit a message of ``size_bytes`` exceeds, with the numbers."""
        account = self.quotas.account_of(namespace, parent)
        quota, held = self.quotas.quota(account), self.quotas.counted_bytes(account)
        most = self._config.max_storage_bytes
        head, closed = self.head(namespace), self._config.closed_network
        if not head.messages and (why := self._why_no_lane(account)):
            return why
        if size_bytes > quota:
            return f"the message takes {size_bytes:,} bytes, its namespace's quota is {quota:,}"

        def lacks(free: int) -> bool:
            return size_bytes > free or (closed and crowds_bytes(head.size_bytes, free))

        if lacks(quota - held) and account in self._config.queues:
            jobs, remedy = "unfinished jobs", "add workers"
            state = self.find(namespace) or NamespaceState(namespace_id=namespace, parent=parent)
            if self.watermark(state) is not None:
                jobs = "jobs that are unfinished or not archived yet"
                remedy = "check the archive, add workers"
            return (
                f"the queue is full: it holds {held:,} of {quota:,} bytes of {jobs}; "
                f"{remedy}, or raise the topic's quota_bytes"
            )
        if has_letters(account):
            return self._why_no_letters(account)
        if self.quotas.routes and not (lacks(quota - held) or lacks(most - self.counted_bytes)):
            return "partners have used their share of the topic's quota or of the store"
        evicts = self.quotas.evicts(account)
        if lacks(quota - held):
            return _why_no_bytes("topic", held, quota, size_bytes, evicts=evicts)
        return _why_no_bytes("store", self.counted_bytes, most, size_bytes, evicts=evicts)

    def _why_no_letters(self, account: NamespaceId) -> str:
        quotas = self.quotas
        is_quota = quotas.room_of(account) < quotas.letters_room(account)
        key = "the topic's quota_bytes" if is_quota else "store.max_storage_bytes"
        return (
            f"the room for its dead letters is full: they take {quotas.size_bytes(account):,} "
            f"bytes; run them with `luxrelay group retry`, erase them, or raise {key}"
        )

    def name_relays(self, keys: frozenset[bytes]) -> None:
        """Charge the lanes of these keys to the room of dead letters; the writer calls it."""
        with self.lock:
            self.quotas.relay_keys = keys
            for name, state in self.states.items():
                if state.size_bytes:
                    self.quotas.update(name, state.parent, state.size_bytes)

    def _why_no_lane(self, account: NamespaceId) -> str:
        lanes, remedy = self.quotas.lanes, "wait until some expire, or raise store.lanes_max"
        if (free := self._config.namespaces_max - lanes) <= 0:
            return f"{lanes:,} lanes have messages, the most; {remedy}"
        if self._config.closed_network and self.quotas.crowds_lanes(account, free):
            return f"{lanes:,} lanes have messages, and the rest is for other topics; {remedy}"
        return ""

    def forget(self, names: Iterable[NamespaceId]) -> None:
        """Remove empty states from memory; they stay on disk."""
        for name in names:
            self.changes.unlisted[name] = self.states[name].parent
            self._leave(self.states.pop(name).parent)
            self.changes.note([name])
            del self.empty[name]
            self.holding.discard(name)
            self.forgotten += 1
            self.changes.trim(self.states)

    def note_displaced(self, parents: Mapping[NamespaceId, NamespaceId]) -> None:
        """Log the lanes with new displaced messages, so that a reader need not poll their list."""
        self.changes.unlisted.update((x, y) for x, y in parents.items() if x not in self.states)
        self.changes.note(parents)

    def logged_parent(self, name: NamespaceId) -> NamespaceId | None:
        """Return the parent of a namespace in `changes`; None if the log has just dropped it."""
        state = self.states.get(name)
        return self.changes.unlisted.get(name) if state is None else state.parent

    def _leave(self, parent: NamespaceId) -> None:
        self.topics[parent] -= 1
        if not self.topics[parent]:
            del self.topics[parent]


def read_state(database: Database, namespace: bytes, value: bytes) -> NamespaceState:
    """Return the state of a ``namespaces`` or ``forgotten`` row, with its other rows."""
    past = database.get(layout.META, layout.PAST_PREFIX + namespace)
    state = layout.decode_state(namespace, value, past)
    if dates := database.get(layout.META, layout.DATES_PREFIX + namespace):
        state.dates = layout.checked_dates(dates)
    if descents := database.get(layout.META, layout.DESCENTS_PREFIX + namespace):
        state.descents = layout.checked_dates(descents)
    if erased := database.get(layout.META, layout.ERASED_PREFIX + namespace):
        state.erased = layout.decode_ranges(erased)
    if partly_erased := database.get(layout.META, layout.PARTLY_ERASED_PREFIX + namespace):
        state.partly_erased = layout.decode_ranges(partly_erased)
    if (erased or partly_erased) and (
        erasures := database.get(layout.META, layout.ERASURES_PREFIX + namespace)
    ):
        state.erasures = layout.decode_erasures(erasures)
    if pauses := database.get(layout.META, layout.PAUSES_PREFIX + namespace):
        state.pauses = tuple(entries(layout.checked_dates(pauses)))
    return state


def read_heads(
    database: Database, ledger: Ledger, parent: NamespaceId | None, cursor: bytes, limit: int
) -> tuple[list[NamespaceHead], bytes]:
    """Return up to ``limit`` heads in id order, and the next cursor, which is empty at the end.

    Args:
        database: Holds the order of ids.
        ledger: Holds the heads.
        parent: Only this namespace and its lanes (J6); None for all.
        cursor: Empty, or what the previous answer gave.
        limit: At least 1.

    """
    family, prefix = (layout.NAMESPACES, b"") if parent is None else (layout.LANES, bytes(parent))
    heads: list[NamespaceHead] = []
    start = prefix + cursor + b"\x00" if cursor else prefix
    for key in database.keys(family, start, layout.after(prefix)):
        if len(heads) == limit:
            return heads, bytes(heads[-1].namespace_id)
        namespace = NamespaceId(key[-c.NAMESPACE_BYTES :])
        if _is_held(database, ledger, family, key):
            heads.append(ledger.head(namespace))
    return heads, b""


def _is_held(database: Database, ledger: Ledger, family: str, key: bytes) -> bool:
    """Return whether a row's namespace has a state; False if the row was deleted meanwhile."""
    namespace = NamespaceId(key[-c.NAMESPACE_BYTES :])
    if namespace in ledger.states:
        return True
    with ledger.lock:  # a batch writes rows first and publishes states second, under this lock
        if namespace in ledger.states:
            return True
        if database.get(family, key) is None:
            return False
    raise StoreError("a namespace has no state", where=namespace.hex(), code="store.corrupt")


def _why_no_bytes(what: str, held: int, limit: int, size_bytes: int, *, evicts: bool) -> str:
    key = "store.max_storage_bytes" if what == "store" else "the topic's quota_bytes"
    cause = f"the message takes {size_bytes:,}"
    remedy = f'raise {key}, shorten ttl_ms, or give the topic when_full = "evict"'
    if evicts:
        cause += " and can evict none"
        remedy = f"raise {key}, or shorten ttl_ms"
    elif held + size_bytes <= limit:
        cause = "the rest is for smaller senders"
    return f"the {what} is full: it holds {held:,} of {limit:,} bytes, {cause}; {remedy}"


def _find_ranges(ledger: Ledger, state: NamespaceState) -> None:
    start = layout.slot_key(state.namespace_id, state.contiguous + 1)
    for key in ledger.slices.keys(layout.HEADERS, start, layout.after(state.namespace_id)):
        state.ranges.add(layout.split_slot(key)[1])
    for span in ledger.released.within(state.namespace_id, state.contiguous + 1, state.latest):
        state.stop_expecting(span.first, span.last)
