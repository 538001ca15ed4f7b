"""The program that a user writes first, for LuxRelay, JetStream and Kafka in one run.

It sends lines of JSON with one call each, reads them back one at a time, and has Spark append them
to a Delta table. No client has an option. Each system has three servers, of which two sync a record
before its acknowledgement, and only one system runs at a time. The first round warms the JVMs and
is not counted. bench/figures.md describes each row.

Prints one JSON line a result.
Usage: ``python -m bench.client.obvious [SHAPE ...] [--rounds 3] [--scale 1] [--alone]``
"""

import asyncio
import json
import math
import os
import random
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from statistics import median_low
from typing import Any, NamedTuple

from bench.client.packs import PEER, Row, compared, two_digits
from bench.support import peers_kafka
from bench.support.rounds import spread
from bench.support.systems import TOPICS, WAIT_S, our_servers, parse_options, their_servers
from luxrelay import Client
from luxrelay.node.folder import read_runtime

RECORDS = 500_000
JETSTREAM_PART = 10
"""JetStream gets this many times fewer records, which takes it about as long."""
SHAPES = ("send", "read", "Spark")
AIMS = {
    ("send", "JetStream"): 2,
    ("send", "Kafka"): 1,
    ("read", "JetStream"): 2,
    ("read", "Kafka"): 2,
    ("Spark", "Kafka"): 2,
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

        yield Program(send, read, source)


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


@contextmanager
def kafka(folder: Path) -> Iterator[Program]:
    """A partition with three replicas, and confluent-kafka; its consumer commits nothing."""
    library = peers_kafka.library()
    with peers_kafka.kafka_cluster(folder) as addresses:
        settings = peers_kafka.client_settings(addresses)

        def send_all(producer: Any, topic: str, records: Records) -> None:
            for record in records:
                while True:
                    try:
                        producer.produce(topic, record)
                        break
                    except BufferError:  # its queue is full
                        producer.poll(0.005)
            if producer.flush(WAIT_S):
                raise TimeoutError("Kafka has not stored every record")

        def send(topic: str, records: Records) -> float:
            return rate_after_first(partial(send_all, library.Producer(settings), topic), records)

        def read(topic: str, records: Records) -> None:
            options = {"group.id": "bench", "enable.auto.commit": False}
            with closing(library.Consumer(settings | options)) as consumer:
                consumer.assign([library.TopicPartition(topic, 0, 0)])
                expect((x.value() for x in iter(partial(consumer.poll, WAIT_S), None)), records)

        def source(topic: str) -> tuple[str, dict[str, str]]:
            # Without `minPartitions`, one partition would use only one of Spark's two tasks.
            servers = {"kafka.bootstrap.servers": addresses}
            return "kafka", servers | {"subscribe": topic, "minPartitions": "2"}

        yield Program(send, read, source, partial(peers_kafka.create_topic, addresses))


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


def one_round(program: Program, topic: str, records: Records, spark: Any) -> dict[str, float]:
    """Return the rate of each shape that a system has."""
    program.prepare(topic)
    rates = {
        "send": program.send(topic, records),
        "read": rate(len(records), partial(program.read, topic, records)),
    }
    if spark is not None and program.source is not None:
        rates["Spark"] = delta_rate(spark, program.source(topic), len(records))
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
    if options.rounds >= len(topics := TOPICS[1:]):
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
