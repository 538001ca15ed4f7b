"""`PatternRouter`: passes the notices of a topic to the subscribers whose patterns match it.

It is one listener of the relay's feed. A commit costs a look-up of its topic's name and a walk down
the trie of patterns, whatever else is stored or subscribed.
"""

from collections.abc import Hashable, Sequence
from functools import partial
from typing import Protocol

from luxrelay.bus import NamespaceId
from luxrelay.bus.topics.patterns import PatternIndex
from luxrelay.errors import StoreError
from luxrelay.node.core.feed import EVERY_TOPIC, CommitFeed, CommitNotice
from luxrelay.node.core.topics.directory import Named, TopicDirectory
from luxrelay.node.core.topics.selection import TopicSelection


class RoutedSubscriber(Hashable, Protocol):
    """A subscriber, as the router sees it."""

    selection: TopicSelection

    def note(self, topic: NamespaceId, notices: Sequence[CommitNotice]) -> None:
        """Take notices of one lane."""

    def named(self, topic: NamespaceId) -> None:
        """Learn of a topic that had messages before it had a name."""

    def look_everywhere(self) -> None:
        """Compare every lane with the store, because notices were dropped."""


class PatternRouter:
    """A `Listener`; on the loop."""

    def __init__(self, feed: CommitFeed, names: TopicDirectory) -> None:
        self._feed, self._names = feed, names
        self._index: PatternIndex[RoutedSubscriber] = PatternIndex()
        self._members: set[RoutedSubscriber] = set()
        names.learnt.subscribe(self._learnt)

    def join(self, member: RoutedSubscriber) -> None:
        """Add a subscriber."""
        self._feed.follow([EVERY_TOPIC], self)
        self._members.add(member)
        for pattern in member.selection.patterns:
            self._index.add(pattern, member)

    def leave(self, member: RoutedSubscriber) -> None:
        """Remove a subscriber."""
        self._members.remove(member)
        for pattern in member.selection.patterns:
            self._index.remove(pattern, member)
        if not self._members:
            self._feed.leave([EVERY_TOPIC], self)

    def note(self, notes: Sequence[CommitNotice]) -> None:
        """Pass on notices of one lane."""
        for member in self._matching(topic := notes[0].parent):
            member.note(topic, notes)

    def look_everywhere(self) -> None:
        """Tell every subscriber that notices were dropped."""
        for member in self._members:
            member.look_everywhere()

    def _matching(self, topic: NamespaceId) -> list[RoutedSubscriber]:
        name = self._names.name_of(topic)
        found = self._index.match(name) if name else ()
        return [each for each in found if each.selection.allows(name)]

    def _learnt(self, new: Named) -> None:
        """Report the topics that have lanes already; in any thread.

        The name is known by now, so the notices of any later lane find their subscribers.
        """
        if not self._members:
            return
        try:
            topics = [topic for topic, _ in new if next(self._names.heads(topic), None)]
        except StoreError:
            topics = [topic for topic, _ in new]
        if topics:
            self._feed.soon(partial(self._named, topics))

    def _named(self, topics: Sequence[NamespaceId]) -> None:
        for topic in topics:
            for member in self._matching(topic):
                member.named(topic)
