"""Patterns of topic names, and indexes to match many of either. Pure.

A name is split into parts at each ``/``. In a pattern, the part ``*`` stands for any one part, and
a last part ``**`` for one or more.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum
from itertools import zip_longest
from typing import Final

from luxrelay.base.parsing.text import clean, is_text
from luxrelay.errors import BusArgumentError

NAME_BYTES_MAX: Final = 512
"""Longest name that a relay learns, and longest pattern."""
PATTERNS_MAX: Final = 16
"""Patterns in one request."""
_AFTER_SLASH: Final = chr(ord("/") + 1)


class Wildcard(Enum):
    """A part of a pattern that is not literal."""

    ONE = "*"
    REST = "**"

    __hash__ = object.__hash__  # that of `Enum` runs in Python, twice for each part of a name


Part = str | Wildcard
_ONE, _REST = Wildcard  # to look up a member of an enum is slow
_WILDCARDS: Final = {each.value: each for each in Wildcard}


def is_name(value: object) -> bool:
    """Return whether a relay can learn this as the name of a topic."""
    return isinstance(value, str) and is_text(value) and 0 < len(value.encode()) <= NAME_BYTES_MAX


def looks_like_pattern(topic: str) -> bool:
    """Return whether a part of a topic's name would be a wildcard in a pattern."""
    return not _WILDCARDS.keys().isdisjoint(topic.split("/"))


@dataclass(frozen=True, slots=True)
class TopicPattern:
    """A parsed pattern with wildcards, which matches a set of topic names."""

    parts: tuple[Part, ...]

    @classmethod
    def parse(cls, text: object) -> TopicPattern:
        """Return the pattern that a user wrote; one without a wildcard matches itself.

        Raises:
            BusArgumentError: it is not a pattern.

        """
        if not isinstance(text, str) or not is_name(text):
            what = f"a pattern is text of 1 to {NAME_BYTES_MAX} bytes"
            raise BusArgumentError(what, where="pattern", hint="such as /fleet/1/*")
        parts = tuple(_WILDCARDS.get(each, each) for each in text.split("/"))
        if Wildcard.REST in parts[:-1]:
            what = f"** must be the last part of the pattern {clean(text, 80)!r}"
            raise BusArgumentError(what, where="pattern", hint="write * for each part before it")
        if any(isinstance(each, str) and "*" in each for each in parts):
            what = f"a wildcard must be a whole part of the pattern {clean(text, 80)!r}"
            raise BusArgumentError(what, where="pattern", hint="such as /fleet/1/* or /fleet/**")
        return cls(parts)

    @classmethod
    def exactly(cls, name: str) -> TopicPattern:
        """Return the pattern of one name, in which a star is a character like any other."""
        return cls(tuple(name.split("/")))

    @property
    def text(self) -> str:
        """The pattern as a string."""
        return "/".join(each if isinstance(each, str) else each.value for each in self.parts)

    @property
    def beginning(self) -> str:
        """The text with which all its names begin."""
        return self.text.partition("*")[0]

    def matches(self, name: str) -> bool:
        """Return whether a name is in the set."""
        parts, own = name.split("/"), self.parts
        if len(parts) < len(own) or (len(parts) > len(own) and own[-1] is not Wildcard.REST):
            return False
        return all(a == b or not isinstance(a, str) for a, b in zip(own, parts, strict=False))

    def overlaps(self, other: TopicPattern) -> bool:
        """Return whether some name matches both."""
        short, long = sorted((self.parts, other.parts), key=len)
        if len(short) < len(long) and short[-1] is not Wildcard.REST:
            return False
        pairs = zip(short, long, strict=False)
        return all(a == b for a, b in pairs if isinstance(a, str) and isinstance(b, str))

    def covers(self, other: TopicPattern) -> bool:
        """Return whether it matches every name that the other matches."""
        own, parts = self.parts, other.parts
        if own[-1] is not Wildcard.REST and (len(parts) > len(own) or parts[-1] is Wildcard.REST):
            return False
        pairs = zip(own, parts, strict=False)
        return len(parts) >= len(own) and all(a == b or not isinstance(a, str) for a, b in pairs)

    def common(self, other: TopicPattern) -> TopicPattern | None:
        """Return the pattern of the names that match both; None if there are none."""
        if not self.overlaps(other):
            return None
        pairs = zip_longest(self.parts, other.parts, fillvalue=Wildcard.REST)
        return TopicPattern(tuple(min(pair, key=_breadth) for pair in pairs))

    def under(self, prefix: str) -> TopicPattern | None:
        """Return it narrowed by the whole parts of a prefix; None if no name matches both."""
        *whole, begun = prefix.split("/")
        own = self.parts
        if own[-1] is Wildcard.REST:
            own = (*own[:-1], *[Wildcard.ONE] * (len(whole) + 1 - len(own)), Wildcard.REST)
        if len(own) <= len(whole):
            return None
        if any(isinstance(a, str) and a != b for a, b in zip(own, whole, strict=False)):
            return None
        following = own[len(whole)]
        if isinstance(following, str) and not following.startswith(begun):
            return None
        return TopicPattern((*whole, *own[len(whole) :]))


