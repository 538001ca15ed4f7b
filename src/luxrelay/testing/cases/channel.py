"""Vectors of a channel's framing: segments, SDS messages, the Bloom filter and encryption."""

from collections.abc import Callable, Iterator
from typing import Final

from nacl.bindings import crypto_aead_xchacha20poly1305_ietf_encrypt as seal

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.channel.bloom import RollingBloom
from luxrelay.channel.encryption import SharedKeyEncryption
from luxrelay.channel.params import SegmentationConfig, SegmentRevision
from luxrelay.channel.segments import Segment, split
from luxrelay.channel.wire import HistoryEntry, SdsMessage, content_id
from luxrelay.errors import ChannelWireError, CipherError, SegmentError
from luxrelay.testing.cases.case import Case, Json

_KEY: Final = bytes(range(32))
_NONCE: Final = bytes(range(100, 124))
_REFUSED: Final = {"wellFormed": False}


def files() -> Iterator[tuple[str, list[Case]]]:
    """Yield the files."""
    (segment,) = split(b"hello", SegmentationConfig())
    name, earlier = content_id("alice", 1, segment), HistoryEntry("ab" * 32, b"\x07" * 32, "bob")

    def sds(**fields: object) -> bytes:
        message = SdsMessage(sender_id="alice", message_id=name, channel_id="room", **fields)  # type: ignore[arg-type]
        return message.encode()

    content = sds(lamport_timestamp=1_704_067_200_000, causal_history=(earlier,), content=segment)
    sealed = _NONCE + seal(content, b"room", _NONCE, _KEY)
    valid = [
        *_splits(),
        Case("a segment", {"segment": to_hex(segment), "revision": "C"}, {"index": 0}),
        Case("a content message", {"sds": to_hex(content)}, {"content": to_hex(segment)}),
        Case("an unknown field", {"sds": to_hex(content + b"\xf0\x01\x05")}, {"wellFormed": True}),
        Case(
            "a sync message that asks for repair",
            {
                "sds": to_hex(
                    sds(lamport_timestamp=5, bloom_filter=bytes(8), repair_request=(earlier,))
                )
            },
            {"content": None},
        ),
        Case("an ephemeral message", {"sds": to_hex(sds(content=b"typing"))}, {"lamport": None}),
        Case("positions in the Bloom filter", {"bloomOf": name}, {}),
        Case("an encrypted message", _encrypted(sealed), {"plaintext": to_hex(content)}),
    ]
    yield "valid-frames", valid
    beyond = Segment(payload_hash=bytes(32), payload_length=1, index=1, data_count=1)
    refused: dict[str, Json] = {
        "a segment that is cut": {"segment": to_hex(segment[:-1]), "revision": "C"},
        "an index beyond the count": {
            "segment": to_hex(beyond.encode(SegmentRevision.C)),
            "revision": "C",
        },
        "a message that is cut": {"sds": to_hex(content[:-1])},
        "neither clock nor content": {"sds": to_hex(sds())},
        "an id that is not UTF-8": {"sds": to_hex(content + b"\x0a\x01\xff")},
        "a changed ciphertext": _encrypted(sealed[:-1] + bytes([sealed[-1] ^ 1])),
        "another channel": _encrypted(sealed) | {"channelId": "other"},
    }
    yield "reject-frames", [Case(title, given, _REFUSED) for title, given in refused.items()]


def _splits() -> Iterator[Case]:
    for revision in "BC":
        for name, size, parity in (("no bytes", 0, 0), ("pieces", 300, 0), ("parity", 700, 0.5)):
            given = {
                "payload": to_hex(bytes(each % 251 for each in range(size))),
                "revision": revision,
                "segmentSize": 256,
                "parityRate": parity,
            }
            yield Case(f"{name} in revision {revision}", given, {})


def _encrypted(frame: bytes) -> Json:
    return {"encrypted": to_hex(frame), "key": to_hex(_KEY), "channelId": "room"}


def _split(given: Json) -> Json:
    config = SegmentationConfig(
        revision=SegmentRevision[given["revision"]],
        segment_size_bytes=given["segmentSize"],
        enable_reed_solomon=bool(given["parityRate"]),
        parity_rate=given["parityRate"],
    )
    return {"segments": [to_hex(each) for each in split(from_hex(given["payload"]), config)]}


def _segment(given: Json) -> Json:
    config = SegmentationConfig(revision=SegmentRevision[given["revision"]])
    found = Segment.decode(from_hex(given["segment"]), config)
    return {
        "payloadHash": to_hex(found.payload_hash),
        "payloadLength": found.payload_length,
        "index": found.index,
        "dataCount": found.data_count,
        "parityCount": found.parity_count,
        "isParity": found.is_parity,
        "payload": to_hex(found.payload),
    }


def _sds(given: Json) -> Json:
    def optional(value: bytes | None) -> str | None:
        return None if value is None else to_hex(value)

    def entries(found: tuple[HistoryEntry, ...]) -> list[list[str | None]]:
        return [[x.message_id, optional(x.retrieval_hint), x.sender_id] for x in found]

    message = SdsMessage.decode(from_hex(given["sds"]))
    return {
        "senderId": message.sender_id,
        "messageId": message.message_id,
        "channelId": message.channel_id,
        "lamport": message.lamport_timestamp,
        "causalHistory": entries(message.causal_history),
        "bloomFilter": optional(message.bloom_filter),
        "repairRequest": entries(message.repair_request),
        "content": optional(message.content),
    }


def _bloom(given: Json) -> Json:
    marks = RollingBloom(10_000, 0.001).marks(given["bloomOf"])
    return {"marks": [list(each) for each in marks]}


def _decrypt(given: Json) -> Json:
    hook = SharedKeyEncryption(from_hex(given["key"]), given["channelId"].encode())
    return {"plaintext": to_hex(hook.decrypt(from_hex(given["encrypted"])))}


_ANSWERS: Final[dict[str, Callable[[Json], Json]]] = {
    "payload": _split,
    "segment": _segment,
    "sds": _sds,
    "bloomOf": _bloom,
    "encrypted": _decrypt,
}


def answer(given: Json) -> Json:
    """Return what the one layer that ``given`` names makes of it."""
    (name,) = _ANSWERS.keys() & given.keys()
    try:
        return {"wellFormed": True, **_ANSWERS[name](given)}
    except SegmentError, ChannelWireError, CipherError:
        return dict(_REFUSED)
