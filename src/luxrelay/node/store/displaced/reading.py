"""`DisplacedMessages`: reads the displaced messages of an open store, from any thread."""

from collections.abc import Callable

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.node.store.displaced.index import DisplacedIndex, Record, read_row
from luxrelay.node.store.displaced.rows import DisplacedRow, Displacement
from luxrelay.node.store.locks import CallBarrier
from luxrelay.node.store.rocks import Database


class DisplacedMessages:
    """Leaves out what has expired. Only `read` and `payload` use the disk.

    Args:
        database: The store's.
        barrier: Keeps the database open during a read.
        index: Returns the current index; a store that reopens its database has another.
        opened_ms: When the store was opened; revisions mean nothing at another opening.

    """

    def __init__(
        self,
        database: Database,
        barrier: CallBarrier,
        index: Callable[[], DisplacedIndex],
        opened_ms: int,
    ) -> None:
        self.opened_ms = opened_ms
        self._database = database
        self._barrier = barrier
        self._index = index

    @property
    def revision(self) -> int:
        """The revision of the latest change."""
        return self._index().revision

    def has_changed(self, scope: NamespaceId | None, revision: int) -> bool:
        """Return whether `since` may have something."""
        return self._index().last_revision(scope) > revision

    def since(
        self, revision: int, now_ms: int, scope: NamespaceId | None = None, limit: int | None = None
    ) -> tuple[int, list[Record]]:
        """Return where to resume, and the changes of a topic or lane after ``revision``."""
        revision, records = self._index().since(revision, scope, limit)
        return revision, [each for each in records if each.expires_at > now_ms]

    def entries(self, now_ms: int, scope: NamespaceId | None = None) -> list[Displacement]:
        """Return the messages of a topic or lane, or all; the one that changed last comes last."""
        return [each for each in self._index().messages(scope) if each.expires_at > now_ms]

    def entry(self, content_id: ContentId, now_ms: int) -> Displacement | None:
        """Return the entry of a content, if it is kept."""
        with (index := self._index()).lock:  # so that one that has just left its slot is found
            return _unexpired(index.message(content_id), now_ms)

    def entry_of_header(self, digest: bytes, now_ms: int) -> Displacement | None:
        """Return the entry of a header, if it is kept."""
        return _unexpired(self._index().by_digest(digest), now_ms)

    def holders(self, commitment: bytes, now_ms: int) -> list[Displacement]:
        """Return the entries that have a blob or sidecar."""
        return [each for each in self._index().holders(commitment) if each.expires_at > now_ms]

    def read(self, entry: Displacement) -> DisplacedRow | None:
        """Return a message; None if it was dropped since its entry was read."""
        with self._barrier.passage():
            return read_row(self._database, entry)

    def payload(self, commitment: bytes, now_ms: int) -> bytes | None:
        """Return the blob or sidecar of a commitment, if a displaced message has it."""
        for row in filter(None, map(self.read, self.holders(commitment, now_ms))):
            is_blob = row.message.blob and row.message.header.blob_commitment == commitment
            return row.message.blob if is_blob else row.sidecar
        return None


def _unexpired(entry: Displacement | None, now_ms: int) -> Displacement | None:
    return entry if entry is not None and entry.expires_at > now_ms else None
