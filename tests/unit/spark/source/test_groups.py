"""An ingest task gets all copies of a message in one batch of bounded size, and joins them."""

import hashlib
from collections import Counter
from random import Random
from unittest.mock import Mock

import pytest

from luxrelay.archive.rows.finished_rows import admitted, messages_of
from luxrelay.spark.rows import decode
from luxrelay.spark.source.offsets import Span
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.tasks import groups as _groups
from luxrelay.spark.source.tasks import raw_rows
from luxrelay.spark.source.tasks.reading import read_spans
from luxrelay.sync.messages import WireMessage

LANES = [bytes([number]) * 20 for number in (1, 2, 3)]
RELAYS = ["c:1", "a:1", "b:1"]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(_groups, "GROUP_BYTES", 10_000)
    monkeypatch.setattr(_groups, "GROUP_BYTES_MAX", 40_000)
    monkeypatch.setattr(raw_rows, "BATCH_BYTES", 5_000)


@pytest.mark.parametrize("seed", range(5))
def test_groups_are_bounded_whatever_the_sizes_and_little_is_read_twice(seed):
    rng, sizes, read_bytes = Random(seed), {}, Counter()
    spans = [Span(lane, first, first + 299) for lane in LANES for first in (1, 501)]
    for lane, first, last in spans:
        for start in range(first, last, 50):
            size = rng.choice([1, 1, 100, 3_000, 50_000])
            sizes |= {(lane, seq): size for seq in range(start, start + 50)}

    def read(group):
        for lane, first, last in group:
            for seq in range(first, last + 1):
                read_bytes[lane] += sizes[lane, seq]
                yield "a:1", lane, ([WireMessage(header=b"", blob=bytes(sizes[lane, seq]))], [seq])

    groups = [
        [(x, seq) for _, x, (_, (seq,)) in each] for each in _groups.whole_groups(spans, read)
    ]

    assert [slot for group in groups for slot in group] == [*sizes]
    assert all(len(group) == 1 or sum(map(sizes.get, group)) <= 40_000 for group in groups)
    assert read_bytes.total() < 1.2 * sum(sizes.values())


def test_each_message_is_hashed_once_and_names_its_relays(forge, memory_relays, monkeypatch):
    rng, wanted = Random(1), []
    for lane in LANES:
        for seq in range(1, 41):
            message = forge(lane, seq, blob=rng.randbytes(rng.choice([1, 10, 4_000])))
            relays = rng.sample(RELAYS, rng.randint(1, 3))
            for relay in relays:
                memory_relays.put(relay, message)
            wanted.append((lane, seq, message.blob, sorted(relays), len(relays)))
    monkeypatch.setattr(decode, "hashlib", counted := Mock(wraps=hashlib))
    options = SourceOptions.parse({"relays": ",".join(RELAYS), "deliver": "tasks"})

    raw = read_spans(options, [Span(lane, 1, 40) for lane in LANES])
    batches = [messages_of(admitted(decode.check_batch(each), (), 2**41)) for each in raw]

    names = ["namespace_id", "seq", "blob", "relays", "copies"]
    rows = [tuple(row.values()) for each in batches for row in each.select(names).to_pylist()]
    assert (sorted(rows), counted.sha3_256.call_count) == (wanted, len(wanted))
    assert len(batches) > 5
