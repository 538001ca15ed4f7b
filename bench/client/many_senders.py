"""What a topic of many senders costs a new reader or group and its relay, with default limits.

Each sender has a new key and one message; ``LUXRELAY_BENCH_EACH`` gives it more, interleaved with
those of the others. The relay is started again before each reader, so its memory is that of the
reading and its cache is cold. The run fails unless the reader gets every message, oldest first.

``LUXRELAY_BENCH_SENDERS`` lists the numbers of senders. Prints one JSON line a result.
Usage: ``python -m bench.client.many_senders``
"""

import json
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path

import psutil

from bench.support.relays import default_relay
from luxrelay import Client, connect
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import Connection, LaneSigner, Outgoing

SENDERS = [int(x) for x in os.environ.get("LUXRELAY_BENCH_SENDERS", "5000,50000").split(",")]
EACH = int(os.environ.get("LUXRELAY_BENCH_EACH", "1"))
TOPIC = "/audit/1/events"
WAIT_S = 600
WINDOW = 256
_BATCH = 250
_SETTINGS = "store.ttl_ms = 86400000"


def signed(senders: int) -> Iterator[Outgoing]:
    """Yield messages whose timestamps and payloads count up; one is a millisecond after another."""
    signers = [LaneSigner(SigningKey.generate(), topic_namespace(TOPIC)) for _ in range(senders)]
    time_ms = 0
    for number in range(senders * EACH):
        now_ms = time.time_ns() // 1_000_000
        time.sleep(max(0, time_ms - now_ms - 20_000) / 1000)  # within the relay's tolerance
        time_ms = max(time_ms + 1, now_ms - 10_000)
        yield signers[number % senders].sign(b"%d" % number, time_ms)


def fill(relay: Connection, senders: int) -> None:
    """Publish the messages."""
    messages = signed(senders)
    with relay.client() as client:
        while batch := list(islice(messages, _BATCH)):
            if refused := [each for each in client.publish(batch) if not each.stored]:
                sys.exit(f"the relay refused a message: {refused[0].reason}")


def subscriber(client: Client, count: int) -> list[int]:
    """Return the payloads in the order in which a new subscription gets them."""
    with client.subscribe(TOPIC) as reader:
        received = (reader.receive(WAIT_S) for _ in range(count))
        return [int(each.text) for each in received if each is not None]


def worker(client: Client, count: int) -> list[int]:
    """Return them in the order in which the only member of a new group gets them."""
    found: list[int] = []
    with client.subscribe(TOPIC, group="bench", max_in_flight=WINDOW) as jobs:
        while len(found) < count and (job := jobs.receive(WAIT_S)) is not None:
            found.append(int(job.text))
            job.ack()
    return found


READERS: dict[str, Callable[[Client, int], list[int]]] = {"reader": subscriber, "group": worker}


def measure(folder: Path, name: str, senders: int) -> None:
    """Run one reader against a relay that has just started."""
    with default_relay(folder, [TOPIC], more=_SETTINGS) as (runtime, token):
        relay = psutil.Process(runtime.pid)
        with Client(connect(runtime.gateway, token, connect_s=WAIT_S, timeout_s=WAIT_S)) as client:
            Path(f"/proc/{relay.pid}/clear_refs").write_text("5")  # resets the peak
            before, relay_s = relay.memory_info().rss, sum(relay.cpu_times()[:2])
            began, own_s = time.perf_counter(), time.process_time()
            found = READERS[name](client, senders * EACH)
            figures = {
                "time": (time.perf_counter() - began, "s"),
                "the client's CPU time": (time.process_time() - own_s, "s"),
                "the relay's CPU time": (sum(relay.cpu_times()[:2]) - relay_s, "s"),
                "the relay's memory before": (before / 2**20, "MiB"),
                "the relay's memory at its peak": (peak_bytes(relay.pid) / 2**20, "MiB"),
            }
    if found != list(range(senders * EACH)):
        sys.exit(f"the {name} got {len(set(found))} of {senders * EACH} messages, or not in order")
    for what, (value, unit) in figures.items():
        label = f"{name}, {senders:,} senders: {what}"
        row = {"part": "many-senders", "name": label, "value": round(value, 2), "unit": unit}
        row |= {"against": "", "ratio": None, "aim": None}
        print(json.dumps(row), flush=True)


def peak_bytes(pid: int) -> int:
    """Return the most memory that a process has had; Linux only."""
    status = Path(f"/proc/{pid}/status").read_text()
    return 1024 * int(status.partition("VmHWM:")[2].split()[0])


def main() -> None:
    """Run every reader at every size."""
    for senders in SENDERS:
        with tempfile.TemporaryDirectory() as name:
            with default_relay(Path(name), [TOPIC], more=_SETTINGS) as (runtime, token):
                fill(connect(runtime.gateway, token, connect_s=WAIT_S, timeout_s=WAIT_S), senders)
            for reader in READERS:
                measure(Path(name), reader, senders)


if __name__ == "__main__":
    main()
