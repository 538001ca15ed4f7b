"""`Declined`: what partners have sent that this relay does not take, until somebody acts.

The firms then differ in a shared topic, so the operator must know. These are warnings only, because
a partner must not be able to make a relay unhealthy.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

from luxrelay._parsing.text import clean
from luxrelay._relay.fitness.assessment import Problem
from luxrelay._relay.topics.policy_store import PolicyStore
from luxrelay.bus import topic_namespace

MEMBER_TOPICS_MAX: Final = 16
REPORTED_S: Final = 30.0
"""How long a refusal is reported; a partner sends such messages again every few seconds."""
_GIVE_POLICY: Final = (
    "if you trust its owner, get the file from that member and give it to this relay: as the "
    "policy_file of a [[namespace]], or with `luxrelay namespace follow --policy-file`"
)
_AGREE: Final = (
    "give both firms the topic's policy; for what was published without it, or by a removed "
    "writer, ask its owner to run `luxrelay policy close` with that member's relay"
)


class Declined:
    """Thread-safe; ``clock`` gives monotonic seconds."""

    def __init__(self, policies: PolicyStore, clock: Callable[[], float] = time.monotonic) -> None:
        self._policies, self._clock = policies, clock
        self._topics: dict[str, list[str]] = {}
        self._refusals: dict[str, tuple[str, str, float]] = {}
        self._lock = threading.Lock()

    def policy(self, member: str, name: str) -> None:
        """Note a topic that a member has a signed policy for, and this relay none."""
        with self._lock:
            if name not in (names := self._lacking(member)):
                self._topics[member] = [*names, name][-MEMBER_TOPICS_MAX:]

    def message(self, member: str, name: str, reason: str) -> None:
        """Note the last message of a member that was not admitted."""
        self._refusals[member] = name, reason, self._clock()

    def forget(self, member: str) -> None:
        """Drop what a member has sent; it does so again on its next stream."""
        with self._lock:
            self._topics.pop(member, None)
            self._refusals.pop(member, None)

    def _lacking(self, member: str) -> list[str]:
        chains = self._policies.chains
        return [x for x in self._topics.get(member, ()) if topic_namespace(x) not in chains]

    def problems(self) -> Iterator[Problem]:
        """Yield a warning for each member and kind."""
        for member in self._topics.copy():
            if names := self._lacking(member):
                more = f" and {len(names) - 1} more" if len(names) > 1 else ""
                text = (
                    f"the member {member} has a signed policy for {clean(names[0], 200)}{more}, "
                    "which this relay lacks, so it refuses the messages under that policy"
                )
                yield Problem("policy", text, _GIVE_POLICY, failing=False)
        for member, (name, reason, at) in self._refusals.copy().items():
            if self._clock() - at < REPORTED_S and name not in self._lacking(member):
                text = (
                    f"the member {member} has messages of {clean(name, 200)} that this relay does "
                    f"not admit: {clean(reason, 300)}"
                )
                yield Problem("declined", text, _AGREE, failing=False)
