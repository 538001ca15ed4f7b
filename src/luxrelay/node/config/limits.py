"""The settings of ``[limits]``: rates of live messages."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from luxrelay.base.settings.field import setting
from luxrelay.bus.rules.limits import Layer, LimitConfig
from luxrelay.node.core.commit.rates import rate_of

_LIBRARY: Final = LimitConfig()


@dataclass(frozen=True, slots=True, kw_only=True)
class RateLimits:
    """The rates as the file gives them."""

    peer_messages_per_s: int = setting(
        int(_LIBRARY.peer.messages_per_s),
        key="limits.peer_messages_per_s",
        unit="messages/s",
        high=10_000_000,
        reloadable=True,
    )
    """Rate of live messages from one gossip peer; 0 for no limit. Unless it is set, it
    does not apply to peers that the configuration names."""
    node_messages_per_s: int = setting(
        int(_LIBRARY.everything.messages_per_s),
        key="limits.node_messages_per_s",
        unit="messages/s",
        high=10_000_000,
        reloadable=True,
    )
    """Rate of live messages from all sources together, in which a pack is one; 0 for no limit."""
    namespace_messages_per_s: int = setting(
        500,
        key="limits.namespace_messages_per_s",
        unit="messages/s",
        high=10_000_000,
        reloadable=True,
    )
    """Rate of live messages in one namespace with its lanes, unless its policy_file sets one; 0 for
    no limit. Keep it at or below half of peer_messages_per_s. Unless it is set, it does not apply
    to the operator's tokens and to peers that the configuration names."""
    sender_messages_per_s: int = setting(
        500, key="limits.sender_messages_per_s", unit="messages/s", high=10_000_000, reloadable=True
    )
    """Rate of live messages from one sender; a good reputation doubles it and a bad one halves it.
    0 for no limit. Unless it is set, it does not apply to the operator's tokens and to peers that
    the configuration names."""
    burst_s: int = setting(
        int(_LIBRARY.burst_factor),
        key="limits.burst_s",
        unit="seconds",
        low=1,
        high=3600,
        reloadable=True,
    )
    """Size of a burst, in seconds at each rate."""

    def limit_config(self, is_set: Callable[[str], bool]) -> LimitConfig:
        """Return the rate limiter's configuration; a key that ``is_set`` limits all sources."""
        layers = (Layer.PEER, Layer.NAMESPACE, Layer.SENDER)
        skip = [each for each in layers if not is_set(f"limits.{each.value}_messages_per_s")]
        return LimitConfig(
            peer=rate_of(self.peer_messages_per_s),
            everything=rate_of(self.node_messages_per_s),
            namespace=rate_of(self.namespace_messages_per_s),
            sender=rate_of(self.sender_messages_per_s),
            burst_factor=self.burst_s,
            trusted_skip=frozenset(skip),
        )
