"""The local log: delivered and sent messages in the order of their clocks.

The log also tracks its *tips*: the messages that no other message in the log refers to yet. A
causal history has the newest messages of the log, the tips, and the messages that its sender must
acknowledge, so that a receiver can discover everything that the sender had. The specification has
only the newest few. If more participants than that send at once, no message refers to some of
theirs, and a participant that misses one never learns of it.

One of our messages is *pending* from `hold` until `publish`. Our next messages refer to it, because
they leave after it. Sync messages do not, and it is not sent for repair, because others must not
learn of a message that may have to wait for an epoch.

A message that is no newer than a forgotten one of the same sender is *stale*: it may be a
duplicate. Other senders' clocks do not count for that, so a slow clock gets no message rejected.

Bounds: ``recent_max`` senders of forgotten messages, beyond which one floor stands for the rest;
``log_max`` entries, ``repairable_bytes_max`` bytes of messages. The oldest are dropped
first, but an unacknowledged message keeps its bytes as long as its entry.

Source: SDS (local history); decisions C6, C7.
"""

import math
from bisect import insort
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from luxrelay.channel.params import SdsConfig
from luxrelay.channel.repair import hash64
from luxrelay.channel.state import Row, StateJournal, StateTable
from luxrelay.channel.wire import HistoryEntry, SdsMessage

Place = tuple[int, str]
"""Clock and id: the order of the log."""
_WITNESS_BITS: Final = 512
_FLOOR: Final = b"floor"
"""The key of the common floor; with a colon and a sender id, of that sender's."""


@dataclass(slots=True)
class LogEntry:
    """One message of the log."""

    message_id: str
    lamport: int
    """Its clock."""
    sender_id: str
    names: tuple[str, ...]
    """The ids in its causal history."""
    hint: bytes = b""
    """Its retrieval hint (its id in a store); empty if unknown."""
    pending: bool = False
    """Whether it is our own message and has not been sent yet."""
    position: float = -math.inf
    """When this run sent or delivered it, monotonic seconds."""
    witnesses: int = 0
    """The participants that have named it in this run, each as one bit chosen by a hash."""
    _wire: tuple[bytes, bytes] = (b"?", b"")
    """A cache for `wire`: the hint that it was encoded with, and the bytes."""

    def entry(self) -> HistoryEntry:
        """Return the entry that names this message."""
        return HistoryEntry(self.message_id, self.hint or None, self.sender_id)

    def wire(self) -> bytes:
        """Return the bytes of that entry."""
        if self._wire[0] != self.hint:
            self._wire = (self.hint, self.entry().encode())
        return self._wire[1]


