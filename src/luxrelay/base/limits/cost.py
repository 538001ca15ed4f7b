"""`CostMeter`: CPU budgets of callers, over all ports together.

Theory of operation
===================

*Decides*: whether a caller's work may begin now, or how many seconds it must wait.

*Does not know*: ports, threads, clocks. Its inputs are the payer, the cost and the time.

*Units*: microseconds of CPU time. `Price` was measured on a reference machine, and `metering`
scales it to this one, so that a budget is the same fraction of a core everywhere. A port charges an
upper bound **before** the work and settles the difference after it. Work is charged by its measured
time where possible, otherwise by `Price`.

*Payers*: a verified token or certificate has its own bucket. Any other caller (a peer id is free to
make, so it does not count) pays from three: those of its address (IPv6: /64), of its /16 (IPv6:
/48), and of all unauthenticated callers together. An end user's token has a bucket as large as that
of an address, wherever it calls from, and all end users share one as large as that of a token.

*Shares*: distinguishable callers at one address (a connected peer, a subscription) each have a
`BudgetShare`, a small bucket of their own. The share pays first, and borrows the rest from the
address's buckets while these are not in debt. So a caller waits only when it has used up its own
share, whatever its neighbours do. A share starts empty and leaves its debt to the address, so
opening new ones gains nothing.

*Traffic*: buckets refill with time, and also by the cost of delivering each stored message once. So
a reader that takes batches can keep up with any rate of messages.

*Rule*: work may begin while none of the payer's buckets is in debt. So a single request may have
any cost, and a bucket is overdrawn by at most the requests that run concurrently.

*Results*: `take` may return a wait; `settle` never does.

*Timers*: none.

*Bounds*: `CostConfig`; the payer that has been idle longest is forgotten. The code that opens a
share closes it, so the limits on connections and subscriptions also bound the shares.

*Related code*: `metering` (lock, clock, machine speed) and ``make nightly PART=strangers``, which
measures the cost that the prices do not cover.

Source: decisions P33, P34; architecture, rule 4.

Does no I/O.
"""

import math
from collections import OrderedDict
from dataclasses import dataclass, fields
from enum import IntEnum
from ipaddress import IPv4Address, ip_address
from typing import Final

from luxrelay.base.settings.field import MICROSECONDS, setting
from luxrelay.base.token_bucket import TokenBucket
from luxrelay.errors import SyncArgumentError

_EVERYBODY: Final = "strangers"
_POOL: Final = "pool"
_USERS: Final = "users"
USER: Final = "user:"
"""Begins the name of an end user's `Payer`."""
_SUBSCRIBERS: Final = "subscribers"
UNKNOWN: Final = "?"
"""The payer name for a host that is not an IP address."""


class Price(IntEnum):
    """Estimated costs of work, in microseconds of CPU time."""

    CALL = 1_200
    """A gRPC call or HTTP request, without its reads; half of the inbound cost is inside gRPC."""
    REQUEST = 1_000
    """A request on an open stream, without its contents."""
    MESSAGE = 200
    """A publish, credit or report frame of an open WebSocket, without its contents."""
    NAME = 15
    """Checking and hashing a topic's name or a lane's id that a frame gives."""
    CONNECTION = 1_000
    """Accepting and closing a connection; for gRPC, including its greeting."""
    HANDSHAKE = 3_000
    """A TLS handshake, in addition to the connection; it takes several turns on cold caches."""
    GRPC_HANDSHAKE = 1_500
    """A TLS handshake inside gRPC, which takes no turns of the event loop."""
    STREAMED = 100
    """A frame of a gRPC response stream, however small."""
    TURN = 200
    """A read of the store, before the size of its result is known."""
    RANGE = 12
    """A range of a reconciliation message."""
    SET = 5_000
    """The set that a reconciliation compares, before its size is known."""
    FRAME = 15
    """A WebSocket frame; an empty one costs as much."""
    PONG = 120
    """The answer to a ping, in addition to its frame."""
    ROW = 15
    """A message that is read for a subscriber."""
    JSON = 250
    """Parsing a kibibyte of the densest JSON."""
    SIGNATURE = 150
    """Verifying a published message's signature; not charged if the message is accepted."""
    KZG = 1_500
    """Verifying KZG proofs: once for the blob, and once for each of its polynomials."""
    REFUSED = 400
    """A gRPC call that is refused, or cancelled while its caller was over budget."""
    SENT = 60
    """A kibibyte of the smallest frames, sent to gRPC by an unauthenticated client."""
    PIECE = 50
    """The minimum for one socket read from an unauthenticated gRPC client."""
    READ = 140
    """One socket read from a gateway client, however small."""
    MEGABYTE = 6_000
    """Sending or receiving a mebibyte, without processing it."""


def price_of_bytes(size: int) -> float:
    """Return the cost of transferring ``size`` bytes, in microseconds."""
    return size * Price.MEGABYTE / (1 << 20)


def price_of_delivery(count: int, size: int) -> float:
    """Return the cost of delivering messages and payload bytes to one reader, in microseconds."""
    # JSON doubles the bytes, and encoding or encrypting them costs as much again as sending.
    return 2 * count * Price.ROW + 3 * price_of_bytes(size)


