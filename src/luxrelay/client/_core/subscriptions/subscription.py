"""`ClientSubscription`: the messages of topics, over restarts of either side.

Theory of operation
-------------------
Each `StreamFeed` reads a stream into one queue. What is *saved* follows the application and not
those
tasks: a message counts as handled when the next one is asked for, at `ack`, or when its receiver
leaves the block without an error. Its record is then appended to the `PositionLog`, so a killed
process loses nothing and repeats its last message. The blocking form takes most messages from a
`ThreadHandover`, in the caller's thread.
*Gaps* are saved with the positions. A stream fills only those that it has reported, so a second
task asks for all of them now and then, until they are filled or have expired. A header whose
payload the relay cannot give yet is such a gap. With several relays, `GapSearch` asks the others
before a gap is reported, `GapExpiry` decides when it is given up, and `StreamAudit` finds what a
relay withholds without leaving a gap.
*Checkpoints* are saved too; by them `ResumeCheck` finds lanes that were begun again.
*Lanes go* when the application has handled all up to a relay's `Progress` whose horizon is past
their newest message. So the position follows what the relay stores, and not all that it ever had.
*Contested slots*, whose sequence was signed twice, come with both contents; `HandledMessages` drops
the one that was handled.
*Several topics* share a stream, as many as a relay takes in one, and all share the file, since
positions are by lane. The file keeps those of a topic that a run leaves out.

Source: docs/reference/subscribing.md.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any, Final, TypeGuard, cast

from luxrelay._model.events import Beyond, Live, Missed
from luxrelay._model.topics import WATCHED_TOPICS_MAX
from luxrelay.bus import NamespaceId
from luxrelay.bus._kzg_blob import unverifiable
from luxrelay.bus.answers import Gap
from luxrelay.bus.seq_ranges import ToldGaps, inside
from luxrelay.client._core.activity import Activity, Receiving
from luxrelay.client._core.client import ClientCore
from luxrelay.client._core.event_log import summarize
from luxrelay.client._core.message import TopicMessage
from luxrelay.client._core.patterns import Patterns
from luxrelay.client._core.ports import ReadRelay
from luxrelay.client._core.senders import KnownSenders
from luxrelay.client._core.subscriptions.feed import StreamFeed, lanes_max
from luxrelay.client._core.subscriptions.handover import ThreadHandover
from luxrelay.client._core.subscriptions.pattern_feed import PatternFeed
from luxrelay.client._core.subscriptions.position import SubscriberPosition, message_record
from luxrelay.client._core.subscriptions.queued import Passed, Queued, Reached, Unconfirmed
from luxrelay.client._core.subscriptions.refill import GapRefill
from luxrelay.client._core.subscriptions.start import StoredStart
from luxrelay.client._core.subscriptions.sweeps import Sweeps
from luxrelay.client._core.topics import Topics
from luxrelay.client._wire.events import Began
from luxrelay.client.session import LANES_MAX
from luxrelay.client.values import Event, Message

if TYPE_CHECKING:
    from luxrelay.client._config import SubscriberConfig
    from luxrelay.client._state.position_log import PositionLog

_TOPICS_PER_STREAM: Final = 64
"""Unless the relay names another limit."""


def _topic_message(message: Message, topics: Topics, network: str) -> TopicMessage:
    payload = message.payload
    assert payload is not None
    late = message.late or message.completes
    return TopicMessage._of(payload, message.header, topics.of(message), network, late=late)  # noqa: SLF001


def _in_order(event: Queued) -> TypeGuard[Message]:
    """Return True for a message that only moves its lane forward."""
    if not isinstance(event, Message):
        return False
    return event.blob is not None and not event.late and not event.completes


def _size_bytes(event: Queued) -> int:
    message = event.event if isinstance(event, Passed) else event
    return len(message.blob or b"") if isinstance(message, Message) else 0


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
    ) -> None:
        super().__init__(core)
        self._core, self._topics, self._latest = core, topics, latest
        self._start, self.senders = start, senders or KnownSenders()
        if isinstance(topics, Patterns):  # every lane without a position would be read again
            config = replace(config, lanes_max=None)
        self._on_event, self._config = on_event, config
        self._log = log(self._snapshot)
        self.position = SubscriberPosition(self._log.topics)
        self._sweeps = Sweeps()
        self._relay_lanes_max = LANES_MAX
        self._began = Began({})
        """The times of the latest stream's relay."""
        self._missed_until_ms = 0
        """`Missed` was reported for an absence up to here."""
        self._reported = ToldGaps()
        """The open gaps that were reported as final already."""
        self._waiting, self._full_at = 0, -math.inf
        """How many new messages wait for room in the queue, and when one last did."""
        self._files = ExitStack()
        self._queue: deque[Queued] = deque()
        """Includes what is handed over, until that is taken back."""
        self._queued_bytes = 0
        self._in_hand: Message | None = None
        self._receiving = Receiving()
        """The call that took it."""
        self._handover: ThreadHandover | None = None

    def load(self) -> None:
        """Lock and read the position file, before anything is asked of a relay."""
        self._files.enter_context(self._log.opened(self.position.restore))

    async def open(self) -> None:
        """Return once a relay has taken the subscription."""
        feeds = self._feeds()
        self._relay_lanes_max = lanes_max(self._core)
        for feed in feeds:
            self._spawn(partial(feed.run, self._spawn))
        self._spawn(GapRefill(self._core, feeds, self.position, self._config.refill_s).run)
        while not all(feed.subscribed for feed in feeds):
            await self._change()
        await self._log.compact()
        self._spawn(self._log.sync_periodically)
        self._spawn(partial(summarize, self._on_event, self._runtime))

    def _feeds(self) -> list[StreamFeed]:
        if isinstance(patterns := self._topics, Patterns):
            return [PatternFeed(self._core, patterns, self, latest=self._latest, start=self._start)]
        count_max = self._core.first_limits.number("subscriptionNamespacesMax", _TOPICS_PER_STREAM)
        return [
            StreamFeed(self._core, part, self, latest=self._latest, start=start)
            for topics, start in self._by_start()
            for part in topics.split(min(int(count_max), WATCHED_TOPICS_MAX))
        ]

    def _by_start(self) -> list[tuple[Topics, StoredStart | None]]:
        """Return the topics that resume, and those that take the start: a stream has one start."""
        if self._start is None:
            return [(self._topics, None)]
        parts: dict[StoredStart | None, list[str]] = {}
        for topic, name in self._topics.names.items():
            parts.setdefault(None if topic in self.position.sequences else self._start, []).append(
                name
            )
        return [(Topics(names), start) for start, names in parts.items()]

    async def close(self, error: BaseException | None) -> None:
        """Save the position."""
        del error
        self.closed = True  # a task that waits for a message gets none while this one saves
        self._take_back()
        # What follows the last message; without it the next run might report a loss.
        for event in self._queue if self._in_hand is None else ():
            if not isinstance(event, Reached | Passed | Live):
                break
            self._note(event)
        await self._log.compact()

    async def stop(self) -> None:
        """End the streams and release the file."""
        with self._files:
            await super().stop()

    @property
    def has_unsaved_message(self) -> bool:
        """Whether `handled` would move the position in the file."""
        return bool(self._log.name) and self._in_hand is not None and not self._receiving.raised

    # The application's calls.

    async def take(self, timeout_s: float | None, receiving: Receiving) -> TopicMessage | None:
        """Count the previous message as handled and return the next; None after the timeout."""
        self.handled()
        if len(self.position.sequences) > 2 * self._lanes_max:  # older relays send no horizon
            self._prune()
        if self._log.needs_snapshot:
            await self._log.compact()
        if self._queue or self.closed or self.failure:
            await self._runtime.share()
        until = math.inf if timeout_s is None else self._runtime.now() + timeout_s
        return await self._next(receiving, until)

    def hand_over(self, receiving: Receiving) -> None:
        """Let `take_here` have the messages that follow in order the one just taken."""
        first = self._in_hand
        if first and _in_order(first) and not self._log.needs_snapshot:
            # Half of the queue, so that the other half is read meanwhile.
            queued, ids = islice(self._queue, self._config.queue_max // 2), self.position.ids
            following = takewhile(lambda each: _in_order(each) and each.header not in ids, queued)
            messages = [first, *cast("Iterable[Message]", following)]
            self._handover = ThreadHandover(messages, receiving, self._log)

    def take_here(self, receiving: Receiving) -> TopicMessage | None:
        """Take a message in an application thread; None if only the loop can."""
        handover = self._handover
        message = None if handover is None else handover.take(receiving)
        return (
            None
            if message is None
            else _topic_message(message, self._topics, self._core.bound_network)
        )

    async def ack(self) -> None:
        """Count the last message as handled, and save the position durably."""
        self.handled()
        await self._log.sync()

    def handled(self) -> None:
        """Count the last message as handled, if it has reached the application."""
        self._take_back()
        message = self._in_hand
        if message is not None and self._receiving.raised:
            if not self._queue or self._queue[0] is not message:
                self._queued_bytes += _size_bytes(message)
                self._queue.appendleft(message)
            message = None
        self._in_hand = None
        if message is not None:
            self._record(message)

    # The feeds' calls.

    def is_behind(self, since: float) -> bool:
        """Return whether a new message has had to wait for room in the queue since a time."""
        return bool(self._waiting) or self._full_at >= since

    def began(self, began: Began, *, first: bool) -> None:
        """Note that a stream has begun, and where the first one of a feed does."""
        self._relay_lanes_max = max(self._relay_lanes_max, began.positions_max)
        self._began = replace(began, positions={}, timestamps={})
        position = self.position
        for lane, seq in began.positions.items() if first else ():
            if seq or lane in position.topics:
                position.sequences.setdefault(lane, seq)
        self._changes.notify()

    async def put(self, event: Queued) -> None:
        """Queue an event, once there is room."""
        queue, config = self._queue, self._config
        while queue and (
            len(queue) >= config.queue_max or self._queued_bytes >= config.queue_bytes_max
        ):
            if _in_order(event):
                self._waiting += 1
            try:
                await self._changes.wait()
            finally:
                if _in_order(event):
                    self._waiting -= 1
                    self._full_at = self._runtime.now()
        # The name of its topic may have gone meanwhile; `GapRefill` then brings it again.
        if not (
            isinstance(event, Message) and event.completes and self._topics.find(event) is None
        ):
            self.put_now([event])

    def put_now(self, events: Iterable[Queued]) -> None:
        """Queue events without waiting; nobody makes room before the opening has ended."""
        for event in events:
            self._queued_bytes += _size_bytes(event)
            self._queue.append(event)
        self._changes.notify()

    def is_unknown(self, message: Message) -> bool:
        """Return whether a message below the position is neither handled, queued nor in a gap."""
        self._take_back()
        header, read = message.header, (self._in_hand, *self._queue)
        if not self.position.lacks(header) or self.position.is_missing(header):
            return False
        return not any(isinstance(each, Message) and each.header == header for each in read)

    # The queue.

    def _take_back(self) -> None:
        """Bring queue and position up to date with what application threads have taken."""
        handover, self._handover = self._handover, None
        if handover is not None:
            (*handled, self._in_hand), self._receiving = handover.take_back(self._log)
            for message in handled:
                self.position.handled(message)
                self._dequeue()

    def _dequeue(self) -> None:
        self._queued_bytes -= _size_bytes(self._queue.popleft())
        if len(self._queue) <= self._config.queue_max // 2:  # the reader refills in batches
            self._changes.notify()

    async def _next(self, receiving: Receiving, until: float) -> TopicMessage | None:
        while not self.closed and not receiving.raised:
            self._take_back()
            if not self._queue:
                if not await self._await_event(until):
                    return None
                continue
            # An event leaves the queue only once it is recorded: the next one moves the position.
            event, taken, reports = self._queue[0], None, list[Event]()
            if not isinstance(event, Message):
                reports = self._note(event)
            elif event.blob is None:
                reports = self._skip(event)
            elif self.position.is_new(event):
                taken = _topic_message(event, self._topics, self._core.bound_network)
                self._receiving, self._in_hand = receiving, event
            elif event.contested or _in_order(event) or self.position.is_missing(event.header):
                self._record(event)  # a repeat, but news for the position
            self._dequeue()
            if taken is not None:
                return taken
            self._report(reports)
        return None

    async def _await_event(self, until: float) -> bool:
        if self._log.needs_snapshot:  # messages that are not delivered have records too
            await self._log.compact()
            return True
        return await self._change(until - self._runtime.now())

    def _report(self, events: Iterable[Event]) -> None:
        for each in events:
            if self.senders.wants_lane(getattr(each, "namespace_id", None)) is not False:
                self._on_event(each)

    def _record(self, message: Message) -> None:
        for record in self.position.handled(message):
            self._log.add(record, at_once=True)
        if not (message.late or message.completes):
            self._log.add(message_record(message.header))

    def _skip(self, message: Message) -> list[Event]:
        """Move past a message without a verified payload; return the gap to report."""
        lane, seq = message.header.namespace_id, message.header.seq
        gap = Gap(lane, seq, seq, "coming", self._topics.find(message), message.parent)
        if not unverifiable(message.header):
            in_order = not message.late and not message.completes
            return self._note(gap) if in_order else []
        if not self.position.is_new(message):
            return []
        self._record(message)
        return [replace(gap, reason="unverifiable")]

    def _note(self, event: Queued) -> list[Event]:
        """Record an event that is no message; return what ``on_event`` is to see of it."""
        match event:
            case Reached():
                self._reach(event)
                return []
            case Passed(passed):
                if isinstance(passed, Message):
                    self._record(passed)
                else:
                    self._pass_gap(passed)
                return []
            case Unconfirmed(gap, quietly):
                parts = self._pass_gap(replace(gap, reason="unanswered"))
                self._reported.tell(gap.namespace_id, gap.first, gap.last)
                return [replace(each, reason=gap.reason) for each in parts if not quietly]
            case Gap(lane):
                known = self._reported.ranges.get(lane, ()) if event.final else ()
                return [x for x in self._pass_gap(event) if not inside(known, x.first)]
            case Beyond():
                return self._beyond(event)
            case Missed(since_ms):
                if since_ms < self._missed_until_ms:  # another stream has reported this absence
                    return []
                self._missed_until_ms = self._began.forgotten_ms
        return [event]

    def _pass_gap(self, gap: Gap) -> list[Gap]:
        if gap.reason == "displaced":
            started = self.position.origins.get(gap.namespace_id, (0, 0))[0]
            return [gap] if gap.last > started else []
        lane, newest_ms = gap.namespace_id, self.position.newest_ms(gap.namespace_id)
        if gap.expired and gap.first == 1 and gap.newest_ms > newest_ms and self._has_expired(lane):
            # The stream has dropped the lane, which may have begun again since.
            self.position.set_back(lane, 0)
        parts = self.position.pass_gap(gap)
        self._log.add(self.position.lane_record(lane), at_once=True)
        if lane not in self.position.gaps.ranges:
            self._reported.ranges.pop(lane, None)
        return parts

    def _has_expired(self, lane: NamespaceId) -> bool:
        return 0 < self.position.newest_ms(lane) <= self._began.horizon_ms

    def _beyond(self, event: Beyond) -> list[Event]:
        lane = event.namespace_id
        # A relay may forget such a lane, and its sender may begin again: neither is a fault.
        expired = self._has_expired(lane)
        if event.anew:
            self.position.set_back(lane, min(event.held, self.position.sequences.get(lane, 0)))
            self._log.add(self.position.lane_record(lane), at_once=True)
        return [] if expired else [replace(event, file=self._log.name)]

    def _reach(self, reached: Reached) -> None:
        progress = reached.progress
        self._log.add(self.position.advance_to(progress, reached.topics), at_once=True)
        if self._sweeps.is_due(len(self.position.sequences)):
            self._prune()
        queued = (each.parent for each in self._queue if isinstance(each, Message))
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
        self._prune()
        return self.position.snapshot()
