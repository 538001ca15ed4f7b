"""Both ends of a link's marks; `_relay/resolved/book.py` has the rule."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, TypeVar

import trio

from luxrelay._cluster.link import wire
from luxrelay._cluster.link.backlog import PeerBacklog
from luxrelay._cluster.link.calls import PeerCalls
from luxrelay._cluster.link.parts import StreamParts
from luxrelay._cluster.link.peer import LinkPeer
from luxrelay._cluster.link.wire import Kind
from luxrelay._relay.resolved import codec
from luxrelay._relay.resolved.marking import MarkReader, mark_for
from luxrelay._relay.resolved.retention import deleted_topics
from luxrelay._relay.resolved.values import Mark, MarkPosition, SourceRow, TopicCover
from luxrelay.errors import StoreError

MARK_BYTES_MAX: Final = 1024 * 1024
"""One row fits, with all its topics and losses."""
CONFIRM_S: Final = 10.0
"""How long a partner may take to confirm a limit before its time for this firm is unknown."""
_SPACING_S: Final = 0.2
"""Marks are handled on the loop, so a partner cannot send them faster than this."""
_Decoded = TypeVar("_Decoded")


class MarkSender:
    """On the loop."""

    def __init__(
        self, parts: StreamParts, peer: LinkPeer, calls: PeerCalls, backlog: PeerBacklog
    ) -> None:
        self._parts, self._peer, self._calls, self._backlog = parts, peer, calls, backlog
        self._resolved, self._owed = parts.resolved, backlog.owed
        self._opened_at = trio.current_time()

    async def open(self) -> None:
        """Learn what the peer has of this relay, before any message is sent."""
        marked_ms, book = (await self._exchange([])).cursor.marked_ms, self._resolved.book
        self._owed.opened(self._parts.clock_ms())
        self._owed.report(book.table.reset(marked_ms))
        if (link := self._resolved.links.get(self._peer.id)) is not None:
            book.check_own(link[0], marked_ms, self._parts.clock_ms())

    async def keep(self) -> None:
        """Send a mark for each table of this relay, until the stream fails."""
        while True:
            await self._resolved.published.wait()
            await self._exchange([_fitted(self._peer.measured(self._mark))])

    async def _exchange(self, fields: Sequence[bytes]) -> MarkPosition:
        self._backlog.mark_sent_at = time.monotonic()
        try:
            answer = await self._calls.call(Kind.MARK, fields)
        finally:
            self._backlog.mark_sent_at = math.inf
        position = _decoded(self._peer, codec.decode_position, answer)
        if self._peer.member and len(position.floors) > 1:
            raise wire.malformed()
        self._owed.moved(position, self._parts.clock_ms())
        self._owed.divisions = self._resolved.book.divisions
        if (link := self._resolved.links.get(self._peer.id)) is not None:
            floors = position.floors
            if self._peer.member:  # its own name for this firm may be any text, and is not saved
                floors = {self._resolved.book.table.own: min(floors.values(), default=0)}
            self._resolved.book.peer_floors[link[0]] = floors
        return position

    def _mark(self) -> Mark:
        own, theirs = self._parts.own.current, self._backlog.selection
        is_covered = own.headers <= theirs.headers and not theirs.exceeds(own)
        reader = MarkReader(self._backlog.relay, bool(self._peer.member), self._gets, is_covered)
        self._owed.reclaim(self._parts.store._deliveries.is_own)  # noqa: SLF001  no user needs it
        mark = mark_for(reader, self._owed, self._resolved.tables)
        mark = mark._replace(members=tuple(x.name for x in self._parts.membership.members))
        if self._peer.member:
            return self._for_partner(mark)
        return mark._replace(shares=self._resolved.shares)

    def _for_partner(self, mark: Mark) -> Mark:
        """Narrow a mark to what this relay passes on of its firm's messages."""
        membership, resolved = self._parts.membership, self._resolved
        # A relay of this firm outside its cluster has messages that this one cannot speak for.
        is_split = any(each.name == membership.own_firm for each in membership.partners.values())
        withholds = bool(membership.withheld(self._peer.id))
        if resolved.firm.is_known and not (is_split or withholds):
            mark = resolved.firm.for_partner(self._peer.member, mark)
            bare = map(resolved.topic, resolved.headers_only if membership.cluster else ())
            if not (holds := [(x, 0) for x in bare if self._gets(x)]) and mark.passes is None:
                return mark
            rows = {key: row.holding(holds) for key, row in mark.rows.items()}
        else:
            lasts = is_split or (withholds and trio.current_time() - self._opened_at > CONFIRM_S)
            rows = {key: SourceRow(0, unknown=lasts or x.unknown) for key, x in mark.rows.items()}
        # The peer has not answered what was left out, which this relay may have to send later.
        cursor = mark.cursor._replace(answered_ms=self._owed.position.cursor.answered_ms)
        return mark._replace(cursor=cursor, rows=rows)

    def _gets(self, topics: TopicCover) -> bool:
        if topics.id:
            return bool(self._backlog.selection.share(topics.id, topics.name))
        return not self._peer.member or self._resolved.may_tell(self._peer.member, topics)

    async def end_comparison(self) -> None:
        """Turn into losses what the comparison could not find, because it is gone."""
        (cursor, floors), parts, gone = self._owed.position, self._parts, {}
        if floors:
            times = cursor.answered_ms, min(floors.values()), parts.clock_ms()
            try:
                read = partial(parts.store._deliveries.gone, *times)  # noqa: SLF001
                gone = await self._calls.in_thread(read)
            except StoreError as error:
                self._calls.unreadable(min(floors.values()), error)
                return
        found = ((deleted_topics(key, parts.names), by, ms) for (key, by), ms in gone.items())
        self._owed.end_comparison([each for each in found if self._gets(each[0])])


class MarkReceiver:
    """Of one stream, on the loop; ``is_stale`` says that answered messages may have been lost."""

    def __init__(self, parts: StreamParts, peer: LinkPeer, is_stale: Callable[[], bool]) -> None:
        self._resolved, self._peer, self._is_stale = parts.resolved, peer, is_stale
        self._next_at = -math.inf

    async def answer(self, fields: Sequence[bytes]) -> bytes:
        """Take a `Kind.MARK`, and return the field of its answer; raises `FrameError`."""
        if fields:
            await trio.sleep_until(self._next_at)
            self._next_at = trio.current_time() + _SPACING_S
        mark = _decoded(self._peer, codec.decode_mark, fields[0]) if fields else None
        take = partial(self._resolved.take, self._peer.id, mark)
        if self._is_stale() or (position := self._peer.measured(take)) is None:
            raise trio.ClosedResourceError("the link must begin again")
        return codec.encode_position(position)


def _fitted(mark: Mark) -> bytes:
    """Encode a mark, without the rows for which there is no room; they follow in later ones."""
    while len(data := codec.encode_mark(mark)) > MARK_BYTES_MAX and len(mark.rows) > 1:
        kept = sorted(mark.rows, key=lambda source: len(mark.losses.get(source, ())))[:-1]
        losses = {source: mark.losses.get(source, ()) for source in kept}
        mark = mark._replace(rows={source: mark.rows[source] for source in kept}, losses=losses)
    return data


def _decoded(peer: LinkPeer, decode: Callable[[bytes], _Decoded], data: bytes) -> _Decoded:
    try:
        if len(data) <= MARK_BYTES_MAX:
            return peer.measured(partial(decode, data))
    except ValueError:
        pass
    raise wire.malformed()
