"""`LetterIndex`: finds the dead letters and retries of a message, a sender or a topic.

Both are called letters here.

A row is a target by which an order can name the original, followed by the letter's message key. It
is written before the letter and deleted some time after it, so it may lead to nothing.

The rows are in the table `layout.LETTERS`, whose absence shows that the index must be built. It
also has the store's *checkpoint*, so a store without the table is checked for erased messages
again. A new store gets the table on demand. A full disk can delay the building, so whatever relies
on the index or changes it calls `LetterIndex.complete` first.
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.erasure.copies import COPY_MARKERS, LETTER_BYTES_READ, LETTER_MARKER, originals
from luxrelay.bus.erasure.orders import original_targets
from luxrelay.node.store import blobs, layout
from luxrelay.node.store.displaced.index import read_row
from luxrelay.node.store.layout import BlobLocation, MessageRow
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.messages import IncomingMessage

_ROWS: Final = b"l"
_CHECKPOINT: Final = b"z"
"""Its row exists once the index is complete."""
_BATCH_LETTERS: Final = 100
_OF_0_4_0: Final = "slice-letters"
"""The checkpoint of 0.4.0's index, which had no retries. Only a reader meets it: opening for
writing drops it."""

_Letter = tuple[bytes, NamespaceId, bytes]
"""Message key, topic, and the beginning of the payload."""


class LetterIndex:
    """Finds the dead letters and retries of a message, a sender or a topic.

    Any thread may read it, and the holder of the writer's lock change it.
    """

    def __init__(self, ledger: Ledger) -> None:
        self._ledger, self._slices, self._database = ledger, ledger.slices, ledger.slices.database
        self._cleaned_to = b""
        self._may_lack = bool(ledger.states or ledger.displaced.size_bytes)
        """The store has messages from before this object, and they may not be indexed."""

    def take_over_from(self, before: LetterIndex) -> None:
        """Spare the scan after a reopening if the store is known to have had no letter."""
        if not (before._may_lack or layout.LETTERS in self._database.names):
            self._may_lack = False

    def letters_of(self, target: bytes) -> list[bytes]:
        """Return the message keys of the letters whose originals an order's target names."""
        names = [x for x in (layout.LETTERS, _OF_0_4_0) if x in self._database.names]
        if not names:
            return []
        keys = self._database.table(names[0]).keys(target, layout.after(target), _ROWS)
        return [key[-layout.MESSAGE_KEY_BYTES :] for key in keys]

    def named_ids(self) -> Iterator[bytes]:
        """Yield the ids among the targets of all letters."""
        if layout.LETTERS in self._database.names:
            for key in self._database.table(layout.LETTERS).keys(b"", b"", _ROWS):
                if len(key) == HASH_BYTES + layout.MESSAGE_KEY_BYTES:
                    yield key[:HASH_BYTES]

    def note(self, messages: Iterable[IncomingMessage]) -> None:
        """Index the letters among some messages that are about to be stored."""
        if letters := [
            (_key_of(x.header), x.parent, x.blob)
            for x in messages
            if x.blob and x.blob.startswith(COPY_MARKERS)
        ]:
            self.complete()
            if layout.LETTERS not in self._database.names:
                self.set_checkpoint(b"")
            self._add(letters)

    def checkpoint(self) -> bytes | None:
        """Return what `set_checkpoint` has kept; None without the index."""
        exists = layout.LETTERS in self._database.names
        return self._database.get(layout.LETTERS, _CHECKPOINT) if exists else None

    def set_checkpoint(self, checkpoint: bytes) -> None:
        """Keep a value; not yet durable."""
        self.complete()
        self._create()
        self._write_checkpoint(checkpoint)

    def complete(self) -> None:
        """Build the index of a store that has none; raises `StoreError`, and may be repeated."""
        if self._may_lack and self.checkpoint() is None:
            self._create()
            stored = self._stored()
            while letters := list(islice(stored, _BATCH_LETTERS)):
                self._add(letters)
            self._write_checkpoint(b"")
        self._may_lack = False

    def payload(self, row: MessageRow) -> bytes | None:
        """Return the payload of a stored message, if it is here."""
        if row.place is BlobLocation.APART:
            return blobs.read_blob(self._slices, row.commitment, 0)
        return None if row.excerpt else row.inline_blob

    def _write_checkpoint(self, checkpoint: bytes) -> None:
        batch = self._database.batch()
        batch.put(layout.LETTERS, _CHECKPOINT, checkpoint)
        self._database.write(batch)

    def _create(self) -> None:
        if layout.LETTERS not in self._database.names:
            self._database.create(layout.LETTERS)

    def _stored(self) -> Iterator[_Letter]:
        """Yield the letters without reading every payload.

        A relay's lane of dead letters begins with one, and retries are in the jobs' topics.
        """
        states, queues = [x for x in self._ledger.states.values() if x.messages], set[bytes]()
        for state in states:
            for key, payload in self._payloads(state.namespace_id):
                if not payload.startswith(LETTER_MARKER):
                    break
                queues.update(topic for _, topic in originals(payload, state.parent))
                yield key, state.parent, payload
        for state in (each for each in states if each.parent in queues):
            found = self._payloads(state.namespace_id)
            yield from ((key, state.parent, x) for key, x in found if x.startswith(COPY_MARKERS))
        for entry in self._ledger.displaced.messages():
            if (row := read_row(self._database, entry)) and row.message.blob:
                yield _key_of(row.message.header), row.parent, row.message.blob[:LETTER_BYTES_READ]

    def _payloads(self, lane: NamespaceId) -> Iterator[tuple[bytes, bytes]]:
        for key, value in self._slices.scan(layout.HEADERS, lane, layout.after(lane)):
            if payload := self.payload(layout.decode_row(value)):
                yield key, payload[:LETTER_BYTES_READ]

    def _add(self, letters: Iterable[_Letter]) -> None:
        table, batch = self._database.table(layout.LETTERS), self._database.batch()
        rows = [
            (_ROWS + target + key, b"")
            for key, parent, payload in letters
            for target in original_targets(payload, parent)
        ]
        # Two rows are checked for each new one, so the table's size follows that of the letters.
        checked = list(islice(table.keys(self._cleaned_to, b"", _ROWS), 2 * len(rows)))
        self._cleaned_to = checked[-1] if checked and len(checked) == 2 * len(rows) else b""
        batch.delete_rows(table, [_ROWS + each for each in checked if self._is_gone(each)])
        batch.put_rows(table, rows)
        self._database.write(batch)

    def _is_gone(self, row: bytes) -> bool:
        key = row[-layout.MESSAGE_KEY_BYTES :]
        displaced = self._ledger.displaced.message(ContentId(key[layout.SLOT_BYTES :]))
        return displaced is None and self._slices.get(layout.HEADERS, key) is None


def _key_of(header: MsgHeader) -> bytes:
    return layout.slot_key(header.namespace_id, header.seq) + header.content_id
