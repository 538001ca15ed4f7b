"""`DeclinedPolicies`: the shared topics that a partner has a signed policy for, and we have not.

Messages that name such a policy are refused until the operator gives it, so the operator must know.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Final

from luxrelay._parsing.text import clean
from luxrelay._relay.fitness.assessment import Problem
from luxrelay._relay.topics.policy_store import PolicyStore
from luxrelay.bus import topic_namespace

MEMBER_TOPICS_MAX: Final = 16
_REMEDY: Final = (
    "if you trust its owner, get the file from that member and give it to this relay: as the "
    "policy_file of a [[namespace]], or with `luxrelay namespace follow --policy-file`"
)


class DeclinedPolicies:
    """Thread-safe."""

    def __init__(self, policies: PolicyStore) -> None:
        self._policies = policies
        self._topics: dict[str, list[str]] = {}
        self._lock = threading.Lock()

    def note(self, member: str, name: str) -> None:
        """Remember a topic, as far as the member has room."""
        with self._lock:
            if name not in (names := self._lacking(member)):
                self._topics[member] = [*names, name][-MEMBER_TOPICS_MAX:]

    def forget(self, member: str) -> None:
        """Drop what a member has sent; it does so again on its next stream."""
        with self._lock:
            self._topics.pop(member, None)

    def _lacking(self, member: str) -> list[str]:
        chains = self._policies.chains
        return [x for x in self._topics.get(member, ()) if topic_namespace(x) not in chains]

    def problems(self) -> Iterator[Problem]:
        """Yield warnings only, because a partner must not be able to make a relay unhealthy."""
        for member in self._topics.copy():
            if names := self._lacking(member):
                more = f" and {len(names) - 1} more" if len(names) > 1 else ""
                text = (
                    f"the member {member} has a signed policy for {clean(names[0], 200)}{more}, "
                    "which this relay lacks, so it refuses the messages under that policy"
                )
                yield Problem("policy", text, _REMEDY, failing=False)
