"""Cancel scopes for cleanup in a task that is being cancelled."""

import math
from typing import Protocol

import trio


class ReadyReport[T](Protocol):
    """The ``task_status`` of `trio.Nursery.start`: a task calls it once, when it is ready."""

    def started(self, value: T) -> None:
        """Report that the task is ready, and pass ``value`` to its starter."""
        ...


def shielded(seconds: float = math.inf) -> trio.CancelScope:
    """Return a scope that is shielded from outer cancellation, and ends after ``seconds``."""
    scope = trio.CancelScope()
    scope.shield = True
    scope.deadline = trio.current_time() + seconds
    return scope
