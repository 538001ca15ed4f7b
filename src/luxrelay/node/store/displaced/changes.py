"""`DisplacedChanges`: what one write batch does to the displaced messages."""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext

from luxrelay.bus import ContentId, MessageId, NamespaceId
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.bus.erasure.orders import Erasures
from luxrelay.node.store import layout
from luxrelay.node.store.displaced import limits, rows
from luxrelay.node.store.displaced.index import DisplacedIndex, Record, key_of, read_row
from luxrelay.node.store.displaced.rows import DisplacedRow, Displacement
from luxrelay.node.store.rocks import Database, RowBatch


class DisplacedChanges:
    """Collects changes under the writer's lock; the index has none of them before `publish`."""

    __slots__ = ("_database", "_gone", "_index", "_new", "_rows", "added")

    def __init__(self, database: Database, index: DisplacedIndex) -> None:
        self._database = database
        self._index = index
        self._new: dict[bytes, Record] = {}
        self._rows: dict[ContentId, DisplacedRow] = {}
        """The rows that this batch writes, by content id."""
        self._gone: dict[bytes, Record] = {}
        self.added = 0
        """Messages that were not kept before."""

    def keep(self, row: DisplacedRow) -> bool:
        """Keep a message, or the payloads that its kept copy lacks; False if nothing is new."""
        content_id = row.message.header.content_id
        held = self._rows.get(content_id)
        if held is None and (entry := self._index.message(content_id)) is not None:
            if entry.whole:
                return False
            held = read_row(self._database, entry)
        if held is None:
            self.added += 1
        elif (row := held.completed_by(row)) == held:
            return False
        self._rows[content_id], self._new[content_id] = row, row.entry()
        return True

    def winner_completed(self, lane: NamespaceId, winner: ContentId) -> None:
        """List a winner's losers again, because readers have waited for its payload."""
        for entry in self._index.messages(lane):
            if entry.winner == winner:
                self._new.setdefault(entry.content_id, entry)

    def has_loser(self, slot: MessageId) -> bool:
        """Return whether a slot has had another content."""
        new = (row.message.header.message_id for row in self._rows.values())
        return bool(self._index.named(slot)) or slot in new

    def lose(self, loss: DisplacedLoss) -> bool:
        """Put a loss on record; False if that has it already."""
        held = self._new.get(loss.namespace_id) or self._index.loss(loss.namespace_id)
        if isinstance(held, DisplacedLoss) and (loss := held.joined(loss)) == held:
            return False
        self._new[loss.namespace_id] = loss
        return True

    def expire(self, now_ms: int, watermark: Callable[[NamespaceId], int | None]) -> None:
        """Delete what has expired, unless it waits for an archive, as the slots of its lane do."""
        for record in self._index.since(0)[1]:
            if record.expires_at > now_ms:
                continue
            last = record.last if isinstance(record, DisplacedLoss) else record.seq
            if (read := watermark(record.namespace_id)) is None or last <= read:
                self._gone[key_of(record)] = record

    def discard(self, entries: Iterable[Displacement]) -> None:
        """Delete some messages before their expiry, without a record of their loss."""
        for entry in entries:
            self._remove(entry)

    def erase(self, content_ids: Iterable[ContentId], erasures: Erasures) -> None:
        """Delete some messages, or just their erased records, without a record of their loss."""
        for entry in filter(None, map(self._index.message, content_ids)):
            row = read_row(self._database, entry)
            if row is not None and (rest := row.without_records(erasures)) is not None:
                self._rows[entry.content_id], self._new[entry.content_id] = rest, rest.entry()
            else:
                self._remove(entry)

    def stage(self, batch: RowBatch, store_bytes_max: int) -> None:
        """Apply the limits and put the rows into a batch."""
        if self._rows:
            self._limit_messages(limits.room_bytes(store_bytes_max))
        if self._new:
            self._limit_losses()
        for record in self._gone.values():
            if isinstance(record, DisplacedLoss):
                batch.delete(layout.META, rows.LOSSES + record.namespace_id)
            else:
                batch.delete(layout.META, rows.MESSAGES + record.digest)
                batch.delete(layout.META, rows.SIDECARS + record.digest)
        for record in self._new.values():
            if isinstance(record, DisplacedLoss):
                batch.put(layout.META, rows.LOSSES + record.namespace_id, rows.encode_loss(record))
            elif (row := self._rows.get(record.content_id)) is not None:
                batch.put(layout.META, rows.MESSAGES + record.digest, row.encode())
                if row.sidecar:
                    batch.put(layout.META, rows.SIDECARS + record.digest, row.sidecar)

    def removed(self) -> list[Displacement]:
        """Return the messages that the batch deletes; call `stage` first."""
        return [each for each in self._gone.values() if isinstance(each, Displacement)]

    def publishing(self) -> AbstractContextManager[object]:
        """Enclose the write and `publish`, so that who has read a winner finds its losers."""
        return self._index.lock if self._new else nullcontext()

    def publish(self) -> dict[NamespaceId, NamespaceId]:
        """Change the index, once the batch is written; return the parent of each lane with news."""
        if self._new or self._gone:
            self._index.apply(self._gone, self._new.values())
        return {each.namespace_id: each.parent for each in self._new.values()}

    def _limit_messages(self, bytes_max: int) -> None:
        size_bytes, count = self._index.size_bytes, self._index.count
        for entry in self._staged():
            held = self._index.message(entry.content_id)
            size_bytes += entry.size_bytes - (held.size_bytes if held else 0)
            count += held is None
        if size_bytes > bytes_max:
            self._trim(bytes_max, lambda entry: entry.size_bytes)
        if count > limits.MESSAGES_MAX:
            self._trim(limits.MESSAGES_MAX, lambda _: 1)

    def _staged(self) -> list[Displacement]:
        return [each for each in self._new.values() if isinstance(each, Displacement)]

    def _trim(self, limit: int, size_of: Callable[[Displacement], int]) -> None:
        """Drop messages to get below a limit, and put them on record as lost."""
        changed = self._new.keys() | self._gone.keys()
        held = [each for each in self._index.messages() if each.content_id not in changed]
        room = limits.low_water(limit)
        for entry in limits.beyond_fair_shares(held + self._staged(), room, size_of):
            self._remove(entry)
            lane, seq = entry.namespace_id, entry.seq
            self.lose(DisplacedLoss(lane, entry.parent, seq, seq, entry.expires_at))

    def _limit_losses(self) -> None:
        new = {k: v for k, v in self._new.items() if isinstance(v, DisplacedLoss)}
        if self._index.losses + len(new) > limits.LOSSES_MAX:
            held = (each for each in self._index.since(0)[1] if isinstance(each, DisplacedLoss))
            losses = {key_of(each): each for each in held} | new
            ranked = sorted(losses.values(), key=lambda each: each.expires_at, reverse=True)
            for loss in ranked[limits.low_water(limits.LOSSES_MAX) :]:
                self._remove(loss)

    def _remove(self, record: Record) -> None:
        self._new.pop(key := key_of(record), None)
        self._gone[key] = record
