"""Erasure orders, and which messages they cover. Pure.

An order names a scope and a time, and covers the messages in that scope whose signed timestamp is
not later. So it can be applied twice, late, or in any order, and never deletes more than it did at
first. It also covers the dead letters and retries that are copies of such a message, whatever their
own date.

An order for a record of a pack covers no message. It names an index, which `Erasures.records_of`
returns and `Erasures.rest_of` leaves out. It does cover every copy that holds that record. A pack
without a valid second signature cannot be cut, so it stays until orders name it or all its records.

Source: docs/reference/wire-formats.md.
"""

import json
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import StrEnum
from hashlib import sha3_256
from typing import Final, NamedTuple

from luxrelay.base.parsing.text import parse_json
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import constants as c
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.keys import SigningKey
from luxrelay.bus.namespace import topic_namespace
from luxrelay.bus.records.envelope import ENVELOPE_BYTES_MAX, RETRY_MARKERS, envelope_of
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.pack import INDEX_BYTES, RECORDS_MAX, record_index, rows_of
from luxrelay.bus.records.retry import Original, original_of, originals_of
from luxrelay.errors import BusArgumentError, HeaderError, ProofError

ORDERS_MAX: Final = 250_000
"""Orders of one relay. None is ever dropped, so further ones are refused."""
LINE_BYTES_MAX: Final = 32 * 1024
"""Of an encoded order; one with the largest key and signature has less than half."""
UNTIL_MAX_MS: Final = 2**53 - 1
LETTER_MARKER: Final = b'{"deadLetter": '
"""How the payload of every dead letter begins."""
COPY_MARKERS: Final = LETTER_MARKER, *RETRY_MARKERS
"""How every payload begins that names an original."""
LETTER_BYTES_READ: Final = 256 * 1024
"""The beginning of a payload in which the lines of dead letters are looked for."""
_TAG: Final = b"luxrelay/erasure/1"
_KEY_TAG: Final = b"luxrelay/key"
"""Follows the hash of a key in a target, and the id of its topic in a slot."""

Subject = MsgHeader | Original
"""What an order is compared with."""


class OrderScope(StrEnum):
    """What the target of an order is."""

    MESSAGE = "message"
    """A content id, the id of a record, the message id of a slot, or a key of a table."""
    LANE = "lane"
    """One namespace, without lanes below it."""
    TOPIC = "topic"
    """A namespace and its lanes."""
    SENDER = "sender"
    """An address."""


class Order(NamedTuple):
    """An operator's statement that some messages are to be erased."""

    scope: OrderScope
    target: bytes
    until_ms: int
    network: str = ""
    """Name and id of the network, so that a relay cannot replay an order of another one."""
    key: bytes = b""
    signature: bytes = b""
    slot: bytes = b""
    """The message id of a message that is named by its content id. It erases nothing, but lets a
    relay that never had the message check that a hole is this one. For a record it is the content
    id of its pack, by which a relay finds that."""

    @classmethod
    def of_key(cls, topic: bytes, key_hash: bytes, until_ms: int) -> Order:
        """Return the order for a key of a topic's table; it covers no message of the log.

        It has no scope of its own, so that relays and archives of 0.8.0 keep it and pass it on.
        """
        return cls(OrderScope.MESSAGE, key_hash + _KEY_TAG, until_ms, slot=topic + _KEY_TAG)

    @property
    def names_key(self) -> bool:
        """Whether it is an order `of_key`."""
        is_tagged = self.target.endswith(_KEY_TAG) and self.slot.endswith(_KEY_TAG)
        return is_tagged and self.scope is OrderScope.MESSAGE

    @property
    def pack_id(self) -> bytes:
        """The content id of the pack, if the order is known to name a record; otherwise empty."""
        return self.slot if self.slot and record_index(self.slot, self.target) is not None else b""

    @property
    def may_name_record(self) -> bool:
        """Whether its target is the id of a record, or is not known to be a message's."""
        return self.scope is OrderScope.MESSAGE and bool(self.pack_id or not self.slot)

    @property
    def digest(self) -> bytes:
        """What is signed; it identifies the order."""
        fields = _TAG, self.scope.encode(), self.target, self.until_ms.to_bytes(8)
        signer = self.network.encode(), self.key
        parts = (len(x).to_bytes(2) + x for x in (*fields, *signer, *filter(None, [self.slot])))
        return sha3_256(b"".join(parts)).digest()

    def signed(self, key: SigningKey) -> Order:
        """Return it with a key and that key's signature."""
        order = self._replace(key=key.public_field)
        return order._replace(signature=key.sign(order.digest))

    def encode(self) -> bytes:
        """Return it as one line of JSON, without a line feed."""
        return json.dumps(
            {
                "scope": self.scope,
                "target": self.target.hex(),
                "untilMs": self.until_ms,
                "network": self.network,
                "key": self.key.hex(),
                "signature": self.signature.hex(),
            }
            | ({"slot": self.slot.hex()} if self.slot else {})
        ).encode()

    @classmethod
    def decode(cls, line: bytes) -> Order:
        """Parse a line, without checking its signature; raises `ValueError`."""
        match parse_json(line) if len(line) <= LINE_BYTES_MAX else None:
            case {
                "scope": str(scope),
                "target": str(target),
                "untilMs": int(until_ms),
                "network": str(network),
                "key": str(key),
                "signature": str(signature),
                **rest,
            } if 0 < until_ms <= UNTIL_MAX_MS and network.isascii():
                slot = from_hex(str(rest["slot"]), c.HASH_BYTES) if "slot" in rest else b""
                size = c.HASH_BYTES if scope == OrderScope.MESSAGE else c.NAMESPACE_BYTES
                signed = from_hex(key), from_hex(signature), slot
                return cls(OrderScope(scope), from_hex(target, size), until_ms, network, *signed)
        raise ValueError("it is no erasure order")


