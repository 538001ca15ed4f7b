"""A relay with 200,000 and with 2,000,000 messages: writes, queries, catch-up and deletion.

One client fills a new relay with messages of 100 bytes, and the rate is that of the last tenth. A
query reads 100 messages from a random sequence. The catch-up is a newcomer's, which knows only the
relay's address, so the relay serves it within the CPU budget of a stranger. Then the relay starts
again with a time to live that all messages have passed, and single messages are published until it
has deleted them. Settings are the defaults, but the store is large enough to evict nothing.

Prints one JSON line a result, each against the figure at the smallest size; above 1 is better.
Usage: ``python -m bench.relay.large_store [SIZE ...]``
"""

from __future__ import annotations

import json
import random
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from statistics import median

from bench.network.mesh import holds_within
from bench.storage.messages import percentile
from bench.support.relays import default_relay
from luxrelay import Client
from luxrelay.client import Query, RelayClient
from luxrelay.node.folder import RuntimeInfo

SIZES = (200_000, 2_000_000)
TOPIC, PAYLOAD = "/bench/1/large", bytes(100)
QUERIES, PAGE = 200, 100
CATCH_UP_S = 3_600.0
ROOMY = f"store.max_storage_bytes = {2**36}\nstore.namespace_quota_bytes = {2**36}\n"
KEEPING = f"{ROOMY}store.ttl_ms = 86400000\n"
SHORT_TTL_S = 5
DELETING = f"{ROOMY}store.ttl_ms = {1000 * SHORT_TTL_S}\nstore.gc_short_interval_ms = 100\n"
DELETING += "store.expire_interval_ms = 5000\n"

Figures = dict[tuple[str, str], float]
"""By name and unit."""


def stored(at: RuntimeInfo) -> int:
    """Return how many messages a relay holds."""
    web = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with web.open(f"http://{at.http}/status", timeout=60) as answer:
        return int(json.load(answer)["store"]["messages"])


def seconds(work: Callable[[], object]) -> float:
    """Return how long something takes."""
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def fill(at: RuntimeInfo, token: str, size: int) -> Figures:
    """Write the messages, and query them."""
    rng = random.Random(1)
    with Client(at.gateway, token) as client, RelayClient(at.gateway, token=token) as reader:

        def send_a_tenth() -> None:
            for _ in range(size // 10):
                client.send(TOPIC, PAYLOAD)
            client.flush()

        def query() -> None:
            after = rng.randrange(size - PAGE)
            found = reader.messages(Query(namespace_id=lane, after_seq=after, to_seq=after + PAGE))
            assert len(list(found)) == PAGE

        last_s = [seconds(send_a_tenth) for _ in range(10)][-1]
        lane = client.history(TOPIC, limit=1).messages[0].header.namespace_id
        queries = [seconds(query) for _ in range(QUERIES)]
    return {
        ("write rate", "messages/s"): size // 10 / last_s,
        (f"median query of {PAGE} messages", "ms"): 1000 * median(queries),
    }


def catch_up(folder: Path, source: RuntimeInfo) -> Figures:
    """Time a newcomer from its start."""
    size, more = stored(source), f"{KEEPING}gossip.bootstrap = {json.dumps(source.gossip[:1])}"
    with default_relay(folder, [TOPIC], more=more) as (at, _):
        took_s = seconds(lambda: holds_within(lambda: stored(at) >= size, CATCH_UP_S, 0.5))
        return {("catch-up of a newcomer", "messages/s"): stored(at) / took_s}


def delete(at: RuntimeInfo, token: str, size: int) -> Figures:
    """Publish until the old messages are gone."""
    waits = list[float]()
    with Client(at.gateway, token) as client:
        client.publish(TOPIC, PAYLOAD)
        while stored(at) > len(waits) + size // 10 or not waits:
            waits += [seconds(lambda: client.publish(TOPIC, PAYLOAD)) for _ in range(50)]
    return {
        ("99th percentile of a write during deletion", "ms"): 1000 * percentile(waits, 0.99),
        ("longest write during deletion", "ms"): 1000 * max(waits),
    }


def measure(size: int) -> Figures:
    """Return all figures of one size."""
    with tempfile.TemporaryDirectory(prefix="luxrelay-bench-") as name:
        folder = Path(name, "relay")
        with default_relay(folder, [TOPIC], more=KEEPING) as (at, token):
            figures = fill(at, token, size) | catch_up(Path(name, "newcomer"), at)
        # Or the relay would wait for the newcomer, and have two tokens of one name.
        for each in ("peers.json", "tokens.json"):
            (folder / "data" / each).unlink()
        with default_relay(folder, [TOPIC], more=DELETING) as (at, token):
            return figures | delete(at, token, size)


def main() -> None:
    """Measure the sizes that are given, or both."""
    sizes = {size: measure(size) for size in sorted(map(int, sys.argv[1:])) or SIZES}
    first = min(sizes)
    for size, figures in sizes.items():
        for (name, unit), value in figures.items():
            ratio = value / sizes[first][name, unit]
            row = {"part": "large-store", "name": f"{name} at {size:,} stored", "value": value}
            row |= {"unit": unit, "against": f"at {first:,}"}
            row["ratio"] = ratio if unit.endswith("/s") else 1 / ratio
            print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
