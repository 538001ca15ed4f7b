"""A standing ingest drains its backlog, and then leaves the relays alone for its interval."""

from collections.abc import Callable
from typing import Any

from luxrelay.archive.paced import PacedReader
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.planning.stream_reader import RelayStreamReader
from luxrelay.sync.messages import WireMessage

NS = b"n" * 20


def test_a_backlog_takes_no_more_than_one_interval(
    forge: Callable[..., WireMessage], memory_relays: Any
) -> None:
    """Five messages in batches of two; the sixth comes just after them and waits."""
    options = SourceOptions.parse({"relays": "a:1", "maxRowsPerTrigger": "2", "deliver": "tasks"})
    memory_relays.put("a:1", *(forge(NS, seq) for seq in range(1, 6)))
    clock = [0]
    reader = PacedReader(RelayStreamReader(options), 60, lambda: clock[0])
    offsets, batches = reader.initialOffset(), []

    for clock[0] in range(100):
        if clock[0] == 3:
            memory_relays.put("a:1", forge(NS, 6))
        end = reader.latestOffset(offsets, reader.getDefaultReadLimit())
        if end != offsets:
            batches.append((clock[0], end[NS.hex()]))
        offsets = end

    assert batches == [(0, 2), (1, 4), (2, 5), (62, 6)]
