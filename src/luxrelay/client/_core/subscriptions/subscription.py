"""`ClientSubscription`: the messages of topics, over restarts of either side.

Theory of operation
-------------------
Each `StreamFeed` reads a stream into one queue, and its `Reader` decides what goes there. What is
*saved* follows the application and not those tasks: a message counts as handled when the next one
is asked for, at `ack`, or when its receiver leaves the block without an error. Its record is then
appended to the `PositionLog`, so a killed process loses nothing and repeats its last message. The
blocking form takes most messages from a `ThreadHandover`, in the caller's thread.
*A pack* is one message to all of these. It stays in hand as an `OpenPack` until its last record is
handled, and meanwhile the position has the indexes of the handled ones. An excerpt is handled in
the same way, but never moves its lane: the gap that follows it does.
*Explicit acknowledgements* put `PendingAcks` between the queue and the position.
*Other changes* of the position wait in the same queue, behind the events that report them.
*Lanes are retired* when the application has handled all up to a relay's `Progress` whose horizon is
past their newest message. So the position follows what the relay stores, not all that it ever had.
*Several topics* share a stream, as many as a relay takes in one, and all share the file, since
positions are by lane. The file keeps those of a topic that a run leaves out.

Source: docs/reference/subscribing.md.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import replace
from functools import partial
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any, Final, TypeGuard, cast
from weakref import WeakValueDictionary

from luxrelay.bus._model.events import Beyond, Live, Missed
from luxrelay.bus._model.topics import WATCHED_TOPICS_MAX
from luxrelay.bus.seq_ranges import SeqRanges, union
from luxrelay.client._core.activity import LOG, Activity, Disconnection, Receiving
from luxrelay.client._core.client import ClientCore
from luxrelay.client._core.event_log import summarize
from luxrelay.client._core.message import MessageSource, TopicMessage, content_of
from luxrelay.client._core.patterns import Patterns
from luxrelay.client._core.ports import ReadRelay
from luxrelay.client._core.reader.actions import Passed
from luxrelay.client._core.reader.handled import short_id
from luxrelay.client._core.reader.lanes import ReaderMemory
from luxrelay.client._core.reader.saved import HandledLane
from luxrelay.client._core.reader.sweeps import Sweeps
from luxrelay.client._core.senders import KnownSenders
from luxrelay.client._core.subscriptions.acks import PendingAcks, UnackedMessage
from luxrelay.client._core.subscriptions.feed import Queued, Reached, StreamFeed
from luxrelay.client._core.subscriptions.handled_records import HandledRecords, Records
from luxrelay.client._core.subscriptions.handover import Opened, ThreadHandover
from luxrelay.client._core.subscriptions.open_pack import Claim, OpenPack, unreported_gap
from luxrelay.client._core.subscriptions.opening import FeedOpening, lanes_max
from luxrelay.client._core.subscriptions.place import LANES_MAX
from luxrelay.client._core.subscriptions.position import (
    SubscriberPosition,
    lane_record,
    message_record,
)
from luxrelay.client._core.subscriptions.position_formats import load_position
from luxrelay.client._core.subscriptions.start import StoredStart
from luxrelay.client._core.topics import Topics
from luxrelay.client._wire.events import Began
from luxrelay.client.values import Event, Message

if TYPE_CHECKING:
    from luxrelay.client._config import SubscriberConfig
    from luxrelay.client._state.position_log import PositionLog

_TOPICS_PER_STREAM: Final = 64
"""Unless the relay names another limit."""
_RETENTION_S: Final = 600.0
"""Unless the relay names another."""
_OVERTAKEN_S: Final = 60.0
"""How long a message may stay unacknowledged without a warning while later ones are."""


def _in_order(event: Queued) -> TypeGuard[Message]:
    """Return True for a message that only moves its lane forward."""
    return isinstance(event, Message) and not (event.late or event.excerpt)


def _size_bytes(event: Queued) -> int:
    message = event.message if isinstance(event, Passed) else event
    return len(message.blob or message.excerpt) if isinstance(message, Message) else 0


class ClientSubscription(Activity):
    """Follows all lanes of its topics; one task at a time takes its messages.

    Args:
        core: The client.
        topics: What to follow.
        latest: A topic without a saved position begins with what is published after opening.
        start: Or it begins there.
        senders: Whose messages are delivered; by default everybody's.
        on_event: Is given what is not a message.
        config: Limits.
        log: Returns the position file, given what takes a snapshot.
        explicit: Only an acknowledgement moves the position past a message.
        ordered: Read the relay's ordered view.
    """

    def __init__(
        self,
        core: ClientCore[ReadRelay],
        topics: Topics,
        *,
        latest: bool,
        start: StoredStart | None = None,
        senders: KnownSenders | None = None,
        on_event: Callable[[Event], None],
        config: SubscriberConfig,
        log: Callable[[Callable[[], dict[str, Any]]], PositionLog],
        explicit: bool = False,
        ordered: bool = False,
    ) -> None:
        super().__init__(core)
        self._core, self._topics, self._latest = core, topics, latest
        self._start, self._senders = start, senders or KnownSenders()
        if isinstance(topics, Patterns):  # every lane without a position would be read again
            config = replace(config, lanes_max=None)
        self._on_event, self._config = on_event, config
        self._ordered = ordered
        self._log = log(self._snapshot)
        self.position = SubscriberPosition(self._log.topics)
        self._sweeps, self._is_open = Sweeps(), False
        self._relay_lanes_max = LANES_MAX
        self._feeds: list[StreamFeed] = []
        self._retention_s: float | None = None
        self._forgotten_ms = 0
        """`Began.forgotten_ms` of the latest stream."""
        self._missed_until_ms = 0
        """`Missed` was reported for an absence up to here."""
        self._waiting, self._full_at = 0, -math.inf
        """How many tasks wait for room in the queue, and when one last did."""
        self._files = ExitStack()
        self._queue: deque[Queued] = deque()
        """Includes what is handed over, until that is taken back."""
        self._queued_bytes = self._drains = 0
        """The second counts the times that the application has made room."""
        self._in_hand: Message | None = None
        self._claim: Claim = Receiving()
        """The call that took it, or its records."""
        self.open_pack: OpenPack | None = None
        """The pack whose records may be taken without the loop; perhaps a finished one."""
        self._excerpts = HandledRecords()
        """What this run has delivered of excerpts; the position may wait for acknowledgements."""
        self._handover: ThreadHandover | None = None
        self.acks = PendingAcks(self.flush) if explicit else None
        self.jobs: WeakValueDictionary[int, UnackedMessage] = WeakValueDictionary()
        """The messages with an ``ack`` of their own that the application still refers to."""

    def load(self) -> None:
        """Lock and read the position file, before anything is asked of a relay."""
        self._files.enter_context(self._log.opened(partial(load_position, self.position)))

    async def open(self) -> None:
        """Return once a relay has taken the subscription."""
        position, self._relay_lanes_max = self.position, lanes_max(self._core)
        if owners := self._senders.owners:
            owners.resume(position.policies, self._save_policies)
        memory = ReaderMemory(deepcopy(position.ids), deepcopy(position.retired), self._senders)
        openings = [
            FeedOpening(
                self._core,
                topics,
                position,
                latest=self._latest,
                start=start,
                ordered=self._ordered,
            )
            for topics, start in self._streams()
        ]
        for opening in openings:
            self._spawn(partial(self._prepare, opening))
        # Their heads say which topic a lane has, where the position file does not.
        while not all(each.is_prepared for each in openings):
            await self._change()
        self._feeds = [StreamFeed(self._core, each, memory, self) for each in openings]
        for feed in self._feeds:
            self._spawn(partial(feed.run, self._config.refill_s, self._spawn))
        while not all(each.is_done for each in openings):
            await self._change()
        if owners:
            await owners.open(self._topics.names)
        self._is_open = True
        await self._log.compact()
        self._core.readers.add(self)
        if self.acks:
            self.acks.wake = self._runtime.from_any_thread(self._release)
            self._spawn(partial(self._watch_acks, self.acks))
        self._spawn(self._log.sync_periodically)
        self._spawn(self._core.identify_all)
        self._spawn(partial(summarize, self._on_event, self._runtime))

    async def _watch_acks(self, acks: PendingAcks) -> None:
        """Warn once of each message that holds the position back for long.

        A restart would begin at that message, and miss all later ones that have expired. A batch
        may take long to fill, so the limit is a quarter of the retention, unless acknowledgements
        of later messages suggest that this one was forgotten.
        """
        nothing = -1, -1
        oldest, since, warned = nothing, 0.0, nothing
        while True:
            limit_s = (self._retention_s or _RETENTION_S) / 4
            await self._runtime.sleep(min(limit_s, _OVERTAKEN_S) / 8)
            self._release()
            first, now = acks.first or self._in_hand, self._runtime.now()
            if not isinstance(first, Message):
                oldest = nothing
            elif oldest != (lacking := acks.first_lacking(self._claim)):
                oldest, since = lacking, now
            elif warned != oldest and (
                now - since >= limit_s
                or (now - since >= _OVERTAKEN_S and acks.is_overtaken(self._claim))
            ):
                warned = oldest
                LOG.warning(
                    "message %d of lane %s in %s has not been acknowledged for %.0f s; the "
                    "position stays before it, so a restart repeats all later messages and misses "
                    "those that have expired",
                    first.header.seq,
                    first.header.namespace_id.hex()[:12],
                    self._topics.name_of(first.parent) or "a topic",
                    now - since,
                )

    async def _save_policies(self) -> None:
        if self._is_open:  # before that the position lacks its start, and nothing is delivered
            await self._log.compact()

    async def _prepare(self, opening: FeedOpening) -> None:
        await opening.prepare()
        self._changes.notify()

    def _streams(self) -> list[tuple[Topics, StoredStart | None]]:
        """Return the topics of each stream; those that resume are apart, as it has one start."""
        if isinstance(self._topics, Patterns):
            return [(self._topics, self._start)]
        parts: dict[StoredStart | None, list[str]] = {}
        for topic, name in self._topics.names.items():
            start = None if topic in self.position.lanes else self._start
            parts.setdefault(start, []).append(name)
        most = self._core.first_limits.number("subscriptionNamespacesMax", _TOPICS_PER_STREAM)
        whole = {x: Topics(y) if len(parts) > 1 else self._topics for x, y in parts.items()}
        most = min(int(most), WATCHED_TOPICS_MAX)
        return [(part, start) for start, topics in whole.items() for part in topics.split(most)]

    async def close(self, error: BaseException | None) -> None:
        """Save the position."""
        del error
        self.closed = True  # a task that waits for a message gets none while this one saves
        self._take_back()
        self._pause_pack()
        self._release()
        # What follows the last message; without it the next run might report a loss.
        for event in self._queue if self._in_hand is None else ():
            if not isinstance(event, Reached | Passed | HandledLane | Live):
                break
            self._note(event)
        await self._log.compact()

    async def stop(self) -> None:
        """End the streams and release the file."""
        self._pause_pack()
        if self.acks:
            self.acks.wake = partial(LOG.warning, "a message was acknowledged after closing")
        with self._files:
            await super().stop()

    @property
    def has_unsaved_message(self) -> bool:
        """Whether `handled` would move the position in the file."""
        return bool(self._log.name) and self._in_hand is not None and not self._claim.raised

    @property
    def outage(self) -> Disconnection | None:
        """The longest of any of its streams."""
        return super().outage or min(filter(None, (x.outage for x in self._feeds)), default=None)

    def impairment(self) -> str:
        """Return that of any of its streams."""
        return next(filter(None, (each.impairment() for each in self._feeds)), "")

    def lag_ms(self) -> int:
        """Return the age of the oldest message that the application has not finished."""
        self._take_back()
        unacknowledged = self.acks.first if self.acks else None
        waiting, now_ms = (unacknowledged, self._in_hand, *self._queue), self._core.relay_time_ms()
        ages = (now_ms - each.header.timestamp for each in waiting if isinstance(each, Message))
        return max([0, *ages, *(each.lag_ms() for each in self._feeds)])

    # The application's calls.

    async def take(self, timeout_s: float | None, receiving: Receiving) -> TopicMessage | None:
        """Count the previous message as handled and return the next; None after the timeout."""
        self.handled()
        if len(self.position.lanes) > 2 * self._lanes_max:  # the horizon may be far behind
            self._prune()
        if self._log.needs_snapshot:
            await self._log.compact()
        if self._queue or self._in_hand or self.closed or self.failure:
            await self._runtime.share()
        until = math.inf if timeout_s is None else self._runtime.now() + timeout_s
        return await self._next(receiving, until)

    def hand_over(self, receiving: Receiving) -> None:
        """Let `take_here` have the messages that follow in order the one just taken."""
        del receiving  # the claim has it
        self._take_back()
        first = self._in_hand
        if first and _in_order(first) and not self._log.needs_snapshot:
            # Half of the queue, so that the other half is read meanwhile.
            following = takewhile(_in_order, islice(self._queue, self._config.queue_max // 2))
            messages = [first, *cast("Iterable[Message]", following)]
            number = self.acks.count if self.acks else None
            self._handover = ThreadHandover(messages, self._claim, self._log, number)

    def take_here(self, receiving: Receiving) -> TopicMessage | None:
        """Take a message in an application thread; None if only the loop can."""
        if (pack := self.open_pack) is not None and (taken := pack.take(receiving)):
            return taken
        handover = self._handover
        if handover is None or (opened := handover.take(receiving, self._open)) is None:
            return None
        taken, claim = opened
        if isinstance(claim, OpenPack):
            self._resume_pack(claim)
        return taken

    def _open(self, message: Message, number: int, receiving: Receiving) -> Opened | None:
        """Return the first that the application gets of a message, unless it has had all."""
        topic, network = self._topics.of(message), self._core.bound_network
        source = MessageSource(message.header, content_of(message), topic, network)
        if not source.is_pack:
            return self._make(source, message.late, number, 0), receiving
        handled = self._handled_of(message)
        if self.acks or message.late:
            pack = OpenPack(source, handled, partial(self._make, source, message.late, number))
        else:
            pack = OpenPack(source, handled, source.message)
        return None if (first := pack.take(receiving)) is None else (first, pack)

    def _handled_of(self, pack: Message) -> SeqRanges:
        name = short_id(pack.header)
        return union(self.position.packs.of(name), self._excerpts.of(name))

    def _report_omitted(self, excerpt: Message) -> None:
        """See to it that a gap follows the excerpt at the front of the queue."""
        following = islice(self._queue, 1, None)
        topic = self._topics.of(excerpt)
        if gap := unreported_gap(excerpt, topic, self._handled_of(excerpt), following):
            self._queued_bytes += _size_bytes(gap)
            self._queue.insert(1, gap)

    def _make(self, source: MessageSource, late: bool, number: int, index: int) -> TopicMessage:
        if not self.acks:
            return source.message(index, TopicMessage, late)
        made = source.message(index, UnackedMessage, late)
        made.belongs_to(self.acks, number)
        self.jobs[id(made)] = made
        return made

    def _resume_pack(self, pack: OpenPack) -> None:
        """Let the records of the pack in hand be taken and saved without the loop."""
        if self._log.name and not self.acks:
            if (appender := self._log.appender) is None:
                return
            records = pack.records
            if pack.is_whole and (cell := appender.cell()) is not None:
                pack.save = cell.saver(records.name)
            else:  # a cell would also cover the records that an excerpt lacks
                pack.save = lambda index: appender.append([records.below(index).encode()])
        self.open_pack = pack

    def _pause_pack(self) -> None:
        """Have the next record taken through the loop; its file is replaced or closed."""
        self.open_pack = None
        if isinstance(self._claim, OpenPack):
            self._claim.save = None

    @property
    def _pack(self) -> OpenPack | None:
        """The pack in hand."""
        return self._claim if self._in_hand and isinstance(self._claim, OpenPack) else None

    async def ack(self) -> None:
        """Count all that was received as handled, and save the position durably."""
        self.handled()
        if self.acks:
            pack = self._pack
            self.acks.acknowledge_all(pack.before(pack.taken) if pack else None)
        await self.flush()

    async def flush(self) -> None:
        """Save durably what is acknowledged."""
        self._release()
        await self._log.sync()

    def _release(self) -> None:
        """Move the position past what is acknowledged."""
        if self.acks:
            self._take_back()
            if self.acks.is_acknowledged(self._claim):  # so it has reached the application
                self.handled()
            for each in self.acks.release(self._pack):
                self._apply(each)
        if self._waiting and self._may_pass_first:
            self._changes.notify()

    def handled(self) -> None:
        """Count the last message as handled, if it has reached the application."""
        self._take_back()
        message, claim, pack = self._in_hand, self._claim, self._pack
        if message is None:
            return
        if claim.raised and (pack is None or pack.taken == 1):
            if not self._queue or self._queue[0] is not message:
                self._queued_bytes += _size_bytes(message)
                self._queue.appendleft(message)
            self._in_hand = None
        elif pack is not None and not pack.is_finished:
            pack.give_back()
            if not self.acks:
                self._apply(pack.before(pack.taken))
        else:
            self._finish(message, pack)

    def _finish(self, message: Message, pack: OpenPack | None) -> None:
        if pack and not pack.is_whole:
            self._excerpts.add(pack.records)
        if self.acks:
            self._in_hand = None
            self.acks.add(message, pack)
        elif pack is None:
            self._in_hand = None
            self._record(message)
        else:  # after Ctrl-C it is recorded again, or the whole pack would be repeated
            if pack.is_whole:
                self._record(message, at_once=True)
            else:
                self._apply(pack.records)
            self._in_hand = None

    # The feeds' calls.

    def waits(self, since: float) -> tuple[bool, bool]:
        """Return whether a task waits for room in the queue, and if one has got it since a time."""
        return bool(self._waiting), self._full_at >= since

    def began(self, began: Began) -> None:
        """Note that a stream has begun."""
        self._relay_lanes_max = max(self._relay_lanes_max, began.positions_max)
        self._forgotten_ms = began.forgotten_ms
        if began.expired_ms:  # at least a second, whatever a relay says
            retention_s = max(1.0, (began.now_ms - began.expired_ms) / 1000)
            self._retention_s = min(retention_s, self._retention_s or retention_s)
        self._changes.notify()

    @property
    def is_full(self) -> bool:
        """Whether a feed has to await `room` before it reads on."""
        queue, config = self._queue, self._config
        is_over = len(queue) >= config.queue_max or self._queued_bytes >= config.queue_bytes_max
        return is_over and bool(queue)

    async def room(self) -> None:
        """Return once there was room, although a busier task may have taken it since."""
        drains = self._drains
        self._waiting += 1
        try:
            while self.is_full and drains == self._drains:
                if not self._may_pass_first:
                    await self._changes.wait()
                elif self._log.needs_snapshot:
                    await self._log.compact()
                else:
                    self._note(self._queue[0])
                    self._dequeue()
        finally:
            self._waiting -= 1
            self._full_at = self._runtime.now()

    @property
    def _may_pass_first(self) -> bool:
        """Whether the queue begins with what ``senders`` passes over, and all before is handled.

        It need not wait for the application, whose lag would grow although no message is due.
        """
        is_idle = self._in_hand is None and not (self.closed or (self.acks and self.acks.first))
        first = self._queue[0] if self._queue else None
        is_quiet = isinstance(first, Passed | Reached | HandledLane)
        return is_idle and is_quiet and bool(self._senders.listed)

    def put(self, event: Queued) -> None:
        """Queue an event without waiting, so that the queue has the order of the decisions."""
        self._queued_bytes += _size_bytes(event)
        self._queue.append(event)
        self._changes.notify()

    # The queue.

    def _take_back(self) -> None:
        """Bring queue and position up to date with what application threads have taken."""
        handover, self._handover = self._handover, None
        if handover is not None:
            *handled, (self._in_hand, self._claim) = handover.take_back(self._log)
            for message, claim in handled:
                if self.acks:
                    self.acks.add(message, claim)
                else:
                    self.position.handled(message)
                self._dequeue()

    def _dequeue(self) -> None:
        self._queued_bytes -= _size_bytes(self._queue.popleft())
        if len(self._queue) <= self._config.queue_max // 2:  # the reader refills in batches
            self._drains += not self.is_full
            self._changes.notify()

    async def _next(self, receiving: Receiving, until: float) -> TopicMessage | None:
        while not self.closed and not receiving.raised:
            self._take_back()
            if self.acks or self._pack:
                self.handled()  # another task may have taken one, which must keep its number
                self._release()  # the limit does not count what was just acknowledged
            if (pack := self._pack) is not None:
                self._resume_pack(pack)
                if taken := pack.take(receiving):
                    return taken
                continue
            if not self._queue:
                if not await self._await_event(until):
                    return None
                continue
            if self.acks:
                self.acks.require_room()
            if taken := self._take_event(receiving):
                return taken
        return None

    def _take_event(self, receiving: Receiving) -> TopicMessage | None:
        # An event leaves the queue only once it is recorded: the next one moves the position.
        event, report = self._queue[0], None
        if not isinstance(event, Message):
            report = self._note(event)
        elif opened := self._open(event, self.acks.count if self.acks else 0, receiving):
            taken, claim = opened
            if event.excerpt:
                self._report_omitted(event)
            self._claim, self._in_hand = claim, event
            self._dequeue()
            if isinstance(claim, OpenPack):
                self._resume_pack(claim)
            return taken
        elif not event.excerpt:  # all its records are handled
            self._note(Passed(event))
        self._dequeue()
        if report is not None and self._senders.reports(report):
            self._on_event(report)
        return None

    async def _await_event(self, until: float) -> bool:
        if self._log.needs_snapshot:  # messages that are not delivered have records too
            await self._log.compact()
            return True
        return await self._change(until - self._runtime.now())

    def _record(self, message: Message, *, at_once: bool = False) -> None:
        for record in self.position.handled(message):
            self._log.add(record, at_once=True)
        if not message.late:
            self._log.add(message_record(message.header), at_once=at_once)

    def _apply(self, event: Queued | Records) -> None:
        match event:
            case Records():
                if self.position.packs.add(event):
                    self._log.add(event.encode(), at_once=True)
            case Reached():
                self._reach(event)
            case Passed(message) | (Message() as message):
                self._record(message)
            case HandledLane(name, parent):
                # Every feed has a lane whose topic was unknown, and only one reads it.
                if parent is not None or self.position.lanes.get(name, event).parent is None:
                    self.position.set(event)
                    self._log.add(lane_record(event), at_once=True)

    def _note(self, event: Queued) -> Event | None:
        """Record an event that is no message; return it if ``on_event`` is to see it."""
        match event:
            case Reached() | Passed() | HandledLane():
                (self.acks.add if self.acks and self.acks.first else self._apply)(event)
            case Beyond():
                return replace(event, file=self._log.name)
            case Missed(since_ms, source=""):
                if since_ms >= self._missed_until_ms:  # or another stream has reported this absence
                    self._missed_until_ms = self._forgotten_ms
                    return event
            case Missed(_, _, loss_id) if loss_id:
                if records := self.position.remember(bytes.fromhex(loss_id)):
                    self._log.add(*records, at_once=True)
                    return event
            case _:
                return event
        return None

    def _reach(self, reached: Reached) -> None:
        progress = reached.progress
        self._log.add(self.position.advance_to(progress, reached.topics), at_once=True)
        if self._sweeps.is_due(len(self.position.lanes)):
            self._prune()
        queued = (each.parent for each in self._queue if isinstance(each, Message))
        if not any(feed.searches for feed in self._feeds):  # their messages need names too
            self._topics.forget_unused(progress.horizon_ms, progress.complete_ms, queued)

    @property
    def _lanes_max(self) -> int:
        return self._config.lanes_max or self._relay_lanes_max

    def _prune(self) -> None:
        # Patterns overlap, so their lanes are not told apart, and one that is left out keeps none.
        by_pattern = isinstance(self._topics, Patterns)
        self.position.prune(self._lanes_max, self._topics.names if by_pattern else self._log.topics)

    def _snapshot(self) -> dict[str, Any]:
        self._take_back()
        self._pause_pack()
        if (pack := self._pack) and pack.taken and not self.acks:
            self.position.packs.add(pack.before(pack.taken - 1))
        self._prune()
        return self.position.snapshot()
