"""Keeps configured peers connected, dialling again after each loss."""

import logging
import random
from collections.abc import Sequence
from typing import Final

import trio

from luxrelay.base.pause import doubled, jittered
from luxrelay.errors import AddressError, NetError
from luxrelay.gossip import (
    PeerId,
)
from luxrelay.node.net.book import KEPT_MAX
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.stats import DriverCounters

_LOGGER: Final = logging.getLogger("luxrelay.net")
_LOUD_AT: Final = 10
"""The first failure and the one with this number are warnings; the others are logged at debug."""


class Redialler:
    """Dials a lost peer after a while that doubles, with jitter so that nodes do not march in step.

    Args:
        host: The host that dials.
        config: `redial_min_s`, `redial_max_s`, `redial_down_s`, `steady_s`.
        rng: The jitter: between half of the while and all of it.
        counters: Where dials are counted.

    """

    def __init__(
        self, host: RelayHost, config: NetConfig, rng: random.Random, counters: DriverCounters
    ) -> None:
        self._host = host
        self._config = config
        self._rng = rng
        self._counters = counters
        self._followed: dict[PeerId, tuple[str, ...]] = {}
        self._news: dict[PeerId, trio.Event] = {}

    async def keep(self, addresses: Sequence[str], peer: PeerId) -> None:
        """Keep a peer connected, redialling it with exponential backoff.

        Args:
            addresses: All that the configuration names for the peer; each dial tries them in turn.
            peer: The id that must answer there.

        """
        lost = failures = 0
        while True:
            if not self._host.is_connected(peer):
                try:
                    await self._host.dial(*self._followed.get(peer, ()), *addresses)
                except (NetError, AddressError) as error:
                    self._counters.dials_failed += 1
                    failures += 1
                    _LOGGER.log(
                        logging.WARNING if failures in (1, _LOUD_AT) else logging.DEBUG,
                        "peer cannot be reached",
                        extra={"fields": {"failures": failures, "reason": str(error)}},
                    )
                else:
                    self._counters.dials += 1
                    failures = 0
            began = trio.current_time()
            while self._host.is_connected(peer):
                await self._host.wait_changed()
            if trio.current_time() - began >= self._config.steady_s:
                lost = 0
            lost += 1
            delay = doubled(self._config.redial_min_s, lost, self._config.redial_max_s)
            if failures:
                delay = min(delay, max(self._config.redial_down_s, self._config.redial_min_s))
            with trio.move_on_after(jittered(delay, self._rng)):
                await self._news.setdefault(peer, trio.Event()).wait()
                lost = 0
            self._news.pop(peer, None)

    def follow(self, peer: PeerId, addresses: Sequence[str]) -> None:
        """Record a configured peer's new addresses, and dial them first and at once.

        Its earlier addresses, up to `KEPT_MAX` in all, and the configured ones stay as fallbacks.
        """
        known = self._followed.get(peer, ())
        if tuple(addresses) != known[: len(addresses)]:
            self._followed[peer] = tuple(dict.fromkeys([*addresses, *known]))[:KEPT_MAX]
            self._news.setdefault(peer, trio.Event()).set()
