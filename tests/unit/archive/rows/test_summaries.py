"""Summaries that grow are those that are made at once."""

from datetime import date
from typing import Any

import pyarrow as pa
from hypothesis import given
from hypothesis import strategies as st

from luxrelay.archive.rows.summaries import FOLDED, Fold, overlaps, senders_of
from luxrelay.archive.tables.minutes import whole_minutes
from luxrelay.spark.source.offsets import Span

DAY, A, B = date(2026, 1, 1), b"a" * 20, b"b" * 20
MESSAGES = st.sets(st.tuples(st.sampled_from([A, B]), st.integers(1, 30), st.integers(0, 2)))
"""Namespace, sequence and sender."""


def _folded(messages: Any, before: Any = ()) -> list[dict[str, Any]]:
    rows = [
        (DAY, name, seq, bytes([key]) * 32, bytes([key]), None, 99 - seq, seq, 2, 10 * seq)
        for name, seq, key in sorted(messages)
    ]
    table = pa.Table.from_pylist([dict(zip(FOLDED, row, strict=True)) for row in rows])
    fold = Fold({(DAY, row["namespace_id"]): row for row in before})
    return [row for batch in fold(table.to_batches(3)) for row in batch.to_pylist()]


@given(MESSAGES, st.integers(0, 30))
def test_a_summary_goes_on_from_any_sequence(messages: set[Any], cut: int) -> None:
    """And holds the sequences of its messages, and knows which stand twice."""
    first = _folded(each for each in messages if each[1] <= cut)
    later = _folded((each for each in messages if each[1] > cut), first)
    whole = _folded(messages)

    twice = [(row["namespace_id"], seq) for row in first + later for seq in row.pop("contested")]
    grown = {row["namespace_id"]: row for row in first + later}
    for row in whole:
        name = row["namespace_id"]
        seqs = [seq for each, seq, _ in messages if each == name]
        contested = sorted({seq for seq in seqs if seqs.count(seq) > 1})
        assert row.pop("contested") == contested == [seq for x, seq in twice if x == name]
        assert grown.pop(name) == row
        held = [seq for part in row["held"] for seq in range(part["first"], part["last"] + 1)]
        assert (held, row["messages"], row["blob_bytes"]) == (sorted({*seqs}), len(seqs), sum(seqs))
        assert row["records"] == 10 * sum(seqs)
    assert not grown
    assert all(row["records"] == 10 * row["blob_bytes"] for row in senders_of(whole))
    assert {row["sender_pub_key"][0]: row["namespaces"] for row in senders_of(whole)} == {
        key: len({name for name, _, each in messages if each == key}) for _, _, key in messages
    }


@given(st.lists(st.tuples(st.sampled_from([A, B]), st.integers(1, 20), st.integers(0, 5))))
def test_overlaps(ranges: list[tuple[bytes, int, int]]) -> None:
    """By counting each sequence."""
    held = sorted(Span(name, first, first + more) for name, first, more in ranges)

    def slots(spans: list[Span]) -> list[tuple[bytes, int]]:
        return [(name, seq) for name, first, last in spans for seq in range(first, last + 1)]

    twice = {each for each in slots(held) if slots(held).count(each) > 1}
    assert set(slots(overlaps(held))) == twice


def test_minutes_are_whole_and_few() -> None:
    """Beyond 64 ranges the last takes the rest."""
    assert whole_minutes([(61_000, 62_000), (5, 5), (300_000, 300_001)]) == [
        (0, 119_999),
        (300_000, 359_999),
    ]
    many = whole_minutes((at, at) for at in range(0, 12_000_000, 120_000))
    assert (len(many), many[-1]) == (64, (7_560_000, 11_939_999))
