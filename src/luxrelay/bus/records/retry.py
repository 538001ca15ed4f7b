"""The messages of which a retry is a copy, named so that every erasure order can match them. Pure.

Only `group retry` up to 0.9.0 makes such messages; a group now runs the original itself.

Source: docs/reference/wire-formats.md.
"""

import re
from typing import Final, NamedTuple

from luxrelay.bus.header import MsgHeader
from luxrelay.bus.records.envelope import RETRY_MARKERS, read_envelope
from luxrelay.bus.records.pack import record_id

ORIGINALS_MAX: Final = 16
"""The most originals that a retry names: the sender's own message, and its latest retries."""
_TEXT: Final = re.compile(r"([0-9a-f]{64}):" * 2 + r"([0-9a-f]{40}):" * 2 + r"([0-9]{1,20})")


class Original(NamedTuple):
    """A message in the topic of its retry; the fields are those of its header."""

    content_id: bytes
    message_id: bytes
    namespace_id: bytes
    sender_address: bytes
    timestamp: int


def original_of(header: MsgHeader, index: int | None = None) -> Original:
    """Return a message, or with an index that record of a pack."""
    content_id = header.content_id if index is None else record_id(header.content_id, index)
    place = header.message_id, header.namespace_id
    return Original(content_id, *place, header.sender_address, header.timestamp)


def is_marked_retry(blob: object) -> bool:
    """Return whether a blob begins as a retry does, which is all that a check of seals asks.

    Unlike `is_private_retry`, it does not parse the envelope. A payload that is left out shows
    nothing, and a retry has no excerpt.
    """
    return isinstance(blob, bytes) and blob.startswith(RETRY_MARKERS)


def is_private_retry(blob: bytes | None) -> bool:
    """Return whether a blob is a retry, which stays within its firm whenever it was made."""
    return bool(blob and blob.startswith(RETRY_MARKERS) and read_envelope(blob))


def originals_of(blob: bytes) -> list[Original]:
    """Return what a blob says it is a retry of, the earliest first; nothing is verified."""
    found = read_envelope(blob)
    matches = map(_TEXT.fullmatch, found[0].originals[:ORIGINALS_MAX] if found else ())
    fields = (each.groups() for each in matches if each)
    return [Original._make([*map(bytes.fromhex, ids), int(time)]) for *ids, time in fields]
