"""Limits the bytes that the kernel accepts for a TCP connection and has not sent yet.

Without a limit it takes megabytes for a reader that does not read, which no budget counts.
"""

import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final

# The Pythons that uv installs lack the constant on Linux, and trio then sets no limit either.
_OPTION: Final = 25 if sys.platform == "linux" else getattr(socket, "TCP_NOTSENT_LOWAT", None)
_DEFAULT_BYTES: Final = 16 * 1024
"""trio's choice where it knows the option."""


def limit_unsent(set_option: Callable[[int, int, int], None], size: int = _DEFAULT_BYTES) -> None:
    """Set TCP_NOTSENT_LOWAT with a socket's ``setsockopt``, where the system has it."""
    if _OPTION is not None:
        with suppress(OSError):  # it is closed
            set_option(socket.IPPROTO_TCP, _OPTION, size)
