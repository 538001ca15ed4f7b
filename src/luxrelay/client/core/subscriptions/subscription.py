"""`ClientSubscription`: the messages of topics, over restarts of either side.

Theory of operation
-------------------
Each `StreamFeed` reads a stream into one `SubscriberQueue`, and its `Reader` decides what goes
there. What is *saved* follows the application and not those tasks: `SubscriberDelivery` gives it
the messages, and passes the handled ones to the `PositionRecorder`. This class owns the tasks and
does all waiting.
*Several topics* share a stream, as many as a relay takes in one, and all share the file, since
positions are by lane. The file keeps those of a topic that a run leaves out.

Source: docs/reference/subscribing.md.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from luxrelay.bus.model.events import Live, Progress
from luxrelay.client.core.activity import LOG, Activity, Disconnection, Receiving
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.event_log import summarize
from luxrelay.client.core.message import TopicMessage
from luxrelay.client.core.patterns import Patterns
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.core.reader.actions import Passed
from luxrelay.client.core.reader.lanes import ReaderMemory
from luxrelay.client.core.reader.saved import HandledLane
from luxrelay.client.core.senders import KnownSenders
from luxrelay.client.core.subscriptions.ack_watch import AckWatch
from luxrelay.client.core.subscriptions.acks import PendingAcks
from luxrelay.client.core.subscriptions.delivery import SubscriberDelivery
from luxrelay.client.core.subscriptions.event_queue import SubscriberQueue
from luxrelay.client.core.subscriptions.feed import Reached, StreamFeed
from luxrelay.client.core.subscriptions.opening import FeedOpening, lanes_max, split_into_streams
from luxrelay.client.core.subscriptions.position_formats import load_position
from luxrelay.client.core.subscriptions.recorder import PositionRecorder
from luxrelay.client.core.subscriptions.start import StoredStart
from luxrelay.client.core.topics import Topics
from luxrelay.client.values import Event, Message
from luxrelay.client.wire.events import Began

if TYPE_CHECKING:
    from luxrelay.client.config import SubscriberConfig
    from luxrelay.client.state.position_log import PositionLog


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
        self._is_open = False
        self._feeds: list[StreamFeed] = []
        self._waiting, self._full_at = 0, -math.inf
        """How many tasks wait for room in the queue, and when one last did."""
        self._files = ExitStack()
        self._log = log(self._snapshot)
        self._recorder = PositionRecorder(self._log, topics, config.lanes_max, self._forget_names)
        self.position = self._recorder.position
        self._queue = SubscriberQueue(config, self._changes.notify)
        self.acks = PendingAcks(self.flush) if explicit else None
        self.delivery = SubscriberDelivery(
            core, topics, self._queue, self._recorder, acks=self.acks, on_event=self._report
        )
        self._ack_watch = AckWatch(core.runtime, topics, self.delivery)
        # Bound here, since a forwarding method would cost a call for each message.
        self.put = self._queue.put
        self.hand_over = self.delivery.hand_over
        self.take_here = self.delivery.take_here
        self.handled = self.delivery.handled
        self.jobs = self.delivery.jobs

    def load(self) -> None:
        """Lock and read the position file, before anything is asked of a relay."""
        self._files.enter_context(self._log.opened(partial(load_position, self.position)))

    async def open(self) -> None:
        """Return once a relay has taken the subscription."""
        position = self.position
        self._recorder.relay_lanes_max = lanes_max(self._core)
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
            for topics, start in split_into_streams(self._core, self._topics, position, self._start)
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
            self._spawn(partial(self._ack_watch.run, self.acks, self._release))
        self._spawn(self._log.sync_periodically)
        self._spawn(self._core.identify_all)
        self._spawn(partial(summarize, self._on_event, self._runtime))

    async def _save_policies(self) -> None:
        if self._is_open:  # before that the position lacks its start, and nothing is delivered
            await self._log.compact()

    async def _prepare(self, opening: FeedOpening) -> None:
        await opening.prepare()
        self._changes.notify()

    async def close(self, error: BaseException | None) -> None:
        """Save the position."""
        del error
        self.closed = True  # a task that waits for a message gets none while this one saves
        self.delivery.take_back()
        self.delivery.pause_pack()
        self._release()
        # What follows the last message; without it the next run might report a loss.
        for event in self._queue if self.delivery.in_hand is None else ():
            if not isinstance(event, Reached | Passed | HandledLane | Live):
                break
            self.delivery.note(event)
        await self._log.compact()

    async def stop(self) -> None:
        """End the streams and release the file."""
        self.delivery.pause_pack()
        if self.acks:
            self.acks.wake = partial(LOG.warning, "a message was acknowledged after closing")
        with self._files:
            await super().stop()

    @property
    def has_unsaved_message(self) -> bool:
        """Whether `handled` would move the position in the file."""
        return self.delivery.has_unsaved_message

    @property
    def outage(self) -> Disconnection | None:
        """The longest of any of its streams."""
        return super().outage or min(filter(None, (x.outage for x in self._feeds)), default=None)

    @property
    def has_delivered_stored(self) -> bool:
        """Whether the application has had the `Live` event of each of its streams."""
        is_queued = any(isinstance(each, Live) for each in self._queue)
        return all(each.has_been_live for each in self._feeds) and not is_queued

    def impairment(self) -> str:
        """Return that of any of its streams."""
        return next(filter(None, (each.impairment() for each in self._feeds)), "")

    def lag_ms(self) -> int:
        """Return the age of the oldest message that the application has not finished."""
        self.delivery.take_back()
        unacknowledged = self.acks.first if self.acks else None
        waiting = unacknowledged, self.delivery.in_hand, *self._queue
        now_ms = self._core.relay_time_ms()
        ages = (now_ms - each.header.timestamp for each in waiting if isinstance(each, Message))
        return max([0, *ages, *(each.lag_ms() for each in self._feeds)])

    # The application's calls.

    async def take(self, timeout_s: float | None, receiving: Receiving) -> TopicMessage | None:
        """Count the previous message as handled and return the next; None after the timeout."""
        self.handled()
        if len(self.position.lanes) > 2 * self._recorder.lanes_max:  # the horizon may be far behind
            self._recorder.prune()
        if self._log.needs_snapshot:
            await self._log.compact()
        if self._queue or self.delivery.in_hand or self.closed or self.failure:
            await self._runtime.share()
        until = math.inf if timeout_s is None else self._runtime.now() + timeout_s
        return await self._next(receiving, until)

    async def _next(self, receiving: Receiving, until: float) -> TopicMessage | None:
        while not self.closed and not receiving.raised:
            self.delivery.take_back()
            if self.acks or self.delivery.pack:
                self.handled()  # another task may have taken one, which must keep its number
                self._release()  # the limit does not count what was just acknowledged
            if (pack := self.delivery.pack) is not None:
                self.delivery.resume_pack(pack)
                if taken := pack.take(receiving):
                    return taken
                continue
            if not self._queue:
                if not await self._await_event(until):
                    return None
                continue
            if self.acks:
                self.acks.require_room()
            if taken := self.delivery.take_first(receiving):
                return taken
            if self.delivery.unopened is not None and not await self._settle_unopened(until):
                return None
        return None

    async def _settle_unopened(self, until: float) -> bool:
        """Return False after the timeout; even a call that only polls gets time for an answer."""
        with self._runtime.timeout(max(until - self._runtime.now(), self._core.failover_s)):
            await self.delivery.settle_unopened()
            return True
        return False

    async def _await_event(self, until: float) -> bool:
        if self._log.needs_snapshot:  # messages that are not delivered have records too
            await self._log.compact()
            return True
        return await self._change(until - self._runtime.now())

    async def ack(self) -> None:
        """Count all that was received as handled, and save the position durably."""
        self.delivery.acknowledge_all()
        await self.flush()

    async def flush(self) -> None:
        """Save durably what is acknowledged."""
        self._release()
        await self._log.sync()

    def _release(self) -> None:
        self.delivery.release()
        if self._waiting and self._may_pass_first:
            self._changes.notify()

    def _report(self, event: Event) -> None:
        if self._senders.reports(event):
            self._on_event(event)

    # The feeds' calls.

    def waits(self, since: float) -> tuple[bool, bool]:
        """Return whether a task waits for room in the queue, and if one has got it since a time."""
        return bool(self._waiting), self._full_at >= since

    def began(self, began: Began) -> None:
        """Note that a stream has begun."""
        self._recorder.began(began)
        self._ack_watch.began(began)
        self._changes.notify()

    @property
    def is_full(self) -> bool:
        """Whether a feed has to await `room` before it reads on."""
        return self._queue.is_full

    async def room(self) -> None:
        """Return once there was room, although a busier task may have taken it since."""
        drains = self._queue.drains
        self._waiting += 1
        try:
            while self.is_full and drains == self._queue.drains:
                if not self._may_pass_first:
                    await self._changes.wait()
                elif self._log.needs_snapshot:
                    await self._log.compact()
                else:
                    self.delivery.note(self._queue[0])
                    self._queue.drop_first()
        finally:
            self._waiting -= 1
            self._full_at = self._runtime.now()

    @property
    def _may_pass_first(self) -> bool:
        """Whether the queue begins with what ``senders`` passes over, and all before is handled.

        It need not wait for the application, whose lag would grow although no message is due.
        """
        is_busy = self.closed or self.delivery.in_hand or (self.acks and self.acks.first)
        first = self._queue[0] if self._queue else None
        is_quiet = isinstance(first, Passed | Reached | HandledLane)
        return is_quiet and not is_busy and bool(self._senders.listed)

    # The position's calls.

    def _forget_names(self, progress: Progress) -> None:
        queued = (each.parent for each in self._queue if isinstance(each, Message))
        if not any(feed.searches for feed in self._feeds):  # their messages need names too
            self._topics.forget_unused(progress.horizon_ms, progress.complete_ms, queued)

    def _snapshot(self) -> dict[str, Any]:
        self.delivery.settle()
        self._recorder.prune()
        return self.position.snapshot()
