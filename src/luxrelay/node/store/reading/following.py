"""`FollowerReads`: reads for a client that follows topics and accounts for each message."""

from collections.abc import Callable

from luxrelay.bus import NamespaceId
from luxrelay.node.store import layout
from luxrelay.node.store.forgotten_list import ForgottenPage
from luxrelay.node.store.head_log import Changed
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.locks import CallBarrier
from luxrelay.node.store.messages import StoredMessage
from luxrelay.node.store.namespaces import NamespaceHead
from luxrelay.node.store.rocks import Database


class FollowerReads:
    """Reads the store for a client that follows topics and accounts for each message.

    Any thread may call it; its methods raise `StoreError`.

    Args:
        database: The store's.
        gate: The store's.
        ledger: Returns the store's ledger, which a failed write replaces.
    """

    def __init__(self, database: Database, gate: CallBarrier, ledger: Callable[[], Ledger]) -> None:
        self._database, self._gate, self._ledger = database, gate, ledger

    def changes(
        self,
        cursor: bytes,
        limit: int,
        selects: Callable[[NamespaceId, NamespaceId], bool],
        *,
        complete: bool,
    ) -> tuple[Changed, list[NamespaceHead]]:
        """Return a page of the namespaces that have changed, and the heads of the listed ones.

        Args:
            cursor: That of the last page.
            limit: Namespaces at most.
            selects: Is called with a namespace and its parent.
            complete: Whether an unknown cursor lists all; otherwise it gets the cursor of now.

        """
        with self._gate.passage():
            ledger = self._ledger()
            if not (complete or ledger.changes.knows(cursor)):
                return Changed([], ledger.changes.end(), has_more=False, restarted=True), []

            def is_selected(name: NamespaceId) -> bool:
                return (parent := ledger.logged_parent(name)) is not None and selects(name, parent)

            page = ledger.changes.selected_after(cursor, limit, is_selected)
            return page, [x.head() for x in map(ledger.states.get, page.names) if x is not None]

    def forgotten(
        self, since_ms: int, cursor: bytes, limit: int, selects: Callable[[bytes, str], bool]
    ) -> ForgottenPage:
        """Return what `ForgottenList.page` does."""
        with self._gate.passage():
            lanes = self._ledger().horizons.forgotten
            return lanes.page(self._database, since_ms, cursor, limit, selects)

    def has_deleted_blob(self, message: StoredMessage) -> bool:
        """Return whether a message without its blob is known to have had it here."""
        key = layout.slot_key(message.namespace_id, message.seq) + message.header.content_id
        key = layout.commitment_of(message.header_bytes) + key
        with self._gate.passage():
            where = self._ledger().slices.at(message.expires_at)
            return where is not None and where.get(layout.LACKING, key) == layout.WAS_DELETED