class LocalLog:
    """Delivered and sent messages of one participant in one channel.

    Args:
        config: Bounds.
        journal: Records the changes of state.
        keep: Returns whether a message's bytes must be kept.

    """

    def __init__(
        self, config: SdsConfig, journal: StateJournal, keep: Callable[[str], bool]
    ) -> None:
        self._config = config
        self._journal = journal
        self._keep = keep
        self._entries: dict[str, LogEntry] = {}
        self._order: list[Place] = []
        self._tips: dict[str, None] = {}
        self._pending: dict[str, None] = {}
        self._bodies: dict[str, bytes] = {}
        self._body_bytes = 0
        self._floors: OrderedDict[str, Place] = OrderedDict()
        """Each sender's last forgotten entry; the one that was raised last is last."""
        self._common_floor: Place = (-1, "")

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, message_id: str) -> bool:
        return message_id in self._entries

    def is_stale(self, sender_id: str, place: Place) -> bool:
        """Return whether a message may have been in the log and have been forgotten."""
        return place <= max(self._common_floor, self._floors.get(sender_id, self._common_floor))

    def would_forget(self, clock: int) -> bool:
        """Return whether the log is full, and all of it is newer than this clock."""
        return len(self._order) >= self._config.log_max and clock < self._order[0][0]

    def get(self, message_id: str) -> LogEntry | None:
        """Return an entry."""
        return self._entries.get(message_id)

    @property
    def tips(self) -> dict[str, None]:
        """The ids that no sent or delivered message refers to, oldest first."""
        return self._tips

    @property
    def pending(self) -> dict[str, None]:
        """The ids of our messages that have not been sent, in order."""
        return self._pending

    @property
    def bodies(self) -> dict[str, bytes]:
        """Messages as they were sent, by id, while their bytes are kept."""
        return self._bodies

    def ids(self) -> list[str]:
        """Return all ids in order, without those that are pending."""
        return [message_id for _, message_id in self._order]

    def newest(self, count: int) -> list[str]:
        """Return the last ids in order, without those that are pending."""
        return [message_id for _, message_id in self._order[-count:]]

    def body(self, message_id: str) -> bytes | None:
        """Return a message as it was sent, while its bytes are kept."""
        return self._bodies.get(message_id)

    def can_answer(self, message_id: str) -> bool:
        """Return whether a message may be resent for a repair request."""
        return message_id in self._bodies and message_id not in self._pending

    def ordered(self, ids: Iterable[str]) -> list[LogEntry]:
        """Return entries of ids in the order of the log."""
        entries = [self._entries[message_id] for message_id in ids]
        return sorted(entries, key=lambda entry: (entry.lamport, entry.message_id))

    def witnessed(self, message: SdsMessage) -> float | None:
        """Return the earliest position among those that a participant names for the first time."""
        bit = 1 << hash64(message.sender_id) % _WITNESS_BITS
        positions = []
        for named in message.causal_history:
            entry = self._entries.get(named.message_id)
            if entry and entry.sender_id != message.sender_id and not entry.witnesses & bit:
                entry.witnesses |= bit
                positions.append(entry.position)
        return min(positions, default=None)

    def deliver(
        self, message: SdsMessage, clock: int, hint: bytes, body: bytes, now: float
    ) -> None:
        """Add another participant's message, ordered by ``clock``, the trusted part of its clock.

        Otherwise a clock that is far ahead would stay at the end of the log for ever.
        """
        names = tuple(entry.message_id for entry in message.causal_history)
        entry = LogEntry(message.message_id, clock, message.sender_id, names, hint, position=now)
        self._insert(entry)
        entry.names = ()  # the journal has them, and they are not needed in memory
        self._keep_body(entry.message_id, body)

    def hold(self, entry: LogEntry, body: bytes) -> None:
        """Add one of our messages as pending."""
        entry.pending = True
        self._entries[entry.message_id] = entry
        self._pending[entry.message_id] = None
        self._journal.put(StateTable.LOG, entry.message_id.encode(), _pack(entry))
        self._keep_body(entry.message_id, body)

    def publish(self, message_id: str, hint: bytes) -> None:
        """Record that one of our messages was sent, and its retrieval hint."""
        entry = self._entries.get(message_id)
        if entry is None:
            return
        if entry.pending:
            entry.pending = False
            entry.hint = hint
            del self._pending[message_id]
            self._insert(entry)
        elif hint and entry.hint != hint:
            entry.hint = hint
            self._journal.put(StateTable.LOG, message_id.encode(), _pack(entry))

    def _insert(self, entry: LogEntry) -> None:
        """Insert a message in order, and evict the oldest if the log is full."""
        self._entries[entry.message_id] = entry
        place = (entry.lamport, entry.message_id)
        if not self._order or place > self._order[-1]:
            self._order.append(place)
        else:
            insort(self._order, place)
        for named in entry.names:
            self._tips.pop(named, None)
        self._tips[entry.message_id] = None
        self._journal.put(StateTable.LOG, entry.message_id.encode(), _pack(entry))
        if len(self._order) > self._config.log_max:
            self._forget_oldest()

    def _keep_body(self, message_id: str, body: bytes) -> None:
        """Keep the bytes of a message that is still in the log."""
        if message_id in self._entries:
            self._bodies[message_id] = body
            self._body_bytes += len(body)
            self._journal.put(StateTable.BODIES, message_id.encode(), body)
            self._shrink()

    def restore(self, rows: Iterable[Row]) -> None:
        """Restore the log from the rows of LOG, BODIES and META; others are ignored."""
        named: set[str] = set()
        for row in rows:
            assert row.value is not None
            if row.table is StateTable.LOG:
                entry = _unpack(row.key.decode(), row.value)
                self._entries[entry.message_id] = entry
                if not entry.pending:
                    named.update(entry.names)
            elif row.table is StateTable.BODIES:
                self._bodies[row.key.decode()] = row.value
            elif row.table is StateTable.META and row.key.startswith(_FLOOR):
                floor = int.from_bytes(row.value[:8], "big"), row.value[8:].decode()
                if sender := row.key[len(_FLOOR) + 1 :].decode():
                    self._floors[sender] = floor
                else:
                    self._common_floor = floor
        self._floors = OrderedDict(sorted(self._floors.items(), key=lambda each: each[1]))
        places = sorted((entry.lamport, name) for name, entry in self._entries.items())
        self._order = [place for place in places if not self._entries[place[1]].pending]
        self._pending = {name: None for _, name in places if self._entries[name].pending}
        self._tips = {name: None for _, name in self._order if name not in named}
        self._bodies = {name: self._bodies[name] for _, name in places if name in self._bodies}
        self._body_bytes = sum(map(len, self._bodies.values()))

    def _forget_oldest(self) -> None:
        place = self._order.pop(0)
        message_id = place[1]
        self._raise_floor(self._entries.pop(message_id).sender_id, place)
        self._tips.pop(message_id, None)
        self._journal.remove(StateTable.LOG, message_id.encode())
        self._drop_body(message_id)

    def _raise_floor(self, sender_id: str, place: Place) -> None:
        floor = self._floors[sender_id] = max(self._floors.pop(sender_id, place), place)
        self._save_floor(_FLOOR + b":" + sender_id.encode(), floor)
        if len(self._floors) > self._config.recent_max:
            oldest = next(iter(self._floors))
            self._common_floor = max(self._common_floor, self._floors.pop(oldest))
            self._journal.remove(StateTable.META, _FLOOR + b":" + oldest.encode())
            self._save_floor(_FLOOR, self._common_floor)

    def _save_floor(self, key: bytes, floor: Place) -> None:
        self._journal.put(StateTable.META, key, floor[0].to_bytes(8, "big") + floor[1].encode())

    def _shrink(self) -> None:
        """Drop the oldest bodies above the limit, except those of unacknowledged messages."""
        if self._body_bytes <= self._config.repairable_bytes_max:
            return
        for message_id in list(self._bodies):
            if self._body_bytes <= self._config.repairable_bytes_max:
                return
            if not self._keep(message_id):
                self._drop_body(message_id)

    def _drop_body(self, message_id: str) -> None:
        body = self._bodies.pop(message_id, None)
        if body is not None:
            self._body_bytes -= len(body)
            self._journal.remove(StateTable.BODIES, message_id.encode())


def _pack(entry: LogEntry) -> bytes:
    """Return the row of an entry: clock, pending, then texts with zero characters between them."""
    head = entry.lamport.to_bytes(8, "big") + bytes((entry.pending,))
    return head + "\0".join((entry.sender_id, entry.hint.hex(), *entry.names)).encode()


def _unpack(message_id: str, value: bytes) -> LogEntry:
    """Return the entry of a row."""
    sender, hint, *names = value[9:].decode().split("\0")
    lamport = int.from_bytes(value[:8], "big")
    return LogEntry(message_id, lamport, sender, tuple(names), bytes.fromhex(hint), value[8] == 1)
