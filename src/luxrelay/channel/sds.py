"""Scalable data sync: causal order, acknowledgement, retransmission.

Theory of operation
===================

*Decides*: which metadata a message carries, when it may be delivered, when it is acknowledged, when
it is resent, when a sync message is sent, and which messages are missing or lost.

*Does not know*: segments, encryption, rate limits, the network, the application.

*Parts*: `LocalLog` (delivered and sent), `OutgoingMessages` (unacknowledged, possibly acknowledged,
gone), `Incoming` (waiting; missing, lost), `Repair` (to request, to answer) and the `RollingBloom`
of received ids. A received content message is new, then waiting or delivered; our own messages
enter the log at once. Only the log is acknowledged, and a message enters it only if the layer above
keeps its content; that layer may also postpone it.

*Inputs*: ``send`` broadcasts. ``dispatched`` starts the timeout. ``receive`` may acknowledge,
deliver the message and others that waited for it, and start looking for missing ones. ``fetched``
ends a fetch. ``wake`` resends, gives up, fetches, requests, answers, syncs and declares losses.

*Timers*: one for each unacknowledged message, each missing one (fetch, request, loss) and each
answer, and two for sync messages (`SyncPlan`).

*Bounds*: the fields of `SdsConfig`.

*Deviations from the specification*: besides the newest messages, a causal history has the tips of
the log and the messages to acknowledge (`LocalLog` explains why); `causal_history_max` equal to
`causal_history_size` gives the plain protocol. Waiting messages are released when their
dependencies arrive, not at the next sweep. Other clocks advance ours only within limits
(`LamportClock`). A filter is sent only where it saves retransmissions, and one of another length
counts as absent. A stored message is named in a reminder instead of being sent again
(`OutgoingMessages`). See also `repair`.

*Related*: ``session.py`` (one branch for each action), the model in
``tests/property/test_channel.py``, ``docs/how-to/use-a-channel.md``.

Source: SDS; SDS (Lamport clock); docs/how-to/use-a-channel.md; decisions C5, C6, C7.
"""

import heapq
import math
from collections import OrderedDict
from typing import TYPE_CHECKING, Final

from luxrelay.channel.actions import (
    Acceptance,
    Acknowledged,
    Action,
    Broadcast,
    Clash,
    DeliverMessage,
    Exhausted,
    Fetch,
    Lost,
    Postponed,
    Purpose,
)
from luxrelay.channel.bloom import RollingBloom
from luxrelay.channel.clock import LamportClock
from luxrelay.channel.history import LocalLog, LogEntry
from luxrelay.channel.incoming import ROOM, Incoming, WaitingMessage, in_order
from luxrelay.channel.instances import FETCHING, REMINDER, InstanceCheck
from luxrelay.channel.outgoing import OutgoingMessages
from luxrelay.channel.params import SdsConfig
from luxrelay.channel.repair import Repair
from luxrelay.channel.state import Row, StateJournal, StateTable
from luxrelay.channel.syncing import SyncPlan
from luxrelay.channel.wire import HistoryEntry, MessageKind, SdsMessage, content_id

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from random import Random

from dataclasses import dataclass


@dataclass(slots=True)
class SdsStats:
    """Counters since the start."""

    sent: int = 0
    """Content messages made."""
    delivered: int = 0
    """Content messages delivered."""
    duplicate: int = 0
    """Messages received again."""
    own: int = 0
    """Our own messages that were received back."""
    foreign: int = 0
    """Messages of another channel."""
    invalid: int = 0
    """Messages without an id or a sender."""
    stale: int = 0
    """Messages no newer than a forgotten one of their sender."""
    refused: int = 0
    """Messages that did not fit into the incoming buffer."""
    retransmissions: int = 0
    """Content messages sent again."""
    reminders: int = 0
    """Sync messages made in place of retransmissions."""
    syncs: int = 0
    """Sync messages made."""
    answers: int = 0
    """Messages of the log that were resent for a repair request."""
    lost: int = 0
    """Messages given up as lost."""
    filters_ignored: int = 0
    """Bloom filters of another length."""


