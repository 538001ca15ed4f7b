"""Connects to whichever address of a name answers first (RFC 8305).

The next attempt begins when the one before has failed or has been silent for `STAGGER_S`, so an
address that drops packets does not use up the timeout.
"""

import os
import selectors
import socket
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain, zip_longest
from typing import TYPE_CHECKING, Any, Final

import anyio

from luxrelay.client.io.forks import keep_from_children
from luxrelay.client.io.tasks import running_trio

if TYPE_CHECKING:
    from anyio.abc import ByteStream

STAGGER_S: Final = 0.25
_NO_ADDRESS: Final = "the host name resolves to no address"
Address = tuple[Any, ...]
"""An entry of `socket.getaddrinfo`."""


def dial(addresses: Sequence[Address], timeout_s: float) -> socket.socket:
    """Return a connected socket.

    Raises:
        OSError: every address failed; TimeoutError: none answered in time.

    """
    untried, fault = deque(_alternating(addresses)), OSError(_NO_ADDRESS)
    deadline = time.monotonic() + timeout_s
    attempts: list[socket.socket] = []
    try:
        with selectors.DefaultSelector() as selector:
            while untried or selector.get_map():
                if (left_s := deadline - time.monotonic()) <= 0:
                    raise TimeoutError
                if untried:
                    family, kind, protocol, _, address = untried.popleft()
                    try:
                        attempts.append(attempt := socket.socket(family, kind, protocol))
                        keep_from_children(attempt).setblocking(False)
                        with suppress(BlockingIOError):
                            attempt.connect(address)
                    except OSError as error:
                        fault = error
                        continue
                    selector.register(attempt, selectors.EVENT_WRITE, attempt)
                for key, _ in selector.select(min(left_s, STAGGER_S) if untried else left_s):
                    ended: socket.socket = key.data
                    selector.unregister(ended)
                    if not (code := ended.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
                        attempts.remove(ended)
                        return ended
                    fault = OSError(code, os.strerror(code))
    finally:
        for attempt in attempts:
            attempt.close()
    raise fault


async def dial_async(addresses: Sequence[Address], timeout_s: float) -> ByteStream:
    """Return a connected stream; errors are those of `dial`."""
    if len(addresses) == 1:
        with anyio.fail_after(timeout_s):
            return await _connect(addresses[0])
    connected: list[ByteStream] = []
    faults = [OSError(_NO_ADDRESS)]

    async def attempt(address: Address, failed: anyio.Event) -> None:
        try:
            connected.append(await _connect(address))
        except OSError as error:
            faults.append(error)
            failed.set()
        else:
            attempts.cancel_scope.cancel()

    try:
        with anyio.move_on_after(timeout_s) as deadline:
            async with anyio.create_task_group() as attempts:
                for address in _alternating(addresses):
                    attempts.start_soon(attempt, address, failed := anyio.Event())
                    with anyio.move_on_after(STAGGER_S):
                        await failed.wait()
        if connected:
            return connected.pop(0)
    finally:
        with anyio.CancelScope(shield=True):
            for stream in connected:
                await anyio.aclose_forcefully(stream)
    raise TimeoutError if deadline.cancelled_caught else faults[-1]


async def _connect(found: Address) -> ByteStream:
    from anyio.abc import SocketAttribute  # noqa: PLC0415  blocking clients do without

    from luxrelay.client.io.asyncio_stream import AsyncioStream  # noqa: PLC0415  needs anyio.abc

    family, *_, address = found
    scope = f"%{address[3]}" if len(address) > 3 and address[3] else ""
    try:
        if running_trio() is None:
            return await AsyncioStream.connect(family, address)
        stream = await anyio.connect_tcp(address[0] + scope, address[1])
    except OSError as error:
        # anyio and asyncio word it without its reason.
        if code := getattr(error.__cause__, "errno", None) or error.errno:
            raise OSError(code, os.strerror(code)) from error
        raise
    keep_from_children(stream.extra(SocketAttribute.raw_socket))  # noqa: S610  not Django
    return stream


def _alternating(addresses: Sequence[Address]) -> list[Address]:
    """Take IPv6 and IPv4 in turn: a broken family may have many addresses."""
    families: dict[int, list[Address]] = {}
    for each in addresses:
        families.setdefault(each[0], []).append(each)
    return [each for each in chain(*zip_longest(*families.values())) if each]
