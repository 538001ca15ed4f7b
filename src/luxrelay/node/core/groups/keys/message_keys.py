"""Reads the keys of a message, and its place among the messages of those keys; no I/O.

A group keeps only the hashes of keys, so an erasure has nothing to remove from its files.
"""

from collections.abc import Callable, Iterator
from typing import Final

from luxrelay.bus import MsgHeader
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.model.groups import hashes_of
from luxrelay.bus.records.envelope import MessageEnvelope, read_envelope
from luxrelay.bus.records.order import message_order
from luxrelay.bus.records.stored_records import may_be_pack
from luxrelay.node.core.groups.jobs.labels import Labels, labels_of
from luxrelay.node.core.groups.values import (
    TIME_MS_MAX,
    KeyEntry,
    MessageKeys,
    Park,
)
from luxrelay.node.store import StoredMessage

_RETRY: Final = b"\0"
_OWN: Final = b"\1"
"""One of these follows, so that a retry goes before the later records of its job's pack."""


def keys_of(
    message: StoredMessage,
    park_of: Callable[[str], Park | None],
    *,
    per_sender: bool,
    labels: Labels | None = None,
) -> MessageKeys | None:
    """Return None for a message without keys; ``park_of`` takes the id of a letter, in hex."""
    if not may_be_pack(message):
        return None
    header = message.header
    found = read_envelope((message.blob or b"")[: header.blob_len])
    envelope = MessageEnvelope() if found is None else found[0]
    # Anybody can name an original, but only readers of the dead letters know the id of one.
    for park in filter(None, map(park_of, envelope.letters)):
        # The real retry shows that id to all, and is stored before the release.
        if park.released_ms and header.timestamp > park.released_ms + LIVE_TOLERANCE_MS:
            continue
        return MessageKeys(park.place + _RETRY + message_order(header), {0: park.key}, has_run=True)
    scope = header.sender_address if per_sender else b""
    indexes, _, texts = labels_of(message) if labels is None else labels
    if not indexes:
        indexes, texts = [0], [envelope.key or ""]
    distinct = set(texts)
    hashes = dict(zip(distinct, hashes_of(distinct, scope), strict=True))
    keys = {index: hashes[text] for index, text in zip(indexes, texts, strict=True) if text}
    return MessageKeys(_place(header, envelope.delay_ms), keys, envelope.retry) if keys else None


def _place(header: MsgHeader, delay_ms: int) -> bytes:
    """Count from the end of a delay, or a reminder for next week would hold its key until then."""
    time_ms = min(header.timestamp, TIME_MS_MAX) + delay_ms
    return time_ms.to_bytes(8) + message_order(header)[8:] + _OWN


def time_of(place: bytes) -> int:
    """Return the timestamp with which a place begins."""
    return int.from_bytes(place[:8])


def entries_of(found: MessageKeys, unfinished: int, timed: int = 0) -> Iterator[KeyEntry]:
    """Yield one entry for each key of some records; those in ``timed`` wait for a time."""
    seen = set[bytes]()
    for index, key in found.keys.items():
        if unfinished >> index & 1 and key not in seen:
            seen.add(key)
            yield KeyEntry(key, found.place, bool(timed >> index & 1))
