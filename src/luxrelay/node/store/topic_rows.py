"""`TopicRows`: the names of topics on disk.

A write is not synced. It is in the log before the batch of the message that it came with, so that
batch's sync covers it.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.topics.patterns import is_name
from luxrelay.errors import BusArgumentError, StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.durability.recovery import Recovery
from luxrelay.node.store.durability.sync import Durable
from luxrelay.node.store.locks import CallBarrier
from luxrelay.node.store.rocks import Database


def read_names(database: Database) -> dict[NamespaceId, str]:
    """Return the names in a database, by topic; a row whose hash is wrong is left out."""
    prefix = layout.TOPIC_PREFIX
    found = {}
    for key, value in database.scan(layout.META, prefix, layout.after(prefix)):
        with suppress(UnicodeDecodeError, BusArgumentError):
            if prefix + (topic := topic_namespace(name := value.decode())) == key:
                found[topic] = name
    return found


class TopicRows:
    """The stored topic names; thread-safe, and methods raise `StoreError`."""

    def __init__(
        self,
        database: Database,
        gate: CallBarrier,
        recovery: Recovery,
        durable: Callable[[], Durable],
        on_change: Callable[[Mapping[NamespaceId, str], Sequence[NamespaceId]], None],
    ) -> None:
        """Keep the names in ``database``; ``on_change`` is called with the arguments of `write`."""
        self._database = database
        self._gate = gate
        self._recovery = recovery
        self._durable = durable
        self._covered_by = 0
        """The ticket of the first batch of messages after the last write."""
        self._on_change = on_change

    def read(self) -> dict[NamespaceId, str]:
        """Return all names."""
        with self._gate.passage():
            return read_names(self._database)

    def generation(self) -> int:
        """Return a number that grows when unsynced writes may have been lost.

        Raises:
            StoreError: the database takes no writes.

        """
        if self._database.failed:
            self._recovery.try_again()
            if self._database.failed:
                what = "the store takes no writes since one failed"
                raise StoreError(what, hint="check the disk")
        return self._recovery.recovered

    def is_generation(self, generation: int | None) -> bool:
        """Return whether no write can have been lost since `generation` gave that number."""
        return generation == self._recovery.recovered and not self._database.failed

    def write(self, names: Mapping[NamespaceId, str], gone: Sequence[NamespaceId] = ()) -> None:
        """Add and delete names in one batch."""
        with self._gate.passage():
            self._on_change(names, gone)  # within, or new rules could miss these names
            batch = self._database.batch()
            for topic, name in names.items():
                batch.put(layout.META, layout.TOPIC_PREFIX + topic, name.encode())
            for topic in gone:
                batch.delete(layout.META, layout.TOPIC_PREFIX + topic)
            self._database.write(batch)
            self._covered_by = self._durable().ticket() + 1

    def restore(self, names: Iterable[object]) -> None:
        """Add the names from a backup, skipping invalid ones; each id is derived from its name."""
        if valid := {topic_namespace(str(each)): str(each) for each in names if is_name(each)}:
            self.write(valid)

    @property
    def unsynced(self) -> bool:
        """Whether no message was stored since the last write, so that nothing will sync it."""
        return self._durable().ticket() < self._covered_by
