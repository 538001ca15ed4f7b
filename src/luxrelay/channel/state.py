"""Durable state of a channel as rows, and the interface of its storage.

The machines of a channel keep their state in memory and write down each change as it happens in
a `StateJournal`: a table, a key, and the new value or its removal. The driver takes what the
journal holds, hands it to the `RowStore` in one transaction, and only then lets the step take
effect. After a crash `RowStore.load` gives back every row of the last transaction that was
committed, and the machines begin from there.

A row store needs to know nothing of the tables: to it a row is bytes under a name.

Source: reliable-channel-api (Persistence); decision C7.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from hashlib import blake2b
from struct import Struct
from typing import Final, Protocol, runtime_checkable


class StateTable(IntEnum):
    """The tables of the saved state; the numbers are on disk and must not change."""

    META = 1
    """Single values by name: layout version, clocks, counters, epoch use."""
    LOG = 2
    """Delivered messages by id."""
    OUTGOING = 3
    """Messages without an acknowledgement by id."""
    INCOMING = 4
    """Messages that wait for missing ones by id."""
    REPAIR_OUT = 5
    """Missing messages by id, and when they are asked for."""
    REPAIR_IN = 6
    """Requests to be answered by id."""
    REQUESTS = 7
    """Calls of `send` without a final event by request id."""
    SETS = 8
    """Partly received messages by set."""
    SEGMENTS = 9
    """Segments of partly received messages by set, class and index."""
    COMPLETED = 10
    """Finished messages by set."""
    EVENTS = 11
    """Events not yet taken by the application by position."""
    BODIES = 12
    """Delivered messages as bytes by id, for repair."""
    STORED_SEGMENTS = 13
    """Where a store has the segments for which there was no room, by set, class and index."""


@dataclass(frozen=True, slots=True)
class Row:
    """One stored row, or its removal if it has no value."""

    table: StateTable
    """Which table."""
    key: bytes
    """Its name there, 600 bytes at most."""
    value: bytes | None
    """Its bytes; None removes it."""


@dataclass(frozen=True, slots=True)
class ChannelScope:
    """The owner of a set of rows: one participant in one channel."""

    channel_id: str
    """The channel."""
    sender_id: str
    """The participant."""


@runtime_checkable
class RowStore(Protocol):
    """The rows of one scope, held by one owner at a time.

    Calls come one after another; from worker threads when `Persistence.blocking` is set.
    """

    def load(self) -> Iterable[Row]:
        """Return every row, in the order of table and key.

        Raises:
            ChannelError: ``channel.state``, what is kept cannot be read.

        """
        ...

    def commit(self, rows: Sequence[Row]) -> None:
        """Apply all rows in one transaction, durable when it returns, or none of them.

        Raises:
            ChannelError: ``channel.state``, nothing was applied.

        """
        ...

    def close(self) -> None:
        """Release the scope; idempotent."""
        ...


@runtime_checkable
class Persistence(Protocol):
    """Keeps the state of channels. One object serves any number of scopes."""

    @property
    def blocking(self) -> bool:
        """Calls may take long: make them in a worker thread."""
        ...

    def open(self, scope: ChannelScope) -> RowStore:
        """Return the rows of a scope, locked against every other opener.

        Raises:
            ChannelError: ``channel.locked``, it is already open; ``channel.state``, it cannot be
                read.

        """
        ...

    def drop(self, scope: ChannelScope) -> None:
        """Forget a scope that is not open; nothing happens when there is none.

        Raises:
            ChannelError: as for `open`.

        """
        ...


class StateJournal:
    """The changes of a step, last one of each row."""

    def __init__(self) -> None:
        self._rows: dict[tuple[StateTable, bytes], bytes | None] = {}

    def put(self, table: StateTable, key: bytes, value: bytes) -> None:
        """Write a row."""
        self._rows[table, key] = value

    def remove(self, table: StateTable, key: bytes) -> None:
        """Remove a row."""
        self._rows[table, key] = None

    def drain(self) -> list[Row]:
        """Return the changes since the last call."""
        rows = [Row(table, key, value) for (table, key), value in self._rows.items()]
        self._rows.clear()
        return rows


WAITS_KEPT_S: Final = 5.0
"""How often waiting times are saved while anything waits; a restart adds at most this much."""
_WAITS: Final = b"waits"
_WAIT: Final = Struct(">8sd")
"""A hash of what is waited for, and the seconds so far."""


class KeptWaits:
    """How long missing messages and partial payloads have been waited for, over restarts.

    Only time in which the channel was open counts, because nothing can arrive otherwise. Without it
    a program that never runs for a whole timeout would never learn of a loss. One row of META.
    """

    def __init__(self, journal: StateJournal) -> None:
        self._journal = journal
        self._waited_s: dict[bytes, float] = {}
        self.write_at: float | None = None
        """When `write` is due, monotonic seconds; None while nothing waits."""

    def begin(self, now: float) -> None:
        """Something waits."""
        if self.write_at is None:
            self.write_at = now + WAITS_KEPT_S

    def write(self, waits: Iterable[tuple[bytes, float]], now: float) -> None:
        """Keep these names, each with the monotonic time since which it is waited for."""
        self.write_at = None
        if value := b"".join(_WAIT.pack(_short(name), now - since) for name, since in waits):
            self._journal.put(StateTable.META, _WAITS, value)
        else:
            self._journal.remove(StateTable.META, _WAITS)

    def restore(self, row: Row) -> None:
        """Restore the waiting times from their saved row; other rows are ignored."""
        if row.table is StateTable.META and row.key == _WAITS and row.value:
            whole = len(row.value) // _WAIT.size * _WAIT.size
            self._waited_s = dict(_WAIT.iter_unpack(row.value[:whole]))

    def waited_s(self, name: bytes) -> float:
        """Return how long a name was waited for before the restart, seconds."""
        return self._waited_s.get(_short(name), 0.0)


def _short(name: bytes) -> bytes:
    return blake2b(name, digest_size=8).digest()
