"""`TopicScope`: what the caller of a RelaySync call may see, if its token is limited to topics.

A call that names its namespaces is checked before it reaches the servicer. The calls that list or
search apply this scope to their answers.
"""

from collections.abc import Hashable, Sequence
from collections.abc import Set as AbstractSet
from contextvars import ContextVar
from typing import Protocol

from luxrelay.bus import NamespaceId
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.node.sync.backing import StoreHead


class TopicScope(Protocol):
    """The topics of one caller; the methods block."""

    def sees(self, namespace_id: NamespaceId) -> bool:
        """Return whether a namespace is one of the topics, or a stored lane of one."""

    @property
    def limit(self) -> Hashable:
        """What the token allows; equal for tokens that allow the same."""

    def allows(self, name: str) -> bool:
        """Return whether a name is that of one of the topics, even if the relay has dropped it."""

    def topics(self) -> AbstractSet[NamespaceId]:
        """Return the ids of the topics, as far as the relay can tell them now."""

    def heads(self, after: bytes, limit: int) -> tuple[Sequence[StoreHead], bytes]:
        """Return a page of the topics' heads by id, and the next cursor; empty at the end."""

    def within(self, patterns: Sequence[TopicPattern]) -> Sequence[TopicPattern]:
        """Return the parts of some patterns that lie in the scope; of no pattern, all of it."""

    def names(self, patterns: Sequence[TopicPattern], after: str, limit: int) -> list[str]:
        """Return the known names `within` some patterns, in order."""


TOPIC_SCOPE: ContextVar[TopicScope | None] = ContextVar("luxrelay_topic_scope", default=None)
"""That of the running call, which has a context of its own; None for every topic."""


def is_visible(namespace_id: NamespaceId) -> bool:
    """Return whether the caller of the running call may see a topic or a lane."""
    scope = TOPIC_SCOPE.get()
    return scope is None or scope.sees(namespace_id)
