"""Pages of records, from pages of the signed messages that hold them. No I/O."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from operator import gt, lt
from typing import Final

from luxrelay.archive.query.answers import PLACE_BYTES, AnswerPlace, ArchivedMessage
from luxrelay.bus.records.pack import INDEX_BYTES

FIRST_BYTES: Final = 1024 * 1024
"""Payloads that a page reads at first; it doubles that until it has enough records."""
_READ_BYTES_MAX: Final = 64 * FIRST_BYTES


def split_cursor(cursor: bytes) -> tuple[AnswerPlace | None, int | None]:
    """Return the message of a cursor, and the index if it ends within a pack; raises as a place."""
    if len(cursor) == PLACE_BYTES + INDEX_BYTES:
        return AnswerPlace.decode(cursor[:-INDEX_BYTES]), int.from_bytes(cursor[-INDEX_BYTES:])
    return AnswerPlace.decode(cursor) if cursor else None, None


def cursor_after(record: ArchivedMessage) -> bytes:
    """Return the cursor that continues behind a record or a plain message."""
    place = record.place._replace(content_id=record.pack_id).encode()
    return place + record.index.to_bytes(INDEX_BYTES) if record.is_packed else place


def in_portions(
    places: Sequence[tuple[AnswerPlace, int]],
    read: Callable[[Sequence[AnswerPlace]], Iterable[ArchivedMessage]],
) -> Iterator[ArchivedMessage]:
    """Yield the messages at places with their sizes; one pack may already fill a page."""
    room = FIRST_BYTES
    while places:
        count = max(1, sum(total <= room for total in accumulate(size for _, size in places)))
        yield from read([place for place, _ in places[:count]])
        places, room = places[count:], min(2 * room, _READ_BYTES_MAX)


def records_behind(
    messages: Iterable[ArchivedMessage], cursor: bytes, *, descending: bool
) -> Iterator[ArchivedMessage]:
    """Yield the records of some messages in the page's order, without those up to a cursor."""
    after, index = split_cursor(cursor)
    follows = lt if descending else gt
    for message in messages:
        records = message._records(descending=descending)  # noqa: SLF001
        if index is not None and message.place == after:
            records = (each for each in records if follows(each.index, index))
        yield from records
