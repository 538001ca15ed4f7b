"""Why a sequence has no message, read from tables that delta-rs wrote."""

from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from luxrelay.archive.rows.schema import REJECTS
from luxrelay.archive.tables.folder import ArchiveFolder, Marker
from luxrelay.archive.tables.missing_reasons import (
    PassedRow,
    merged,
    passed_rows,
    passed_spans,
    rejected_codes,
    rejected_spans,
)
from luxrelay.errors import ArchiveError
from luxrelay.spark.source.offsets import Span

A, B = b"a" * 20, b"b" * 20
Absent = Callable[..., ArchiveFolder]


def test_ranges_that_were_passed_over(absent_of: Absent) -> None:
    """Batches that touch are one range."""
    folder = absent_of(passed=[(A, 4, 6), (B, 1, 1), (A, 1, 3), (A, 9, 9)])
    spans, rows = passed_spans(folder), passed_rows(folder)

    assert (spans, len(rows)) == ([Span(A, 1, 6), Span(A, 9, 9), Span(B, 1, 1)], 4)
    assert merged(rows, {})[0].ingested_at == max(row.ingested_at for row in rows if row.last <= 6)


def test_an_archive_of_a_version_before_passed_nothing_over(tmp_path: Path) -> None:
    """It has no such table until it is next written to."""
    folder = ArchiveFolder(tmp_path / "older", Marker(checkpoint="made", checkpoints=1))

    assert passed_rows(folder) == []
    assert rejected_spans(folder, [A]) == {}


def test_the_rejected_sequences_of_some_namespaces(absent_of: Absent) -> None:
    """A header that names none stands for none."""
    seqs = (3, 7, 6, 2**64 - 1, None)
    folder = absent_of(rejected=[*((A, seq, 1005) for seq in seqs), (B, 9, 1005)])

    assert rejected_spans(folder, [A]) == {"a:1": [Span(A, 3, 3), Span(A, 6, 7)]}


def test_codes_of_ranges(absent_of: Absent) -> None:
    """Each code once, in order, both ends included; of a range with none, nothing."""
    folder = absent_of(
        rejected=[(A, seq, code) for seq, code in ((3, 1201), (5, 1005), (5, 1201), (6, 1))]
    )
    spans = [Span(A, 3, 5), Span(A, 7, 9), Span(B, 1, 9), Span(A, 1, 2)]

    assert rejected_codes(folder, spans) == {Span(A, 3, 5): (1005, 1201)}
    assert rejected_codes(folder, []) == {}


def test_a_file_that_is_gone_is_an_error_of_ours(absent_of: Absent) -> None:
    """And names the table."""
    folder = absent_of(rejected=[(A, 3, 1005)])
    for file in folder.table(REJECTS).rglob("*.parquet"):
        file.unlink()

    with pytest.raises(ArchiveError, match="cannot be read"):
        rejected_spans(folder, [A])


@given(st.lists(st.tuples(st.sampled_from([A, B]), st.integers(1, 20), st.integers(0, 5))))
def test_merged_rows_are_the_same_sequences(ranges: list[tuple[bytes, int, int]]) -> None:
    """In order, none touching another, whatever overlapped."""
    rows = [PassedRow(name, first, first + more, first) for name, first, more in ranges]

    found = merged(rows, {})

    def seqs(some: Sequence[PassedRow]) -> set[tuple[bytes, int]]:
        return {(row.namespace_id, seq) for row in some for seq in range(row.first, row.last + 1)}

    assert seqs(found) == seqs(rows)
    assert sum(row.last - row.first + 1 for row in found) == len(seqs(rows))
    pairs = pairwise(found)
    assert all(
        low.namespace_id < high.namespace_id or low.last + 1 < high.first for low, high in pairs
    )


def test_merged_rows_keep_the_numberings_of_a_lane_apart() -> None:
    hour = 3_600_000
    old, new = PassedRow(A, 1, 2, 0, 1, 2), PassedRow(A, 3, 4, 0, hour, hour + 1)
    again = PassedRow(A, 1, 2, 0, hour, hour + 1)

    assert merged([new, old], {}) == [PassedRow(A, 1, 4, 0, 1, hour + 1)]
    assert merged([new, old], {A: [2]}) == [old, new]
    assert merged([again, old], {}) == [old, again]
