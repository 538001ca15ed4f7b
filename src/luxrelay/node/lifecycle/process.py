"""Tunes the interpreter of a process that runs one node."""

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

SWITCH_S: Final = 0.001
"""How long a thread of the node may hold the interpreter's lock while another waits, seconds."""


def be_prompt() -> None:
    """Shorten the pauses of a process that runs one node.

    The objects of the start, mostly modules, are exempted from garbage collection, because a full
    collection over them stops every thread for 50 to 100 ms. A thread hands over the GIL after 1 ms
    instead of 5, because reading a page takes it about ten times. A shorter interval costs
    publishers CPU time: about 4 % at 0.5 ms, and 15 % at 0.2 ms.
    """
    gc.collect()
    gc.freeze()
    sys.setswitchinterval(SWITCH_S)


@contextmanager
def collector_switch() -> Iterator[Callable[[], None]]:
    """Yield what turns the garbage collector off until the block ends; call it when a stop begins.

    Closing thousands of connections starts full rounds over all of them, which take as long as the
    closing itself.
    """
    enabled = gc.isenabled()
    try:
        yield gc.disable
    finally:
        if enabled:
            gc.enable()
