"""Listening sockets with a separate, rate-limited accept queue for each group of source addresses.

Theory of operation
-------------------
*Why*: a client that connects and disconnects as fast as it can costs the listener an accept each
time. A rate limit bounds that, but with one queue all other clients would wait behind the flood. So
the port has `QUEUES` sockets, and the kernel sorts connections into them by source address (IPv6:
/64), using a small BPF program (`SO_ATTACH_REUSEPORT_CBPF`) with fresh random constants. Each queue
has its own `AcceptPace`, so a flood from one address fills only one queue.

*Descriptors*: each queue uses one; a process with a low limit gets fewer queues (`queues`).

*Other systems*: without such programs there is one queue, with the same rate.

*A port in use stays an error*: the sockets of a group share their port, so it is first bound
exclusively as a check.

Source: architecture, rule 4.
"""

import ctypes
import random
import socket
import struct
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from luxrelay.base.token_bucket import TokenBucket

QUEUES: Final = 64
"""The most queues of one port, a power of two; one address in this many shares a flood's queue."""
_DESCRIPTORS_A_QUEUE: Final = 64
"""A port gets one queue for this many allowed descriptors, so that six ports use a tenth of
them."""
AT_ONCE: Final = 32
"""The burst of a queue's accept rate."""
_ATTACH: Final = 51
"""``SO_ATTACH_REUSEPORT_CBPF`` of Linux."""
_NET: Final = 0xFFF0_0000
"""Where a program finds the IP header (``SKF_NET_OFF``)."""
_WORD: Final = 0xFFFF_FFFF
_DRAWN: Final = random.SystemRandom()
ROUNDS: Final = 3
"""Rounds of the address hash; after only one, the addresses of a network fell into four queues."""


class AcceptPace:
    """The accept rate of one queue.

    Args:
        per_s: Connections a second.
        at_once: The burst after an idle time.
        slower: Returns this machine's slowness relative to the reference machine. A slower one
            accepts fewer, so that a flood costs the same share of a core.

    """

    __slots__ = ("_bucket", "_slower")

    def __init__(
        self,
        per_s: float,
        at_once: int = AT_ONCE,
        *,
        slower: Callable[[], float] = lambda: 1.0,
    ) -> None:
        self._bucket = TokenBucket.full(per_s, at_once)
        self._slower = slower

    def took(self, now: float) -> None:
        """Count a connection that was accepted at ``now``, monotonic seconds."""
        self._bucket.take(max(1.0, self._slower()), now)

    def pause(self, now: float, pause_s: float) -> None:
        """Accept none for ``pause_s`` seconds."""
        self._bucket.level = min(self._bucket.refill(now), -pause_s * self._bucket.rate)

    def wait_s(self, now: float) -> float:
        """Return the seconds until the next may be accepted; 0 for now."""
        return self._bucket.wait_s(now)


def queues() -> int:
    """Return how many queues a port has: fewer where the process may open few descriptors."""
    if sys.platform != "linux":
        return 1
    import resource  # noqa: PLC0415  Windows has none

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = QUEUES if soft == resource.RLIM_INFINITY else max(1, soft // _DESCRIPTORS_A_QUEUE)
    return min(QUEUES, 1 << (allowed.bit_length() - 1))


def listen_sorted(
    host: str, port: int, backlog: int, drawn: random.Random = _DRAWN
) -> list[socket.socket]:
    """Return the non-blocking listening sockets of a port.

    Args:
        host: Name or address; a name may have several.
        port: TCP port; 0 lets the system choose one for all.
        backlog: Connections that wait in each queue.
        drawn: The source of the hash's random constants.

    Raises:
        OSError: the port cannot be bound.
        OverflowError: there is no such port.

    """
    found = socket.getaddrinfo(
        host.strip("[]") or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    opened: list[socket.socket] = []
    try:
        for family, kind, protocol, _, address in found:
            place = (address[0], port, *address[2:])
            if port:  # a shared socket would silently join another listener's group
                _bound(family, kind, protocol, place, shared=False).close()
            group = _group(family, kind, protocol, place, backlog, drawn=drawn)
            opened += group
            port = int(group[0].getsockname()[1])
    except BaseException:
        for each in opened:
            each.close()
        raise
    return opened


def _group(
    family: int,
    kind: int,
    protocol: int,
    place: tuple[object, ...],
    backlog: int,
    *,
    drawn: random.Random,
) -> list[socket.socket]:
    """Return the queues of one address; a single one if the system cannot sort."""
    sockets: list[socket.socket] = []
    try:
        count = queues()
        if count > 1:
            with suppress(OSError):
                for _ in range(count):
                    sockets.append(_bound(family, kind, protocol, place, shared=True))
                    place = (place[0], sockets[0].getsockname()[1], *place[2:])
                    sockets[-1].listen(backlog)
                _sort(sockets[0], count, drawn)
                return sockets
        for each in sockets:
            each.close()
        sockets = [_bound(family, kind, protocol, place, shared=False)]
        sockets[0].listen(backlog)
    except BaseException:
        for each in sockets:
            each.close()
        raise
    return sockets


def _bound(
    family: int, kind: int, protocol: int, place: tuple[object, ...], *, shared: bool
) -> socket.socket:
    made = socket.socket(family, kind, protocol)
    try:
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if shared:
            made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if family == socket.AF_INET6:
            made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        made.bind(place)
        made.setblocking(False)
    except BaseException:
        made.close()
        raise
    return made


def _sort(first: socket.socket, count: int, drawn: random.Random) -> None:
    """Make the kernel choose the queue by source address; any socket of the group will do."""
    steps = (
        (0x30, 0, 0, _NET),  # the first byte of the IP header
        (0x74, 0, 0, 4),  # its version
        (0x15, 0, 5, 6),  # unless it is 6, go on at the address of IPv4
        (0x20, 0, 0, _NET + 8),  # the first half of the source's /64
        (0x07, 0, 0, 0),
        (0x20, 0, 0, _NET + 12),  # its second half
        (0xAC, 0, 0, 0),  # both, by XOR
        (0x05, 0, 0, 1),
        (0x20, 0, 0, _NET + 12),  # the source of IPv4
        (0xA4, 0, 0, drawn.getrandbits(32)),
        # A product carries only upwards, so one round would put neighbours into few queues.
        *(step for _ in range(ROUNDS) for step in _spread(drawn.getrandbits(32) | 1)),
        (0x74, 0, 0, 32 - (count.bit_length() - 1)),  # the highest bits are the queue
        (0x16, 0, 0, 0),
    )
    code = b"".join(struct.pack("=HBBI", *step[:3], step[3] & _WORD) for step in steps)
    held = ctypes.create_string_buffer(code)
    program = struct.pack("@HP", len(steps), ctypes.addressof(held))
    first.setsockopt(socket.SOL_SOCKET, _ATTACH, program)


def _spread(factor: int) -> Iterator[tuple[int, int, int, int]]:
    """Yield one round of the hash: multiply by an odd number, then XOR in the upper bits."""
    yield 0x24, 0, 0, factor
    yield 0x07, 0, 0, 0
    yield 0x74, 0, 0, 15
    yield 0xAC, 0, 0, 0
