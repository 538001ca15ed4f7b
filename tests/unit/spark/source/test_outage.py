"""A stream outlives an outage of its relays, wherever it is, for a limited time."""

from collections.abc import Callable
from typing import Any
from unittest.mock import ANY

import pytest
from planned_stream import lanes_of
from pyspark.sql.streaming.datasource import ReadAllAvailable
from pyspark.sql.types import StructType

from luxrelay.errors import SyncUnreachableError
from luxrelay.spark.jvm_errors import recover
from luxrelay.spark.source import outage
from luxrelay.spark.source.data_source import LuxRelaySource
from luxrelay.spark.source.relays import pacing
from luxrelay.sync.messages import WireMessage

NS = b"n" * 20
START = {NS.hex(): 0, "version": 2}
END = {NS.hex(): 5}


class Clock:
    """Time that passes by sleeping; the relays are back at ``back_at``."""

    def __init__(self, relays: Any) -> None:
        """Begin at 0."""
        self.relays, self.now, self.back_at = relays, 0.0, 200.0

    def monotonic(self) -> float:
        """Return the time."""
        return self.now

    def sleep(self, seconds: float) -> None:
        """Let time pass."""
        self.now += seconds
        if self.now >= self.back_at:
            self.relays.down.clear()
            self.relays.fails_after.clear()


@pytest.fixture(autouse=True)
def clock(
    memory_relays: Any, forge: Callable[..., WireMessage], monkeypatch: pytest.MonkeyPatch
) -> Clock:
    """Two relays have five sequences, the second of them with two messages."""
    for relay in ("a:1", "b:1"):
        memory_relays.put(relay, *(forge(NS, seq) for seq in range(1, 6)), forge(NS, 2, b"other"))
    made = Clock(memory_relays)
    monkeypatch.setattr(outage, "time", made)
    monkeypatch.setattr(pacing, "INTERVAL_MAX_S", 0)  # an idle stream sleeps by the real clock
    return made


def started(**options: str) -> Any:
    """Return a reader that has heard from its relays."""
    stream = LuxRelaySource({"relays": "a:1", "rows": "raw"} | options).streamReader(StructType())
    stream.initialOffset()
    return stream


def test_an_idle_stream_reports_nothing_new_and_goes_on(clock: Clock) -> None:
    """Each outage has the whole timeout."""
    stream = started()
    for back_at in (200, 400):
        clock.relays.down, clock.back_at = {"a:1"}, back_at
        while clock.relays.down:
            assert stream.latestOffset(START, stream.getDefaultReadLimit()) == START | {
                "away:a:1": ANY,
                "behind": 5,
            }
        assert lanes_of(stream.latestOffset(START, ReadAllAvailable())) == END


def test_a_long_outage_ends_the_stream(clock: Clock) -> None:
    """With an error that names the option and reaches the driver."""
    stream = started(outageTimeoutMs="30000")
    clock.relays.down = {"a:1"}

    with pytest.raises(SyncUnreachableError) as caught:  # noqa: PT012
        for _ in range(1_000):
            stream.latestOffset(START, ReadAllAvailable())

    assert clock.now == pytest.approx(30)
    assert "outageTimeoutMs" in str(recover("\n".join(caught.value.__notes__)))


def test_a_wrong_address_fails_at_once(clock: Clock) -> None:
    """No relay has ever answered."""
    clock.relays.down = {"a:1"}
    with pytest.raises(SyncUnreachableError):
        started()
    assert clock.now == 0


def test_available_now_waits_and_does_not_end_early(clock: Clock) -> None:
    """For the end of a batch and for its plan."""
    stream = started(relays="a:1,b:1")
    stream.prepareForTriggerAvailableNow()
    clock.relays.down = {"a:1", "b:1"}
    assert lanes_of(stream.latestOffset(START, ReadAllAvailable())) == END
    clock.relays.down, clock.back_at = {"a:1", "b:1"}, 400
    assert stream.partitions(START, END)


def test_what_only_the_absent_relay_still_has_is_waited_for(clock: Clock) -> None:
    """It is no data loss that the other relay begins later."""
    stream = started(relays="a:1,b:1")
    clock.relays.forget("a:1", NS, 2)
    clock.relays.down = {"b:1"}

    (part,) = stream.partitions(START, END)

    assert sum(batch.num_rows for batch in stream.read(part)) == 3 + 6


@pytest.mark.parametrize("pages", [0, 1, 2])
@pytest.mark.parametrize(
    ("options", "copies"),
    [({}, 1), ({"relays": "a:1,b:1"}, 2), ({"relays": "a:1,b:1", "readMode": "any"}, 1)],
)
def test_a_task_that_is_cut_off_yields_each_row_once(
    clock: Clock, pages: int, options: dict[str, str], copies: int
) -> None:
    """Also when the cut lies between the two messages of one sequence."""
    stream = started(**options)
    (part,) = stream.partitions(START, END)
    clock.relays.page_messages = 2
    clock.relays.fails_after = {"a:1": pages, "b:1": 0}

    rows = [row for batch in stream.read(part) for row in batch.to_pylist()]

    assert sorted(row["seq"] for row in rows) == sorted([1, 2, 2, 3, 4, 5] * copies)
    assert len({row["header"] for row in rows}) == 6
    assert clock.now >= 200
