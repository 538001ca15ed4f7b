"""`LoopWakeup`: lets any thread end the pause of a task on the loop."""

from contextlib import suppress

import trio


class LoopWakeup:
    """Signalled by any thread; created and waited for on the loop, by one task."""

    def __init__(self) -> None:
        self._event = trio.Event()
        self._token = trio.lowlevel.current_trio_token()

    def tell(self) -> None:
        """End the current wait, or else the next."""
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._ring, idempotent=True)

    def _ring(self) -> None:
        self._event.set()

    async def wait(self, seconds: float) -> None:
        """Return if it was signalled since the last call, or after a number of seconds."""
        with trio.move_on_after(seconds):
            await self._event.wait()
        self._event = trio.Event()
