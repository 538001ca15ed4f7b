"""Proofs of inclusion, and the file that proves one message offline. Pure.

A day of a namespace is a Merkle tree over the content ids of its messages, in order of sequence
and content id:

    leaf   := SHA3-256(0x00 ‖ seq u64 ‖ content id)
    node   := SHA3-256(0x01 ‖ left ‖ right)        the left side is the largest power of two
    root   := SHA3-256(0x02 ‖ "lux.archive.day.v1" ‖ namespace 20 ‖ day u32 ‖ count u64 ‖ top node)

The tree is that of RFC 9162 with another hash: leaves, nodes and roots cannot be taken for one
another, no leaf is repeated, and a proof names its place. A day is its number since 1970-01-01.
With a day's root, a client can check that a message belongs to it without trusting the archive.
An archive's proof has no signature of a relay: that would cost one for each message or page, and a
change of RelaySync. A client's proof has no tree; a publisher's may have storage receipts instead.
The proof of a pack's record has an excerpt in place of the blob.

Source: LP-6440's proofs of inclusion; decision J11.
"""

import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from struct import Struct
from typing import Any, Final, NamedTuple

from luxrelay.base.os.formats import check_version
from luxrelay.base.parsing.text import json_text, parse_json
from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus import constants as c
from luxrelay.bus.crypto.bound import verify_header_bound
from luxrelay.bus.encryption.records import disclosed, row_of
from luxrelay.bus.header import MsgHeader, check_blob
from luxrelay.bus.keys import verify_header
from luxrelay.bus.namespace import lane, topic_namespace
from luxrelay.bus.proofs.storage_receipt import (
    NONCE_BYTES,
    REPLICAS_MAX,
    BatchReceipts,
    StorageReceipt,
)
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.fields import decode_fields
from luxrelay.bus.records.pack import is_pack, record_id
from luxrelay.bus.records.record import Record, record_of
from luxrelay.errors import BusArgumentError, DecryptionError, HeaderError, ProofError

_FORMAT_NAME: Final = "luxrelay-proof"
_VERSION: Final = 4
FORMAT: Final = f"{_FORMAT_NAME}/1"
"""The format name of a proof that has a tree."""
_FORMAT_WITHOUT_TREE: Final = f"{_FORMAT_NAME}/2"
_FORMAT_OF_RECORD: Final = f"{_FORMAT_NAME}/4"
"""The format name of a record's proof, with or without a tree. Version 3 is a period's export."""
_FORMATS: Final = FORMAT, _FORMAT_WITHOUT_TREE, _FORMAT_OF_RECORD
FILE_BYTES_MAX: Final = 2 * c.MAX_BLOB_BYTES + 1024 * 1024
"""Largest proof file: the largest payload in hex, and the rest."""
_DAY_MS: Final = 86_400_000
_LAST_DAY: Final = 2_932_896
"""9999-12-31, where an archive's days end."""
TAG: Final = b"lux.archive.day.v1"
DEPTH_MAX: Final = 64
"""Longest proof, nodes: a day has at most 2⁶⁴ messages."""
_LEAF, _NODE, _ROOT = b"\x00", b"\x01", b"\x02"
_U64: Final = Struct(">Q")
_HEAD: Final = Struct(">20sIQ")


@dataclass(frozen=True, slots=True, kw_only=True)
class InclusionProof:
    """Proof that a message is the one at ``index`` in its namespace on one day."""

    namespace: bytes
    """The namespace, 20 bytes."""
    day: int
    """Days since 1970-01-01 UTC."""
    count: int
    """Messages of that day."""
    index: int
    """Index of the message, from 0, in order of sequence and content id."""
    path: tuple[bytes, ...]
    """The siblings from the leaf up, 32 bytes each."""

    def root(self, seq: int, content_id: bytes) -> bytes | None:
        """Return the day's root that this proof leads to; None when its shape is impossible."""
        if not 0 <= self.index < self.count or len(self.path) > DEPTH_MAX:
            return None
        node, place, last = leaf(seq, content_id), self.index, self.count - 1
        for sibling in self.path:
            if last == 0 or len(sibling) != 32:
                return None
            if place & 1 or place == last:
                node = join(sibling, node)
                while place and not place & 1:
                    place, last = place >> 1, last >> 1
            else:
                node = join(node, sibling)
            place, last = place >> 1, last >> 1
        return None if last else seal(self.namespace, self.day, self.count, node)

    def holds(self, seq: int, content_id: bytes, root: bytes) -> bool:
        """Return True if the proof places the message under ``root``."""
        return self.root(seq, content_id) == root


