"""Notices when the application has dropped an object that the client's own tasks still run.

A client that nothing refers to closes once its queue is stored and its subscribers have ended.
"""

import os
import weakref
from collections.abc import Callable


def alias[Value](value: Value) -> Value:
    """Return a second object with the very same attributes, which does not keep the first alive."""
    other = object.__new__(type(value))
    other.__dict__ = value.__dict__
    return other


def when_unreferenced(value: object, callback: Callable[[], None]) -> Callable[[], object]:
    """Call back when an object is collected in this process; return what cancels that.

    The callback runs in any thread and between any two steps of it, so it must take no lock.
    """
    pid = os.getpid()
    finalizer = weakref.finalize(value, lambda: callback() if os.getpid() == pid else None)
    finalizer.atexit = False
    return finalizer.detach
