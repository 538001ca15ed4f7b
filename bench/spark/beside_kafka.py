"""One Spark reads three relays and three Kafka brokers in turn, and writes to Delta tables.

The records and the servers are those of `bench.client.obvious`, but both clusters run throughout.
Each round measures in both orders, after one measurement of each system that warms the JVM.
bench/figures.md describes each row. Needs Java, Delta and Kafka (`install_peers`).

Prints one JSON line a result, and each measurement to the standard error.
Usage: ``python -m bench.spark.beside_kafka [SHAPE ...] [--rounds 3] [--scale 1]``
"""

import json
import math
import os
import random
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import batched, count
from pathlib import Path
from statistics import median
from typing import Any

import pyarrow.parquet as pq

from bench.client.obvious import KafkaSteps, delta_rate, orders, started_spark
from bench.client.packs import Row, median_compared, two_digits
from bench.support import peers_kafka
from bench.support.rounds import median_round, spread
from bench.support.systems import WAIT_S, Ours, our_servers, parse_options
from luxrelay import Client, connect
from luxrelay.archive import ArchiveSession, ingest
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.node.folder import read_runtime

BACKLOG = 2_000_000
UNPACKED = 30_000
PEER = "Kafka's connector"
RECORDS_PER_S = 10
SETTLING_BATCHES = 4
"""A query's first micro-batches start its processes, and are not counted."""
STREAM_S = 12
_REQUEST = 250
"""Messages in one request."""

Source = tuple[str, dict[str, str]]
Pair = tuple[float, float]


@dataclass
class Bench:
    """Both clusters, and the Spark that reads them."""

    spark: Any
    relays: Ours
    syncs: list[str]
    brokers: str
    rounds: int
    scale: float
    backlog: int = 0

    def our_source(self, topic: str) -> Source:
        """Return the format and the options with which Spark reads a topic of the relays."""
        return "luxrelay", {"relays": ",".join(self.syncs), "subscribe": f"/bench/1/{topic}"}

    def send(self, topic: str, records: list[bytes], **options: Any) -> None:
        """Store records at the relays."""
        with Client(self.relays.addresses, self.relays.token, **options) as client:
            for record in records:
                client.send(f"/bench/1/{topic}", record)
            client.flush()

    def ingest_rate(self, topic: str, records: int) -> float:
        """Return the records a second of one whole run of ``ingest`` into a new archive."""
        session, selected = ArchiveSession.attach(self.spark), f"topic:/bench/1/{topic}"
        with tempfile.TemporaryDirectory() as out:
            done = ingest(session, relays=self.syncs, out=Path(out), namespaces=selected)
        if done.records != records:
            raise RuntimeError("the archive lacks records")
        return records / done.seconds

    def in_both_orders(
        self, name: str, ours: Callable[[], float], theirs: Callable[[], float]
    ) -> list[Pair]:
        """Return two pairs of our figure and Kafka's for each round."""
        ours()
        theirs()
        pairs = []
        for _ in range(self.rounds):
            our_first, their_second, their_first, our_second = ours(), theirs(), theirs(), ours()
            pairs += [(our_first, their_second), (our_second, their_first)]
            print(f"{name}: ours first {pairs[-2]}, Kafka first {pairs[-1]}", file=sys.stderr)
        return pairs

    def beside_append(self, name: str, ours: Callable[[], float], aim: float) -> Row:
        """Return the row of a rate at which we take the backlog, beside Kafka's append."""
        kafka = KafkaSteps(self.brokers)
        if not self.backlog:
            records = orders(math.ceil(self.scale * BACKLOG))
            peers_kafka.create_topic(self.brokers, "bulk")
            kafka.send("bulk", records)
            self.send("bulk", records)
            self.backlog = len(records)
        theirs = partial(delta_rate, self.spark, kafka.source("bulk"), self.backlog)
        return median_compared(name, self.in_both_orders(name, ours, theirs), PEER, aim)


def append(bench: Bench) -> Row:
    """The source reads a backlog as a batch."""
    source = bench.our_source("bulk")
    return bench.beside_append(
        "append", lambda: delta_rate(bench.spark, source, bench.backlog), 1.4
    )


def archive(bench: Bench) -> Row:
    """The archive takes the same backlog."""
    return bench.beside_append("archive", lambda: bench.ingest_rate("bulk", bench.backlog), 2)


def unpacked(bench: Bench) -> Row:
    """The archive takes records that have a signature each."""
    bench.send("large", records := orders(math.ceil(bench.scale * UNPACKED)), pack=False)
    _cold, *rates = (bench.ingest_rate("large", len(records)) for _ in range(bench.rounds + 1))
    row = {"name": "archive, without packs", "value": two_digits(median(rates))}
    return row | {"unit": "records/s", "against": "", "ratio": None} | spread(rates)


def _now() -> bytes:
    return repr(time.time()).encode()


def _committed(table: Path, column: str) -> Iterator[tuple[float, float]]:
    """Yield the time at which each row of a table was sent, and that of its commit."""
    for commit in table.glob("_delta_log/*.json"):
        for action in map(json.loads, commit.read_text().splitlines()):
            if "add" in action:
                rows = pq.ParquetFile(table / action["add"]["path"]).read([column])
                yield from ((float(x), commit.stat().st_mtime) for x in rows[column].to_pylist())


