"""`Subscriber` and `AsyncSubscriber`: the messages of topics, over restarts of either side.

Each is a `ClientSubscription` or a group's `GroupMember` on the core of a client.

Source: docs/reference/subscribing.md.
"""

import threading
import time
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal, Self

import anyio.from_thread

from luxrelay.bus.model.groups import WINDOW_MAX
from luxrelay.bus.topics.topic_warning import topic_warning
from luxrelay.client.blocking.form import BlockingForm
from luxrelay.client.blocking.loop_thread import LoopThread
from luxrelay.client.config import SubscriberConfig as SubscriberConfig  # noqa: PLC0414
from luxrelay.client.core.activity import LOG, Activity, Receiving, not_open
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.event_log import EventLog, log_event
from luxrelay.client.core.groups.member import GroupMember
from luxrelay.client.core.message import TopicMessage as TopicMessage  # noqa: PLC0414  its public path
from luxrelay.client.core.owners.check import OwnerCheck
from luxrelay.client.core.patterns import Patterns
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.core.senders import KnownSenders, addresses
from luxrelay.client.core.subscriptions.acks import PendingAcks
from luxrelay.client.core.subscriptions.open_pack import RETURNED, OpenPack
from luxrelay.client.core.subscriptions.start import Start, StoredStart, stored_start
from luxrelay.client.core.subscriptions.subscription import ClientSubscription
from luxrelay.client.core.topics import Topics
from luxrelay.client.core.unnamed_topic import all_named
from luxrelay.client.group import Group
from luxrelay.client.io.forks import THIS_THREAD
from luxrelay.client.io.references import alias
from luxrelay.client.io.tasks import running_task
from luxrelay.client.part import ClientPart, PartOwner
from luxrelay.client.running import Stage, stop_async_iteration, stop_iteration
from luxrelay.client.state.known_relays import KnownRelays
from luxrelay.client.state.position_log import PositionLog
from luxrelay.client.values import Event
from luxrelay.errors import ClientArgumentError

_TOPICS_SHOWN: Final = 5
_TURN_S: Final = 0.001
"""How long a task takes the records of a pack before other tasks get a turn."""


def _reader(
    core: ClientCore[ReadRelay],
    topics: Topics,
    *,
    latest: bool,
    start: StoredStart | None = None,
    position: Path | str | None = None,
    on_event: Callable[[Event], None] = log_event,
    config: SubscriberConfig | None = None,
    group: Group | str | None = None,
    in_flight_max: int | None = None,
    senders: Sequence[bytes] = (),
    ordered: bool = False,
) -> ClientSubscription | GroupMember:
    """Return what reads the topics; ``in_flight_max`` makes acknowledgements explicit."""
    names, config = list(topics.names.values()), config or SubscriberConfig()
    named = topics.named if all_named(names) else ()
    for warning in filter(None, (topic_warning(x, takes_patterns=group is None) for x in named)):
        LOG.warning("%s", warning)
    if ordered and (group is not None or not topics.named):
        hint = "name the topics; for jobs in order, give Group(name, ordered=True)"
        raise ClientArgumentError(
            "a pattern or a group has no ordered view", where="ordered", hint=hint
        )
    if on_event is log_event:
        shown = ", ".join(names[:_TOPICS_SHOWN]) + ", ..." * (len(names) > _TOPICS_SHOWN)
        on_event = EventLog(shown)
    if group is None:
        log = partial(PositionLog, position, list(topics.names), save_every=config.save_every)
        return ClientSubscription(
            core,
            topics,
            latest=latest,
            start=start,
            senders=KnownSenders(senders, OwnerCheck(core) if core.owners else None),
            on_event=on_event,
            config=config,
            log=log,
            explicit=in_flight_max is not None,
            ordered=ordered,
        )
    if start is not None and start.last:
        raise ClientArgumentError('a group starts at "earliest", "latest" or a time', where="start")
    if senders:
        hint = "give the topic a policy that lists its writers, and name its owner in `owners`"
        raise ClientArgumentError("a group takes every sender's jobs", where="senders", hint=hint)
    if position:
        raise ClientArgumentError("a group keeps its position at the relay", where="position")
    if len(topics.named) != 1 or not all_named(names):
        hint = "open a subscriber for each, by its name"
        raise ClientArgumentError("a group has one topic", where="topic", hint=hint)
    if in_flight_max is not None and not (
        type(in_flight_max) is int and 1 <= in_flight_max <= WINDOW_MAX
    ):
        what = f"a whole number from 1 to {WINDOW_MAX} is expected"
        raise ClientArgumentError(what, where="max_in_flight")
    group = group if isinstance(group, Group) else Group(group)
    return GroupMember(
        core,
        names[0],
        group,
        latest=latest,
        start_ms=start.since_ms if start else 0,
        memory=KnownRelays("group"),
        on_event=on_event,
        in_flight_max=in_flight_max or 0,
    )


