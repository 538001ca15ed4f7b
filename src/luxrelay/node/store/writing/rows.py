"""`Rows`: a batch's rows in slices, with sums, trees and the hot cache.

It decides nothing about messages; it knows which rows one has, and which sums it belongs to. Rows
enter the batch as the messages are decided, so later ones win; sums come last. A change here also
concerns `layout.index_rows`, `append`, `slices` and `audit`.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from luxrelay.bus import ContentId, NamespaceId, sender_address
from luxrelay.bus import constants as c
from luxrelay.bus.proofs.merkle import MerkleTree
from luxrelay.node.store import blobs, layout
from luxrelay.node.store.hot_cache import HotCache
from luxrelay.node.store.layout import BlobLocation, MessageRow, SliceShare
from luxrelay.node.store.namespaces import NamespaceState
from luxrelay.node.store.record_counts import further_records
from luxrelay.node.store.rocks import RowBatch
from luxrelay.node.store.slices import NEVER, Slice, Slices

_NO_SHARE: Final = SliceShare()


class Part:
    """What a batch changes of one namespace in one slice."""

    __slots__ = (
        "_sender_rows",
        "_share",
        "blob_bytes",
        "due",
        "exact",
        "first",
        "further_records",
        "last",
        "messages",
        "namespace",
        "senders",
        "size_bytes",
        "where",
    )

    def __init__(self, where: Slice, namespace: NamespaceId) -> None:
        self.where, self.namespace = where, namespace
        self._share = share = where.shares.get(namespace, _NO_SHARE)
        self.messages, self.size_bytes, self.first, self.last, self.exact = share
        self.further_records = where.further_records.get(namespace, 0)
        self.blob_bytes = 0
        """Bytes of blobs more or fewer."""
        self.senders: dict[bytes, int] = {}
        """Messages more or fewer, by senderPubKey field."""
        self._sender_rows: dict[bytes, int] = {}
        self.due = NEVER
        """The earliest expires_at among what was added."""

    def count(self, seq: int, charge: int, expires_at: int, sender: bytes) -> None:
        """Count one more message."""
        self.messages += 1
        self.size_bytes += charge
        if seq > self.last:
            self.last = seq
            self.exact = True
        if seq < self.first or not self.first:
            self.first = seq
        self.due = min(self.due, expires_at)
        senders = self.senders
        senders[sender] = senders.get(sender, 0) + 1

    def stage(self, batch: RowBatch) -> None:
        """Put the lane's new sums into a batch, or delete those that have become zero."""
        where, senders = self.where, self._sender_rows
        self._share = SliceShare(self.messages, self.size_bytes, self.first, self.last, self.exact)
        for field, change in self.senders.items():
            key = sender_address(field) + self.namespace
            senders[key] = senders.get(key, where.senders.get(key, 0)) + change
        rows, doomed = [], []
        if self.messages:
            rows.append((layout.SHARES + self.namespace, layout.encode_share(self._share)))
        else:
            doomed.append(layout.SHARES + self.namespace)
        self.further_records = max(0, self.further_records) if self.messages else 0
        if self.further_records:
            rows.append((layout.PACKS + self.namespace, layout.u64(self.further_records)))
        elif self.namespace in where.further_records:
            doomed.append(layout.PACKS + self.namespace)
        for key, count in senders.items():
            if count:
                rows.append((layout.SENDERS + key, layout.u64(count)))
            else:
                doomed.append(layout.SENDERS + key)
        batch.put_rows(where.table, rows)
        if doomed:
            batch.delete_rows(where.table, doomed)

    def publish(self) -> None:
        """Apply the written sums to the slice; under the ledger's lock."""
        where = self.where
        before = where.shares.get(self.namespace, _NO_SHARE)
        where.messages += self.messages - before.messages
        where.size_bytes += self.size_bytes - before.size_bytes
        where.blob_bytes += self.blob_bytes
        if self.messages:
            where.shares[self.namespace] = self._share
        else:
            where.shares.pop(self.namespace, None)
        if self.further_records:
            where.further_records[self.namespace] = self.further_records
        else:
            where.further_records.pop(self.namespace, None)
        for key, count in self._sender_rows.items():
            if count:
                where.senders[key] = count
            else:
                where.senders.pop(key, None)
        where.next_due = min(where.next_due, self.due)
        where.seen_due = min(where.seen_due, self.due)


