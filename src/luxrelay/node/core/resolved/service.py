"""`ResolvedTime`: a relay's resolved time, for its readers and its links."""

import logging
import math
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Final

import trio

from luxrelay.base.observers import Observers
from luxrelay.base.parsing.text import clean
from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.model.resolution import OPEN_NETWORK, Resolution
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import BusArgumentError, StoreError
from luxrelay.node.core.log import field_log
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.resolved import codec
from luxrelay.node.core.resolved.answer import (
    PASSING_MS,
    PeriodQuery,
    concerns,
    confine,
    crosses_elsewhere,
    resolve,
    unknown,
)
from luxrelay.node.core.resolved.book import ResolvedBook
from luxrelay.node.core.resolved.exchange import MarkExchange
from luxrelay.node.core.resolved.new_key import with_key
from luxrelay.node.core.resolved.owed import BEHIND_MS
from luxrelay.node.core.resolved.retention import TopicRetention, deleted_topics
from luxrelay.node.core.resolved.values import (
    AHEAD_MS,
    ANY,
    LossReason,
    LostSpan,
    Mark,
    MarkPosition,
    MarkSource,
    ResolvedTable,
    TopicCover,
    parsed,
)
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.store import RelayStore
from luxrelay.node.store.durability import copies

log = field_log(logging.getLogger("luxrelay.node.resolved"))

TIMES_KEY: Final = b"times"
RECORDS_KEY: Final = b"records"
OTHER_SHARE: Final = "only another relay of this cluster has the topic in its consortium.share"
OTHER_ROSTER: Final = "{} has another version of the roster than this relay"
_RECENT_TABLES: Final = 16
_STALLED_MS: Final = LIVE_TOLERANCE_MS + 10_000
"""A row that trails the clock by more gets no marks, not even through a relay of the cluster."""


