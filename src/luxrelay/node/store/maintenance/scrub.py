"""`Scrub`: reads every row of a store a few at a time, so that RocksDB checks each block."""

from typing import Final

from luxrelay.errors import StoreError
from luxrelay.node.store.durability.damage import DamageRecord
from luxrelay.node.store.locks import CallBarrier
from luxrelay.node.store.rocks import MIB, Database

ROWS_MAX: Final = 2_000
BYTES_MAX: Final = 4 * MIB
"""What one step reads at most, apart from its last row."""


class Scrub:
    """The place of a pass over the tables; one thread at a time."""

    def __init__(self, database: Database, gate: CallBarrier, damage: DamageRecord) -> None:
        self._database = database
        self._gate = gate
        self._damage = damage
        self._tables: list[str] = []
        """The tables that remain to be read, the current one last."""
        self._key = b""
        self.passes = 0
        """Passes that have reached their end."""

    def step(self) -> bool:
        """Read on; return False at the end of a pass. The next call begins another.

        Raises:
            StoreError: ``store.corrupt`` or ``store.io``, and the pass goes on with the next table;
                ``store.closed``.

        """
        with self._gate.passage():
            if not self._tables:
                self._database.trim_cache(0)  # a cached block would not be read from the disk
                self._tables = self._database.names
            start, self._key = self._key, b""
            try:
                self._key = self._database.read_through(
                    self._tables[-1], start, ROWS_MAX, BYTES_MAX
                )
            except StoreError as error:
                self._damage.note(error, reading=True)
                raise
            finally:
                if not self._key:
                    self._tables.pop()
                    self.passes += not self._tables
            return bool(self._tables)
