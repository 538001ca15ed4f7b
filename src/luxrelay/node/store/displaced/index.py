"""`DisplacedIndex`: what the rows of displaced messages hold, in memory and in order of change.

A message is *displaced* when another has won its sequence number. A *loss* is a lane's range of
displaced messages that were dropped for lack of room.

Every change of a message or a loss gets the next number, its *revision*. Readers keep the last
revision that they have seen, so the index is their queue and a slow one costs no memory. Revisions
are not stored: after a restart readers begin again, and tell messages apart by content id.
"""

import threading
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from operator import itemgetter

from luxrelay.bus import ContentId, NamespaceId, message_id
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.node.store import layout
from luxrelay.node.store.displaced import rows
from luxrelay.node.store.displaced.rows import DisplacedRow, Displacement
from luxrelay.node.store.rocks import Database

Record = Displacement | DisplacedLoss


def key_of(record: Record) -> bytes:
    """Return what identifies a record: a content id, or the lane of a loss, which is shorter."""
    return record.content_id if isinstance(record, Displacement) else record.namespace_id


class _Log:
    """Revisions with their keys, ascending; one whose key has a later one, or none, is stale."""

    __slots__ = ("items", "stale")

    def __init__(self) -> None:
        self.items: list[tuple[int, bytes]] = []
        self.stale = 0


class DisplacedIndex:
    """Indexes the displaced messages. It changes under the writer's lock; any thread may read."""

    def __init__(self) -> None:
        self.revision = 0
        """The number of the latest change."""
        self._records: dict[bytes, tuple[int, Record]] = {}
        self._logs: dict[NamespaceId | None, _Log] = {}
        """A change log for each lane and each topic, and under None one for the whole store."""
        self._digests: dict[bytes, Displacement] = {}
        self._holders: dict[bytes, dict[ContentId, Displacement]] = {}
        """The displaced messages that refer to a blob or sidecar, by its commitment."""
        self._slots: dict[bytes, dict[ContentId, Displacement]] = {}
        self.size_bytes = 0
        self.lock = threading.RLock()

    def load(self, database: Database) -> None:
        """Read what a database has."""

        def scan(prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
            found = database.scan(layout.META, prefix, layout.after(prefix))
            return ((key[len(prefix) :], value) for key, value in found)

        entries = [_row(database, *each).entry() for each in scan(rows.MESSAGES)]
        entries.sort(key=lambda entry: entry.displaced_at)
        self.apply((), [*entries, *(rows.decode_loss(*each) for each in scan(rows.LOSSES))])

    @property
    def count(self) -> int:
        """The number of messages."""
        return len(self._digests)

    @property
    def losses(self) -> int:
        """The number of lanes with a loss on record."""
        return len(self._records) - len(self._digests)

    def message(self, content_id: ContentId) -> Displacement | None:
        """Return the entry of a content, expired or not."""
        record = self._records.get(content_id, (0, None))[1]
        return record if isinstance(record, Displacement) else None

    def loss(self, lane: NamespaceId) -> DisplacedLoss | None:
        """Return the loss of a lane, expired or not."""
        record = self._records.get(lane, (0, None))[1]
        return record if isinstance(record, DisplacedLoss) else None

    def by_digest(self, digest: bytes) -> Displacement | None:
        """Return the entry of a header, expired or not."""
        return self._digests.get(digest)

    def holders(self, commitment: bytes) -> list[Displacement]:
        """Return the entries that have a blob or sidecar, expired or not."""
        with self.lock:
            return list(self._holders.get(commitment, {}).values())

    def named(self, name: bytes) -> list[Displacement]:
        """Return the entries whose content id or message id is ``name``, expired or not."""
        with self.lock:
            own = self.message(ContentId(name))
            return [own] if own else list(self._slots.get(name, {}).values())

    def last_revision(self, scope: NamespaceId | None) -> int:
        """Return the revision of the latest change of a topic or lane; 0 if it has no records."""
        with self.lock:
            log = self._logs.get(scope)
            return log.items[-1][0] if log else 0

    def since(
        self, revision: int, scope: NamespaceId | None = None, limit: int | None = None
    ) -> tuple[int, list[Record]]:
        """Return where to resume, and the records of a topic or lane after ``revision``.

        If there are ``limit`` of them, the revision is that of the last.
        """
        found: list[Record] = []
        with self.lock:
            items = self._logs[scope].items if scope in self._logs else []
            for at in range(bisect_right(items, revision, key=itemgetter(0)), len(items)):
                if self._is_current(items[at]):
                    found.append(self._records[items[at][1]][1])
                    if len(found) == limit:
                        return items[at][0], found
            return self.revision, found

    def messages(self, scope: NamespaceId | None = None) -> list[Displacement]:
        """Return the entries of a topic or lane, or all, in order of their revisions."""
        return [each for each in self.since(0, scope)[1] if isinstance(each, Displacement)]

    def apply(self, gone: Iterable[bytes], new: Iterable[Record]) -> None:
        """Apply what a batch has written; a new record replaces one with the same key."""
        with self.lock:
            for key in gone:
                self._remove(key)
            for record in new:
                self._remove(key := key_of(record))
                self.revision += 1
                self._records[key] = self.revision, record
                for scope in _scopes(record):
                    self._logs.setdefault(scope, _Log()).items.append((self.revision, key))
                if isinstance(record, Displacement):
                    self._digests[record.digest] = record
                    for commitment in record.payloads:
                        self._holders.setdefault(commitment, {})[record.content_id] = record
                    self._slots.setdefault(_slot(record), {})[record.content_id] = record
                    self.size_bytes += record.size_bytes

    def _remove(self, key: bytes) -> None:
        if key not in self._records:
            return
        _, record = self._records.pop(key)
        for scope in _scopes(record):
            log = self._logs[scope]
            log.stale += 1
            if 2 * log.stale > len(log.items):
                log.items, log.stale = list(filter(self._is_current, log.items)), 0
            if not log.items:
                del self._logs[scope]
        if isinstance(record, Displacement):
            del self._digests[record.digest]
            for commitment in set(record.payloads):
                del self._holders[commitment][record.content_id]
                if not self._holders[commitment]:
                    del self._holders[commitment]
            del self._slots[slot := _slot(record)][record.content_id]
            if not self._slots[slot]:
                del self._slots[slot]
            self.size_bytes -= record.size_bytes

    def _is_current(self, item: tuple[int, bytes]) -> bool:
        return self._records.get(item[1], (0,))[0] == item[0]


def _slot(entry: Displacement) -> bytes:
    return message_id(entry.namespace_id, entry.seq)


def _scopes(record: Record) -> set[NamespaceId | None]:
    return {None, record.parent, record.namespace_id}


def read_row(database: Database, entry: Displacement) -> DisplacedRow | None:
    """Return the row of an entry; None if it was deleted since."""
    value = database.get(layout.META, rows.MESSAGES + entry.digest)
    return None if value is None else _row(database, entry.digest, value)


def _row(database: Database, digest: bytes, value: bytes) -> DisplacedRow:
    return DisplacedRow.decode(value, database.get(layout.META, rows.SIDECARS + digest))
