"""The program that a user writes first, for LuxRelay, JetStream and Kafka in one run.

It sends lines of JSON with one call each, reads them back one at a time, and has Spark append them
to a Delta table. Beside Kafka it also sends and reads them with keys and ids, and runs those as the
jobs of a group. `Arrow` sends the lines as one table, beside Kafka's loop, which is its only way.
No client has an option. Each system has three servers, of which two sync a
record before its acknowledgement, and only one system runs at a time. The first round warms the
JVMs and is not counted. bench/figures.md describes each row.

Prints one JSON line a result.
Usage: ``python -m bench.client.obvious [SHAPE ...] [--rounds 3] [--scale 1] [--alone]``
"""

import asyncio
import json
import math
import os
import random
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager
from functools import partial
from itertools import batched, count, islice
from pathlib import Path
from statistics import median_low
from typing import Any, NamedTuple

from bench.client.packs import PEER, Row, compared, two_digits
from bench.support import peers_kafka
from bench.support.rounds import spread
from bench.support.systems import TOPICS, WAIT_S, Ours, our_servers, parse_options, their_servers
from luxrelay import Client, Group
from luxrelay.node.folder import read_runtime

RECORDS = 500_000
JETSTREAM_PART = 10
"""JetStream gets this many times fewer records, which takes it about as long."""
KEYS = 9_973
SHAPES = ("send", "read", "keyed send", "keyed read", "group", "Spark", "Arrow")
AIMS = {
    ("send", "JetStream"): 2,
    ("send", "Kafka"): 2,
    ("read", "JetStream"): 2,
    ("read", "Kafka"): 4,
    ("keyed send", "Kafka"): 2,
    ("keyed read", "Kafka"): 4,
    ("group", "Kafka"): 1,
    ("Spark", "Kafka"): 2,
    ("Arrow", "Kafka"): 1.2,
}

Records = list[bytes]


class Program(NamedTuple):
    """The steps of one system; each takes the name of a topic."""

    send: Callable[[str, Records], float]
    """Returns the rate after the first record, which opens the connections and the topic."""
    read: Callable[[str, Records], None]
    source: Callable[[str], tuple[str, dict[str, str]]] | None = None
    """Returns the format and the options with which Spark reads it."""
    prepare: Callable[[str], None] = lambda _: None
    keyed: Callable[[str, Records], dict[str, float]] | None = None
    """Returns the rates of the shapes whose records have keys and ids."""
    send_table: Callable[[str, Records], float] | None = None
    """Does as ``send`` does, in the fastest way for records that are in a table."""


class Jobs:
    """Counts a group's jobs, and times them from the first, which has waited for the joining."""

    def __init__(self, count: int) -> None:
        self._count, self._left = count, count
        self._began = self.rate = 0.0
        self.done = threading.Event()

    def handle(self, _job: object) -> None:
        """Take a job."""
        self._left -= 1
        if not self._began:
            self._began = time.perf_counter()
        elif not self._left:
            self.rate = (self._count - 1) / (time.perf_counter() - self._began)
            self.done.set()


def orders(count: int) -> Records:
    """Return lines of JSON of about 130 bytes."""
    draw = random.Random(1)
    return [
        json.dumps(
            {
                "order": number,
                "customer": f"c{draw.randrange(10**5)}",
                "status": draw.choice(["new", "paid", "shipped"]),
                "cents": draw.randrange(10**5),
                "trace": draw.randbytes(16).hex(),
                "at": 1_800_000_000_000 + number,
            }
        ).encode()
        for number in range(count)
    ]


def expect(received: Iterable[bytes], records: Records) -> None:
    """Take as many payloads as there are records, which they must equal."""
    if list(islice(received, len(records))) != records:
        raise RuntimeError("a record is missing or out of order")


def arrow_rate(relays: Ours, topic: str, records: Records) -> float:
    """Send the records as one table; return the rate after the first."""
    import pyarrow as pa

    def send_rows(rows: Any) -> None:
        client.send_arrow(f"/bench/1/{topic}", rows)
        client.flush()

    with Client(relays.addresses, relays.token) as client:
        return rate_after_first(send_rows, pa.table({"payload": records}))