def _breadth(part: Part) -> int:
    return 0 if isinstance(part, str) else len(part.value)


EVERY_NAME: Final = TopicPattern((Wildcard.REST,))


@dataclass(slots=True)
class _Node[Value: Hashable]:
    children: dict[Part, _Node[Value]] = field(default_factory=dict)
    values: set[Value] = field(default_factory=set)


class PatternIndex[Value: Hashable]:
    """Values by pattern, in a trie: a match visits only the branches that agree with the name."""

    def __init__(self) -> None:
        self._root: _Node[Value] = _Node()

    def __bool__(self) -> bool:
        return bool(self._root.children)

    def add(self, pattern: TopicPattern, value: Value) -> None:
        """Index ``value``, so that `match` returns it for every name that the pattern matches."""
        node = self._root
        for part in pattern.parts:
            node = node.children.setdefault(part, _Node())
        node.values.add(value)

    def remove(self, pattern: TopicPattern, value: Value) -> None:
        """Undo `add`; does nothing for what was not added."""
        path = [self._root]
        for part in pattern.parts:
            if (child := path[-1].children.get(part)) is None:
                return
            path.append(child)
        path[-1].values.discard(value)
        for part in reversed(pattern.parts):
            node = path.pop()
            if node.values or node.children:
                return
            del path[-1].children[part]

    def match(self, name: str) -> set[Value]:
        """Return the values of all patterns that match a name."""
        found: set[Value] = set()
        nodes = [self._root]
        for part in name.split("/"):
            following = []
            for node in nodes:
                children = node.children
                if (rest := children.get(_REST)) is not None:
                    found |= rest.values
                if (exact := children.get(part)) is not None:
                    following.append(exact)
                if (one := children.get(_ONE)) is not None:
                    following.append(one)
            if not (nodes := following):
                break
        for node in nodes:
            found |= node.values
        return found


class NameIndex:
    """Names in order. A search skips each branch of the hierarchy that cannot match."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        self._names = sorted(set(names))

    def __len__(self) -> int:
        return len(self._names)

    def add(self, name: str) -> None:
        """Add a name, unless it is there."""
        at = bisect_left(self._names, name)
        if self._names[at : at + 1] != [name]:
            self._names.insert(at, name)

    def remove(self, name: str) -> None:
        """Remove a name, if it is there."""
        at = bisect_left(self._names, name)
        if self._names[at : at + 1] == [name]:
            del self._names[at]

    def beginning(self, prefix: str) -> Iterator[str]:
        """Yield the names that begin with a prefix, in order; change nothing meanwhile."""
        for at in range(bisect_left(self._names, prefix), len(self._names)):
            if not self._names[at].startswith(prefix):
                return
            yield self._names[at]

    def matching(self, pattern: TopicPattern, after: str = "") -> Iterator[str]:
        """Yield the names of a pattern above ``after``, in order; change nothing meanwhile."""
        names = self._names
        at = bisect_right(names, after)
        while at < len(names):
            if pattern.matches(name := names[at]):
                yield name
                at += 1
            elif (bound := _next_possible(pattern, name)) is None:
                return
            else:
                at = bisect_left(names, bound, at + 1)


def _next_possible(pattern: TopicPattern, name: str) -> str | None:
    """Return a lower bound of the matches above a name that does not match; None for no match."""
    parts, last = name.split("/"), len(pattern.parts) - 1
    for at, (wanted, part) in enumerate(zip(pattern.parts, parts, strict=False)):
        if isinstance(wanted, str) and wanted != part:
            first = "/".join([*parts[:at], wanted]) + "/" * (at < last)
            if name < first:
                return first
            return "/".join(parts[:at]) + _AFTER_SLASH if at else None
    too_long = len(parts) > len(pattern.parts)
    return "/".join(parts[: last + 1]) + _AFTER_SLASH if too_long else name
