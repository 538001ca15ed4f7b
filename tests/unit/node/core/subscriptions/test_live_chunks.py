"""A run is shared for one turn and a moment, and an answer is no larger than a page."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from luxrelay.bus import NamespaceId
from luxrelay.node.core.subscriptions import live_chunks
from luxrelay.node.core.subscriptions.live_chunks import SHARED_MS, LiveChunks
from luxrelay.node.store import IncomingMessage, RelayStore, RelayStoreConfig
from luxrelay.testing import message_line

A, B, UNKNOWN = (NamespaceId(bytes([number]) * 20) for number in (1, 2, 3))
LINES = [list(message_line(3, namespace_id=name, blob=lambda _: b"x")) for name in (A, B)]
NOW = LINES[0][-1].header.timestamp


@pytest.fixture
def store(tmp_path: Path) -> Iterator[RelayStore]:
    """Two lanes of three messages."""
    with RelayStore.open(tmp_path, RelayStoreConfig.small(), now_ms=NOW) as opened:
        for name, line in zip((A, B), LINES, strict=True):
            incoming = [
                IncomingMessage(header=x.header, blob=b"x", parent=name, received_at=NOW)
                for x in line
            ]
            opened.put_many(incoming, NOW)
        yield opened


@pytest.mark.parametrize(
    ("turn", "later_ms", "kept_max", "shared"),
    [
        (1, SHARED_MS - 1, 10_000, True),
        (2, 0, 10_000, False),
        (1, SHARED_MS, 10_000, False),
        (1, -1, 10_000, False),
        (1, 0, 1_000, False),
    ],
    ids=["same", "next turn", "old", "clock set back", "too much"],
)
def test_how_long_a_run_is_shared(  # noqa: PLR0917  fixtures and cases
    store: RelayStore,
    monkeypatch: pytest.MonkeyPatch,
    turn: int,
    later_ms: int,
    kept_max: int,
    shared: bool,
) -> None:
    """What was encoded of it goes with it."""
    monkeypatch.setattr(live_chunks, "SHARED_BYTES_MAX", kept_max)
    runs = LiveChunks(store, messages_max=10, bytes_max=10_000)
    (first,) = runs.behind([(A, 0)], 1, NOW)
    runs.encoded[(first,)] = b""

    (second,) = runs.behind([(A, 0)], turn, NOW + later_ms)

    assert (second is first, bool(runs.encoded)) == (shared, shared)


@pytest.mark.parametrize(
    ("messages_max", "bytes_max", "second", "sizes"),
    [
        (6, 10_000, B, [3, 3, 0]),
        (5, 10_000, B, [3]),
        (6, 1_000, B, [3]),
        (6, 1, B, [1]),
        (6, 10_000, UNKNOWN, [3]),
    ],
)
def test_an_answer_ends_at_a_bound_or_a_lane_that_memory_has_not(
    store: RelayStore, messages_max: int, bytes_max: int, second: NamespaceId, sizes: list[int]
) -> None:
    """One message always fits."""
    runs = LiveChunks(store, messages_max=messages_max, bytes_max=bytes_max)

    found = runs.behind([(A, 0), (second, 0), (B, 3)], 1, NOW)

    assert [len(each.messages) for each in found] == sizes
