"""Both ends of a link's marks; `core/resolved/book.py` has the rule."""

import math
import time
import zlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import trio

from luxrelay.errors import StoreError
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.backlog import PeerBacklog
from luxrelay.node.cluster.link.calls import PeerCalls
from luxrelay.node.cluster.link.parts import StreamParts
from luxrelay.node.cluster.link.peer import LinkPeer
from luxrelay.node.cluster.link.wire import Kind
from luxrelay.node.core.resolved import codec
from luxrelay.node.core.resolved.marking import MarkReader
from luxrelay.node.core.resolved.retention import deleted_topics
from luxrelay.node.core.resolved.values import Mark, TopicCover

MARK_BYTES_MAX: Final = 1024 * 1024
"""One row fits, with all its topics and losses."""
CONFIRM_S: Final = 10.0
"""How long a partner may take to confirm a limit before its time for this firm is unknown."""
_SPACING_S: Final = 0.2
"""Marks are handled on the loop, so a partner cannot send them faster than this."""
_WINDOW_BITS: Final = -13
"""Raw DEFLATE with a window of 8 KiB."""


class _Deflate:
    """One end of a link's two DEFLATE streams, of marks and of their answers.

    A mark repeats the one before it but for its times. As plain JSON once a second, those of two
    peers would take a tenth of a link of 200 kbit/s.
    """

    def __init__(self) -> None:
        self._out = zlib.compressobj(wbits=_WINDOW_BITS, memLevel=4)
        self._in = zlib.decompressobj(_WINDOW_BITS)

    def deflated(self, data: bytes) -> bytes:
        return self._out.compress(data) + self._out.flush(zlib.Z_SYNC_FLUSH)

    def inflated(self, data: bytes) -> bytes:
        """Return a byte more than a mark may have, at most; raises `FrameError`."""
        try:
            found = self._in.decompress(data, MARK_BYTES_MAX + 1)
        except zlib.error:
            raise wire.malformed() from None
        if self._in.eof:  # zlib would keep all that follows
            raise wire.malformed()
        return found


class MarkSender:
    """Sends this relay's resolved-time marks to one peer; it runs on the loop."""

    def __init__(
        self, parts: StreamParts, peer: LinkPeer, calls: PeerCalls, backlog: PeerBacklog
    ) -> None:
        self._parts, self._peer, self._calls, self._backlog = parts, peer, calls, backlog
        self._resolved, self._owed = parts.resolved, backlog.owed
        self._opened_at = trio.current_time()
        self._terms_sent: object = None
        self._deflate = _Deflate()

    async def open(self) -> None:
        """Learn what the peer has of this relay, before any message is sent."""
        await self._exchange([])
        self._owed.opened(self._parts.clock_ms())

    async def keep(self) -> None:
        """Send a mark for each table of this relay, until the stream fails."""
        while True:
            await self._resolved.published.wait()
            await self._exchange([_fitted(self._peer.measured(self._mark))])

    async def _exchange(self, fields: Sequence[bytes]) -> None:
        self._backlog.mark_sent_at = time.monotonic()
        try:
            if fields:
                sent = self._calls.call(Kind.DEFLATED_MARK, [self._deflate.deflated(fields[0])])
                answer = self._deflate.inflated(await sent)
            else:
                answer = await self._calls.call(Kind.MARK, fields)
        finally:
            self._backlog.mark_sent_at = math.inf
        position = _decoded(self._peer, codec.decode_position, answer)
        if self._peer.member and len(position.floors) > 1:
            raise wire.malformed()
        self._resolved.exchange.answered(self._peer.id, position, self._owed)

    def _mark(self) -> Mark:
        parts, resolved, theirs = self._parts, self._resolved, self._backlog.selection
        bare = map(resolved.topic, resolved.headers_only if parts.membership.cluster else ())
        reader = MarkReader(
            self._backlog.relay,
            self._peer.member,
            self._gets,
            parts.own.current.headers <= theirs.headers and not theirs.exceeds(parts.own.current),
            headers_only=list(filter(self._gets, bare)),
            is_overdue=trio.current_time() - self._opened_at > CONFIRM_S,
        )
        self._owed.reclaim(parts.store._deliveries.is_own)  # noqa: SLF001  no user needs it
        mark = resolved.exchange.mark(self._peer.id, reader, self._owed, resolved.tables)
        if mark.cluster_terms is self._terms_sent:  # they grow with the roster, and rarely change
            return mark._replace(cluster_terms=None)
        self._terms_sent = mark.cluster_terms
        return mark

    def _gets(self, topics: TopicCover) -> bool:
        if topics.id:
            return bool(self._backlog.selection.share(topics.id, topics.name))
        return not self._peer.member or self._resolved.exchange.may_tell(self._peer.member, topics)

    async def end_comparison(self) -> None:
        """Turn into losses what the comparison could not find, because it is gone."""
        (cursor, floors, _), parts, gone = self._owed.position, self._parts, {}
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
    """Takes and answers the resolved-time marks of one stream; it runs on the loop.

    ``is_stale`` says that messages which were answered may have been lost.
    """

    def __init__(self, parts: StreamParts, peer: LinkPeer, is_stale: Callable[[], bool]) -> None:
        self._resolved, self._peer, self._is_stale = parts.resolved, peer, is_stale
        self._next_at = -math.inf
        self._deflate = _Deflate()

    async def answer(self, kind: Kind, fields: Sequence[bytes]) -> bytes:
        """Take a mark, and return the field of its answer; raises `FrameError`."""
        if fields:
            await trio.sleep_until(self._next_at)
            self._next_at = trio.current_time() + _SPACING_S
        if kind is Kind.DEFLATED_MARK and fields:
            fields = [self._peer.measured(partial(self._deflate.inflated, fields[0]))]
        mark = _decoded(self._peer, codec.decode_mark, fields[0]) if fields else None
        take = partial(self._resolved.take, self._peer.id, mark)
        if self._is_stale() or (position := self._peer.measured(take)) is None:
            raise trio.ClosedResourceError("the link must begin again")
        answer = codec.encode_position(position)
        return answer if kind is Kind.MARK else self._deflate.deflated(answer)


def _fitted(mark: Mark) -> bytes:
    """Encode a mark, without the rows for which there is no room; they follow in later ones."""
    while len(data := codec.encode_mark(mark)) > MARK_BYTES_MAX and len(mark.rows) > 1:
        kept = sorted(mark.rows, key=lambda source: len(mark.losses.get(source, ())))[:-1]
        losses = {source: mark.losses.get(source, ()) for source in kept}
        mark = mark._replace(rows={source: mark.rows[source] for source in kept}, losses=losses)
    if len(data) > MARK_BYTES_MAX:  # without them, the receiver assumes losses where terms end
        return codec.encode_mark(mark._replace(heard=None, cluster_terms=None, undelivered={}))
    return data


def _decoded[Decoded](peer: LinkPeer, decode: Callable[[bytes], Decoded], data: bytes) -> Decoded:
    try:
        if len(data) <= MARK_BYTES_MAX:
            return peer.measured(partial(decode, data))
    except ValueError:
        pass
    raise wire.malformed()