def _settler(reader: ClientSubscription | GroupMember) -> GroupMember | PendingAcks | None:
    """Return what takes the acknowledgements of single messages."""
    return reader if isinstance(reader, GroupMember) else reader.acks


def _own_job(job: TopicMessage | None, call: str) -> TopicMessage:
    """Return the job that a subscriber's own call means; it must never settle another's."""
    if job is None:
        hint = f"call {call}() of the message"
        raise ClientArgumentError("the caller has not received a job last", where=call, hint=hint)
    return job


class AsyncSubscriber(ClientPart):
    """Follows all lanes of its topics on asyncio or trio; `AsyncClient.subscribe` returns one.

    Only one task at a time may iterate over it, except in a group with explicit acknowledgements.
    Once open, it reconnects after any outage.
    """

    def __init__(
        self,
        owner: PartOwner,
        topic: str | bytes | Iterable[str] | Iterable[bytes] | None,
        *,
        pattern: str | Iterable[str] | None,
        position: Path | str | None,
        start: Start,
        on_event: Callable[[Event], None],
        config: SubscriberConfig | None,
        group: Group | str | None,
        ack: Literal["next", "explicit"],
        max_in_flight: int,
        senders: Iterable[bytes | str] | None,
        ordered: bool,
    ) -> None:
        stored = stored_start(start)
        if ack not in ("next", "explicit"):
            raise ClientArgumentError('"next" or "explicit" is expected', where="ack")
        if topic is not None and pattern is not None:
            raise ClientArgumentError("give a topic or a pattern, not both", where="pattern")
        topics = Topics(topic) if pattern is None else Patterns(pattern)
        self._named = topics.named[:1]
        names = tuple(topics.names.values())
        self.topic = names[0]
        """The content topic."""
        self.topics = names
        """The content topics, or the patterns; ``topic`` is the first."""
        super().__init__(owner, self.topic)
        self._reader = _reader(
            self._core,
            topics,
            latest=start == "latest",
            start=stored,
            position=position,
            on_event=on_event,
            config=config,
            group=group,
            in_flight_max=max_in_flight if ack == "explicit" else None,
            senders=addresses(senders, "senders"),
            ordered=ordered,
        )
        self._explicit = ack == "explicit" and group is not None
        """Each job is settled by itself."""
        self._last: tuple[Callable[[], object], TopicMessage] | None = None
        """With explicit acknowledgements, this has the last job and the task that received it."""
        reader = self._reader
        self._delivery = reader.delivery if isinstance(reader, ClientSubscription) else None
        self._turn: tuple[object, float] = None, 0.0
        """The thread that has last passed the checks of ``_receive``, and when its turn ends."""

    @property
    def ack_wait_s(self) -> float | None:
        """Seconds that the group gives a member for a message; None without a group."""
        return self._reader.ack_wait_s if isinstance(self._reader, GroupMember) else None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> TopicMessage:
        pack = self._own_pack()
        stop = stop_async_iteration
        return (pack.take(RETURNED) if pack else None) or await self._next(None, stop)  # type: ignore[return-value]

    async def receive(self, timeout_s: float | None = None) -> TopicMessage | None:
        """Return the next message; None after ``timeout_s`` seconds, or when it is closed.

        The previous message counts as handled, unless acknowledgements are explicit. A call that is
        cancelled or raises loses nothing.

        Raises:
            ClientRefusedError: the relay does not carry the topic, or refuses the token.
            ClientRemoteError: the relay sent a message that fails verification.
            ClientFileError: the position cannot be saved.
        """
        pack = self._own_pack()
        return (pack.take(RETURNED) if pack else None) or await self._next(timeout_s, lambda: None)

    def _next[Taken: TopicMessage | None](
        self, timeout_s: float | None, otherwise: Callable[[], Taken]
    ) -> Awaitable[TopicMessage | Taken]:
        return self._receive(self._take_in_task, timeout_s, otherwise)

    def _own_pack(self) -> OpenPack | None:
        """Return the open pack, if this task has received last and its turn lasts."""
        delivery, (thread, until) = self._delivery, self._turn
        if delivery is None or (pack := delivery.open_pack) is None:
            return None
        is_in_turn = thread is THIS_THREAD.token and time.monotonic() < until
        return pack if is_in_turn and self._receiver() is running_task() else None

    async def _take_in_task(
        self, timeout_s: float | None, receiving: Receiving
    ) -> TopicMessage | None:
        # A group's next job needs no turn of the loop, until other tasks are due for one.
        in_turn = self._delivery is None and time.monotonic() < self._turn[1] and not self._closed
        if not (in_turn and (taken := self._reader.take_here(receiving))):
            taken = await self._take(timeout_s, receiving)
            self._turn = THIS_THREAD.token, time.monotonic() + _TURN_S
        if self._explicit and taken is not None:
            self._last = weakref.ref(running_task()), taken
        return taken

    def _last_job(self, call: str) -> TopicMessage:
        task, job = self._last or (None, None)
        return _own_job(job if task and task() is running_task() else None, call)

    async def _take(self, timeout_s: float | None, receiving: Receiving) -> TopicMessage | None:
        if self._closed:
            return None
        self._require_open()
        return await self._reader.take(timeout_s, receiving)

    async def _take_batch(
        self, timeout_s: float | None, receiving: Receiving
    ) -> TopicMessage | None:
        """Take a message for the blocking form, and hand over those that follow it in order."""
        if (taken := await self._take(timeout_s, receiving)) is not None:
            self._reader.hand_over(receiving)
        return taken

    async def ack(self) -> None:
        """Mark the last message as handled and save the position now, durably.

        With explicit acknowledgements it covers every message received so far; in a group, only
        the job that this task received last.

        Raises:
            ClientFileError: the position cannot be saved.
            ClientUnreachableError: in a group, no relay has confirmed it for a minute.
        """
        self._require_open()
        if self._explicit:
            self._last_job("ack").ack()
        await self._reader.ack()

    async def flush(self) -> None:
        """Wait until the explicit acknowledgements made so far are saved durably.

        Raises:
            ClientUnreachableError: no relay has confirmed them for a minute.
        """
        self._require_open()
        if self._explicit:
            await self._reader.ack()
        elif isinstance(self._reader, ClientSubscription):
            await self._reader.flush()

    def _readers(self) -> Iterable[Activity]:
        return [self._reader]

    async def in_progress(self) -> None:
        """Start the group's ``ack_wait_s`` again for the last message."""
        self._require_open()
        if self._explicit:
            self._last_job("in_progress").in_progress()
        elif isinstance(self._reader, GroupMember):
            self._reader.progress_of_all()

    async def nak(self, delay_s: float = 0.0) -> None:
        """Have the group deliver the last message again, after ``delay_s`` seconds.

        It counts as a failed attempt, as does an exception that ends the ``with`` block.

        Raises:
            ClientArgumentError: there is no group, or no message that is unacknowledged.
        """
        self._require_open()
        if not isinstance(self._reader, GroupMember):
            raise ClientArgumentError("only a group delivers a message again", where="nak")
        if self._explicit:
            self._last_job("nak").nak(delay_s)
        else:
            self._reader.nak(delay_s)

    def _handled(self) -> None:
        self._reader.handled()

    def _dropped(self) -> None:
        self._last = None
        super()._dropped()

    def _in_use(self) -> bool:
        if isinstance(self._reader, GroupMember) or self._reader.acks:
            return bool(self._reader.jobs)
        # Its receiver may yet leave the client's block, which saves the last message as handled.
        return self._receiver() is not None and self._reader.has_unsaved_message

    async def _open(self) -> None:
        await super()._open()
        self._stack.push_async_callback(self._reader.stop)
        if settler := _settler(self._reader):
            settler.block_on = partial(self._block_on, threading.get_ident())
        if isinstance(self._reader, ClientSubscription):
            self._reader.load()
        await self._core.open(self._named)
        await self._reader.open()

    def _block_on(self, loop_thread: int, job: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if self._closed:
            raise not_open(self.topic)
        if threading.get_ident() == loop_thread:
            hint = "call ack() without it, then await the subscriber's flush()"
            raise ClientArgumentError(
                "a task must not block its event loop", where="wait", hint=hint
            )
        anyio.from_thread.run(job, token=self._loop)

    async def _close(self, error: BaseException | None) -> None:
        self._advance(Stage.CLOSED)
        await self._reader.close(error)


class Subscriber(BlockingForm[AsyncSubscriber]):
    """The blocking form of `AsyncSubscriber`; `Client.subscribe` returns one that is open."""

    def __init__(self, inner: AsyncSubscriber, thread: LoopThread) -> None:
        super().__init__(inner, thread)
        reader, self._explicit = inner._reader, inner._explicit  # noqa: SLF001
        self._last = threading.local()
        self._delivery = inner._delivery  # noqa: SLF001
        self._taker: object = None
        """The thread that has last passed the checks of `_next`."""
        if settler := _settler(reader):
            settler.block_on = alias(self)._call  # noqa: SLF001

    @property
    def ack_wait_s(self) -> float | None:
        """Seconds that the group gives a member for a message; None without a group."""
        return self._running.ack_wait_s

    @property
    def topics(self) -> tuple[str, ...]:
        """The content topics, or the patterns."""
        return self._running.topics

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> TopicMessage:
        pack = self._own_pack()
        # No `*arguments`: CPython handles signals after such a call, when the message is taken.
        return (pack.take(RETURNED) if pack else None) or self._next(None, stop_iteration)  # type: ignore[return-value]

    def receive(self, timeout_s: float | None = None) -> TopicMessage | None:
        """Return the next message, or None; see `AsyncSubscriber.receive`."""
        pack = self._own_pack()
        return (pack.take(RETURNED) if pack else None) or self._next(timeout_s, lambda: None)

    def _own_pack(self) -> OpenPack | None:
        """Return the open pack, if this thread has received last."""
        delivery = self._delivery
        pack = None if delivery is None else delivery.open_pack
        return pack if pack and self._taker is THIS_THREAD.token else None

    def _next[Taken: TopicMessage | None](
        self, timeout_s: float | None, otherwise: Callable[[], Taken]
    ) -> TopicMessage | Taken:
        inner = self._inner
        self._taker = THIS_THREAD.token
        take, take_here = inner._take_batch, inner._reader.take_here  # noqa: SLF001
        if self._explicit:
            return self._noted(self._receive(take, timeout_s, otherwise, take_here))
        return self._receive(take, timeout_s, otherwise, take_here)

    async def _dropped(self) -> None:
        self._last = threading.local()
        await super()._dropped()

    def _noted[Taken: TopicMessage | None](self, job: Taken) -> Taken:
        self._last.job = job or getattr(self._last, "job", None)
        return job

    def _last_job(self, call: str) -> TopicMessage:
        return _own_job(getattr(self._last, "job", None), call)

    def ack(self) -> None:
        """Mark the last message as handled and save the position now, durably.

        With explicit acknowledgements it covers every message received so far; in a group, only
        the job that this thread received last.
        """
        if self._explicit:
            self._last_job("ack").ack(wait=True)
        else:
            self._call(self._inner.ack)

    def flush(self) -> None:
        """Wait until the explicit acknowledgements are saved; see `AsyncSubscriber.flush`."""
        self._call(self._inner.flush)

    def in_progress(self) -> None:
        """Start the group's ``ack_wait_s`` again for the last message."""
        if self._explicit:
            self._last_job("in_progress").in_progress()
        else:
            self._call(self._inner.in_progress)

    def nak(self, delay_s: float = 0.0) -> None:
        """Have the group deliver the last message again; see `AsyncSubscriber.nak`."""
        if self._explicit:
            self._last_job("nak").nak(delay_s)
        else:
            self._call(self._inner.nak, delay_s)
