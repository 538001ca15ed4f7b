"""`ErasedSearch`: finds the stored messages that some orders cover, by the store's indexes.

It takes no lock and reads a page at a time, so it delays no write. Only dead letters have no index:
all are read, in the lanes that are known to have some.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus._erasure import LETTER_MARK, Erasures, OrderScope
from luxrelay.bus.constants import HASH_BYTES, NAMESPACE_BYTES
from luxrelay.store import blobs, layout
from luxrelay.store._locks import CallBarrier
from luxrelay.store.displaced.index import read_row
from luxrelay.store.layout import BlobLocation, MessageRow
from luxrelay.store.ledger import Ledger

PAGE_ROWS: Final = 100
_LACKING_MAX: Final = 1024


class ErasedMessage(NamedTuple):
    """A stored message that an order covers."""

    header: MsgHeader
    parent: NamespaceId
    named: MsgHeader
    """The header that the order applies to: this one, or the original of a dead letter."""

    @property
    def key(self) -> bytes:
        """Its message key."""
        return layout.slot_key(self.header.namespace_id, self.header.seq) + self.header.content_id


class ErasedSearch:
    """One search; its methods raise `StoreError`."""

    def __init__(self, ledger: Ledger, gate: CallBarrier, erasures: Erasures) -> None:
        self._ledger, self._slices, self._gate = ledger, ledger.slices, gate
        self._erasures = erasures

    def letter_lanes(self) -> set[NamespaceId]:
        """Return the lanes whose first payload is a dead letter; it reads a row of every lane."""
        found = set()
        for lane in [x.namespace_id for x in [*self._ledger.states.values()] if x.messages]:
            with self._gate.passage():
                rows = self._slices.scan(layout.HEADERS, lane, layout.after(lane))
                payloads = (self._payload(layout.decode_row(value)) for _, value in rows)
                if next(filter(None, payloads), b"").startswith(LETTER_MARK):
                    found.add(lane)
                del rows, payloads  # an open scan would keep the database from closing
        return found

    def in_slots(self, letter_lanes: Iterable[NamespaceId]) -> Iterator[list[ErasedMessage]]:
        """Yield the messages in slots, a page at a time; a page may be empty."""
        letters = set(letter_lanes)
        lanes = {*letters, *self._lanes()}
        slots = {x for x in self._slots() if x[:NAMESPACE_BYTES] not in lanes}
        for prefix in sorted(lanes | slots):
            start = prefix
            while start:
                page, start = self._page(start, layout.after(prefix), letters=prefix in letters)
                yield page

    def displaced(self) -> Iterator[ErasedMessage]:
        """Yield the messages that have lost their slots."""
        for entry in self._ledger.displaced.messages():
            with self._gate.passage():
                row = read_row(self._slices.database, entry)
            if row is not None:
                header = row.message.header
                if named := self._erasures.covered(header, row.parent, row.message.blob):
                    yield ErasedMessage(header, row.parent, named)

    def without_payload(self, senders: Container[bytes]) -> list[bytes]:
        """Return the keys of some senders' messages without payloads, as far as it looks."""
        with self._gate.passage():
            hints = list(islice(self._slices.keys(layout.LACKING, b"", b""), _LACKING_MAX))
            keys = [each[HASH_BYTES:] for each in hints]
            values = ((key, self._slices.get(layout.HEADERS, key)) for key in keys)
            rows = ((key, layout.decode_row(value)) for key, value in values if value)
            return [key for key, row in rows if not row.place and row.sender in senders]

    def _lanes(self) -> Iterator[bytes]:
        targets, slices = self._erasures.until_ms, self._slices
        yield from targets[OrderScope.LANE]
        for target in (*targets[OrderScope.TOPIC], *targets[OrderScope.SENDER]):
            with self._gate.passage():
                keys = [
                    *slices.database.keys(layout.LANES, target, layout.after(target)),
                    *slices.keys(layout.SENDERS, target, layout.after(target)),
                ]
            yield from (key[len(target) :] for key in keys)

    def _slots(self) -> Iterator[bytes]:
        for target in self._erasures.until_ms[OrderScope.MESSAGE]:
            with self._gate.passage():
                found = [self._slices.get(x, target) for x in (layout.CONTENTS, layout.SLOTS)]
            yield from (each[: layout.SLOT_BYTES] for each in found if each)

    def _page(
        self, start: bytes, stop: bytes, *, letters: bool
    ) -> tuple[list[ErasedMessage], bytes]:
        found = []
        with self._gate.passage():
            rows = list(islice(self._slices.scan(layout.HEADERS, start, stop), PAGE_ROWS))
            parent = self._ledger.head(NamespaceId(start[:NAMESPACE_BYTES])).parent
            for _, value in rows:
                header = MsgHeader.decode((row := layout.decode_row(value)).header)
                payload = self._payload(row) if letters else None
                if named := self._erasures.covered(header, parent, payload):
                    found.append(ErasedMessage(header, parent, named))
        return found, rows[-1][0] + b"\x00" if len(rows) == PAGE_ROWS else b""

    def _payload(self, row: MessageRow) -> bytes | None:
        if row.place is BlobLocation.APART:
            return blobs.read_blob(self._slices, row.commitment, 0)
        return row.inline_blob
