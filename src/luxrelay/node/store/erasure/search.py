"""`ErasedSearch`: finds the stored messages that some orders cover, by the store's indexes.

It takes no lock and reads a page at a time, so it delays no write. An order for a record
names its pack. One that was given where the pack is unknown does not, and costs a search. No index
has record keys, so an order for one reads its topic and all dead letters of that.
"""

from collections.abc import Collection, Container, Iterator
from functools import cached_property
from itertools import chain, islice
from typing import Final, NamedTuple

from luxrelay.bus import MsgHeader, NamespaceId, lane, message_id, sender_address
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.erasure.copies import Subject
from luxrelay.bus.erasure.orders import Erasures, OrderScope
from luxrelay.bus.records.pack import INDEX_BYTES, RECORDS_MAX, record_id
from luxrelay.bus.seq_ranges import SeqRanges, minus, of_seqs, union, within
from luxrelay.node.store import layout
from luxrelay.node.store.displaced.index import read_row
from luxrelay.node.store.erasure.letters import LetterIndex
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.locks import CallBarrier

PAGE_ROWS: Final = 100
_LACKING_MAX: Final = 1024
_HOLES_MAX: Final = 128
"""Holes of a lane that are checked at once, and likewise single sequences."""


class ErasedMessage(NamedTuple):
    """A stored message that an order covers, or of which it names records."""

    header: MsgHeader
    parent: NamespaceId
    named: Subject
    """What the order applies to: this header, or the original of a dead letter or a retry."""
    named_parent: bytes
    rest: bytes | None = None
    """The rest of a pack if orders name only its records; see `Erasures.rest_of`."""
    excerpt: bytes = b""
    """What it has now in place of its blob."""
    is_uncut: bool = False
    """Whether the pack stays whole; see `Erasures.cannot_cut`."""

    @property
    def key(self) -> bytes:
        """Its message key."""
        return layout.slot_key(self.header.namespace_id, self.header.seq) + self.header.content_id


def reached(
    erasures: Erasures, header: MsgHeader, parent: NamespaceId, blob: bytes | None, excerpt: bytes
) -> Iterator[ErasedMessage]:
    """Yield a message if orders cover it, or name records of it."""
    if named := erasures.covered(header, parent, blob):
        yield ErasedMessage(header, parent, *named, excerpt=excerpt)
    elif (rest := erasures.rest_of(header, parent, blob, excerpt)) is not None:
        yield ErasedMessage(header, parent, header, parent, rest, excerpt)
    elif erasures.cannot_cut(header, parent, blob):
        yield ErasedMessage(header, parent, header, parent, is_uncut=True)


