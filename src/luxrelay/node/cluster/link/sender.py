"""`LinkSender`: serves one stream of a peer's subscription.

It sends the operator's policies, and from then on each commit. Beside those go the names, what the
peer has missed in a break or else a comparison of all stored messages, the displaced messages, the
delayed offers, and what the peer has refused for the moment. The stream is reliable, so nothing has
to be compared periodically: without new messages, only one mark a second is sent.
"""

import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

import trio

from luxrelay.base.pause import doubled
from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.backlog import PeerBacklog, WorkKind
from luxrelay.node.cluster.link.calls import PeerCalls
from luxrelay.node.cluster.link.commits import CommitSender
from luxrelay.node.cluster.link.comparison import Comparison
from luxrelay.node.cluster.link.frames import FrameStream
from luxrelay.node.cluster.link.marks import MarkSender
from luxrelay.node.cluster.link.parts import StreamParts
from luxrelay.node.cluster.link.wire import Entry, Kind
from luxrelay.node.core.log import field_log
from luxrelay.node.core.wakeup import LoopWakeup

log = field_log(logging.getLogger("luxrelay.node._topic_stream"))

RETRY_S: Final = 0.25
RETRY_MAX_S: Final = 4.0
"""The pause before refused messages are tried again doubles up to this."""
_NAMES_PAUSE_S: Final = 0.05
_OFFERS_PAUSE_S: Final = 0.25
_FRAMES_AT_ONCE: Final = 64


