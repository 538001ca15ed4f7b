"""The orders for a request to erase, and what they delete at one relay."""

import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import chain, islice
from typing import Final

from luxrelay.bus import MsgHeader, NamespaceId, sha3_commitment
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.erasure.copies import LETTER_MARKER, Subject, originals
from luxrelay.bus.erasure.orders import UNTIL_MAX_MS, Erasures, Order, OrderScope, targets_of
from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.bus.records.envelope import ENVELOPE_BYTES_MAX, unwrap
from luxrelay.bus.records.fields import Row
from luxrelay.bus.records.pack import INDEX_BYTES, record_index
from luxrelay.bus.records.retry import Original
from luxrelay.bus.records.stored_records import rows_by_index
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.erasure.findings import SHOWN_MAX, EraseRequest, Findings
from luxrelay.node.erasure.record_keys import find_keys
from luxrelay.node.erasure.snapshot import StoreSnapshot, snapshot_of
from luxrelay.node.erasure.table_keys import key_orders
from luxrelay.node.store import RelayStore
from luxrelay.node.store.erasure.search import ErasedMessage

SINGLE_ORDERS_MAX: Final = 10_000
"""Orders for single messages that one command adds; a relay keeps them for ever.
It does not confirm while messages are left over."""
COPY_ORDERS_MAX: Final = 1_000
"""Orders for copies that one command adds; fewer, since anybody can claim to have made a copy."""
_ARRIVAL_S: Final = 0.5
_PACK_BYTES_MAX: Final = 64 * 1024
"""The largest pack that our clients make."""


def findings_of(config: NodeConfig, request: EraseRequest, clock_ms: Callable[[], int]) -> Findings:
    """Search the store, also while its relay runs; raises `StoreError` or `NodeError`."""
    scope, targets, before_ms = request.scope, dict.fromkeys(request.targets), clock_ms()
    if scope is OrderScope.KEY:
        # The list should have all that the order covers, also what is still on its way here.
        threading.Event().wait(_ARRIVAL_S)
    with snapshot_of(config, before_ms) as snapshot:
        if scope is OrderScope.KEY:
            topic = NamespaceId(request.targets[0])
            return find_keys(snapshot, topic, request.record_keys, before_ms, clock_ms())
        search = _searched(snapshot, scope, targets, clock_ms())
        if request.whole_pack and search.packs:
            packs = dict.fromkeys(search.packs.get(each, each) for each in targets)
            search = _searched(snapshot, scope, packs, clock_ms())
        findings, orders = search.findings, search.orders
        if snapshot.store is not None:
            findings.lookalikes = [each.hex() for each in search.lookalikes(snapshot.store)]
            orders += key_orders(snapshot.store, orders)
        findings.orders = [each.encode().decode() for each in orders]
        earlier = snapshot.earlier if findings.unmatched else ()
        ordered = {name.hex() for x in earlier if x.scope is scope for name in (x.target, x.slot)}
        findings.unknown = [each for each in findings.unmatched if each not in ordered]
        return findings


def _searched(
    snapshot: StoreSnapshot, scope: OrderScope, targets: Collection[bytes], now_ms: int
) -> _Search:
    search = _Search(scope, targets, now_ms)
    orders = [Order(scope, target, UNTIL_MAX_MS) for target in targets]
    for each, read in chain(snapshot.in_log(orders), snapshot.only_in_tables(orders)):
        header = each.header
        may_be_copy = each.named is not header or scope is OrderScope.MESSAGE
        blob = read() if header.blob_len <= _PACK_BYTES_MAX or may_be_copy else b""
        rows = rows_by_index(header, blob, each.excerpt)
        if each.rest is None and not each.is_uncut:
            search.take(each, blob, len(rows))
            sizes = [header.blob_len]
        else:
            sizes = search.take_records(each, rows)
        name = snapshot.name_of(each.parent)
        if each.named is not header and not name.endswith(DEAD_LETTERS):
            search.name_copy(header)
        search.findings.show(name, header, sizes)
    return search.finished()