class Erasures:
    """The scopes of some orders. A question costs the same however many there are."""

    def __init__(self, orders: Iterable[Order] = ()) -> None:
        self.until_ms: dict[OrderScope, dict[bytes, int]] = {scope: {} for scope in OrderScope}
        """The latest time of each target."""
        self._ids, self._lanes, self._topics, self._senders = self.until_ms.values()
        self.slots: set[bytes] = set()
        """Each `Order.slot`."""
        self.unplaced: set[bytes] = set()
        """The ids that orders name without a slot; each may be a record's."""
        self.keys: dict[bytes, dict[bytes, int]] = {}
        """The latest time of each key of a table, by its topic and its hash."""
        self._related: dict[bytes, tuple[bytes, ...]] = {}
        """The targets of scope MESSAGE by the bytes that a pack's id shares with its records'."""
        self._senders_until_ms = -1
        self.count = 0
        """Grows with each order, and with each `replace`."""
        self.dated_until_ms = 0
        """The latest time of all that have one; an archive also erases senders for ever."""
        self.add(orders)

    def add(self, orders: Iterable[Order]) -> None:
        """Cover the messages of more orders."""
        for order in orders:
            targets = self.until_ms[order.scope]
            if order.scope is OrderScope.MESSAGE and order.target not in targets:
                shared = order.target[INDEX_BYTES:]
                self._related[shared] = *self._related.get(shared, ()), order.target
            targets[order.target] = max(order.until_ms, targets.get(order.target, 0))
            if order.until_ms <= UNTIL_MAX_MS:
                self.dated_until_ms = max(self.dated_until_ms, order.until_ms)
            if order.scope is OrderScope.SENDER:
                self._senders_until_ms = max(self._senders_until_ms, order.until_ms)
            if order.names_key:
                keys = self.keys.setdefault(order.slot.removesuffix(_KEY_TAG), {})
                keys[order.target.removesuffix(_KEY_TAG)] = targets[order.target]
            if order.slot:
                self.slots.add(order.slot)
            elif order.scope is OrderScope.MESSAGE:
                self.unplaced.add(order.target)
            self.count += 1

    def replace(self, orders: Iterable[Order]) -> None:
        """Cover only these orders; what they cover stays covered meanwhile."""
        other = Erasures(orders)
        self.until_ms, self._related = other.until_ms, other._related
        self.slots, self.unplaced = other.slots, other.unplaced
        self.keys = other.keys
        self._ids, self._lanes, self._topics, self._senders = self.until_ms.values()
        self._senders_until_ms = other._senders_until_ms
        self.count += 1

    def covers(self, header: MsgHeader, parent: bytes, blob: bytes | None = None) -> bool:
        """Return whether a message is erased, or is a copy of one that is."""
        return self.covered(header, parent, blob) is not None

    def covered(
        self, header: MsgHeader, parent: bytes, blob: bytes | None
    ) -> tuple[Subject, bytes] | None:
        """Return header and topic for which a message is erased: its own, or an original's."""
        if self._is_named(header, parent):
            return header, parent
        if blob and blob.startswith(COPY_MARKERS):
            copied = list(originals(blob, parent))
            for original, topic in copied:
                if self._is_named(original, topic) or self._holds_record(original, copied):
                    return original, topic
        return None

    def records_of(self, content_id: bytes) -> frozenset[int]:
        """Return the indexes that orders name, should this be the content id of a pack."""
        if not (related := self._related.get(content_id[INDEX_BYTES:])):
            return frozenset()
        indexes = (record_index(content_id, each) for each in related)
        return frozenset(each for each in indexes if each is not None)

    def rest_of(self, header: MsgHeader, blob: bytes | None, excerpt: bytes = b"") -> bytes | None:
        """Return the excerpt that takes the place of a verified blob or excerpt.

        It is empty if no record is left. It is None if they stay as they are: no order names one of
        their records, or see `cannot_cut`.
        """
        if not (indexes := self.records_of(header.content_id)):
            return None
        if blob:
            count = len(rows_of(blob[: header.blob_len]) or ())
            if min(indexes) >= count:
                return None
            if indexes.issuperset(range(count)):
                return b""
            held = separable(header, blob)
        else:
            held = Excerpt.decode(header, excerpt) if excerpt else None
        if held is None or indexes.isdisjoint(held.rows):
            return None
        rest = held.without(indexes)
        return rest.encode() if rest.rows else b""

    def cannot_cut(self, header: MsgHeader, blob: bytes | None) -> bool:
        """Return whether a verified pack keeps a named record, since others would go with it."""
        if not blob or not (indexes := self.records_of(header.content_id)):
            return False
        count = len(rows_of(blob[: header.blob_len]) or ())
        return 0 < len(indexes.intersection(range(count))) < count and not separable(header, blob)

    def unordered(self, header: MsgHeader, excerpt: bytes) -> list[int]:
        """Return the records that an excerpt omits although no order names them.

        Raises:
            ProofError: the header's sender has not signed the excerpt.
        """
        indexes = self.records_of(header.content_id)
        return [each for each in Excerpt.decode(header, excerpt).omitted if each not in indexes]

    def justifies(self, header: MsgHeader, excerpt: bytes) -> bool:
        """Return whether a peer's excerpt is genuine, and omits just records that orders name."""
        if not (indexes := self.records_of(header.content_id)):
            return False
        omitted = omitted_by(header, excerpt)
        return bool(omitted) and indexes.issuperset(omitted)

    def _holds_record(self, original: Subject, copied: list[tuple[Subject, bytes]]) -> bool:
        """Return whether a copy has a whole pack, of which an order names a record."""
        if not self.records_of(content_id := original.content_id):
            return False
        # The copy of one record names that record beside its pack.
        return all(record_index(content_id, other.content_id) is None for other, _ in copied)

    def lane_until_ms(self, header: Subject, parent: bytes) -> int:
        """Return up to when all that a header's sender has in its lane is covered; -1 for never."""
        until_ms = max(self._topics.get(parent, -1), self._lanes.get(header.namespace_id, -1))
        if self._senders:
            try:
                return max(until_ms, self._senders.get(header.sender_address, -1))
            except BusArgumentError:  # a forged header may have a key without an address
                return until_ms
        return until_ms

    def unknown_until_ms(self, lane: bytes, parent: bytes) -> int:
        """Like `lane_until_ms`, for a namespace whose senders may be anybody."""
        return max(self._topics.get(parent, -1), self._lanes.get(lane, -1), self._senders_until_ms)

    def names_slot(self, message_id: bytes) -> bool:
        """Return whether an order was given for the message of a slot."""
        return message_id in self.slots or message_id in self._ids

    def _is_named(self, header: Subject, parent: bytes) -> bool:
        timestamp, ids = header.timestamp, self._ids
        # A content id names one message for ever, so no clock has to be right for it.
        if ids and (header.content_id in ids or timestamp <= ids.get(header.message_id, -1)):
            return True
        return timestamp <= self.lane_until_ms(header, parent)


