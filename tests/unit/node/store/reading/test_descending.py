"""Descending pages are the ascending ones, read from the other end."""

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from luxrelay.bus import MsgHeader
from luxrelay.node.store import NamespaceQuery, RelayStore


def read_all(store: RelayStore, query: NamespaceQuery, now: int) -> tuple[list[bytes], list[int]]:
    """Return the headers of all pages, and the sequences of their gaps."""
    headers, missing = [], []
    while True:
        page = store.query(query, now)
        assert len(page.gaps) <= query.gaps_max + 1
        headers += [each.header_bytes for each in page.messages]
        missing += [seq for first, last in page.gaps for seq in range(first, last + 1)]
        if not page.has_more:
            return headers, sorted(missing)
        assert page.next_cursor != query.cursor
        query = replace(query, cursor=page.next_cursor)


@pytest.mark.parametrize("seed", range(6))
def test_both_orders_have_the_same_messages_and_gaps(
    forge: Any, open_store: Callable[..., RelayStore], parent: Any, now: int, seed: int
) -> None:
    """With holes, contested slots, expired rows and several slices, at every bound."""
    rng, few_rows = random.Random(seed), seed % 2
    bounds = {
        "page_rows_max": 2,
        "page_messages_max": 2,
        "page_messages_default": 2,
        "offset_max": 1,
    }
    store = open_store(cold_store_ttl_ms=600_000, **(bounds if few_rows else {}))
    for seq in rng.sample(range(1, 31), 20):
        for sender in range(rng.choice([1, 1, 3])):
            message = forge.message(seq, at=now + seq, sender=sender)
            store.put_many(
                [replace(message, received_at=now - rng.choice([0, 9, 30]) * 10_000)], now
            )
    later = now + 400_000
    for _ in range(100):
        low, high = sorted(rng.sample(range(33), 2))
        span = rng.choice(
            [{}, {"from_seq": low, "to_seq": high}, {"from_time": now + low, "to_time": now + high}]
        )
        query = NamespaceQuery(namespace_id=parent, gaps_max=99, held=rng.random() < 0.2, **span)
        headers, missing = read_all(store, query, later)
        query = replace(query, descending=True, limit=rng.randrange(4), gaps_max=rng.randint(1, 3))
        back, told = read_all(store, query, later)
        assert back == headers[::-1], query
        if not few_rows:
            assert told == missing, query
        seqs = {MsgHeader.decode(each).seq for each in back}
        between = range(min(seqs, default=0), max(seqs, default=-1) + 1)
        assert sorted([*seqs, *(seq for seq in told if seq in between)]) == [*between], query
