"""How long the client pauses and waits."""

import random
from dataclasses import dataclass
from typing import Final

from luxrelay.base.pause import doubled, jittered
from luxrelay.client.core.ports import BasicRuntime, Job
from luxrelay.errors import ClientRefusedError

WAIT_S: Final = 60.0
"""Seconds that a caller waits for a relay which takes nothing."""
_SPREAD: Final = random.Random()  # noqa: S311  it spreads load, it hides nothing


@dataclass(frozen=True, slots=True, kw_only=True)
class Retry:
    """How a subscription reconnects. `NO_RETRY` gives up at the first failure."""

    first_s: float = 0.1
    """Pause after the first failure, seconds; then it doubles."""
    most_s: float = 10.0
    """Longest pause, seconds."""
    attempts_max: int = 0
    """Consecutive failures, of every relay, after which it gives up; 0 for never."""
    first_contact_s: float = 0.0
    """Seconds allowed for the first successful subscription; 0 for no limit.

    Later outages are waited out.
    """

    def pause_s(self, attempt: int, rng: random.Random = _SPREAD) -> float:
        """Return the pause before an attempt, with up to 50 % jitter."""
        return jittered(doubled(self.first_s, attempt, self.most_s), rng)


NO_RETRY: Final = Retry(attempts_max=1)
"""Give up at the first failure."""
RETRY: Final = Retry(most_s=2.0)
"""Pauses between attempts where the relay names none."""


def opening_s(connect_s: float, error: Exception) -> float:
    """Return how long to try to open a stream; a relay that limits the rate is not absent."""
    limited = isinstance(error, ClientRefusedError) and error.problem.get("code") == "gateway.rate"
    return max(connect_s, WAIT_S) if limited else connect_s


async def patiently[Result](runtime: BasicRuntime, call: Job[Result]) -> Result:
    """Return the result of one request, waiting out a rate for `WAIT_S`.

    Work of several requests that began again at each refusal would never end under a low rate.
    """
    until = runtime.now() + WAIT_S
    while True:
        try:
            return await call()
        except ClientRefusedError as error:
            wait_s = error.retry_after or RETRY.most_s
            if error.status != 429 or runtime.now() + wait_s > until:
                raise
        await runtime.sleep(wait_s)