def price_of_sent(size: int) -> float:
    """Return the cost of ``size`` bytes from an unauthenticated gRPC client, in microseconds."""
    return size * Price.SENT / 1024


def price_of_piece(size: int) -> float:
    """Return the cost of one socket read from an unauthenticated gRPC client, in microseconds.

    A read may contain many requests. Refund each with `price_of_sent`, whose sum never exceeds
    this.
    """
    return max(float(Price.PIECE), price_of_sent(size)) if size else 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CostConfig:
    """How much CPU time callers may cost; a rate of 0 means no limit."""

    stranger_us_per_s: float = setting(
        40_000.0, key="sync.stranger_ms_per_s", unit="ms/s", high=100_000, scale=MICROSECONDS
    )
    """CPU budget of the unauthenticated clients at one address (IPv6: /64), not counting the
    delivery of new messages. A /16 gets four times this, and all of them together ten times. Relays
    that are not configured share a second such budget, and each connected peer has a quarter for
    itself. Each end user's token has this budget too. 0 for no limit."""
    stranger_burst_us: float = setting(
        1_000_000.0,
        key="sync.stranger_burst_ms",
        unit="ms",
        low=1,
        high=3_600_000,
        scale=MICROSECONDS,
    )
    """CPU time that such an address may use in a burst."""
    known_us_per_s: float = setting(
        10_000_000.0, key="sync.known_ms_per_s", unit="ms/s", high=100_000, scale=MICROSECONDS
    )
    """CPU budget of one token, verified certificate or known host; 0 for no limit. Work is charged
    by estimate, which can exceed its cost, so the default is well above one core."""
    group_factor: float = 4.0
    """The budget of a /16 (IPv6: /48), as a multiple of that of one address."""
    strangers_factor: float = 10.0
    """The budget of all unauthenticated callers together, as a multiple of that of one address."""
    payers_max: int = 4_096
    """Payers remembered; the one idle longest is forgotten."""
    wait_max_s: float = 2.0
    """A caller that would have to wait longer is refused."""
    waiting_max: int = 32
    """The most calls that wait for a budget at once; further ones are refused."""

    def __post_init__(self) -> None:
        """Validate the fields."""
        for each in fields(self):
            low = 0.0 if each.name.endswith("_per_s") or each.name == "waiting_max" else 1e-9
            if not getattr(self, each.name) >= low:
                raise SyncArgumentError(f"{each.name} must be positive", where="CostConfig")


@dataclass(frozen=True, slots=True)
class Payer:
    """The account that work is charged to."""

    name: str
    """Token, key, or address."""
    known: bool = False
    """It has a verified token or certificate."""
    share: bytes = b""
    """Names one caller at the address. Without an open share of that name, the address pays."""

    @classmethod
    def at(cls, host: str) -> Payer:
        """Return the payer for an address; all hosts that are not IP addresses share one."""
        try:
            address = ip_address(host.partition("%")[0])
        except ValueError:
            return cls(UNKNOWN)
        mapped = getattr(address, "ipv4_mapped", None) or address
        if isinstance(mapped, IPv4Address):
            return cls(str(mapped))
        return cls(f"{mapped.exploded[:19]}::/64")

    @property
    def user(self) -> bool:
        """Whether it has an end user's token."""
        return self.name.startswith(USER)

    @property
    def group(self) -> str:
        """The /16 or /48 of an address; all end users are one group."""
        if self.user:
            return _USERS
        if ":" in self.name:
            return f"{self.name[:14]}::/48"
        return ".".join(self.name.split(".")[:2]) + "/16"


@dataclass(slots=True)
class _Bucket(TokenBucket):
    """A bucket that is also refilled by the messages that the node stores."""

    copies: float = 0.0
    """How many deliveries of each stored message it earns."""
    traffic_us: float = 0.0
    """The meter's total at the last refill."""

    def refill_with_traffic(self, traffic_us: float, now: float) -> None:
        self.refill(now)
        self.add(self.copies * (traffic_us - self.traffic_us))
        self.traffic_us = traffic_us


@dataclass(frozen=True, slots=True, kw_only=True)
class BudgetShare:
    """One caller's own budget, as fractions of its address's rate and burst."""

    rate: float
    burst: float = 0.25
    copies: float = 0.0
    """How many deliveries of each stored message it earns."""


