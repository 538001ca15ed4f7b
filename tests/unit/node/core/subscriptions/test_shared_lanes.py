"""The positions that the subscribers of a topic share, and when a row or a cursor goes."""

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.node.core.subscriptions.lane_table import (
    HeadsDifference,
    LaneHead,
    LanePositions,
    SharedLanes,
)
from luxrelay.node.core.subscriptions.state import SubscriptionMachine
from luxrelay.node.core.subscriptions.values import ReadPage

TOPIC, *LANES = (NamespaceId(bytes([number]) * 20) for number in range(1, 21))


def heads(lanes, seq=5):
    """Return the topic and lanes as the store lists them, dated 1, 2, 3 and so on."""
    listed = {lane: LaneHead(TOPIC, seq, 1 + n) for n, lane in enumerate(lanes)}
    return {TOPIC: LaneHead(TOPIC, 0, 0), **listed}


def correct(table, stored):
    """Return the lanes of which subscribers are notified."""
    found = HeadsDifference.of(dict(table.heads), stored.items())
    return [lane for lane, _ in table.correct(found, 0.0)]


def read_all(state):
    """Answer each read with nothing; return the positions that were asked for."""
    reads = [read for turn in state.lanes.next_reads(99) for read in turn.reads]
    for read in reads:
        state.page(read, ReadPage([], b"", 0), 0.0, 0)
    state.drain()
    return {read.namespace_id: read.after for read in reads}


def test_a_subscriber_keeps_its_position_while_the_table_moves_on():
    table = LanePositions(TOPIC, 100)
    correct(table, heads(LANES))
    state = SubscriptionMachine(gap_wait_ms=0, shared=SharedLanes({TOPIC: table}, lanes=True))
    for seq in (6, 7):
        for lane in LANES:
            state.note(lane, TOPIC, seq, ContentId(b""))
            table.advance(lane, TOPIC, seq, 100)

    assert read_all(state) == dict.fromkeys(LANES, 5)


def test_a_snapshot_has_the_lanes_that_the_store_still_lists():
    """And one that has moved while the heads were read is not taken back."""
    table = LanePositions(TOPIC, 100)
    correct(table, heads(LANES[:4]))
    found = HeadsDifference.of(dict(table.heads), heads(LANES[:2], seq=6).items())
    table.advance(LANES[5], TOPIC, 1, 9)
    table.advance(LANES[0], TOPIC, 7, 9)

    assert [lane for lane, _ in table.correct(found, 0.0)] == [LANES[1]]
    positions = table.snapshot(whole=True).positions
    assert positions == {TOPIC: 0, LANES[0]: 7, LANES[1]: 6, LANES[5]: 1}


def test_rows_beyond_the_horizon_go_and_are_not_announced_again():
    table = LanePositions(TOPIC, 100)
    correct(table, heads(LANES[:5]))

    table.forget(3)

    assert list(table.heads) == [TOPIC, *LANES[3:5]]
    assert correct(table, heads(LANES[:6])) == [LANES[5]]


def test_a_full_table_drops_only_lanes_that_the_store_no_longer_lists():
    table = LanePositions(TOPIC, 8)
    correct(table, heads(LANES))
    assert len(table.heads) == 1 + len(LANES)

    table = LanePositions(TOPIC, 8)
    for number, lane in enumerate(LANES):
        table.advance(lane, TOPIC, 5, 1 + number)
    assert table.full
    correct(table, heads(LANES[:2]))

    assert not table.full
    assert set(LANES[:2]) <= table.heads.keys()


def test_beyond_its_limit_a_pattern_repeats_the_oldest_lanes_and_skips_none():
    state = SubscriptionMachine(gap_wait_ms=0, positions_max=8)
    for name, head in heads(LANES).items():
        state.lanes.start(name, head, head.seq)
        state.drain()
    assert len(state) <= 8

    for lane in LANES:
        state.note(lane, TOPIC, 6, ContentId(b""))

    positions = read_all(state)
    assert (positions[LANES[0]], positions[LANES[-1]]) == (0, 5)
