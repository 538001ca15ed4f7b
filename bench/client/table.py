"""A topic's table: sending to it, loading it and reading one key, beside NATS and Kafka.

``python -m bench.client.table [KEYS...] [--alone]`` gives each of so many keys (default 100,000 and
1,000,000) one value of 100 bytes. One relay with its defaults is compared with NATS's key-value
store on one server, and with a compacted topic on three Kafka brokers; a system that is not
installed is left out. A load ends when a new client has a dictionary of all keys. Each cost is
given by the clock, and as the CPU time of client and servers, which holds on a busy machine too.
"""

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from typing import NamedTuple

import nats
import psutil
from nats.aio.msg import Msg
from nats.js.api import DeliverPolicy

from bench.support import peers_kafka
from bench.support.peers_nats import nats_server
from bench.support.relays import RelayProcess
from bench.support.systems import free_port, servers_cpu_s, start_ready
from luxrelay import Client

GETS = 500
HOT_KEYS = 1000
_TABLES = '\n[[namespace]]\npattern = "/bench/tables/*"\nkeep_latest = true\n'


class Cost(NamedTuple):
    """Of one record or call."""

    wall_us: float
    cpu_us: float


def cost(count: int, work: Callable[[], object]) -> Cost:
    """Return the cost of each of so many things that a call does."""
    cpu_s, began = servers_cpu_s() + time.process_time(), time.perf_counter()
    work()
    took_s = time.perf_counter() - began
    return Cost(1e6 * took_s / count, 1e6 * (servers_cpu_s() + time.process_time() - cpu_s) / count)


def records(count: int, keys: int) -> list[tuple[str, bytes]]:
    """Return keys and values; half of a value compresses."""
    rng = Random(1)
    return [(f"shipment-{n % keys}", rng.randbytes(50).hex().encode()) for n in range(count)]


def some_keys(count: int) -> list[str]:
    """Return the keys that are read one by one."""
    return [f"shipment-{n}" for n in Random(2).choices(range(count), k=GETS)]


@contextmanager
def our_relay(folder: Path) -> Iterator[tuple[str, str, int]]:
    """Run the first relay of a new cluster alone; yield its address, a token and its process."""
    command = [sys.executable, "-m", "luxrelay", "cluster", "init", "--out", str(folder)]
    command += ["--port", str(free_port()), "--relays=2", "--pattern=/bench/**"]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    relay = RelayProcess(folder / "relay-1")
    path = relay.folder / "relay.toml"
    lines = (x for x in path.read_text().splitlines() if not x.startswith("peers = "))
    path.write_text("\n".join(lines) + _TABLES)
    try:
        yield start_ready(relay), (folder / "app.token").read_text().strip(), relay.process.pid
    finally:
        relay.stop()


def ours(folder: Path, count: int) -> tuple[dict[str, Cost], float]:
    """Return the costs, and the relay's memory in MiB at the end."""
    with our_relay(folder) as (address, token, pid), Client(address, token) as client:

        def send(topic: str, some: list[tuple[str, bytes]]) -> None:
            for key, value in some:
                client.send(topic, value, key=key)
            client.flush()
            if "tables" in topic:  # the relay has merged all of them then
                client.get(topic, "shipment-0")

        def load() -> None:
            with Client(address, token) as new, new.table("/bench/tables/all") as table:
                assert len(table) == count

        distinct, hot = records(count, count), records(count, HOT_KEYS)
        send("/bench/1/warm", distinct[:2000])
        found = {
            "log": cost(count, lambda: send("/bench/1/log", distinct)),
            "hot": cost(count, lambda: send("/bench/tables/hot", hot)),
            "send": cost(count, lambda: send("/bench/tables/all", distinct)),
            "load": cost(count, load),
            "get": cost(
                GETS, lambda: [client.get("/bench/tables/all", x) for x in some_keys(count)]
            ),
        }
        return found, psutil.Process(pid).memory_info().rss / 2**20


