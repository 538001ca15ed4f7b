"""The long run: three relays, an archive on Spark and twenty clients, with churn, kills and expiry.

Twelve publishers and eight subscribers change their relay all the time, and publishers now and then
their key. Two relays are killed in turn. The archive is killed during the first third, which is the
warm-up; the first relay never is, since only a process that lives on can show growth.

It holds when memory, descriptors and disk of the last third are those of the second, and every
acknowledged message is in Delta once and was told to each subscriber once, or named in a gap.

Usage: ``python -m bench.soak.soak_whole [--minutes 120] [--rate 48]``; exit code 1 when it does not
hold. Samples and log files stay in ``build/soak-whole``.
"""

import argparse
import json
import random
import shutil
import signal
import statistics
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from urllib.request import urlopen

import psutil
from deltalake import DeltaTable
from tests.support.plain_stream import Subscribe, subscribe

from bench.support.relays import TOPIC, Relay, configure
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import (
    NO_RETRY,
    Gap,
    LaneSigner,
    Message,
    Outgoing,
    RelayClient,
    Waiting,
)
from luxrelay.client.core.subscriptions.place import Place
from luxrelay.errors import ClientRefusedError, ClientUnreachableError
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import RuntimeInfo

FOLDER = Path(__file__).resolve().parents[2] / "build" / "soak-whole"
PARENT = topic_namespace(TOPIC)
PUBLISHERS, SUBSCRIBERS = 12, 8
PAYLOAD_BYTES = 1_000
SAMPLE_S, KILL_S, AWAY_S, SETTLE_S = 10, 120, 5, 600
MIB = 2**20
GROWTH_MAX = {"memory_mib": (1.05, 0), "descriptors": (1.0, 10), "disk_mib": (1.2, 4)}
"""Factor and addend by which the last third's median may lie above the second's."""
Slot = tuple[bytes, int]


@dataclass
class Heard:
    """What one subscriber was told."""

    messages: Counter[Slot] = field(default_factory=Counter)
    gaps: set[Slot] = field(default_factory=set)

    def missed(self, slots: set[Slot]) -> set[Slot]:
        """Return the slots of which it was told nothing."""
        return {slot for slot in slots if slot not in self.messages and slot not in self.gaps}


def family(pid: int) -> list[psutil.Process]:
    """Return a process and its descendants."""
    first = psutil.Process(pid)
    return [first, *first.children(recursive=True)]


def usage(pid: int) -> dict[str, float]:
    """Return resident memory and open descriptors of a process with its children, such as a JVM.

    Spark's Python workers are left out: they come and go with each run.
    """
    first, memory, descriptors = psutil.Process(pid), 0, 0
    for each in (first, *first.children()):
        with suppress(psutil.Error):
            memory += each.memory_info().rss
            descriptors += each.num_fds()
    return {"memory_mib": memory / MIB, "descriptors": descriptors}


def disk_mib(folder: Path, pattern: str) -> float:
    """Return the size of the files below a folder."""
    total = 0
    for file in folder.rglob(pattern):
        with suppress(OSError):
            total += file.stat().st_size
    return total / MIB