class LinkSender:
    """Serves one stream of a peer's subscription to this relay's commits.

    It runs on the loop; ``due`` is signalled by the backlog.

    ``gained`` is called with the relays whose commits the peer has begun to get.
    """

    def __init__(
        self,
        parts: StreamParts,
        stream: FrameStream,
        backlog: PeerBacklog,
        due: Mapping[WorkKind, LoopWakeup],
        gained: Callable[[Iterable[bytes]], None],
    ) -> None:
        self._gained = gained
        self._parts, self._stream, self._backlog, self._due = parts, stream, backlog, due
        self._calls = PeerCalls(parts, stream, backlog)
        self._commits = CommitSender(parts, stream, backlog, due[WorkKind.PUSH])
        self._comparison = Comparison(parts, self._calls, backlog)
        self._marks = MarkSender(parts, stream.peer, self._calls, backlog)
        self._policies_sent: set[NamespaceId] = set()
        self._level = False
        """Whether the peer has been offered all that was stored."""

    async def run(self) -> None:
        """Send until the stream fails, which raises."""
        missed = self._backlog.late_count
        self._backlog.attach()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._read)
                await self._calls.open()
                if self._calls.takes_pieces:
                    self._backlog.pieces_from = -math.inf
                await self._marks.open()
                nursery.start_soon(self._marks.keep)
                await self._send_policies()
                nursery.start_soon(self._commits.run)
                await self._send_names()  # first, because the peer compares only topics it knows
                nursery.start_soon(self._keep_names)
                while missed > 0 and (entries := self._backlog.take_late(time.monotonic())):
                    await self._offer(entries)
                    missed -= len(entries)
                for task in (self._keep_offering, self._keep_retrying, self._keep_compared):
                    nursery.start_soon(task)
        finally:
            self._commits.close()

    async def _read(self) -> None:
        """Read also while nothing is asked, or the end of an idle stream would go unnoticed."""
        while True:
            for kind, fields in await self._stream.receive(_FRAMES_AT_ONCE):
                if kind is Kind.STORED:
                    self._commits.answered(fields)
                elif kind is Kind.ANSWER:
                    self._calls.answered(fields)
                elif kind is Kind.PEERS:
                    if not self._backlog.is_partner:  # it could stall ordered groups
                        self._gained(set(fields) - self._backlog.sources)
                    self._backlog.sources = frozenset(fields)
                elif kind is Kind.SUBSCRIBE:
                    selection = self._parts.selection_of(self._stream.peer, fields[1:])
                    self._backlog.select(selection, time.monotonic())
                else:
                    raise wire.malformed()

    # Names and policies.

    async def _keep_names(self) -> None:
        while True:
            await self._due[WorkKind.NAME].wait(math.inf)
            await trio.sleep(_NAMES_PAUSE_S)
            await self._send_policies()
            await self._send_names()

    async def _send_names(self) -> None:
        backlog, more = self._backlog, True
        while more:
            names, cursor, more = self._parts.names.since(backlog.names_cursor, wire.NAMES_MAX)
            if names and not backlog.is_partner:  # that takes names only with their messages
                await self._calls.call(Kind.NAMES, [each.encode() for each in names])
            backlog.named(names, time.monotonic())
            backlog.names_cursor = cursor

    async def _send_policies(self) -> None:
        """Send the policies that the peer would otherwise replace by its pattern's open one."""
        chains = self._parts.policies.chains
        self._policies_sent &= chains.keys()
        for topic in chains.keys() - self._policies_sent:
            name, chain = self._parts.names.name_of(topic), chains[topic]
            if self._backlog.selection.matches(name):
                self._policies_sent.add(topic)
                fields = [name.encode(), *(x.encode() for x in chain.versions[: chain.given])]
                if len(wire.encode(Kind.POLICY, fields)) <= wire.FRAME_BYTES_MAX:
                    await self._calls.call(Kind.POLICY, fields)
                else:
                    words = "a policy file is too large to be sent; give it to the peer too"
                    log(logging.ERROR, words, peer=self._backlog.relay, namespace=topic.hex())

    # Messages.

    @contextmanager
    def _owing(self, entries: Sequence[Entry]) -> Iterator[None]:
        """Keep messages for the next stream, if this one ends within the block."""
        try:
            yield
        except BaseException:
            self._backlog.offer_again(entries)
            raise

    async def _offer(self, entries: Sequence[Entry], due: float = -math.inf) -> set[Entry]:
        with self._owing(entries):
            return await self._calls.offer(Kind.LIVE, entries, due)

    async def _keep_offering(self) -> None:
        backlog = self._backlog
        while True:
            now, due = time.monotonic(), backlog.offers_due
            late, delayed = backlog.take_late(now), backlog.take_offers(now)
            with self._owing(delayed):
                await self._offer(late)  # alone, or it would wait while another peer sends the rest
            await self._offer(delayed, due)
            # A frame costs more than an entry, so some are collected.
            if not late and (due := backlog.offers_due) > now:
                await self._due[WorkKind.OFFER].wait(max(due - time.monotonic(), _OFFERS_PAUSE_S))

    async def _keep_retrying(self) -> None:
        backlog, passing, in_vain = self._backlog, set[NamespaceId](), 0
        while True:
            while entries := backlog.take_whole():
                with self._owing(entries):
                    await self._calls.send_whole(entries)
            if not backlog.refused_count:
                in_vain = 0
                await self._due[WorkKind.RETRY].wait(math.inf)
                continue
            if not passing:
                in_vain += 1
                await trio.sleep(doubled(RETRY_S, in_vain, RETRY_MAX_S))
            entries = backlog.take_refused(passing)
            refused = {each.parent for each in await self._offer(entries)}
            passing = {each.parent for each in entries} - refused
            if not backlog.refused_count and not backlog.hurry(time.monotonic()) and self._level:
                await self._calls.call(Kind.COMPARED)  # the peer lacks nothing any more

    # What is stored.

    async def _keep_compared(self) -> None:
        backlog, owed = self._backlog, True
        while True:
            from_ms, due = backlog.take_comparison(time.monotonic())
            if from_ms is not None:
                self._level = False
                owed = await self._comparison.run(from_ms)
            await self._send_displaced(time.monotonic() if from_ms is None else -math.inf)
            if backlog.owed.is_comparing:
                await self._marks.end_comparison()
            if owed:
                await self._calls.call(Kind.COMPARED)
                owed, self._level = False, True
                backlog.allowance.is_refilled = True
            elif from_ms is None:
                await self._due[WorkKind.COMPARE].wait(max(0.0, due - time.monotonic()))

    async def _send_displaced(self, due: float) -> None:
        """Send the changes of the list; heads and comparisons show only the winners of slots."""
        backlog, losers = self._backlog, self._parts.store.losers
        # Later changes wake the task again, and must not prolong a comparison.
        until = losers.revision
        while (since := backlog.displaced_revision) < until and losers.has_changed(None, since):
            revision, records = losers.since(since, self._parts.clock_ms(), limit=wire.MESSAGES_MAX)
            wanted = backlog.terms({each.parent for each in records}, time.monotonic())
            entries, losses = list[Entry](), list[bytes]()
            for each in (record for record in records if record.parent in wanted):
                if isinstance(each, DisplacedLoss):
                    losses.append(wire.loss_field(each))
                else:
                    place = each.timestamp, each.namespace_id, each.seq
                    entries.append(Entry(each.parent, *place, each.content_id))
            await self._calls.offer(Kind.HISTORY, entries, due)
            if losses and not backlog.is_partner:  # it would not believe them
                await self._calls.call(Kind.LOSSES, losses)
            if backlog.displaced_revision == since:  # else the peer has selected further topics
                backlog.displaced_revision = revision
