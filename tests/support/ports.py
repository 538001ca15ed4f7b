"""Ports for tests that must name one before anybody listens, or keep it over a restart.

A port that was free a moment ago may be the source port of another test's connection by now. The
socket that is kept here is bound and does not listen: Linux gives its port to no connection and to
nobody who asks for port 0, refuses who connects, and lets a listener with SO_REUSEADDR have it.
"""

import atexit
import socket
from contextlib import suppress


def held_port() -> int:
    """Return a port of 127.0.0.1 that only who names it can have, as long as this process lives."""
    holder = socket.socket()
    atexit.register(holder.close)
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    return int(holder.getsockname()[1])


def held_ports(count: int) -> list[int]:
    """Return consecutive ports that are held in the same way."""
    while True:
        ports = range(first := held_port(), first + count)
        with suppress(OSError, OverflowError):
            for port in ports[1:]:
                holder = socket.socket()
                atexit.register(holder.close)
                holder.bind(("127.0.0.1", port))  # without SO_REUSEADDR, so that a held port fails
                holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            return list(ports)
