"""How many connections and subscribers a gateway takes, from its settings and its descriptors."""

from typing import Final, NamedTuple

from luxrelay.base.limits.descriptors import descriptors_max
from luxrelay.node.core.config import GatewayConfig

CONNECTIONS: Final = 512
SUBSCRIBERS: Final = 10_000
ANONYMOUS_SUBSCRIBERS: Final = 256
RESERVED_DESCRIPTORS: Final = 2_048
"""Descriptors kept from subscribers: for the store, peers, listeners and plain requests."""


class Capacity(NamedTuple):
    """The limits of a gateway, with those that are 0 in its settings filled in."""

    connections: int
    subscribers: int
    anonymous_subscribers: int
    warning: str
    """Says that the descriptor limit is too low for the subscribers; empty if it is not."""

    @classmethod
    def of(cls, config: GatewayConfig, descriptors: int | None = None) -> Capacity:
        """Return the limits for ``descriptors``, by default those that this process may open."""
        descriptors = descriptors or descriptors_max()
        wanted = config.subscribers_max or SUBSCRIBERS
        fitting = max(ANONYMOUS_SUBSCRIBERS, descriptors - RESERVED_DESCRIPTORS)
        subscribers = config.subscribers_max or min(SUBSCRIBERS, fitting)
        anonymous = config.anonymous_subscribers_max or config.subscribers_max
        warning = (
            f"a limit of {descriptors:,} open files has room for {fitting:,} subscribers, not"
            f" {wanted:,}; raise it to {wanted + RESERVED_DESCRIPTORS:,} (ulimit -n, LimitNOFILE)"
        )
        return cls(
            connections=config.connections_max or CONNECTIONS,
            subscribers=subscribers,
            anonymous_subscribers=min(subscribers, anonymous or ANONYMOUS_SUBSCRIBERS),
            warning=warning if fitting < wanted else "",
        )
