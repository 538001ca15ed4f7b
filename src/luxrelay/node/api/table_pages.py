"""Encodes the pages of a table, for every transport."""

from luxrelay.bus.tables.page import ErasedKey, PageEntry, TablePage
from luxrelay.node.api.http.messages import message_bytes
from luxrelay.node.core.tables import TableAnswer
from luxrelay.node.store import StoredMessage
from luxrelay.node.store.tables.feed import FeedEntry


def page_of(answer: TableAnswer) -> TablePage:
    """Return what a reader gets."""
    feed = answer.page
    return TablePage(
        entries=[
            PageEntry(message_bytes(message_of(each), answer.topic), each.records)
            for each in feed.entries
        ],
        erased=[ErasedKey(name, marks.floor) for name, marks in feed.marks if marks.floor],
        repeats=feed.repeats,
        cursor=feed.cursor.hex(),
        restart=feed.restart,
        more=feed.more,
        incomplete=answer.incomplete,
        firm=answer.firm,
    )


def message_of(entry: FeedEntry) -> StoredMessage:
    """Return an entry's message; it has no times of arrival and expiry."""
    if entry.is_excerpt:
        return StoredMessage(entry.header, None, 0, 0, excerpt=entry.content)
    return StoredMessage(entry.header, entry.content, 0, 0)
