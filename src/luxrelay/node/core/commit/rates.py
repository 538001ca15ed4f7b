"""A relay's message rates: one lock around the pure limiter, and counters.

A message is admitted by its peer's bucket before it is parsed, looked at before its signature is
verified, and charged after that, so that nobody spends another sender's tokens by claiming its key.
For the same reason only verified messages change a reputation. History that a relay serves is not
limited here, but by the bandwidth of the sync port.

A client's pack counts as its records. A gossiped one counts once, as LP-6422 says: its records were
charged where it was published.

A token that is not limited to topics and a peer that the configuration names are *trusted*: the
operator chose them, so the default rates, which are meant for anybody else, do not apply to them.

Source: LP-6422.
"""

import math
import threading
from collections import Counter
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from luxrelay.bus import Code, MsgHeader, NamespaceId, Verdict
from luxrelay.bus.policy import NamespacePolicy
from luxrelay.bus.rules.limits import (
    IMPACT_ACCEPTED,
    IMPACT_INVALID,
    UNLIMITED,
    Layer,
    LimitConfig,
    Rate,
    RateLimiter,
    _LaneBuckets,
)
from luxrelay.bus.verdict import ACCEPTED, ignore

_LIMITED_PEERS_MAX: Final = 1_024


def rate_of(per_second: int) -> Rate:
    """Return a rate in messages a second; 0 stands for no limit."""
    return Rate(per_second or UNLIMITED)


def policy_rate(policy: NamespacePolicy) -> Rate | None:
    """Return what a namespace's policy allows, if it says; 0 in a policy allows nothing."""
    if not policy.sets_rate:
        return None
    return _rate(policy.messages_per_second, policy.bytes_per_second, policy.burst_messages)


_rate: Final = lru_cache(maxsize=1024)(Rate)
"""A bucket is resized when its rate is another object, so the lanes of a topic share theirs."""


class NodeRates:
    """The four layers of LP-6422, for published and gossiped messages; any thread may call."""

    def __init__(
        self,
        config: LimitConfig,
        clock: Callable[[], float],
        trusts: Callable[[bytes], bool] = lambda _peer: False,
    ) -> None:
        """Start with full buckets; ``clock`` gives monotonic seconds."""
        self.limiter = RateLimiter(config)
        self.config = config
        self._clock = clock
        self._lock = threading.Lock()
        self._refused: Counter[str] = Counter({layer.value: 0 for layer in Layer})
        self._limited_peers: set[bytes] = set()
        self.trusts = trusts
        """Whether a gossip peer is trusted."""

    def _is_unlimited(self, peer: bytes) -> bool:
        return Layer.PEER in self.config.trusted_skip and self.trusts(peer)

    def admit(self, peer: bytes, size: int) -> bool:
        """Take one message of ``size`` bytes from a peer's bucket, or say that it is empty."""
        if self._is_unlimited(peer):
            return True
        with self._lock:
            admitted = self.limiter.admit_peer(peer, size, self._clock())
            if not admitted:
                self._refused[Layer.PEER.value] += 1
                if len(self._limited_peers) < _LIMITED_PEERS_MAX:
                    self._limited_peers.add(peer)
        return admitted

    def take_limited_peers(self) -> set[bytes]:
        """Return the peers that `admit` has refused since the last call."""
        with self._lock:
            found, self._limited_peers = self._limited_peers, set()
        return found

    def admit_all(self, peer: bytes, count: int, size: int) -> bool:
        """Take a number of messages of ``size`` bytes in all; after False, `admit` decides each."""
        if self._is_unlimited(peer):
            return True
        with self._lock:
            return self.limiter.admit_all(peer, count, size, self._clock())

    def peer_answer(self, peer: bytes, size: int) -> Verdict:
        """Return why `admit` refused: how much the peer may send, and when again."""
        with self._lock:
            short = self.limiter.peer_shortfall(peer, size, self._clock())
        return ignore(Code.RATE_LIMITED, short.words())

    def buckets(
        self, parent: NamespaceId, sender: bytes, rate: Rate | None, *, trusted: bool
    ) -> _LaneBuckets:
        """Return a lane's buckets, valid until `limiter` changes; ``rate`` is its policy's."""
        return self.limiter._buckets(parent, sender, rate, trusted=trusted)  # noqa: SLF001

    def judge(self, buckets: _LaneBuckets, size: int, records: int, *, charge: bool) -> Verdict:
        """Return whether one message fits, or else which rate refuses it and when to retry."""
        with self._lock:
            now = self._clock()
            if (layer := buckets.refusing(size, now, take=charge, records=records)) is None:
                return ACCEPTED
            self._refused[layer.value] += 1
            short = buckets.shortfall(size, now, layer, records)
        assert short is not None
        return ignore(Code.RATE_LIMITED, short.words(), short.retry_after_ms)

    def fits(self, buckets: _LaneBuckets, count: int, size: int, records: int) -> bool:
        """Return True when a number of messages of ``size`` bytes in all fit; nothing is taken."""
        with self._lock:
            return buckets.refusing(size, self._clock(), count, take=False, records=records) is None

    def charge_all(self, buckets: _LaneBuckets, count: int, size: int, records: int) -> bool:
        """Take and `record` proven messages; after False nothing is, and `judge` decides each."""
        with self._lock:
            now = self._clock()
            if buckets.refusing(size, now, count, take=True, records=records) is not None:
                return False
            self.limiter.reputation.record(buckets.sender, IMPACT_ACCEPTED, now, count)
            return True

    def record(self, sender: bytes, *, good: bool) -> None:
        """Count what a sender has proven to be its own, for it or against it."""
        with self._lock:
            impact = IMPACT_ACCEPTED if good else IMPACT_INVALID
            self.limiter.reputation.record(sender, impact, self._clock())

    def reconfigure(self, config: LimitConfig) -> None:
        """Go on with other limits: buckets begin full, reputations stay."""
        with self._lock:
            reputation = self.limiter.reputation
            self.limiter = RateLimiter(config)
            self.limiter.reputation = reputation
            self.config = config

    def public(self) -> dict[str, int]:
        """Return the rates in force by their public names; see `message_rates`."""
        return message_rates(self.config)

    def refused(self) -> dict[str, int]:
        """Return how many messages each layer refused."""
        with self._lock:
            return dict(self._refused)


def size_of(header: MsgHeader) -> int:
    """Return what a message weighs: header and payload, bytes."""
    return len(header.encode()) + header.blob_len


LAYERS: Final = tuple(layer.value for layer in Layer)
"""What a message is measured against, as its metric names it."""


def message_rates(config: LimitConfig) -> dict[str, int]:
    """Return the rates and bursts of live messages by their public names; 0 for no limit.

    A rate that trusted sources skip is 0 under its usual name, by which publishers pace themselves,
    and is given with the prefix ``untrusted``. A policy may give its namespace another rate, and a
    sender's reputation doubles or halves its own.
    """
    layers = {
        "peer": (Layer.PEER, config.peer),
        "node": (Layer.GLOBAL, config.everything),
        "namespace": (Layer.NAMESPACE, config.namespace),
        "sender": (Layer.SENDER, config.sender),
    }
    shown: dict[str, int] = {}
    for name, (layer, rate) in layers.items():
        burst = rate.sizes(config.burst_factor, 1.0)[0]
        for part, value in (("MessagesPerS", rate.messages_per_s), ("BurstMessages", burst)):
            shown[name + part] = 0 if math.isinf(value) else int(value)
            if layer in config.trusted_skip:
                shown[f"untrusted{name.title()}{part}"] = shown[name + part]
                shown[name + part] = 0
    return shown
