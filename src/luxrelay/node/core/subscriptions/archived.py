"""Sends what an archive has of the lanes of a subscription, before their stored messages.

An archive is slow and answers for one lane, so its messages are not merged: they come lane by
lane, when a lane is first looked at.
"""

from collections.abc import Callable

import trio

from luxrelay.node.core.history.store_and_archive import StoreAndArchive
from luxrelay.node.core.subscriptions.reading import READ_BYTES
from luxrelay.node.core.subscriptions.state import SubscriptionMachine
from luxrelay.node.core.subscriptions.values import LaneRead, MergedPages, ReadPage, Reads
from luxrelay.node.store import NamespaceQuery, QueryPage


async def send_archived(
    history: StoreAndArchive,
    state: SubscriptionMachine,
    turn: Reads,
    found: MergedPages,
    *,
    limit: int,
    clock_ms: Callable[[], int],
) -> int:
    """Pass a page of the archive to ``state`` in place of ``found``; return its cost in rows.

    Returns:
        0 if the archive has nothing for these lanes; ``found`` is then still to be passed on.

    """
    for read in turn.reads:
        stored = found.pages.get(read.namespace_id)
        if stored is None or stored.head is None or (earliest := _earliest(read, stored)) is None:
            continue
        if state.lanes.cursors[read.namespace_id].has_forgotten(stored.head):
            continue  # or a sender that returns would bring its whole history again
        query = NamespaceQuery(
            namespace_id=read.namespace_id,
            from_seq=read.after,
            limit=limit,
            max_bytes=READ_BYTES,
            cursor=read.cursor,
        )
        if not history.lacks(query, earliest):
            continue
        empty = QueryPage(
            messages=[], has_more=False, next_cursor=b"", earliest_seq=earliest, last_seq=0, gaps=[]
        )
        page = await history.replay(query, empty, stored.head)
        if page.messages or page.next_cursor:
            state.lanes.put_back(each for each in turn.reads if each is not read)
            state.page(read, page._replace(next_ms=0), trio.current_time(), clock_ms())
            return 1 + len(page.messages)
        # The gap is reported now, so that the archive is asked only once.
        moved = state.skip_deleted(read, stored._replace(unanswered=page.unanswered))
        if moved and page.unanswered:  # it may take as long for the next lane
            state.lanes.put_back(turn.reads)
            return 1
    return 0


def _earliest(read: LaneRead, page: ReadPage) -> int | None:
    """Return the sequence below which the store serves nothing, if the read began below it."""
    head = page.head
    if head is None or page.first_seq == read.after + 1:
        return None
    if head.messages and read.after >= max(head.earliest_seq, page.expired_seq):
        return None
    return page.first_seq or 1 + (page.expired_seq if page.next_cursor else head.latest_seq)