class Soak:
    """The processes and clients of one run."""

    def __init__(self, rate: int) -> None:
        """Prepare a run of ``rate`` messages a second."""
        self.batch = max(1, rate // PUBLISHERS)
        self.relays = [Relay(FOLDER / f"relay-{number}") for number in (1, 2, 3)]
        self.places: list[RuntimeInfo] = []
        self.tokens: list[str] = []
        self.archive: subprocess.Popen[bytes] | None = None
        self.acknowledged: set[Slot] = set()
        self.heard = [Heard() for _ in range(SUBSCRIBERS)]
        self.counts: Counter[str] = Counter()
        self.samples: list[dict[str, dict[str, float]]] = []
        self.published, self.over = threading.Event(), threading.Event()

    def start(self) -> None:
        """The relays name each other, and keep for the archive what it has not read."""
        # No client's port is drawn at these addresses, so a relay finds its own free again.
        for number, relay in enumerate(self.relays, 1):
            configure(relay, f"127.77.{number}.1", None, ())
            self.places.append(relay.start()[0])
            relay.stop()
            tokens = TokenFile(relay.folder / "data", 1)
            self.tokens.append(tokens.new("soak", ["read", "publish"], time.time_ns() // 10**6)[0])
        for relay, own in zip(self.relays, self.places, strict=True):
            configure(relay, "", own, [each for each in self.places if each is not own])
            relay.start()
        self.start_archive()
        signer, rng = LaneSigner(SigningKey.generate(), PARENT), random.Random(0)

        def handed_off() -> bool:
            self.send([signer.sign(b"", time.time_ns() // 10**6)], rng)
            return all(handoffs(place) for place in self.places)

        if not self.settled(handed_off):
            sys.exit(f"the archive did not begin; see {FOLDER / 'archive.log'}")

    def start_archive(self) -> None:
        """Start ``luxrelay archive ingest --every 60``."""
        words = [
            "archive",
            "ingest",
            "--every",
            "60",
            "--handoff",
            "--out",
            str(FOLDER / "archive"),
        ]
        words += [f"--relay={place.sync}" for place in self.places]
        with (FOLDER / "archive.log").open("ab") as log:
            self.archive = subprocess.Popen(
                [sys.executable, "-m", "luxrelay", *words],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=FOLDER,
            )  # fmt: skip

    def client(self, rng: random.Random) -> RelayClient:
        """Return a client of any relay."""
        number = rng.randrange(len(self.places))
        return RelayClient(self.places[number].gateway, token=self.tokens[number])

    def send(self, batch: list[Outgoing], rng: random.Random) -> list[bool]:
        """Return which messages are acknowledged, by the first relay that answers."""
        while not self.over.is_set():
            try:
                with self.client(rng) as client:
                    return [receipt.stored for receipt in client.publish(batch)]
            except (ClientUnreachableError, ClientRefusedError) as error:
                if isinstance(error, ClientRefusedError) and error.status not in {429, 503}:
                    raise
                self.over.wait(0.2)
        return [False]

    def publisher(self, rng: random.Random) -> None:
        """Publish a batch a second; a key lasts for some minutes, or until a refusal."""
        while not self.published.is_set():
            signer = LaneSigner(SigningKey.generate(), PARENT)
            for _ in range(rng.randrange(300, 1_500)):
                first, now_ms = signer.next_seq, time.time_ns() // 10**6
                blobs = [rng.randbytes(PAYLOAD_BYTES) for _ in range(self.batch)]
                stored = self.send([signer.sign(blob, now_ms) for blob in blobs], rng)
                taken = [(signer.namespace_id, seq) for seq, ok in enumerate(stored, first) if ok]
                self.acknowledged.update(taken)
                if self.published.wait(now_ms / 1000 + 1 - time.time()) or not all(stored):
                    break

    def subscriber(self, heard: Heard, rng: random.Random) -> None:
        """Follow the namespace with one kept position, a minute or so at each relay."""
        place, wanted = Place(), Subscribe(namespaces=[PARENT])
        while not self.over.wait(rng.uniform(0.1, 2)):
            until = time.monotonic() + rng.uniform(20, 100)
            with (
                suppress(ClientUnreachableError, ClientRefusedError),
                self.client(rng) as client,
                closing(subscribe(client, wanted, place=place, retry=NO_RETRY)) as events,
            ):
                for event in events:
                    if isinstance(event, Message):
                        heard.messages[event.header.namespace_id, event.header.seq] += 1
                    elif isinstance(event, Gap | Waiting):
                        seqs = range(event.first, event.last + 1)
                        heard.gaps.update((event.namespace_id, seq) for seq in seqs)
                    if time.monotonic() > until:
                        break

    def kill(self, name: str, process: subprocess.Popen[bytes] | None) -> None:
        """End a process and its descendants without warning."""
        if process is not None and process.poll() is None:
            for each in family(process.pid):
                with suppress(psutil.Error):
                    each.kill()
            process.wait()
            self.counts[name] += 1

    def watch(self, seconds: float) -> None:
        """Take samples and kill processes for so long."""
        began, kills = time.monotonic(), 0
        while (passed := time.monotonic() - began) < seconds:
            time.sleep(SAMPLE_S)
            self.sample()
            if passed >= (kills + 1) * KILL_S:
                kills += 1
                relay = self.relays[1 + kills % 2]
                self.kill("relays", relay.process)
                time.sleep(AWAY_S)
                relay.start()
                if kills % 4 == 1 and passed < seconds / 4:
                    self.kill("archive", self.archive)
                    self.start_archive()

    def sample(self) -> None:
        """Note what each process takes; one that has ended by itself ends the run."""
        found = {}
        processes = {relay.folder.name: relay.process for relay in self.relays}
        for name, process in (processes | {"archive": self.archive}).items():
            if process is None or process.poll() is not None:
                sys.exit(f"{name} has ended by itself; see {FOLDER}")
            found[name] = usage(process.pid)
        for name in processes:
            data = FOLDER / name / "data"
            found[name] |= {"disk_mib": disk_mib(data, "*"), "wal_mib": disk_mib(data, "*.log")}
        self.samples.append(found)
        twice = sum(count - 1 for each in self.heard for count in [*each.messages.values()])
        with (FOLDER / "samples.jsonl").open("a") as file:
            counts = {"acknowledged": len(self.acknowledged), "twice": twice}
            print(json.dumps(counts | found), file=file)

    def settled(self, holds: Callable[[], bool]) -> bool:
        """Return whether a condition holds within `SETTLE_S`."""
        deadline = time.monotonic() + SETTLE_S
        while not holds():
            if time.monotonic() > deadline or self.over.wait(5):
                return False
        return True

    def findings(self) -> Iterator[tuple[bool, str]]:
        """Yield whether each claim holds, with its figures."""
        third = len(self.samples) // 3
        for name, kinds in self.samples[0].items():
            for kind in sorted(kinds.keys() & GROWTH_MAX):
                values = [sample[name][kind] for sample in self.samples]
                second, last = map(statistics.median, (values[third:-third], values[-third:]))
                factor, addend = GROWTH_MAX[kind]
                words = f"{name} {kind}: {second:.0f}, then {last:.0f}, most {max(values):.0f}"
                yield last <= second * factor + addend, words
        slots, rows = self.acknowledged, archived()
        lacking, doubled = len(slots - rows.keys()), rows.total() - len(rows)
        words = f"{len(slots):,} acknowledged: {lacking:,} not in Delta, {doubled:,} there twice"
        yield bool(slots) and not lacking and not doubled, words
        missed = sum(len(each.missed(slots)) for each in self.heard)
        twice = sum(each.messages.total() - len(each.messages) for each in self.heard)
        gaps = sum(len(slots & each.gaps - each.messages.keys()) for each in self.heard)
        words = f"subscribers: {missed:,} missed in silence, {twice:,} twice, {gaps:,} in told gaps"
        yield not missed and not twice, words
        for number, each in enumerate(self.heard):
            for lane, count in Counter(lane for lane, _ in each.missed(slots)).items():
                yield False, f"subscriber {number} missed {count} of lane {lane.hex()}"


def handoffs(place: RuntimeInfo) -> bool:
    """Return whether a relay knows that an archive reads it."""
    with urlopen(f"http://{place.http}/metrics", timeout=60) as answer:
        lines = answer.read().decode().splitlines()
    return any(
        line.startswith("luxrelay_store_handoffs ") and float(line.split()[1]) for line in lines
    )


def archived() -> Counter[Slot]:
    """Return how often each slot stands in the table of messages."""
    table = DeltaTable(FOLDER / "archive" / "messages")
    columns = table.to_pyarrow_dataset().to_table(columns=["namespace_id", "seq"]).to_pydict()
    return Counter(zip(columns["namespace_id"], map(int, columns["seq"]), strict=True))


def main() -> int:
    """Run, and print what held."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=120)
    parser.add_argument("--rate", type=int, default=48, help="messages a second")
    wanted = parser.parse_args()
    shutil.rmtree(FOLDER, ignore_errors=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("ended by a signal"))
    soak = Soak(wanted.rate)
    with ThreadPoolExecutor(PUBLISHERS + SUBSCRIBERS) as pool:
        try:
            soak.start()
            readers = [
                pool.submit(soak.subscriber, heard, random.Random(PUBLISHERS + number))
                for number, heard in enumerate(soak.heard)
            ]
            writers = [pool.submit(soak.publisher, random.Random(n)) for n in range(PUBLISHERS)]
            soak.watch(60 * wanted.minutes)
            soak.published.set()
            for writer in writers:
                writer.result()
            soak.settled(lambda: soak.acknowledged <= archived().keys())
            soak.settled(lambda: not any(each.missed(soak.acknowledged) for each in soak.heard))
            kills = dict(soak.counts)
        finally:
            soak.published.set()
            soak.over.set()
            for process in (soak.archive, *(relay.process for relay in soak.relays)):
                soak.kill("at the end", process)
    findings = list(soak.findings())
    findings += [(False, f"a subscriber: {r.exception()}") for r in readers if r.exception()]
    for held, words in findings:
        print("held  " if held else "FAILED", words)
    print(f"{wanted.minutes:g} minutes at {wanted.rate} messages a second; kills: {kills}")
    return 0 if all(held for held, _ in findings) else 1


if __name__ == "__main__":
    sys.exit(main())
