"""`ExitHooks`: the last chance of a blocking client that the application did not close."""

import atexit
import sys
from collections.abc import Callable
from typing import Any


def _multiprocessing() -> Any:
    """Return the module if the program has it; another thread may be halfway through its import."""
    module = sys.modules.get("multiprocessing")
    is_whole = module and hasattr(module, "current_process") and hasattr(module, "parent_process")
    return module if is_whole else None


class ExitHooks:
    """Calls back at the end of this process, as far as its kind of ending allows.

    Args:
        close: Called when the interpreter exits.
        forked: The client was made in a parent process.

    """

    def __init__(self, close: Callable[[], None], *, forked: bool) -> None:
        self._close = close
        self._forked = forked
        self._finalizer: Any = None
        self._exiting = False
        atexit.register(close)

    def cancel(self) -> None:
        """Call nothing."""
        atexit.unregister(self._close)
        if self._finalizer is not None:
            self._finalizer.cancel()

    @property
    def in_plain_fork(self) -> bool:
        """Whether the client is inherited by a child of `os.fork` that belongs to no pool."""
        if not self._forked or (multiprocessing := _multiprocessing()) is None:
            return self._forked
        return not multiprocessing.current_process().daemon and not multiprocessing.parent_process()

    @property
    def closes_at_exit(self) -> bool:
        """Whether this is a main program, for which `flush_at_exit` will never have work."""
        if self._forked or (multiprocessing := _multiprocessing()) is None:
            return not self._forked
        process = multiprocessing.current_process()
        # A child that still imports the main module does not know its parent yet.
        is_child = getattr(process, "_inheriting", False) or multiprocessing.parent_process()
        return not (is_child or process.daemon)

    def flush_at_exit(self, flush: Callable[[], None]) -> bool:
        """Register a flush for the exit; return False if this process may end without hooks."""
        multiprocessing = _multiprocessing()
        if self._exiting or (multiprocessing and multiprocessing.current_process().daemon):
            return False  # the workers of a pool, Celery's too, are terminated
        if not multiprocessing or multiprocessing.parent_process() is None:
            return not self._forked  # the child of a plain fork usually ends with os._exit
        if self._finalizer is None:
            from multiprocessing.util import Finalize  # noqa: PLC0415  loaded in such a child

            def finalize() -> None:
                self._exiting = True  # not closed: the child's other threads may still run
                flush()

            # A forked child of multiprocessing runs these instead of atexit.
            self._finalizer = Finalize(None, finalize, exitpriority=0)
        return True