def of_nats(folder: Path, count: int) -> dict[str, Cost]:
    """Return the costs of its key-value store."""

    async def fill() -> None:
        stream = connection.jetstream(timeout=120)
        for key, value in records(count, count):
            await stream.publish_async(f"$KV.b.{key}", value)
        await stream.publish_async_completed()

    async def load() -> None:
        # As `watchall` does, whose queue drops messages beyond half a million keys.
        values, done = {}, asyncio.Event()

        async def take(message: Msg) -> None:
            values[message.subject.removeprefix("$KV.b.")] = message.data
            if len(values) == count:
                done.set()

        watch = await connection.jetstream().subscribe(
            "$KV.b.>",
            cb=take,
            ordered_consumer=True,
            deliver_policy=DeliverPolicy.LAST_PER_SUBJECT,
            pending_msgs_limit=2 * count,
            pending_bytes_limit=2**31,
        )
        await asyncio.wait_for(done.wait(), 600)
        await watch.unsubscribe()

    async def get() -> None:
        for key in some_keys(count):
            await bucket.get(key)

    with nats_server(folder) as url, asyncio.Runner() as loop:
        connection = loop.run(nats.connect(url))
        bucket = loop.run(connection.jetstream().create_key_value(bucket="b"))
        loop.run(fill())
        found = {
            "load": cost(count, lambda: loop.run(load())),
            "get": cost(GETS, lambda: loop.run(get())),
        }
        loop.run(connection.close())
    return found


def of_kafka(folder: Path, count: int) -> dict[str, Cost]:
    """Return the cost of loading a compacted topic; Kafka has no call for one key."""
    kafka = peers_kafka.library()
    with peers_kafka.kafka_cluster(folder) as addresses:
        settings = peers_kafka.client_settings(addresses)
        peers_kafka.create_topic(addresses, "t", {"cleanup.policy": "compact"})
        producer = kafka.Producer(settings | {"queue.buffering.max.messages": count})
        for key, value in records(count, count):
            producer.produce("t", value, key)
        producer.flush()

        def load() -> None:
            consumer, values = kafka.Consumer(settings | {"group.id": "g"}), {}
            consumer.assign([kafka.TopicPartition("t", 0, 0)])
            while len(values) < count:
                values.update((x.key().decode(), x.value()) for x in consumer.consume(10_000, 0.1))
            consumer.close()

        return {"load": cost(count, load)}


def _report(name: str, own: Cost, against: str, other: Cost | None) -> None:
    for measure, index in (("by the clock", 0), ("of CPU time", 1)):
        row = {"part": "table", "name": f"{name}, {measure}", "value": own[index], "unit": "µs"}
        row["against"] = f"{against}: {other[index]:,.1f} µs" if other else ""
        row["ratio"] = other[index] / own[index] if other else None
        print(json.dumps(row), flush=True)


def main() -> None:
    """Print the rows."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keys", type=int, nargs="*", default=[100_000, 1_000_000])
    parser.add_argument("--alone", action="store_true", help="without the other systems")
    options = parser.parse_args()
    for count in options.keys:
        with tempfile.TemporaryDirectory() as folder:
            own, memory_mib = ours(Path(folder, "ours"), count)
            others: dict[str, dict[str, Cost]] = {}
            for name, measure in () if options.alone else (("NATS", of_nats), ("Kafka", of_kafka)):
                with suppress(FileNotFoundError):
                    others[name] = measure(Path(folder, name), count)
        _report(f"send to {count:,} keys", own["send"], "no table", own["log"])
        _report(f"send {count:,} to {HOT_KEYS:,} keys", own["hot"], "no table", own["log"])
        for call in ("load", "get"):
            beside = {name: each[call] for name, each in others.items() if call in each}
            for name, other in beside.items() or [("", None)]:
                title = f"{call} of {count:,} keys" + f" beside {name}" * bool(name)
                _report(title, own[call], name, other)
        row = {"part": "table", "name": f"relay with {count:,} keys", "value": memory_mib}
        print(json.dumps(row | {"unit": "MiB", "against": "", "ratio": None}), flush=True)


if __name__ == "__main__":
    main()
