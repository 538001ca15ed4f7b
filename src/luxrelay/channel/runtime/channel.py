"""`ReliableChannel`: the session on a loop.

One task owns the session. It takes all inputs that wait, up to a batch, feeds them, makes the
changes durable in one commit, and only then lets the actions take effect: payloads to the task that
dispatches them in order, fetches to tasks of their own, events to the application.

While the session has no room, payloads wait here and then in the transport; none is dropped.

Source: reliable-channel-api; decisions C1 to C9.
"""

import logging
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import anyio
import anyio.lowlevel
from anyio.abc import TaskGroup, TaskStatus

from luxrelay.base.foreign import describe, describe_at
from luxrelay.channel.actions import Fetch
from luxrelay.channel.announcing import Announce
from luxrelay.channel.events import ChannelEvent, ReliableSendId, SenderClash
from luxrelay.channel.outbox import Dispatch
from luxrelay.channel.params import (
    ChannelConfig,
)
from luxrelay.channel.requests import SegmentRequest
from luxrelay.channel.runtime.emitter import MessageEvents
from luxrelay.channel.runtime.messaging import Envelope, Messaging, OwnEnvelope, Subscription
from luxrelay.channel.runtime.state_network import bind_state
from luxrelay.channel.runtime.unreadable import UnreadableWarnings
from luxrelay.channel.session import ChannelSession
from luxrelay.channel.state import RowStore
from luxrelay.client.core.network import NetworkIdentity
from luxrelay.client.io.runtime import in_worker
from luxrelay.errors import ChannelError, LuxRelayError, MessagingError

_LOG: Final = logging.getLogger("luxrelay.channel")
Input = Callable[[float, int], None]
"""An input for the session; called with the monotonic seconds and the Unix milliseconds."""


@dataclass(slots=True, eq=False)
class _Send:
    """A call of `send` or `send_ephemeral` on its way through the owner's task."""

    message: bytes
    ephemeral: bool = False
    done: anyio.Event = field(default_factory=anyio.Event)
    request_id: ReliableSendId | None = None
    error: LuxRelayError | None = None


