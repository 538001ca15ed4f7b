"""A relay with 200,000 and with 2,000,000 messages: writes, queries, catch-up and deletion.

The store of a stopped relay is filled with signed messages of 100 bytes. The relay then starts with
the default settings but a store that evicts nothing. bench/figures.md describes each row.

Filling takes most of the time and needs no idle machine. ``--fill`` does only that, into the folder
in ``LUXRELAY_BENCH_STORES``; later runs of the same day measure copies of those stores.

Prints one JSON line a result. Usage: ``python -m bench.relay.large_store [SIZE ...] [--fill]``
"""

import argparse
import json
import os
import random
import shutil
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from bench.network.mesh import holds_within
from bench.storage.messages import percentile
from bench.support.relays import default_relay
from bench.support.rounds import Row, print_median_rows
from luxrelay import Client
from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey, topic_namespace
from luxrelay.client import LaneSigner, Query, RelayClient
from luxrelay.node.folder import DataFolder, RuntimeInfo
from luxrelay.node.store import IncomingMessage, RelayStore, RelayStoreConfig

SIZES = (200_000, 2_000_000)
SMALL = 1_000
"""Messages in the store that is the baseline of writes and queries."""
TOPIC, PAYLOAD = "/bench/1/large", bytes(100)
PARENT = topic_namespace(TOPIC)
QUERIES, PAGE = 300, 100
SENT, AWAITED = 20_000, 1_000
WINDOW_S = 30.0
"""The longest time for which catch-up and deletion are watched."""
STORE = {
    "max_storage_bytes": 2**36,
    "namespace_quota_bytes": 2**36,
    "cold_store_ttl_ms": 86_400_000,
}
ROOMY = f"store.max_storage_bytes = {2**36}\nstore.namespace_quota_bytes = {2**36}\n"
KEEPING = f"{ROOMY}store.ttl_ms = 86400000\n"
DELETING = f"{ROOMY}store.ttl_ms = 5000\nstore.gc_short_interval_ms = 100\n"
DELETING += "store.expire_interval_ms = 5000\n"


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


@contextmanager
def relay(folder: Path, settings: str = KEEPING) -> Iterator[tuple[RuntimeInfo, str]]:
    """Run the relay of a folder alone, with a new token."""
    for each in ("peers.json", "tokens.json"):
        (folder / "data" / each).unlink(missing_ok=True)
    with default_relay(folder, [TOPIC], more=settings) as running:
        yield running


def send(at: RuntimeInfo, token: str, count: int) -> float:
    """Write messages in batches; return how many a second."""
    with Client(at.gateway, token) as client:
        began = time.perf_counter()
        for _ in range(count):
            client.send(TOPIC, PAYLOAD)
        client.flush()
        return count / (time.perf_counter() - began)


def now_ms() -> int:
    """Return the wall clock in Unix milliseconds."""
    return time.time_ns() // 1_000_000


def signed(size: int, start: int) -> list[bytes]:
    """Return the headers of one group of messages."""
    key = SigningKey.from_seed(SignatureScheme.ED25519, bytes(32))
    signer, stamp_ms = LaneSigner(key, PARENT, next_seq=start + 1), now_ms()
    return [signer.sign(PAYLOAD, stamp_ms).header for _ in range(min(SMALL, size - start))]


def filled(stores: Path, size: int) -> Path:
    """Return the folder of a stopped relay with so many messages."""
    if not (folder := stores / str(size)).exists():
        shutil.rmtree(unfinished := folder.with_suffix(".new"), ignore_errors=True)
        with relay(unfinished):
            pass
        path, config = DataFolder(unfinished / "data").store, RelayStoreConfig(**STORE)
        with ProcessPoolExecutor(1) as signer:  # one, since timestamps must not decrease
            groups = signer.map(partial(signed, size), range(0, size, SMALL))
            with RelayStore.open(path, config, now_ms=now_ms()) as store:
                for group in groups:
                    arrived = partial(IncomingMessage, parent=PARENT, received_at=now_ms())
                    headers = map(MsgHeader.decode, group)
                    store.put_many([arrived(header=x, blob=PAYLOAD) for x in headers], now_ms())
        unfinished.rename(folder)
    return folder


def query_ms(at: RuntimeInfo, token: str, size: int) -> float:
    """Return the median time of a page from a random sequence."""
    rng = random.Random(1)
    with Client(at.gateway, token) as client, RelayClient(at.gateway, token=token) as reader:
        lane = client.history(TOPIC, limit=1).messages[0].header.namespace_id

        def query() -> None:
            after = rng.randrange(size - PAGE)
            found = reader.messages(Query(namespace_id=lane, after_seq=after, to_seq=after + PAGE))
            assert len(list(found)) == PAGE

        return 1000 * median(seconds(query) for _ in range(QUERIES))


