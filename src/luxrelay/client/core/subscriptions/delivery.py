"""`SubscriberDelivery`: gives the application its messages, and knows when each is handled.

A message counts as handled when the next one is asked for, at `ack`, or when its receiver leaves
the block without an error. Its record is then appended to the `PositionLog`, so a killed process
loses nothing and repeats its last message. The blocking form takes most messages from a
`ThreadHandover`, in the caller's thread. Nothing here waits.
*A pack* is one message to all of these. It stays in hand as an `OpenPack` until its last record is
handled, and meanwhile the position has the indexes of the handled ones. An excerpt is handled in
the same way, but never moves its lane: the gap that follows it does.
*Explicit acknowledgements* put `PendingAcks` between the queue and the position.
*Other changes* of the position wait in the same queue, behind the events that report them.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from itertools import islice, takewhile
from typing import TypeGuard, cast
from weakref import WeakValueDictionary

from luxrelay.bus.model.events import Beyond, Missed
from luxrelay.bus.seq_ranges import SeqRanges, inside, of_seqs, union
from luxrelay.client.core.activity import Receiving
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.decryption import is_from_before, refusals_of
from luxrelay.client.core.message import MessageSource, TopicMessage, content_of
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.core.reader.actions import Passed
from luxrelay.client.core.reader.handled import short_id
from luxrelay.client.core.reader.saved import HandledLane
from luxrelay.client.core.subscriptions.acks import PendingAcks, UnackedMessage
from luxrelay.client.core.subscriptions.event_queue import SubscriberQueue
from luxrelay.client.core.subscriptions.feed import Queued, Reached
from luxrelay.client.core.subscriptions.handled_records import HandledRecords
from luxrelay.client.core.subscriptions.handover import Opened, ThreadHandover
from luxrelay.client.core.subscriptions.open_pack import Handling, OpenPack, unreported_gap
from luxrelay.client.core.subscriptions.recorder import PositionRecorder
from luxrelay.client.core.topics import Topics
from luxrelay.client.values import Event, Message
from luxrelay.errors import DecryptionError


def _in_order(event: Queued) -> TypeGuard[Message]:
    """Return True for a message that only moves its lane forward."""
    return isinstance(event, Message) and not (event.late or event.excerpt)


class SubscriberDelivery:
    """Hands a subscription's messages to the application, and tracks when each is handled.

    Only `take_here` and `open_pack` are for other threads than the loop's.

    Args:
        core: The client.
        topics: Those of the messages.
        queue: Its first event is the next.
        recorder: Takes what is handled.
        acks: None unless acknowledgements are explicit.
        on_event: Is given what is not a message.
    """

    def __init__(
        self,
        core: ClientCore[ReadRelay],
        topics: Topics,
        queue: SubscriberQueue,
        recorder: PositionRecorder,
        *,
        acks: PendingAcks | None,
        on_event: Callable[[Event], None],
    ) -> None:
        self._core = core
        self._topics = topics
        self._queue = queue
        self._recorder = recorder
        self._position = recorder.position
        self._log = recorder.log
        self._on_event = on_event
        self.acks = acks
        self.in_hand: Message | None = None
        self.handling: Handling = Receiving()
        """The call that took it, or its records."""
        self.open_pack: OpenPack | None = None
        """The pack whose records may be taken without the loop; perhaps a finished one."""
        self._excerpts = HandledRecords()
        """What this run has delivered of excerpts; the position may wait for acknowledgements."""
        self._handover: ThreadHandover | None = None
        self.jobs: WeakValueDictionary[int, UnackedMessage] = WeakValueDictionary()
        """The messages with an ``ack`` of their own that the application still refers to."""
        self.unopened: tuple[Message, MessageSource] | None = None
        """The first of the queue, if `settle_unopened` has to precede `take_first`."""
        self._settled: tuple[Message, MessageSource] | None = None
        self._earlier_at = math.inf
        """When the first record from before the reader's time had arrived."""
        self._asked: tuple[Queued | None, float] = None, 0.0
        """The last event of the queue when the relays were asked for keys, and that time."""

    @property
    def has_unsaved_message(self) -> bool:
        """Whether `handled` would move the position in the file."""
        return bool(self._log.name) and self.in_hand is not None and not self.handling.raised

    def hand_over(self, receiving: Receiving) -> None:
        """Let `take_here` have the messages that follow in order the one just taken."""
        del receiving  # the handling has it
        self.take_back()
        first = self.in_hand
        if first and _in_order(first) and not self._log.needs_snapshot:
            following = takewhile(_in_order, self._queue.first_half())
            messages = [first, *cast("Iterable[Message]", following)]
            number = self.acks.count if self.acks else None
            self._handover = ThreadHandover(messages, self.handling, self._log, number)

    def take_here(self, receiving: Receiving) -> TopicMessage | None:
        """Take a message in an application thread; None if only the loop can."""
        if (pack := self.open_pack) is not None and (taken := pack.take(receiving)):
            return taken
        handover = self._handover
        if handover is None or (opened := handover.take(receiving, self._open)) is None:
            return None
        taken, handling = opened
        if isinstance(handling, OpenPack):
            self.resume_pack(handling)
        return taken

    def _open(self, message: Message, number: int, receiving: Receiving) -> Opened | None:
        """Return the first that the application gets of a message.

        None if it has had all, or if records do not decrypt and `settle_unopened` has to decide.
        """
        topic, network = self._topics.of(message), self._core.bound_network
        if (settled := self._settled) is not None and settled[0] is message:
            source = settled[1]
        else:
            source = MessageSource(message.header, content_of(message), topic, network)
            if self._core.owners or source.has_marker:
                self._core.decryption.open(source, message.parent)
            if source.failures:
                self.unopened = message, source
                return None
        if not source.is_pack:
            if source.failures:
                return None
            return self._make(source, message.late, number, 0), receiving
        handled = self._handled_of(message)
        if source.failures:  # they have been reported
            handled = union(handled, of_seqs(sorted(source.failures)))
        if self.acks or message.late:
            pack = OpenPack(source, handled, partial(self._make, source, message.late, number))
        else:
            pack = OpenPack(source, handled, source.message)
        return None if (first := pack.take(receiving)) is None else (first, pack)

    async def settle_unopened(self) -> None:
        """Have the records that do not decrypt reported ahead of their message, or raise."""
        if self.unopened is None:
            return
        message, source = self.unopened
        last, since = self._asked
        # One question serves all that was queued then, or a flood would cost one for each message.
        if self._queue and not any(each is last for each in self._queue):
            last, since = self._asked = self._queue[-1], self._core.runtime.now()
        if is_from_before(source):
            since = self._earlier_at = min(self._earlier_at, since)
        try:
            await self._core.decryption.settle(source, message.parent, since, waits=True)
        except DecryptionError:
            self._asked = None, 0.0  # the owner may have added this reader by the next call
            raise
        finally:
            self.unopened = None
        self.take_back()
        is_new = self._settled is None or self._settled[0] is not message
        if is_new and self._queue and self._queue[0] is message:  # another task may have been first
            self._settled = message, source
            handled = self._handled_of(message)
            due = [index for index in sorted(source.failures) if not inside(handled, index)]
            for event in reversed(refusals_of(source, due)):
                self._queue.put_at(0, event)

    def _handled_of(self, pack: Message) -> SeqRanges:
        name = short_id(pack.header)
        return union(self._position.packs.of(name), self._excerpts.of(name))

    def _report_omitted(self, excerpt: Message) -> None:
        """See to it that a gap follows the excerpt at the front of the queue."""
        following = islice(self._queue, 1, None)
        topic = self._topics.of(excerpt)
        if gap := unreported_gap(excerpt, topic, self._handled_of(excerpt), following):
            self._queue.put_at(1, gap)

    def _make(self, source: MessageSource, late: bool, number: int, index: int) -> TopicMessage:
        if not self.acks:
            return source.message(index, TopicMessage, late)
        made = source.message(index, UnackedMessage, late)
        made.belongs_to(self.acks, number)
        self.jobs[id(made)] = made
        return made

    def resume_pack(self, pack: OpenPack) -> None:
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

    def pause_pack(self) -> None:
        """Have the next record taken through the loop; its file is replaced or closed."""
        self.open_pack = None
        if isinstance(self.handling, OpenPack):
            self.handling.save = None

    @property
    def pack(self) -> OpenPack | None:
        """The pack in hand."""
        return self.handling if self.in_hand and isinstance(self.handling, OpenPack) else None

    def acknowledge_all(self) -> None:
        """Count all that was received as handled."""
        self.handled()
        if self.acks:
            pack = self.pack
            self.acks.acknowledge_all(pack.before(pack.taken) if pack else None)

    def release(self) -> None:
        """Move the position past what is acknowledged."""
        if self.acks:
            self.take_back()
            if self.acks.is_acknowledged(self.handling):  # so it has reached the application
                self.handled()
            for each in self.acks.release(self.pack):
                self._recorder.apply(each)

    def handled(self) -> None:
        """Count the last message as handled, if it has reached the application."""
        self.take_back()
        message, handling, pack = self.in_hand, self.handling, self.pack
        if message is None:
            return
        if handling.raised and (pack is None or pack.taken == 1):
            if not self._queue or self._queue[0] is not message:
                self._queue.put_at(0, message)
            self.in_hand = None
        elif pack is not None and not pack.is_finished:
            pack.give_back()
            if not self.acks:
                self._recorder.apply(pack.before(pack.taken))
        else:
            self._finish(message, pack)

    def _finish(self, message: Message, pack: OpenPack | None) -> None:
        if pack and not pack.is_whole:
            self._excerpts.add(pack.records)
        if self.acks:
            self.in_hand = None
            self.acks.add(message, pack)
        elif pack is None:
            self.in_hand = None
            self._recorder.record(message)
        else:  # after Ctrl-C it is recorded again, or the whole pack would be repeated
            if pack.is_whole:
                self._recorder.record(message, at_once=True)
            else:
                self._recorder.apply(pack.records)
            self.in_hand = None

    def take_back(self) -> None:
        """Bring queue and position up to date with what application threads have taken."""
        handover, self._handover = self._handover, None
        if handover is not None:
            *handled, (self.in_hand, self.handling) = handover.take_back(self._log)
            for message, handling in handled:
                if self.acks:
                    self.acks.add(message, handling)
                else:
                    self._position.handled(message)
                self._queue.drop_first()

    def take_first(self, receiving: Receiving) -> TopicMessage | None:
        """Take the first event of the queue; return it if it is a message for the application."""
        # An event leaves the queue only once it is recorded: the next one moves the position.
        event, report = self._queue[0], None
        self.unopened = None
        if not isinstance(event, Message):
            report = self.note(event)
        elif opened := self._open(event, self.acks.count if self.acks else 0, receiving):
            taken, handling = opened
            if event.excerpt:
                self._report_omitted(event)
            self.handling, self.in_hand = handling, event
            self._queue.drop_first()
            if isinstance(handling, OpenPack):
                self.resume_pack(handling)
            return taken
        elif self.unopened is not None and self.unopened[0] is event:
            return None
        elif not event.excerpt:  # all its records are handled
            self.note(Passed(event))
        self._queue.drop_first()
        if report is not None:
            self._on_event(report)
            if isinstance(report, Missed):
                self._recorder.reported(report)
        return None

    def note(self, event: Queued) -> Event | None:
        """Record an event that is no message; return it if ``on_event`` is to see it."""
        match event:
            case Reached() | Passed() | HandledLane():
                (self.acks.add if self.acks and self.acks.first else self._recorder.apply)(event)
            case Beyond():
                return replace(event, file=self._log.name)
            case Missed():
                return event if self._recorder.is_news(event) else None
            case _:
                return event
        return None

    def settle(self) -> None:
        """Bring the position up to date for a snapshot, which replaces the file."""
        self.take_back()
        self.pause_pack()
        if (pack := self.pack) and pack.taken and not self.acks:
            self._position.packs.add(pack.before(pack.taken - 1))