class ErasedSearch:
    """One search; its methods raise `StoreError`."""

    def __init__(self, ledger: Ledger, gate: CallBarrier, erasures: Erasures) -> None:
        self._ledger, self._slices, self._gate = ledger, ledger.slices, gate
        self._erasures, self._letters = erasures, LetterIndex(ledger)

    def in_slots(self) -> Iterator[list[ErasedMessage]]:
        """Yield the messages in slots, a page at a time; a page may be empty."""
        letters = {key[: layout.SLOT_BYTES] for key in self._letter_keys()}
        lanes, found = set(self._lanes()), list[ErasedMessage]()
        slots = {x for x in (*self._slots(), *letters) if x[:NAMESPACE_BYTES] not in lanes}
        for prefix in sorted(lanes | slots):
            start = prefix
            while start:
                page, start = self._page(start, layout.after(prefix), letters)
                if len(found) + len(page) > PAGE_ROWS:
                    yield found
                    found = []
                found += page
        yield found

    def displaced(self) -> Iterator[ErasedMessage]:
        """Yield the messages that have lost their slots."""
        index, targets = self._ledger.displaced, self._erasures.until_ms
        if any(targets[scope] for scope in OrderScope if scope is not OrderScope.MESSAGE):
            entries = set(index.messages())
        else:
            letters = (key[layout.SLOT_BYTES :] for key in self._letter_keys())
            entries = {x for name in (*self._ids, *letters) for x in index.named(name)}
        for entry in sorted(entries):
            with self._gate.passage():
                row = read_row(self._slices.database, entry)
            if row is not None:
                message = row.message
                yield from reached(
                    self._erasures, message.header, row.parent, message.blob, message.excerpt
                )

    @cached_property
    def _ids(self) -> set[bytes]:
        """The ids under which the indexes have what the orders of scope MESSAGE may reach."""
        erasures = self._erasures
        with self._gate.passage():
            indexes = layout.CONTENTS, layout.SLOTS
            unknown = [
                each
                for each in erasures.unplaced
                if all(self._slices.get(index, each) is None for index in indexes)
            ]
            packs = self._packs_of(unknown) if unknown else ()
        return {*erasures.until_ms[OrderScope.MESSAGE], *erasures.slots, *packs}

    def _packs_of(self, ids: Collection[bytes]) -> set[bytes]:
        """Return the ids of the stored or copied messages of which these may be records."""
        slices, ends = self._slices, {each[INDEX_BYTES:] for each in ids}
        if self._ledger.messages <= RECORDS_MAX * len(ids):
            stored = slices.keys(layout.CONTENTS, b"", b"")
        else:  # the step from a pack's id to a record's also leads back
            tried = (record_id(each, index) for each in ids for index in range(RECORDS_MAX))
            stored = (each for each in tried if slices.get(layout.CONTENTS, each) is not None)
        displaced = (each.content_id for each in self._ledger.displaced.messages())
        known = chain(stored, displaced, self._letters.named_ids())
        return {each for each in known if each[INDEX_BYTES:] in ends}

    def lanes_of(self, keys: Collection[bytes]) -> set[NamespaceId]:
        """Return the lanes that have messages of some key fields."""
        with self._gate.passage():
            return {
                NamespaceId(row[len(address) :])
                for address in map(sender_address, keys)
                for row in self._slices.keys(layout.SENDERS, address, layout.after(address))
            }

    def without_payload(
        self, name: NamespaceId, ranges: SeqRanges, senders: Container[bytes]
    ) -> list[bytes]:
        """Return the keys of some senders' bare headers in ranges of a lane, a page at most."""
        with self._gate.passage():
            head = self._ledger.head(name)
            rows = (
                (key, layout.decode_row(value))
                for first, last in within(minus(ranges, head.erased), 1, head.latest_seq)
                for key, value in self._slices.scan(
                    layout.HEADERS,
                    layout.slot_key(name, first),
                    layout.after(layout.slot_key(name, last)),
                )
            )
            found = list(islice(rows, _LACKING_MAX))
            del rows  # an open scan would keep the database from closing
        return [key for key, row in found if not row.place and row.sender in senders][:PAGE_ROWS]

    def ordered(
        self, name: NamespaceId, claimed: SeqRanges, relays: Collection[bytes]
    ) -> SeqRanges:
        """Return those of the ranges that a peer calls erased for which there can be an order.

        An order for a message names its slot. Any other has only a time, so a hole counts unless it
        follows a later message. Nothing shows whose dead letter a hole was; there a relay is
        believed, as it is for everything else of a group.
        """
        if (state := self._ledger.states.get(name)) is None:
            return ()
        if any(lane(state.parent, key) == name for key in relays):
            return claimed
        holes, found = state.gaps(1, state.latest, _LACKING_MAX), []
        holes, erasures = minus(holes, minus(holes, claimed))[:_HOLES_MAX], self._erasures
        with self._gate.passage():
            until_ms = erasures.unknown_until_ms(name, state.parent)
            rows = self._slices.scan(layout.HEADERS, name, layout.after(name))
            for _, value in list(islice(rows, name != state.parent)):
                header = MsgHeader.decode(layout.decode_row(value).header)
                until_ms = erasures.lane_until_ms(header, state.parent)
            for first, last in holes:
                rows = self._slices.scan_back(layout.HEADERS, name, layout.slot_key(name, first))
                before = [layout.decode_row(value).timestamp for _, value in islice(rows, 1)]
                found += [(first, last)] if max(before, default=0) <= until_ms else []
            del rows  # an open scan would keep the database from closing
        seqs = chain.from_iterable(range(first, last + 1) for first, last in minus(holes, found))
        named = (x for x in islice(seqs, _HOLES_MAX) if erasures.names_slot(message_id(name, x)))
        return union(found, of_seqs(named))

    def _letter_keys(self) -> Iterator[bytes]:
        erasures = self._erasures
        for target in self._ids.union(*erasures.until_ms.values(), erasures.keyed_topics):
            with self._gate.passage():
                keys = self._letters.letters_of(target)
            yield from keys

    def _lanes(self) -> Iterator[bytes]:
        targets, slices = self._erasures.until_ms, self._slices
        yield from targets[OrderScope.LANE]
        topics = *targets[OrderScope.TOPIC], *self._erasures.keyed_topics
        for target in (*topics, *targets[OrderScope.SENDER]):
            with self._gate.passage():
                keys = [
                    *slices.database.keys(layout.LANES, target, layout.after(target)),
                    *slices.keys(layout.SENDERS, target, layout.after(target)),
                ]
            yield from (key[len(target) :] for key in keys)

    def _slots(self) -> Iterator[bytes]:
        for target in self._ids:
            with self._gate.passage():
                found = [self._slices.get(x, target) for x in (layout.CONTENTS, layout.SLOTS)]
            yield from (each[: layout.SLOT_BYTES] for each in found if each)

    def _page(
        self, start: bytes, stop: bytes, letters: Container[bytes]
    ) -> tuple[list[ErasedMessage], bytes]:
        found = list[ErasedMessage]()
        with self._gate.passage():
            rows = list(islice(self._slices.scan(layout.HEADERS, start, stop), PAGE_ROWS))
            parent = self._ledger.head(NamespaceId(start[:NAMESPACE_BYTES])).parent
            for key, value in rows:
                header = MsgHeader.decode((row := layout.decode_row(value)).header)
                is_letter = key[: layout.SLOT_BYTES] in letters
                is_read = is_letter or self._erasures.may_cut(header, parent)
                payload = self._letters.payload(row) if is_read else None
                found += reached(self._erasures, header, parent, payload, row.excerpt)
        return found, rows[-1][0] + b"\x00" if len(rows) == PAGE_ROWS else b""
