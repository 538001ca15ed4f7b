"""Loading the modules of a relay, which stay as long as its process."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def lasting_imports() -> Iterator[None]:
    """Keep the garbage collector off what is imported here, meanwhile and afterwards.

    Imports make next to no garbage, and each full collection walks all of them.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
