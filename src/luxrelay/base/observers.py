"""`Observers`: how a part reports an event to others that it does not depend on.

A collaborator that a part needs for its work is an argument of its constructor. One that only wants
to hear of an event subscribes, and so may be built after the part.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


class Observers[*Event]:
    """The subscribers of one kind of event; any thread may call it.

    They are called in the order of their subscription, in the thread that reports the event, and
    their exceptions reach that thread. So they must be quick and must not raise.
    """

    def __init__(self) -> None:
        # An ordered set: each of thousands of waiting clients may come and go for one event.
        self._observers: dict[Callable[[*Event], object], None] = {}
        self._listed: tuple[Callable[[*Event], object], ...] | None = ()
        """A copy of the subscribers for `notify`; None after a change."""
        self._lock = threading.Lock()

    def subscribe(self, observer: Callable[[*Event], object]) -> None:
        """Call ``observer`` for every event from now on."""
        with self._lock:
            self._observers[observer] = self._listed = None

    def unsubscribe(self, observer: Callable[[*Event], object]) -> None:
        """Stop calling ``observer``, if it is subscribed."""
        with self._lock:
            self._observers.pop(observer, None)
            self._listed = None

    @contextmanager
    def subscribed(self, observer: Callable[[*Event], object]) -> Iterator[None]:
        """Subscribe for the length of a block; for tasks that may be restarted."""
        self.subscribe(observer)
        try:
            yield
        finally:
            self.unsubscribe(observer)

    def notify(self, *event: *Event) -> None:
        """Report an event; only the part that owns this object does."""
        if (observers := self._listed) is None:
            with self._lock:
                observers = self._listed = tuple(self._observers)
        for observer in observers:
            observer(*event)
