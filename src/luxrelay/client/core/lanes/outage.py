"""`OutagePauses`: the lanes of one client try an absent relay one at a time."""

import math

from luxrelay.client.core.activity import Signal
from luxrelay.client.core.ports import Runtime


class OutagePauses:
    """Spares a client from connecting once for each waiting topic after every pause."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._next_at = -math.inf
        self._successes = 0
        self._ended = Signal(runtime)

    def worked(self) -> None:
        """Note that a lane has made progress, so that all others try again."""
        self._successes += 1
        self._next_at = -math.inf
        self._ended.notify()

    async def wait(self, pause_s: float) -> None:
        """Pause, and then wait until no other lane has tried for as long, or one succeeds."""
        runtime, before = self._runtime, self._successes
        await runtime.sleep(pause_s)  # also if others succeed: the fault may be this lane's alone
        while self._successes == before:
            if (left_s := self._next_at - runtime.now()) <= 0:
                self._next_at = runtime.now() + pause_s
                return
            await self._ended.wait(left_s)
