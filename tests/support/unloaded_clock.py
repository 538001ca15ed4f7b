"""A trio clock that leaves out the time for which the loop's thread waits for a core."""

import time

import trio

_WAIT_MAX_S = 0.05


class UnloadedClock(trio.abc.Clock, trio.abc.Instrument):
    """Counts the thread's CPU time, and its waits for I/O up to the length that trio asked for.

    Between peers that share one loop, a short timeout then expires only if a peer really is silent.
    A jumping clock cannot do that with real sockets, and would not wait for threads.
    """

    def __init__(self):
        self._waited_s = self._wait_began = 0.0

    def start_clock(self):
        trio.lowlevel.add_instrument(self)

    def current_time(self):
        return time.thread_time() + self._waited_s

    def deadline_to_sleep_time(self, deadline):
        # A pause that begins during a wait counts as a part of it, so waits are short.
        return min(deadline - self.current_time(), _WAIT_MAX_S)

    def before_io_wait(self, _timeout):
        self._wait_began = time.monotonic()

    def after_io_wait(self, timeout):
        self._waited_s += min(time.monotonic() - self._wait_began, timeout)
