"""`StreamFeed`: one stream of a subscription; it does the I/O of a `Reader`.

Three tasks give the reader its inputs: the stream, the check against the witnesses, and the search
for open gaps. They share nothing else, and need no lock, since the reader's items are queued as it
emits them. A task waits for room in the queue before it reads, and never after.
"""

import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple, NoReturn, Protocol

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.model.events import Dropped, Live, Progress, Withheld
from luxrelay.client.calls import Query
from luxrelay.client.core.activity import Disconnection, Signal
from luxrelay.client.core.backoff import RETRY
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.owners.check import OwnerCheck
from luxrelay.client.core.ports import Job, ReadRelay, Stream
from luxrelay.client.core.reader.actions import (
    FetchRanges,
    FetchRival,
    Item,
    Lacks,
    Leave,
    Passed,
    Prove,
    Request,
    Started,
    Steps,
)
from luxrelay.client.core.reader.ends import Load
from luxrelay.client.core.reader.lanes import ReaderMemory
from luxrelay.client.core.reader.saved import HandledLane
from luxrelay.client.core.reader.verdicts import RangeAnswer
from luxrelay.client.core.relay_choice import FAULTS, NotCarriedError, may_retry
from luxrelay.client.core.status import impairment_at
from luxrelay.client.core.subscriptions.fetcher import RangeFetcher, lacks_payload, with_payload
from luxrelay.client.core.subscriptions.opening import FeedOpening
from luxrelay.client.core.subscriptions.place import Place
from luxrelay.client.core.subscriptions.position import SubscriberPosition
from luxrelay.client.core.subscriptions.reconnection import Reconnection
from luxrelay.client.core.witnesses.lag_check import LagCheck
from luxrelay.client.core.witnesses.watch import StreamWatch
from luxrelay.client.values import Event, Message, Reconnected
from luxrelay.client.wire.events import Began, StreamEvent, TopicNamed
from luxrelay.errors import ClientRemoteError


class Reached(NamedTuple):
    """A marker in the queue: all events of ``topics`` up to ``progress`` precede it."""

    progress: Progress
    topics: Sequence[NamespaceId]


Queued = Event | Reached | Passed | HandledLane


class FeedTarget(Protocol):
    """What a feed needs of its `ClientSubscription`."""

    position: SubscriberPosition

    @property
    def put(self) -> Callable[[Queued], None]:
        """Queues an event for the program."""

    @property
    def is_full(self) -> bool:
        """Whether the queue takes no more events."""

    def waits(self, since: float) -> tuple[bool, bool]:
        """See `ClientSubscription.waits`."""

    def began(self, began: Began) -> None:
        """Take note of where the relay has begun."""

    async def room(self) -> None:
        """Wait until the queue takes events again."""


