"""The source against real stores, for contested sequences and late payloads; needs no JVM."""

from contextlib import ExitStack

import pyarrow as pa
import pytest
from bare_relay import bare_relay, rivals

from luxrelay.bus import NamespaceId
from luxrelay.node.store import RelayStoreConfig
from luxrelay.spark.source import LuxRelaySource
from luxrelay.spark.source.clock import Clock
from luxrelay.spark.source.data_source import RelayBatchReader
from luxrelay.spark.source.options import SourceOptions
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.messages import PageFlow

LANE = NamespaceId(b"l" * 20)
WINNER, LOSER = rivals(LANE, 1)


@pytest.fixture
def relays(tmp_path):
    # The messages are dated when the tests are collected, and the source waits for a relay during
    # half of their lifetime at most.
    config = RelayStoreConfig(cold_store_ttl_ms=86_400_000)
    with ExitStack() as stack:
        yield [stack.enter_context(bare_relay(tmp_path / name, config)) for name in "ab"]


class Stream:
    """Each run has a new reader, as after a restart."""

    def __init__(self, *relays, **options):
        named = {"relays": ",".join(each.address for each in relays)}
        self.source = LuxRelaySource(named | {"rows": "messages", "lateColumn": "true"} | options)
        self.offset = None

    def run(self, after_planning=lambda: None):
        reader = self.source.streamReader(self.source.schema())
        start = reader.initialOffset() if self.offset is None else self.offset
        self.offset = reader.latestOffset(start, None)
        after_planning()
        return rows(reader, reader.partitions(start, self.offset))

    def batch(self):
        reader = self.source.reader(self.source.schema())
        return rows(reader, reader.partitions())


def rows(reader, partitions):
    found = (row for part in partitions for got in reader.read(part) for row in got.to_pylist())
    return sorted((row["payload"], row["late"]) for row in found)


@pytest.mark.parametrize("order", [(WINNER, LOSER), (LOSER, WINNER)], ids=["kept", "displaced"])
@pytest.mark.parametrize("listing", [1, 2])
def test_the_other_message_of_a_sequence_that_was_read_comes_late_and_once(relays, order, listing):
    """Also while one relay has not heard of it."""
    stream = Stream(*relays)
    for relay in relays:
        relay.put(LANE, 1, order[0])
    assert stream.run() == [(order[0], False)]

    for relay in relays[:listing]:
        relay.put(LANE, 1, order[1])
    assert stream.run() == [(order[1], True)]

    relays[1].put(LANE, 1, order[1])
    assert stream.run() == []


def test_a_contest_before_the_read_gives_each_message_once(relays):
    """Although one relay still serves the loser; ``latest`` begins behind both."""
    for relay, payload in ((relays[0], LOSER), (relays[0], WINNER), (relays[1], LOSER)):
        relay.put(LANE, 1, payload)
    stream, latest = Stream(*relays), Stream(*relays, startingOffsets="latest")

    assert stream.batch() == stream.run() == sorted([(WINNER, True), (LOSER, True)])
    assert stream.run() == latest.run() == latest.run() == []


@pytest.mark.parametrize("order", [(WINNER, LOSER), (LOSER, WINNER)], ids=["kept", "displaced"])
@pytest.mark.parametrize("reached", [1, 2])
def test_a_contest_that_begins_between_plan_and_read_gives_each_message_once(
    relays, order, reached
):
    stream = Stream(*relays)
    for relay in relays:
        relay.put(LANE, 1, order[0])

    first = stream.run(lambda: [relay.put(LANE, 1, order[1]) for relay in relays[:reached]])

    assert (first, stream.run(), stream.run()) == ([(order[0], False)], [(order[1], True)], [])


def test_a_message_that_is_displaced_while_a_relay_is_away_is_neither_lost_nor_repeated(relays):
    relay, stream = relays[0], Stream(*relays, holePatienceMs="86400000")
    relay.put(LANE, 1, LOSER)
    relays[1].stop()

    assert stream.run(lambda: relay.put(LANE, 1, WINNER)) == [(LOSER, False)]
    assert stream.run() == []
    relays[1].start()
    assert stream.run() == [(WINNER, True)]


def test_a_contest_is_delivered_whole_when_a_relay_stays_away(relays):
    """That relay may have served the other message."""
    relay, stream = relays[0], Stream(*relays, holePatienceMs="1")
    relay.put(LANE, 1, LOSER)
    stream.run()
    relays[1].stop()
    relay.put(LANE, 1, WINNER)

    assert stream.run() == sorted([(LOSER, True), (WINNER, True)])


def test_a_contested_message_waits_for_its_payload(relays):
    relay, stream = relays[0], Stream(relays[0])
    relay.put(LANE, 1, WINNER)
    stream.run()

    relay.put(LANE, 1, LOSER, bare=True)
    assert stream.run() == []
    relay.put(LANE, 1, LOSER)
    assert stream.run() == [(LOSER, True)]


def test_a_page_of_marks_shows_which_payloads_a_relay_has(relays):
    relays[0].put(LANE, 1, b"large" * 20_000)
    relays[0].put(LANE, 2, bare=True)

    with RelaySyncClient(relays[0].address) as client:
        page = client.sync_page(LANE, flow=PageFlow(silence_s=60, blob_marks=True))

    assert [message.blob for message in page.messages] == [b"l", b""]


def test_a_batch_read_waits_for_a_payload_that_is_on_its_way(relays):
    relay = relays[0]
    relay.put(LANE, 1, bare=True)
    options = SourceOptions.parse({"relays": relay.address, "rows": "messages"})
    clock = Clock(lambda: relay.now_ms, sleep=lambda _: relay.put(LANE, 1))
    reader = RelayBatchReader(
        options, pa.schema({"payload": pa.binary(), "late": pa.bool_()}), clock
    )

    assert rows(reader, reader.partitions()) == [(b"hello", False)]


def test_a_payload_is_fetched_from_one_relay_and_a_rival_from_the_relay_that_has_it(relays):
    payload = bytes(100_000)
    for relay, rival in zip(relays, rivals(LANE, 11), strict=True):
        for seq in range(1, 11):
            relay.put(LANE, seq, payload)
        relay.put(LANE, 11, rival)

    found = [each for each, _ in Stream(*relays).batch()]

    assert found == sorted([*[payload] * 10, b"this", b"that"])
    assert sum(relay.server.stats().bytes_sent for relay in relays) < 11 * len(payload)
