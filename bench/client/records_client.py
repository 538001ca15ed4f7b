"""One client of `trees.Tree`. It runs on the last release too, so it uses public names.

It reads its job as a line of JSON, prints a line once it is connected, waits for a line, works, and
prints its CPU time in seconds.
"""

import asyncio
import json
import math
import random
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count, cycle, islice
from types import SimpleNamespace

from luxrelay import AsyncClient, Client, Group, TopicMessage

DISTINCT_BYTES = 4_000_000
"""More than a compressor looks back."""


def payloads(job: SimpleNamespace) -> list[bytes]:
    """Return the payloads that are sent in turn."""
    draw = random.Random(1)
    if job.is_random:
        data = draw.randbytes(DISTINCT_BYTES)
    else:
        lines = [order(number, draw) for number in range(DISTINCT_BYTES // 130)]
        if not job.size_bytes:
            return lines
        data = b"\n".join(lines)
    size = job.size_bytes
    return [data[at : at + size] for at in range(0, len(data) - size, size)]


def order(number: int, draw: random.Random) -> bytes:
    """Return a line of JSON of about 130 bytes."""
    fields = {
        "order": number,
        "customer": f"c{draw.randrange(10**5)}",
        "status": draw.choice(["new", "paid", "shipped"]),
        "cents": draw.randrange(10**5),
        "trace": draw.randbytes(16).hex(),
        "at": 1_800_000_000_000 + number,
    }
    return json.dumps(fields).encode()


def calls(job: SimpleNamespace) -> tuple[list[str], Iterator[tuple[int, str, bytes]]]:
    """Return the topics, and the number, topic and payload of each record."""
    topics = [f"{job.topic}/{number}" for number in range(job.topics)]
    return topics, zip(range(job.records), cycle(topics), cycle(payloads(job)), strict=False)


@contextmanager
def measured() -> Iterator[None]:
    """Run a block when the benchmark says so, and report its CPU time."""
    print("ready", flush=True)
    sys.stdin.readline()
    began = time.process_time()
    yield
    print(time.process_time() - began, flush=True)


def send(job: SimpleNamespace) -> None:
    """Send the records, each with one call."""
    if job.options == "async":
        asyncio.run(send_async(job))
        return
    if job.options == "arrow":
        send_table(job)
        return
    topics, records = calls(job)
    key = "sender.pem" if job.options == "key-file" else vars(job).get("key_file")
    with Client(job.relays, job.token, key=key, owners=vars(job).get("owners")) as client:
        for topic in topics:
            client.send(topic, b"first")
        client.flush()
        with measured():
            send_all(client, job, records if math.isinf(job.per_s) else paced(records, job.per_s))
            client.flush()


def send_all(
    client: Client, job: SimpleNamespace, records: Iterator[tuple[int, str, bytes]]
) -> None:
    """Run the loop that an application would have for the shape."""
    if job.options == "key-and-id":
        for number, topic, payload in records:
            client.send(topic, payload, key=f"c{number % 9973}", id=f"order-{number}")
    elif job.options == "key":
        for number, topic, payload in records:
            client.send(topic, payload, key=f"c{number % 9973}")
    elif job.options == "id":
        for number, topic, payload in records:
            client.send(topic, payload, id=f"order-{number}")
    elif job.options == "attributes":
        for number, topic, payload in records:
            client.send(topic, payload, attributes={"type": "order", "trace": f"{number:032x}"})
    else:
        for _, topic, payload in records:
            client.send(topic, payload)


def send_drawn_keys(job: SimpleNamespace) -> None:
    """Send the records with ids, and with keys that are drawn at random."""
    keys = random.Random(1).choices(range(job.keys), k=job.records)
    with Client(job.relays, job.token) as client, measured():
        for number, topic, payload in calls(job)[1]:
            client.send(topic, payload, key=f"c{keys[number]}", id=f"order-{number}")
        client.flush()


def send_table(job: SimpleNamespace) -> None:
    """Send a table with record keys and ids."""
    import pyarrow as pa

    (topic,), records = calls(job)
    table = pa.Table.from_pylist(
        [{"payload": x, "key": f"c{n % 9973}", "id": f"order-{n}"} for n, _, x in records]
    )

    def send_rows(rows: pa.Table) -> None:
        if hasattr(client, "send_arrow"):
            client.send_arrow(topic, rows)
        else:
            for payload, key, job_id in zip(*rows.to_pydict().values(), strict=True):
                client.send(topic, payload, key=key, id=job_id)
        client.flush()

    with Client(job.relays, job.token) as client:
        send_rows(table[:1])
        with measured():
            send_rows(table)


def paced[Item](items: Iterator[Item], per_s: float) -> Iterator[Item]:
    """Yield items at a rate, with pauses of at least a millisecond."""
    began = time.monotonic()
    for number, item in enumerate(items):
        if (early_s := began + number / per_s - time.monotonic()) > 0:
            time.sleep(max(early_s, 0.001))
        yield item


async def send_async(job: SimpleNamespace) -> None:
    """Send from `AsyncClient`."""
    topics, records = calls(job)
    async with AsyncClient(job.relays, job.token) as client:
        await client.publish(topics[0], b"first")
        with measured():
            for _, topic, payload in records:
                await client.send(topic, payload)
            await client.flush()


def read(job: SimpleNamespace) -> None:
    """Read and compare the records, and look at the fields that they were sent with."""
    topics, records = calls(job)
    has_keys = job.options == "key-and-id"
    has_ids = job.options in {"id", "key-and-id"}
    has_attributes = job.options == "attributes"
    reader = {"key": vars(job).get("reader_file"), "owners": vars(job).get("owners")}
    with Client(job.relays, job.token, **reader) as client, measured():
        messages = islice(client.subscribe(topics[0]), 1, None)
        for (_, _, payload), message in zip(records, messages, strict=False):
            if (
                message.payload != payload
                or (has_keys and not message.key)
                or (has_ids and not message.id)
                or (has_attributes and not message.attributes)
            ):
                sys.exit("a record is missing, changed or out of order")


def work(job: SimpleNamespace) -> None:
    """Run the records as the jobs of a group."""
    numbers = count()
    stop = threading.Event()
    topic = f"{job.topic}/0"
    group = Group("workers", ordered="key" if job.options == "key" else None)

    def handle(_job: object) -> None:
        if next(numbers) == job.records:
            stop.set()

    async def handle_async(each: object) -> None:
        handle(each)

    async def work_async() -> None:
        async with AsyncClient(job.relays, job.token) as client:
            with measured():
                await client.work(topic, handle_async, group=group, stop=stop)

    if job.options == "async":
        asyncio.run(work_async())
        return
    with Client(job.relays, job.token) as client, measured():
        client.work(topic, handle, group=group, stop=stop)


def work_by_key(job: SimpleNamespace) -> None:
    """Run jobs, and answer each line with their count until "stop"; then print their ids."""
    keys, ids = [], []
    stop = threading.Event()

    def handle(each: TopicMessage) -> None:
        keys.append(each.key)
        ids.append(each.id)

    def answer() -> None:
        while sys.stdin.readline() == "count\n":
            print(len(ids), flush=True)
        stop.set()

    with Client(job.relays, job.token) as client, measured():
        threading.Thread(target=answer, daemon=True).start()
        client.work(f"{job.topic}/0", handle, group=Group("workers", ordered="key"), stop=stop)
    numbers = [(key, int(x.removeprefix("order-"))) for key, x in zip(keys, ids, strict=True)]
    last: dict[str, int] = {}
    for key, number in numbers:
        if last.get(key, -1) > number:
            sys.exit(f"the jobs of the key {key} ran out of order")
        last[key] = number
    print(json.dumps([number for _, number in numbers]), flush=True)


if __name__ == "__main__":
    given = SimpleNamespace(**json.loads(sys.stdin.readline()))
    roles = send, send_drawn_keys, read, work, work_by_key
    {each.__name__: each for each in roles}[given.role](given)