def separable(header: MsgHeader, blob: bytes) -> Excerpt | None:
    """Return the records of a verified blob, if some of them can be erased without the others."""
    has_attachment = header.flags & (c.FLAG_TFHE_SIDECAR | c.FLAG_KZG_COMMITMENT)
    return None if has_attachment else Excerpt.of_pack(header, blob)


def omitted_by(header: MsgHeader, excerpt: bytes) -> list[int]:
    """Return the indexes that an excerpt omits; none unless the header's sender has signed it."""
    try:
        return Excerpt.decode(header, excerpt).omitted
    except ProofError:
        return []


def targets_of(header: Subject, parent: bytes) -> set[bytes]:
    """Return the targets by which orders can name a message."""
    found: set[bytes] = {header.content_id, header.message_id, header.namespace_id, parent}
    with suppress(BusArgumentError):
        found.add(header.sender_address)
    return found


def original_targets(blob: bytes, parent: bytes) -> set[bytes]:
    """Return the targets by which orders can name the originals of a dead letter or a retry."""
    return {target for each in originals(blob, parent) for target in targets_of(*each)}


def originals(blob: bytes, parent: bytes) -> Iterator[tuple[Subject, bytes]]:
    """Yield what a message of a topic is a copy of, each with its topic.

    Either kind may hold another of either kind. Nothing is verified: who forges such a claim
    gets only the own message erased.
    """
    start = 0
    with suppress(ValueError, TypeError, KeyError, AttributeError, HeaderError, BusArgumentError):
        while start < LETTER_BYTES_READ and blob.startswith(COPY_MARKERS, start):
            if blob.startswith(LETTER_MARKER, start):
                end = blob.index(b"\n", start, LETTER_BYTES_READ)
                line = parse_json(blob[start:end])
                start, parent = end + 1, topic_namespace(line["topic"])
                header = MsgHeader.decode(from_hex(line["header"]))
                yield header, parent
                if line.get("index") in range(RECORDS_MAX):
                    yield original_of(header, line["index"]), parent
                continue
            envelope = envelope_of(blob[start : start + ENVELOPE_BYTES_MAX])
            if not (found := originals_of(envelope)):
                return
            start += len(envelope)
            yield from ((each, parent) for each in found)
