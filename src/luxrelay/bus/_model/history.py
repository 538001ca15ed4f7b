"""The order of a topic's history, which relays and clients share."""

from __future__ import annotations

from typing import Final

from luxrelay.bus import MsgHeader
from luxrelay.bus import constants as c

HISTORY_LIMIT_DEFAULT: Final = 50
CURSOR_BYTES: Final = 8 + c.NAMESPACE_BYTES + 8 + c.HASH_BYTES


def cursor_of(header: MsgHeader, index: int | None = None) -> str:
    """Return timestamp, lane, sequence and content id in hex; cursors sort as their messages do.

    A record's cursor is that of its pack's header, followed by its index.
    """
    lane, content = header.namespace_id.hex(), header.content_id.hex()
    cursor = f"{header.timestamp:016x}{lane}{header.seq:016x}{content}"
    return cursor if index is None else f"{cursor}{index:04x}"
