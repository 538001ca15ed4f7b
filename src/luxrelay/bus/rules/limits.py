"""Rate limits and reputation as arithmetic over one monotonic clock.

*Decides* whether one more message of a given size fits the four layers: peer, global, namespace,
sender. It does not know messages or verdicts, and is not thread-safe.
*Buckets*: each layer has a bucket of messages and one of bytes, initially full, with a burst of
three seconds. Both are checked before either is charged, so a message that fails on bytes costs no
message token. A message larger than a bucket never fits.

*Records*: the namespace's and the sender's buckets can count a pack's records. A pack may leave a
debt there, which its sender and further packs wait out. It needs all its tokens of the sender, or a
full bucket, and one of the namespace, where others' messages would otherwise starve it. Those go on
meanwhile, with the tokens that have accrued since the pack, and so prolong the debt.

*Order*: ``admit_peer`` before anything is parsed; ``peek``, which charges nothing, before the
signature check; ``charge`` after it, so that no client can spend another sender's tokens by
claiming its key.

*Groups*: ``fits`` and ``charge_all`` check each bucket once for the sum of many messages. They
succeed only if each message would in turn, so after a failure the caller checks them one by one.

*Trusted sources* skip the layers in ``trusted_skip`` and are not charged there. The rate in a
namespace's policy is never skipped.
*Reputation* starts at 0.5. Each event moves it 1 % towards 0.5 and adds its impact; it also decays
towards 0.5 with time. Above 0.8 the sender's limit doubles, below 0.3 it halves.
*Bounds*: ``keys_max`` buckets a layer. A bucket is dropped only when it is full again, which loses
nothing. While the oldest are not full, new keys share a few overflow buckets, chosen by a hash of
the key; a key that later gets its own bucket starts at the shared one's level. So filling the table
with fresh keys slows only new keys and resets no limit. Reputations have their own limit: among the
oldest few, the one nearest to 0.5 is dropped. That gains an attacker nothing, because a fresh key
starts at 0.5 anyway.

Source: LP-6422; decisions G20, S1, S8, S9.
"""

import math
import zlib
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from itertools import islice
from typing import Final, NamedTuple

from luxrelay.base.token_bucket import TokenBucket
from luxrelay.errors import BusArgumentError

UNLIMITED: Final = float("inf")
"""A rate that limits nothing."""
_EVICTION_CANDIDATES: Final = 8
"""How many of the oldest entries are considered for eviction."""


class Layer(Enum):
    """The scope of a rate limit."""

    PEER = "peer"
    GLOBAL = "global"
    NAMESPACE = "namespace"
    SENDER = "sender"


_WHOSE: Final = {
    Layer.PEER: "the peer's rate",
    Layer.GLOBAL: "this node's rate",
    Layer.NAMESPACE: "the namespace's rate",
    Layer.SENDER: "the sender's rate",
}


class Shortfall(NamedTuple):
    """The limit that refused a message, and when the message would fit."""

    layer: Layer
    """The limit's scope."""
    per_s: float
    """Its rate, in ``unit`` a second."""
    burst: float
    """Its burst, in ``unit``."""
    unit: str
    """``messages`` or ``bytes``."""
    wait_s: float
    """Seconds until the message fits, if no other uses the tokens; infinite if it never will."""

    @property
    def retry_after_ms(self) -> int:
        """Whole milliseconds until a retry can succeed, at least 1; 0 if it never can."""
        return 0 if math.isinf(self.wait_s) else max(1, math.ceil(self.wait_s * 1000))

    def words(self) -> str:
        """Return the text for users: which limit, its size, and when to retry."""
        allowed = f"{self.per_s:,.15g} {self.unit}/s, burst {self.burst:,.15g}"
        again = (
            f"again in {self.retry_after_ms:,} ms"
            if self.retry_after_ms
            else "the message exceeds the burst and can never be accepted"
        )
        return f"{_WHOSE[self.layer]} is used up: {allowed}; {again}"


