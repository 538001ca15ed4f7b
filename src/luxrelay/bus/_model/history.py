"""The order of a topic's history, which relays and clients share."""

from __future__ import annotations

from typing import Final

from luxrelay.bus import MsgHeader
from luxrelay.bus import constants as c

HISTORY_LIMIT_DEFAULT: Final = 50
CURSOR_BYTES: Final = 8 + c.NAMESPACE_BYTES + 8 + c.HASH_BYTES


def cursor_of(header: MsgHeader) -> str:
    """Return timestamp, lane, sequence and content id in hex; cursors sort as their messages do."""
    lane, content = header.namespace_id.hex(), header.content_id.hex()
    return f"{header.timestamp:016x}{lane}{header.seq:016x}{content}"
