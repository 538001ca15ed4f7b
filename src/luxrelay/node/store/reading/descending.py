"""Pages of a namespace from its latest message back.

They have the messages and the gaps of the ascending pages, within the same bounds. A page reports
the gaps above its rows, and the last page also those below. Rows that have expired but are not
deleted yet are skipped. A page that uses up its row limit on those reports them as a gap, because
it cannot know whether any live message lies below.

Source: LP-6421 §4.1; decision P14.
"""

from dataclasses import replace

from luxrelay.bus import constants as c
from luxrelay.bus.seq_ranges import gaps_begin
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.namespaces import NamespaceState
from luxrelay.node.store.reading.query import (
    NamespaceQuery,
    PageBounds,
    PageScan,
    QueryPage,
    bounds_of,
    read_page,
    read_predecessor,
    take_message,
)
from luxrelay.node.store.slices import Slices


class DescendingGaps:
    """The gaps of one descending page, while its rows are met.

    Args:
        query: What is asked.
        latest_seq: Highest sequence of the namespace.
        latest_ms: Its timestamp, Unix milliseconds.

    """

    def __init__(self, query: NamespaceQuery, latest_seq: int, latest_ms: int) -> None:
        self.query = query
        top = min(query.to_seq or latest_seq, latest_seq) + 1
        self.reached = min(top, layout.read_u64(query.cursor)) if query.cursor else top
        """Everything from this sequence up has been reported."""
        self.reached_ms = latest_ms
        """Timestamp there, or a later one."""
        self.found: list[tuple[int, int]] = []
        """Ascending."""

    def opens(self, seq: int, stamp_ms: int) -> bool:
        """Return whether a gap that may lie in the query's time is above this next row."""
        return self.reached - seq > 1 and self.query.meets(stamp_ms, self.reached_ms)

    def reach(self, seq: int, stamp_ms: int) -> None:
        """Go down to the next row that is served, or to just below the end."""
        if self.opens(seq, stamp_ms):
            self.found.insert(0, (seq + 1, self.reached - 1))
        self.reached, self.reached_ms = seq, stamp_ms


def read_descending(
    slices: Slices,
    state: NamespaceState | None,
    config: RelayStoreConfig,
    query: NamespaceQuery,
    now_ms: int,
) -> QueryPage:
    """Return one descending page; arguments and errors are those of `read_page`."""
    bounds = bounds_of(config, query)
    if state is None or query.from_seq == c.MAX_U64:
        return read_page(slices, None, config, query, now_ms)
    gaps = DescendingGaps(query, state.latest, state.latest_timestamp)
    if query.cursor and query.from_time and gaps.reached < state.latest:
        there = read_predecessor(slices, state, gaps.reached + 1)
        if there and there[0] == gaps.reached:
            gaps.reached_ms = there[1]
    scan, earliest = _scan(slices, state, gaps, bounds, now_ms), state.earliest
    if not scan.more:
        # Where the served messages begin is seen from below, as every ascending reader sees it.
        lowest = replace(query, cursor=b"", limit=1, offset=0, from_time=0, to_time=0)
        earliest = read_page(slices, state, config, lowest, now_ms).earliest_seq
        begin = gaps_begin(
            earliest, row_seq=state.earliest, floor_seq=state.floor, latest_seq=state.latest
        )
        below = read_predecessor(slices, state, query.from_seq + 1) if query.to_time else None
        gaps.reach(max(query.from_seq, begin - 1), below[1] if below else 0)
    return QueryPage(
        messages=scan.messages,
        has_more=scan.more,
        next_cursor=scan.last_key[c.NAMESPACE_BYTES :] if scan.more else b"",
        earliest_seq=earliest,
        last_seq=scan.messages[-1].seq if scan.messages else 0,
        gaps=gaps.found,
    )


def _scan(
    slices: Slices, state: NamespaceState, gaps: DescendingGaps, bounds: PageBounds, now_ms: int
) -> PageScan:
    """Read rows until the page is full."""
    query, name = gaps.query, state.namespace_id
    start = layout.slot_key(name, max(query.from_seq + 1, state.earliest))
    stop = (
        name + query.cursor
        if query.cursor
        else layout.after(layout.slot_key(name, gaps.reached - 1))
    )
    scan, passed, passed_seq = PageScan(more=True), b"", 0
    for count, (key, value) in enumerate(slices.scan_back(layout.HEADERS, start, stop)):
        seq, row = layout.split_slot(key)[1], layout.decode_row(value)
        if count >= bounds.rows and seq != passed_seq:  # a slot is a gap when all of it is expired
            gaps.reach(passed_seq - 1, 0)
            scan.last_key = passed
            break
        passed, passed_seq = key, seq
        if row.expires_at <= now_ms and not query.held:
            continue
        stamp_ms = row.timestamp
        if len(gaps.found) == bounds.gaps and gaps.opens(seq, stamp_ms):
            break  # no gap goes untold: the next page begins with it
        if query.admits(stamp_ms):
            if bounds.skip:
                bounds.skip -= 1
            elif not take_message(slices, scan, bounds, row):
                break
        gaps.reach(seq, stamp_ms)
        scan.last_key = key
    else:
        scan.more = False
    return scan
