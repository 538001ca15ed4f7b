"""Messages that are dated in the future, and what announcements say of the peers' clocks."""

from typing import Any

import pytest

from luxrelay.bus import Code
from luxrelay.node.cluster.refill_steps import newest_timestamp
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.store.reading.merge import LaneFrom
from luxrelay.sync import PublishItem
from luxrelay.sync.messages import WireMessage

YEAR_MS = 365 * 86_400_000


def published(bench: Any, seq: int) -> Code:
    """Return the code of a message of now."""
    item = PublishItem(header=bench.header(seq).encode(), blob=b"hello", parent_id=bench.parent)
    return bench.client_ingest.publish([item])[0].code


def served(bench: Any, seq: int, ahead_ms: int, *, unlisted: bool = False) -> Code:
    """Return the code of a message that a peer has stored."""
    header = bench.header(seq, timestamp=bench.now + ahead_ms)
    batch = Batch.from_history(bench.parent, [WireMessage(header.encode(), b"hello")])
    bench.is_unlisted = lambda _address: unlisted
    return bench.ingest.history_batch(batch, "peer")[0].code


def test_only_a_configured_peer_may_bring_a_message_from_the_future(bench: Any) -> None:
    """H14."""
    assert served(bench, 1, YEAR_MS, unlisted=True) == Code.TIMESTAMP_INVALID
    assert served(bench, 1, 101 * YEAR_MS) == Code.TIMESTAMP_INVALID
    assert served(bench, 1, YEAR_MS) == Code.OK


@pytest.mark.parametrize(
    ("ahead_ms", "code"), [(30_000, Code.TIMESTAMP_INVALID), (30_001, Code.OK), (YEAR_MS, Code.OK)]
)
def test_a_predecessor_from_the_future_does_not_block_its_lane(
    bench: Any, ahead_ms: int, code: Code
) -> None:
    """Within the tolerance it is a lower bound as ever (H13)."""
    assert served(bench, 1, ahead_ms) == Code.OK
    assert published(bench, 2) == code


def test_a_message_from_the_future_does_not_shorten_the_comparison_at_a_start(bench: Any) -> None:
    """That begins at the newest message."""
    served(bench, 1, -1000)
    served(bench, 2, YEAR_MS)
    assert newest_timestamp(bench.store, bench.now) == bench.now - 1000


def test_a_lane_with_a_message_from_the_future_is_not_read_last(bench: Any) -> None:
    """Behind a backlog that never ends, it would not be read at all."""
    served(bench, 1, YEAR_MS)
    served(bench, 2, -2000)
    page = bench.store.merge(
        [LaneFrom(0, bench.namespace_id, 0)], (bench.now, b""), 0, 0, bench.now
    )
    assert [each.seq for each in page.messages] == [1, 2]
