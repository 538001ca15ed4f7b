"""What a node remembers of its only copies over a restart.

The store has the messages, so the file only says from when on they may be unconfirmed. A file that
is a moment old is therefore safe: it makes the node ask about more messages, not fewer.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from luxrelay._mesh.only_copies.table import OnlyCopy
from luxrelay._os.files import read_bounded, write_whole
from luxrelay._parsing.text import parse_json
from luxrelay._relay.log import field_log
from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.store import RelayStore

log = field_log(logging.getLogger("luxrelay.node._health"))

ONLY_COPIES_FILE: Final = "only-copies.json"
_FILE_BYTES_MAX: Final = 1024
_PAGE_ROWS: Final = 1_000
_PAGES_MAX: Final = 1_000


class SavedCopies(NamedTuple):
    """The content of the file; times are Unix milliseconds."""

    since_ms: int
    """Every message that was received before this is confirmed, or counted in ``lost``."""
    held: int = 0
    lost: int = 0
    lost_ms: int = 0


def load(path: Path) -> SavedCopies | None:
    """Return what an earlier run has saved; of a damaged file, that any message may be affected."""
    try:
        saved = parse_json(read_bounded(path, _FILE_BYTES_MAX))
        return SavedCopies(*(min(max(0, int(saved[x])), 2**53) for x in SavedCopies._fields))
    except FileNotFoundError:
        return None
    except (OSError, ValueError, KeyError, TypeError, OverflowError) as error:
        log(logging.WARNING, "the file of only copies is unreadable", error=str(error))
        return SavedCopies(0)


def save(path: Path, saved: SavedCopies) -> None:
    """Replace the file; raises `OSError`."""
    write_whole(path, json.dumps({"version": 1, **saved._asdict()}).encode())


def received_since(
    store: RelayStore, since_ms: int, until_ms: int
) -> Iterator[tuple[NamespaceId, OnlyCopy]]:
    """Yield topic and entry of what has not come by gossip in a period, expired or not; blocks.

    The store does not tell a client's message from one of a catch-up. Peers confirm the latter.
    """
    after = max(0, since_ms - c.LIVE_TOLERANCE_MS).to_bytes(8)
    last = (until_ms + c.LIVE_TOLERANCE_MS).to_bytes(8)
    for _ in range(_PAGES_MAX):
        keys, after = store.timeline(after, last, _PAGE_ROWS, 0)
        for topic, key in keys:
            row = store._row_of(ContentId(key[-c.HASH_BYTES :]))  # noqa: SLF001  it reads no blob
            if row is not None and not row.source and since_ms <= row.received_at <= until_ms:
                yield topic, OnlyCopy.of(MsgHeader.decode(row.header), row.received_at)
        if after == last:
            return
