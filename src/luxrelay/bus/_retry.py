"""The messages of which a retry is a copy, named so that every erasure order can match them. Pure.

Source: docs/reference/wire-formats.md.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from luxrelay.bus._envelope import RETRY_MARKS, MessageEnvelope, read_envelope
from luxrelay.bus.header import MsgHeader

ORIGINALS_MAX: Final = 16
"""Of one retry: the sender's own message, and the latest retries of it."""
_TEXT: Final = re.compile(r"([0-9a-f]{64}):" * 2 + r"([0-9a-f]{40}):" * 2 + r"([0-9]{1,20})")


class Original(NamedTuple):
    """A message in the topic of its retry; the fields are those of its header."""

    content_id: bytes
    message_id: bytes
    namespace_id: bytes
    sender_address: bytes
    timestamp: int


def originals_after(header: MsgHeader, envelope: MessageEnvelope) -> tuple[str, ...]:
    """Return `MessageEnvelope.originals` for the retry of a message, which may be a retry too."""
    ids = header.content_id, header.message_id, header.namespace_id, header.sender_address
    own = ":".join([*(each.hex() for each in ids), str(header.timestamp)])
    first, *later = *filter(_TEXT.fullmatch, envelope.originals), own
    return first, *later[1 - ORIGINALS_MAX :]


def is_private_retry(blob: bytes | None) -> bool:
    """Return whether a blob is a retry, which stays within its firm whenever it was made."""
    return bool(blob and blob.startswith(RETRY_MARKS) and read_envelope(blob))


def originals_of(blob: bytes) -> list[Original]:
    """Return what a blob says it is a retry of, the earliest first; nothing is verified."""
    found = read_envelope(blob)
    matches = map(_TEXT.fullmatch, found[0].originals[:ORIGINALS_MAX] if found else ())
    fields = (each.groups() for each in matches if each)
    return [Original._make([*map(bytes.fromhex, ids), int(time)]) for *ids, time in fields]
