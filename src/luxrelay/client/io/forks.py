"""Keeps a forked child from holding the parent's connections open, or passing for its thread.

A relay learns that a worker has died when its connection ends, and TCP ends it only with the last
copy of the descriptor.
"""

import os
import socket
import threading
import weakref
from contextlib import suppress
from typing import Final

_SOCKETS: Final[weakref.WeakSet[socket.socket]] = weakref.WeakSet()


class _Thread(threading.local):
    def __init__(self) -> None:
        self.token = object()


THIS_THREAD: Final = _Thread()
"""Its ``token`` differs in each thread and in a forked child, and costs no system call."""


def keep_from_children(connection: socket.socket) -> socket.socket:
    """Return the socket, which no forked child will have."""
    _SOCKETS.add(connection)
    return connection


def _drop_inherited() -> None:
    # Replaced and not closed: the inherited objects still have the numbers, and would close
    # whichever file gets them next.
    if descriptors := {each.fileno() for each in _SOCKETS} - {-1}:
        with suppress(OSError), open(os.devnull, "rb", buffering=0) as nothing:  # noqa: PTH123
            for each in descriptors:
                os.dup2(nothing.fileno(), each, inheritable=False)
    _SOCKETS.clear()
    THIS_THREAD.token = object()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_drop_inherited)
