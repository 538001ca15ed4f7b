"""`LiveFeed`: passes the commits of one topic to all its subscribers on a listener.

New messages that continue their lanes are read once and encoded once for each format, then written
to the socket of every subscriber that is up to date. Those subscribers' tasks sleep on, and their
positions move with the topic's `LanePositions`.

Everything else is passed on as a notice, and the subscriber's task reads the store: a gap, a second
candidate, a subscriber that filters, is over its CPU budget or has a full socket. Nothing here
waits for a subscriber, so a slow one delays nobody.

When notices were dropped, the table is compared with the store once, for all subscribers.
"""

import logging
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from itertools import product
from typing import Final, Protocol

import trio

from luxrelay.bus import NamespaceId
from luxrelay.node.core.feed import PENDING_MAX, CommitNotice, consecutive
from luxrelay.node.core.limits.cpu_account import CpuAccount
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.subscriptions.horizon import interval_s
from luxrelay.node.core.subscriptions.lane_table import HeadsDifference, LaneHead, LanePositions
from luxrelay.node.core.subscriptions.live_chunks import ChunkEvent, LiveBatch, LiveChunk
from luxrelay.node.core.subscriptions.reading import READ_BYTES, read_pages, topic_heads
from luxrelay.node.core.subscriptions.values import LaneRead
from luxrelay.node.net.guarded import Faults
from luxrelay.node.store import RelayStore, StoredMessage

LONG_WRITE_S: Final = 0.005
"""Writing to all sockets blocks the loop. When it took longer than this, a pause follows."""
PAUSE_SHARE: Final = 0.25
"""That pause, as a part of the writing time; the commits that come meanwhile share one write."""
RETRY_S: Final = 1.0
"""The pause after a comparison with the store has failed."""

_FAULTS: Final = Faults(logger=logging.getLogger("luxrelay.node.gateway"))

Notices = Sequence[CommitNotice]
"""Consecutive messages of one lane, or one notice of another kind."""


class LiveSubscriber(Protocol):
    """A subscriber, as the live feed of a topic sees it."""

    forgets: bool
    """Whether it needs no `Beyond` when a lane that the horizon had passed restarts."""

    @property
    def ready(self) -> bool:
        """Whether it is idle and has a socket that `write` can use."""
        ...

    def write(self, batch: LiveBatch) -> bool:
        """Send new messages without waiting; False if it needs their notices instead."""
        ...

    def note(self, topic: NamespaceId, notices: Notices) -> None:
        """Handle commit notices, before the table advances."""

    def found(self, topic: NamespaceId, lane: NamespaceId, head: LaneHead) -> None:
        """Handle a head of the store that no notice announced, before the table advances."""

    def earn(self, topic: NamespaceId, notices: Notices) -> None:
        """Credit their delivery to its CPU budget."""

    def look_everywhere(self) -> None:
        """Rescan for what heads do not show, such as blobs, because notices were dropped."""


