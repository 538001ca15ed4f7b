"""`HeadWatch`: the heads that a relay reports to a client for which it is a witness.

The client reads from another relay, and compares these heads with what it has received there. It
first gets the lanes that have changed since its last turn here, and then each further change. Those
come from the commits' notices, so a watch of idle topics costs nothing and reads no store.

Source: docs/development/multiplexing.md.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from itertools import islice
from typing import Final

import trio

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.model.topics import ReportedHead
from luxrelay.bus.seq_ranges import inside
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.node.core.access.auth import Caller, Scope, authorize
from luxrelay.node.core.feed import CommitNotice
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.core.subscriptions.patterns.router import PatternRouter
from luxrelay.node.core.topics.changes import ChangeCursors
from luxrelay.node.core.topics.listing import selected
from luxrelay.node.core.topics.selection import TopicSelection

PAGE_LANES: Final = 1000
"""Lanes that one step of a listing looks at, and that are kept between two reports."""
_SCANNED_MAX: Final = 256
"""Up to this many changes of any topic, the store's log is cheaper than a listing."""


class HeadWatch:
    """The lanes of one client that have changed since its last report; a `Listener` of the feed."""

    def __init__(
        self,
        parts: RelayParts,
        work: WorkerPool,
        topics: Callable[[], Iterator[NamespaceId]],
        includes: Callable[[NamespaceId], bool],
        cursor: bytes,
    ) -> None:
        self._parts, self._work = parts, work
        self._topics, self._includes = topics, includes
        self._cursors = ChangeCursors(parts.store)
        self._position = self._cursors.open(cursor)
        self._changed: dict[NamespaceId, ReportedHead] = {}
        self._listing: Iterator[ReportedHead | None] | None = None
        self._needs_listing = True
        self._due = trio.Event()
        self._due.set()

    def note(self, notes: Sequence[CommitNotice]) -> None:
        """Take consecutive messages of one lane."""
        last = notes[-1]
        if last.blob or last.lacking or self._needs_listing:
            return
        known = self._changed.get(last.namespace_id)
        # A lane that begins again has a lower sequence, and a later timestamp.
        if known is None or last.seq > known.seq or last.timestamp > known.timestamp:
            end = ReportedHead(last.namespace_id, last.parent, last.seq, last.timestamp)
            self._changed[last.namespace_id] = end
            self._due.set()
        if len(self._changed) > PAGE_LANES:
            self.look_everywhere()

    def look_everywhere(self) -> None:
        """Find the changes in the store, because not all were noted."""
        self._changed, self._needs_listing = {}, True
        self._due.set()

    async def wait(self) -> None:
        """Return when there is something to report."""
        await self._due.wait()

    @property
    def is_listing(self) -> bool:
        """Whether the last page was not the end of its report."""
        return self._listing is not None

    async def page(self) -> tuple[list[ReportedHead], str]:
        """Return the next heads, and after the last page of a listing the cursor of its start."""
        if self._listing is None:
            self._due = trio.Event()
            if not self._needs_listing:
                changed, self._changed = self._changed, {}
                return list(changed.values()), ""
            self._listing, self._needs_listing = self._list(), False
        listing = self._listing
        page = await self._work.wait_and_run(
            lambda: list(map(self._stored, islice(listing, PAGE_LANES)))
        )
        if len(page) == PAGE_LANES:
            return list(filter(None, page)), ""
        self._listing = None
        return list(filter(None, page)), self._cursors.seal(self._position)

    def _stored(self, head: ReportedHead | None) -> ReportedHead | None:
        """Replace an erased head by the message before it, because readers ask for proof."""
        store = self._parts.store
        if head is None or not store.eraser.orders.count:
            return head
        lane, topic, seq, _ = head
        if not inside(store.head(lane).erased, seq):
            return head
        before = store.predecessor(lane, seq)
        return None if before is None else ReportedHead(lane, topic, *before)

    def _list(self) -> Iterator[ReportedHead | None]:
        """Yield the changed lanes, and None for each other step, so that a page is bounded."""
        store, since = self._parts.store, self._position
        lanes, self._position, complete = store._newest_changes(since, _SCANNED_MAX)  # noqa: SLF001
        if complete:
            includes = cache(self._includes)
            yield from (ReportedHead(*each) for each in lanes if includes(each[1]))
            return
        for topic in self._topics():
            yield None
            for head in self._parts.names.heads(topic):
                lane = head.namespace_id
                if head.messages and store._has_changed(lane, since):  # noqa: SLF001
                    yield ReportedHead(lane, topic, head.latest_seq, head.latest_timestamp)
                else:
                    yield None


class _Routed:
    """A watch as a `RoutedSubscriber`."""

    def __init__(self, watch: HeadWatch, selection: TopicSelection) -> None:
        self._watch, self.selection = watch, selection

    def note(self, topic: NamespaceId, notices: Sequence[CommitNotice]) -> None:
        del topic
        self._watch.note(notices)

    def named(self, topic: NamespaceId) -> None:
        del topic
        self._watch.look_everywhere()

    def look_everywhere(self) -> None:
        self._watch.look_everywhere()


class HeadWatches:
    """Starts the watches of a relay; on the loop."""

    def __init__(self, parts: RelayParts, work: WorkerPool) -> None:
        self._parts, self._work = parts, work
        self._router = PatternRouter(parts.feed, parts.names)

    @contextmanager
    def of_topics(
        self, caller: Caller, topics: Sequence[NamespaceId], cursor: bytes
    ) -> Iterator[HeadWatch]:
        """Watch those of some topics that the caller may read; raises `GatewayError` if none may.

        The others are left out, not refused: one watch serves all subscriptions of a client, whose
        token for this relay may cover only a part of them.
        """
        authorize(caller, Scope.READ, topics=())
        limit, feed = caller.topics, self._parts.feed
        allowed = [each for each in topics if limit is None or limit.covers(each)]
        watch = HeadWatch(self._parts, self._work, allowed.__iter__, allowed.__contains__, cursor)
        feed.follow(allowed, watch)
        try:
            yield watch
        finally:
            feed.leave(allowed, watch)

    @contextmanager
    def of_patterns(
        self, caller: Caller, patterns: Sequence[TopicPattern], cursor: bytes
    ) -> Iterator[HeadWatch]:
        """Watch the topics of some patterns; raises `GatewayError` if the token allows none."""
        selection, names = TopicSelection.of(caller, patterns), self._parts.names
        watch = HeadWatch(
            self._parts,
            self._work,
            lambda: map(topic_namespace, selected(names, selection)),
            lambda topic: selection.includes(names.name_of(topic)),
            cursor,
        )
        self._router.join(member := _Routed(watch, selection))
        try:
            yield watch
        finally:
            self._router.leave(member)