@contextmanager
def luxrelay(folder: Path) -> Iterator[Program]:
    """The relays of ``cluster init``, and `Client`."""
    with our_servers(folder, replicated=True) as relays:
        runtimes = map(read_runtime, sorted(folder.glob("relay-*/data")))
        syncs = ",".join(each.sync for each in runtimes if each)

        def send_all(client: Client, topic: str, records: Records) -> None:
            for record in records:
                client.send(topic, record)
            client.flush()

        def send(topic: str, records: Records) -> float:
            with Client(relays.addresses, relays.token) as client:
                return rate_after_first(partial(send_all, client, f"/bench/1/{topic}"), records)

        def read(topic: str, records: Records) -> None:
            with Client(relays.addresses, relays.token) as client:
                expect((each.payload for each in client.subscribe(f"/bench/1/{topic}")), records)

        def source(topic: str) -> tuple[str, dict[str, str]]:
            return "luxrelay", {"relays": syncs, "subscribe": f"/bench/1/{topic}"}

        numbers = count()

        def send_keyed(client: Client, topic: str, records: Records) -> None:
            for record, number in zip(records, numbers, strict=False):
                client.send(topic, record, key=f"c{number % KEYS}", id=f"order-{number}")
            client.flush()

        def read_keyed(topic: str, records: Records) -> None:
            with Client(relays.addresses, relays.token) as client:
                expect((x.payload for x in client.subscribe(topic) if x.key and x.id), records)

        def keyed(name: str, records: Records) -> dict[str, float]:
            topic, jobs = f"/bench/1/{name}", Jobs(len(records))
            with Client(relays.addresses, relays.token) as client:
                sent = rate_after_first(partial(send_keyed, client, topic), records)
            found = rate(len(records), partial(read_keyed, topic, records))
            with Client(relays.addresses, relays.token) as client:
                client.work(topic, jobs.handle, group=Group("g", ordered="key"), stop=jobs.done)
            return {"keyed send": sent, "keyed read": found, "group": jobs.rate}

        yield Program(send, read, source, keyed=keyed, send_table=partial(arrow_rate, relays))


@contextmanager
def jetstream(folder: Path) -> Iterator[Program]:
    """A stream with three replicas, and nats-py; its ordered consumer acknowledges nothing."""
    with their_servers(folder, replicated=True) as servers:

        async def send(topic: str, records: Records) -> float:
            async with AsyncExitStack() as stack:
                stream, subject = await servers.connect(stack), f"b.{topic}"
                await stream.publish(subject, records[0])
                rest, began = records[1:], time.perf_counter()
                await asyncio.gather(*[await stream.publish_async(subject, x) for x in rest])
                return len(rest) / (time.perf_counter() - began)

        async def read(topic: str, records: Records) -> None:
            async with AsyncExitStack() as stack, asyncio.timeout(WAIT_S):
                stream = await servers.connect(stack)
                messages = (await stream.subscribe(f"b.{topic}", ordered_consumer=True)).messages
                expect([(await anext(messages)).data for _ in records], records)

        yield Program(lambda *x: asyncio.run(send(*x)), lambda *x: asyncio.run(read(*x)))


class KafkaSteps:
    """The steps with confluent-kafka; only its group commits."""

    def __init__(self, addresses: str) -> None:
        self._library = peers_kafka.library()
        self._addresses = addresses
        self._settings = peers_kafka.client_settings(addresses)
        self._numbers = count()

    def send(self, topic: str, records: Records) -> float:
        """See `Program`."""
        producer = self._library.Producer(self._settings)
        return rate_after_first(partial(self._send_all, producer, topic), records)

    def read(self, topic: str, records: Records) -> None:
        """See `Program`."""
        with self._messages(topic) as messages:
            expect((x.value() for x in messages), records)

    def source(self, topic: str) -> tuple[str, dict[str, str]]:
        """See `Program`."""
        # Without `minPartitions`, one partition would use only one of Spark's two tasks.
        servers = {"kafka.bootstrap.servers": self._addresses}
        return "kafka", servers | {"subscribe": topic, "minPartitions": "2"}

    def keyed(self, topic: str, records: Records) -> dict[str, float]:
        """See `Program`."""
        producer, jobs = self._library.Producer(self._settings), Jobs(len(records))
        sent = rate_after_first(partial(self._send_keyed, producer, topic), records)
        found = rate(len(records), partial(self._read_keyed, topic, records))
        options = {"group.id": topic, "auto.offset.reset": "earliest"}
        with closing(self._library.Consumer(self._settings | options)) as consumer:
            consumer.subscribe([topic])
            for job in islice(iter(partial(consumer.poll, WAIT_S), None), len(records)):
                jobs.handle(job)
        return {"keyed send": sent, "keyed read": found, "group": jobs.rate}

    def _send_all(self, producer: Any, topic: str, records: Records) -> None:
        for record in records:
            while True:
                try:
                    producer.produce(topic, record)
                    break
                except BufferError:  # its queue is full
                    producer.poll(0.005)
        self._flush(producer)

    def _send_keyed(self, producer: Any, topic: str, records: Records) -> None:
        for record, number in zip(records, self._numbers, strict=False):
            key, headers = f"c{number % KEYS}", [("id", f"order-{number}")]
            while True:
                try:
                    producer.produce(topic, record, key, headers=headers)
                    break
                except BufferError:
                    producer.poll(0.005)
        self._flush(producer)

    def _flush(self, producer: Any) -> None:
        if producer.flush(WAIT_S):
            raise TimeoutError("Kafka has not stored every record")

    def _read_keyed(self, topic: str, records: Records) -> None:
        with self._messages(topic) as messages:
            expect((x.value() for x in messages if x.key() and x.headers()), records)

    @contextmanager
    def _messages(self, topic: str) -> Iterator[Iterator[Any]]:
        options = {"group.id": "bench", "enable.auto.commit": False}
        with closing(self._library.Consumer(self._settings | options)) as consumer:
            consumer.assign([self._library.TopicPartition(topic, 0, 0)])
            yield iter(partial(consumer.poll, WAIT_S), None)


