"""The public import path of the Yamux multiplexer in `luxrelay._relay.net._libp2p.yamux`."""

from luxrelay._relay.net._libp2p.yamux import (
    CREDIT_BYTES,
    CREDIT_WAIT_S,
    GuardedStream,
    GuardedYamux,
    MuxCounters,
)

__all__ = ["CREDIT_BYTES", "CREDIT_WAIT_S", "GuardedStream", "GuardedYamux", "MuxCounters"]
