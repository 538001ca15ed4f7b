"""`LoserWrite`: a batch that keeps messages which arrive after their slot is decided."""

from luxrelay.node.store import layout
from luxrelay.node.store.displaced.rows import DisplacedRow
from luxrelay.node.store.messages import IncomingMessage, StoredMessage
from luxrelay.node.store.slices import expiry_of
from luxrelay.node.store.writing.batch import PendingWrite, is_final


class LoserWrite(PendingWrite):
    """A write batch that can also store a message as displaced, which changes no slot."""

    def keep(self, message: IncomingMessage, now_ms: int) -> bool:
        """Keep a message whose slot has another content; False if nothing of it is new."""
        header = message.header
        # The winner may have begun the lane in this very batch.
        name = header.namespace_id
        if (state := self._states.get(name) or self._ledger.states.get(name)) is None:
            return False
        slot = self._touched.read(
            state, layout.slot_key(state.namespace_id, header.seq), header.seq
        )
        expires_at = expiry_of(
            self._config, message.parent, message.received_at, header.timestamp, message.expires_at
        )
        # A thinned slot is empty on purpose, and consensus has ruled out the rivals of a final one.
        if not slot or header.content_id in slot or is_final(slot) or expires_at <= now_ms:
            return False
        own = [
            x for x, row in slot.items() if layout.decode_row(row).sender == header.sender_pub_key
        ]
        blob = message.blob if header.blob_len else b""
        stored = StoredMessage(header.encode(), blob, message.received_at, expires_at)
        stored.excerpt = message.excerpt
        winner = min(own or slot)
        row = DisplacedRow(stored, message.sidecar, state.parent, winner, message.received_at)
        if is_new := self._keep_loser(row):
            self._record(state, message, rival=True)
        return is_new
