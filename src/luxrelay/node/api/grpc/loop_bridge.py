"""Calls from gRPC's threads into the event loop, where `Relay` runs."""

from collections.abc import Awaitable, Callable
from contextvars import copy_context
from typing import Any

import trio

from luxrelay.errors import GatewayError


class LoopBridge:
    """Runs calls from gRPC's threads on the event loop.

    It is created on the loop and called from other threads, whose context variables carry over.

    Every method raises `GatewayError` (``gateway.busy``) once the loop has stopped.
    """

    def __init__(self) -> None:
        self._token = trio.lowlevel.current_trio_token()

    def call[Result](self, function: Callable[..., Result], *args: Any) -> Result:
        """Return the result of a plain function."""
        try:
            return trio.from_thread.run_sync(function, *args, trio_token=self._token)
        except trio.RunFinishedError as error:
            raise stopping() from error

    def run[Result](self, function: Callable[..., Awaitable[Result]], *args: Any) -> Result:
        """Return the result of an async function."""
        try:
            return trio.from_thread.run(function, *args, trio_token=self._token)
        except (trio.RunFinishedError, trio.Cancelled) as error:
            raise stopping() from error

    def soon(self, function: Callable[[], object]) -> None:
        """Schedule a plain function, which must not raise."""
        try:
            self._token.run_sync_soon(function)
        except trio.RunFinishedError as error:
            raise stopping() from error

    def spawn(self, function: Callable[[], Awaitable[None]]) -> None:
        """Start a task, which must not raise."""
        context = copy_context()
        # trio-typing's stubs, which libp2p installs, lack the argument.
        self.call(lambda: trio.lowlevel.spawn_system_task(function, context=context))  # type: ignore[call-arg]


def stopping() -> GatewayError:
    """Return the error for a call that comes while the relay stops."""
    return GatewayError("the node is stopping", code="gateway.busy")
