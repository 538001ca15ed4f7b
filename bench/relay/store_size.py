"""A relay with 1 and with 10 million messages: its memory, start, refill and expiry.

The stores are written directly: single messages of 100 random bytes, from 100 senders in four
topics, dated evenly over the last six days. Only the messages that are refilled have valid
signatures, since no relay verifies what it has stored. The relays have the files of
``luxrelay cluster init``. bench/figures.md describes each row; times are CPU times.

Filling takes about 15 minutes of CPU time and 6 GB. ``--fill`` does only that, into the folder in
``LUXRELAY_BENCH_STORES``; later runs of the same day measure copies of those stores.
The memory is read as Linux reports it.

Prints one JSON line a result. Usage: ``python -m bench.relay.store_size [SIZE:REFILLED ...]``
"""

import argparse
import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from bench.network.mesh import cpu_s, holds_within
from bench.relay.large_store import now_ms, stored
from bench.support.relays import RelayProcess
from bench.support.rounds import Row
from bench.support.systems import free_port
from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey, sha3_commitment, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.node.folder import DataFolder
from luxrelay.node.store import IncomingMessage, RelayStore, RelayStoreConfig
from luxrelay.node.store.config import DAY_MS

SIZES = ("1000000:100000", "10000000:100000")
"""The messages of a store, and how many of them, the newest, a second relay fetches."""
TOPICS = [f"/bench/1/t{number}" for number in range(4)]
SENDERS, BATCH, PAYLOAD_BYTES = 100, 1_000, 100
SPAN_MS, TTL_MS = 6 * DAY_MS, 7 * DAY_MS
REFILL_S = 5_000
CONFIG = RelayStoreConfig(
    cold_store_ttl_ms=TTL_MS,
    max_storage_bytes=2**37,
    when_full="refuse",
    closed_network=True,
    durability="os",
)


def opened(path: Path, at_ms: int) -> RelayStore:
    """Return a store that knows its time to live, so that a relay need not apply it."""
    return RelayStore.open(path, CONFIG, now_ms=at_ms, apply_ttl=lambda _: None)


def message(signer: LaneSigner, key: SigningKey, at_ms: int, *, signed: bool) -> IncomingMessage:
    """Return a sender's next message."""
    blob = random.randbytes(PAYLOAD_BYTES)
    if signed:
        header = MsgHeader.decode(signer.sign(blob, at_ms).header)
    else:
        header = MsgHeader(
            namespace_id=signer.namespace_id,
            seq=signer.next_seq,
            timestamp=at_ms,
            blob_commitment=sha3_commitment(blob),
            blob_len=len(blob),
            policy_hash=signer.policy_hash,
            sender_pub_key=key.public_field,
            signature=random.randbytes(64),
        )
        signer.next_seq += 1
    return IncomingMessage(header=header, blob=blob, parent=signer.parent, received_at=at_ms)


def fill(path: Path, count: int, size: int, *, signed: bool) -> None:
    """Continue a store up to the first ``count`` messages of ``size``."""
    keys = [SigningKey.from_seed(SignatureScheme.ED25519, x.to_bytes(32)) for x in range(SENDERS)]
    signers = [LaneSigner(x, topic_namespace(TOPICS[at % 4])) for at, x in enumerate(keys)]
    with opened(path, now_ms() - SPAN_MS) as store:
        store._seals.record_from(0, b"devnet literal")
        first_ms = store._ledger.oldest_ms() or now_ms() - SPAN_MS
        for signer in signers:
            signer.next_seq = store.head(signer.namespace_id).latest_seq + 1
        for start in range(store.stats().messages, count, BATCH):
            random.seed(start)
            at_ms = first_ms + SPAN_MS * start // size
            senders = (x % SENDERS for x in range(start, min(start + BATCH, count)))
            batch = [message(signers[x], keys[x], at_ms, signed=signed) for x in senders]
            store.put_many(batch, at_ms)


def copy_store(source: Path, target: Path) -> None:
    """Copy a store; RocksDB never changes a table file, so those are linked."""

    def copy(old: str, new: str) -> None:
        (os.link if old.endswith(".sst") else shutil.copy2)(old, new)

    shutil.copytree(source, target, copy_function=copy)


def filled(stores: Path, size: int, refilled: int) -> tuple[Path, Path]:
    """Return a store with all messages, and one without those that are refilled."""
    whole, older = stores / f"{size}-{refilled}", stores / f"{size}-{refilled}-older"
    if not whole.exists():
        fill(older, size - refilled, size, signed=False)
        shutil.rmtree(unfinished := whole.with_suffix(".new"), ignore_errors=True)
        copy_store(older, unfinished)
        fill(unfinished, size, size, signed=True)
        unfinished.rename(whole)
    return whole, older


