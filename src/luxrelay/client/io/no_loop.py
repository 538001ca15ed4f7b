"""Runs the core's coroutines for the low-level blocking client, without an event loop.

A coroutine suspends only where something that it awaits does. Here every awaited call blocks
instead, so one ``send(None)`` runs it to its end. It runs in the caller's thread: that thread gets
Ctrl-C and the callbacks, gevent patches its sockets, and a fork has no loop to lose.
"""

import random
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Generator
from contextlib import suppress


def result_of[Result](steps: Awaitable[Result]) -> Result:
    """Run a coroutine that never suspends."""
    try:
        steps.__await__().send(None)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    raise AssertionError


def iterate[Result](items: AsyncGenerator[Result]) -> Generator[Result]:
    """Yield what an asynchronous generator yields that never suspends, and close it at the end."""
    # An event loop that runs in this thread would adopt the generator, and close it when it ends.
    hooks = sys.get_asyncgen_hooks()
    try:
        sys.set_asyncgen_hooks(None, None)
        step = anext(items)
    finally:
        sys.set_asyncgen_hooks(*hooks)
    try:
        with suppress(StopAsyncIteration):
            while True:
                # Nothing is called between the two yields, so Ctrl-C cannot lose the item there.
                yield result_of(step)
                step = anext(items)
    finally:
        result_of(items.aclose())


class BlockingRuntime:
    """Implements `ports.BasicRuntime` in the calling thread."""

    def __init__(self) -> None:
        self.rng = random.Random()  # noqa: S311  it spreads load, it hides nothing

    def now(self) -> float:
        """Return the system's monotonic time."""
        return time.monotonic()

    monotonic = now

    async def sleep(self, seconds: float) -> None:
        """Block."""
        time.sleep(seconds)  # noqa: ASYNC251  there is no loop to hold up
