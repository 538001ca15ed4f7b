"""`TableCopies`: what a relay gives its peers of its tables, and what it takes of theirs.

Every entry is verified. A partner's must also pass today's policy, since its dates prove nothing.
That a key is erased has no signature. It is said only within a cluster, since each firm erases for
itself, and counts only as far as a signed order bears it out.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import compress
from typing import Any, Final

from luxrelay.bus import ContentId, MsgHeader, NamespaceId, topic_namespace, verify_headers
from luxrelay.errors import FrameError
from luxrelay.node.cluster.tables import wire
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.tables import TableSettings
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.store import RelayStore
from luxrelay.node.store.tables import feed
from luxrelay.node.store.tables.topic_table import TableEntry, TopicTable

_LISTED_MAX: Final = 1024


class TableCopies:
    """Answers peers' requests for this relay's tables, and takes entries from theirs.

    Its methods block unless they say otherwise, and raise `LuxRelayError`.

    Args:
        store: Has the tables.
        settings: Which topics have one.
        names: Learns the name of a topic whose log has expired.
        membership: Says what a peer may have.
        admits_now: Whether a topic's policy admits a message that an unlisted peer brings.
        bound_network: What signatures are bound to; empty for none.
        clock_ms: Unix milliseconds.
    """

    def __init__(
        self,
        store: RelayStore,
        settings: TableSettings,
        *,
        names: TopicDirectory,
        membership: PeerMembership,
        admits_now: Callable[[NamespaceId, MsgHeader], bool],
        bound_network: str,
        clock_ms: Callable[[], int],
    ) -> None:
        self._tables = store.tables
        self._intake = store.table_intake
        self._settings = settings
        self._names = names
        self._membership = membership
        self._admits_now = admits_now
        self._bound_network = bound_network
        self._clock_ms = clock_ms

    # Giving.

    def answer(self, peer: bytes, request: Any) -> dict[str, Any]:
        """Return the answer to a peer's request; a private topic is like an empty one."""
        match request:
            case {"since": int(revision)}:
                return self._changed(peer, revision)
            case {"topic": str(name), "cursor": str(cursor)}:
                lost_ms = int(request.get("lostMs", 0))
                return self._listing(peer, name, bytes.fromhex(cursor), lost_ms)
            case {"topic": str(name), "numbers": list(numbers)}:
                if (table := self._given(peer, name)) is None:
                    return wire.entries_json([], len(numbers))
                is_logged = partial(self._tables.is_logged, now_ms=self._clock_ms())
                with self._tables.gate.passage():
                    entries, looked = feed.read_entries(table, list(map(int, numbers)))
                    return wire.entries_json(feed.without_replaced(entries, is_logged), looked)
        raise FrameError("the frame is malformed", where="a request for a table")

    def _given(self, peer: bytes, name: str) -> TopicTable | None:
        may_have = self._settings.is_kept(name) and self._membership.may_have(peer, name)
        table = self._tables.find(topic_namespace(name)) if may_have else None
        return None if table is None or table.state.off_ms else table

    def _changed(self, peer: bytes, revision: int) -> dict[str, Any]:
        revisions = [(each.revision, each.state.name) for each in self._tables]
        changed = sorted(x for x in revisions if x[0] > revision and self._given(peer, x[1]))
        listed = changed[:_LISTED_MAX]
        return {
            "tables": [name for _, name in listed],
            "revision": listed[-1][0] if listed else revision,
            "more": len(changed) > len(listed),
        }

    def _listing(self, peer: bytes, name: str, cursor: bytes, lost_ms: int) -> dict[str, Any]:
        own_lost_ms = self.loss_for(peer, name)
        if (table := self._given(peer, name)) is None:
            return wire.listing_json(feed.FeedPage(), None, own_lost_ms)
        with self._tables.gate.passage():
            # First, or the peer would adopt a start that its own loss is about to raise.
            if lost_ms and peer in self._membership.cluster:
                self._tables.take_loss(table, peer, lost_ms)
            is_current = self._tables.advance(table, self._clock_ms())
            page = feed.read_feed(table, cursor, is_listing=True)
        page.more |= not is_current
        if self._membership.is_partner(peer):
            page.marks = []
        return wire.listing_json(page, table.start, own_lost_ms)

    def loss_for(self, peer: bytes, name: str) -> int:
        """Return the ``lostMs`` that this relay sends to a peer for a topic."""
        if peer not in self._membership.cluster:
            return 0
        with self._tables.gate.passage():
            return self._tables.loss_to_report(topic_namespace(name))

    # Taking.

    def awaiting(self, peer: bytes) -> list[str]:
        """Return the new tables that have to ask a peer for its losses; it does not block."""
        tables = self._tables if peer in self._membership.cluster else ()
        return [each.state.name for each in tables if self._tables.awaits(each, peer)]

    def wants(self, peer: bytes, name: str) -> bool:
        """Return whether this relay takes a peer's table of a topic; it does not block."""
        firm = self._membership.firm_of(peer)
        is_allowed = peer in self._membership.cluster or self._membership.shares_with(firm, name)
        return is_allowed and self._settings.is_kept(name)

    def epoch_of(self, name: str) -> object:
        """Return a value that changes when peers must be asked again; it does not block."""
        table = self._tables.find(topic_namespace(name))
        return table and (table.epoch, table.peer_restarts, self._tables.orders)

    def note_lacking(self, peer: bytes, name: str, why: str) -> None:
        """Have readers told why a table lacks a peer's records, or no longer; it does not block."""
        lacking = self._tables.lacking
        if why:
            lacking.setdefault(name, {})[peer] = why
        elif lacking.get(name, {}).pop(peer, None) and not lacking[name]:
            del lacking[name]

    def lacking(self, peer: bytes, name: str, listing: wire.Listing) -> list[int]:
        """Take a page's start and erased keys; return the numbers of the entries to fetch."""
        tables, now_ms = self._tables, self._clock_ms()
        topic = topic_namespace(name)
        is_empty = not (listing.entries or listing.erased)
        if is_empty and topic not in tables:
            return []
        is_believed = peer in self._membership.cluster
        with tables.gate.passage():
            table = tables.open(topic, name)
            if listing.start is not None:
                tables.take_start(table, listing.start, is_believed=is_believed)
            if is_believed:
                tables.take_loss(table, peer, listing.lost_ms)
            if is_empty:
                return []
            has_log = tables.advance(table, now_ms)
            if is_believed:
                # It may have withdrawn a repeat, whose original another peer has listed before.
                table.peer_restarts += listing.restart
                tables.take_floors(table, listing.erased, now_ms)
            lacking = [x for x in listing.entries if x.records & ~table.kept_of(x.content_id)]
            # What the log has whole was folded, and newer records have replaced it since.
            # A table reads the log only from its last loss on.
            after_ms = tables.early_loss_ms(topic)
            is_logged = partial(tables.is_logged, now_ms=now_ms, after_ms=after_ms)
            numbers = [x.number for x in lacking if not (has_log and is_logged(x.content_id))]
        self._names.learn([name])
        return numbers

    def logged_ms(self, content_id: ContentId) -> int:
        """Return the timestamp of a listed message; 0 if the log does not have it."""
        with self._tables.gate.passage():
            return max((x.header.timestamp for x in self._tables.logged([content_id])), default=0)

    def take(self, peer: bytes, name: str, entries: Sequence[TableEntry]) -> None:
        """Add a peer's entries; raises `FrameError` for one that its sender has not signed."""
        topic = topic_namespace(name)
        signed = verify_headers([each.header for each in entries], self._bound_network)
        if not (all(signed) and all(each.is_intact(topic) for each in entries)):
            raise FrameError("its sender has not signed an entry", where=f"the table of {name}")
        if peer not in self._membership.cluster:
            entries = list(compress(entries, [self._admits_now(topic, x.header) for x in entries]))
        with self._tables.gate.passage():
            self._intake.add(self._tables.open(topic, name), entries, self._clock_ms())
