"""A socket that charges each read to the CPU budget of its client."""

import os
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

FREE_READS: Final = 4
"""Reads of a request that do not wait although it is over budget: a head with a token comes in
fewer, and who is to be refused hears so at once."""
PAUSE_S: Final = 0.05
"""How long a connection is not read from at the least, once its payer is over budget."""
HELD_S: Final = 1.0
"""How long a connection from an address over budget is delayed, at most."""
WAKE_READS: Final = 2
"""The cost of a pause: a timer, a turn of the event loop, and caches that have gone cold."""
_READ_BYTES: Final = 64 * 1024


class PaidReads(trio.abc.Stream):
    """A client's socket; each read is charged, and a request's reads wait while it is over budget.

    It stands below TLS, so that records which come byte by byte are paid for as well.
    """

    def __init__(self, raw: trio.SocketStream) -> None:
        """Read from ``raw``; reads are free until `begin` names a payer."""
        self._raw = raw
        self._free = FREE_READS
        self._extra = 0
        """What `charge` has charged for this request."""
        self.paid: Callable[[int], float] = no_charge
        """Charges reads, and returns the seconds until nothing is owed."""

    def begin(self, paid: Callable[[int], float]) -> None:
        """Start a new request, whose caller is not known yet."""
        self._free, self._extra = FREE_READS, 0
        self.paid = paid

    def charge(self) -> None:
        """Charge work that is worth a read, without waiting: the head may contain a token."""
        self._extra += 1
        self.paid(1)

    def refund(self) -> None:
        """Refund the first reads of this request, because it has shown a token."""
        self.paid(max(self._free, 0) - FREE_READS - self._extra)

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return the received bytes, after charging for the read."""
        data = await self._read(max_bytes or _READ_BYTES)
        if data:
            await self.pay(1)
        return data

    async def pay(self, reads: int) -> None:
        """Charge work worth ``reads`` reads; once the free ones are used, wait for the budget."""
        wait_s = self.paid(reads)
        self._free -= reads
        if not wait_s or self._free >= 0:
            return
        # The charge reserves a turn. If each waiting connection polled for the end of the debt,
        # those that lose the race would wake again and again at no cost to their payer.
        while wait_s > HELD_S:
            await trio.sleep(HELD_S)
            wait_s = self.paid(0)  # a refund may have ended it
        # To wake for each byte would cost more than the byte; meanwhile more of them come.
        await trio.sleep(max(wait_s, PAUSE_S))
        self.paid(WAKE_READS)

    async def _read(self, max_bytes: int) -> bytes:
        # trio would try to read first, in vain for a client that awaits each answer.
        fileno = self._raw.socket.fileno
        while (descriptor := fileno()) >= 0:
            await trio.lowlevel.wait_readable(descriptor)
            try:
                return os.read(fileno(), max_bytes)
            except BlockingIOError:
                continue
            except OSError as error:
                raise trio.BrokenResourceError(f"socket connection broken: {error}") from error
        raise trio.ClosedResourceError("this socket was already closed")

    async def send_all(self, data: bytes | memoryview) -> None:
        """Send data; the code that produced it has charged for it."""
        await self._raw.send_all(data)

    def send_now(self, data: bytes | memoryview) -> int:
        """Return how much of it the socket has taken at once; a failure is left to `send_all`."""
        try:
            return os.write(self._raw.socket.fileno(), data)
        except OSError:
            return 0

    def expect_acknowledgements(self, within_ms: int) -> None:
        """Have Linux end the connection when what was sent is not acknowledged in time."""
        with suppress(AttributeError, OSError):  # elsewhere TCP's own timeout holds
            self._raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, within_ms)

    async def wait_send_all_might_not_block(self) -> None:
        """Wait for room in the socket."""
        await self._raw.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        """Close the socket."""
        await self._raw.aclose()


def no_charge(_: int) -> float:
    """Charge nothing for a read, and ask for no wait."""
    return 0.0
