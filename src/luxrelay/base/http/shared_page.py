"""`SharedPage`: concurrent requests for one page share the work of making it."""

import threading
import time
from collections.abc import Callable

from luxrelay.base.http.pages import TIMED_OUT, Page


class SharedPage:
    """One page, made by one thread at a time.

    Callers that arrive while it is being made share the next one, so a page is never older than its
    request. If making it hangs, only that one thread does.
    """

    def __init__(self, make: Callable[[], Page], wait_s: float) -> None:
        """Call ``make`` for each page; nobody waits for one that has taken ``wait_s`` seconds."""
        self._wait_s = wait_s
        self._make = make
        self._turn = threading.Condition()
        self._running = False
        self._due = 0.0
        self._begun = self._made = 0
        self._last: Page | None = None

    def __call__(self) -> Page:
        """Return the page; raises what making it raises, to the thread that made it."""
        with self._turn:
            wanted = self._begun + 1
            while self._running and self._made < wanted:
                if (left_s := self._due - time.monotonic()) <= 0:
                    return TIMED_OUT
                self._turn.wait(left_s)
            if self._last is not None and self._made >= wanted:
                return self._last
            self._running, self._due = True, time.monotonic() + self._wait_s
            self._begun += 1
            number = self._begun
        page = None
        try:
            page = self._make()
        finally:
            with self._turn:
                self._running = False
                if page is not None:
                    self._last, self._made = page, number
                self._turn.notify_all()
        return page
