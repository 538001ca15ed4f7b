"""Our unacknowledged messages: when they are retransmitted, and when they are given up.

A message is *queued* until the driver says that it has gone out, then *waiting* for its timeout.
At the timeout it is sent again, at most ``max_retransmissions`` times; one timeout after the last
of these it is *exhausted*. One that a Bloom filter shows waits a second timeout before it is sent
again (the specification asks for unacknowledged ones first).

Time in which the transfer makes progress does not count: the timeout and the count begin again (see
`TransferProgress`). Nor does time count in which we are behind with reading, as our own
echoes show: the acknowledgement may be on its way to us. A reminder is sent then, whose echo ends
that state.

A *stored* message is not sent again. One reminder in each timeout names the oldest of them with
their retrieval hints, and counts as a transmission of all. In case the store has lost them, or the
readers do not know reminders, the very oldest is sent in full after every `_REMINDERS_MAX`; if that
brings its acknowledgement, so are the others.

An entry of another participant's causal history acknowledges for certain. Bloom filters acknowledge
when ``possible_acks_threshold`` different participants show the message: a false positive stays in
a filter, so one participant's next filter is no second witness. Filters also show messages that
their owners have not delivered, so they never acknowledge a part of a payload.

Bounds: ``outgoing_max`` messages, ``outgoing_bytes_max`` bytes; the check before `add` is
`room_for`. A filter is compared with the 256 oldest only.

In the event API, unlike in ``Channel``, a send that fails is not retried at once, but retransmitted
later.

Source: SDS (acknowledgement, outgoing sweep); decisions C2, C5.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from luxrelay.channel.bloom import shows
from luxrelay.channel.params import SdsConfig
from luxrelay.channel.progress import TransferProgress
from luxrelay.channel.schedule import Schedule
from luxrelay.channel.state import Row, StateJournal, StateTable

_FILTERED_MAX: Final = 256
"""Messages that one received filter is compared with."""
_REMINDERS_MAX: Final = 3


@dataclass(slots=True)
class Unacknowledged:
    """A sent message that waits for its acknowledgement."""

    message_id: str
    size: int
    """Its bytes."""
    marks: list[tuple[int, int]]
    """Its bits in a Bloom filter, as byte index and mask."""
    transmissions: int = 0
    """Times it was handed to the driver."""
    possible: set[str] = field(default_factory=set)
    """Participants whose filters show it."""
    extended: bool = False
    """It has waited a second timeout already."""
    error: str = ""
    """Why the transport did not take the last transmission; empty when it did."""
    stored: bool = False
    """A store has it."""
    on_trial: bool = False
    """It was sent again although a store has it."""
    echoed: bool = False
    """The transport has handed it back to us."""
    position: float = -math.inf
    """Messages that we sent or delivered up to this monotonic time may be ahead of it."""
    since: float = -math.inf
    """When its timeout began."""


@dataclass(slots=True)
class Overdue:
    """What the timeouts call for."""

    again: list[tuple[str, int]] = field(default_factory=list)
    """Ids to send again, each with the number of the retransmission."""
    remind: list[str] = field(default_factory=list)
    """Ids to name in a reminder."""
    exhausted: list[Unacknowledged] = field(default_factory=list)
    """Messages that are given up."""


class OutgoingMessages:
    """The outgoing buffer of one participant in one channel.

    Args:
        config: Times and bounds.
        journal: Where changes are written down.

    """

    def __init__(self, config: SdsConfig, journal: StateJournal) -> None:
        self._config = config
        self._journal = journal
        self._messages: OrderedDict[str, Unacknowledged] = OrderedDict()
        self._due = Schedule()
        self._size = 0
        self._timeout_s = config.acknowledgement_timeout_ms / 1000
        self.progress = TransferProgress(keep_s=2 * self._timeout_s)
        """Whoever sees messages arrive at others notes it here."""
        self.read_at = -math.inf
        """When new content last arrived."""
        self._read_up_to = -math.inf
        """When the payload left whose echo we have read last."""
        self._may_remind = config.causal_history_max > config.causal_history_size
        self.restarts = 0
        """How often progress has begun a count of transmissions again."""
        self._reminded_at = -math.inf
        """When the last reminder left; infinity while it is being dispatched."""

    def __len__(self) -> int:
        return len(self._messages)

    def __contains__(self, message_id: str) -> bool:
        return message_id in self._messages

    @property
    def size(self) -> int:
        """Bytes without an acknowledgement."""
        return self._size

    def room_for(self, messages: int, size: int) -> bool:
        """Return whether this many more messages fit; an empty buffer accepts any size."""
        return not self._messages or (
            len(self._messages) + messages <= self._config.outgoing_max
            and self._size + size <= self._config.outgoing_bytes_max
        )

    def add(self, message_id: str, size: int, marks: list[tuple[int, int]]) -> None:
        """Track a new message, whose first transmission is being dispatched."""
        self._messages[message_id] = Unacknowledged(message_id, size, marks, 1)
        self._size += size
        self._journal.put(StateTable.OUTGOING, message_id.encode(), b"\x00\x01")

    def dispatched(
        self, message_id: str, now: float, error: str = "", *, stored: bool = False
    ) -> None:
        """Begin to wait for an acknowledgement: the last transmission has gone out, or failed."""
        if (message := self._messages.get(message_id)) is None:
            return
        message.error = error
        message.position = max(message.position, now)
        if stored and self._may_remind and not message.stored:
            message.stored = True
            self._save(message)
        self._wait(message, now)

    def reminded(self, now: float) -> None:
        """Record that the reminder has gone out, or failed."""
        self._reminded_at = now

    def echoed(self, message_id: str, now: float, sent_at: float) -> None:
        """Record that we have read all that the transport had before one of our payloads."""
        self._read_up_to = max(self._read_up_to, sent_at)
        message = self._messages.get(message_id)
        if message is None or message.echoed:
            return
        message.echoed = True
        if message_id in self._due and now > message.position + self._timeout_s / 2:
            self.progress.note(message.position, now)
            self.read_at = now
        message.position = now

    def acknowledge(self, ids: Iterable[str]) -> list[str]:
        """Return and forget those of ``ids`` that waited."""
        found = [self._messages[each] for each in dict.fromkeys(ids) if each in self._messages]
        for message in found:
            self.forget(message.message_id)
        if any(message.on_trial for message in found):
            for message in self._messages.values():
                message.stored &= message.transmissions == 1
        return [message.message_id for message in found]

    def review(
        self, sender_id: str, filter_bytes: bytes, is_part: Callable[[str], bool]
    ) -> list[str]:
        """Return and forget what enough participants' filters show now."""
        threshold = self._config.possible_acks_threshold
        acknowledged = []
        for message in islice(self._messages.values(), _FILTERED_MAX):
            if sender_id not in message.possible and shows(filter_bytes, message.marks):
                message.possible.add(sender_id)
                if len(message.possible) >= threshold and not is_part(message.message_id):
                    acknowledged.append(message.message_id)
        return self.acknowledge(acknowledged)

    def due(self, now: float) -> Overdue:
        """Return what the timeouts that have passed call for."""
        overdue = Overdue()
        for message_id in self._due.due(now):
            message = self._messages[message_id]
            progress_at = self.progress.last_up_to(message.position)
            is_unread = self._is_unread(message)
            if progress_at > message.since or is_unread:
                message.transmissions = 1
                self.restarts += 1
            if progress_at > message.since and progress_at + self._timeout_s > now:
                self._wait(message, progress_at)
            elif (message.stored or is_unread) and self._reminded_at == math.inf:
                self._wait(message, now)
            elif is_unread:
                self._remind(message, overdue, now)
            elif message.possible and not message.extended:
                message.extended = True
                self._wait(message, now)
            elif message.transmissions > self._config.max_retransmissions:
                overdue.exhausted.append(message)
                self.forget(message_id)
            else:
                self._transmit(message, overdue, now)
        if overdue.remind:
            self._reminded_at = math.inf
        return overdue

    def _is_unread(self, message: Unacknowledged) -> bool:
        """Return whether we are still reading what was sent before its timeout began."""
        is_behind = self._read_up_to < message.since - self._timeout_s / 2
        return self._may_remind and not message.error and is_behind and self.read_at > message.since

    def _transmit(self, message: Unacknowledged, overdue: Overdue, now: float) -> None:
        attempt = message.transmissions
        message.extended = False
        message.transmissions += 1
        self._save(message)
        period = min(_REMINDERS_MAX + 1, self._config.max_retransmissions)
        is_oldest = message.message_id == next(iter(self._messages))
        message.on_trial = message.stored and is_oldest and attempt % period == 0
        if message.on_trial or not message.stored:
            overdue.again.append((message.message_id, attempt))
        else:
            self._remind(message, overdue, now)

    def _remind(self, message: Unacknowledged, overdue: Overdue, now: float) -> None:
        self._wait(message, now)
        # A little less than a timeout, because the last reminder left after its timer.
        if not overdue.remind and now >= self._reminded_at + 0.8 * self._timeout_s:
            sent = (each.message_id for each in self._messages.values() if each.since > -math.inf)
            overdue.remind = list(islice(sent, self._config.causal_history_max))

    def _wait(self, message: Unacknowledged, since: float) -> None:
        message.since = since
        self._due.put(message.message_id, since + self._timeout_s)

    def _save(self, message: Unacknowledged) -> None:
        value = message.transmissions.to_bytes(2, "big") + b"\1" * message.stored
        self._journal.put(StateTable.OUTGOING, message.message_id.encode(), value)

    def wake_at(self) -> float | None:
        """Return when `due` has something to do."""
        return self._due.next()

    def forget(self, message_id: str) -> bool:
        """Drop a message; returns whether it was there."""
        message = self._messages.pop(message_id, None)
        if message is None:
            return False
        self._size -= message.size
        self._due.remove(message_id)
        self._journal.remove(StateTable.OUTGOING, message_id.encode())
        return True

    def restore(
        self, row: Row, size: int, marks: list[tuple[int, int]], now: float, *, recent: bool
    ) -> int | None:
        """Restore a saved message; return the number of the transmission to repeat, if any.

        Whether the last transmission went out before the crash is not known, so it is repeated,
        unless a store has the message and it is too ``recent`` to have expired there.
        """
        assert row.value is not None
        message_id = row.key.decode()
        transmissions = int.from_bytes(row.value[:2], "big")
        message = Unacknowledged(message_id, size, marks, transmissions)
        self._messages[message_id] = message
        self._size += size
        if not (recent and row.value[2:]):
            return transmissions - 1
        # Due at once, and the reminder repeats the last transmission.
        message.stored = True
        message.transmissions = max(1, transmissions - 1)
        message.position = now
        self._wait(message, now - self._timeout_s)
        return None