def delay_ms(spark: Any, source: Source, column: str, send: Callable[[], None]) -> float:
    """Return the median time from sending a record to the commit of a stream's micro-batch."""
    with tempfile.TemporaryDirectory() as home:
        table, checkpoint = Path(home, "table"), Path(home, "checkpoint")
        reader = spark.readStream.format(source[0]).options(**source[1], startingOffsets="latest")
        writer = reader.load().writeStream.format("delta").trigger(processingTime="1 second")
        query = writer.start(str(table), checkpointLocation=str(checkpoint))
        try:
            until = time.time() + WAIT_S
            settled = checkpoint / "commits" / str(SETTLING_BATCHES)
            _send_while(send, lambda: not settled.exists() and time.time() < until)
            began = time.time()
            sent = _send_while(send, lambda: time.time() < began + STREAM_S)
            query.processAllAvailable()
        finally:
            query.stop()
        delays = [stored - at for at, stored in _committed(table, column) if at >= began]
    if len(delays) != sent:
        raise RuntimeError(f"the table has {len(delays)} of {sent} records")
    return 1000 * median(delays)


def _send_while(send: Callable[[], None], goes_on: Callable[[], bool]) -> int:
    """Send at a steady rate, and return how many records."""
    began = time.monotonic()
    for sent in count():
        time.sleep(max(0, began + sent / RECORDS_PER_S - time.monotonic()))
        if not goes_on():
            break
        send()
    return sent


@contextmanager
def our_senders(relays: Ours, topic: str, lanes: int) -> Iterator[Callable[[], None]]:
    """Give each of some new lanes a message; yield what sends from a random one of them."""
    parent, draw = topic_namespace(f"/bench/1/{topic}"), random.Random(1)
    signers = [LaneSigner(SigningKey.generate(), parent) for _ in range(lanes)]
    with connect(relays.addresses[0], relays.token, timeout_s=WAIT_S).client() as client:

        def send(senders: tuple[LaneSigner, ...], replicas: int | None = None) -> None:
            messages = [x.sign(_now(), time.time_ns() // 1_000_000) for x in senders]
            if not all(each.stored for each in client.publish(messages, replicas=replicas)):
                raise RuntimeError("the relay has refused a message")

        for some in batched(signers, _REQUEST, strict=False):
            send(some, replicas=1)  # on a busy machine the peers may confirm too late
        for address in relays.addresses:
            with connect(address, relays.token, timeout_s=WAIT_S).client() as other:
                while sum(x.latest_seq for x in other.heads(parent)) < lanes:
                    time.sleep(1)
        yield lambda: send((draw.choice(signers),))


def their_sender(brokers: str, topic: str) -> Callable[[], None]:
    """Return what sends to a new topic; its producers leave no trace in the connector's offset."""
    peers_kafka.create_topic(brokers, topic)
    producer = peers_kafka.library().Producer(peers_kafka.client_settings(brokers))

    def send() -> None:
        producer.produce(topic, _now())
        producer.flush(WAIT_S)

    return send


def freshness(topic: str, lanes: int, bench: Bench) -> Row:
    """A stream with a trigger of one second follows a topic of some lanes."""
    name = f"freshness, {lanes:,} lanes"
    kafka = "kafka", {"kafka.bootstrap.servers": bench.brokers, "subscribe": topic}
    theirs = partial(delay_ms, bench.spark, kafka, "value", their_sender(bench.brokers, topic))
    with our_senders(bench.relays, topic, math.ceil(bench.scale * lanes)) as send:
        ours = partial(delay_ms, bench.spark, bench.our_source(topic), "payload", send)
        pairs = bench.in_both_orders(name, ours, theirs)
    their_ms, our_ms = median_round((y, x) for x, y in pairs)
    return {
        "name": name,
        "value": two_digits(our_ms),
        "unit": "ms",
        "against": f"{PEER}: {two_digits(their_ms):,.0f} ms",
        "ratio": two_digits(their_ms / our_ms),
        "aim": 1,
        **spread(x for x, _ in pairs),
        **spread((y / x for x, y in pairs), "ratio_spread"),
    }


SHAPES: dict[str, Callable[[Bench], Row]] = {
    "append": append,
    "archive": archive,
    "unpacked": unpacked,
    "few-lanes": partial(freshness, "hop", 10),
    "many-lanes": partial(freshness, "senders", 20_000),
}


@contextmanager
def started(rounds: int, scale: float) -> Iterator[Bench]:
    """Run the servers and Spark."""
    with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
        os.environ["XDG_STATE_HOME"] = str(Path(home, "state"))
        relays = stack.enter_context(our_servers(Path(home, "relays"), replicated=True))
        runtimes = map(read_runtime, sorted(Path(home).glob("relays/relay-*/data")))
        syncs = [each.sync for each in runtimes if each]
        brokers = stack.enter_context(peers_kafka.kafka_cluster(Path(home, "brokers")))
        yield Bench(started_spark(stack, with_kafka=True), relays, syncs, brokers, rounds, scale)


def main() -> None:
    """Measure and print."""
    options = parse_options("Spark's source and the archive beside Kafka's connector", SHAPES)
    with started(options.rounds, options.scale) as bench:
        for name in options.shapes:
            row = {"part": "beside-kafka", **SHAPES[name](bench)}
            print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
