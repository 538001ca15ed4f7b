"""Messages in HTTP bodies and WebSocket frames, as JSON and as bytes.

JSON writes bytes as lower-case 0x hex and blobs as base64; a header has the form of LP-6411 §4.2.
The binary layouts are big-endian:

    publish   parent 20 (zeros: the header's own namespace) ‖ headerLen u16 ‖ blobLen u32
              ‖ header ‖ blob, one or more; with 2^31 added to blobLen ‖ sidecarLen u32 ‖ sidecar
    message   flags u8 (1 the blob is stored, 2 late, 4 regressed, 8 completes, 16 the sidecar is
              stored, 32 contested, 64 an excerpt is in the blob's place) ‖ parent 20
              ‖ receivedAt u64 ‖ expiresAt u64 ‖ headerLen u16 ‖ blobLen u32 ‖ header ‖ blob

Source: docs/reference/http.md; LP-6411 §4.2; decisions H34, P22, P35, P40.
"""

import struct
from base64 import b64encode
from collections.abc import Collection, Sequence
from typing import Any, Final

from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus import NamespaceId, message_id
from luxrelay.bus.answers import Gap
from luxrelay.bus.finality import FinalityState
from luxrelay.errors import GatewayError
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.store import StoredMessage
from luxrelay.sync.messages import QuotaUse

_ITEM: Final = struct.Struct(">20sHI")
_RECORD: Final = struct.Struct(">B20sQQHI")
HELD: Final = 1
LATE: Final = 2
REGRESSED: Final = 4
COMPLETES: Final = 8
SIDECAR_HELD: Final = 16
CONTESTED: Final = 32
EXCERPT: Final = 64
_WITH_SIDECAR: Final = 1 << 31
"""Added to the length of a blob, 2 MiB at most, that a sidecar follows."""
_U32: Final = struct.Struct(">I")


def message_json(
    message: StoredMessage,
    parent: NamespaceId,
    *,
    late: bool = False,
    completes: bool = False,
    contested: bool = False,
) -> dict[str, Any]:
    """Return a stored message as JSON."""
    header = message.header
    shown: dict[str, Any] = {
        "header": header.to_json(),
        "parentId": to_hex(parent),
        "messageId": to_hex(message_id(header.namespace_id, header.seq)),
        "contentId": to_hex(header.content_id),
        "sender": to_hex(header.sender_address),
        "epoch": header.epoch,
        "blob": None if message.blob is None else b64encode(message.blob).decode(),
        "receivedAt": message.received_at,
        "expiresAt": message.expires_at,
        "finality": FinalityState(message.finality).name.lower(),
    }
    if message.excerpt:
        shown["excerpt"] = b64encode(message.excerpt).decode()
    if header.tfhe_sidecar is not None:
        shown["sidecarHeld"] = message.sidecar_len > 0
    if message.regressed:
        shown["regressed"] = True
    if late:
        shown["late"] = True
    if completes:
        shown["completes"] = True
    if contested:
        shown["contested"] = True
    return shown


def message_bytes(
    message: StoredMessage,
    parent: NamespaceId,
    *,
    late: bool = False,
    completes: bool = False,
    contested: bool = False,
) -> bytes:
    """Return a stored message as bytes."""
    body = message.blob or message.excerpt
    flags = (
        (0 if message.blob is None else HELD)
        | (EXCERPT if message.excerpt else 0)
        | (LATE if late else 0)
        | (REGRESSED if message.regressed else 0)
        | (COMPLETES if completes else 0)
        | (CONTESTED if contested else 0)
        | (SIDECAR_HELD if message.sidecar_len else 0)
    )
    head = _RECORD.pack(
        flags,
        parent,
        message.received_at,
        message.expires_at,
        len(message.header_bytes),
        len(body),
    )
    return b"".join((head, message.header_bytes, body))


def excerpt_gap_json(message: StoredMessage, parent: NamespaceId, encoded: bytes) -> dict[str, Any]:
    """Return the event for a partly erased pack, whose `message_bytes` are ``encoded``.

    A reader that knows no excerpts would wait for the blob, so it sees the whole pack as erased.
    """
    lane, seq = message.namespace_id, message.seq
    gap = Gap(lane, seq, seq, "evicted", None, parent, erased=True)
    return {"type": "gap", **gap.to_json(), "rest": b64encode(encoded).decode()}


def quota_json(use: QuotaUse) -> dict[str, Any]:
    """Return what was counted of a quota as JSON."""
    return {
        "account": to_hex(use.account),
        "charged": use.charged,
        "messagesLimit": use.messages_limit,
        "bytesLimit": use.bytes_limit,
        "messagesUsed": use.messages_used,
        "bytesUsed": use.bytes_used,
        "expiresMs": use.expires_ms,
    }


def batch_of_bytes(body: bytes | memoryview, items_max: int) -> Batch:
    """Return the messages of a publish body.

    Raises:
        GatewayError: it is cut off, empty or holds too many.

    """
    batch, count, position = Batch(), 0, 0
    while position < len(body):
        if (count := count + 1) > items_max:
            raise too_many_items(items_max)
        if len(body) - position < _ITEM.size:
            raise GatewayError("the body ends inside a message", where=f"byte {position}")
        parent, header_len, blob_len = _ITEM.unpack_from(body, position)
        begin = position + _ITEM.size
        middle = begin + header_len
        end = position = middle + (blob_len & ~_WITH_SIDECAR)
        sidecar = b""
        if blob_len & _WITH_SIDECAR:
            start = end + _U32.size
            position = start + int.from_bytes(body[end:start], "big")
            sidecar = bytes(body[start:position])
        if position > len(body):
            raise GatewayError("the body ends inside a message", where=f"byte {begin}")
        header, blob = bytes(body[begin:middle]), bytes(body[middle:end])
        batch.add_published(header, blob, parent if any(parent) else b"", sidecar)
    if not count:
        raise GatewayError("there is no message", where="body")
    return batch


def too_many_items(items_max: int) -> GatewayError:
    """Return the refusal of a publish with too many messages."""
    return GatewayError(f"more than {items_max} messages", where="messages", code="gateway.size")


def records(
    messages: Sequence[tuple[StoredMessage, NamespaceId]],
    contested: Collection[tuple[NamespaceId, int]] = (),
) -> bytes:
    """Return messages as bytes, one after the other; those of some slots are marked."""
    return b"".join(
        message_bytes(x, parent, contested=bool(contested) and (x.namespace_id, x.seq) in contested)
        for x, parent in messages
    )