def stage_state(batch: RowBatch, state: NamespaceState, before: NamespaceState | None) -> None:
    """Put the rows of a lane's state into a batch; ``before`` is the state that the disk has."""
    name = state.namespace_id
    batch.put(layout.NAMESPACES, name, layout.encode_state(state))
    if layout.has_past(state):
        batch.put(layout.META, layout.PAST_PREFIX + name, layout.encode_past(state))
    elif before is not None and layout.has_past(before):
        batch.delete(layout.META, layout.PAST_PREFIX + name)
    if state.dates != (b"" if before is None else before.dates):
        batch.put(layout.META, layout.DATES_PREFIX + name, state.dates)
    if state.descents != (b"" if before is None else before.descents):
        batch.put(layout.META, layout.DESCENTS_PREFIX + name, state.descents)
    if state.erased != (() if before is None else before.erased):
        batch.put(layout.META, layout.ERASED_PREFIX + name, layout.encodes(state.erased))
    if state.partly_erased != (() if before is None else before.partly_erased):
        ranges = layout.encodes(state.partly_erased)
        batch.put(layout.META, layout.PARTLY_ERASED_PREFIX + name, ranges)
    if state.erasures != (() if before is None else before.erasures):
        erasures = layout.encode_erasures(state.erasures)
        batch.put(layout.META, layout.ERASURES_PREFIX + name, erasures)
    if state.pauses != (() if before is None else before.pauses):
        batch.put(layout.META, layout.PAUSES_PREFIX + name, layout.encodes(state.pauses))


