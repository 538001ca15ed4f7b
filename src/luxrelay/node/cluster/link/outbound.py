"""`LinkServer`: serves the subscriptions of configured peers, and keeps their backlogs."""

import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import trio

from luxrelay.gossip import PeerId
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.backlog import PeerBacklog, WorkKind
from luxrelay.node.cluster.link.frames import FrameStream
from luxrelay.node.cluster.link.parts import StreamParts
from luxrelay.node.cluster.link.peer import LinkPeer
from luxrelay.node.cluster.link.sender import LinkSender
from luxrelay.node.cluster.link.table import LinkTable
from luxrelay.node.cluster.link.wire import Kind
from luxrelay.node.core.commit.batch import Commit, Origin
from luxrelay.node.core.commit.receipt_requests import ReceiptRequests
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.peer_streams import InboundStreams, refuse
from luxrelay.node.net.streams import RelayStream

_SUBSCRIBE_S: Final = 30.0
_CURSOR_BYTES: Final = 16


class LinkServer:
    """Create it on the loop; any thread may call `written`, `committed` and `changed`.

    Args:
        parts: The relay's parts.
        table: Gets the backlogs.
        direct: Called with a peer, and whether its link now replaces gossip.
        random: Returns so many unpredictable bytes.
        cleared: With a roster, waits until a peer knows enough of it to be sent anything.

    """

    def __init__(
        self,
        parts: StreamParts,
        table: LinkTable,
        direct: Callable[[PeerId, bool], None],
        random: Callable[[int], bytes],
        cleared: Callable[[PeerId], Awaitable[None]] | None,
    ) -> None:
        self._parts, self._table, self._direct, self._random = parts, table, direct, random
        self._streams = InboundStreams()
        self._cleared = cleared
        self._turns = defaultdict[PeerId, trio.Lock](trio.Lock)
        self._due = defaultdict[PeerId, dict[WorkKind, LoopWakeup]](
            lambda: {kind: LoopWakeup() for kind in WorkKind}
        )
        self._linked: dict[PeerId, bool] = {}
        if parts.membership.closed:
            parts.membership.changed.subscribe(self._limits_changed)
        if parts.membership.limits:
            self._limits_changed()

    def written(self, commit: Commit, receipt_requests: ReceiptRequests) -> None:
        """Pass a commit that is not yet synced on to the peers of the cluster.

        They store it as any other, and bring it back if a crash takes it from this relay. Partners
        wait for the sync, because a relay's start does not wait for them.
        """
        now = time.monotonic()
        for backlog in self._table.backlogs.values():
            if not backlog.is_partner:
                backlog.add(commit.stored, receipt_requests, now, fresh=True, at_ms=commit.at_ms)

    def committed(self, commit: Commit, receipt_requests: ReceiptRequests | None) -> None:
        """Pass on the messages that a commit has stored or displaced."""
        if not (backlogs := self._table.backlogs):
            return
        batch, now, revision = commit.stored, time.monotonic(), self._parts.store.losers.revision
        fresh = commit.origin is not Origin.SYNC or batch.fresh
        for backlog in backlogs.values():
            if batch and (backlog.is_partner or commit.batch.sent_ahead is None):
                backlog.add(batch, receipt_requests, now, fresh=fresh, at_ms=commit.at_ms)
            if commit.displaced:  # their list is sent too, but holds no mark
                backlog.add(commit.displaced, None, now, fresh=False, at_ms=commit.at_ms)
            if commit.completed:
                accepted_by = self._parts.store._deliveries.accepted_by  # noqa: SLF001
                backlog.completed(commit.completed, now, accepted_by)
                if self._parts.membership.closed and not backlog.is_partner:
                    backlog.offer_packs(commit.completed, now)
            if backlog.displaced_revision != revision:
                backlog.wake(WorkKind.COMPARE)

    def changed(self, kind: WorkKind) -> None:
        """Have every sender look for work that no commit has brought."""
        for backlog in self._table.backlogs.values():
            backlog.wake(kind)

    def drop(self, peer: PeerId) -> None:
        """End a peer's stream and forget what waits for it; it has to subscribe and compare."""
        self._streams.end(peer)
        self._table.backlogs = {k: v for k, v in self._table.backlogs.items() if k != peer}
        self._turns.pop(peer, None)
        self._due.pop(peer, None)

    async def serve(self, raw: RelayStream) -> None:
        """Serve a peer's subscription, which replaces its earlier one."""
        if (other := self._parts.peer(peer := raw.peer)) is None:
            await refuse(raw, wire.encode(Kind.REFUSED))
            return
        with self._streams.serving(raw):
            stream = FrameStream(raw, other, cleared=self._cleared)
            with trio.fail_after(_SUBSCRIBE_S):
                ((kind, fields),) = await stream.receive()
            if kind is not Kind.SUBSCRIBE:
                raise wire.malformed()
            async with self._turns[peer]:  # the earlier stream first gives back what it had taken
                backlog = self._backlog(stream, fields)
                self._table.backlogs = {**self._table.backlogs, peer: backlog}
                self._replace_gossip(other, linked=True)
                try:
                    gained = self._table.note_linked_elsewhere
                    await LinkSender(self._parts, stream, backlog, self._due[peer], gained).run()
                finally:
                    self._replace_gossip(other, linked=False)

    def _replace_gossip(self, peer: LinkPeer, *, linked: bool) -> None:
        if not peer.member:  # gossip knows no partners
            self._linked[peer.id] = linked
            self._direct(peer.id, linked or bool(self._parts.membership.limits))

    def _limits_changed(self) -> None:
        """Gossip cannot wait for a relay that lacks a limit, so it then stands in for no link."""
        for peer in self._table.inbound:
            self._direct(peer, self._linked.get(peer) or bool(self._parts.membership.limits))

    def _backlog(self, stream: FrameStream, fields: Sequence[bytes]) -> PeerBacklog:
        """Return the backlog from which a peer resumes, or a new one, which begins by comparing."""
        parts, peer = self._parts, stream.peer.id
        due = self._due[peer]
        selection = parts.selection_of(stream.peer, fields[1:])
        if (kept := self._table.backlogs.get(peer)) is not None and kept.cursor == fields[0]:
            kept.select(selection, time.monotonic())
            parts.metrics.resumed += 1
            return kept
        return PeerBacklog(
            selection,
            parts.names.name_of,
            lambda kind: due[kind].tell(),
            peer=(peer, peer_text(peer)),
            cursor=self._random(_CURSOR_BYTES),
            unnamed_max=2 * parts.store.config.namespaces_max,
        )
