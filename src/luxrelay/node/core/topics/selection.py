"""`TopicSelection`: the names that match a caller's patterns and that its token allows. Pure."""

from collections.abc import Sequence
from dataclasses import dataclass

from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import GatewayError
from luxrelay.node.core.access.auth import Caller, Scope, authorize


@dataclass(frozen=True, slots=True)
class TopicSelection:
    """The topics that match one of the patterns and that `allows` permits."""

    patterns: frozenset[TopicPattern]
    """Narrowed to the token, so that the topics of other users cost this one nothing."""
    names: frozenset[str] = frozenset()
    prefixes: tuple[str, ...] = ("",)

    @classmethod
    def of(cls, caller: Caller, patterns: Sequence[TopicPattern]) -> TopicSelection:
        """Return what a caller may read of some patterns.

        Raises:
            GatewayError: it may not read, or its token allows no name that they match.

        """
        authorize(caller, Scope.READ, topics=())
        if (limit := caller.topics) is None:
            return cls(frozenset(patterns))
        names = frozenset(x for x in limit.all_names if any(each.matches(x) for each in patterns))
        under = {(x, each.under(x)) for x in limit.all_prefixes for each in patterns}
        narrowed = {*map(TopicPattern.exactly, names), *(each for _, each in under if each)}
        if not narrowed:
            raise GatewayError(
                "the token allows no topic that the pattern matches",
                hint="/v1/limits lists what it allows",
                code="gateway.scope",
            )
        return cls(frozenset(narrowed), names, tuple(sorted({x for x, each in under if each})))

    def allows(self, name: str) -> bool:
        """Return whether the token allows a name; a prefix may end inside a part."""
        return name.startswith(self.prefixes) or name in self.names

    def includes(self, name: str) -> bool:
        """Return whether a name is selected; an empty one, which is unknown, never is."""
        return bool(name) and self.allows(name) and any(x.matches(name) for x in self.patterns)