class LiveFeed:
    """A `Listener` of the relay's feed; on the loop.

    Args:
        namespace_id: The topic.
        lanes: Whether its subscribers follow its lanes too.
        store: What is read.
        work: Reads what is not in the store's memory.
        clock_ms: Unix milliseconds.
        rows_max: The most rows in its table.
        messages_max: In one write.

    """

    def __init__(
        self,
        namespace_id: NamespaceId,
        *,
        lanes: bool,
        store: RelayStore,
        work: WorkerPool,
        clock_ms: Callable[[], int],
        rows_max: int,
        messages_max: int,
    ) -> None:
        self._namespace_id = namespace_id
        self._lanes = lanes
        self._store = store
        self._work = work
        self._clock_ms = clock_ms
        self._messages_max = messages_max
        self.table = LanePositions(namespace_id, rows_max)
        self.members: dict[CpuAccount, dict[LiveSubscriber, None]] = {}
        """The subscribers by CPU account, so that those of one token are charged together."""
        self._pending: list[CommitNotice] = []
        self._dropped = False
        self._forget_at = 0.0
        self._passing: trio.Event | None = None
        """Set when the notices that the task has taken are passed on; None without a task."""

    def join(self, member: LiveSubscriber, account: CpuAccount) -> None:
        """Add a subscriber."""
        self.members.setdefault(account, {})[member] = None

    def leave(self, member: LiveSubscriber, account: CpuAccount) -> None:
        """Remove a subscriber."""
        del self.members[account][member]
        if not self.members[account]:
            del self.members[account]

    async def settle(self) -> None:
        """Return once the table has every commit that was reported before this call."""
        for _ in range(2):  # the notices that the task has taken, then those that waited
            if self._passing is not None:
                await self._passing.wait()

    async def compare(self, account: CpuAccount) -> None:
        """Bring the table in line with the store's heads."""
        found = await self._read_difference()
        await self.settle()  # so that the messages of waiting notices are still written at once
        with account.measured():
            self._correct(found)

    async def _read_difference(self) -> HeadsDifference:
        stored = topic_heads(self._store, self._namespace_id, lanes=self._lanes)
        return await self._work.wait_and_run(
            partial(HeadsDifference.of, dict(self.table.heads), stored)
        )

    def _correct(self, found: HeadsDifference) -> None:
        for lane, head in self.table.correct(found, trio.current_time()):
            for member in self._all_members():
                member.found(self._namespace_id, lane, head)

    def forget(self) -> None:
        """Drop the rows that the horizon has passed, now and then."""
        if (now := trio.current_time()) >= self._forget_at:
            now_ms = self._clock_ms()
            horizon_ms = self._store.horizon_ms(self._namespace_id, now_ms)
            self._forget_at = now + interval_s(now_ms - horizon_ms)
            if all(member.forgets for member in self._all_members()):
                self.table.forget(horizon_ms)

    def _all_members(self) -> Iterator[LiveSubscriber]:
        return (member for members in self.members.values() for member in members)

    def note(self, notes: Notices) -> None:
        """Queue notices of one lane."""
        if not (self._lanes or notes[0].namespace_id == self._namespace_id):
            return
        if len(self._pending) + len(notes) > PENDING_MAX:
            self.look_everywhere()
        else:
            self._pending += notes
            self._start()

    def look_everywhere(self) -> None:
        """Make every subscriber rescan the store, because notices were dropped."""
        self._dropped = True
        self._start()

    def _start(self) -> None:
        if self._passing is None:
            self._passing = trio.Event()
            # No subscriber's task may do this: it can be cancelled, or wait for its socket.
            trio.lowlevel.spawn_system_task(self._run, name="live feed")

    async def _run(self) -> None:
        while self._passing is not None:
            queue, self._pending = deque[Notices](consecutive(self._pending)), []
            dropped, self._dropped = self._dropped, False
            try:
                while queue:
                    await self._pass_on(queue)
                self.forget()
            except Exception as error:  # noqa: BLE001  in a system task it would end the loop
                _FAULTS.note("live feed", error)
                dropped = True
            if dropped or self.table.full:
                await self._recover()
            self._passing.set()
            self._passing = trio.Event() if self._pending or self._dropped else None

    async def _recover(self) -> None:
        try:
            self._correct(await self._read_difference())
        except Exception as error:  # noqa: BLE001  as above
            _FAULTS.note("live feed", error)
            self._dropped = bool(self.members)
            await trio.sleep(RETRY_S)
        for member in self._all_members():
            member.look_everywhere()

    async def _pass_on(self, queue: deque[Notices]) -> None:
        """Pass on the first notices of a queue."""
        ready = any(member.ready for member in self._all_members())
        wanted = self._take_next_messages(queue) if ready else []
        if not wanted:
            self._notify([queue.popleft()], None)
            return
        chunks = self._read_memory(wanted)
        from_memory = bool(chunks)
        chunks = chunks or await self._read_in_worker(wanted)
        if not chunks:
            self._notify(wanted, None)
            return
        sent = [
            notices[: len(chunk.messages)] for notices, chunk in zip(wanted, chunks, strict=False)
        ]
        rest = [wanted[len(chunks) - 1][len(sent[-1]) :], *wanted[len(chunks) :]]
        queue.extendleft(filter(None, reversed(rest)))
        events = [
            ChunkEvent(chunk, notices[0].parent)
            for notices, chunk in zip(sent, chunks, strict=True)
        ]
        began = trio.current_time()
        self._notify(sent, LiveBatch(self._namespace_id, events, from_memory=from_memory))
        if (took_s := trio.current_time() - began) > LONG_WRITE_S:
            await trio.sleep(took_s * PAUSE_SHARE)
        elif queue:
            await trio.lowlevel.checkpoint()

    def _take_next_messages(self, queue: deque[Notices]) -> list[Notices]:
        """Take the first notices, as far as each names the next messages of a lane of its own."""
        taken: dict[NamespaceId, Notices] = {}
        room = self._messages_max
        while queue and room and queue[0][0].namespace_id not in taken and self._is_next(queue[0]):
            notices = queue.popleft()
            if len(notices) > room:
                queue.appendleft(notices[room:])
            taken[notices[0].namespace_id] = notices[:room]
            room -= min(room, len(notices))
        return list(taken.values())

    def _is_next(self, notices: Notices) -> bool:
        first = notices[0]
        head = self.table.heads.get(first.namespace_id)
        if first.blob or first.lacking:
            return False
        return first.seq == 1 if head is None else head[:2] == (first.parent, first.seq - 1)

    async def _read_in_worker(self, wanted: Sequence[Notices]) -> list[LiveChunk]:
        """Return the messages of the first notices; only the last chunk may be cut short."""
        revision = self._store.displacement_revision
        chunks = await self._work.wait_and_run(partial(self._read_disk, wanted))
        # A subscriber may have passed over the displacement of a message that it had not got yet.
        return chunks if revision == self._store.displacement_revision else []

    def _read_memory(self, wanted: Sequence[Notices]) -> list[LiveChunk]:
        chunks: list[LiveChunk] = []
        room, now_ms = READ_BYTES, self._clock_ms()
        for notices in wanted:
            lane, after = notices[0].namespace_id, notices[0].seq - 1
            found = self._store.newest(lane, after, len(notices), room, now_ms=now_ms)
            # A page has all of a lane that mixes large and small blobs, and needs one write.
            if found is None or len(found[0]) < len(notices) or not _match(found[0], notices):
                break
            chunks.append(LiveChunk(found[0], more=False))
            if (room := room - chunks[-1].size_bytes) <= 0:
                break
        return chunks

    def _read_disk(self, wanted: Sequence[Notices]) -> list[LiveChunk]:
        """Read large blobs, or a lane whose last message has left the memory; blocks."""
        reads = [
            LaneRead(namespace_id=x[0].namespace_id, after=x[0].seq - 1, to=x[-1].seq, cursor=b"")
            for x in wanted
        ]
        pages = read_pages(self._store, reads, self._messages_max, self._clock_ms())
        chunks = []
        for notices, found in zip(wanted, pages, strict=False):
            if not _match(found.page.messages, notices):
                break
            chunks.append(LiveChunk(list(found.page.messages), more=False))
            if len(found.page.messages) < len(notices):
                break
        return chunks

    def _notify(self, lanes: Sequence[Notices], batch: LiveBatch | None) -> None:
        """Give each subscriber the batch or else the notices, then move the table."""
        for account, members in self.members.items():
            self._notify_payer(account, members, lanes, batch)
        for event in batch.events if batch else ():
            self.table.record_sent(event.chunk.slots)
        for notices in lanes:
            if not ((last := notices[-1]).blob or last.lacking):
                self.table.advance(last.namespace_id, last.parent, last.seq, last.timestamp)

    def _notify_payer(
        self,
        account: CpuAccount,
        members: Collection[LiveSubscriber],
        lanes: Sequence[Notices],
        batch: LiveBatch | None,
    ) -> None:
        if account.earns:
            for member, notices in product(members, lanes):
                member.earn(self._namespace_id, notices)
        if batch is not None and not account.try_charge(0):
            with account.measured():
                members = [member for member in members if not member.write(batch)]
        for member, notices in product(members, lanes):
            member.note(self._namespace_id, notices)


def _match(messages: Sequence[StoredMessage], notices: Notices) -> bool:
    """Whether the store gave the first of the noticed messages, and nothing else."""
    stored = [message.header.content_id for message in messages]
    return bool(stored) and stored == [notice.content_id for notice in notices[: len(stored)]]
