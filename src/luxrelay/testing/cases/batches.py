"""Envelope vectors of batches: signed, forged, and with broken framing.

Source: decision G43.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from luxrelay.base.parsing.wire import to_hex
from luxrelay.errors import EnvelopeError
from luxrelay.gossip import MessageType, RelayMessage, topic_for_namespace
from luxrelay.gossip.batch import ENTRIES_MAX, Entry, HeaderBatch, sign_batch
from luxrelay.gossip.envelope import header_message_id
from luxrelay.gossip.topics import TopicKind, global_topic
from luxrelay.testing.cases.case import Case, Json
from luxrelay.testing.messages import BEGIN_MS, NAMESPACE, message_line, signing_key

_RELAY: Final = signing_key(number=60)
_TOPIC: Final = topic_for_namespace("vectors", NAMESPACE)
_ENTRIES_AT: Final = 68
"""Where the first entry begins in a payload."""


def files() -> Iterator[tuple[str, list[Case]]]:
    """Yield the files."""
    entries = [(message.header.encode(), message.blob) for message in message_line(3)]
    for name, cases, formed in (("valid", _valid, True), ("reject", _broken, False)):
        found = [
            Case(case, {"batch": to_hex(data)}, {"wellFormed": formed})
            for case, data in cases(entries)
        ]
        yield f"{name}-batches", found


def _signed(entries: Sequence[Entry], topic: str = _TOPIC) -> bytes:
    return sign_batch(topic, NAMESPACE, entries, _RELAY, BEGIN_MS + 5)


def _valid(entries: list[Entry]) -> Iterator[tuple[str, bytes]]:
    yield "three messages", _signed(entries)
    yield "one message", _signed(entries[:1])
    headers = [(header, b"") for header, _ in entries]
    yield "on headers/global", _signed(headers, global_topic("vectors", TopicKind.HEADERS_GLOBAL))
    yield "an entry that is no header", _signed([entries[0], (b"\xff" * 112, b""), entries[2]])
    envelope = RelayMessage.decode(_signed(entries))
    yield "signed by another relay", envelope.signed_by(signing_key(number=61)).encode()
    reordered = RelayMessage.decode(_signed(entries[::-1])).payload
    yield "reordered after signing", replace(envelope, payload=reordered).encode()


def _broken(entries: list[Entry]) -> Iterator[tuple[str, bytes]]:
    envelope = RelayMessage.decode(_signed(entries[:2]))
    good = envelope.payload
    sizes = (0, _ENTRIES_AT - 1, _ENTRIES_AT + 3, len(good) - 1)
    for name, payload in (
        *((f"cut at {size}", good[:size]) for size in sizes),
        ("a byte after", good + b"\x00"),
        ("no entries", b"\x00\x00" + good[2:_ENTRIES_AT]),
        ("count too low", b"\x00\x01" + good[2:]),
        ("count too high", b"\x00\x03" + good[2:]),
        ("headerLen 65535", good[:_ENTRIES_AT] + b"\xff\xff" + good[_ENTRIES_AT + 2 :]),
    ):
        yield name, replace(envelope, payload=payload).signed_by(_RELAY).encode()
    yield "257 entries", _signed([(b"", b"")] * (ENTRIES_MAX + 1))
    yield "type 4", replace(envelope, type=MessageType.HEADER_WITH_BLOB).encode()


def answer(data: bytes) -> Json:
    """Return the fields of a batch's envelope; raises `EnvelopeError` if it is not one."""
    envelope = RelayMessage.decode(data)
    if envelope.type is not MessageType.HEADER_BATCH:
        raise EnvelopeError(f"type {envelope.type} is no batch")
    batch = HeaderBatch.decode(envelope.payload)
    return {
        "wellFormed": True,
        "topic": envelope.topic,
        "namespace": to_hex(batch.namespace_id),
        "source": to_hex(batch.source),
        "timestamp": batch.timestamp_ms,
        "signedBytes": to_hex(envelope.signed_bytes()),
        "signed": envelope.verify(batch.source),
        "entries": [
            {
                "header": to_hex(header),
                "blob": to_hex(blob),
                "messageId": to_hex(header_message_id(header)),
            }
            for header, blob in batch.entries
        ],
    }
