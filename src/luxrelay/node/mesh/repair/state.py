"""`RepairState`: what a relay knows to lack, and how it says so.

Pages of history, subscriptions and health ask about it, and repair needs what they need. So it is
an object of its own, which is built before them.
"""

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from luxrelay.bus import NamespaceId
from luxrelay.node.core.fitness.assessment import Impairment, Problem
from luxrelay.node.mesh.repair.declined import DeclinedHistory
from luxrelay.node.mesh.repair.needs import RepairNeeds

if TYPE_CHECKING:
    from random import Random

_REPAIRING: Final = Impairment("repair", "it is fetching missed messages from a peer", False)
_DECLINED: Final = Impairment("declined", "a peer has messages that it does not admit", False)
_WARN_S: Final = 2.0
"""Every new connection begins with a short comparison, which is not worth a warning."""
_REMEDY: Final = (
    "give this relay the topic's policy; for a removed writer's messages, or those before the "
    "first policy, ask the topic's owner to run `luxrelay policy close`"
)


class RepairState:
    """Records which messages a relay knows that it lacks, and reports them.

    Any thread may call it; ``needs`` and ``declined`` only within `locked`.

    Args:
        rng: The jitter of retries.
        declined_s: The longest time for which declined messages mark a topic.
        clock: Monotonic seconds.
    """

    def __init__(
        self, rng: Random, declined_s: float, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.needs, self.declined = RepairNeeds(rng), DeclinedHistory(declined_s)
        self._clock = clock
        self._lock = threading.Lock()
        self._repairing_since = math.inf

    @contextmanager
    def locked(self) -> Iterator[float]:
        """Yield the time."""
        with self._lock:
            yield self._clock()

    def expects(self, topic: NamespaceId) -> bool:
        """Return whether a repair may yet fill the gaps of a topic."""
        with self.locked() as now:
            return not self.needs.marked(now).isdisjoint((None, topic))

    def impairment(self, topic: NamespaceId) -> Impairment | None:
        """Return why the history of a topic is incomplete, if it is."""
        if self.expects(topic):
            return _REPAIRING
        with self.locked() as now:
            return _DECLINED if topic in self.declined.marked(now) else None

    def problems(self) -> Iterator[Problem]:
        """Yield warnings only, because a peer must not be able to make a relay unhealthy."""
        with self.locked() as now:
            since = min(self._repairing_since, now) if self.needs.marked(now) else math.inf
            self._repairing_since, declined = since, self.declined.marked(now)
        if now - since >= _WARN_S:
            text = f"this relay has been fetching missed messages for {now - since:,.0f} s"
            yield Problem(_REPAIRING.trouble, text, "wait", failing=False)
        if declined:
            topic, reason = next(iter(declined.items()))
            more = f" and {len(declined) - 1:,} more" if len(declined) > 1 else ""
            text = f"a peer has messages of {topic.hex()}{more} that this relay lacks: {reason}"
            yield Problem(_DECLINED.trouble, text, _REMEDY, failing=False)