class ResolvedTime:
    """Gives readers and links the relay's resolved time.

    Any thread may call `ask`, which reads no disk. The links and `keeper.py` use the loop.

    Args:
        store: Holds the saved table.
        membership: The cluster and the roster, from which the sources follow.
        names: The relay's directory of topic names.
        own: This relay's id.
        carried: Returns the topics and patterns that the relay carries.
        headers_only: The topics whose payloads the relay does not keep.
        is_open: Whether the relay is on the open network.
        clock_ms: The clock by which the relay accepts messages.
        is_outdated: Whether the store has been used since the table was saved, without records.
        follows_a_lost_store: Whether the store is new, and no peer knows what the last one had.
        sync_peers: The sync addresses of the other relays of its cluster.
    """

    def __init__(
        self,
        store: RelayStore,
        membership: PeerMembership,
        names: TopicDirectory,
        *,
        own: bytes,
        carried: Callable[[], Iterable[TopicCover]],
        headers_only: Collection[NamespaceId],
        is_open: bool,
        clock_ms: Callable[[], int],
        is_outdated: bool = False,
        follows_a_lost_store: bool = False,
        sync_peers: Sequence[str] = (),
    ) -> None:
        self.sync_peers = sync_peers
        self._membership, self._names = membership, names
        self.carried, self.headers_only = carried, headers_only
        self.is_open = is_open
        self.clock_ms = clock_ms
        self._store, self._retention = store, TopicRetention(store, names)
        store.reopened.subscribe(self._divide)
        saved = None if is_outdated else saved_table(store)
        if saved is not None:
            cluster = set(map(peer_text, membership.cluster))
            saved = with_key(saved, MarkSource(peer_text(own)), cluster)
        self.book = book = ResolvedBook(MarkSource(peer_text(own)), saved, now_ms := clock_ms())
        if follows_a_lost_store:  # its messages may be dated ahead of now
            book.table = book.table._replace(vouches_from_ms=now_ms + AHEAD_MS)
        self._through_at: Mapping[bytes, float] = {}
        """Maps each open link with marks to when it last had no backlog."""
        self.exchange = MarkExchange(book, membership, own, self._arrivals, clock_ms)
        self.crosses = self.exchange.crosses
        self._divided: Sequence[str] = ()
        self._divide()
        if saved is not None and copies.is_copy(store._folder.path):  # noqa: SLF001
            log(logging.WARNING, "the store is a copy, so later messages count as possibly lost")
            book.restored(now_ms)
        book.carry(carried(), now_ms)
        book.keep_only_headers(map(self.topic, headers_only))
        book.publish(book.seal(self.draft(), {}, None))
        self.tables: deque[ResolvedTable] = deque(maxlen=_RECENT_TABLES)
        """The last tables that were saved."""
        self.published = trio.Event()
        """Set and replaced after each saved table."""
        self.lost: Observers[MarkSource, LostSpan] = Observers()
        """Notified on the loop of each new or widened loss, once it is saved."""
        membership.changed.subscribe(self.exchange.follow)
        membership.changed.subscribe(self._divide)

    @property
    def links(self) -> Mapping[bytes, tuple[MarkSource, str]]:
        """See `MarkExchange.links`."""
        return self.exchange.links

    def _divide(self) -> None:
        """Keep the store's records of private, shared and limited topics apart."""
        self._divided = self.book.divisions
        self._store._deliveries.divide(map(parsed, self._divided))  # noqa: SLF001  no user needs it

    def _arrivals(
        self, arrived_ms: int, from_ms: int, wanted: Callable[[TopicCover], bool]
    ) -> list[tuple[TopicCover, int]]:
        """See `Arrivals`."""
        cover = partial(deleted_topics, names=self._names)
        records = self._store._deliveries  # noqa: SLF001  no user needs it
        try:
            found = records.accepted_since(arrived_ms, from_ms, cache(lambda x: wanted(cover(x))))
        except StoreError:  # health reports the store, which may have any message
            return [(ANY, self.clock_ms() + AHEAD_MS)]
        return [(cover(key), newest_ms) for key, newest_ms in found.items()]

    def draft(self) -> ResolvedTable:
        """Return the table as it is now; see `ResolvedBook.draft`."""
        return self.exchange.terms.added_to(self.book.draft(self.clock_ms()))

    def publish(self, table: ResolvedTable) -> None:
        """Make a saved table the current one."""
        news = self.book.publish(table)
        self.tables.append(table)
        published, self.published = self.published, trio.Event()
        published.set()
        for source, span in news:
            self.lost.notify(source, span)

    # The links.

    def take(self, peer: bytes, mark: Mark | None) -> MarkPosition | None:
        """See `MarkExchange.take`."""
        if (position := self.exchange.take(peer, mark)) is not None:
            at = -math.inf if mark is None or mark.behind else time.monotonic()
            self._through_at = {**self._through_at, peer: at}
        if self.book.divisions != self._divided:
            self._divide()
        return position

    def unmarked(self, peer: bytes) -> None:
        """Note that a peer sends no marks."""
        self.exchange.unmarked(peer)

    def closed(self, peer: bytes) -> None:
        """Note that a peer's link has ended."""
        self._through_at = {k: v for k, v in self._through_at.items() if k != peer}
        self.exchange.closed(peer)

    def is_through(self, peer: bytes) -> bool:
        """Return whether a peer has lately said that it has no backlog for this relay."""
        return time.monotonic() - self._through_at.get(peer, -math.inf) < BEHIND_MS / 1000

    # The relay's own readers.

    def topic(self, topic: NamespaceId) -> TopicCover:
        """Return a topic with its name."""
        return TopicCover(topic, self._names.get(topic))

    def links_through(self, source: MarkSource) -> list[bool]:
        """Return `is_through` for each open link with marks from the relays of a source."""
        peers = (x for x in self._through_at if (link := self.links.get(x)) and link[0] == source)
        return list(map(self.is_through, peers))

    def behind(self, topic: NamespaceId) -> bool:
        """Return whether a partner's open link has a backlog, which may be of this topic."""
        firms = (self._membership.firm_of(x) for x in self._through_at if not self.is_through(x))
        return any(self.crosses(firm, self.topic(topic)) for firm in firms if firm)

    def losses(self, topics: TopicCover) -> list[tuple[MarkSource, LostSpan]]:
        """Return the recorded losses that concern some topics."""
        return [
            (source, span)
            for source, spans in self.book.table.losses.items()
            for span in spans
            if span.reason.is_loss and concerns(self.book.table, source, span, topics)
        ]

    # Clients.

    def ask(
        self,
        wanted: Sequence[NamespaceId | TopicPattern],
        period: tuple[int, int],
        members: Collection[str] | None = None,
        *,
        confined: Sequence[NamespaceId | TopicPattern] = (),
    ) -> Resolution:
        """Return whether a period of some topics is complete; an end of 0 is now.

        If a token has narrowed the question to ``wanted``, ``confined`` is the caller's own
        question. Such a caller learns no name that it has not given.

        Raises:
            BusArgumentError: the period is empty, or a member is not known.

        """
        table, now_ms, (since_ms, until_ms) = self.book.table, self.clock_ms(), period
        if until_ms and until_ms <= since_ms:
            raise BusArgumentError("the period must end after its start", where="until")
        self._require_members(table, members or ())
        asked, own = set(map(self._cover, wanted)), self._membership.own_firm
        ttls_ms = {each: self._retention.ttls_ms(each) for each in asked}
        question = PeriodQuery(
            {topics: max(each) for topics, each in ttls_ms.items()},
            since_ms,
            until_ms or max(now_ms, since_ms + 1),
            None if members is None else set(members) - {own},
            tuple(map(self._cover, confined)),
        )
        found = resolve(table, question)
        reason, began_ms = self._obstacle(table, question)
        if reason:
            is_passing = found.state != "unknown" and began_ms > now_ms - PASSING_MS
            found = replace(unknown(table, question, reason), losses=found.losses)
            found = replace(found, state="open") if is_passing else found
        found = confine(found, asked) if confined else found
        found = replace(found, firm=own, reason=found.reason or self._unlinked(found, now_ms))
        linked = {found.relay, *map(peer_text, self._through_at)}
        found = replace(found, unlinked=tuple(x for x in found.cluster if x not in linked))
        aged = any(since_ms <= now_ms - min(each) for each in ttls_ms.values())
        return replace(found, expired=aged or self._retention.has_deleted(asked, since_ms))

    def _cover(self, wanted: NamespaceId | TopicPattern) -> TopicCover:
        return self.topic(wanted) if isinstance(wanted, bytes) else TopicCover.matching(wanted)

    def _obstacle(self, table: ResolvedTable, question: PeriodQuery) -> tuple[str, int]:
        """Return why the rows cannot answer a question, or an empty text.

        If a change of the cluster may be the cause, the second value is the time of that change.
        """
        if self.is_open:
            return OPEN_NETWORK, 0
        for each, until_ms in table.headers_only.items():
            if question.since_ms < until_ms and any(map(each.overlaps, question.ttls_ms)):
                keeps = "keeps" if each.id in self.headers_only else "then kept"
                return f"this relay {keeps} only the topic's headers", 0
        # Carrying every topic includes those of the partners, which only their names show.
        nameless = (x for x in question.ttls_ms if x.id and not x.name and x not in table.carried)
        if table.shared and any(nameless):
            return "this relay does not know the topic's name, and so who shares it", 0
        if crosses_elsewhere(table, question):
            return OTHER_SHARE, self.exchange.terms.reshared_ms
        return "", 0

    def _unlinked(self, found: Resolution, now_ms: int) -> str:
        """Return why the marks of some holders do not move their rows; or an empty text."""
        stalled = {x.source for x in found.holders if x.resolved_ms < now_ms - _STALLED_MS}
        stalled |= {x.source for x in found.losses if x.reason == LossReason.SILENT}
        table = self.book.table
        if gone := sorted(x.name for x in table.rows if x.name in stalled and table.is_retired(x)):
            return f"{', '.join(gone)} has retired; periods close when it is removed or returns"
        members = (x for x in table.rows if x.is_member and x.name in stalled)
        if ignored := sorted(x.name for x in self.exchange.ignored if x.name in stalled):
            return OTHER_ROSTER.format(", ".join(ignored))
        if not (names := sorted(x.name for x in members if not self.links_through(x))):
            return ""
        return f"no link to {', '.join(names)}; firms need a direct link to close a period"

    def _require_members(self, table: ResolvedTable, members: Collection[str]) -> None:
        """Refuse a misspelt name, for which the answer would wait for nobody."""
        known = {each.name for each in (*table.losses, *table.shared) if each.is_member}
        if others := set(members) - known - {each.name for each in self._membership.members}:
            what = f"{clean(min(others), 80)!r} is not a member of this relay's consortium"
            raise BusArgumentError(what, where="members", hint="see `luxrelay consortium status`")


def saved_table(store: RelayStore) -> ResolvedTable | None:
    """Return the table of the last run, unless the store has lost writes since."""
    load = store._deliveries.load  # noqa: SLF001  no user needs it
    try:
        if store.loss is None and (times := load(TIMES_KEY)):
            return codec.decode_table(times, load(RECORDS_KEY))
    except (StoreError, ValueError) as error:
        log(logging.WARNING, "the resolved time is unreadable, and begins again", error=str(error))
    return None
