"""A subscription that shares the positions of its topic, at the limits of what it remembers."""

from luxrelay._relay.subscriptions.lane_table import (
    CURRENT_S,
    REMEMBERED,
    LaneStart,
    LaneTable,
    SharedLanes,
)
from luxrelay._relay.subscriptions.state import Subscription
from luxrelay._relay.subscriptions.values import ReadPage
from luxrelay.bus import ContentId, NamespaceId

TOPIC, *LANES = (NamespaceId(bytes([number]) * 20) for number in range(1, 12))
LANES_MAX = 2


def heads(lanes, seq=5):
    """Return the topic and lanes as the store lists them."""
    listed = (LaneStart(lane, TOPIC, seq, seq, 1 + n) for n, lane in enumerate(lanes))
    return [LaneStart(TOPIC, TOPIC, 0, 0), *listed]


def test_a_subscriber_too_far_behind_repeats_lanes_and_skips_none():
    """A position that it forgets must not become the shared one."""
    table = LaneTable(TOPIC, 100)
    table.load(heads([*LANES, *(more := [NamespaceId(bytes([n]) * 20) for n in range(50, 55)])]), 0)
    state = Subscription(
        lanes_max=LANES_MAX, gap_wait_ms=0, shared=SharedLanes({TOPIC: table}, lanes=True)
    )
    state.start_shared()
    lanes = [*LANES, *more]
    assert len(lanes) > (1 + REMEMBERED) * LANES_MAX

    def commit(lane, seq):
        state.lanes.pin(lane)
        state.note(lane, TOPIC, seq, ContentId(b""))
        table.advance(lane, TOPIC, seq, 100)

    def read_all():
        while (read := state.next_read()) is not None:
            state.page(read, ReadPage([], b"", 0), 0.0, 0)
            yield read.namespace_id, read.after

    for lane in lanes:
        commit(lane, 6)
    list(read_all())
    for lane in lanes:
        commit(lane, 7)
        assert dict(read_all())[lane] in {0, 5}


def test_a_snapshot_has_the_newest_lanes_that_the_store_still_has():
    """And there is none unless the table was compared with the store lately."""
    table = LaneTable(TOPIC, 3)
    table.load(heads(LANES[:4]), 0)
    assert table.snapshot(0.0) is None
    version = table.version
    table.advance(LANES[5], TOPIC, 1, 9)  # while the heads are read
    table.compare(heads(LANES[:3]), version, 0.0)
    snapshot = table.snapshot(1.0)
    assert snapshot is not None
    assert list(snapshot.positions.items()) == [(TOPIC, 0), (LANES[2], 5), (LANES[5], 1)]
    assert table.snapshot(CURRENT_S) is None


def test_heads_that_were_read_before_notices_were_lost_are_not_loaded():
    """Commits between that read and the loss would be missing for good."""
    table = LaneTable(TOPIC, 3)
    version = table.version
    table.clear()
    table.load(heads(LANES), version)
    assert not table.loaded