def catch_up_rate(folder: Path, source: RuntimeInfo, size: int) -> float:
    """Return the messages a second that a newcomer stores from its start."""
    with relay(folder, f"{KEEPING}gossip.bootstrap = {json.dumps(source.gossip[:1])}") as (at, _):
        took_s = seconds(lambda: holds_within(lambda: stored(at) >= size, WINDOW_S, 0.5))
        return stored(at) / took_s


def waits_ms(at: RuntimeInfo, token: str, count: int) -> list[float]:
    """Return the time of each of some awaited writes."""
    with Client(at.gateway, token) as client:
        (publish := partial(client.publish, TOPIC, PAYLOAD))()
        return [1000 * seconds(publish) for _ in range(count)]


def deleting(at: RuntimeInfo, token: str, size: int) -> tuple[list[float], int]:
    """Return the times of the writes beside which messages were deleted, and how many were."""
    waits, deleted, until = list[float](), 0, time.monotonic() + WINDOW_S
    with Client(at.gateway, token) as client:
        (publish := partial(client.publish, TOPIC, PAYLOAD))()
        held = stored(at)
        while held > size // 10 and time.monotonic() < until:
            some = [1000 * seconds(publish) for _ in range(50)]
            gone = held + len(some) - (held := stored(at))
            if gone > 0 or deleted:
                waits, deleted = waits + some, deleted + gone
    if not waits:
        raise RuntimeError("no message was deleted beside the writes")
    return waits, deleted


def result(name: str, value: float, unit: str, against: str, baseline: float) -> Row:
    """Return one row."""
    row = {"part": "large-store", "name": name, "value": value, "unit": unit}
    is_rate = unit.endswith("/s")
    row["against"] = f"{against}: {baseline:,.0f}/s" if is_rate else f"{against}: {baseline:.1f} ms"
    row["ratio"] = value / baseline if is_rate else baseline / value
    return row


def measure(folder: Path, size: int, small_ms: float, small_rate: float) -> Iterator[Row]:
    """Yield all figures of one store, which loses its messages."""
    small, label = f"{SMALL:,} stored", f"{size:,} stored"
    with relay(folder) as (at, token):
        yield result(f"query, {label}", query_ms(at, token, size), "ms", small, small_ms)
        caught_up = catch_up_rate(folder.with_suffix(".newcomer"), at, size)
    with relay(folder) as (at, token):  # again, or it would wait for the newcomer
        calm, rate = waits_ms(at, token, AWAITED), send(at, token, SENT)
    yield result(f"writes, {label}", rate, "messages/s", small, small_rate)
    yield result(f"catch-up, {label}", caught_up, "messages/s", "the writes", rate)
    with relay(folder, DELETING) as (at, token):
        waits, deleted = deleting(at, token, size)
    for name, pick in (("99th percentile", partial(percentile, share=0.99)), ("longest", max)):
        unit = f"ms while {float(f'{deleted:.2g}'):,.0f} are deleted"
        yield result(f"{name} write, {label}", pick(waits), unit, "no deletion", pick(calm))


def measure_copies(folders: dict[int, Path], sizes: list[int]) -> Iterator[Row]:
    """Yield the figures of one round."""
    with tempfile.TemporaryDirectory(prefix="luxrelay-bench-") as name:
        copies = {n: Path(shutil.copytree(x, Path(name, x.name))) for n, x in folders.items()}
        os.sync()  # or the first writes would wait for the copies
        with relay(copies[SMALL]) as (at, token):
            baselines = query_ms(at, token, SMALL), send(at, token, SENT)
        for size in sizes:
            yield from measure(copies[size], size, *baselines)


def main() -> None:
    """Measure the sizes that are given, or both."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sizes", nargs="*", type=int, default=SIZES, metavar="SIZE")
    parser.add_argument("--fill", action="store_true", help="fill the stores and measure nothing")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="luxrelay-bench-") as name:
        stores = Path(os.environ.get("LUXRELAY_BENCH_STORES") or Path(name, "stores"))
        folders = {size: filled(stores, size) for size in (SMALL, *options.sizes)}
        if not options.fill:
            print_median_rows(partial(measure_copies, folders, options.sizes))


if __name__ == "__main__":
    main()