@contextmanager
def kafka(folder: Path) -> Iterator[Program]:
    """A partition with three replicas."""
    with peers_kafka.kafka_cluster(folder) as addresses:
        steps, prepare = KafkaSteps(addresses), partial(peers_kafka.create_topic, addresses)
        yield Program(steps.send, steps.read, steps.source, prepare, steps.keyed, steps.send)


SYSTEMS = {"LuxRelay": luxrelay, "JetStream": jetstream, "Kafka": kafka}


def started_spark(stack: ExitStack, *, with_kafka: bool) -> Any:
    """Return a Spark with two tasks."""
    from luxrelay.archive import ArchiveSession
    from luxrelay.archive.session import SessionConfig

    if with_kafka:
        os.environ["SPARK_DIST_CLASSPATH"] = os.pathsep.join(map(str, peers_kafka.connector_jars()))
    config = SessionConfig(master="local[2]", tasks=2, quick=False, driver_memory_mb=2048)
    return stack.enter_context(ArchiveSession(config)).spark


def rate(count: int, work: Callable[[], object]) -> float:
    """Return the records a second of work that handles so many."""
    began = time.perf_counter()
    work()
    return count / (time.perf_counter() - began)


def rate_after_first(send_all: Callable[[Records], None], records: Records) -> float:
    """Store the first record; return the records a second of the others."""
    send_all(records[:1])
    return rate(len(records) - 1, partial(send_all, records[1:]))


def delta_rate(spark: Any, source: tuple[str, dict[str, str]], count: int) -> float:
    """Return the records a second from making a DataFrame to the commit of a new table."""
    import pyarrow.parquet as pq

    with tempfile.TemporaryDirectory() as table:
        reader = spark.read.format(source[0]).options(**source[1])
        found = rate(count, lambda: reader.load().write.format("delta").mode("append").save(table))
        if sum(pq.read_metadata(x).num_rows for x in Path(table).glob("*.parquet")) != count:
            raise RuntimeError("the table lacks records")
    return found


def one_round(
    program: Program, topics: tuple[str, ...], records: Records, spark: Any
) -> dict[str, float]:
    """Return the rate of each shape that a system has; the second topic is for keys."""
    topic, keyed_topic = topics
    program.prepare(topic)
    rates = {
        "send": program.send(topic, records),
        "read": rate(len(records), partial(program.read, topic, records)),
    }
    if spark is not None and program.source is not None:
        rates["Spark"] = delta_rate(spark, program.source(topic), len(records))
    if program.send_table is not None:
        rates["Arrow"] = program.send_table(topic, records)
    if program.keyed is not None:
        program.prepare(keyed_topic)
        rates |= program.keyed(keyed_topic, records)
    return rates


def rows(rounds: dict[str, list[dict[str, float]]], shape: str) -> Iterator[Row]:
    """Yield our median beside that of each peer that has run, or alone."""
    rates = {name: [x[shape] for x in each if shape in x] for name, each in rounds.items()}
    ours = rates.pop("LuxRelay")
    for peer, theirs in rates.items():
        if theirs:
            pair, label = (
                (median_low(ours), median_low(theirs)),
                {"JetStream": PEER}.get(peer, peer),
            )
            yield compared(f"{shape}, beside {peer}", pair, label, AIMS[shape, peer]) | spread(ours)
    if not rates:
        alone = {"name": shape, "value": two_digits(median_low(ours)), "unit": "records/s"}
        yield alone | {"against": "", "ratio": None} | spread(ours)


def main() -> None:
    """Measure and print."""
    options = parse_options("each system's obvious program", SHAPES)
    if options.rounds >= len(topics := list(batched(TOPICS[2:], 2, strict=True))):
        raise SystemExit(f"there are topics for {len(topics) - 1} rounds")
    records, rounds = orders(math.ceil(options.scale * RECORDS)), {}
    with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
        os.environ["XDG_STATE_HOME"] = str(Path(home, "state"))
        has_spark = "Spark" in options.shapes
        spark = started_spark(stack, with_kafka=not options.alone) if has_spark else None
        for name, system in islice(SYSTEMS.items(), 1 if options.alone else None):
            own = records[::JETSTREAM_PART] if system is jetstream else records
            with system(Path(home, name)) as program:
                found = [one_round(program, x, own, spark) for x in topics[: options.rounds + 1]]
            rounds[name] = found[1:]
    for shape in options.shapes:
        for each in rows(rounds, shape):
            row = {"part": "obvious", **each}
            print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
