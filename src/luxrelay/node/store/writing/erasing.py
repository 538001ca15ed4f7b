"""`EraseWrite`: a batch that deletes erased messages, and records their sequences.

An erased sequence becomes a released range (`luxrelay.node.store.released`), so that nobody waits
for it and the lane keeps its head. `NamespaceState.erased` tells readers why it is gone.

A pack of which only some records are erased keeps its rows, with an excerpt in place of its blob.
"""

from collections.abc import Iterable, Sequence

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus.erasure.orders import Erasures
from luxrelay.bus.seals.erased import DatedErasure
from luxrelay.bus.seq_ranges import SeqRanges, minus
from luxrelay.node.store import blobs, layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.messages import IncomingMessage
from luxrelay.node.store.ranges import ReleasedRange
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.sealing.table import SealCoverage
from luxrelay.node.store.writing.batch import with_excerpt
from luxrelay.node.store.writing.releasing import ReleaseWrite


class EraseWrite(ReleaseWrite):
    """A write batch that deletes erased messages, and records their sequences.

    Each method is called once for a batch.
    """

    _EXPIRES = False

    def __init__(
        self, database: Database, ledger: Ledger, config: RelayStoreConfig, erasures: Erasures
    ) -> None:
        super().__init__(database, ledger, config)
        self._erasures = erasures

    def _note_erased(
        self, topic: bytes, slot: tuple[bytes, int], at_ms: int, arrived_ms: int
    ) -> None:
        lane, seq = slot
        self._runs.add_erased(topic, DatedErasure(lane, seq, seq, at_ms, at_ms), arrived_ms)

    def erase(self, keys: Sequence[bytes], now_ms: int = 0) -> None:
        """Delete those of some messages that are still in their slots; 0 leaves that undated."""
        self.prefetch(keys)
        emptied: dict[NamespaceId, list[ReleasedRange]] = {}
        for key in keys:
            slot, content = key[: layout.SLOT_BYTES], ContentId(key[layout.SLOT_BYTES :])
            if content in (rows := self._touched.rows[slot]):
                lane, seq = layout.split_slot(key)
                state, row = self._known(lane), layout.decode_row(rows[content])
                is_bare = not (row.blob_len or row.excerpt)
                if is_bare and (header := MsgHeader.decode(row.header)).blob_len:
                    self._runs.add_doubt(header, state.parent, row.received_at)
                timestamp = self._erase(state, slot, rows, content)
                self._note_erased(state.parent, (lane, seq), timestamp, row.received_at)
                self.changed.add(lane)
                if not rows:
                    emptied.setdefault(lane, []).append(ReleasedRange(seq, seq, timestamp))
        for lane, ranges in emptied.items():
            self._record_erased(lane, ranges, now_ms)

    def erase_records(self, keys: Sequence[bytes], now_ms: int) -> None:
        """Take the records that erasure orders name out of packs, and delete the emptied ones."""
        self.prefetch(keys)
        self.erase([key for key in keys if not self._keep_rest(key, now_ms)], now_ms)

    def _keep_rest(self, key: bytes, now_ms: int) -> bool:
        """Replace a pack with its excerpt; return False if the whole message must go."""
        slot, content = key[: layout.SLOT_BYTES], ContentId(key[layout.SLOT_BYTES :])
        if content not in (rows := self._touched.rows[slot]):
            return True
        held = layout.decode_row(rows[content])
        header = MsgHeader.decode(held.header)
        state, blob = self._known(header.namespace_id), blobs.blob_of(self._slices, held)
        rest = self._erasures.rest_of(header, state.parent, blob, held.excerpt)
        if not rest:
            return rest is None
        row, where = with_excerpt(held, rest), self._slices.of(held.expires_at)
        row = row._replace(blob_len=min(row.blob_len, held.blob_len))  # a shorter excerpt may grow
        growth = layout.charge_bytes(row) - layout.charge_bytes(held)
        rows[content] = layout.encode_row(row)
        self._rows.replace(where, key, row, rows[content], before=held)
        self._rows.drop_blob(where, key, held)
        state.mark_partly_erased(header.seq)
        state.date_erasures([(header.seq, header.seq, now_ms)])
        self._change(state)
        self._count(state, 0, growth)
        return True

    def erase_displaced(self, content_ids: Sequence[ContentId]) -> None:
        """Delete what is erased of messages that have lost their slots."""
        self.displaced.erase(content_ids, self._erasures)
        for x in self.displaced.removed():
            self._note_erased(x.parent, (x.namespace_id, x.seq), x.timestamp, x.received_at)

    def pass_over(self, messages: Sequence[IncomingMessage]) -> None:
        """Record erased messages that another relay has accepted, as if they had been stored.

        A dead letter is recognised by its payload, so its header may be stored already. Seals list
        these messages, or the export of a partner that still has one would fail against them.
        """
        for message in messages:
            header = message.header
            state = self._state(header.namespace_id, message.parent)
            slot = layout.slot_key(header.namespace_id, header.seq)
            rows = self._touched.read(state, slot, header.seq)
            if not rows:
                self._record_unstored(state, message)
            elif (
                header.content_id not in rows
                and self._runs.listing(header, state.parent) is not SealCoverage.COVERED
            ):
                self._runs.add_doubt(header, state.parent, message.received_at)
            place = header.namespace_id, header.seq
            self._note_erased(state.parent, place, header.timestamp, message.received_at)
        slots = [layout.slot_key(x.header.namespace_id, x.header.seq) for x in messages]
        self.erase([x + y.header.content_id for x, y in zip(slots, messages, strict=True)])
        empty: dict[NamespaceId, list[ReleasedRange]] = {}
        for slot, message in zip(slots, messages, strict=True):
            header, seq = message.header, message.header.seq
            state = self._state(header.namespace_id, message.parent)
            if self._touched.rows[slot] or state.holds(seq):
                continue
            state.note_pause(seq, header.timestamp, self._config.ttl_ms_of(state.parent))
            if seq > state.latest:
                state.latest, state.latest_hash = seq, header.header_hash
                state.latest_timestamp = header.timestamp
            state.saw(seq, header.timestamp, message.received_at)
            empty.setdefault(state.namespace_id, []).append(
                ReleasedRange(seq, seq, header.timestamp)
            )
        for lane, ranges in empty.items():
            self._record_erased(lane, ranges)

    def close_holes(self, lane: NamespaceId, erased: SeqRanges) -> None:
        """Stop expecting the holes of a lane that a peer has erased."""
        if (state := self._ledger.states.get(lane)) is not None:
            holes = state.gaps(1, state.latest, self._config.gaps_max)
            if closed := minus(holes, minus(holes, erased)):
                self._record_erased(lane, [ReleasedRange(*each, 0) for each in closed])
                self._runs.add_erased_unseen(state, closed)

    def _record_erased(
        self, lane: NamespaceId, ranges: Iterable[ReleasedRange], now_ms: int = 0
    ) -> None:
        joined: list[ReleasedRange] = []
        for span in sorted(ranges):
            before = joined.pop() if joined and joined[-1].last + 1 >= span.first else span
            joined.append(
                ReleasedRange(before.first, span.last, max(before.newest_ms, span.newest_ms))
            )
        self._known(lane).mark_erased(span[:2] for span in joined)
        self._known(lane).date_erasures((x.first, x.last, now_ms) for x in joined)
        self.record(lane, joined)
