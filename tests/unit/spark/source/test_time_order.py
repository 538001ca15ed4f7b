"""A limited micro-batch takes the oldest messages of all lanes, so that no later row is late."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import accumulate, pairwise
from random import Random
from typing import Any

import pytest
from pyspark.sql.types import StructType

from luxrelay.spark.source.data_source import LuxRelaySource
from luxrelay.spark.source.planning.time_order import advance_in_time
from luxrelay.sync.messages import WireMessage

BUSY, QUIET, LATE = b"b" * 20, b"q" * 20, b"a" * 20


def batches(lanes: Mapping[str, list[int]], limit: int) -> list[list[int]]:
    """Return the times in each batch of a whole backlog."""
    target, here, found = {name: len(times) for name, times in lanes.items()}, {}, []

    def times(slots: Mapping[str, int]) -> dict[str, int]:
        return {name: lanes[name][seq - 1] for name, seq in slots.items()}

    while (there := advance_in_time(here, target, limit, times)) != here:
        found.append([at for x, last in there.items() for at in lanes[x][here.get(x, 0) : last]])
        here = there
    assert here == target
    assert all(1 <= len(batch) <= limit for batch in found)
    return found


@pytest.mark.parametrize("seed", range(20))
def test_no_batch_has_a_message_older_than_one_before(seed: int) -> None:
    """Lanes of any rate, with bursts, pauses and equal times."""
    rng = Random(seed)
    lanes = {
        str(lane): list(accumulate(rng.choices([0, 0, 1, 7, 900], k=rng.choice([1, 5, 200]))))
        for lane in range(rng.randint(2, 12))
    }
    limit = rng.choice([3, 50, 300])

    found = batches(lanes, limit)

    assert all(max(one) <= min(other) for one, other in pairwise(found))
    assert all(len(batch) >= 0.98 * limit for batch in found[:-1])


@pytest.mark.parametrize("seed", range(5))
def test_times_in_any_order_lose_nothing(seed: int) -> None:
    """A relay may claim any times: every sequence is read, within the limit."""
    rng = Random(seed)
    lanes = {str(lane): rng.choices(range(50), k=60) for lane in range(4)}

    assert sum(map(len, batches(lanes, 17))) == 240


def test_a_large_backlog_costs_few_calls() -> None:
    """And a backlog within the limit none."""
    asked: list[int] = []

    def times(slots: Mapping[str, int]) -> dict[str, int]:
        asked.append(len(slots))
        return {name: seq * (int(name) + 1) for name, seq in slots.items()}

    target = {str(lane): 1_000_000 for lane in range(50)}
    assert advance_in_time({}, target, 50_000_000, times) == target
    assert not asked
    assert 196_000 < sum(advance_in_time({}, target, 200_000, times).values()) <= 200_000
    assert len(asked) < 200
    assert sum(asked) < 6_000


def test_a_stream_reads_a_backlog_in_order_of_time(
    memory_relays: Any, forge: Callable[..., WireMessage]
) -> None:
    """With a hole in one lane, and a lane that only the second relay has."""
    for relay, lane, seqs, first, step in (
        ("a:1", BUSY, [*range(1, 30), *range(45, 81)], 0, 10),
        ("a:1", QUIET, range(1, 9), 0, 100),
        ("b:1", LATE, range(1, 11), 600, 20),
    ):
        sent = (replace(forge(lane, seq), received_at=first + step * seq) for seq in seqs)
        memory_relays.put(relay, *sent)
    options = {"relays": "a:1,b:1", "maxRowsPerTrigger": "20", "heads": "latest", "rows": "raw"}
    stream: Any = LuxRelaySource(options).streamReader(StructType())
    here, found = stream.initialOffset(), []

    while (there := stream.latestOffset(here, stream.getDefaultReadLimit())) != here:
        read = [rows for part in stream.partitions(here, there) for rows in stream.read(part)]
        found += [sorted(at for rows in read for at in rows["received_at"].to_pylist())]
        here = there

    times = [at for batch in found for at in batch]
    assert (len(times), times) == (83, sorted(times))
