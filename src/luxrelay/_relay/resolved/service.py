"""`ResolvedTime`: a relay's resolved time, for its readers and its links."""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

import trio

from luxrelay._model.resolution import Resolution
from luxrelay._observers import Observers
from luxrelay._parsing.text import clean
from luxrelay._relay.log import field_log
from luxrelay._relay.membership import PeerMembership
from luxrelay._relay.resolved import codec
from luxrelay._relay.resolved.answer import PeriodQuery, concerns, confine, resolve, unknown
from luxrelay._relay.resolved.book import ResolvedBook
from luxrelay._relay.resolved.firm_share import FirmShare
from luxrelay._relay.resolved.owed import BEHIND_MS
from luxrelay._relay.resolved.retention import TopicRetention
from luxrelay._relay.resolved.sharing import covers, crosses
from luxrelay._relay.resolved.values import (
    ANY,
    LossReason,
    LostSpan,
    Mark,
    MarkPosition,
    MarkSource,
    ResolvedTable,
    Sharing,
    TopicCover,
    parsed,
)
from luxrelay._relay.topics.directory import TopicDirectory
from luxrelay.bus import NamespaceId
from luxrelay.bus._patterns import TopicPattern
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.errors import BusArgumentError, StoreError
from luxrelay.net.addresses import peer_text
from luxrelay.store import RelayStore
from luxrelay.store.durability import copies

log = field_log(logging.getLogger("luxrelay.node.resolved"))

TIMES_KEY: Final = b"times"
RECORDS_KEY: Final = b"records"
_RECENT_TABLES: Final = 16
_STALLED_MS: Final = LIVE_TOLERANCE_MS + 10_000
"""A row that trails the clock by more gets no marks, not even through a relay of the cluster."""
_SHARES_CHARS_MAX: Final = 4096
"""A partner whose patterns are longer together counts as sharing everything."""


