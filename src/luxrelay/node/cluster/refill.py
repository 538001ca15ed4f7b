"""`StartupRefill`: keeps a relay unready until it has made one pass over its peers.

The pass is a list of steps that run in order. A step is attempted until nothing is missing. It is
given up when nothing has progressed for ``sync.refill_wait_ms``, so that a peer that is gone for
good, or a payload that nobody has, costs that time once. What is missing then is a warning, and the
step is attempted now and then until the warning can be withdrawn. While no peer at all has finished
it, the relay's history is impaired too.

No step waits for a peer to be ready, and an unready relay serves its peers. So relays that start
together do not wait for each other.
"""

import logging
import math
from collections.abc import Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Final

import trio

from luxrelay.base.pause import doubled
from luxrelay.errors import LuxRelayError
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.fitness.rules import REFILL, UNFILLED
from luxrelay.node.core.log import field_log

log = field_log(logging.getLogger("luxrelay.node._refill"))

_PAUSE_S: Final = 0.25
"""The pause after the first attempt without progress; it doubles with each further one."""
_PAUSE_MAX_S: Final = 1.0
_RECHECK_MAX_S: Final = 30.0
"""The longest pause between two attempts at a step that was given up."""
_ATTEMPTS_MIN: Final = 2
"""Attempts without progress before a step is given up: a long one may have failed at its start."""
_WAIT: Final = "wait; do not stop another relay meanwhile"
_REMEDY: Final = (
    "start the peers that are down, or take them out with `luxrelay cluster remove`; "
    "what no peer has can only come from an archive"
)


@dataclass(frozen=True, slots=True)
class Attempt:
    """How one attempt at a step ended."""

    missing: str = ""
    """What is still missing, for an operator; empty when the step is done."""
    progressed: bool = False
    """Whether it made progress. New traffic must not count, or a busy relay waits for ever."""
    final: bool = False
    """Whether every peer has been asked for it, so that waiting is pointless."""
    unserved: bool = False
    """Whether no peer has sent all that it has, so that acknowledged messages may be missing."""


Step = Callable[[], Awaitable[Attempt]]


class StartupRefill:
    """The pass of one start. `keep` runs on the loop; any thread may ask for the problems.

    Args:
        needed: Whether the relay has peers; without, it is refilled from the start.
        patience_s: Time without progress after which a step is given up.
        ttl_s: Time after which a warning ends, because what was missing has expired.
        unheard: Returns whether the relay must go on waiting: for its first peer, or for a link.
        longest_s: Time after which the pass ends in spite of progress.

    """

    def __init__(
        self,
        *,
        needed: bool,
        patience_s: float,
        ttl_s: float,
        unheard: Callable[[], bool],
        longest_s: float = math.inf,
    ) -> None:
        self.done = not needed
        self._patience_s = patience_s
        self._ttl_s = ttl_s
        self._longest_s = longest_s
        self._unheard = unheard
        self._steps: dict[str, Step] = {}
        self._passive: set[str] = set()
        self._missing: dict[str, str] = {}
        """What each ended step still lacks; empty if it is complete."""
        self._unserved: dict[str, bool] = {}
        """Says for each step whether its last attempt was unserved."""
        self._state = "it has just started"
        self._progressed_at = 0.0

    def add(self, name: str, step: Step, *, passive: bool = False) -> None:
        """Append a step before `keep` runs; ``name`` says what it fetches, in the plural.

        A ``passive`` step only looks at what others fetch, so its attempts need no backoff.
        """
        self._steps[name] = step
        if passive:
            self._passive.add(name)

    def pending(self) -> Iterator[Problem]:
        """Report a pass that has not ended."""
        if not self.done:
            yield Problem(REFILL, f"this relay is refilling from its peers: {self._state}", _WAIT)

    def warnings(self) -> Iterator[Problem]:
        """Report what the pass did not get."""
        if self.done and (missing := "; ".join(filter(None, self._missing.copy().values()))):
            yield Problem(REFILL, f"the refill is incomplete: {missing}", _REMEDY, failing=False)
            if any(self._unserved.copy().values()):
                text = "no peer has sent all its messages, so history may lack some"
                yield Problem(UNFILLED, text, _REMEDY, failing=False)

    async def keep(self) -> None:
        """Make the pass, then attempt what was given up; a second call continues the first."""
        if not self.done:
            began = self._progressed_at = trio.current_time()
            for name in [each for each in self._steps if each not in self._missing]:
                with trio.move_on_at(began + self._longest_s):
                    self._missing[name] = await self._finish(name)
                self._missing.setdefault(name, f"it was still fetching {name}")
            self.done = True
            log(logging.INFO, "refilled", seconds=round(trio.current_time() - began, 1))
        with trio.move_on_after(self._ttl_s):
            async with trio.open_nursery() as nursery:
                active = [name for name in self._steps if name not in self._passive]
                nursery.start_soon(self._recheck, active, _RECHECK_MAX_S)
                nursery.start_soon(self._recheck, self._passive, _PAUSE_MAX_S)
        self._missing.clear()
        await trio.sleep_forever()

    async def _recheck(self, names: Collection[str], pause_max_s: float) -> None:
        rechecks = 0
        while left := list(filter(self._missing.get, names)):
            rechecks += 1
            await trio.sleep(doubled(_PAUSE_MAX_S, rechecks, pause_max_s))
            for name in left:
                self._missing[name] = (await self._attempt(name)).missing

    async def _finish(self, name: str) -> str:
        """Attempt a step until it is done or given up; return what is missing."""
        self._state, in_vain = f"it is fetching {name}", 0
        while True:
            attempt = await self._attempt(name)
            if not attempt.missing or attempt.final:
                return attempt.missing
            self._state = attempt.missing
            in_vain = 0 if attempt.progressed else in_vain + 1
            now = trio.current_time()
            if attempt.progressed or self._unheard():
                self._progressed_at = now
            elif in_vain >= _ATTEMPTS_MIN and now - self._progressed_at >= self._patience_s:
                return attempt.missing
            await trio.sleep(doubled(_PAUSE_S, in_vain, _PAUSE_MAX_S) if in_vain else 0)

    async def _attempt(self, name: str) -> Attempt:
        try:
            attempt = await self._steps[name]()
        except LuxRelayError as error:
            return Attempt(f"{name} cannot be fetched: {error.what}")
        self._unserved[name] = attempt.unserved
        return attempt
