"""The size of a micro-batch, with mixed sizes, several lanes and several relays; needs no JVM."""

from contextlib import ExitStack
from random import Random

import pytest
from bare_relay import SIGNED_MS, bare_relay
from planned_stream import PlannedStream, rows

from luxrelay.archive.source._planning import batch_size, stream_ends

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
