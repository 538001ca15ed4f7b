"""The order of a topic's history, which relays and clients share."""

import re
from typing import Final

from luxrelay.bus import MsgHeader
from luxrelay.bus import constants as c
from luxrelay.bus.records.order import message_order, record_order

HISTORY_LIMIT_DEFAULT: Final = 50
CURSOR_BYTES: Final = 8 + c.NAMESPACE_BYTES + 8 + c.HASH_BYTES
CURSOR: Final = re.compile(f"([0-9a-f]{{{2 * CURSOR_BYTES}}})([0-9a-f]{{4}})?")
"""Its groups are the cursor of a signed message and, for a record, the index."""


def cursor_of(header: MsgHeader, index: int | None = None) -> str:
    """Return timestamp, lane, sequence and content id in hex; cursors sort as their messages do.

    A record's cursor is that of its pack's header, followed by its index.
    """
    return (message_order(header) if index is None else record_order(header, index)).hex()


def cursor_after(cursor: str) -> str:
    """Return the cursor below which a message, or a record of a pack, is the newest."""
    signed, index = cursor[: 2 * CURSOR_BYTES], cursor[2 * CURSOR_BYTES :]
    return f"{signed}{int(index or '0', 16) + 1:04x}"


def place_text(seq: int, index: int | None) -> str:
    """Name a message by its sequence, and a record also by its index in that pack."""
    return f"message {seq}" if index is None else f"record {index} of message {seq}"


def whole_bound(cursor: str, index: int) -> str:
    """Return the cursor below which the signed messages have all that precedes a record."""
    if not index:
        return cursor
    digits = len(cursor)
    return f"{min(int(cursor, 16) + 1, 16**digits - 1):0{digits}x}"