class StreamFeed:
    """Reads some of a subscription's topics, after the openings of all its feeds are prepared."""

    def __init__(
        self,
        core: ClientCore[ReadRelay],
        opening: FeedOpening,
        memory: ReaderMemory,
        into: FeedTarget,
    ) -> None:
        self._core, self._runtime, self._opening, self._into = core, core.runtime, opening, into
        self._topics, self._relays = opening.topics, opening.relays
        self.has_been_live = False  # before the reader, which may emit events at once
        self._reader = reader = opening.reader(memory, self._emit)
        if opening.wanted.ordered:
            lag = LagCheck(
                core.runtime,
                self._relays,
                core.witnesses,
                opening.wanted,
                lambda lane: reader.table.peek(lane).seq,
            )
            self._watch, self._check = lag.watch, lag.check
        else:
            self._watch = StreamWatch(core.runtime, self._relays, core.witnesses, reader.claims)
            self._check = self._check_ends
        self._fetcher = RangeFetcher(core.runtime, self._topics, opening.relay_heads)
        self._gaps_due = Signal(core.runtime)
        self._failed: set[int] = set()
        """The relays that have not answered in this round of the search for open gaps."""
        self._checked_at = core.runtime.now()
        self._paused = -math.inf, -math.inf
        """The start and end of the last time in which the stream was not read."""
        self._received = self.searches = 0
        """The connection's bytes at the last check, and the steps that are waiting for a relay."""
        self.outage: Disconnection | None = None
        self._reading_ms = self._delay_ms = 0
        """The timestamp of the message that waits here, and the last one's age when it came."""
        self._has_read = False

    def impairment(self) -> str:
        """See `Activity.impairment`."""
        return impairment_at(self._relays, self._relays.current)

    def lag_ms(self) -> int:
        """Return the age of the oldest message that is not queued yet, as far as that shows."""
        # Until the stream shows more, all since the saved position may be unread.
        since_ms = self._reading_ms or (0 if self._has_read else self._reader.table.complete_ms)
        return self._core.relay_time_ms() - since_ms if since_ms else self._delay_ms

    async def run(self, refill_s: float, spawn: Callable[[Job[object]], None]) -> NoReturn:
        """Read until cancelled; raise what no relay and no retry would change."""
        self._set_time()
        spawn(partial(self._refill, refill_s))
        if self._relays.several:
            spawn(partial(self._watch.run, self._check))
        opening = self._opening
        again = Reconnection(self._relays, RETRY, opening.lost, self._runtime, opening.patterns)
        try:
            while True:
                await self._runtime.sleep(await self._subscribe(again))
        except NotCarriedError as error:
            parents = opening.parents
            absent = next((each for each in parents if each in error.namespaces), parents[0])
            raise await self._core.not_carried(self._topics.names[absent]) from None

    async def _subscribe(self, again: Reconnection[ReadRelay]) -> float:
        """Read one stream; return the pause before the next."""
        reader, place = self._reader, self._place()
        relay = await again.best_relay(self._opening.wanted, place)
        try:
            handled = reader.table.ids.named()
            stream, request = await again.subscribe(relay, self._opening.wanted, place, handled)
            del place
            async with aclosing(stream):
                self._set_time()
                has_start = any(map(request.get, ("after", "last", "since")))
                reader.opened(self._relays.index(relay), has_start=has_start)
                self._watch.opened(relay, stream)
                self._received = stream.received_bytes
                del request
                if not again.attempts or await self._has_resumed(again, relay):
                    await self._read(again, relay, stream)
        except FAULTS as fault:
            since_ms = self.outage.since_ms if self.outage else self._runtime.wall_ms()
            self.outage = Disconnection(since_ms, f"{self._relays.place(relay)}: {fault.what}")
            return again.failed(relay, fault)
        finally:
            reader.closed()
            self._watch.closed()
        return 0.0

    def _place(self) -> Place:
        """Return where the next stream begins."""
        reader, place = self._reader, Place(OrderedDict())
        place.since_ms, place.complete_ms = reader.since_ms, reader.table.complete_ms
        for name, lane in reader.table.lanes.items():
            place.positions[name], place.timestamps[name] = lane.resume_after
        return place

    async def _has_resumed(self, again: Reconnection[ReadRelay], relay: ReadRelay) -> bool:
        """Report a reconnection; False if the relay's heads require another stream."""
        if self._opening.is_done:
            self._into.put(Reconnected(again.attempts))
        again.attempts = 0
        if (heads := await self._pause(self._opening.heads())) is None:
            return True
        self._reader.table.compare(heads)
        # The heads are those of the current relay, so the stream has to be there too.
        return self._relays.current is relay and not self._reader.table.is_rewound

    async def _read(self, again: Reconnection[ReadRelay], relay: ReadRelay, stream: Stream) -> None:
        """Give the reader a stream's events, until it has set a cursor back."""
        reader, into = self._reader, self._into
        while True:
            self._note_delay()
            events, self.outage = await stream.receive(), None
            self._set_time()
            owners, arrived_at = reader.table.senders.owners, self._runtime.now()
            for received in events:
                again.received(relay, received, self._opening.wanted)
                self._note_arrival(received)
                if into.is_full and self._opening.is_done:  # until then nobody makes room
                    # The queue may hold no message, while some wait unseen behind this event.
                    self._reading_ms = self._core.relay_time_ms() - self.lag_ms()
                    await into.room()
                    self._set_time()
                if owners and isinstance(received, Message):
                    await self._settle(owners, self._topics.checked(received), arrived_at)
                event: Event | Began | Progress | None
                if isinstance(received, Message) and received.blob is not None:
                    event = self._topics.checked(received)
                elif (event := await self._prepared(received)) is None:
                    continue
                if (request := next(steps := reader.take(event), None)) is not None:
                    await self._pause(self._drive(steps, request))
                if reader.table.is_rewound:
                    return

    def _note_arrival(self, event: StreamEvent) -> None:
        if isinstance(event, Message) and not event.late:
            self._reading_ms = event.header.timestamp
        elif isinstance(event, Live | Progress):
            self._reading_ms, self._delay_ms, self._has_read = 0, 0, True

    def _note_delay(self) -> None:
        if self._reading_ms:
            self._delay_ms = self._reader.table.clock_ms - self._reading_ms
            self._reading_ms, self._has_read = 0, True

    async def _settle(self, owners: OwnerCheck, message: Message, arrived_at: float) -> None:
        if owners.is_unsettled(message, arrived_at):
            await self._pause(owners.settle([message], arrived_at))

    async def _prepared(self, event: StreamEvent) -> Event | Began | Progress | None:
        """Return what the reader is to take of an event."""
        table = self._reader.table
        match event:
            case Message():
                event = self._topics.checked(event)
                if table.senders.wants(event) and lacks_payload(event):
                    event = await self._pause(with_payload(self._runtime, self._relays, event))
                    if self._opening.wanted.ordered and lacks_payload(event):
                        event = replace(event, blob=b"")  # a validator's node has only headers
            case Gap(lane) if table.senders.wants_lane(lane) is None:
                with suppress(*FAULTS):  # its newest message shows whose lane it is
                    query = Query(namespace_id=lane, limit=1, descending=True)
                    for each in (await self._pause(self._relays.current.page(query))).messages[:1]:
                        table.senders.wants(each)
            case Began():
                self._opening.began(event, table.complete_ms)
                self._into.began(event)
            case Live() if event.not_carried:
                raise NotCarriedError.of(event.not_carried)
            case Live() | Dropped():  # a stream fills only the gaps that it has itself reported
                self._gaps_due.notify()
            case TopicNamed(name):
                self._topics.follow(name)
        return event if isinstance(event, Event | Began | Progress) else None

    def _emit(self, item: Item) -> None:
        match item:
            case Message():
                self._into.put(item)
            case Started(lanes):
                for each in () if self._opening.is_done else lanes:
                    self._into.position.set(each)
                self._opening.is_done = True
            case Progress():
                self._into.put(Reached(item, self._opening.parents))
            case Gap():
                self._into.put(
                    replace(item, topic=self._topics.name_of(item.parent_id, item.topic))
                )
            case Withheld(namespace_id=name):
                lane = self._reader.table.find(name)
                self._into.put(
                    replace(item, topic=self._topics.name_of(lane.parent if lane else None))
                )
            case _:
                self.has_been_live |= isinstance(item, Live)
                self._into.put(item)

    async def _check_ends(self) -> None:
        stream, began, now = self._watch.stream, self._checked_at, self._runtime.now()
        received, self._checked_at = self._received, now
        self._received = received if stream is None else stream.received_bytes
        since, until = self._paused
        was_paused = until > began and min(until, now) - since > self._relays.failover_s / 4
        self._set_time()
        load = Load(self._received - received, was_paused, *self._into.waits(began))
        await self._drive(self._reader.ends.check(load))

    async def _refill(self, every_s: float) -> NoReturn:
        rest_s = min(every_s, 1.0)  # no notice of a relay shortens it
        while True:
            await self._gaps_due.wait(every_s - rest_s or every_s)
            if self._opening.is_done and self._reader.table.unsettled:
                self._failed.clear()
                self._set_time()
                await self._drive(self._reader.search.refill())
                await self._runtime.sleep(rest_s)

    async def _pause[Result](self, work: Awaitable[Result]) -> Result:
        """Do what the stream has to wait for; that time does not count as withholding."""
        now, (since, until) = self._runtime.now(), self._paused
        # The pauses since the last check add up.
        self._paused = now - (until - since if until > self._checked_at else 0.0), math.inf
        try:
            return await work
        finally:
            self._paused = self._paused[0], self._runtime.now()
            self._set_time()

    # The reader's requests.

    def _set_time(self) -> None:
        self._reader.set_time(self._runtime.now(), self._core.relay_time_ms())

    async def _drive(self, steps: Steps[None], request: Request | None = None) -> None:
        """Answer the requests of some steps, of which the first may have been taken."""
        self.searches += 1
        try:
            request = next(steps) if request is None else request
            while True:
                reply = await self._reply(request)
                if isinstance(reply, RangeAnswer) and (owners := self._reader.table.senders.owners):
                    await owners.settle(reply.messages, self._runtime.now())
                self._set_time()
                request = steps.send(reply)
        except StopIteration:
            pass
        finally:
            self.searches -= 1

    async def _reply(self, request: Request) -> RangeAnswer | bool | None:
        match request:
            case FetchRanges() | FetchRival() | Prove():
                try:
                    return await self._ask(request)
                except FAULTS as fault:  # the stream reports an outage
                    if isinstance(fault, ClientRemoteError) and not self._relays.several:
                        raise
                    self._failed |= {request.relay} if may_retry(fault) else set()
                    return None
            case Lacks(end):
                return await self._watch.lacks(end)
            case Leave(witness, reason, withheld):
                source = self._watch.source
                if witness is not None and withheld is not None:
                    may_name = await self._watch.may_take(witness) and await self._allows(withheld)
                    if not may_name or source is not self._watch.source:
                        return False
                await self._watch.leave(witness, reason)
                return True

    async def _ask(self, request: FetchRanges | FetchRival | Prove) -> RangeAnswer | None:
        relays = self._relays
        relay = (relays.probes or relays.clients)[request.relay]
        if self._opening.wanted.ordered:
            # A page also has the messages that the view refuses, so only a head's erasures count.
            if not isinstance(request, FetchRanges) or relays.is_silent(relay):
                return RangeAnswer()
            return await self._fetcher.erasures(relay, request.lane)
        if isinstance(request, Prove):
            if (proof := await self._fetcher.prove(relay, request.end)) is None:
                return RangeAnswer()
            return RangeAnswer([await with_payload(self._runtime, relays, proof)])
        if isinstance(request, FetchRival):
            is_silent = relays.is_silent(relay)
            return None if is_silent else await self._fetcher.rival(relay, request.message)
        if self._into.is_full and self._opening.is_done and not request.limit:
            await self._into.room()
        if relays.is_silent(relay) if request.is_urgent else request.relay in self._failed:
            return None
        return await self._fetcher.fetch(relay, request)

    async def _allows(self, topic: NamespaceId) -> bool:
        """Return False if the token at the stream's relay leaves a topic out of a pattern."""
        try:
            if not self._topics.named:
                own = self._relays.probes[self._relays.index(self._watch.source)]
                await own.naming([self._topics.name_of(topic) or ""]).heads(topic, "", 1)
        except FAULTS as fault:
            return getattr(fault, "status", 0) != 403
        return True
