"""What a node remembers of its only copies over a restart.

The store has the messages, so the file only says in which periods they are unconfirmed. A file
that is a moment old is safe: it makes the node ask about more messages, not fewer.
"""

import json
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from luxrelay.base.os.files import read_bounded, write_whole
from luxrelay.base.parsing.text import parse_json
from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.node.core.log import field_log
from luxrelay.node.mesh.only_copies.table import OnlyCopy
from luxrelay.node.store import RelayStore

log = field_log(logging.getLogger("luxrelay.node._health"))

ONLY_COPIES_FILE: Final = "only-copies.json"
_FILE_BYTES_MAX: Final = 8 * 1024 * 1024
"""Enough for a topic for each entry of a full table."""
_PAGE_ROWS: Final = 1_000
_PAGES_MAX: Final = 1_000


class Unconfirmed(NamedTuple):
    """How many messages of a topic were unconfirmed, and when the first and the last came."""

    messages: int
    first_ms: int
    last_ms: int


class SavedCopies(NamedTuple):
    """The content of the file; times are Unix milliseconds."""

    since_ms: int
    """What was received before this is confirmed, counted in ``lost``, or within ``topics``."""
    lost: int = 0
    lost_ms: int = 0
    topics: Mapping[NamespaceId, Unconfirmed] = MappingProxyType({})


def load(path: Path) -> SavedCopies | None:
    """Return what an earlier run has saved; of a damaged file, that any message may be affected."""
    try:
        saved = parse_json(read_bounded(path, _FILE_BYTES_MAX))
        topics = {
            NamespaceId(bytes.fromhex(topic)): Unconfirmed(*map(_number, row))
            for topic, row in saved["topics"].items()
        }
        since_ms, lost, lost_ms = (_number(saved[x]) for x in ("since_ms", "lost", "lost_ms"))
        return SavedCopies(since_ms, lost, lost_ms, topics)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, KeyError, TypeError, AttributeError, OverflowError) as error:
        log(logging.WARNING, "the file of only copies is unreadable", error=str(error))
        return SavedCopies(0)


def _number(value: Any) -> int:
    return min(max(0, int(value)), 2**53)


def save(path: Path, saved: SavedCopies) -> None:
    """Replace the file; raises `OSError`."""
    topics = {topic.hex(): list(row) for topic, row in saved.topics.items()}
    write_whole(path, json.dumps({"version": 1, **saved._asdict(), "topics": topics}).encode())


def recover(
    saved: SavedCopies,
    rows: Iterable[tuple[NamespaceId, OnlyCopy]],
    is_stored: Callable[[OnlyCopy], bool],
) -> tuple[list[tuple[NamespaceId, OnlyCopy]], int]:
    """Return the rows to follow again, and how many unconfirmed messages have left no row.

    A topic's period may also have confirmed messages. Peers confirm those again, unless they have
    expired, so no more expired ones are taken than the topic had unconfirmed.
    """
    taken, found = [], Counter[NamespaceId]()
    for topic, entry in rows:
        period = saved.topics.get(topic)
        if period is not None and period.first_ms <= entry.received_ms <= period.last_ms:
            found[topic] += 1
            if found[topic] <= period.messages or is_stored(entry):
                taken.append((topic, entry))
        elif entry.received_ms >= saved.since_ms:
            taken.append((topic, entry))
    return taken, sum(max(0, x.messages - found[topic]) for topic, x in saved.topics.items())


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
