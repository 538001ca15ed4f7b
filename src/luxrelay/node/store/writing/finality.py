"""`FinalWrite`: a batch that applies finality statements to messages.

Every candidate of a slot is marked with the state that a statement gave it. Once one is FINALIZED,
the others are deleted in the same batch and no new one is accepted, however low its content id;
REORGED opens the slot again. A namespace's finalized head follows the oracle, also backwards.

The losers of a slot are deleted even if no archive has read them: they were never part of history.

Source: 21-58; decisions P40, J9, H17.
"""

from collections.abc import Mapping

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.finality import FinalityRow, FinalityState
from luxrelay.node.store import layout
from luxrelay.node.store.writing.batch import PendingWrite, set_head_content


class FinalWrite(PendingWrite):
    """Takes statements one by one; `commit` makes all of it true at once."""

    superseded = 0
    """Candidates that lost their slot to a finalized one."""

    def take(self, statement_row: FinalityRow, heads: Mapping[NamespaceId, int]) -> bool:
        """Apply one finality row; return False if its message may still arrive."""
        namespace, seq = statement_row.namespace_id, statement_row.seq
        if namespace not in self._ledger.states:
            return False
        state = self._known(namespace)
        finalized = heads.get(namespace, state.finalized)
        if finalized != state.finalized:
            state.finalized = finalized
            self._change(state)
        slot = layout.slot_key(namespace, seq)
        rows = self._touched.read(state, slot, seq)
        found = {content: layout.decode_row(value) for content, value in rows.items()}
        for content in sorted(found):  # senders of equal headers share a hash: the lowest counts
            row = found[content]
            header = MsgHeader.decode(row.header)
            if header.header_hash == statement_row.header_hash:
                break
        else:
            deleted = seq <= state.floor or self._released.at(namespace, seq) is not None
            return deleted or self._is_thinned(slot)
        final = statement_row.state is FinalityState.FINALIZED
        if row.finality != statement_row.state:
            decided = row._replace(finality=int(statement_row.state))
            rows[content] = layout.encode_row(decided)
            where = self._slices.of(row.expires_at)
            self._rows.replace(where, slot + content, decided, rows[content], before=row)
            self._change(state)
        if final and len(rows) > 1:
            for other in found.keys() - {content}:
                self._take_out(state, slot, rows, other)
                self.superseded += 1
            if seq == state.latest:
                set_head_content(state, rows, header)
            self._change(state)
        return True
