"""`StoreEraser`: the three steps by which a store obeys erasure orders.

`enforce` keeps their messages out from now on, `sweep` deletes the stored ones, and `purge` takes
the deleted bytes out of the files. Each may be repeated. The store keeps no order: its owner
enforces all of them each time that it opens the store.
"""

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import Final

from luxrelay.base.observers import Observers
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.erasure.orders import Erasures, Order, OrderScope
from luxrelay.bus.seq_ranges import SeqRanges
from luxrelay.errors import StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.erasure import files
from luxrelay.node.store.erasure.search import ErasedMessage, ErasedSearch
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.locks import CallBarrier
from luxrelay.node.store.slices import Slice
from luxrelay.node.store.tables.tables import TopicTables
from luxrelay.node.store.writing.writer import StoreWriter

_FOLLOWER_S: Final = 30.0


class StoreEraser:
    """Carries out the three steps by which a store obeys erasure orders.

    Any thread may call it, one sweep at a time; its methods block, and raise `StoreError`.

    Args:
        gate: The store's.
        parts: Returns the store's ledger and writer, which a failed write replaces.
        deleting: Keeps tables from being dropped.
        tables: The topics' tables.
    """

    def __init__(
        self,
        gate: CallBarrier,
        parts: Callable[[], tuple[Ledger, StoreWriter]],
        deleting: threading.Lock,
        tables: TopicTables,
    ) -> None:
        self._gate, self._parts, self._deleting = gate, parts, deleting
        self._tables = tables
        self.orders = parts()[1].erasures
        """What is enforced; reading it takes no lock."""
        self.changes = 0
        """Grows with each `enforce` and `sweep`: copies in memory must then be checked."""
        self._swept: Observers[()] = Observers()
        self._cleared: int | None = None
        """The `changes` up to which the follower has cleared its files; None without one."""
        self._follower = threading.Condition()

    @contextmanager
    def followed(self, on_swept: Callable[[], object]) -> Iterator[Callable[[int], None]]:
        """Tell the owner of files beside the store of each sweep, and make `purge` wait for it.

        The owner calls the yielded function with the `changes` whose erasures have left its files.
        """
        self._set_cleared(-1)
        try:
            with self._swept.subscribed(on_swept):
                yield self._set_cleared
        finally:
            self._set_cleared(None)

    def _set_cleared(self, changes: int | None) -> None:
        with self._follower:
            self._cleared = changes
            self._follower.notify_all()

    def _wait_for_follower(self, changes: int) -> None:
        def is_done() -> bool:
            return self._cleared is None or self._cleared >= changes

        self._swept.notify()
        with self._follower:
            if not self._follower.wait_for(is_done, _FOLLOWER_S):
                what = "the files of consumer groups may still have error texts of erased jobs"
                raise StoreError(what, where="erasure", code="store.io")

    def checkpoint(self) -> bytes:
        """Return the last checkpoint of `purge`; empty without one, or if a repair came since."""
        with self._gate.passage():
            return self._parts()[1].letters.checkpoint() or b""

    def name_relays(self, keys: Iterable[bytes]) -> None:
        """Set the key fields of the cluster's relays, whose messages are dead letters."""
        self._parts()[1].name_relays(frozenset(keys))

    def enforce(self, orders: Sequence[Order]) -> None:
        """Refuse the messages that some orders cover; no write that began earlier is under way."""
        self.orders.add(orders)
        with self._gate.passage(), self._parts()[1].lock:
            self.changes += 1

    def find(self, orders: Iterable[Order]) -> Iterator[ErasedMessage]:
        """Yield what `sweep` would delete, and the packs that it cannot cut."""
        search = ErasedSearch(self._parts()[0], self._gate, Erasures(orders))
        yield from chain.from_iterable(search.in_slots())
        yield from search.displaced()

    def sweep(
        self,
        orders: Iterable[Order],
        on_uncut: Callable[[ContentId], None] = lambda _: None,
        clock_ms: Callable[[], int] = lambda: 0,
    ) -> int:
        """Durably delete the messages of enforced orders, check that, and return their number.

        ``on_uncut`` gets each pack that keeps a named record. ``clock_ms`` dates the erasures.
        """
        (ledger, writer), erasures = self._parts(), Erasures(orders)
        with self._gate.passage(), self._require(writer).lock:
            writer.letters.complete()
        search, count = ErasedSearch(ledger, self._gate, erasures), 0
        for found in search.in_slots():
            if not (page := [each for each in found if not each.is_uncut]):
                continue
            with self._gate.passage():
                self._require(writer).erase([x.key for x in page if x.rest is None], clock_ms())
                writer.erase_records([x.key for x in page if x.rest is not None], clock_ms())
            count += len(page)
        # After the log, from which a table may be reading.
        self._tables.erase(erasures)
        # Last, because a message may lose its slot meanwhile.
        losers = [each.header.content_id for each in search.displaced() if not each.is_uncut]
        with self._gate.passage():
            self._require(writer).erase_displaced(losers)
            with writer.lock:
                topics = erasures.until_ms[OrderScope.TOPIC]
                ledger.horizons.forgotten.erase_names(ledger.slices.database, topics)
            ledger.slices.database.sync()
        self.changes += 1
        self._swept.notify()
        for each in chain(chain.from_iterable(search.in_slots()), search.displaced()):
            if not each.is_uncut:
                what = "erased messages are still stored"
                raise StoreError(what, where="erasure", code="store.io")
            on_uncut(each.header.content_id)
        return count + len(losers)

    def purge(self, checkpoint: bytes = b"") -> None:
        """Take the payloads that were deleted so far out of all files, then keep a checkpoint."""
        ledger, writer = self._parts()
        database, changes = ledger.slices.database, self.changes
        with self._gate.passage(), self._require(writer).lock:
            logs = files.written_files(database, ".log")
            database.flush()
        files.wait_until_deleted(logs, self._live_files)
        with self._gate.passage():  # it has the payloads of displaced messages
            meta = database.table(layout.META)
            files.rewrite(database, meta, overwritten=ledger.displaced.count > 0)
            if layout.FORGOTTEN_LIST in database.names:
                files.rewrite(database, database.table(layout.FORGOTTEN_LIST))
            if self._tables:
                files.rewrite(database, database.table(layout.TABLES), overwritten=True)
        for each in ledger.slices.live:
            with self._gate.passage(), self._deleting:
                if each in ledger.slices.live:
                    files.rewrite(database, each.table, overwritten=_has_excerpts(ledger, each))
        files.wait_until_deleted(files.written_files(database, ".sst"), self._live_files)
        self._wait_for_follower(changes)
        self.keep_checkpoint(checkpoint, writer)

    def keep_checkpoint(self, checkpoint: bytes, writer: StoreWriter | None = None) -> None:
        """Durably replace the checkpoint; with ``writer``, only if that is still the store's."""
        with self._gate.passage():
            ledger, present = self._parts()
            with self._require(writer or present).lock:
                present.letters.set_checkpoint(checkpoint)
            ledger.slices.database.sync()

    def _live_files(self) -> set[str]:
        with self._gate.passage():
            return self._parts()[0].slices.database.live_files()

    def lanes_with_holes(self) -> list[NamespaceId]:
        """Return the lanes that lack a message below their latest; reads no disk."""
        states = [*self._parts()[0].states.values()]
        return [each.namespace_id for each in states if each.contiguous < each.latest]

    def lanes_of_letters(self) -> set[NamespaceId]:
        """Return the lanes in which relays have signed dead letters."""
        ledger, writer = self._parts()
        return ErasedSearch(ledger, self._gate, self.orders).lanes_of(writer.relay_keys)

    def close_holes(self, erased: Mapping[NamespaceId, SeqRanges]) -> None:
        """Record what a peer has erased and this store lacks, as far as the orders allow it."""
        ledger, writer = self._parts()
        search = ErasedSearch(ledger, self._gate, self.orders)
        for lane, claimed in erased.items():
            if ranges := search.ordered(lane, claimed, writer.relay_keys):
                bare = search.without_payload(lane, ranges, writer.relay_keys)
                with self._gate.passage():
                    if bare:
                        self._parts()[1].erase(bare)
                    self._parts()[1].close_erased_holes(lane, ranges)

    def _require(self, writer: StoreWriter) -> StoreWriter:
        """Return the writer, unless the store was opened again and may have lost deletions."""
        if self._parts()[1] is not writer:
            raise StoreError("the store was opened again", where="erasure", code="store.io")
        return writer


def _has_excerpts(ledger: Ledger, where: Slice) -> bool:
    """Return whether a slice may have one; a lane lists only its latest."""
    shares = ((ledger.states.get(lane), share) for lane, share in where.shares.copy().items())
    return any(
        x and x.partly_erased and share.first <= x.partly_erased[-1][1] for x, share in shares
    )