@dataclass(frozen=True, slots=True)
class Rate:
    """A rate of messages and of bytes, each with its burst."""

    messages_per_s: float
    """Messages a second."""
    bytes_per_s: float = UNLIMITED
    """Bytes a second."""
    burst_messages: float | None = None
    """Size of the message bucket; three seconds' worth when None."""
    burst_bytes: float | None = None
    """Size of the byte bucket; three seconds' worth when None."""

    def __post_init__(self) -> None:
        """Refuse rates below zero."""
        given = (self.messages_per_s, self.bytes_per_s, self.burst_messages, self.burst_bytes)
        if any(value is not None and not value >= 0 for value in given):
            raise BusArgumentError("a rate must be zero or more", where="Rate")

    def sizes(self, factor: float, scale: float) -> tuple[float, float]:
        """Return the sizes of the message and the byte bucket."""
        messages, size = self.burst_messages, self.burst_bytes
        return (
            (self.messages_per_s * factor if messages is None else messages) * scale,
            (self.bytes_per_s * factor if size is None else size) * scale,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitConfig:
    """Limits of the four layers; the defaults are LP-6422's, which has no byte rates."""

    peer: Rate = Rate(1000)
    """One peer's messages."""
    everything: Rate = Rate(100_000)
    """All messages of this relay."""
    namespace: Rate = Rate(100)
    """One namespace, where its policy does not say otherwise."""
    sender: Rate = Rate(10)
    """One sender of neutral reputation."""
    burst_factor: float = 3.0
    """Bucket size in seconds of its rate."""
    keys_max: int = 65_536
    """Most buckets of one layer, and most reputations."""
    overflow_buckets: int = 64
    """Buckets that new keys share while a layer is full."""
    good_above: float = 0.8
    """Reputation above which a sender's limit doubles."""
    bad_below: float = 0.3
    """Reputation below which a sender's limit halves."""
    event_decay: float = 0.99
    """Factor by which one event shrinks a reputation's distance from 0.5."""
    half_life_s: float = 600.0
    """Half-life of a reputation's distance from 0.5, seconds."""
    trusted_skip: frozenset[Layer] = frozenset()
    """Layers that do not apply to a trusted source: any of peer, namespace and sender."""

    def __post_init__(self) -> None:
        """Validate the fields."""
        if self.keys_max < 1 or self.overflow_buckets < 1:
            raise BusArgumentError("limits must be at least 1", where="LimitConfig")
        if not self.half_life_s > 0 or not self.burst_factor > 0:
            raise BusArgumentError("times must be above zero", where="LimitConfig")


NEUTRAL: Final = 0.5
"""The reputation of an unknown sender."""
IMPACT_ACCEPTED: Final = 0.004
"""Change of a sender's reputation for an accepted message; a steady sender reaches 0.9."""
IMPACT_INVALID: Final = -0.1
"""Change of a sender's reputation for a rejected message."""


class _Buckets:
    """One key's bucket of messages and its bucket of bytes; they start full."""

    __slots__ = ("_burst_factor", "_rate", "_scale", "bytes", "debtor", "floor", "messages")

    def __init__(self, rate: Rate, scale: float, burst_factor: float, now: float) -> None:
        self._rate, self._scale, self._burst_factor = rate, scale, burst_factor
        messages, size = rate.sizes(burst_factor, scale)
        self.messages = TokenBucket(rate.messages_per_s * scale, messages, messages, now)
        self.bytes = TokenBucket(rate.bytes_per_s * scale, size, size, now)
        self.debtor = b""
        self.floor = 0.0
        """The debt of messages that the last pack of `debtor` has left, as a level."""

    def holds(self, rate: Rate, scale: float, count: float, size: int, now: float) -> bool:
        """Refill at the key's present rate; return whether ``count`` messages of ``size`` fit."""
        if rate is not self._rate or scale != self._scale:  # another policy or reputation
            self._rate, self._scale = rate, scale
            messages, size_max = rate.sizes(self._burst_factor, scale)
            self.messages.resize(rate.messages_per_s * scale, messages)
            self.bytes.resize(rate.bytes_per_s * scale, size_max)
        return (self.messages.refill(now) >= count) & (self.bytes.refill(now) >= size)

    def take(self, count: int, size: int) -> None:
        """Take what `holds` has allowed."""
        self.messages.level -= count
        self.bytes.level -= size

    def is_full(self, now: float) -> bool:
        """Return True when nothing is missing, so that fresh buckets would be the same."""
        messages, size = self.messages, self.bytes
        return messages.refill(now) >= messages.burst and size.refill(now) >= size.burst


class _Demand:
    """The sum of what several messages ask of one bucket."""

    __slots__ = ("count", "rate", "scale", "size")

    def __init__(self, rate: Rate, count: int = 0, size: int = 0) -> None:
        self.rate = rate
        self.scale = 1.0
        self.count = count
        self.size = size
        """Bytes."""


Weighed = tuple[bytes, bytes, int, Rate | None]
"""A message as `RateLimiter.peek` takes it: namespace, sender, bytes, its policy's rate."""


class _Table:
    """The buckets of one layer, oldest use first."""

    def __init__(self, config: LimitConfig, layer: Layer) -> None:
        self.layer = layer
        self._config = config
        self.has_had_debts = False
        """Until a pack has left one, `floor` is 0 for every key."""
        self._rows: OrderedDict[bytes, _Buckets] = OrderedDict()
        self._overflow: dict[int, _Buckets] = {}

    def holds(
        self, key: bytes, rate: Rate, scale: float, size: int, now: float, *, count: float = 1
    ) -> bool:
        row = self._rows.get(key) or self._shared(key)
        if row is None:
            sizes = rate.sizes(self._config.burst_factor, scale)
            return sizes[0] >= count and sizes[1] >= size
        return row.holds(rate, scale, count, size, now)

    def burst(self, rate: Rate, scale: float) -> float:
        """Return the size of a key's bucket of messages."""
        return rate.sizes(self._config.burst_factor, scale)[0]

    def note_pack(self, key: bytes, sender: bytes) -> None:
        """Remember whose pack was just taken."""
        if (row := self._rows.get(key)) is not None:
            row.debtor = sender
            row.floor = min(0.0, row.messages.level)
            self.has_had_debts = True

    def floor(self, key: bytes, sender: bytes, now: float) -> float:
        """Return the level down to which a sender's single messages may take tokens."""
        if (row := self._rows.get(key)) is None or not row.floor or sender == row.debtor:
            return 0.0
        level = row.messages.refill(now)
        row.floor = min(0.0, max(row.floor, level - row.messages.burst))
        return row.floor

    def holds_all(self, demands: dict[bytes, _Demand], now: float) -> bool:
        """Whether each demand fits its key's own bucket, existing or new."""
        rows = self._rows
        free = self._config.keys_max - len(rows)
        for key, demand in demands.items():
            row = rows.get(key)
            if row is None:
                free -= 1
                sizes = demand.rate.sizes(self._config.burst_factor, demand.scale)
                if free < 0 or sizes[0] < demand.count or sizes[1] < demand.size:
                    return False
            elif not row.holds(demand.rate, demand.scale, demand.count, demand.size, now):
                return False
        return True

    def take_all(self, demands: dict[bytes, _Demand], now: float) -> None:
        """Take what `holds_all` has allowed."""
        rows, factor = self._rows, self._config.burst_factor
        for key, demand in demands.items():
            row = rows.pop(key, None)
            if row is None:
                row = _Buckets(demand.rate, demand.scale, factor, now)
            rows[key] = row
            row.take(demand.count, demand.size)

    def lack(
        self, key: bytes, rate: Rate, scale: float, size: int, now: float, *, count: float = 1
    ) -> tuple[float, float, str, float]:
        """Return rate, burst, unit and wait of the bucket (messages or bytes) that waits longer."""
        row = self._rows.get(key) or self._shared(key)
        row = row or _Buckets(rate, scale, self._config.burst_factor, now)
        row.holds(rate, scale, 1, size, now)
        of_messages, of_bytes = row.messages.wait_s(now, count), row.bytes.wait_s(now, size)
        if of_bytes > of_messages:
            return row.bytes.rate, row.bytes.burst, "bytes", of_bytes
        return row.messages.rate, row.messages.burst, "messages", of_messages

    def take(
        self, key: bytes, rate: Rate, scale: float, size: int, now: float, *, count: int = 1
    ) -> None:
        """Take what `holds` has allowed."""
        row = self._rows.get(key)
        if row is None:
            row = self._row_for_new_key(key, rate, scale, now)
        else:
            self._rows.move_to_end(key)
        row.take(count, size)

    def give_back(self, key: bytes, size: int) -> None:
        row = self._rows.get(key) or self._shared(key)
        if row is not None:  # without a row the bucket is full
            row.bytes.add(size)

    def _row_for_new_key(self, key: bytes, rate: Rate, scale: float, now: float) -> _Buckets:
        """Return its own buckets if there is room for them, or else those that it shares."""
        shared = self._shared(key)
        has_room = len(self._rows) < self._config.keys_max or self._evict_full_bucket(now)
        if shared is not None and not has_room:
            return shared
        fresh = _Buckets(rate, scale, self._config.burst_factor, now)
        if shared is not None:  # or the key would get a new burst by moving
            fresh.messages.level, fresh.bytes.level = shared.messages.level, shared.bytes.level
        if has_room:
            self._rows[key] = fresh
        else:
            self._overflow[self._slot(key)] = fresh
        return fresh

    def _shared(self, key: bytes) -> _Buckets | None:
        if len(self._rows) < self._config.keys_max:
            return None
        return self._overflow.get(self._slot(key))

    def _slot(self, key: bytes) -> int:
        return zlib.crc32(key) % self._config.overflow_buckets

    def _evict_full_bucket(self, now: float) -> bool:
        for key in list(islice(self._rows, _EVICTION_CANDIDATES)):
            if self._rows[key].is_full(now):
                del self._rows[key]
                return True
        return False

    def __len__(self) -> int:
        return len(self._rows)


_LayerOfLane = tuple[_Table, bytes, Rate]


class _LaneBuckets:
    """The buckets against which one sender's messages to one namespace are measured.

    It has their keys and not the buckets themselves, so it stays valid when a table drops one.
    """

    __slots__ = ("_layers", "_scaled", "limiter", "sender")

    def __init__(
        self,
        limiter: RateLimiter,
        sender: bytes,
        layers: list[_LayerOfLane],
        scaled: _Table | None,
    ) -> None:
        self.limiter, self.sender, self._layers = limiter, sender, layers
        self._scaled = scaled
        """The layer whose rate follows the sender's reputation, if it applies."""

    def refusing(
        self, size: int, now: float, count: int = 1, *, take: bool, records: int = 0
    ) -> Layer | None:
        """Return the first layer without room for the messages; else ``take`` them from all.

        ``records`` are those in the messages, if they count.
        """
        scaled, records = self._scaled, records or count
        own = 1.0 if scaled is None else self.limiter.reputation.scale(self.sender, now)
        for table, key, rate in self._layers:
            scale = own if table is scaled else 1.0
            needed: float = count
            if records > count or table.has_had_debts:
                needed = self._needed((table, key, rate), scale, count, records, now)
            if not table.holds(key, rate, scale, size, now, count=needed):
                return table.layer
        for table, key, rate in self._layers if take else ():
            cost = count if table.layer is Layer.GLOBAL else records
            table.take(key, rate, own if table is scaled else 1.0, size, now, count=cost)
            if records > count and table.layer is Layer.NAMESPACE:
                table.note_pack(key, self.sender)
        return None

    def _needed(
        self, layer: _LayerOfLane, scale: float, count: int, records: int, now: float
    ) -> float:
        """Return the level that a layer's bucket of messages must have."""
        table, key, rate = layer
        if table.layer is Layer.GLOBAL:  # it protects the relay, whose cost is by signed message
            return count
        if records == count:
            return count + table.floor(key, self.sender, now)
        if count > 1:  # only a single pack may leave a debt
            return records
        return (
            1 if table.layer is Layer.NAMESPACE else max(1, min(records, table.burst(rate, scale)))
        )

    def shortfall(
        self, size: int, now: float, refused: Layer | None, records: int = 1
    ) -> Shortfall | None:
        """See `RateLimiter.shortfall`."""
        own, found = self.limiter.reputation.scale(self.sender, now), []
        for table, key, rate in self._layers:
            scale = own if table is self._scaled else 1.0
            count = self._needed((table, key, rate), scale, 1, records, now)
            lack = table.lack(key, rate, scale, size, now, count=count)
            found.append(Shortfall(table.layer, *lack))
        worst = max(found, key=lambda each: each.wait_s)
        return worst if worst.wait_s else next((e for e in found if e.layer is refused), None)


class RateLimiter:
    """Token buckets in four layers: peer, relay, namespace and sender."""

    def __init__(self, config: LimitConfig | None = None) -> None:
        """Start with full buckets and neutral reputations."""
        self._config = config or LimitConfig()
        self._tables = {layer: _Table(self._config, layer) for layer in Layer}
        self._peers, self._everything, self._namespaces, self._senders = self._tables.values()
        self._trusted_skip_namespaces = Layer.NAMESPACE in self._config.trusted_skip
        self._trusted_skip_senders = Layer.SENDER in self._config.trusted_skip
        self.reputation = Reputation(self._config)
        """The reputation of senders; the caller reports events to it."""

    def admit_peer(self, peer: bytes, size: int, now: float) -> bool:
        """Take one message from a peer's bucket, or report that it is empty."""
        table, rate = self._peers, self._config.peer
        if not table.holds(peer, rate, 1.0, size, now):
            return False
        table.take(peer, rate, 1.0, size, now)
        return True

    def admit_all(self, peer: bytes, count: int, size: int, now: float) -> bool:
        """Take ``count`` messages of ``size`` bytes in all from a peer's bucket, or none."""
        demands = {peer: _Demand(self._config.peer, count, size)}
        if not self._peers.holds_all(demands, now):
            return False
        self._peers.take_all(demands, now)
        return True

    def give_back_peer(self, peer: bytes, size: int) -> None:
        """Refund bytes that `admit_peer` took but were never sent; the message stays counted."""
        self._peers.give_back(peer, size)

    def peek(
        self,
        namespace_id: bytes,
        sender: bytes,
        size: int,
        now: float,
        *,
        namespace_rate: Rate | None = None,
        trusted: bool = False,
    ) -> Layer | None:
        """Return the first layer that would refuse the message, None when all would take it.

        Args:
            namespace_id: The namespace, for a lane its parent.
            sender: The senderPubKey field or its address.
            size: Bytes of header and blob.
            now: Monotonic seconds.
            namespace_rate: What the namespace's policy says.
            trusted: Whether the message comes from a trusted source.

        """
        buckets = self._buckets(namespace_id, sender, namespace_rate, trusted=trusted)
        return buckets.refusing(size, now, take=False)

    def charge(
        self,
        namespace_id: bytes,
        sender: bytes,
        size: int,
        now: float,
        *,
        namespace_rate: Rate | None = None,
        trusted: bool = False,
    ) -> Layer | None:
        """Take the message from every layer, or from none and return the one that refuses."""
        buckets = self._buckets(namespace_id, sender, namespace_rate, trusted=trusted)
        return buckets.refusing(size, now, take=True)

    def fits(self, messages: Iterable[Weighed], now: float, *, trusted: bool = False) -> bool:
        """Return True when `charge_all` would take the messages; nothing is taken."""
        return self._demands(messages, now, trusted=trusted) is not None

    def charge_all(self, messages: Iterable[Weighed], now: float, *, trusted: bool = False) -> bool:
        """Take the messages from every layer and count them as accepted; or take none."""
        found = self._demands(messages, now, trusted=trusted)
        if found is None:
            return False
        by_layer, senders = found
        for table, demands in by_layer.items():
            table.take_all(demands, now)
        for sender, demand in senders.items():
            self.reputation.record(sender, IMPACT_ACCEPTED, now, demand.count)
        return True

    def _demands(
        self, messages: Iterable[Weighed], now: float, *, trusted: bool
    ) -> tuple[dict[_Table, dict[bytes, _Demand]], dict[bytes, _Demand]] | None:
        """Return what the messages ask of each layer, and each sender's; None unless all fits."""
        config = self._config
        whole = _Demand(config.everything)
        namespaces: dict[bytes, _Demand] = {}
        senders: dict[bytes, _Demand] = {}
        for namespace_id, sender, size, given in messages:
            whole.count += 1
            whole.size += size
            own = senders.get(sender) or senders.setdefault(sender, _Demand(config.sender))
            own.count += 1
            own.size += size
            if given is None and trusted and self._trusted_skip_namespaces:
                continue
            rate = given or config.namespace
            shared = namespaces.get(namespace_id) or namespaces.setdefault(
                namespace_id, _Demand(rate)
            )
            if shared.rate is not rate:  # two policies are in force
                return None
            shared.count += 1
            shared.size += size
        found = {self._everything: {b"": whole}}
        if namespaces:
            found[self._namespaces] = namespaces
        if not (trusted and self._trusted_skip_senders):
            found[self._senders] = senders
            for sender, demand in senders.items():
                demand.scale = self.reputation.scale(sender, now)
        for table, demands in found.items():
            if not table.holds_all(demands, now):
                return None
        return found, senders

    def shortfall(
        self,
        namespace_id: bytes,
        sender: bytes,
        size: int,
        now: float,
        *,
        namespace_rate: Rate | None = None,
        refused: Layer | None = None,
        trusted: bool = False,
    ) -> Shortfall | None:
        """Return the limit that delays the message longest; arguments as for `peek`.

        If none does any more, return the layer that has ``refused`` it, or None.
        """
        buckets = self._buckets(namespace_id, sender, namespace_rate, trusted=trusted)
        return buckets.shortfall(size, now, refused)

    def peer_shortfall(self, peer: bytes, size: int, now: float) -> Shortfall:
        """Return the limit by which `admit_peer` refuses."""
        lack = self._peers.lack(peer, self._config.peer, 1.0, size, now)
        return Shortfall(Layer.PEER, *lack)

    def tracked(self, layer: Layer) -> int:
        """Return how many keys have a bucket of their own."""
        return len(self._tables[layer])

    def _buckets(
        self, namespace_id: bytes, sender: bytes, policy: Rate | None, *, trusted: bool
    ) -> _LaneBuckets:
        config = self._config
        layers = [(self._everything, b"", config.everything)]
        if policy or not (trusted and self._trusted_skip_namespaces):
            layers.append((self._namespaces, namespace_id, policy or config.namespace))
        if trusted and self._trusted_skip_senders:
            return _LaneBuckets(self, sender, layers, None)
        layers.append((self._senders, sender, config.sender))
        return _LaneBuckets(self, sender, layers, self._senders)


class Reputation:
    """The reputation of each sender, from 0 to 1."""

    def __init__(self, config: LimitConfig | None = None) -> None:
        """Start with every sender at `NEUTRAL`."""
        self._config = config or LimitConfig()
        self._rows: OrderedDict[bytes, tuple[float, float]] = OrderedDict()

    def value(self, sender: bytes, now: float) -> float:
        """Return the sender's reputation at ``now``."""
        row = self._rows.get(sender)
        if row is None:
            return NEUTRAL
        distance, updated = row[0] - NEUTRAL, row[1]
        halves = max(0.0, now - updated) / self._config.half_life_s
        return NEUTRAL + float(distance * 0.5**halves)

    def record(self, sender: bytes, impact: float, now: float, count: int = 1) -> float:
        """Return the sender's reputation after ``count`` such events; it stays from 0 to 1."""
        value, decay = self.value(sender, now), self._config.event_decay
        for _ in range(count):
            value = NEUTRAL + (value - NEUTRAL) * decay + impact
        value = min(1.0, max(0.0, value))
        if sender not in self._rows and len(self._rows) >= self._config.keys_max:
            oldest = islice(self._rows, _EVICTION_CANDIDATES)
            del self._rows[min(oldest, key=lambda key: abs(self.value(key, now) - NEUTRAL))]
        self._rows[sender] = (value, now)
        self._rows.move_to_end(sender)
        return value

    def scale(self, sender: bytes, now: float) -> float:
        """Return what the sender's limit is multiplied by: 2, 1 or a half."""
        value = self.value(sender, now)
        if value > self._config.good_above:
            return 2.0
        return 0.5 if value < self._config.bad_below else 1.0

    def __len__(self) -> int:
        return len(self._rows)
