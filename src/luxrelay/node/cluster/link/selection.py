"""`Selection`: the topics that a relay wants of its peer; no I/O."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.topics.patterns import PatternIndex, TopicPattern
from luxrelay.node.cluster.link import wire


class Share(IntEnum):
    """How much of a topic's messages is wanted."""

    NOTHING = 0
    HEADERS = 1
    WHOLE = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """A topic is selected by its id, by a pattern, or as one of the ``others``."""

    patterns: tuple[str, ...] = ()
    whole: frozenset[NamespaceId] = frozenset()
    headers: frozenset[NamespaceId] = frozenset()
    """Topics whose payloads it fetches only for readers, whatever its patterns."""
    others: Share = Share.NOTHING
    fetches: bool = False
    """Whether it fetches the payloads that are left out of a frame."""
    within: Callable[[str], bool] | None = field(default=None, compare=False)
    """Says whether a topic is shared with a partner, which gets no other, whatever it asks for."""
    _index: PatternIndex[bool] = field(init=False, compare=False, default_factory=PatternIndex)

    def __post_init__(self) -> None:
        for each in self.patterns:
            self._index.add(TopicPattern.parse(each), True)

    def __bool__(self) -> bool:
        return bool(self.patterns or self.whole or self.headers or self.others)

    def matches(self, name: str) -> bool:
        """Return whether a pattern matches a name."""
        return bool(name and self.patterns and self._index.match(name)) and self.allows(name)

    def allows(self, name: str) -> bool:
        """Return whether the peer may know of a topic."""
        return self.within is None or self.within(name)

    def share(self, topic: NamespaceId, name: str) -> Share:
        """Return what is wanted of a topic; ``name`` is empty if it is not known."""
        if topic in self.headers:
            share = Share.HEADERS
        elif topic in self.whole or (name and self.patterns and self._index.match(name)):
            share = Share.WHOLE
        else:
            share = self.others
        return share if not share or self.allows(name) else Share.NOTHING

    def exceeds(self, other: Selection) -> bool:
        """Return whether it may want a topic that ``other`` does not."""
        return other.others is Share.NOTHING and not (
            self.others is Share.NOTHING
            and self.whole | self.headers <= other.whole | other.headers
            and set(self.patterns) <= set(other.patterns)
        )

    def encode(self) -> list[bytes]:
        """Return the fields of a frame."""
        ids = [b"".join(sorted(each)) for each in (self.whole, self.headers)]
        return [bytes([self.others, self.fetches]), *ids, *map(str.encode, self.patterns)]

    @classmethod
    def decode(cls, fields: Sequence[bytes]) -> Selection:
        """Undo `encode`; raises `LuxRelayError`."""
        match fields:
            case [flags, whole, headers, *patterns] if len(flags) == 2 and flags[0] < len(Share):
                return cls(
                    patterns=tuple(map(wire.text_of, patterns)),
                    whole=frozenset(map(NamespaceId, wire.split(whole, NAMESPACE_BYTES))),
                    headers=frozenset(map(NamespaceId, wire.split(headers, NAMESPACE_BYTES))),
                    others=Share(flags[0]),
                    fetches=bool(flags[1]),
                )
        raise wire.malformed()
