"""The limit on this process's file descriptors."""

import sys
from contextlib import suppress
from typing import Final

WANTED: Final = 65_536
"""The limit that a relay requests; the systemd unit sets the same."""


def descriptors_max() -> int:
    """Return how many descriptors the process may open; `sys.maxsize` without a limit."""
    if sys.platform == "win32":
        return sys.maxsize
    import resource  # noqa: PLC0415  Windows has none

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def raise_descriptor_limit() -> None:
    """Raise the soft limit to `WANTED`, as far as the hard limit allows.

    The usual soft limit of 1,024 only protects programs that call ``select``.
    """
    if sys.platform == "win32":
        return
    import resource  # noqa: PLC0415  Windows has none

    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = WANTED if hard == resource.RLIM_INFINITY else min(WANTED, hard)
    if descriptors_max() < allowed:
        with suppress(OSError, ValueError):  # the kernel may have a lower limit of its own
            resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
