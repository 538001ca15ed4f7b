"""The rate limits and the CPU budget of clients.

Each token or address has one bucket of requests and one of published bytes. WebSocket messages
count as requests, and a request that is refused before its caller is known counts for its address.
A token of the operator takes from its buckets in advance, for many requests at once.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache
from ipaddress import ip_address
from typing import Final

import trio

from luxrelay.base.limits.cost import USER, Payer, Price
from luxrelay.base.limits.metering import PAYER, SharedMeter
from luxrelay.bus.constants import MIN_HEADER_BYTES
from luxrelay.bus.model.rates import Exceeded
from luxrelay.bus.rules.limits import LimitConfig, Rate, RateLimiter
from luxrelay.errors import GatewayError
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.limits.cpu_account import CpuAccount, OperatorAccount, UserInDebtError
from luxrelay.node.core.limits.refusals import RefusalLog

_IPV4_BYTES: Final = 4
_PREFIX_BYTES: Final = 8
"""Bytes of an IPv6 /64."""
PAYERS_KEPT: Final = 4_096
"""Size of the cache of payers."""
_ADVANCE_S: Final = 0.001
"""An advance is what a rate allows in this time, so a low rate has none and stays exact."""


class Rates:
    """Buckets of every caller; used from the loop only, and with the loop's clock."""

    def __init__(self, config: GatewayConfig, meter: SharedMeter | None = None) -> None:
        """Start with full buckets; ``meter`` counts what callers cost on all ports."""
        self._config = config
        self._meter = meter
        self._limiters: dict[tuple[float, float], RateLimiter] = {}
        self._operators: dict[str, OperatorAccount] = {}
        """Maps the names of the operators' payers to their accounts."""
        self.refusals = RefusalLog()
        """Logs why callers were refused, over HTTP and gRPC."""

    def request(
        self, caller: Caller, now: float, cost_us: float = Price.CALL, *, user_waits: bool = False
    ) -> None:
        """Charge one request to the caller's rate.

        Raises:
            GatewayError: there is none left (``gateway.rate``).
            UserInDebtError: with ``user_waits``, an end user is over the CPU budget.

        """
        per_s = caller.requests_per_s or self._config.requests_per_s
        limit = "the token's requests_per_s" if caller.requests_per_s else "gateway.requests_per_s"
        untrusted = not (caller.trusted or caller.requests_per_s)
        if untrusted and self._config.anonymous_requests_per_s < per_s:
            per_s, limit = self._config.anonymous_requests_per_s, "gateway.anonymous_requests_per_s"
        limiter = self._take((per_s, math.inf), caller, 0, now, limit)
        if user_waits and caller.user and (account := self.account(caller)).try_charge(0):
            raise UserInDebtError(account)
        self._charge(caller, cost_us)
        own, advance = self._operator(caller), int(per_s * _ADVANCE_S)
        is_due = own is not None and not own.requests and advance > 1
        if own and is_due and limiter.admit_all(caller.key, advance, 0, now):
            own.requests = advance

    def request_of(self, address: bytes) -> None:
        """Charge one request to a caller known only by its address; raises as `request`."""
        self.request(Caller(key=address, scopes=frozenset()), trio.current_time())

    def account(self, caller: Caller) -> CpuAccount:
        """Return where a caller's CPU time is charged."""
        return self._operator(caller) or CpuAccount(self._meter, payer_of(caller))

    def priced_us(self, cpu_s: float) -> float:
        """Return what an amount of CPU time costs a caller."""
        return 0.0 if self._meter is None else self._meter.priced_us(cpu_s)

    def _operator(self, caller: Caller) -> OperatorAccount | None:
        if not caller.name or caller.topics is not None:
            return None
        payer = _payer(caller.key, known=True)
        if (own := self._operators.get(payer.name)) is None:
            if len(self._operators) >= PAYERS_KEPT:
                self._operators.clear()
            own = self._operators[payer.name] = OperatorAccount(self._meter, payer)
        return own

    def _charge(self, caller: Caller, cost_us: float) -> None:
        wait_s = self.account(caller).try_charge(cost_us)
        if wait_s and self._meter is not None:
            raise _too_fast(self._meter.refuse(payer_of(caller), wait_s), wait_s, Exceeded.CPU)

    def connected(self, host: str) -> float:
        """Charge a connection; return the seconds until its address is within budget, or 0."""
        if self._meter is None:
            return 0.0
        payer = Payer.at(host)
        handshake_us = Price.HANDSHAKE * bool(self._config.tls_certificate)
        wait_s = self._meter.take(payer, Price.CONNECTION + handshake_us)
        if wait_s:  # only a handshake shows whether it has a token, so with TLS it is served later
            cost_us = Price.CONNECTION + handshake_us if handshake_us else Price.REFUSED
            self._meter.charge_refused(payer, cost_us)
        return wait_s

    def proved(self, host: str, user: bytes = b"") -> None:
        """Refund a connection's cost to its address once it shows a token; an end user pays it."""
        if self._meter is not None:
            handshake_us = Price.HANDSHAKE * bool(self._config.tls_certificate)
            self._meter.settle(Payer.at(host), -Price.CONNECTION - handshake_us)
            if user:
                self._meter.settle(_user_payer(user), Price.CONNECTION + handshake_us)

    @contextmanager
    def subscription(self, caller: Caller) -> Iterator[Caller]:
        """Yield the caller of a long-lived stream, which pays from a share of its own."""
        if self._meter is None:
            yield caller
            return
        with self._meter.subscription(payer_of(caller)) as payer:
            PAYER.set(payer)
            yield replace(caller, share=payer.share)

    def read(self, payer: Payer, count: int) -> float:
        """Charge reads; if their payer was in debt, return the seconds until it is not."""
        cost_us = count * Price.READ
        if count > 0 and (own := self._operators.get(payer.name)) and not own.try_charge(cost_us):
            return 0.0
        if self._meter is None or (count > 0 and not self._meter.take(payer, cost_us)):
            return 0.0
        # `charge_refused` caps the debt. The first reads of each request never wait, so uncapped
        # they would drain the budgets that the address shares with others.
        if count > 0:
            self._meter.charge_refused(payer, cost_us)
        else:
            self._meter.settle(payer, cost_us)
        return self._meter.take(payer, 0.0)

    def signatures(self, caller: Caller, size: int) -> float:
        """Charge in advance for as many signatures as fit into ``size``; return the charge.

        The caller refunds those of accepted messages, so only invalid and repeated ones cost.

        Raises:
            GatewayError: the caller has cost too much (``gateway.rate``).

        """
        count = min(self._config.publish_items_max, 1 + size // MIN_HEADER_BYTES)
        self._charge(caller, count * Price.SIGNATURE)
        return float(count * Price.SIGNATURE)

    def publish(self, caller: Caller, size: int, now: float) -> None:
        """Charge published bytes to the caller's rate.

        Raises:
            GatewayError: there are not as many left (``gateway.rate``).

        """
        own = self._operator(caller)
        if own and own.prepaid_bytes(size):
            return
        bytes_per_s = caller.publish_bytes_per_s or self._config.publish_bytes_per_s
        whose = "the token's " if caller.publish_bytes_per_s else "gateway."
        limit = f"{whose}publish_bytes_per_s"
        limiter = self._take((math.inf, bytes_per_s), caller, size, now, limit)
        advance = int(bytes_per_s * _ADVANCE_S)
        if own and size < advance and limiter.admit_all(caller.key, 0, advance, now):
            own.size_bytes += advance

    def _take(
        self, rate: tuple[float, float], caller: Caller, size: int, now: float, limit: str
    ) -> RateLimiter:
        """Charge the bucket for ``rate`` (requests, bytes); ``limit`` names it in a refusal."""
        limiter = self._limiters.get(rate)
        if limiter is None:
            limits = LimitConfig(peer=Rate(*rate), keys_max=self._config.rate_keys_max)
            limiter = self._limiters[rate] = RateLimiter(limits)
        if not limiter.admit_peer(caller.key, size, now):
            what = Exceeded.BYTES if size else Exceeded.REQUESTS
            short = limiter.peer_shortfall(caller.key, size, now)
            allowed = f"{short.per_s:,.15g} are allowed, burst {short.burst:,.15g}"
            wait_ms = short.retry_after_ms
            again = f"again in {wait_ms:,} ms" if wait_ms else f"{size:,} never fit"
            why = f"too many {what} a second: {allowed}; {again}"
            raise _too_fast(why, short.wait_s, what if wait_ms else Exceeded.BURST, limit)
        return limiter


def _too_fast(why: str, wait_s: float, exceeded: Exceeded, limit: str = "") -> GatewayError:
    error = GatewayError(why, where=limit, code="gateway.rate")
    error.retry_after_ms = 0 if math.isinf(wait_s) else max(1, math.ceil(wait_s * 1000))
    error.exceeded = exceeded
    return error


def payer_of(caller: Caller) -> Payer:
    """Return what a caller's work is charged to: its token, or its address."""
    if caller.user and not caller.reads_in_bulk:
        return _user_payer(caller.key, caller.share)
    return _payer(caller.key, bool(caller.name), caller.share)


def _user_payer(key: bytes, share: bytes = b"") -> Payer:
    return Payer(f"{USER}{key.hex()}", share=share)


@lru_cache(maxsize=PAYERS_KEPT)
def _payer(key: bytes, known: bool, share: bytes = b"") -> Payer:
    if share:
        return replace(_payer(key, known), share=share)
    if known:
        return Payer(f"token:{key.hex()}", known=True)
    if len(key) == _IPV4_BYTES:
        return Payer.at(str(ip_address(key)))
    if len(key) == _PREFIX_BYTES:
        return Payer.at(str(ip_address(key + bytes(8))))
    return Payer.at("")
