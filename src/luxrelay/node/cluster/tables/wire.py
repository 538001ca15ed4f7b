"""The frames by which a relay reads a peer's tables. Each request gets one answer; both are JSON.

=========================  ====================================================================
request                    answer
=========================  ====================================================================
``since``: a revision      ``tables``: the names of those that have changed after it;
                           ``revision``; ``more``
``topic``, ``cursor``,     ``entries``: number, content id and records of each; ``erased``;
``lostMs``                 ``cursor``; ``restart``; ``more``; ``start``; ``lostMs``
``topic``, ``numbers``     ``entries``: header, content, whether that is an excerpt, and
                           records; ``looked``: how many of the numbers that answers
=========================  ====================================================================

``start`` is a `TableStart`, or null without a table. ``lostMs`` is the newest date that the
sender's log had lost when its table began, and 0 for a partner. Relays of 0.9.0 send neither.
"""

from base64 import b64decode, b64encode
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import ContentId, MsgHeader
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.tables.keyed import KEY_HASH_BYTES, ORDER_BYTES
from luxrelay.bus.tables.page import parse_bitmap
from luxrelay.errors import HeaderError
from luxrelay.node.store.tables.feed import FeedEntry, FeedPage
from luxrelay.node.store.tables.start import TableStart
from luxrelay.node.store.tables.topic_table import TableEntry

TABLES: Final = "/lux/relay/tables/1.0.0"
REQUEST_BYTES_MAX: Final = 64 * 1024
ANSWER_BYTES_MAX: Final = 8 * 1024 * 1024
"""A page and the largest message, in base64."""
REFUSED: Final = b'"refused"'
MALFORMED: Final = (ValueError, TypeError, KeyError, AttributeError, HeaderError)
"""What the readers here raise."""


class ListedEntry(NamedTuple):
    """An entry of a peer's feed, without its message."""

    number: int
    content_id: ContentId
    records: int


class Listing(NamedTuple):
    """A page of a peer's feed."""

    entries: Sequence[ListedEntry]
    erased: Sequence[tuple[bytes, bytes]]
    """The hashes of keys, and up to which order."""
    cursor: str
    restart: bool
    more: bool
    start: TableStart | None
    lost_ms: int


def listing_json(page: FeedPage, start: TableStart | None, lost_ms: int) -> dict[str, Any]:
    """Return the answer that `listing_of` reads."""
    return {
        "entries": [
            [x.number, MsgHeader.decode(x.header).content_id.hex(), f"{x.records:x}"]
            for x in page.entries
        ],
        "erased": [[name.hex(), marks.floor.hex()] for name, marks in page.marks if marks.floor],
        "restart": page.restart,
        "cursor": page.cursor.hex(),
        "more": page.more,
        "start": None if start is None else start.to_json(),
        "lostMs": lost_ms,
    }


def listing_of(answer: Any) -> Listing:
    """Return a page of a feed."""
    entries = [
        ListedEntry(int(number), ContentId(from_hex(name, HASH_BYTES)), parse_bitmap(records))
        for number, name, records in answer["entries"]
    ]
    erased = [(from_hex(x, KEY_HASH_BYTES), from_hex(y, ORDER_BYTES)) for x, y in answer["erased"]]
    flags = answer["restart"] is True, answer["more"] is True
    # A table of 0.9.0 has no start, and all its entries count.
    stated = answer.get("start", [0, 0] if entries else None)
    start = None if stated is None else TableStart.from_json(stated)
    lost_ms = int(answer.get("lostMs", 0))
    return Listing(entries, erased, str(answer["cursor"]), *flags, start, lost_ms)


def entries_json(entries: Sequence[FeedEntry], looked: int) -> dict[str, Any]:
    """Return the answer that `entries_of` reads."""
    listed = [
        [x.header.hex(), b64encode(x.content).decode(), x.is_excerpt, f"{x.records:x}"]
        for x in entries
    ]
    return {"entries": listed, "looked": looked}


def entries_of(answer: Any) -> tuple[list[TableEntry], int]:
    """Return entries, not verified, and how many of the numbers they answer."""
    entries = [
        TableEntry(
            MsgHeader.decode(from_hex(header)),
            b64decode(content, validate=True),
            is_excerpt is True,
            parse_bitmap(records),
        )
        for header, content, is_excerpt, records in answer["entries"]
    ]
    return entries, max(1, int(answer["looked"]))
