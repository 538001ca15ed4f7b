"""Timestamps and content ids out of the time index."""

from collections.abc import Callable
from typing import Any

import pytest

from luxrelay.bus import NamespaceId
from luxrelay.node.store import RelayStore
from luxrelay.node.store.reading.indexes import gather
from luxrelay.node.store.rocks import RocksTable


def key(stamp: int, namespace: int, content: int) -> bytes:
    """Return a row of the time index."""
    return stamp.to_bytes(8, "big") + bytes([namespace]) * 20 + bytes(8) + bytes([content]) * 32


KEYS = [key(stamp, stamp % 2, stamp) for stamp in range(1, 9)]


@pytest.mark.parametrize(
    ("namespaces", "limit", "expected"),
    [
        (None, 100, list(range(1, 9))),
        (frozenset({NamespaceId(b"\x01" * 20)}), 100, [1, 3, 5, 7]),
        (frozenset({NamespaceId(b"\x01" * 20)}), 3, [1, 3, 5]),
        (frozenset({NamespaceId(b"\x09" * 20)}), 3, []),
        (None, 0, []),
    ],
)
def test_gather(namespaces: frozenset[NamespaceId] | None, limit: int, expected: list[int]) -> None:
    """Rows of the namespaces asked for come in order, the first ``limit`` of them."""
    stamps, ids = gather(KEYS, namespaces, limit)

    assert stamps.tolist() == expected
    assert [row.tobytes() for row in ids] == [bytes([each]) * 32 for each in expected]
    assert ids.shape == (len(expected), 32)


@pytest.mark.parametrize("senders", [{1}, {1, 2}, {1, 2, 3}])
@pytest.mark.parametrize(("first", "last", "limit"), [(0, 0, 10_000), (4, 7, 10_000), (2, 0, 9)])
def test_a_few_among_many_are_read_from_their_own_rows(
    forge: Any,
    open_store: Callable[..., RelayStore],
    now: int,
    monkeypatch: pytest.MonkeyPatch,
    *,
    senders: set[int],
    first: int,
    last: int,
    limit: int,
) -> None:
    """They are the ids that the time index has of them, and the index is not read."""
    store, step = open_store(cold_store_ttl_ms=600_000), 40_000
    began, counts = now - 11 * step, {1: 10, 2: 10, 3: 1_500}
    made = [
        (sender, forge.in_lane(seq, sender, at=began + seq * 10 // count * step + sender))
        for sender, count in counts.items()
        for seq in range(1, count + 1)
    ]
    store.put_many([message for _, message in made], now)
    span = began + first * step + 2, last and began + last * step + 1
    own = [message.header for sender, message in made if sender in senders]
    inside = [each for each in own if span[0] <= each.timestamp <= (span[1] or now)]
    expected = sorted(inside, key=lambda each: (each.timestamp, each.seq))[:limit]
    kinds, keys = [], RocksTable.keys
    monkeypatch.setattr(RocksTable, "keys", lambda *asked: kinds.append(asked[-1]) or keys(*asked))

    stamps, ids = store.stamps(frozenset(each.namespace_id for each in own), *span, limit)

    assert stamps.tolist() == [each.timestamp for each in expected]
    assert [row.tobytes() for row in ids] == [each.content_id for each in expected]
    assert bool(kinds) == (3 in senders)
