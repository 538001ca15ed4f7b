"""How long the gateway waits for a client's bytes, and for a client to take its own.

A caller with a token is waited for while bytes move. Without one the time is fixed, because a slow
request would hold memory and a slot at no cost.

The head of a request, the TLS handshake and gRPC calls have fixed deadlines. A token must stay
valid for the whole upload of one message.

Source: docs/reference/failover.md.
"""

from typing import Final

import trio

from luxrelay.bus.model.pacing import MIN_BYTES_PER_S
from luxrelay.node.core.config import GatewayConfig

_BUFFERED_STALLS: Final = 6
"""A proxy takes a megabyte at once, and then nothing until its own client has read it."""


class UploadDeadline:
    """When a body or a message that begins now is too slow; ``known`` if it has a token."""

    def __init__(self, config: GatewayConfig, *, known: bool) -> None:
        self._pause_s = config.request_ms / 1000
        self._known = known
        self.due = trio.current_time() + self._pause_s

    def moved(self, size_bytes: int) -> None:
        """Count bytes that have come; a burst buys no more than ``request_ms`` of silence."""
        if self._known:
            paid = self.due + size_bytes / MIN_BYTES_PER_S
            self.due = min(paid, trio.current_time() + self._pause_s)


def write_timeout_s(config: GatewayConfig, *, known: bool) -> float:
    """Return how long a socket may take nothing of what waits for it."""
    return config.stall_ms / 1000 * (_BUFFERED_STALLS if known else 1)