class ReliableChannel:
    """An open channel; made by `create_reliable_channel`."""

    def __init__(
        self,
        session: ChannelSession,
        messaging: Messaging,
        content_topic: str,
        config: ChannelConfig,
        rows: RowStore,
        *,
        blocking: bool,
        clock_ms: Callable[[], int],
        saved_network: NetworkIdentity,
    ) -> None:
        self._saved_network = saved_network
        self._session = session
        self._messaging = messaging
        self._topic = content_topic
        self._config = config
        self._rows = rows
        self._blocking = blocking
        self._clock_ms = clock_ms
        self._inputs: deque[Input] = deque()
        self._arrivals: deque[Envelope] = deque()
        self._fetches: deque[Input] = deque()
        """The results of fetches."""
        self._sends: deque[_Send] = deque()
        self._to_confirm: list[_Send] = []
        self._dispatches: deque[Dispatch] = deque()
        self._signal = anyio.Event()
        self._dispatch_signal = anyio.Event()
        self._drained = anyio.Event()
        self._scope = anyio.CancelScope()
        self._ended = anyio.Event()
        self._unreadable = UnreadableWarnings(content_topic, session.stats)
        self._taken_to = 0
        self._working = False
        self._closing = False
        self.began = False
        """Whether a task runs the channel; that task closes the saved state when it ends."""
        self._error: LuxRelayError | None = None
        self.message_events = MessageEvents(self._taken)
        """The events: iterate over it, or register callbacks with its ``on``."""
        self.watch: Callable[[ChannelEvent], bool] = lambda _: False
        """Sees each event when it happens, and takes it by returning True; it must not raise."""
        self.requested: Callable[[ReliableSendId], None] = lambda _: None
        """Sees each new request before any of its events; it must not raise."""

    # For the application

    async def send(self, message: bytes) -> ReliableSendId:
        """Send a payload of any size and return the request's id once it is durable.

        Waits while too much is unacknowledged (`SdsConfig.outgoing_bytes_max`). If it is cancelled
        during that wait, nothing is sent; if later, the message may be sent.

        Args:
            message: The payload; may be empty.

        Raises:
            ChannelArgumentError: it needs more segments than `SegmentationConfig` allows.
            ChannelError: the channel is closed or its state cannot be saved.
        """
        call = await self._submit(_Send(message))
        assert call.request_id is not None
        return call.request_id

    async def send_ephemeral(self, message: bytes) -> None:
        """Send bytes once: unordered, unacknowledged, and dropped near the rate limit.

        Args:
            message: 1 byte up to what fits into one message of the transport.

        Raises:
            ChannelArgumentError: it is empty or too long.
            ChannelError: the channel is closed.
        """
        await self._submit(_Send(message, ephemeral=True))

    def requests_of(self, request_id: ReliableSendId) -> tuple[SegmentRequest, ...]:
        """Return the segments of a call of `send` in order, each with its own request id.

        Segments of a finished call are remembered up to `ChannelConfig.segments_remembered_max`.
        For a call of an earlier run, only those that were unacknowledged then are returned; for an
        unknown call, none.
        """
        return self._session.requests.segments_of(request_id)

    @property
    def open_requests(self) -> tuple[ReliableSendId, ...]:
        """The calls of `send` without a final event, those of an earlier run included."""
        return self._session.requests.open_ids

    def events(self) -> MessageEvents:
        """Return the events, to be iterated over with ``async for``; the same as the attribute."""
        return self.message_events

    async def close(self) -> None:
        """Unsubscribe, release the state and end every wait. Idempotent and safe to cancel.

        Pending acknowledgements are sent first, for `SdsConfig.close_timeout_ms` at most;
        `acknowledgements_unsent` counts those that were not. Unacknowledged messages stay in the
        state and are sent again when the channel is reopened. A cancelled close still completes
        shortly afterwards.
        """
        if not self.closed:
            self._closing = True
            # Acknowledgements wait for a message to travel with. If they were dropped here, a
            # program that receives and closes would leave the sender with an error.
            timeout_s = self._session.sds.config.close_timeout_ms / 1000
            if self._working and timeout_s and self.acknowledgements_unsent:
                self._scope.deadline = anyio.current_time() + timeout_s
                self.message_events.close()
                self._wake()
            else:
                self._scope.cancel()
        await self._ended.wait()

    @property
    def acknowledgements_unsent(self) -> int:
        """Received segments whose acknowledgement was not sent; final after `close`."""
        return self._session.acknowledgements_unsent

    @property
    def closed(self) -> bool:
        """Nothing can be sent any more."""
        return self._closing or self._ended.is_set() or self._error is not None

    @property
    def failure(self) -> LuxRelayError | None:
        """The error that has ended the channel, if any."""
        return self._error

    @property
    def session(self) -> ChannelSession:
        """The state machine and its counters; read-only."""
        return self._session

    # The owner's task

    async def run(
        self, since_ms: int | None, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED
    ) -> None:
        """Own the session until the channel is closed."""
        self.began = True
        try:
            with self._scope:
                async with self._messaging.subscribe(self._topic, since_ms=since_ms) as arriving:
                    if network := getattr(self._messaging, "network", None):
                        await self._call(
                            partial(bind_state, self._rows, self._saved_network, network)
                        )
                    task_status.started()
                    await self._run_tasks(arriving)
        except Exception as error:
            what = f"the channel has ended: {describe(error)}"[:300]
            ours = error if isinstance(error, LuxRelayError) else None
            self._error = self._error or ours or ChannelError(what, where=self._topic)
            raise
        finally:
            with anyio.CancelScope(shield=True):
                await self._call(self._let_go)
            self._end()

    async def _run_tasks(self, arriving: Subscription) -> None:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._receive, arriving)
            for _ in range(self._config.dispatches_max):
                tasks.start_soon(self._dispatch)
            tasks.start_soon(self.message_events.call_back)
            tasks.start_soon(self._work, tasks)

    async def _work(self, tasks: TaskGroup) -> None:
        """Step whenever there is something to do."""
        self._working = True
        try:
            while not self._closing:
                await self._step(tasks)
                if not (self._inputs or self._receivable() or self._startable()):
                    await self._wait()
            await anyio.lowlevel.checkpoint()  # ends here when there is nothing to flush
            await self._flush()
        except ChannelError as error:
            self._break(error)

    async def _flush(self) -> None:
        """Dispatch acknowledgements and nothing else, then end; `close` has set the deadline."""
        session = self._session
        session.flush(anyio.current_time(), self._clock_ms())
        await self._call(partial(self._rows.commit, session.changes()))
        tickets, waiting = session.outbox.acknowledging, (*self._dispatches, *session.drain())
        self._dispatches = deque(
            each for each in waiting if isinstance(each, Dispatch) and each.ticket in tickets
        )
        self._dispatch_signal.set()
        self._dispatch_signal = anyio.Event()
        while session.outbox.acknowledging:
            if self._inputs:
                self._inputs.popleft()(anyio.current_time(), self._clock_ms())
            else:
                self._signal = anyio.Event()
                await self._signal.wait()
        self._scope.cancel()

    async def _step(self, tasks: TaskGroup) -> None:
        """Feed what waits, commit, then let it take effect."""
        now, now_ms = anyio.current_time(), self._clock_ms()
        session = self._session
        self._feed(now, now_ms)
        self._start_sends(now, now_ms)
        if session.wake_at() <= now:
            session.wake(now, now_ms)
        self._unreadable.report(now)
        rows = session.changes()
        if rows:
            await self._call(lambda: self._rows.commit(rows))
        for call in self._to_confirm:
            call.done.set()
        self._to_confirm.clear()
        for action in session.drain():
            if isinstance(action, Dispatch):
                self._dispatches.append(action)
            elif isinstance(action, Announce):
                self._announce(action)
            else:
                tasks.start_soon(self._fetch, action)
        if self._dispatches:
            self._dispatch_signal.set()
            self._dispatch_signal = anyio.Event()

    def _feed(self, now: float, now_ms: int) -> None:
        """Feed a batch of the inputs that wait, and one of the payloads."""
        for _ in range(min(len(self._inputs), self._config.batch_max)):
            self._inputs.popleft()(now, now_ms)
        for _ in range(self._config.batch_max):
            if not self._receivable():
                break
            if self._fetches:
                self._fetches.popleft()(now, now_ms)
            else:
                self._received(self._arrivals.popleft(), now, now_ms)
        if len(self._arrivals) < self._config.inbox_max:
            self._drained.set()
            self._drained = anyio.Event()

    def _announce(self, action: Announce) -> None:
        if isinstance(event := action.event, SenderClash):
            fields = {"topic": self._topic, "sender": event.sender_id}
            _LOG.warning("two instances have the same sender id", extra={"fields": fields})
        if self.watch(event):
            self._post(lambda _now, _now_ms: self._session.discard(event.position))
        else:
            self.message_events.put(event)

    def _receivable(self) -> bool:
        """Return whether a payload waits that the session can take."""
        if self._fetches:
            return not self._session.paused
        return bool(self._arrivals) and self._session.wants_payloads

    def _startable(self) -> bool:
        """Return whether the oldest waiting call of `send` can start."""
        if not self._sends:
            return False
        call = self._sends[0]
        return call.ephemeral or self._session.room_for(len(call.message))

    def _start_sends(self, now: float, now_ms: int) -> None:
        """Feed the queued calls of `send`, in order, as far as they fit."""
        for _ in range(self._config.batch_max):
            if not self._startable():
                return
            call = self._sends.popleft()
            try:
                if call.ephemeral:
                    self._session.send_ephemeral(call.message, now, now_ms)
                else:
                    call.request_id = self._session.send(call.message, now, now_ms)
                    self.requested(call.request_id)
            except LuxRelayError as error:
                call.error = error
            self._to_confirm.append(call)

    async def _wait(self) -> None:
        """Sleep until there is an input or something comes due."""
        now = anyio.current_time()
        at = self._session.wake_at()
        with anyio.move_on_after(max(0.0, at - now)):
            await self._signal.wait()
        self._signal = anyio.Event()

    # The tasks beside it

    async def _receive(self, arriving: Subscription) -> None:
        """Queue the envelopes that arrive; if the transport fails or ends, the channel fails."""
        try:
            async for envelope in arriving:
                while len(self._arrivals) >= self._config.inbox_max:
                    await self._drained.wait()
                self._arrivals.append(envelope)
                self._wake()
            self._break(MessagingError("the transport has closed", where=self._topic))
        except LuxRelayError as error:
            self._break(error)

    def _received(self, envelope: Envelope, now: float, now_ms: int) -> None:
        if not self._closing:
            own_key = isinstance(envelope, OwnEnvelope)
            self._session.receive(
                envelope.payload, envelope.hint, envelope.proof, now, now_ms, own_key=own_key
            )

    async def _dispatch(self) -> None:
        """Hand payloads to the transport, one after another; `dispatches_max` tasks do."""
        while True:
            while not self._dispatches:
                await self._dispatch_signal.wait()
            dispatch = self._dispatches.popleft()
            self._post(await self._dispatched(dispatch))

    async def _dispatched(self, dispatch: Dispatch) -> Input:
        """Pass one payload to the transport; return the resulting input for the session."""
        session, ticket = self._session, dispatch.ticket
        try:
            receipt = await self._messaging.send(
                self._topic, dispatch.payload, ephemeral=dispatch.ephemeral, proof=dispatch.proof
            )
        except MessagingError as error:
            text, refused = str(error), error.code == "channel.refused"
        except Exception as error:  # noqa: BLE001 - an adapter may raise anything
            text, refused = describe_at(error), False
        else:
            return partial(session.dispatched, ticket, receipt.hint, stored=receipt.stored)
        return lambda now, now_ms: session.dispatch_failed(
            ticket, text, now, now_ms, refused=refused
        )

    async def _fetch(self, fetch: Fetch) -> None:
        """Get a missing message from a store, or not."""
        entry = fetch.entry
        hint = entry.retrieval_hint or b""
        payload: bytes | None = None
        proof, with_proof = b"", getattr(self._messaging, "fetch_envelope", None)
        # Otherwise one proven message could name any number of unproven ones as its history.
        check = with_proof is not None and self._session.requires_proofs
        with suppress(Exception):  # a store that cannot be asked is one that does not have it
            if with_proof is None or not check:
                payload = await self._messaging.fetch(self._topic, hint)
            elif (found := await with_proof(self._topic, hint)) is not None:
                payload, proof = found.payload, found.proof

        def act(now: float, now_ms: int) -> None:
            if payload is not None and not self._closing:
                self._session.receive(
                    payload, hint, proof, now, now_ms, fetched=True, store_checked=not check
                )
            self._session.fetched(entry.message_id, now)

        self._fetches.append(act)
        self._wake()

    # What serves them

    def _post(self, act: Input) -> None:
        self._inputs.append(act)
        self._wake()

    def _wake(self) -> None:
        self._signal.set()

    def _taken(self, position: int) -> None:
        self._taken_to = max(self._taken_to, position)
        self._post(lambda _now, _now_ms: self._session.taken(self._taken_to))

    async def _submit(self, call: _Send) -> _Send:
        """Pass a call to the channel's task, and return when its effect is durable.

        Raises:
            LuxRelayError: what the session said, or that the channel is closed.

        """
        self._check_open()
        self._sends.append(call)
        self._wake()
        try:
            await call.done.wait()
        finally:
            with suppress(ValueError):
                self._sends.remove(call)
        if call.error is not None:
            raise call.error
        return call

    def _let_go(self) -> None:
        """Keep what the application has taken last, and close the state."""
        if self._error is None:
            self._session.taken(self._taken_to)
            with suppress(ChannelError):
                self._rows.commit(self._session.changes())
        self._rows.close()

    async def _call[Result](self, act: Callable[[], Result]) -> Result:
        """Call something of the persistence, in a thread when it blocks; not cut short."""
        if self._blocking:
            return await in_worker(act)
        return act()

    def _check_open(self) -> None:
        if self._error is not None:
            raise self._error
        if self.closed:
            raise ChannelError("the channel is closed", where=self._topic)

    def _break(self, error: LuxRelayError) -> None:
        """Close with an error that every later call raises."""
        self._error = self._error or error
        self._scope.cancel()

    def _end(self) -> None:
        """End every wait."""
        self._unreadable.report(math.inf)
        if unsent := self.acknowledgements_unsent:
            fields = {"topic": self._topic, "unsent": unsent}
            _LOG.info("channel closed with acknowledgements unsent", extra={"fields": fields})
        self.message_events.close(self._error)
        error = self._error or ChannelError("the channel is closed", where=self._topic)
        for call in (*self._to_confirm, *self._sends):
            call.error = call.error or error
            call.done.set()
        self._sends.clear()
        self._ended.set()