_FETCH_AFTER_S: Final = 0.25
"""How long to wait for a message that may just be late, before fetching it from a store."""
_STORED_FOR_MS: Final = 600_000
"""After a restart, a store is relied on for messages this young: the shortest usual retention."""


class Sds:
    """One participant in one channel.

    The driver must call `drain` after each input and run the actions in order, then sleep until
    `wake_at` and call `wake`. An action must never call back into the machine. The journal must be
    made durable before a step's actions take effect.

    Args:
        channel_id: The channel.
        sender_id: Our id; unique in the channel and kept between sessions.
        config: Times and bounds.
        journal: Records the changes of state.
        rng: Randomness for back-off and the ids of sync messages.
        now: Monotonic seconds.
        offer: Gives the layer above a message whose dependencies are met, with the time. The
            `DeliverMessage` that follows, unless it is postponed, has its place among the actions.
        is_part: Returns whether one of our messages is only a part of its payload.

    """

    def __init__(
        self,
        channel_id: str,
        sender_id: str,
        config: SdsConfig,
        journal: StateJournal,
        rng: Random,
        *,
        now: float,
        offer: Callable[[WaitingMessage, float], Acceptance | Postponed] = (
            lambda _message, _now: Acceptance.KEPT
        ),
        is_part: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self._offer = offer
        self._is_part = is_part
        self._filter_wanted = False
        self._has_fetched = False
        """A recalled message has arrived since the last sync message."""
        self._channel = channel_id
        self._own = sender_id
        self._config = config
        self._journal = journal
        self._rng = rng
        self._clock = LamportClock(config, journal)
        self._instances = InstanceCheck(config)
        self._stale: OrderedDict[str, None] = OrderedDict()
        self._bloom = (
            RollingBloom(config.bloom_capacity, config.bloom_error_rate)
            if config.bloom_capacity
            else None
        )
        self._outgoing = OutgoingMessages(config, journal)
        self._log = LocalLog(config, journal, self._outgoing.__contains__)
        self._incoming = Incoming(config, journal)
        self.waits, self.resume = self._incoming.waits, self._incoming.resume
        self.restart_waits = self._incoming.restart_waits
        self.reminded = self._outgoing.reminded
        self.echoed = self._outgoing.echoed
        self._repair = Repair(sender_id, config.repair, journal)
        self._plan = SyncPlan(config, self._log, rng, now)
        self._actions: list[Action] = []
        self.stats = SdsStats()

    # Inputs

    def send(self, content: bytes, now: float, now_ms: int) -> str:
        """Make a content message, keep it until it is acknowledged, and return its id.

        Args:
            content: 1 byte or more.
            now: Monotonic seconds.
            now_ms: Unix milliseconds.

        """
        assert content
        name = content_id(self._own, self._clock.salt(now_ms), content)
        clock = self._clock.tick(now_ms)
        names = self._log.ordered(self._plan.names(content=True))
        data = SdsMessage(
            sender_id=self._own,
            message_id=name,
            channel_id=self._channel,
            lamport_timestamp=clock,
            repair_request=self._repair.due_requests(now),
            content=content,
        ).encode([entry.wire() for entry in names])
        if self._bloom is not None:
            marks = self._bloom.marks(name)
            self._bloom.add(name)
        else:
            marks = []
        self._outgoing.add(name, len(data), marks)
        entry = LogEntry(name, clock, self._own, tuple(one.message_id for one in names))
        entry.position = now
        self._log.hold(entry, data)
        self.stats.sent += 1
        self._actions.append(Broadcast(name, data, Purpose.FIRST))
        return name

    def send_ephemeral(self, content: bytes, now_ms: int) -> str:
        """Make a message that is not stored, ordered or acknowledged, and return its id."""
        assert content
        name = content_id(self._own, self._clock.salt(now_ms), content)
        data = SdsMessage(
            sender_id=self._own, message_id=name, channel_id=self._channel, content=content
        ).encode()
        self._actions.append(Broadcast(name, data, Purpose.EPHEMERAL))
        return name

    def dispatched(self, name: str, hint: bytes, now: float, *, stored: bool = False) -> None:
        """Record that a content message was sent, its retrieval hint, and if a store has it."""
        self._log.publish(name, hint)
        self._outgoing.dispatched(name, now, stored=stored and bool(hint))
        entry = self._log.get(name)
        if entry is not None:
            self._plan.named(entry.names)

    def dispatch_failed(self, name: str, now: float, error: str = "") -> None:
        """Record a failed transmission; it counts as an attempt, and is repeated at the timeout."""
        self._outgoing.dispatched(name, now, error)

    def abandon(self, name: str) -> None:
        """Stop resending one of our messages, without an action; it stays available for repair."""
        self._outgoing.forget(name)
        self._log.publish(name, b"")

    def receive(
        self,
        message: SdsMessage,
        data: bytes,
        hint: bytes,
        now: float,
        now_ms: int,
        *,
        fetched: bool = False,
    ) -> None:
        """Handle a message from the network or a store.

        Args:
            message: The decoded message.
            data: Its bytes, kept to answer repair requests.
            hint: Its retrieval hint (its id in a store); may be empty.
            now: Monotonic seconds.
            now_ms: Unix milliseconds.
            fetched: It came from a store, so its dependencies may be fetched at once.

        """
        if message.sender_id == self._own:
            self._receive_own(message, now, now_ms)
            return
        if message.channel_id != self._channel:
            self.stats.foreign += 1
            return
        if not message.message_id or not message.sender_id:
            self.stats.invalid += 1
            return
        kind = message.kind
        if kind is MessageKind.EPHEMERAL:
            self._receive_ephemeral(message)
            return
        self._repair.arrived(message.message_id)
        waiting = WaitingMessage(message, data, hint, set(), [])
        if kind is MessageKind.CONTENT and self._handle_if_seen(waiting, now, now_ms):
            return
        self._clock.hear(message.sender_id, message.lamport_timestamp or 0, now, now_ms)
        self._repair.heard(message.repair_request, self._log.can_answer, now, now_ms)
        self._process_acknowledgements(message, now)
        if kind is MessageKind.CONTENT:
            self._outgoing.read_at = now
            self._receive_content(waiting, now, now_ms, fetched)
        else:
            self._receive_sync(message, now, now_ms, fetched)
        self._plan.heard(message, now)

    def offer_again(self, now: float, now_ms: int) -> None:
        """Offer the messages that were postponed for lack of room."""
        self._release(self._incoming.met(ROOM), now, now_ms)

    def fetched(self, name: str, now: float) -> None:
        """Record that a fetch has ended, with or without the message."""
        self._incoming.fetched(name, now)
        if self._incoming.is_recalled(name):  # the store has lost it, but a participant may have it
            self._repair.short = True

    def wake(self, now: float, now_ms: int) -> None:
        """Handle the timers that are due."""
        overdue = self._outgoing.due(now)
        for name, attempt in overdue.again:
            self._retransmit(name, attempt)
        if overdue.remind:
            self._remind(overdue.remind, now_ms)
        for one in overdue.exhausted:
            self._give_up(one.message_id, one.error, now, now_ms)
        for missing, free in self._incoming.lose(now):
            entry = missing.entry
            self._repair.given_up(entry.message_id)
            if not missing.recalled:  # then the layer above reports its payload
                self.stats.lost += 1
                self._actions.append(Lost(entry.message_id, entry.sender_id or ""))
            self._release(free, now, now_ms)
        for entry in self._incoming.take_refused():
            self._miss(entry, now, now_ms, fetched=True)
        self._actions.extend(Fetch(entry) for entry in self._incoming.due_fetches(now))
        self._request_skipped(now, now_ms)
        for name in self._repair.due_answers(now):
            body = self._log.body(name)
            if body is not None:
                self.stats.answers += 1
                self._actions.append(Broadcast(name, body, Purpose.ANSWER))
        ask = self._repair.request_at()
        if self._plan.due(now) or (ask is not None and ask <= now):
            self._sync(now, now_ms)

    def flush(self, now: float, now_ms: int) -> None:
        """Send all pending acknowledgements now, as far as they fit into causal histories."""
        owed = self.owed
        while owed:
            self._sync(now, now_ms)
            if self.owed == owed:
                return
            owed = self.owed

    def wake_at(self) -> float:
        """Return when `wake` is next due, in monotonic seconds."""
        times = (
            self._plan.wake_at(),
            self._outgoing.wake_at(),
            self._incoming.wake_at(),
            self._repair.request_at(),
            self._repair.answer_at(),
        )
        return min(at for at in times if at is not None)

    def drain(self) -> list[Action]:
        """Return the actions since the last call, in order."""
        actions, self._actions = self._actions, []
        return actions

    # Queries

    @property
    def clock(self) -> int:
        """The Lamport clock."""
        return self._clock.value

    @property
    def unacknowledged(self) -> int:
        """The number of our messages without an acknowledgement."""
        return len(self._outgoing)

    @property
    def progress(self) -> int:
        """A number that rises while our messages wait behind others that are arriving."""
        return self._outgoing.restarts

    @property
    def owed(self) -> int:
        """Delivered messages of others that no participant has acknowledged yet."""
        return self._owed_among(self._plan.to_acknowledge)

    @property
    def waiting(self) -> int:
        """Received messages that wait for missing ones."""
        return len(self._incoming)

    @property
    def awaits_store(self) -> bool:
        """Whether further messages would be refused until fetches under way have ended."""
        return self._incoming.awaits_store

    @property
    def missing(self) -> list[str]:
        """Ids that others have referred to and that we have not received."""
        return list(self._incoming.missing)

    @property
    def log(self) -> LocalLog:
        """Delivered and sent messages; to be read only."""
        return self._log

    @property
    def config(self) -> SdsConfig:
        """Times and bounds."""
        return self._config

    def awaits(self, name: str) -> bool:
        """Return whether one of our messages still needs an acknowledgement."""
        return name in self._outgoing

    def room_for(self, messages: int, size: int) -> bool:
        """Return whether this many messages of this total size may be sent now."""
        return self._outgoing.room_for(messages, size)

    # Restoring

    def restore(self, rows: list[Row], now: float, now_ms: int) -> None:
        """Restore the saved state, and resend unacknowledged messages at once.

        Args:
            rows: The saved rows; those of other tables are ignored.
            now: Monotonic seconds.
            now_ms: Unix milliseconds.

        """
        self._log.restore(rows)
        self._incoming.restore_lost(rows)
        outgoing = []
        for row in rows:
            assert row.value is not None
            self._clock.restore(row)
            if row.table is StateTable.OUTGOING:
                outgoing.append(row)
        waiting = self._incoming.restore(rows, self._unmet, now)
        if self._bloom is not None:
            for name in (*self._log.newest(self._bloom.capacity), *waiting):
                self._bloom.add(name)
        missing = {name: one.entry for name, one in self._incoming.missing.items()}
        self._repair.restore(rows, missing, now, now_ms)
        self._restore_outgoing(outgoing, now, now_ms)
        self._plan.begin(now)

    def _restore_outgoing(self, rows: list[Row], now: float, now_ms: int) -> None:
        """Resend the unacknowledged messages, oldest first."""
        by_name = {row.key.decode(): row for row in rows}
        for name in (*self._log.ids(), *self._log.pending):
            row = by_name.get(name)
            body = self._log.body(name)
            entry = self._log.get(name)
            if row is None or body is None or entry is None:
                continue
            marks = self._bloom.marks(name) if self._bloom is not None else []
            recent = now_ms - entry.lamport < _STORED_FOR_MS
            attempt = self._outgoing.restore(row, len(body), marks, now, recent=recent)
            if attempt is not None:
                purpose = Purpose.FIRST if entry.pending else Purpose.AGAIN
                self._actions.append(Broadcast(name, body, purpose, attempt))
        for name, row in by_name.items():
            if name not in self._outgoing:
                self._retransmit(name, self._outgoing.restore(row, 0, [], now, recent=False) or 0)

    # Receiving

    def _receive_own(self, message: SdsMessage, now: float, now_ms: int) -> None:
        """Handle a message with our sender id: ours, of an earlier run, or of another instance."""
        name = message.message_id
        self.stats.own += 1
        if message.channel_id == self._channel:
            self._outgoing.echoed(name, now, now)
        if self._incoming.wanted(name):
            self._release(self._incoming.met(name), now, now_ms)
        foreign = message.channel_id != self._channel
        if foreign or message.kind is MessageKind.EPHEMERAL or name in self._log:
            return
        answer, report = self._instances.heard(name, now)
        if answer:
            self._plan.answer(now)
        if report:
            self._actions.append(Clash(name, self._own))

    def _receive_ephemeral(self, message: SdsMessage) -> None:
        if self._incoming.seen_lately(message.message_id):
            self.stats.duplicate += 1
            return
        name, content = message.message_id, message.content
        assert content
        self._actions.append(DeliverMessage(name, message.sender_id, content, ephemeral=True))

    def _receive_sync(self, message: SdsMessage, now: float, now_ms: int, fetched: bool) -> None:
        for entry in self._unmet(message):
            self._miss(entry, now, now_ms, fetched)
        if message.message_id.endswith(FETCHING):
            self._outgoing.progress.note(-math.inf, now)
        elif message.message_id.endswith(REMINDER):
            for entry in message.causal_history:
                if entry.message_id in self._log:
                    self._plan.acknowledge(entry.message_id, now)

    def _handle_if_seen(self, waiting: WaitingMessage, now: float, now_ms: int) -> bool:
        """Return whether a content message is a duplicate or stale, and so is fully handled."""
        message = waiting.message
        name = message.message_id
        if self._incoming.is_recalled(name):
            self._offer(waiting, now)
            self._has_fetched = True
            self._plan.report_progress(now)
            self._incoming.restart_waits(now, recalled_only=True)
            self._release(self._incoming.met(name), now, now_ms)
            return True
        if name in self._log:
            self.stats.duplicate += 1
            self._plan.acknowledge(name, now)
            return True
        if name in self._incoming:
            self.stats.duplicate += 1
            return True
        assert message.lamport_timestamp is not None
        if self._log.is_stale(message.sender_id, (message.lamport_timestamp, name)):
            self.stats.stale += 1
            self._stale[name] = None  # so that its dependents do not wait for it
            if len(self._stale) > self._config.recent_max:
                del self._stale[next(iter(self._stale))]
            self._plan.answer(now)  # a sync message shows its sender that its clock is behind
            self._release(self._incoming.met(name), now, now_ms)
            return True
        return False

    def _receive_content(
        self, waiting: WaitingMessage, now: float, now_ms: int, fetched: bool
    ) -> None:
        """Deliver a new message, or buffer it until its dependencies arrive."""
        message = waiting.message
        entries = self._unmet(message)
        waiting.unmet.update(entry.message_id for entry in entries)
        if entries and not self._buffer(waiting, now, now_ms, fetched):
            return
        self._incoming.found(message.message_id)
        if self._bloom is not None:
            self._bloom.add(message.message_id)
        if entries:
            for entry in entries:
                self._miss(entry, now, now_ms, fetched)
        else:
            self._release([waiting], now, now_ms)

    def _buffer(self, waiting: WaitingMessage, now: float, now_ms: int, fetched: bool) -> bool:
        """Have a message wait; return False if it does not fit."""
        evicted = self._incoming.add(waiting)
        self._repair.short |= bool(evicted)
        for one in evicted:
            self.stats.refused += 1
            gone = one.message
            entry = HistoryEntry(gone.message_id, one.hint or None, gone.sender_id)
            if self._incoming.wanted(gone.message_id):
                self._miss(entry, now, now_ms, fetched)
            else:
                self._incoming.refuse(entry)
        # Without a store the sender would send again all that waits here.
        filter_bytes = math.inf if self._bloom is None else self._bloom.size_bytes
        if not waiting.hint and self._incoming.size > filter_bytes:
            self._filter_wanted = True
            self._plan.answer(now)
        return not any(one is waiting for one in evicted)

    def _release(self, free: list[WaitingMessage], now: float, now_ms: int) -> None:
        """Deliver messages and all that waited for them, in the order of clocks."""
        heap = [(one.message.lamport_timestamp or 0, one.message.message_id, one) for one in free]
        heapq.heapify(heap)
        while heap:
            _, name, waiting = heapq.heappop(heap)
            answer = self._offer_with_kept(waiting, now)
            if isinstance(answer, Postponed):
                self._postpone(waiting, answer, now, now_ms)
                continue
            self._deliver(waiting, answer, now, now_ms)
            for one in in_order(self._incoming.met(name)):
                place = one.message.lamport_timestamp or 0
                heapq.heappush(heap, (place, one.message.message_id, one))

    def _offer_with_kept(self, waiting: WaitingMessage, now: float) -> Acceptance | Postponed:
        """Offer a message, and first those that it needs whose bytes are kept for repair."""
        answer = self._offer(waiting, now)
        if not isinstance(answer, Postponed) or not answer.needs:
            return answer
        for entry in answer.needs:
            if (body := self._log.body(entry.message_id)) is not None:
                self._offer(WaitingMessage(SdsMessage.decode(body), body, b"", set(), []), now)
        return self._offer(waiting, now)

    def _postpone(
        self, waiting: WaitingMessage, answer: Postponed, now: float, now_ms: int
    ) -> None:
        if answer.needs:
            self._incoming.recall(waiting, list(answer.needs), now)
        else:
            waiting.unmet = {ROOM}
            self._buffer(waiting, now, now_ms, fetched=False)

    def _deliver(
        self, waiting: WaitingMessage, answer: Acceptance, now: float, now_ms: int
    ) -> None:
        message = waiting.message
        assert message.lamport_timestamp is not None
        assert message.content
        clock = self._clock.adopt(message.lamport_timestamp, now, now_ms)
        if answer is Acceptance.KEPT:
            # The message of a slow clock must stay in the log until it is acknowledged.
            place = self._clock.value if self._log.would_forget(clock) else clock
            self._log.deliver(message, place, waiting.hint, waiting.data, now)
            self._incoming.not_lost(message.message_id)
            self._plan.acknowledge(message.message_id, now)
        else:
            self._incoming.give_up(message.message_id)
        if now_ms - clock > self._config.acknowledgement_timeout_ms:
            # We are behind. Others may have acknowledged this one, and not those that follow.
            self._plan.report_progress(now)
        self.stats.delivered += 1
        self._actions.append(DeliverMessage(message.message_id, message.sender_id, message.content))

    def _unmet(self, message: SdsMessage) -> list[HistoryEntry]:
        """Return a message's undelivered dependencies; our own messages never count as missing."""
        log, lost, own, itself = self._log, self._incoming.lost, self._own, message.message_id
        return [
            entry
            for entry in message.causal_history
            if entry.message_id not in log
            and entry.message_id not in lost
            and entry.message_id not in self._stale
            and entry.sender_id != own
            and entry.message_id != itself
        ]

    def _miss(self, entry: HistoryEntry, now: float, now_ms: int, fetched: bool) -> None:
        """Start looking for a message that another refers to."""
        after = 0.0 if fetched else _FETCH_AFTER_S
        if self._incoming.miss(entry, now, now + after):
            self._repair.missed(entry, now, now_ms)

    def _request_skipped(self, now: float, now_ms: int) -> None:
        """Request the messages that were evicted or skipped, once the buffers have space."""
        incoming, repair = self._incoming, self._repair
        missing = len(incoming.missing)
        incoming.track_skipped(now)
        if len(incoming.missing) > missing or (repair.short and repair.half_empty):
            sought = incoming.sought()
            repair.request_again(sought, now, now_ms)
            repair.short |= len(sought) < len(incoming.missing)

    # Acknowledging

    def _process_acknowledgements(self, message: SdsMessage, now: float) -> None:
        """Process the acknowledgements of our messages in a received one."""
        if (position := self._log.witnessed(message)) is not None:
            self._outgoing.progress.note(position, now)
        acknowledged: list[str] = []
        if len(self._outgoing):
            acknowledged = self._outgoing.acknowledge(
                entry.message_id for entry in message.causal_history
            )
            bloom = message.bloom_filter
            if bloom is not None and self._bloom is not None:
                if len(bloom) == self._bloom.size_bytes:
                    acknowledged += self._outgoing.review(message.sender_id, bloom, self._is_part)
                else:
                    self.stats.filters_ignored += 1
        self._actions.extend(Acknowledged(name) for name in acknowledged)

    def _sync(self, now: float, now_ms: int) -> None:
        """Send a sync message: our causal history, filter and repair requests, without content."""
        names = self._log.ordered(self._plan.names(content=False))
        owed = self._owed_among(entry.message_id for entry in names)
        self._plan.sent((entry.message_id for entry in names), now)
        is_fetching = self._has_fetched or self._incoming.is_recalling
        message = self._sync_message(FETCHING if is_fetching else "", now_ms)
        message.repair_request = self._repair.due_requests(now)
        if self._bloom is not None and self._filter_wanted and len(self._incoming):
            message.bloom_filter = self._bloom.encode()
        self._filter_wanted = self._has_fetched = False
        data = message.encode([entry.wire() for entry in names])
        self.stats.syncs += 1
        self._actions.append(Broadcast(message.message_id, data, Purpose.SYNC, acknowledges=owed))

    def _remind(self, ids: list[str], now_ms: int) -> None:
        """Name unacknowledged messages of ours, so that others fetch or acknowledge them."""
        message = self._sync_message(REMINDER, now_ms)
        entries = self._log.ordered(name for name in ids if name in self._log)
        data = message.encode([entry.wire() for entry in entries])
        self.stats.reminders += 1
        self._actions.append(Broadcast(message.message_id, data, Purpose.REMINDER))

    def _sync_message(self, suffix: str, now_ms: int) -> SdsMessage:
        clock = self._clock.tick(now_ms)
        return SdsMessage(
            sender_id=self._own,
            message_id=self._instances.sync_id(self._rng.getrandbits(64) ^ clock) + suffix,
            channel_id=self._channel,
            lamport_timestamp=clock,
        )

    def _owed_among(self, names: Iterable[str]) -> int:
        entries = (self._log.get(name) for name in names if name in self._plan.to_acknowledge)
        return sum(entry is not None and entry.sender_id != self._own for entry in entries)

    # Helpers

    def _give_up(self, name: str, refusal: str, now: float, now_ms: int) -> None:
        """Give up an unacknowledged message, and report the probable cause."""
        config, entry = self._config, self._log.get(name)
        error = f"no acknowledgement after {config.max_retransmissions} retransmissions"
        behind_ms = 0 if entry is None else self._clock.last_heard - entry.lamport
        waited_ms = 2 * (config.max_retransmissions + 1) * config.acknowledgement_timeout_ms
        if refusal:
            error += f"; the last transmission was not accepted: {refusal}"
        elif entry is None:
            error = self._stale_error()
        elif behind_ms > waited_ms:  # an inference: SDS has no negative acknowledgement
            self._clock.catch_up(now, now_ms)
            error += (
                f"; probably stale: its clock is {behind_ms / 1000:,.0f} s behind the channel's; "
                "check this machine's clock and send it again"
            )
        self._actions.append(Exhausted(name, error))

    def _stale_error(self) -> str:
        return (
            f"no acknowledgement, and stale: the {self._config.log_max:,} messages in the log are "
            "all newer; send it again"
        )

    def _retransmit(self, name: str, attempt: int) -> None:
        body = self._log.body(name)
        if body is None:
            self._outgoing.forget(name)
            self._actions.append(Exhausted(name, self._stale_error()))
            return
        self.stats.retransmissions += 1
        self._actions.append(Broadcast(name, body, Purpose.AGAIN, attempt))