class Rows:
    """Rows of one batch under construction."""

    __slots__ = (
        "_added",
        "_aside",
        "_batch",
        "_blobs",
        "_emptied",
        "_fresh",
        "_gone",
        "_parts",
        "_payloads",
        "_references",
        "_removed",
        "_slices",
        "_states",
        "_touched",
    )

    def __init__(
        self, slices: Slices, batch: RowBatch, states: Mapping[NamespaceId, NamespaceState]
    ) -> None:
        """``states`` has the parent of each namespace by the time that its rows change."""
        self._slices = slices
        self._states = states
        self._batch = batch
        self._parts: dict[tuple[int, bytes], Part] = {}
        self._added: dict[Slice, list[bytes]] = {}
        self._removed: dict[Slice, list[bytes]] = {}
        self._aside: dict[Slice, int] = {}
        """Rows of ``held`` more or fewer."""
        self._emptied: set[tuple[bytes, Slice]] = set()
        """Slots that may have no message in a slice any more."""
        self._references: dict[Slice, blobs.References] = {}
        self._fresh: dict[bytes, bytes] = {}
        """Rows of messages added, by message id."""
        self._touched: dict[bytes, tuple[bytes, bool]] = {}
        """Other slots changed: message id, and whether a message stays that is young."""
        self._gone: list[Slice] = []
        self._payloads: list[tuple[Part, bytes, MessageRow, int]] = []
        """The messages whose records come (1) or go (-1), each with its key, in that order."""
        self._blobs: dict[bytes, bytes] = {}
        """The separate blobs of this batch, by commitment."""

    def part(self, where: Slice, slot: bytes) -> Part:
        """Return what this batch changes of the slot's namespace in a slice."""
        namespace = slot[: c.NAMESPACE_BYTES]
        part = self._parts.get((where.number, namespace))
        if part is None:
            part = self._parts[where.number, namespace] = Part(where, NamespaceId(namespace))
        return part

    def add(
        self, part: Part, slot: bytes, content: ContentId, row: MessageRow, value: bytes
    ) -> None:
        """Add all rows of a message, except those of a separate blob and of a sidecar."""
        key, name, where = slot + content, layout.slot_name(slot), part.where
        rows = [(kind + index, entry) for kind, index, entry in layout.index_rows(key, row)]
        rows += [(layout.HEADERS + key, value), (layout.SLOTS + name, slot)]
        rows.append(self._topic_row(key, row))
        rows += [(each, b"") for each in layout.lacking_keys(key, row)]
        self._batch.put_rows(where.table, rows)
        part.blob_bytes += row.attached_bytes
        self._payloads.append((part, key, row, 1))
        self._added.setdefault(where, []).append(content)
        self._fresh[name] = value

    def add_blob(self, where: Slice, key: bytes, commitment: bytes, blob: bytes) -> None:
        """Store a blob in a row of its own, with a reference from the message ``key``."""
        self._batch.put_rows(where.table, [(layout.BLOBS + commitment, blob)])
        self._reference(where).add(key, commitment)
        self._blobs[commitment] = blob

    def add_sidecar(self, where: Slice, key: bytes, sidecar: bytes) -> None:
        """Store the sidecar of the message ``key``."""
        self._batch.put_rows(where.table, [(layout.SIDECARS + key, sidecar)])

    def contend(self, slot: bytes) -> None:
        """Mark a slot that has or had several messages, so that the hot cache is updated."""
        self._touched[slot] = (layout.slot_name(slot), True)

    def replace(
        self,
        where: Slice,
        key: bytes,
        row: MessageRow,
        value: bytes,
        *,
        before: MessageRow,
    ) -> None:
        """Replace the row that a stored message had ``before``."""
        attached = row.attached_bytes - before.attached_bytes
        index = layout.index_rows(key, row)
        rows = [(kind + name, content) for kind, name, content in index]
        self._batch.put_rows(where.table, [(layout.HEADERS + key, value), *rows])
        if attached:
            self._batch.delete_rows(where.table, layout.lacking_keys(key, row, lacks=False))
        part = self.part(where, key)
        part.size_bytes += layout.charge_bytes(row) - layout.charge_bytes(before)
        part.blob_bytes += attached
        if (row.place, row.inline_blob) != (before.place, before.inline_blob):
            self._payloads += (part, key, before, -1), (part, key, row, 1)
        self.contend(key[: layout.SLOT_BYTES])

    def strip(self, where: Slice, key: bytes, row: MessageRow, value: bytes, growth: int) -> None:
        """Replace a message's ``row`` with ``value``, which has neither blob nor sidecar."""
        lacking = [(x, layout.WAS_DELETED) for x in layout.lacking_keys(key, row, lacks=False)]
        self._batch.put_rows(where.table, [(layout.HEADERS + key, value), *lacking])
        doomed = [kind + name for kind, name, _ in layout.index_rows(key, row)]
        doomed = [each for each in doomed if each.startswith(layout.REFERENCES)]
        self._batch.delete_rows(where.table, [*doomed, *_sidecar_rows(key, row)])
        if row.place is BlobLocation.APART:
            self._reference(where).remove(key, row.commitment)
        part, slot = self.part(where, key), key[: layout.SLOT_BYTES]
        part.size_bytes += growth
        part.blob_bytes -= row.attached_bytes
        self._payloads.append((part, key, row, -1))
        name = layout.slot_name(slot)
        self._touched[slot] = (name, name in self._fresh)

    def drop_blob(self, where: Slice, key: bytes, row: MessageRow) -> None:
        """Delete what a message has of its blob outside its ``row``."""
        self._batch.delete_rows(where.table, [layout.REFERENCES + row.commitment + key])
        if row.place is BlobLocation.APART:
            self._reference(where).remove(key, row.commitment)

    def remove(
        self, where: Slice, slot: bytes, content: ContentId, row: MessageRow, charge: int
    ) -> int:
        """Delete all rows of a message; return 1 if it was held for the archive."""
        key = slot + content
        doomed = [kind + name for kind, name, _ in layout.index_rows(key, row)]
        doomed += [layout.HEADERS + key, *_sidecar_rows(key, row), *layout.lacking_keys(key, row)]
        doomed.append(self._topic_row(key, row)[0])
        held = 0
        if where.held and where.get(layout.HELD, key) is not None:
            doomed.append(layout.HELD + key)
            self._aside[where] = self._aside.get(where, 0) - 1
            held = 1
        self._batch.delete_rows(where.table, doomed)
        if row.place is BlobLocation.APART:
            self._reference(where).remove(key, row.commitment)
        part = self.part(where, slot)
        part.messages -= 1
        part.size_bytes -= charge
        part.blob_bytes -= row.attached_bytes
        self._payloads.append((part, key, row, -1))
        if layout.split_slot(slot)[1] == part.last:
            part.exact = False
        part.senders[row.sender] = part.senders.get(row.sender, 0) - 1
        self._removed.setdefault(where, []).append(content)
        self._emptied.add((slot, where))
        name = layout.slot_name(slot)
        self._touched[slot] = (name, name in self._fresh)
        return held

    def reparent(self, messages: Iterable[tuple[bytes, bytes]], before: NamespaceId) -> None:
        """Index messages, given as keys and encoded rows, under the parent that they have now."""
        for key, value in messages:
            row = layout.decode_row(value)
            table = self._slices.of(row.expires_at).table
            self._batch.delete_rows(table, [layout.topic_row(before, key, row)[0]])
            self._batch.put_rows(table, [self._topic_row(key, row)])

    def hold(self, where: Slice, key: bytes) -> None:
        """Mark the message ``key`` as held for the archive."""
        self._batch.put_rows(where.table, [(layout.HELD + key, b"")])
        self._aside[where] = self._aside.get(where, 0) + 1

    def drop_slice(self, gone: Slice) -> None:
        """Drop a whole slice; nothing else in this batch may touch it."""
        self._gone.append(gone)

    def finish(self, slots: Mapping[bytes, Mapping[ContentId, bytes]]) -> None:
        """Everything is in the batch; ``slots`` has the rows that stay in each slot touched."""
        for slot, where in self._emptied:
            stay = [layout.expires_at_of(row) for row in slots[slot].values()]
            if all(self._slices.at(expires_at) is not where for expires_at in stay):
                self._batch.delete_rows(where.table, [layout.SLOTS + self._touched[slot][0]])
        for where, references in self._references.items():
            doomed = [layout.BLOBS + commitment for commitment in references.unneeded(where)]
            self._batch.delete_rows(where.table, doomed)
        self._count_records()
        for part in self._parts.values():
            part.stage(self._batch)

    def _count_records(self) -> None:
        for part, key, row, sign in self._payloads:
            # A lane without packs has nothing to subtract, so its blobs are not read.
            if (sign > 0 or part.further_records) and part.where.is_counted(key):
                unwritten = self._blobs.get(row.commitment)
                part.further_records += sign * further_records(part.where, row, unwritten)

    def publish(self, tree: MerkleTree) -> None:
        """Apply the written batch to the slices and the store's tree; under the ledger's lock."""
        for part in self._parts.values():
            part.publish()
        for where, added in self._added.items():
            # Bytes, not ids: the tree waits for 4,096 of them and changes its buckets by numpy.
            joined = b"".join(added)
            where.tree.extend(joined)
            tree.extend(joined)
        for where, removed in self._removed.items():
            where.tree.xor_batch(removed, removed=True)
            tree.xor_batch(removed, removed=True)
        for where, change in self._aside.items():
            where.held += change
        for gone in self._gone:
            tree.subtract(gone.tree)
            self._slices.retire(gone)

    def warm(self, hot: HotCache, slots: Mapping[bytes, Mapping[ContentId, bytes]]) -> None:
        """Put the current rows of this batch's slots into the hot cache."""
        due = min([part.due for part in self._parts.values()], default=NEVER)
        # Readers take no lock: none may find a new candidate as if it were alone in its slot.
        for name, _ in self._touched.values():
            self._fresh.pop(name, None)
        hot.keep_all(self._fresh, due)
        for slot, (name, came) in self._touched.items():
            rows = slots[slot]
            if came and len(rows) == 1:
                (row,) = rows.values()
                hot.keep(name, row)
            else:
                hot.drop(name)
        for gone in self._gone:
            hot.drop_expiring(gone.first_ms, gone.end_ms)

    def _topic_row(self, key: bytes, row: MessageRow) -> tuple[bytes, bytes]:
        namespace = NamespaceId(key[: c.NAMESPACE_BYTES])
        state = self._states.get(namespace)
        return layout.topic_row(namespace if state is None else state.parent, key, row)

    def _reference(self, where: Slice) -> blobs.References:
        return self._references.setdefault(where, blobs.References())


def _sidecar_rows(key: bytes, row: MessageRow) -> list[bytes]:
    return [layout.SIDECARS + key] if row.sidecar_len else []
