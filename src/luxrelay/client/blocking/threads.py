"""Starting and waking threads, also where gevent has replaced them with greenlets."""

import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module

from luxrelay.client.io.tasks import patching_gevent


def start_native(
    run: Callable[[], None], name: str, then: Callable[[], None]
) -> threading.Thread | None:
    """Start a daemon thread of the operating system; return it, unless gevent has patched those.

    A greenlet will not do for an event loop: asyncio has one a thread, and the application's
    greenlets would take themselves for asynchronous code.

    Args:
        run: The function that the thread runs.
        name: The thread's name.
        then: Its last step, before which the process must not exit under gevent. An exiting
            interpreter ends daemon threads with ``pthread_exit``, which crashes the process if the
            thread is switching greenlets, as it does until its hub is destroyed.
    """
    gevent = patching_gevent()

    def run_to_end() -> None:
        hub = None
        try:
            hub = gevent and gevent.get_hub()
            run()
        finally:
            try:
                if hub is not None:
                    hub.destroy(destroy_loop=True)
            finally:
                then()

    if gevent is None:
        return start_beside(run_to_end, name)
    gevent.monkey.get_original("_thread", "start_new_thread")(run_to_end, ())
    return None


def start_beside(run: Callable[[], None], name: str) -> threading.Thread | None:
    """Start a daemon thread, or a greenlet: `threading` would wait for it, which a hub cannot."""
    if (gevent := patching_gevent()) is None:
        (thread := threading.Thread(target=run, name=name, daemon=True)).start()
        return thread
    gevent.spawn(run)
    return None


class ThreadWakeup:
    """Wakes the thread or greenlet that made it, from any thread.

    Unlike `threading.Event` it has no inner lock that Ctrl-C could leave held.
    """

    def __init__(self) -> None:
        self._hub = self._event = None
        allocate = threading.Lock
        if (gevent := patching_gevent()) is not None:
            self._hub, self._event = gevent.get_hub(), import_module("gevent.event").Event()
            allocate = gevent.monkey.get_original("_thread", "allocate_lock")
        self._unset = allocate()
        self._unset.acquire()

    def set(self) -> None:
        """End the wait that is under way, or the next one."""
        with suppress(RuntimeError):  # it is set already
            self._unset.release()
        if self._hub is not None and self._event is not None and (loop := self._hub.loop):
            loop.run_callback_threadsafe(self._event.set)

    def wait(self, timeout_s: float, *, switch: bool = True) -> bool:
        """Return whether it was set in time, and clear it.

        Other greenlets run meanwhile if ``switch``, unless the caller is gevent's hub, as a signal
        handler may be.
        """
        if self._event is None or not switch or sys.modules["gevent"].getcurrent() is self._hub:
            return self._unset.acquire(timeout=timeout_s)
        # Its result says nothing: a busy hub may run the timeout first, although the event is set.
        self._event.wait(timeout_s)
        self._event.clear()
        return self._unset.acquire(blocking=False)
