"""The size of a micro-batch, with mixed sizes, several lanes and several relays; needs no JVM."""

from contextlib import ExitStack
from itertools import product
from random import Random

import pytest
from bare_relay import SIGNED_MS, bare_relay
from planned_stream import PlannedStream, rows

from luxrelay.archive import stream_status
from luxrelay.bus.records.pack import pack
from luxrelay.spark.source.planning import batch_size, stream_ends

pytestmark = pytest.mark.slow
TOPICS = ["/logs/a", "/logs/b", "/logs/c"]


@pytest.fixture
def relays(tmp_path):
    with ExitStack() as stack:
        made = (bare_relay(tmp_path / x, now_ms=SIGNED_MS - 5_000) for x in "ab")
        yield [stack.enter_context(each) for each in made]


def publish(relays, topic, seq, size):
    """Return the text of a message, which begins with its time."""
    for relay in relays:
        relay.signed_ms += 1
        text = str(relay.signed_ms).ljust(size)
        relay.publish([topic], seq, payload=text.encode())
    return text


def stream_of(relays, **more):
    listed = ",".join(each.address for each in relays)
    return PlannedStream({"relays": listed, "subscribePattern": "/logs/*"} | more)


def batches(stream):
    reader, stream.batches = stream.reader(), []
    stream.run(reader.getDefaultReadLimit(), reader)
    found = (rows(reader, reader.partitions(*each)) for each in stream.batches)
    return [sorted(text for _, text in each) for each in found if each]


@pytest.mark.parametrize(("heads", "page"), [("contiguous", 1), ("latest", 1_000)])
def test_batches_keep_to_the_bytes_and_to_the_order_in_time(relays, heads, page, monkeypatch):
    monkeypatch.setattr(batch_size, "_CANDIDATES_MIN", page)
    rng = Random(1)
    sizes = [20] * 15 + [rng.choice([20, 9_000, 30_000]) for _ in range(11)] + [90_000, 20, 20]
    sent = [publish(relays, TOPICS[n % 3], n // 3 + 1, size) for n, size in enumerate(sizes)]

    found = batches(stream_of(relays, maxBytesPerTrigger="64k", heads=heads))

    assert [text for each in found for text in each] == sent
    assert [each for each in found if sum(map(len, each)) > 65_536] == [[sent[-3]]]
    assert len(found) <= 8


def test_messages_that_come_late_count_too(relays, monkeypatch):
    monkeypatch.setattr(stream_ends, "_QUICK_S", 0)  # as on a slow machine
    stream = stream_of(relays, maxBytesPerTrigger="25000", holePatienceMs="1")
    for seq in (1, 7):
        publish(relays, TOPICS[0], seq, 20)
    assert len(stream.run()) == 2
    for seq in (2, 3, 4, 5, 6, 8, 9):
        publish(relays, TOPICS[0], seq, 10_000)

    assert [len(each) for each in batches(stream)] == [2, 2, 2, 1]


def test_the_limit_in_rows_does_not_shrink_with_the_number_of_relays(relays):
    for seq in range(1, 11):
        publish(relays, TOPICS[0], seq, 20)

    assert [len(each) for each in batches(stream_of(relays, maxRowsPerTrigger="4"))] == [4, 4, 2]


def publish_packs(relays, seqs, count):
    for relay, seq in product(relays, seqs):
        relay.publish(TOPICS[:1], seq, payload=pack([(b"%d" % n, b"") for n in range(count)]))


@pytest.mark.parametrize("heads", ["contiguous", "latest"])
@pytest.mark.parametrize("listed", [1, 2])
def test_the_limit_in_rows_and_the_lag_count_the_records_of_packs(relays, heads, listed):
    publish_packs(relays, range(1, 8), 40)
    stream = stream_of(relays[:listed], maxRowsPerTrigger="100", heads=heads)

    assert [len(each) for each in batches(stream)] == [80, 80, 80, 40]
    _, first_end = stream.batches[0]
    assert stream_status({"sources": [{"endOffset": first_end}]}).lag == 200
    assert stream.status.lag == 0


def test_only_a_single_pack_exceeds_the_limit_in_rows(relays):
    for seq in (1, 2, 4):
        publish(relays, TOPICS[0], seq, 20)
    publish_packs(relays, [3], 40)

    assert [len(each) for each in batches(stream_of(relays, maxRowsPerTrigger="10"))] == [2, 40, 1]


def test_packs_that_come_late_count_too(relays, monkeypatch):
    monkeypatch.setattr(stream_ends, "_QUICK_S", 0)
    stream = stream_of(relays, maxRowsPerTrigger="100", holePatienceMs="1")
    publish_packs(relays, (1, 7), 1)
    assert len(stream.run()) == 2
    publish_packs(relays, (2, 3, 4, 5, 6, 8), 40)

    assert [len(each) for each in batches(stream)] == [80, 80, 80]
