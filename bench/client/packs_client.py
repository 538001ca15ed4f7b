"""One application of `packs`, in a process of its own. Without ``pack`` it runs on a release too.

Usage: ``python -m bench.client.packs_client ROLE JSON``
Prints records a second and its memory as JSON.
"""

import json
import random
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import psutil

from luxrelay import Client

RECORD_BYTES = 100
WAIT_S = 120
SAMPLES = 100
"""Times that a run reads its memory."""
_RANDOM = random.Random(1)
_POOL = [_RANDOM.randbytes(RECORD_BYTES) for _ in range(20_000)]
"""Random, and repeated only after 2 MB, which no store's compression looks back."""


def records(count: int) -> Iterator[bytes]:
    """Yield the payloads of a run."""
    return islice(cycle(_POOL), count)


def plain_payloads(subscriber: Any) -> Iterator[bytes]:
    """Yield the payload of each message."""
    while (message := subscriber.receive(WAIT_S)) is not None:
        yield message.payload


def packed_payloads(subscriber: Any) -> Iterator[bytes]:
    """Yield the payload of each record."""
    while (message := subscriber.receive(WAIT_S)) is not None:
        for record in message.records:
            yield record.payload


def timed(count: int, handle: Callable[[bytes], object], finish: Callable[[], object]) -> Any:
    """Call ``handle`` for each record; return the rate, and the resident MiB along the way."""
    payloads, memory, process = records(count), [], psutil.Process()
    began = time.perf_counter()
    for _ in range(SAMPLES):
        for payload in islice(payloads, -(-count // SAMPLES)):
            handle(payload)
        memory.append(process.memory_info().rss / 2**20)
    finish()
    return {"rate": count / (time.perf_counter() - began), "memory": memory}


def write(client: Client, role: str, topic: str, count: int) -> Any:
    """Time ``send`` or ``publish``, until the last record is stored."""
    client.publish("/bench/1/one", b"opens the connections")
    call = getattr(client, role)
    return timed(count, lambda payload: call(topic, payload), client.flush)


def read(client: Client, topic: str, count: int, *, pack: bool) -> Any:
    """Time a subscriber that saves its position, and compares each record."""
    with tempfile.TemporaryDirectory() as folder:
        began = time.perf_counter()  # it reads ahead while it opens
        with client.subscribe(topic, position=Path(folder, "position")) as subscriber:
            received = (packed_payloads if pack else plain_payloads)(subscriber)

            def compare(payload: bytes) -> None:
                if next(received, None) != payload:
                    raise RuntimeError("a record is missing or out of order")

            found = timed(count, compare, lambda: None)
        return found | {"rate": count / (time.perf_counter() - began)}


def main() -> None:
    """Run and print."""
    role, options = sys.argv[1], json.loads(sys.argv[2])
    work = options.pop("topic"), options.pop("count")
    with Client(**options) as client:
        if role == "read":
            found = read(client, *work, pack=options["pack"])
        else:
            found = write(client, role, *work)
    print(json.dumps(found))


if __name__ == "__main__":
    main()
