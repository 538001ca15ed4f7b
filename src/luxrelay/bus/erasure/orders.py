"""Erasure orders, and which messages they cover. Pure.

An order names a scope and a time, and covers the messages in that scope whose signed timestamp is
not later. So it can be applied twice, late, or in any order, and never deletes more than it did at
first. It also covers the dead letters and retries that are copies of such a message, whatever their
own date.

An order for a record of a pack covers no message. It names an index, which `Erasures.records_of`
returns and `Erasures.rest_of` leaves out. It does cover every copy that holds that record. A pack
without a valid second signature cannot be cut, so it stays until orders name it or all its records.

An order for a record key covers each record that shows this key, wherever it turns up. It also
lists the messages that were found with the key (`listing`), and covers those as if by their ids.

Source: docs/reference/wire-formats.md.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import StrEnum
from hashlib import sha3_256
from typing import Any, Final, NamedTuple

from luxrelay.base.parsing.text import parse_json
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import constants as c
from luxrelay.bus.erasure.copies import COPY_MARKERS, Subject, copied_keys, originals
from luxrelay.bus.erasure.listing import LIST_BYTES_MAX, HashSet, ListedMessage, decode_list
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.keys import SigningKey
from luxrelay.bus.model import groups
from luxrelay.bus.records.envelope import read_envelope
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.index_sets import indexes_of
from luxrelay.bus.records.pack import INDEX_BYTES, is_pack, record_index, rows_of
from luxrelay.bus.tables.keyed import key_hash, keyed_records
from luxrelay.errors import BusArgumentError, ProofError

ORDERS_MAX: Final = 250_000
"""Orders of one relay. None is ever dropped, so further ones are refused."""
LINE_BYTES_MAX: Final = 32 * 1024
"""The size limit of an encoded order without a list; the largest key and signature need less than
half of it."""
LISTING_LINE_BYTES_MAX: Final = LINE_BYTES_MAX + LIST_BYTES_MAX * 4 // 3
UNTIL_MAX_MS: Final = 2**53 - 1
_TAG: Final = b"luxrelay/erasure/1"
_KEY_TAG: Final = b"luxrelay/key"
"""Follows the hash of a key in a target, and the id of its topic in a slot."""


class OrderScope(StrEnum):
    """What the target of an order is."""

    MESSAGE = "message"
    """A content id, the id of a record, the message id of a slot, or a key of a table."""
    LANE = "lane"
    """One namespace, without lanes below it."""
    TOPIC = "topic"
    """A namespace and its lanes."""
    SENDER = "sender"
    """The target is a sender's address."""
    KEY = "key"
    """The hash of a record key, as its topic's table has it."""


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
    topic: bytes = b""
    """The id of a record key's topic. This and the next fields belong to the scope KEY."""
    group_hash: bytes = b""
    """The hash by which consumer groups know the key."""
    listing: bytes = b""
    """The encoded list of messages."""

    @classmethod
    def of_record_key(cls, topic: bytes, key: str, until_ms: int) -> Order:
        """Return the order for all records of a key, with an empty list."""
        target, group_hash = key_hash(topic, key), groups.key_hash(key)
        return cls(OrderScope.KEY, target, until_ms, topic=topic, group_hash=group_hash)

    @classmethod
    def of_listed(cls, message: ListedMessage) -> Order:
        """Return the unsigned order that has the effect of a list's entry for a whole message."""
        return cls(OrderScope.MESSAGE, message.content_id, message.timestamp, slot=message.slot)

    @classmethod
    def of_key(cls, topic: bytes, key_hash: bytes, until_ms: int) -> Order:
        """Return the order for a key of a topic's table; it covers no message of the log.

        It accompanies the erasure of a key's newest record, so that no older one takes its place.
        """
        return cls(OrderScope.MESSAGE, key_hash + _KEY_TAG, until_ms, slot=topic + _KEY_TAG)

    @property
    def names_key(self) -> bool:
        """Whether it is an order `of_key`."""
        is_tagged = self.target.endswith(_KEY_TAG) and self.slot.endswith(_KEY_TAG)
        return is_tagged and self.scope is OrderScope.MESSAGE

    @property
    def listed(self) -> Iterator[ListedMessage]:
        """The messages in its list."""
        return decode_list(self.listing)

    @property
    def pack_id(self) -> bytes:
        """The content id of the pack, if the order is known to name a record; otherwise empty."""
        return self.slot if self.slot and record_index(self.slot, self.target) is not None else b""

    @property
    def may_name_record(self) -> bool:
        """Whether it may erase a part of a pack."""
        if self.scope is OrderScope.MESSAGE:
            return bool(self.pack_id or not self.slot)
        return self.scope is OrderScope.KEY

    @property
    def digest(self) -> bytes:
        """What is signed; it identifies the order."""
        fields = _TAG, self.scope.encode(), self.target, self.until_ms.to_bytes(8)
        signer = self.network.encode(), self.key
        more = [self.slot] if self.slot else []
        if self.scope is OrderScope.KEY:
            more = [self.topic, self.group_hash, sha3_256(self.listing).digest()]
        parts = (len(x).to_bytes(2) + x for x in (*fields, *signer, *more))
        return sha3_256(b"".join(parts)).digest()

    def signed(self, key: SigningKey) -> Order:
        """Return it with a key and that key's signature."""
        order = self._replace(key=key.public_field)
        return order._replace(signature=key.sign(order.digest))

    def encode(self) -> bytes:
        """Return it as one line of JSON, without a line feed."""
        members = {
            "scope": self.scope,
            "target": self.target.hex(),
            "untilMs": self.until_ms,
            "network": self.network,
            "key": self.key.hex(),
            "signature": self.signature.hex(),
        }
        if self.scope is OrderScope.KEY:
            members["topic"] = self.topic.hex()
            members["groupHash"] = self.group_hash.hex()
            members["erased"] = b64encode(self.listing).decode()
        elif self.slot:
            members["slot"] = self.slot.hex()
        return json.dumps(members).encode()

    @classmethod
    def decode(cls, line: bytes) -> Order:
        """Parse a line, without checking its signature; raises `ValueError`."""
        match parse_json(line) if len(line) <= LISTING_LINE_BYTES_MAX else None:
            case {
                "scope": str(scope),
                "target": str(target),
                "untilMs": int(until_ms),
                "network": str(network),
                "key": str(key),
                "signature": str(signature),
                **rest,
            } if 0 < until_ms <= UNTIL_MAX_MS and network.isascii():
                size = c.HASH_BYTES if scope == OrderScope.MESSAGE else c.NAMESPACE_BYTES
                signed = network, from_hex(key), from_hex(signature)
                order = cls(OrderScope(scope), from_hex(target, size), until_ms, *signed)
                if order.scope is OrderScope.KEY:
                    return order._with_listing(rest)
                if len(line) <= LINE_BYTES_MAX:
                    slot = from_hex(str(rest["slot"]), c.HASH_BYTES) if "slot" in rest else b""
                    return order._replace(slot=slot)
        raise ValueError("it is no erasure order")

    def _with_listing(self, members: dict[Any, Any]) -> Order:
        order = self._replace(
            topic=from_hex(str(members.get("topic")), c.NAMESPACE_BYTES),
            group_hash=from_hex(str(members.get("groupHash")), groups.KEY_HASH_BYTES),
            listing=b64decode(str(members.get("erased", "")), validate=True),
        )
        too_long = max(len(order.network), len(order.key)) > LINE_BYTES_MAX
        if too_long or not all(each.seq for each in order.listed):
            raise ValueError("it is no erasure order")
        return order


