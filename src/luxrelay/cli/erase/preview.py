"""The orders for a request of `node erase`, and what they delete at this relay."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final

from luxrelay.base.os import fs
from luxrelay.base.times import time_text
from luxrelay.bus import MsgHeader, sha3_commitment
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.erasure.orders import (
    LETTER_MARKER,
    UNTIL_MAX_MS,
    Erasures,
    Order,
    OrderScope,
    Subject,
    originals,
    targets_of,
)
from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.bus.records.envelope import ENVELOPE_BYTES_MAX, unwrap
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.fields import Row
from luxrelay.bus.records.pack import INDEX_BYTES, record_index, rows_of
from luxrelay.bus.records.retry import Original
from luxrelay.cli.erase.table_keys import key_orders
from luxrelay.cli.process.output import table
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.folder import STORE_FOLDER, topic_names
from luxrelay.node.parts.store import store_config_of
from luxrelay.node.store import RelayStore
from luxrelay.node.store.durability.folder import MARKER
from luxrelay.node.store.erasure.search import ErasedMessage, reached
from luxrelay.node.store.tables.copying import entry_rows

SINGLE_ORDERS_MAX: Final = 10_000
"""Orders for single messages that one command adds; a relay keeps them for ever.
It does not confirm while messages are left over."""
COPY_ORDERS_MAX: Final = 1_000
"""Orders for copies that one command adds; fewer, since anybody can claim to have made a copy."""
_PACK_BYTES_MAX: Final = 64 * 1024
"""The largest pack that our clients make."""
_SHOWN_MAX: Final = 10
_TEXT_BYTES: Final = 60


@dataclass(slots=True)
class ErasePreview:
    """The result of one search of the store."""

    now_ms: int
    orders: list[Order] = field(default_factory=list)
    messages: int = 0
    dead_letters: int = 0
    retries: int = 0
    """Those of the messages that go as copies which `group retry` has made."""
    records: int = 0
    """In those of the messages that are packs."""
    single: dict[bytes, tuple[int, bytes]] = field(default_factory=dict)
    """The index and the payload of each record that goes alone, by its id."""
    staying: int = 0
    """The other records of their packs."""
    packs: dict[bytes, bytes] = field(default_factory=dict)
    """The content id of the pack of each target that is a record."""
    named_packs: list[bytes] = field(default_factory=list)
    """The content ids of the packs that a target names whole."""
    inseparable: dict[bytes, None] = field(default_factory=dict)
    """The targets that are records of packs that can only go whole, or of copies of such packs."""
    ahead: int = 0
    """Messages that a wrong clock has dated later than a relay lets an order reach."""
    first: list[tuple[object, ...]] = field(default_factory=list)
    """The rows of a table."""
    unmatched: list[bytes] = field(default_factory=list)
    """The targets of which this relay has no message."""
    lookalikes: list[bytes] = field(default_factory=list)
    """The content ids of messages that stay, and may be retries that name no original."""
    originals: dict[bytes, None] = field(default_factory=dict)
    """The content ids of jobs that stay although their dead letters or retries go."""

    def __str__(self) -> str:
        rows = self.first
        lines = [table(("topic", "sender", "sequence", "signed at", "bytes"), rows)] if rows else []
        if more := self.messages + self.dead_letters + len(self.single) - len(rows):
            lines.append(f"and {more:,} more")
        for name, (index, payload) in islice(self.single.items(), _SHOWN_MAX):
            cut = "..." * (len(payload) > _TEXT_BYTES)
            lines.append(f"record {index} ({name.hex()}): {payload[:_TEXT_BYTES]!r}{cut}")
        single = f"records: {len(self.single):,}, " * bool(self.single)
        lines.append(
            f"at this relay the order deletes {single}messages: {self.messages:,}, "
            f"dead letters: {self.dead_letters:,}; it covers what was signed up to "
            f"{time_text(self.orders[0].until_ms)}, also at the peers"
        )
        remarks = (
            (self.retries, "retries go with their originals: {:,} of these messages"),
            (self.ahead, "what is dated in the future gets an order of its own: {:,} of them"),
            (self.records, "packs are deleted whole: {:,} records go with these messages"),
            (self.staying, "the other records of their packs stay: {:,}"),
        )
        return "\n".join(lines + [text.format(count) for count, text in remarks if count])


def preview_of(
    config: NodeConfig, scope: OrderScope, targets: Collection[bytes], clock_ms: Callable[[], int]
) -> ErasePreview:
    """Search the store, also while its relay runs."""
    folder = config.data_dir / STORE_FOLDER
    if not fs.exists(folder / MARKER):
        return _Search(scope, targets, clock_ms()).finished()
    with RelayStore.open_read_only(folder, store_config_of(config), now_ms=clock_ms()) as store:
        search = _Search(scope, targets, clock_ms())
        names, configured = store.topic_rows.read(), topic_names(config.data_dir)
        orders = [Order(scope, target, UNTIL_MAX_MS) for target in targets]
        for each, read in stored_messages(store, orders):
            header, topic = each.header, each.parent
            may_be_copy = each.named is not header or scope is OrderScope.MESSAGE
            is_read = header.blob_len <= _PACK_BYTES_MAX or may_be_copy
            blob = read() if is_read else b""
            rows = _records(header, blob, each.excerpt)
            if each.rest is None and not each.is_uncut:
                search.take(each, blob, len(rows))
                sizes = [header.blob_len]
            else:
                sizes = search.take_records(each, rows)
            name = names.get(topic) or configured.of(topic) or topic.hex()
            if each.named is not header and not name.endswith(DEAD_LETTERS):
                search.name_copy(header)
            if room := _SHOWN_MAX - len(search.preview.first):
                about = header.sender_address.hex(), header.seq, time_text(header.timestamp)
                search.preview.first += [(name, *about, size) for size in sizes[:room]]
        preview = search.finished()
        preview.lookalikes = search.lookalikes(store)
        preview.orders += key_orders(store, preview.orders)
    return preview


def stored_messages(
    store: RelayStore, orders: Sequence[Order]
) -> Iterator[tuple[ErasedMessage, Callable[[], bytes]]]:
    """Yield what orders reach in the log or only in a table, each with what reads its blob."""

    def blob_of(header: MsgHeader) -> bytes:
        return store.get_blob(header.blob_commitment) or b""

    for each in store.eraser.find(orders):
        yield each, partial(blob_of, each.header)
    erasures = Erasures(orders)
    for topic_table in store.tables:
        for number, row in entry_rows(topic_table):
            header, topic = MsgHeader.decode(row.header), topic_table.topic
            is_named = erasures.covers(header, topic) or erasures.records_of(header.content_id)
            if is_named and not store.has(header.content_id):
                content = topic_table.content(number)
                blob, excerpt = (b"", content) if row.is_excerpt else (content, b"")
                for each in reached(erasures, header, topic, blob, excerpt):
                    # An archive may have the records that the table has dropped.
                    found = each._replace(rest=content) if each.rest == b"" else each
                    yield found, partial(bytes, blob)


def _records(header: MsgHeader, blob: bytes, excerpt: bytes) -> dict[int, Row]:
    if excerpt:
        return dict(Excerpt.decode(header, excerpt).rows)
    return dict(enumerate(rows_of(blob[: header.blob_len]) or ()))


class _Search:
    """Makes orders that cover every message that it is given."""

    def __init__(self, scope: OrderScope, targets: Collection[bytes], now_ms: int) -> None:
        self.preview, self._scope, self._targets = ErasePreview(now_ms), scope, targets
        self._until_ms = {(scope, target): now_ms for target in targets}
        self._related: defaultdict[bytes, list[bytes]] = defaultdict(list)
        """The targets by the bytes that the ids of a pack and its records share."""
        for target in targets:
            self._related[target[INDEX_BYTES:]].append(target)
        self._slots: dict[bytes, bytes] = {}
        """Of the targets that have matched."""
        self._proven: set[bytes] = set()
        """The targets that are the content id of a header at hand, and not just claimed."""
        self._ahead: dict[bytes, Order] = {}
        self._emptied: list[Order] = []
        """For the packs that lose their last record, so that peers can close the holes."""
        self._copies: list[Order] = []
        self._in_whole_copies: list[bytes] = []
        """The targets that are records of a pack which a dead letter or a retry has whole."""
        self._jobs: dict[bytes, dict[bytes, int]] = {}
        """By topic and hash, the sizes of the payloads in dead letters."""

    def take(self, found: ErasedMessage, blob: bytes, records: int) -> None:
        """Count a message, and cover it."""
        preview, header = self.preview, found.header
        is_letter = found.named is not header and blob.startswith(LETTER_MARKER)
        topic = next(originals(blob, found.parent))[1] if is_letter else found.parent
        preview.dead_letters += is_letter
        preview.messages += not is_letter
        preview.records += records
        if records and self._scope is OrderScope.MESSAGE and found.named is header:
            preview.named_packs.append(header.content_id)
        self._cover(found.named, found.named_parent)
        if self._scope is OrderScope.MESSAGE:
            self._note_original(found, blob)
            self._place_records([each.content_id for each, _ in originals(blob, found.parent)])
        if isinstance(found.named, Original):
            preview.retries += not is_letter
        if is_letter and (payload := unwrap(blob.partition(b"\n")[2])[1]):
            self._jobs.setdefault(topic, {})[sha3_commitment(payload)] = len(payload)

    def take_records(self, found: ErasedMessage, rows: dict[int, Row]) -> list[int]:
        """Count and cover the named records of a pack; return their sizes."""
        preview, header = self.preview, found.header
        pack_id = header.content_id
        indexes = {
            each: record_index(pack_id, each) for each in self._related[pack_id[INDEX_BYTES:]]
        }
        named = {x: (y, rows[y][0]) for x, y in indexes.items() if y is not None and y in rows}
        preview.single |= named
        for target in named:  # a copy may have claimed another time
            self._until_ms[self._scope, target] = preview.now_ms
        preview.staying += len(rows) - len(named)
        preview.packs |= dict.fromkeys(named, pack_id)
        if found.is_uncut:
            preview.inseparable |= dict.fromkeys(named)
        elif not found.rest:
            self._emptied.append(_order_for(header))
        return [len(payload) for _, payload in named.values()]

    def name_copy(self, header: MsgHeader) -> None:
        """Give a copy an order with its slot, without which an archive cannot explain the hole."""
        if len(self._copies) < COPY_ORDERS_MAX:
            self._copies.append(_order_for(header))

    def _place_records(self, copied: Sequence[bytes]) -> None:
        """Note the packs of the targets that a copy has, for those packs may have expired here."""
        # A copy names a pack before its record.
        for shared, first in {each[INDEX_BYTES:]: each for each in reversed(copied)}.items():
            # The copy of one record names that too.
            is_whole = all(record_index(first, each) is None for each in copied)
            for target in self._related.get(shared, ()):
                if target != first:
                    self.preview.packs.setdefault(target, first)
                    if is_whole:
                        self._in_whole_copies.append(target)

    def _note_original(self, found: ErasedMessage, blob: bytes) -> None:
        # Anybody can claim to have copied a message, so the operator decides whether that goes too.
        named = [each for each, _ in originals(blob, found.parent)]
        reached = b"" if found.named is found.header else found.named.content_id[INDEX_BYTES:]
        for first in [each for each in named if isinstance(each, Original)][:1] or named[-1:]:
            shared = first.content_id[INDEX_BYTES:]
            # The job is a record if one is named after its pack.
            ids = [x.content_id for x in named if x.content_id[INDEX_BYTES:] == shared]
            if shared != reached and not any(x in self._targets for x in (*ids, first.message_id)):
                self.preview.originals[ids[-1]] = None

    def _cover(self, named: Subject, topic: bytes) -> None:
        scope, preview = self._scope, self.preview
        # An order for many messages refuses new ones up to its date, so relays limit that date.
        is_ahead = named.timestamp > preview.now_ms + LIVE_TOLERANCE_MS
        is_single = is_ahead and scope is not OrderScope.MESSAGE
        for target in filter(self._targets.__contains__, targets_of(named, topic)):
            # Anybody can write an `Original`, whereas a content id is the hash of its header.
            if isinstance(named, Original) and (target in self._proven or target in preview.single):
                continue
            self._slots[target] = named.message_id if scope is OrderScope.MESSAGE else b""
            if target == named.content_id:
                if isinstance(named, MsgHeader):
                    self._proven.add(target)
                # It needs no time, so this one tells an archive which run had the message.
                self._until_ms[scope, target] = max(1, min(named.timestamp, UNTIL_MAX_MS))
            elif named.timestamp > preview.now_ms and not is_single:
                # One sender's fast clock must not make the order refuse the others' messages.
                lane = OrderScope.LANE, named.namespace_id
                key = lane if scope is OrderScope.TOPIC else (scope, target)
                self._until_ms[key] = max(self._until_ms.get(key, 0), named.timestamp)
        if is_single and (len(self._ahead) < SINGLE_ORDERS_MAX or named.content_id in self._ahead):
            self._ahead[named.content_id] = _order_for(named)
            preview.ahead += 1

    def finished(self) -> ErasePreview:
        """Return the preview with its orders."""
        preview = self.preview
        preview.packs = {x: y for x, y in preview.packs.items() if x not in self._proven}
        # Where the pack is stored it decides, for anybody can claim to have copied it.
        copied = (
            x for x in self._in_whole_copies if x in preview.packs and x not in preview.single
        )
        preview.inseparable |= dict.fromkeys(copied)
        slots = self._slots | preview.packs
        preview.orders = [
            Order(*x, y, slot=slots.get(x[1], b"")) for x, y in self._until_ms.items()
        ]
        preview.orders += [*self._ahead.values(), *self._emptied, *self._copies]
        preview.unmatched = [each for each in self._targets if each not in slots]
        return preview

    def lookalikes(self, store: RelayStore) -> list[bytes]:
        """Return messages that stay in the topics of dead letters, and have their payloads."""
        erasures = Erasures(self.preview.orders)
        sizes = {
            topic: range(min(each.values()), max(each.values()) + ENVELOPE_BYTES_MAX + 1)
            for topic, each in self._jobs.items()
        }

        def is_copy(header: MsgHeader, topic: bytes) -> bool:
            if topic not in sizes or header.blob_len not in sizes[topic]:
                return False
            if header.content_id in self.preview.originals:
                return False
            blob = store.get_blob(header.blob_commitment) or b""
            is_equal = sha3_commitment(unwrap(blob)[1]) in self._jobs[topic]
            return is_equal and not erasures.covers(header, topic, blob)

        found = store.eraser.find(Order(OrderScope.TOPIC, x, UNTIL_MAX_MS) for x in self._jobs)
        copies = (x.header.content_id for x in found if is_copy(x.header, x.parent))
        return list(islice(copies, _SHOWN_MAX))


def _order_for(message: Subject) -> Order:
    return Order(OrderScope.MESSAGE, message.content_id, message.timestamp, slot=message.message_id)