def peak_mib(pid: int) -> float:
    """Return the most resident memory that a process has had, its libraries included."""
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) / 1024


def cluster(folder: Path, *stores: Path) -> list[RelayProcess]:
    """Return a stopped relay for each store."""
    words = ["cluster", "init", "--relays", len(stores), "--out", folder, "--port", free_port()]
    words += [f"--topic={each}" for each in TOPICS]
    command = [sys.executable, "-m", "luxrelay", *map(str, words)]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    relays = [RelayProcess(each) for each in sorted(folder.glob("relay-*"))]
    for relay, store in zip(relays, stores, strict=True):
        data = DataFolder(relay.folder / "data", relay.folder / "keys")
        data.identity()  # a relay takes only a data folder that is marked as one
        copy_store(store, data.store)
    return relays


def refill(source: RelayProcess, behind: RelayProcess, size: int) -> tuple[float, float, float]:
    """Return the source's peak memory, and the other's with its CPU time, once both have all."""
    with ExitStack() as stack:
        for each in source, behind:
            stack.callback(each.stop)
            each.launch()  # together, since a relay with a copied store waits for a peer
        serving, fetching = source.wait_started(), behind.wait_started()
        if not holds_within(lambda: stored(fetching) >= size, REFILL_S, 2):
            raise RuntimeError(f"the refill has stopped at {stored(fetching):,} messages")
        return peak_mib(serving.pid), peak_mib(fetching.pid), cpu_s(fetching.pid)


def start_s(relay: RelayProcess) -> float:
    """Return the CPU time until a relay listens, and kill it."""
    spent_s = cpu_s(relay.start()[0].pid)
    relay.process.kill()
    relay.process.wait()
    return spent_s


def expiry(path: Path) -> tuple[float, float, float]:
    """Return the µs for a message that is deleted alone, the seconds for all others, and MiB."""
    with opened(path, now_ms()) as store:
        first, second, *_ = store._ledger.slices.live
        store.expire(first.end_ms)
        began_s = time.process_time()
        swept = store.expire(second.end_ms - 1000).removed_count  # at its end it would go whole
        swept_s = time.process_time()
        del first, second, _  # a slice's files stay for as long as it is referred to
        while store.stats().messages:
            store.expire(now_ms() + 2 * TTL_MS)
        dropped_s = time.process_time() - swept_s
        return 1e6 * (swept_s - began_s) / swept, dropped_s, peak_mib(os.getpid())


def measure(folder: Path, whole: Path, older: Path, size: int, refilled: int) -> Iterator[Row]:
    """Yield the figures of one store."""

    def row(name: str, value: float, unit: str) -> Row:
        fields = {"name": f"{name}, {size:,} stored", "value": value, "unit": unit}
        return {"part": "store-size", **fields, "against": "", "ratio": None}

    source, behind = cluster(folder, whole, older)
    serving_mib, fetching_mib, fetching_s = refill(source, behind, size)
    yield row("memory of the source", serving_mib, "MiB")
    yield row("memory in a refill", fetching_mib, "MiB")
    yield row("refill", fetching_s, f"s for {refilled:,} messages")
    yield row("start after a stop", start_s(source), "s")
    yield row("start after a kill", start_s(source), "s")
    with ProcessPoolExecutor(1) as fresh:  # so that the peak is the store's own
        path = DataFolder(source.folder / "data").store
        swept_us, dropped_s, expiry_mib = fresh.submit(expiry, path).result()
    yield row("expiry one by one", swept_us, "µs a message")
    yield row("expiry of all", dropped_s, "s")
    yield row("memory in expiry", expiry_mib, "MiB")


def main() -> None:
    """Measure the sizes that are given, or both."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sizes", nargs="*", default=SIZES, metavar="SIZE:REFILLED")
    parser.add_argument("--fill", action="store_true", help="fill the stores and measure nothing")
    options = parser.parse_args()
    if kept := os.environ.get("LUXRELAY_BENCH_STORES"):
        Path(kept).mkdir(parents=True, exist_ok=True)
    for size, refilled in (map(int, each.split(":")) for each in options.sizes):
        with tempfile.TemporaryDirectory(prefix="luxrelay-bench-", dir=kept) as name:
            stores = filled(Path(kept or name), size, refilled)
            if not options.fill:
                for row in measure(Path(name, "cluster"), *stores, size, refilled):
                    print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