class Erasures:
    """The scopes of some orders. A question costs the same however many there are."""

    def __init__(self, orders: Iterable[Order] = ()) -> None:
        self.until_ms: dict[OrderScope, dict[bytes, int]] = {scope: {} for scope in OrderScope}
        """The latest time of each target."""
        self._ids, self._lanes, self._topics, self._senders, self._keys = self.until_ms.values()
        self.slots: set[bytes] = set()
        """The message ids of the slots that the orders name (`Order.slot`)."""
        self.unplaced: set[bytes] = set()
        """The ids that orders name without a slot; each may be a record's."""
        self.keys: dict[bytes, dict[bytes, int]] = {}
        """The latest time of each key of a table, by its topic and its hash."""
        self.keyed_topics: dict[bytes, int] = {}
        """The latest time of the orders for record keys, by their topic."""
        self.group_hashes: dict[tuple[bytes, bytes], int] = {}
        """The latest time of each record key, by its topic and `Order.group_hash`."""
        self._listed = HashSet()
        """The content ids and message ids of the messages that lists name whole."""
        self._listed_packs: dict[bytes, tuple[bytes, int]] = {}
        """The content id and the listed records of a pack, by the bytes that their ids share."""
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
            _raise_time(targets, order.target, order.until_ms)
            if order.until_ms <= UNTIL_MAX_MS:
                self.dated_until_ms = max(self.dated_until_ms, order.until_ms)
            if order.scope is OrderScope.SENDER:
                self._senders_until_ms = max(self._senders_until_ms, order.until_ms)
            if order.names_key:
                keys = self.keys.setdefault(order.slot.removesuffix(_KEY_TAG), {})
                _raise_time(keys, order.target.removesuffix(_KEY_TAG), order.until_ms)
            if order.scope is OrderScope.KEY:
                self._add_record_key(order)
            elif order.slot:
                self.slots.add(order.slot)
            elif order.scope is OrderScope.MESSAGE:
                self.unplaced.add(order.target)
            self.count += 1

    def _add_record_key(self, order: Order) -> None:
        for each in order.listed:
            if each.records:
                shared = each.content_id[INDEX_BYTES:]
                _, before = self._listed_packs.get(shared, (b"", 0))
                self._listed_packs[shared] = each.content_id, before | each.records
            else:
                self._listed.add(each.content_id)
                self._listed.add(each.slot)
        _raise_time(self.keys.setdefault(order.topic, {}), order.target, order.until_ms)
        _raise_time(self.group_hashes, (order.topic, order.group_hash), order.until_ms)
        _raise_time(self.keyed_topics, order.topic, order.until_ms)

    def replace(self, orders: Iterable[Order]) -> None:
        """Cover only these orders; what they cover stays covered meanwhile."""
        vars(self).update(vars(Erasures(orders)), count=self.count + 1)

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
            for original, topic, key in copied_keys(header, parent, blob) if self._keys else ():
                if original.timestamp <= self.key_until_ms(topic, key):
                    return original, topic
        elif blob and self.may_have_key(header, parent) and (found := read_envelope(blob)):
            is_covered = header.timestamp <= self.key_until_ms(parent, found[0].key)
            if is_covered and not is_pack(blob[: header.blob_len]):
                return header, parent
        return None

    def key_until_ms(self, topic: bytes, key: str | None) -> int:
        """Return up to when the records of a key are covered; -1 for never."""
        return -1 if key is None else self._keys.get(key_hash(topic, key), -1)

    def may_have_key(self, header: MsgHeader, parent: bytes) -> bool:
        """Return whether a message is old enough for an order for a record key of its topic."""
        return header.timestamp <= self.keyed_topics.get(parent, -1)

    def may_cut(self, header: MsgHeader, parent: bytes) -> bool:
        """Return whether it takes a message's blob to tell what orders leave of it."""
        return self.may_have_key(header, parent) or bool(self.records_of(header.content_id))

    def named_in(
        self, header: MsgHeader, parent: bytes, blob: bytes | None, excerpt: bytes = b""
    ) -> frozenset[int]:
        """Return `records_of` a verified blob or excerpt, and the indexes of its erased keys."""
        named = self.records_of(header.content_id)
        if not ((blob or excerpt) and self.may_have_key(header, parent)):
            return named
        records = keyed_records(
            blob[: header.blob_len] if blob else Excerpt.decode(header, excerpt)
        )
        keys = {key for _, key, _, _ in records}
        erased = {key for key in keys if header.timestamp <= self.key_until_ms(parent, key)}
        return named.union(index for index, key, _, _ in records if key in erased)

    def has_unlisted(self, header: MsgHeader, parent: bytes, blob: bytes | None) -> bool:
        """Return whether a blob has a record of an erased key that no order names by its id.

        A client's pack is then refused whole. Cutting it would acknowledge a lost write, and no
        peer would accept the rest.
        """
        if not self.may_have_key(header, parent):
            return False
        return self.named_in(header, parent, blob) != self.records_of(header.content_id)

    def records_of(self, content_id: bytes) -> frozenset[int]:
        """Return the indexes that orders name, should this be the content id of a pack."""
        shared = content_id[INDEX_BYTES:]
        related, listed = self._related.get(shared, ()), self._listed_packs.get(shared)
        if not (related or listed):
            return frozenset()
        indexes = (record_index(content_id, each) for each in related)
        named = frozenset(each for each in indexes if each is not None)
        return named.union(indexes_of(listed[1])) if listed and listed[0] == content_id else named

    def rest_of(
        self, header: MsgHeader, parent: bytes, blob: bytes | None, excerpt: bytes = b""
    ) -> bytes | None:
        """Return the excerpt that takes the place of a verified blob or excerpt.

        It is empty if no record is left. It is None if they stay as they are: no order names one of
        their records, or see `cannot_cut`.
        """
        if not (indexes := self.named_in(header, parent, blob, excerpt)):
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

    def cannot_cut(self, header: MsgHeader, parent: bytes, blob: bytes | None) -> bool:
        """Return whether a verified pack keeps a named record, since others would go with it."""
        if not blob or not (indexes := self.named_in(header, parent, blob)):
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
        """Do as `lane_until_ms` does, for a namespace whose senders may be anybody."""
        return max(self._topics.get(parent, -1), self._lanes.get(lane, -1), self._senders_until_ms)

    def names_slot(self, message_id: bytes) -> bool:
        """Return whether an order was given for the message of a slot."""
        return message_id in self.slots or message_id in self._ids or message_id in self._listed

    def _is_named(self, header: Subject, parent: bytes) -> bool:
        timestamp, ids = header.timestamp, self._ids
        if (ids or self._keys) and self.names_id(header.content_id):
            return True
        if ids and timestamp <= ids.get(header.message_id, -1):
            return True
        return timestamp <= self.lane_until_ms(header, parent)

    def names_id(self, some_id: bytes) -> bool:
        """Return whether an order or its list has the content id of a message or a record.

        Such an id names one message for ever, so no clock has to be right for it.
        """
        return some_id in self._ids or self.lists(some_id)

    def may_cover(self, some_id: bytes, parent: bytes) -> bool:
        """Return whether an order may cover a message or a record of which only the id is known."""
        has_wide_orders = parent in self._topics or self._lanes or self._senders or self.unplaced
        return (
            bool(has_wide_orders) or some_id[INDEX_BYTES:] in self._related or self.lists(some_id)
        )

    def lists(self, some_id: bytes) -> bool:
        """Return whether the order for a record key lists the message or the record with an id."""
        pack_id, records = self._listed_packs.get(some_id[INDEX_BYTES:], (b"", 0))
        index = record_index(pack_id, some_id) if records else None
        return some_id in self._listed if index is None else bool(records >> index & 1)


def _raise_time[Name](times: dict[Name, int], name: Name, until_ms: int) -> None:
    times[name] = max(until_ms, times.get(name, 0))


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