class CostMeter:
    """Token buckets of CPU time; see the module docstring."""

    def __init__(self, config: CostConfig) -> None:
        self.config = config
        self._buckets: OrderedDict[str, _Bucket] = OrderedDict()
        self._shares: dict[Payer, _Bucket] = {}
        self._pooled: set[Payer] = set()
        self._traffic_us = 0.0
        self.spent_us = 0.0
        """Total cost of unauthenticated callers, in microseconds; `settle` may lower it."""

    def take(self, payer: Payer, cost_us: float, now: float) -> float:
        """Charge ``cost_us`` and return 0, or return the seconds to wait and charge nothing."""
        own = self._own(payer, now)
        if own is None or own.level < 0:
            buckets = self._of(payer, now)
            if wait := max([each.wait_s(now) for each in buckets], default=0.0):
                return wait if own is None else min(wait, own.wait_s(now))
            if own is None:
                self._charge(payer, buckets, cost_us, now)
                return 0.0
            _move_debt(own, buckets, now)
        self._charge(payer, [own], cost_us, now)
        return 0.0

    def settle(self, payer: Payer, more_us: float, now: float) -> None:
        """Charge the cost beyond what `take` charged; a negative amount is a refund."""
        self._charge(payer, self._paying(payer, now), more_us, now)

    def owed_us(self, payer: Payer, now: float) -> float:
        """Return the debt of the payer's own bucket, in microseconds."""
        buckets = self._paying(payer, now)
        return max(0.0, -buckets[0].refill(now)) if buckets else 0.0

    def stored(self, delivery_us: float) -> None:
        """Credit newly stored messages, given the cost of delivering them once."""
        self._traffic_us += delivery_us

    def open_share(self, payer: Payer, share: BudgetShare, now: float) -> None:
        """Give a caller without a token an empty bucket of its own, until `close_share`."""
        config = self.config
        if config.stranger_us_per_s and not payer.known:
            rate, burst = config.stranger_us_per_s, config.stranger_burst_us
            self._shares[payer] = _Bucket(
                rate * share.rate, burst * share.burst, 0.0, now, share.copies, self._traffic_us
            )

    def close_share(self, payer: Payer, now: float) -> None:
        """Remove a share, and move its debt to the buckets that it borrows from."""
        own = self._own(payer, now)
        if own is not None:
            _move_debt(own, self._of(payer, now), now)
            del self._shares[payer]
            self._pooled.discard(payer)

    def pool(self, payer: Payer) -> None:
        """Make a share borrow from a common pool, sized by `strangers_factor`, not its address."""
        if payer in self._shares:
            self._pooled.add(payer)

    def earn(self, payer: Payer, earned_us: float, now: float) -> None:
        """Credit a subscription's share with the cost of delivering new messages.

        Subscriptions are free to open. So all of them together earn at most the budget of one
        token, and those of one address half of that.
        """
        own = self._own(payer, now)
        if own is None:
            return
        rate = self.config.known_us_per_s or math.inf
        limits = (
            self._bucket(f"{_SUBSCRIBERS} {payer.name}", rate / 2, rate / 2, now),
            self._bucket(_SUBSCRIBERS, rate, rate, now),
        )
        if not any(each.wait_s(now) for each in limits):
            added = own.add(earned_us)
            for each in limits:
                each.take(added, now)

    @property
    def payers(self) -> int:
        """The number of buckets in memory."""
        return len(self._buckets) + len(self._shares)

    def _charge(self, payer: Payer, buckets: list[_Bucket], cost_us: float, now: float) -> None:
        for each in buckets:
            each.take(cost_us, now)
        if not (payer.known or payer.user):
            self.spent_us += cost_us

    def _own(self, payer: Payer, now: float) -> _Bucket | None:
        own = self._shares.get(payer) if payer.share else None
        if own is not None:
            own.refill_with_traffic(self._traffic_us, now)
        return own

    def _paying(self, payer: Payer, now: float) -> list[_Bucket]:
        own = self._own(payer, now)
        return self._of(payer, now) if own is None else [own]

    def _of(self, payer: Payer, now: float) -> list[_Bucket]:
        config = self.config
        if payer.known:
            rate = config.known_us_per_s
            return [self._bucket(payer.name, rate, rate, now)] if rate else []
        rate, burst = config.stranger_us_per_s, config.stranger_burst_us
        if not rate:
            return []
        if payer.user:
            own = self._bucket(payer.name, rate, burst, now, 1.0)
            total = config.known_us_per_s or math.inf
            return [own, self._bucket(_USERS, total, total, now)]
        levels = (
            [(_POOL, config.strangers_factor)]
            if payer.share and payer in self._pooled
            else [
                (payer.name, 1.0),
                (payer.group, config.group_factor),
                (_EVERYBODY, config.strangers_factor),
            ]
        )
        # Ten deliveries of each message would cost a busy node more than storing it.
        return [
            self._bucket(name, rate * factor, burst * factor, now, min(factor, config.group_factor))
            for name, factor in levels
        ]

    def _bucket(
        self, name: str, rate: float, burst: float, now: float, copies: float = 0.0
    ) -> _Bucket:
        bucket = self._buckets.get(name)
        if bucket is None:
            bucket = _Bucket(rate, burst, burst, now, copies, self._traffic_us)
            self._buckets[name] = bucket
            if len(self._buckets) > self.config.payers_max:
                self._buckets.popitem(last=False)
        elif copies:
            bucket.refill_with_traffic(self._traffic_us, now)
        self._buckets.move_to_end(name)
        return bucket


def _move_debt(own: _Bucket, lenders: list[_Bucket], now: float) -> None:
    if own.level < 0:
        for each in lenders:
            each.take(-own.level, now)
        own.level = 0.0