def leaf(seq: int, content_id: bytes) -> bytes:
    """Return the leaf of one message."""
    return hashlib.sha3_256(_LEAF + _U64.pack(seq) + content_id).digest()


def seal(namespace: bytes, day: int, count: int, top: bytes) -> bytes:
    """Return the root of a day: its top node, bound to namespace, day and count."""
    head = _HEAD.pack(namespace, day, count)
    return hashlib.sha3_256(_ROOT + TAG + head + top).digest()


def join(left: bytes, right: bytes) -> bytes:
    """Return the node above two others."""
    return hashlib.sha3_256(_NODE + left + right).digest()


class ServedCopy(NamedTuple):
    """The archive's record that a relay served a message; relays do not sign it."""

    relay: str
    """The relay's address, as ``host:port``."""
    received_at: int | None
    """When the relay said it received the message, Unix milliseconds; None when no longer known."""


class ProvenRecord(NamedTuple):
    """The one record of a pack that a proof shows."""

    content_id: bytes
    """The record's own id."""
    place: int
    """Its index in the pack, from 0."""
    records: int
    """How many the pack has."""
    payload: bytes
    attributes: Mapping[str, str]
    id: str | None = None
    key: str | None = None
    deleted: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class MessageProof:
    """One signed message, with its place in an archive or with relays' storage receipts."""

    header: MsgHeader
    """The signed header."""
    blob: bytes | None
    """The payload; None when only the commitment to it is shown."""
    inclusion: InclusionProof | None = None
    """Its place in the tree of its namespace and day; None in a client's proof."""
    root: bytes = b""
    """The root of that tree, 32 bytes; empty without one."""
    topic: str | None = None
    """The content topic that its namespace derives from, where the archive knows the name."""
    bound_network: str | None = None
    """The network, if the signature is bound to one."""
    receipts: tuple[ServedCopy, ...] = ()
    """The relays that served it. `check` cannot verify these."""
    data_key: bytes | None = field(default=None, repr=False)
    """The key that opens the encrypted record, and no other; see `disclosed`."""
    _storage: BatchReceipts | None = None
    _excerpt: Excerpt | None = None
    """The excerpt with the one proven record, if the header is a pack's; there is then no blob."""

    def of_record(self, source: bytes | Excerpt, index: int) -> MessageProof:
        """Return this proof of a pack as that of one record, which discloses no other.

        Args:
            source: The pack's blob, or an excerpt that has the record.
            index: The record's.

        Raises:
            ProofError: the pack has no valid second signature, or the record was erased.
        """
        excerpt = Excerpt.of_pack(self.header, source) if isinstance(source, bytes) else source
        if excerpt is None:
            raise ProofError(
                "its sender has signed this pack only as a whole",
                where="record",
                hint="a proof would disclose the other records; to accept that, "
                "use proof(whole_pack=True) or --whole-pack",
            )
        _require(index in excerpt.rows, "the pack has no such record, or it was erased", "record")
        # A storage receipt is evidence against the sender too, who could sign another excerpt.
        return replace(self, blob=None, _storage=None, _excerpt=excerpt.only([index]))

    @property
    def record(self) -> ProvenRecord | None:
        """The record that it proves; None for a whole message."""
        if self._excerpt is None:
            return None
        ((index, (payload, cell)),) = self._excerpt.rows.items()
        own_id = record_id(self.header.content_id, index)
        return ProvenRecord(own_id, index, self._excerpt.count, payload, *decode_fields(cell))

    def disclosed(self) -> Record | None:
        """Return the clear text of an encrypted record; None without its data key.

        Raises:
            ProofError: the key does not open what was signed.
        """
        if self.data_key is None:
            return None
        if self._excerpt is not None:
            ((index, row),) = self._excerpt.rows.items()
        else:
            is_one = self.blob is not None and not is_pack(self.blob)
            _require(is_one, "a data key opens one record, not a whole pack", "dataKey")
            index, (row, _) = 0, row_of((self.blob or b"")[: self.header.blob_len])
        _require(self.topic is not None, "a data key needs the topic's name", "dataKey")
        topic, sender = topic_namespace(self.topic or ""), self.header.sender_address
        try:
            return record_of(disclosed(self.data_key, topic, sender, row), index)
        except DecryptionError:
            raise ProofError("the key does not open the record", where="dataKey") from None

    @property
    def stored_by(self) -> tuple[str, ...]:
        """The peer ids of the relays that have signed for it, which `check` verifies."""
        return () if self._storage is None else tuple(x.relay for x in self._storage.receipts)

    def check(self, root: bytes | None = None) -> None:
        """Check signature, payload, topic, storage receipts and path, offline.

        Args:
            root: The day's root from a source that the caller trusts. Without it the proof shows
                only the signer and the content, and nothing about any archive, because a forger can
                build a tree.

        Raises:
            ProofError: a step does not hold; ``where`` names it.

        """
        header, place = self.header, self.inclusion
        try:
            _require(self._signed(), "the signature is invalid", "header")
            _require(self._in_topic(), "the namespace does not derive from the topic", "topic")
        except BusArgumentError as error:
            raise ProofError(error.what, where=error.where) from error
        if self.blob is not None:
            verdict = check_blob(header, self.blob)
            _require(verdict.accepted, verdict.reason, "blob")
        self.disclosed()
        if self._storage is not None:
            covered = self._storage.all_cover(header.content_id)
            _require(covered, "a storage receipt is invalid or not for this message", "storage")
        if place is None:
            _require(root is None, "this proof is not of an archive", "root")
            return
        own = (header.namespace_id, header.timestamp // _DAY_MS)
        _require(
            (place.namespace, place.day) == own, "the tree belongs to another day", "proof.day"
        )
        leads = place.holds(header.seq, header.content_id, self.root)
        _require(leads, "the path does not lead to the root", "proof.path")
        _require(root in (None, self.root), f"it leads to another root, {self.root.hex()}", "root")

    def _signed(self) -> bool:
        if self.bound_network is None:
            return verify_header(self.header)
        return verify_header_bound(self.header, self.bound_network)

    def _in_topic(self) -> bool:
        if self.topic is None:
            return True
        parent = topic_namespace(self.topic)
        return self.header.namespace_id in {parent, lane(parent, self.header.sender_pub_key)}

    def encode(self) -> bytes:
        """Return the file: JSON in UTF-8, as docs/reference/archive.md describes it."""
        place, storage = self.inclusion, self._storage
        value: dict[str, Any] = {
            "format": _FORMAT_WITHOUT_TREE if place is None else FORMAT,
            "topic": self.topic,
            "boundNetwork": self.bound_network,
            "header": to_hex(self.header.encode()),
            "blob": None if self.blob is None else to_hex(self.blob),
        }
        if self._excerpt is not None:
            del value["blob"]
            value |= {"format": _FORMAT_OF_RECORD, "excerpt": to_hex(self._excerpt.encode())}
        if self.data_key is not None:
            value["dataKey"] = to_hex(self.data_key)
        if place is not None:
            value["proof"] = {
                "day": place.day,
                "count": place.count,
                "index": place.index,
                "path": [to_hex(node) for node in place.path],
                "root": to_hex(self.root),
            }
            value["receipts"] = [{"relay": relay, "receivedAt": at} for relay, at in self.receipts]
        elif storage is not None:
            value["storage"] = {
                "nonce": to_hex(storage.nonce),
                "contentIds": [to_hex(each) for each in storage.ids],
                "receipts": [each.to_json() for each in storage.receipts],
            }
        return json_text(value, indent=2).encode() + b"\n"

    @classmethod
    def decode(cls, data: bytes) -> MessageProof:
        """Return the proof in a file; of its parts, only an excerpt has been checked.

        Raises:
            ProofError: the bytes are no proof of this format.

        """
        try:
            value = parse_json(data)
            stated = _member(value, "format", str)
            if numbered := re.fullmatch(_FORMAT_NAME + "/([1-9][0-9]{0,8})", stated):
                check_version(
                    int(numbered[1]),
                    supported=_VERSION,
                    name="the proof",
                    where="format",
                    error=ProofError,
                )
            _require(stated in _FORMATS, f"it is not a {_FORMAT_NAME} of a message", "format")
            header = MsgHeader.decode(from_hex(_member(value, "header", str)))
            blob = _optional(value, "blob", str)
            data_key = _optional(value, "dataKey", str)
            message = cls(
                data_key=None if data_key is None else from_hex(data_key),
                header=header,
                blob=None if blob is None else from_hex(blob),
                topic=_optional(value, "topic", str),
                bound_network=_optional(value, "boundNetwork", str),
            )
            if stated == _FORMAT_OF_RECORD:
                excerpt = Excerpt.decode(header, from_hex(_member(value, "excerpt", str)))
                is_alone = len(excerpt.rows) == 1 and blob is None
                _require(is_alone, "it does not show exactly one record", "excerpt")
                message = replace(message, _excerpt=excerpt)
                if value.get("proof") is None:
                    return message
            if stated == _FORMAT_WITHOUT_TREE:
                storage = _optional(value, "storage", dict)
                return message if storage is None else replace(message, _storage=_storage(storage))
            place = _member(value, "proof", dict)
            return replace(
                message,
                inclusion=_inclusion(header.namespace_id, place),
                root=from_hex(_member(place, "root", str), c.HASH_BYTES),
                receipts=tuple(
                    ServedCopy(_member(each, "relay", str), _optional(each, "receivedAt", int))
                    for each in _member(value, "receipts", list)
                ),
            )
        except HeaderError as error:
            raise ProofError(error.what, where="header") from error
        except ValueError as error:
            raise ProofError(f"this is not a proof: {error}") from error


def _inclusion(namespace: bytes, place: dict[str, Any]) -> InclusionProof:
    day, count, index = (_member(place, name, int) for name in ("day", "count", "index"))
    _require(0 <= day <= _LAST_DAY and count <= c.MAX_U64, "a number is out of range", "proof")
    nodes = _member(place, "path", list)
    _require(all(isinstance(node, str) for node in nodes), "a tree node is not text", "proof.path")
    path = tuple(from_hex(node, c.HASH_BYTES) for node in nodes)
    return InclusionProof(namespace=namespace, day=day, count=count, index=index, path=path)


def _storage(value: dict[str, Any]) -> BatchReceipts:
    ids, receipts = _member(value, "contentIds", list), _member(value, "receipts", list)
    _require(len(receipts) <= REPLICAS_MAX, "there are too many receipts", "storage")
    try:
        # The signed statement joins these, so other lengths would shift bytes between them.
        return BatchReceipts(
            from_hex(_member(value, "nonce", str), NONCE_BYTES),
            [from_hex(each, c.HASH_BYTES) for each in ids],
            [StorageReceipt.of(each) for each in receipts],
        )
    except (AttributeError, KeyError, OverflowError, TypeError, ValueError) as error:
        raise ProofError("the storage receipts are malformed", where="storage") from error


def _member[T](value: object, name: str, kind: type[T]) -> T:
    found = value.get(name) if isinstance(value, dict) else None
    if not isinstance(found, kind) or isinstance(found, bool):
        raise ProofError(f"a member of type {kind.__name__} is missing", where=name)
    return found


def _optional[T](value: dict[str, Any], name: str, kind: type[T]) -> T | None:
    return None if value.get(name) is None else _member(value, name, kind)


def _require(holds: bool, fault: str, where: str) -> None:
    if not holds:
        raise ProofError(fault, where=where)
