"""Received messages that wait for their dependencies.

A message waits for the ids in its causal history. Some of those are *missing*: we have not received
them, so they are fetched and requested. Others are waiting themselves. A missing id that does not
arrive within ``lost_timeout_ms`` is *lost*, and no message waits for it any more.

A message that the layer above has postponed waits here too: for `ROOM`, or for delivered messages
that are *recalled*, which are fetched and requested like missing ones.

Bounds: ``incoming_max`` messages, ``incoming_bytes_max`` bytes. A full buffer accepts only a
message that others wait for, and then evicts the one with the highest clock. At most
``incoming_max`` missing ids are tracked; further ones come up again with the next message that
refers to them. ``recent_max`` lost ids are remembered, and as many ids of ephemeral messages.
The retrieval hints of ``log_max`` refused messages are kept, to fetch them when there is space.

Source: SDS (incoming buffer, sweep); decision C6.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from luxrelay.channel.params import SdsConfig
from luxrelay.channel.schedule import Schedule
from luxrelay.channel.state import Row, StateJournal, StateTable
from luxrelay.channel.wire import MESSAGE_BYTES_MAX, HistoryEntry, SdsMessage

_LOST: Final = b"lost:"
ROOM: Final = "\0room"
"""Stands for room in the layer above among the ids that a message waits for; no id has a zero."""


@dataclass(slots=True)
class WaitingMessage:
    """A received message that waits for its dependencies."""

    message: SdsMessage
    data: bytes
    """Its bytes."""
    hint: bytes
    """Its retrieval hint (its id in a store)."""
    unmet: set[str]
    """The ids that it waits for."""
    lost: list[str]
    """The ids that it no longer waits for, because they are lost."""


@dataclass(slots=True)
class Missing:
    """A message that another refers to and that we have not received."""

    entry: HistoryEntry
    """The history entry that refers to it."""
    since: float
    """The time since which the message is missing, in monotonic seconds."""
    recalled: bool = False
    """It was delivered, and the layer above needs it again."""


class Incoming:
    """The incoming buffer of one participant in one channel.

    Args:
        config: Times and bounds.
        journal: Records the changes of state.

    """

    def __init__(self, config: SdsConfig, journal: StateJournal) -> None:
        self._config = config
        self._journal = journal
        self._waiting: dict[str, WaitingMessage] = {}
        self._dependents: dict[str, set[str]] = {}
        self._missing: OrderedDict[str, Missing] = OrderedDict()
        self._fetches = Schedule()
        self._fetching: set[str] = set()
        self._size = 0
        self._recent: OrderedDict[str, None] = OrderedDict()
        self.lost: OrderedDict[str, None] = OrderedDict()
        """The ids that were given up as lost."""
        self._overlooked = False
        self._refused: OrderedDict[str, HistoryEntry] = OrderedDict()
        self._recalls: set[str] = set()
        """The recalled ids that no store has been asked for in vain."""

    def __len__(self) -> int:
        return len(self._waiting)

    def __contains__(self, message_id: str) -> bool:
        return message_id in self._waiting

    @property
    def size(self) -> int:
        """Bytes that wait."""
        return self._size

    @property
    def missing(self) -> dict[str, Missing]:
        """What is missing, oldest first."""
        return self._missing

    @property
    def is_recalling(self) -> bool:
        """Whether a store is being asked for recalled messages."""
        return bool(self._recalls)

    @property
    def awaits_store(self) -> bool:
        """Whether the buffer is full, and a store is about to supply what it waits for."""
        return self.is_recalling and (
            len(self._waiting) >= self._config.incoming_max
            or self._size + MESSAGE_BYTES_MAX > self._config.incoming_bytes_max
        )

    def is_recalled(self, message_id: str) -> bool:
        """Return whether the layer above needs a delivered message again."""
        missing = self._missing.get(message_id)
        return missing is not None and missing.recalled

    def recall(self, waiting: WaitingMessage, entries: list[HistoryEntry], now: float) -> None:
        """Have a message wait for delivered ones, regardless of the bounds."""
        waiting.unmet = {entry.message_id for entry in entries}
        self._put(waiting)
        self._save(waiting)
        for entry in entries:
            self.found(entry.message_id)
            self._missing[entry.message_id] = Missing(entry, now, recalled=True)
            self._recalls.add(entry.message_id)
            self._fetches.put(entry.message_id, now)

    def restart_waits(self, now: float, *, recalled_only: bool = False) -> None:
        """Begin the time until a loss again."""
        for name, missing in list(self._missing.items()):
            if missing.recalled or not recalled_only:
                missing.since = now
                self._missing.move_to_end(name)

    def refuse(self, entry: HistoryEntry) -> None:
        """Remember where a store has a message that did not fit."""
        if entry.retrieval_hint and len(self._refused) < self._config.log_max:
            self._refused[entry.message_id] = entry

    def take_refused(self) -> list[HistoryEntry]:
        """Return the refused messages to fetch now, in the order in which they arrived."""
        count = min(len(self._refused), self._config.retrievals_max) if self._has_space() else 0
        return [self._refused.popitem(last=False)[1] for _ in range(count)]

    def _has_space(self) -> bool:
        return (
            len(self._missing) < self._config.retrievals_max
            and 2 * len(self._waiting) < self._config.incoming_max
            and 2 * self._size < self._config.incoming_bytes_max
        )

    def sought(self) -> list[HistoryEntry]:
        """Return the missing messages that would be accepted, those with dependents first."""
        wanted: list[HistoryEntry] = []
        named: list[HistoryEntry] = []
        for name, missing in self._missing.items():
            (wanted if name in self._dependents else named).append(missing.entry)
        full = (
            len(self._waiting) >= self._config.incoming_max
            or self._size >= self._config.incoming_bytes_max
        )
        return wanted if full else wanted + named

    def wanted(self, message_id: str) -> bool:
        """Return whether a message waits for this id."""
        return message_id in self._dependents

    def seen_lately(self, message_id: str) -> bool:
        """Return whether an ephemeral message is a duplicate, and remember its id."""
        if message_id in self._recent:
            return True
        self._recent[message_id] = None
        if len(self._recent) > self._config.recent_max:
            del self._recent[next(iter(self._recent))]
        return False

    def add(self, waiting: WaitingMessage) -> list[WaitingMessage]:
        """Buffer a message; return the evicted ones, which may include it.

        The caller must mark an evicted message as missing if others wait for it.
        """
        message_id = waiting.message.message_id
        if self._over(waiting) and not (self.wanted(message_id) and self._waiting):
            return [waiting]
        gone: list[WaitingMessage] = []
        self._put(waiting)
        self._save(waiting)
        while self._over() and len(self._waiting) > 1:
            furthest = max(
                self._waiting.values(),
                key=lambda one: (one.message.lamport_timestamp or 0, one.message.message_id),
            )
            self._take(furthest.message.message_id)
            for name in furthest.unmet:
                self._dependents[name].discard(furthest.message.message_id)
                if not self._dependents[name]:
                    del self._dependents[name]
            gone.append(furthest)
            if furthest is waiting:
                break
        return gone

    def _over(self, more: WaitingMessage | None = None) -> bool:
        """Return whether a bound is exceeded, or would be with one more."""
        count, size = len(self._waiting), self._size
        if more is not None:
            count, size = count + 1, size + len(more.data)
        return count > self._config.incoming_max or size > self._config.incoming_bytes_max

    def miss(self, entry: HistoryEntry, now: float, fetch_at: float) -> bool:
        """Mark a message as missing; return False if it is already known or cannot be tracked."""
        entry = self._refused.get(entry.message_id, entry)
        if (known := self._missing.get(entry.message_id)) is not None:
            # A payload's segments are made before any is stored, so they name each other unhinted.
            if entry.retrieval_hint and not known.entry.retrieval_hint:
                known.entry = entry
                self._fetches.put(entry.message_id, fetch_at)
            return False
        if entry.message_id in self._waiting:
            return False
        if len(self._missing) >= self._config.incoming_max and not self._displace(entry):
            self._overlooked = True
            return False
        self._missing[entry.message_id] = Missing(entry, now)
        if entry.retrieval_hint:
            self._fetches.put(entry.message_id, fetch_at)
        return True

    def _displace(self, entry: HistoryEntry) -> bool:
        """If a message waits for ``entry``, stop tracking a missing one without dependents."""
        if not self.wanted(entry.message_id):
            return False
        named = (one for one in reversed(self._missing) if one not in self._dependents)
        message_id = next(named, None)
        if message_id is None:
            return False
        self.found(message_id)
        return True

    def track_skipped(self, now: float) -> None:
        """Track the dependencies that were skipped while too many were missing."""
        if not self._overlooked or 2 * len(self._missing) > self._config.incoming_max:
            return
        self._overlooked = False
        for waiting in in_order(self._waiting.values()):
            for entry in waiting.message.causal_history:
                if entry.message_id in waiting.unmet:
                    self.miss(entry, now, now)

    def found(self, message_id: str) -> None:
        """Stop looking for a message: it is here."""
        self._missing.pop(message_id, None)
        self._fetches.remove(message_id)
        self._refused.pop(message_id, None)
        self._recalls.discard(message_id)

    def met(self, message_id: str) -> list[WaitingMessage]:
        """Resolve a dependency; remove and return the messages that now wait for nothing."""
        self.found(message_id)
        free = []
        for name in self._dependents.pop(message_id, ()):
            waiting = self._waiting[name]
            waiting.unmet.discard(message_id)
            if not waiting.unmet:
                self._take(name)
                free.append(waiting)
        return free

    def lose(self, now: float) -> list[tuple[Missing, list[WaitingMessage]]]:
        """Declare overdue ids lost; return each with the messages that this releases."""
        timeout = self._config.lost_timeout_ms / 1000
        out = []
        while self._missing:
            message_id, missing = next(iter(self._missing.items()))
            if missing.since + timeout > now:
                break
            for name in self._dependents.get(message_id, ()):
                self._waiting[name].lost.append(message_id)
            out.append((missing, self.met(message_id)))
            self.give_up(message_id)
        return out

    def give_up(self, message_id: str) -> None:
        """Let no later message wait for this id."""
        self.lost[message_id] = None
        self._journal.put(StateTable.META, _LOST + message_id.encode(), b"\x01")
        if len(self.lost) > self._config.recent_max:
            self.not_lost(next(iter(self.lost)))

    def not_lost(self, message_id: str) -> None:
        """Remove an id from the lost ones, because it has arrived after all or is evicted."""
        if message_id in self.lost:
            del self.lost[message_id]
            self._journal.remove(StateTable.META, _LOST + message_id.encode())

    def due_fetches(self, now: float) -> list[HistoryEntry]:
        """Return what to fetch from a store now; each counts as in flight until `fetched`."""
        free = self._config.retrievals_max - len(self._fetching)
        out = []
        for message_id in self._fetches.due(now, max(free, 0)):
            self._fetching.add(message_id)
            out.append(self._missing[message_id].entry)
        return out

    def fetched(self, message_id: str, now: float) -> None:
        """Record that a fetch has ended; if the message is still missing, retry later."""
        self._fetching.discard(message_id)
        self._recalls.discard(message_id)
        if message_id in self._missing:
            self._fetches.put(message_id, now + self._config.retrieval_interval_ms / 1000)

    def wake_at(self) -> float | None:
        """Return when `lose` or `due_fetches` has something to do."""
        times = [-math.inf] if self._refused and self._has_space() else []
        if self._missing:
            oldest = next(iter(self._missing.values()))
            times.append(oldest.since + self._config.lost_timeout_ms / 1000)
        if len(self._fetching) < self._config.retrievals_max:
            fetch = self._fetches.next()
            if fetch is not None:
                times.append(fetch)
        return min(times, default=None)

    def waits(self) -> Iterator[tuple[bytes, float]]:
        """Yield what is missing, and since when."""
        return ((name.encode(), missing.since) for name, missing in self._missing.items())

    def resume(self, waited_s: Callable[[bytes], float]) -> None:
        """Count the time that each was missing before a restart."""
        for name, missing in self._missing.items():
            missing.since -= waited_s(name.encode())
        self._missing = OrderedDict(sorted(self._missing.items(), key=lambda each: each[1].since))

    def restore_lost(self, rows: Iterable[Row]) -> None:
        """Restore the lost ids; other rows are ignored."""
        for row in rows:
            if row.table is StateTable.META and row.key.startswith(_LOST):
                self.lost[row.key[len(_LOST) :].decode()] = None

    def restore(
        self, rows: Iterable[Row], unmet: Callable[[SdsMessage], list[HistoryEntry]], now: float
    ) -> list[str]:
        """Restore the waiting messages, track their dependencies, and return their ids.

        Args:
            rows: The saved rows; only those of INCOMING are used.
            unmet: Returns a message's undelivered dependencies.
            now: Monotonic seconds.

        """
        entries: list[HistoryEntry] = []
        for row in rows:
            if row.table is StateTable.INCOMING and row.value is not None:
                end = 1 + row.value[0]
                message = SdsMessage.decode(row.value[end:])
                needed = unmet(message)
                entries += needed
                names = {entry.message_id for entry in needed} or {ROOM}
                self._put(WaitingMessage(message, row.value[end:], row.value[1:end], names, []))
        for entry in entries:
            self.miss(entry, now, now)
        return list(self._waiting)

    def _put(self, waiting: WaitingMessage) -> None:
        message_id = waiting.message.message_id
        self._waiting[message_id] = waiting
        self._size += len(waiting.data)
        for name in waiting.unmet:
            self._dependents.setdefault(name, set()).add(message_id)

    def _save(self, waiting: WaitingMessage) -> None:
        value = bytes((len(waiting.hint),)) + waiting.hint + waiting.data
        self._journal.put(StateTable.INCOMING, waiting.message.message_id.encode(), value)

    def _take(self, message_id: str) -> None:
        waiting = self._waiting.pop(message_id)
        self._size -= len(waiting.data)
        self._journal.remove(StateTable.INCOMING, message_id.encode())


def in_order(messages: Iterable[WaitingMessage]) -> list[WaitingMessage]:
    """Return messages in the order of the log."""
    return sorted(
        messages, key=lambda one: (one.message.lamport_timestamp or 0, one.message.message_id)
    )