class _Search:
    """Makes orders that cover every message that it is given."""

    def __init__(self, scope: OrderScope, targets: Collection[bytes], now_ms: int) -> None:
        self._scope = scope
        self._targets = targets
        self._now_ms = now_ms
        self.findings = Findings()
        self.orders: list[Order] = []
        self.packs: dict[bytes, bytes] = {}
        """The content id of the pack of each target that is a record."""
        self._single: set[bytes] = set()
        """The targets that are records, and go without the rest of their packs."""
        self._inseparable: dict[bytes, None] = {}
        self._originals: dict[bytes, None] = {}
        self._until_ms = {(scope, target): now_ms for target in targets}
        self._related: defaultdict[bytes, list[bytes]] = defaultdict(list)
        """The targets by the bytes that the ids of a pack and its records share."""
        for target in targets:
            self._related[target[INDEX_BYTES:]].append(target)
        self._slots: dict[bytes, bytes] = {}
        """The message id of each target that has matched; empty if the scope is not a message."""
        self._proven: set[bytes] = set()
        """The targets that are the content id of a header at hand, and not just claimed."""
        self._ahead: dict[bytes, Order] = {}
        self._emptied: list[Order] = []
        """Orders for the packs that lose their last record, so that peers can close the holes."""
        self._copies: list[Order] = []
        self._in_whole_copies: list[bytes] = []
        """The targets that are records of a pack which a dead letter or a retry has whole."""
        self._jobs: dict[bytes, dict[bytes, int]] = {}
        """The sizes of the payloads in dead letters, by topic and hash."""

    def take(self, found: ErasedMessage, blob: bytes, records: int) -> None:
        """Count a message, and cover it."""
        findings, header = self.findings, found.header
        is_letter = found.named is not header and blob.startswith(LETTER_MARKER)
        topic = next(originals(blob, found.parent))[1] if is_letter else found.parent
        findings.dead_letters += is_letter
        findings.messages += not is_letter
        findings.packed_records += records
        if records and self._scope is OrderScope.MESSAGE and found.named is header:
            findings.named_packs.append(header.content_id.hex())
        self._cover(found.named, found.named_parent)
        if self._scope is OrderScope.MESSAGE:
            self._note_original(found, blob)
            self._place_records([each.content_id for each, _ in originals(blob, found.parent)])
        if isinstance(found.named, Original):
            findings.retries += not is_letter
        if is_letter and (payload := unwrap(blob.partition(b"\n")[2])[1]):
            self._jobs.setdefault(topic, {})[sha3_commitment(payload)] = len(payload)

    def take_records(self, found: ErasedMessage, rows: Mapping[int, Row]) -> list[int]:
        """Count and cover the named records of a pack; return their sizes."""
        findings, header = self.findings, found.header
        pack_id = header.content_id
        indexes = {
            each: record_index(pack_id, each) for each in self._related[pack_id[INDEX_BYTES:]]
        }
        named = {x: (y, rows[y][0]) for x, y in indexes.items() if y is not None and y in rows}
        for target, (index, payload) in named.items():
            findings.count_record(target, index, payload)
            self._single.add(target)
            # A copy may have claimed another time.
            self._until_ms[self._scope, target] = self._now_ms
        findings.staying += len(rows) - len(named)
        self.packs |= dict.fromkeys(named, pack_id)
        if found.is_uncut:
            self._inseparable |= dict.fromkeys(named)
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
                    self.packs.setdefault(target, first)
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
                self._originals[ids[-1]] = None

    def _cover(self, named: Subject, topic: bytes) -> None:
        scope, findings = self._scope, self.findings
        # An order for many messages refuses new ones up to its date, so relays limit that date.
        is_ahead = named.timestamp > self._now_ms + LIVE_TOLERANCE_MS
        is_single = is_ahead and scope is not OrderScope.MESSAGE
        for target in filter(self._targets.__contains__, targets_of(named, topic)):
            # Anybody can write an `Original`, whereas a content id is the hash of its header.
            if isinstance(named, Original) and (target in self._proven or target in self._single):
                continue
            self._slots[target] = named.message_id if scope is OrderScope.MESSAGE else b""
            if target == named.content_id:
                if isinstance(named, MsgHeader):
                    self._proven.add(target)
                # It needs no time, so this one tells an archive which run had the message.
                self._until_ms[scope, target] = max(1, min(named.timestamp, UNTIL_MAX_MS))
            elif named.timestamp > self._now_ms and not is_single:
                # One sender's fast clock must not make the order refuse the others' messages.
                lane = OrderScope.LANE, named.namespace_id
                key = lane if scope is OrderScope.TOPIC else (scope, target)
                self._until_ms[key] = max(self._until_ms.get(key, 0), named.timestamp)
        if is_single and (len(self._ahead) < SINGLE_ORDERS_MAX or named.content_id in self._ahead):
            self._ahead[named.content_id] = _order_for(named)
            findings.ahead += 1

    def finished(self) -> _Search:
        """Complete the orders and the findings."""
        findings = self.findings
        self.packs = {x: y for x, y in self.packs.items() if x not in self._proven}
        # Where the pack is stored it decides, for anybody can claim to have copied it.
        copied = (x for x in self._in_whole_copies if x in self.packs and x not in self._single)
        self._inseparable |= dict.fromkeys(copied)
        slots = self._slots | self.packs
        self.orders = [Order(*x, y, slot=slots.get(x[1], b"")) for x, y in self._until_ms.items()]
        self.orders += [*self._ahead.values(), *self._emptied, *self._copies]
        findings.unmatched = [each.hex() for each in self._targets if each not in slots]
        findings.inseparable = [each.hex() for each in self._inseparable]
        findings.originals = [each.hex() for each in self._originals]
        return self

    def lookalikes(self, store: RelayStore) -> list[bytes]:
        """Return messages that stay in the topics of dead letters, and have their payloads."""
        erasures = Erasures(self.orders)
        sizes = {
            topic: range(min(each.values()), max(each.values()) + ENVELOPE_BYTES_MAX + 1)
            for topic, each in self._jobs.items()
        }

        def is_copy(header: MsgHeader, topic: bytes) -> bool:
            if topic not in sizes or header.blob_len not in sizes[topic]:
                return False
            if header.content_id in self._originals:
                return False
            blob = store.get_blob(header.blob_commitment) or b""
            is_equal = sha3_commitment(unwrap(blob)[1]) in self._jobs[topic]
            return is_equal and not erasures.covers(header, topic, blob)

        found = store.eraser.find(Order(OrderScope.TOPIC, x, UNTIL_MAX_MS) for x in self._jobs)
        copies = (x.header.content_id for x in found if is_copy(x.header, x.parent))
        return list(islice(copies, SHOWN_MAX))


def _order_for(message: Subject) -> Order:
    return Order(OrderScope.MESSAGE, message.content_id, message.timestamp, slot=message.message_id)