class ResolvedTime:
    """Any thread may ask it, and it reads no disk then. The links and `keeper.py` use the loop.

    Args:
        store: Has the saved table.
        membership: Says who the sources are.
        names: The relay's.
        own: This relay's id.
        carried: Returns the topics and patterns that the relay carries.
        headers_only: The topics whose payloads it does not keep.
        is_open: Whether it gets messages from relays beyond its cluster and its consortium.
        clock_ms: The clock by which it accepts messages.
        rolled_back: Whether the last run was of a release that records no deletions.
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
        is_open: Callable[[], bool],
        clock_ms: Callable[[], int],
        rolled_back: bool = False,
        sync_peers: Sequence[str] = (),
    ) -> None:
        self.sync_peers = sync_peers
        self._membership, self._names, self._own = membership, names, own
        self.carried, self.headers_only = carried, headers_only
        self._is_open, self.clock_ms = is_open, clock_ms
        self._store, self._retention = store, TopicRetention(store, names)
        store.reopened.subscribe(self._divide)
        saved = None if rolled_back else saved_table(store)
        self.book = book = ResolvedBook(MarkSource(peer_text(own)), saved, now_ms := clock_ms())
        self.links: Mapping[bytes, tuple[MarkSource, str]] = {}
        """The source and the id as text of each relay that may have a link to this one."""
        self._through_at: Mapping[bytes, float] = {}
        """For each open link with marks, when it last had no backlog."""
        self.shares: tuple[str, ...] = ()
        self._follow(now_ms)
        if saved is not None and copies.is_copy(store._folder.path):  # noqa: SLF001
            log(logging.WARNING, "the store is a copy, so later messages count as possibly lost")
            book.restored(now_ms)
        book.carry(carried(), now_ms)
        book.publish(book.seal(book.draft(now_ms), {}))
        self.is_open = is_open()
        self.tables: deque[ResolvedTable] = deque(maxlen=_RECENT_TABLES)
        """The last ones that were saved."""
        self.published = trio.Event()
        """Set, and replaced, with each of them."""
        self.lost: Observers[MarkSource, LostSpan] = Observers()
        """Notified on the loop of each new or widened loss, once it is saved."""
        membership.changed.subscribe(lambda: self._follow(clock_ms()))

    def _follow(self, now_ms: int) -> None:
        membership = self._membership
        cluster = membership.cluster | {self._own}
        links = {peer: MarkSource(peer_text(peer)) for peer in cluster - {self._own}}
        links |= {
            peer: MarkSource(x.name, is_member=True) for peer, x in membership.partners.items()
        }
        sources = set(links.values())
        # A relay that the roster leaves out still gets the members' messages from its cluster.
        if any(map(membership.member_of, cluster)):
            others = (each for each in membership.members if each.peers - cluster)
            sources |= {MarkSource(each.name, is_member=True) for each in others}
        self.links = {peer: (source, peer_text(peer)) for peer, source in links.items()}
        self.book.follow(sources, {text: source for source, text in self.links.values()}, now_ms)
        self.shares = membership.crossing
        for each in (source for source in sources if source.is_member):
            self.book.share(each, self.shares, membership.closed_to(each.name), now_ms)
        self._divide()

    def _divide(self) -> None:
        """Keep the records of private, shared and limited topics apart."""
        self.firm = FirmShare(self._membership, self._own, self.book.peer_shares)
        self.book.divisions = *self.shares, *self.firm.further, *self._membership.limits
        patterns = map(parsed, self.book.divisions)
        self._store._deliveries.divide(patterns)  # noqa: SLF001  no user needs it

    def publish(self, table: ResolvedTable) -> None:
        """Put a saved table in force."""
        news, self.is_open = self.book.publish(table), self._is_open()
        self.tables.append(table)
        published, self.published = self.published, trio.Event()
        published.set()
        for source, span in news:
            self.lost.notify(source, span)

    # The links.

    def take(self, peer: bytes, mark: Mark | None) -> MarkPosition | None:
        """Take a mark, or with None the news that marks will follow; None for a former peer."""
        if (link := self.links.get(peer)) is None:
            return None
        at = -math.inf if mark is None or mark.behind else time.monotonic()
        self._through_at = {**self._through_at, peer: at}
        names = {each.name for each in self._membership.members}
        # A later roster follows in a moment; no period may close without its members meanwhile.
        if mark is not None and (not names or names.issuperset(mark.members)):
            self.book.take(*link, self._believed(link[0], mark), self.clock_ms())
        return self.book.position(*link)

    def _believed(self, sender: MarkSource, mark: Mark) -> Mark:
        """Return a mark without what its sender cannot know, or has no say in."""
        if not sender.is_member:
            if self.book.peer_shares.get(sender.name) != (shares := mark.shares or ()):
                self.book.peer_shares = {**self.book.peer_shares, sender.name: shares}
                self._divide()
            return self.firm.of_peer(mark)
        if (row := mark.rows.get(sender)) is None:
            return mark._replace(shares=None)
        fits = sum(len(each) + 16 for each in mark.shares or ()) <= _SHARES_CHARS_MAX
        held = {k: v for k, v in row.held.items() if self.crosses(sender.name, k)}
        losses = tuple(
            x for x in mark.losses.get(sender, ()) if self.crosses(sender.name, x.topics)
        )
        return mark._replace(
            rows={sender: replace(row, held=held)},
            losses={sender: losses},
            shares=mark.shares if fits else (ANY.pattern,),
        )

    def may_tell(self, member: str, topics: TopicCover) -> bool:
        """Return whether a pattern's loss is for a member; a wider one is of private topics."""
        history = self.book.table.shared.get(MarkSource(member, is_member=True), ())
        shared = [*self.shares, *(pattern for each in history for pattern in each.ours)]
        return covers(shared, [topics.pattern]) and self.crosses(member, topics)

    def unmarked(self, peer: bytes) -> None:
        """Note that a peer sends no marks."""
        if (link := self.links.get(peer)) is not None:
            self.book.unmarked(link[0])

    def closed(self, peer: bytes) -> None:
        """Note that a peer's link has ended."""
        self._through_at = {k: v for k, v in self._through_at.items() if k != peer}

    def is_through(self, peer: bytes) -> bool:
        """Return whether a peer has lately said that it has no backlog for this relay."""
        return time.monotonic() - self._through_at.get(peer, -math.inf) < BEHIND_MS / 1000

    # The relay's own readers.

    def topic(self, topic: NamespaceId) -> TopicCover:
        """Return a topic with its name."""
        return TopicCover(topic, self._names.get(topic))

    def crosses(self, member: str, topics: TopicCover) -> bool:
        """Return whether this firm exchanges any of some topics with a member now."""
        return crosses(Sharing(self.shares, self._membership.closed_to(member)), topics)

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

        If a token has narrowed the question to ``wanted``, ``confined`` is the question as it was
        put. Such a caller learns no name that it has not given.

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
        reason = self._why_unknown(question)
        found = unknown(table, question, reason) if reason else resolve(table, question)
        found = confine(found, asked) if confined else found
        found = replace(found, firm=own, reason=found.reason or self._unlinked(found, now_ms))
        aged = any(since_ms <= now_ms - min(each) for each in ttls_ms.values())
        return replace(found, expired=aged or self._retention.has_deleted(asked, since_ms))

    def _cover(self, wanted: NamespaceId | TopicPattern) -> TopicCover:
        return self.topic(wanted) if isinstance(wanted, bytes) else TopicCover.matching(wanted)

    def _why_unknown(self, question: PeriodQuery) -> str:
        """Return why the table cannot answer a question; empty if it can."""
        asked, members = question.ttls_ms, question.members
        if self.is_open:
            return "this relay is on the open network, where nobody knows all relays"
        if any(x.overlaps(y) for x in map(self.topic, self.headers_only) for y in asked):
            return "this relay keeps only the topic's headers"
        if (members is None or members) and any(map(self.firm.crosses_elsewhere, asked)):
            return "only another relay of this cluster has the topic in its consortium.share"
        return ""

    def _unlinked(self, found: Resolution, now_ms: int) -> str:
        """Return a sentence on the members that hold a period back and have no link; or empty."""
        stalled = {x.source for x in found.holders if x.resolved_ms < now_ms - _STALLED_MS}
        stalled |= {x.source for x in found.losses if x.reason == LossReason.SILENT}
        members = (x for x in self.book.table.rows if x.is_member and x.name in stalled)
        if not (names := sorted(x.name for x in members if not self.links_through(x))):
            return ""
        return f"no link to {', '.join(names)}; firms need a direct link to close a period"

    def _require_members(self, table: ResolvedTable, members: Collection[str]) -> None:
        """Refuse a misspelt name, for which the answer would wait for nobody."""
        known = {each.name for each in table.losses if each.is_member}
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
