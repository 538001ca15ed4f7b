"""The whole way: from a publisher that signs to a subscriber of another relay, beside its peers.

Relays are processes on loopback that sync every batch to disk; payloads have 100 bytes. A publisher
waits for the receipts of one request before it sends the next, and so does that of JetStream, a
stream of three replicas read at another server. The floor is what the signatures of a message
take on all cores with libsodium: the sender signs and each relay verifies; a relay's signature is
shared by a batch. Fan-out is measured against a process that only sends each frame to each
socket. Growth is the CPU time of the two relays at the ends for a message, large over small.

Prints one JSON line a result: part, name, value, unit, against, ratio, aim. Of `ROUNDS` rounds the
best counts. Usage: ``python -m bench.relay.whole [way] [fan-out] [growth] [stored] [peers]
[sustained] [start]``; all without a word.
"""

import asyncio
import json
import multiprocessing
import os
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count, cycle, islice
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple

import nats
import psutil
from nacl import bindings

from bench.relay.fan_out import Crowd, bare_broadcast, subscribers
from bench.relay.node import Arrivals, fill
from bench.relay.start import measure_start
from bench.support.peers_nats import nats_cluster
from bench.support.relays import TOPIC, Relay
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner, RelayClient
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder, RuntimeInfo

ROUNDS = int(os.environ.get("LUXRELAY_BENCH_ROUNDS", "3"))
STORED = int(os.environ.get("LUXRELAY_BENCH_WHOLE_STORED", "1000000"))
CORES = len(os.sched_getaffinity(0))
BATCH, MESSAGES, SINGLES = 64, 6_400, 300
CROWD, LANES, PEERS = 200, 10_000, 40
PACED_BATCHES = 10
STORED_S = 90
"""The longest pause between two comparisons of a relay with its peer."""
SUSTAINED_S = 200
"""Longer than a router remembers a message."""
PAYLOAD = b"x" * 100
PARENT = topic_namespace(TOPIC)
GROWTH_MAX, FAN_OUT_AIM = 1.5, 0.3


def say(  # noqa: PLR0917  the columns of a result
    name: str, value: float, unit: str, against: str, ratio: float, aim: float | None
) -> None:
    """Print one result."""
    row = {"part": "whole", "name": name, "value": round(value, 3), "unit": unit}
    print(json.dumps({**row, "against": against, "ratio": round(ratio, 3), "aim": aim}), flush=True)


@dataclass
class Network:
    """Running relays; the first is published to, the last is subscribed at."""

    relays: list[Relay]
    places: list[RuntimeInfo]
    client: RelayClient
    tokens: list[str]
    """Of the last; a token may cost one core, so each subscriber has its own."""

    def cpu_s(self) -> float:
        """Return the CPU time that all relays have taken."""
        return sum(sum(psutil.Process(place.pid).cpu_times()[:2]) for place in self.places)

    def publish(self, signers: Iterator[LaneSigner], messages: int) -> None:
        """Sign so many messages, by the signers in turn, and publish them in one request."""
        now_ms = time.time_ns() // 10**6
        batch = [signer.sign(PAYLOAD, now_ms) for signer in islice(signers, messages)]
        if refused := [each for each in self.client.publish(batch) if not each.stored]:
            sys.exit(f"a message is not stored: {refused[0].reason}")

    @contextmanager
    def crowd(self, namespaces: Sequence[bytes]) -> Iterator[Crowd]:
        """Yield a subscriber of the last relay for each entry."""
        with subscribers(self.places[-1].gateway, self.tokens, namespaces) as crowd:
            yield crowd


@contextmanager
def network(
    size: int, topics: Sequence[str] = (TOPIC,), stored: int = 0, others: int = 0
) -> Iterator[Network]:
    """Yield relays that all know each other and so many others, with the same older messages."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="luxrelay-bench-")))
        if stored:
            fill(folder / "older", stored)
        relays, places, tokens = [], list[RuntimeInfo](), []
        beside = []
        for number in range(others):
            stack.callback((other := Relay(folder / f"other-{number}", (), topics)).stop)
            beside.append(other.start()[0])
        for number in range(size):
            relay = Relay(folder / str(number), [x.gossip[0] for x in (*places, *beside)], topics)
            (data := DataFolder(relay.folder / "data")).identity()
            if stored:
                shutil.copytree(DataFolder(folder / "older" / "data").store, data.store)
            file, holders = (
                TokenFile(relay.folder / "data", CROWD),
                CROWD if number == size - 1 else 1,
            )
            tokens.append([file.new(f"t{n}", ["read", "publish"], 1)[0] for n in range(holders)])
            stack.callback(relay.stop)
            relays.append(relay)
            places.append(relay.start()[0])
        client = stack.enter_context(RelayClient(places[0].gateway, token=tokens[0][0]))
        names = [f"/lux/bench/relay/namespace/{topic_namespace(each).hex()}" for each in topics]
        last = stack.enter_context(RelayClient(places[-1].gateway, token=tokens[-1][0]))
        until = time.monotonic() + 120
        while not all(is_joined(each, names, size + others - 1) for each in (client, last)):
            if time.monotonic() > until:
                sys.exit("the relays have not found their peers and meshes")
            time.sleep(0.05)
        yield Network(relays, places, client, tokens[-1])


def is_joined(client: RelayClient, topics: Sequence[str], peers: int) -> bool:
    """Whether a relay has so many peers, and all or four of them in each mesh."""
    told = client.described("/v1/peers")
    meshed = min(told["mesh"].get(topic, 0) for topic in topics)
    return bool(len(told["peers"]) >= peers and meshed >= min(peers, 4))


def lanes(parents: Sequence[Any] = (PARENT,)) -> Iterator[LaneSigner]:
    """Return a new sender in each namespace, in turn for ever."""
    return cycle([LaneSigner(SigningKey.generate(), parent) for parent in parents])


def signatures_s(messages: int) -> float:
    """Return the seconds to sign once and verify twice for each of so many messages."""
    public, secret = bindings.crypto_sign_keypair()
    began = time.perf_counter()
    for _ in range(messages):
        signed = bindings.crypto_sign(bytes(32), secret)
        for _ in range(2):
            bindings.crypto_sign_open(signed, public)
    return time.perf_counter() - began


def signature_floor() -> float:
    """Return the messages a second of a process on each core that does nothing else.

    As many messages as in a round, and on all cores at once: a shared machine is faster for a
    moment, and with one core busy, than it is under a relay's load.
    """
    with ProcessPoolExecutor(CORES, multiprocessing.get_context("spawn")) as pool:
        share = MESSAGES // CORES
        return sum(share / took_s for took_s in pool.map(signatures_s, [share] * CORES))


def best_moment() -> float:
    """Return the same by the best of twenty short samples on one core."""
    return CORES * 50 / min(signatures_s(50) for _ in range(20))


class Figures(NamedTuple):
    """Of one way from a publisher to a subscriber."""

    rate: float
    """Messages a second, in batches."""
    median_ms: float
    """Of a message by itself."""
    batched_cpu_ms: float = 0.0
    single_cpu_ms: float = 0.0


def best(rounds: Sequence[Figures]) -> Figures:
    """Return the best of each figure."""
    rates, *times = zip(*rounds, strict=True)
    return Figures(max(rates), *map(min, times))


def our_round(net: Network, arrivals: Arrivals) -> Figures:
    """Publish in batches, then message after message as each has arrived."""
    signers = lanes()
    lane, cpu_s, began = next(signers).namespace_id, net.cpu_s(), time.perf_counter()
    for _ in range(MESSAGES // BATCH):
        net.publish(signers, BATCH)
    arrivals.wait(lane, MESSAGES)
    rate, between_s, took = MESSAGES / (arrivals.at[lane, MESSAGES] - began), net.cpu_s(), []
    for seq in range(MESSAGES + 1, MESSAGES + SINGLES + 1):
        began = time.perf_counter()
        net.publish(signers, 1)
        arrivals.wait(lane, seq)
        took.append(1000 * (arrivals.at[lane, seq] - began))
    costs = (between_s - cpu_s) / MESSAGES, (net.cpu_s() - between_s) / SINGLES
    return Figures(rate, statistics.median(took), *(1000 * each for each in costs))


async def jetstream_rounds(urls: Sequence[str]) -> list[Figures]:
    """Do the same with a stream of three replicas."""
    writer, reader = [await nats.connect(url) for url in urls[:2]]
    context, came = writer.jetstream(timeout=5), asyncio.Queue[float]()
    for attempt in count():
        try:
            await context.add_stream(name="b", subjects=["b"], storage="file", num_replicas=3)
            break
        except nats.errors.Error:  # the cluster has no leader yet
            if attempt == 60:
                raise
            await asyncio.sleep(0.5)

    async def take(_: object) -> None:
        came.put_nowait(time.perf_counter())

    async def took_s(messages: int, batch: int) -> float:
        began = time.perf_counter()
        for _ in range(messages // batch):
            await asyncio.gather(*(context.publish("b", PAYLOAD) for _ in range(batch)))
        return [await asyncio.wait_for(came.get(), 60) for _ in range(messages)][-1] - began

    await reader.jetstream().subscribe("b", cb=take, ordered_consumer=True)
    rounds = [
        Figures(
            MESSAGES / await took_s(MESSAGES, BATCH),
            1000 * statistics.median([await took_s(1, 1) for _ in range(SINGLES)]),
        )
        for _ in range(ROUNDS)
    ]
    await asyncio.gather(writer.close(), reader.close())
    return rounds


def jetstream(*, sync_always: bool) -> Figures:
    """Return the best figures of a new cluster."""
    with (
        tempfile.TemporaryDirectory(prefix="luxrelay-bench-") as folder,
        nats_cluster(Path(folder), sync_always=sync_always) as urls,
    ):
        return best(asyncio.run(jetstream_rounds(urls)))


def measure_way() -> None:
    """Print rate, latency and cost between two relays."""
    with network(2) as net:
        arrivals = Arrivals(net.places[-1].gateway)
        rounds = [(signature_floor(), our_round(net, arrivals)) for _ in range(ROUNDS)]
    floor, ours = max(each for each, _ in rounds), best([each for _, each in rounds])
    name = "publish to a subscriber of another relay, 64 a batch"
    say(name, ours.rate, "messages/s", f"signatures alone: {floor:,.0f}/s", ours.rate / floor, 0.5)
    against = f"signatures at their best moment: {(moment := best_moment()):,.0f}/s"
    say(name, ours.rate, "messages/s", against, ours.rate / moment, None)
    signatures_ms = 1000 * CORES / floor
    say(
        "CPU of a message in a batch, both relays", ours.batched_cpu_ms, "ms",
        f"its three signatures: {signatures_ms:.3f} ms", signatures_ms / ours.batched_cpu_ms, None,
    )  # fmt: skip
    single = ours.single_cpu_ms
    say("CPU of a message by itself, both relays", single, "ms", "3 ms", 3 / single, 1)
    for words, always, aim in (("that syncs", True, 0.45), ("by default, no sync", False, 0.4)):
        theirs = jetstream(sync_always=always)
        against = f"JetStream R3 {words}: {theirs.rate:,.0f}/s"
        say(name, ours.rate, "messages/s", against, ours.rate / theirs.rate, aim)
        say(
            "a message by itself to another relay's subscriber, p50", ours.median_ms, "ms",
            f"JetStream R3 {words}: {theirs.median_ms:.2f} ms", theirs.median_ms / ours.median_ms,
            0.333 if always else None,
        )  # fmt: skip


def flood(
    net: Network, crowd: Crowd, signers: Iterator[LaneSigner], messages: int, each: int
) -> float:
    """Return the deliveries a second when every message goes to ``each`` subscribers."""
    before, began = crowd.deliveries, time.perf_counter()
    for _ in range(messages // BATCH):
        net.publish(signers, BATCH)
    return messages * each / (crowd.wait(before + messages * each) - began)


def paced_p99_ms(
    net: Network, crowd: Crowd, signers: Iterator[LaneSigner], topics: int, rate: float
) -> float:
    """Return the 99th percentile from when a message is due, at so many messages a second."""
    before, deliveries = [len(reader.times) for reader in crowd.readers], crowd.deliveries
    total, sent, began = max(1, round(5 * rate / topics)) * topics, 0, time.perf_counter()
    while sent < total:
        time.sleep(max(0.0, began + sent / rate - time.perf_counter()))
        due = min(total, int((time.perf_counter() - began) * rate) + 1) - sent
        net.publish(signers, batch := max(1, min(due, BATCH)))
        sent += batch
    crowd.wait(deliveries + total * len(crowd.readers) // topics)
    took = sorted(
        at - began - (turn * topics + number % topics) / rate
        for number, reader in enumerate(crowd.readers)
        for turn, at in enumerate(reader.times[before[number] :])
    )
    return 1000 * took[int(0.99 * len(took))]


def undisturbed(net: Network, measure: Callable[[], float]) -> float:
    """Return the best rate of `ROUNDS` while the relays are stopped."""
    processes, best_rate = [psutil.Process(place.pid) for place in net.places], 0.0
    for _ in range(ROUNDS):
        with ExitStack() as stack:
            for process in processes:
                process.suspend()
                stack.callback(process.resume)
            best_rate = max(best_rate, measure())
    return best_rate


def measure_fan_out() -> None:
    """Print deliveries of three relays to 200 subscribers, of one topic and of one each."""
    for name, size in (
        ("200 subscribers of one topic", 1),
        ("200 topics of one subscriber", CROWD),
    ):
        topics = [f"{TOPIC}{number}" for number in range(size)]
        parents = [topic_namespace(topic) for topic in topics]
        with network(3, topics) as net, net.crowd(parents * (CROWD // size)) as crowd:
            each, messages = CROWD // size, 1_280 if size == 1 else 3_200
            rate = max(flood(net, crowd, lanes(parents), messages, each) for _ in range(ROUNDS))
            p99 = min(
                paced_p99_ms(net, crowd, lanes(parents), size, rate / each / 2)
                for _ in range(ROUNDS)
            )
            bare = undisturbed(net, partial(bare_broadcast, crowd.frame, CROWD, 500))
            if rate > (aimed := FAN_OUT_AIM * bare):
                lower = min(
                    paced_p99_ms(net, crowd, lanes(parents), size, aimed / each / 2)
                    for _ in range(ROUNDS)
                )
                say(f"{name}, p99 at half the aimed rate", lower, "ms", "100 ms", 100 / lower, None)
        against = f"a bare broadcast: {bare:,.0f}/s"
        say(name, rate, "deliveries/s", against, rate / bare, FAN_OUT_AIM)
        say(f"{name}, p99 at half that rate", p99, "ms", "100 ms", 100 / p99, 1)


def cost_ms(net: Network, senders: int = 1, readers: int = 1) -> float:
    """Return the least CPU time of all relays for a message in a batch."""
    signers, costs = lanes([PARENT] * senders), []
    with net.crowd([PARENT] * readers) as crowd:
        flood(net, crowd, signers, -(-senders // BATCH) * BATCH, readers)  # each lane is there
        for _ in range(ROUNDS):
            before = net.cpu_s()
            flood(net, crowd, signers, MESSAGES // 2, readers)
            costs.append(1000 * (net.cpu_s() - before) / (MESSAGES // 2))
    return min(costs)


def paced_cost_ms(net: Network) -> float:
    """Return the same when each batch waits until the one before was delivered.

    Many relays on few cores are slow peers to a flood, and are sent a part of it only (G39).
    """
    signers, costs = lanes(), []
    with net.crowd([PARENT]) as crowd:
        for _ in range(1 + ROUNDS):
            before = net.cpu_s()
            for _ in range(PACED_BATCHES):
                flood(net, crowd, signers, BATCH, 1)
            costs.append(1000 * (net.cpu_s() - before) / (PACED_BATCHES * BATCH))
    return min(costs[1:])


def measure_growth() -> None:
    """Print what a message costs among many lanes and subscribers."""
    with network(2) as net:
        small = cost_ms(net)
        large = {f"{CROWD} subscribers": cost_ms(net, readers=CROWD)}
        large[f"{LANES:,} lanes"] = cost_ms(net, senders=LANES)
    against = f"one lane, one subscriber, nothing stored: {small:.3f} ms"
    aim = round(1 / GROWTH_MAX, 3)
    for name, cost in large.items():
        say(f"CPU of a message, {name}", cost, "ms", against, small / cost, aim)


def measure_stored() -> None:
    """Print what a message costs beside many older ones, with all that a relay does for those."""
    costs = []
    for stored in (0, STORED):
        with network(2, stored=stored) as net:
            costs.append(flood_costs_ms(net, STORED_S))
    name = f"CPU of a message, {STORED:,} stored"
    for when, pick, aim in (
        (f"the first {STORED_S} s after the start", statistics.mean, round(1 / GROWTH_MAX, 3)),
        (f"the first {MESSAGES:,} after the start", itemgetter(0), None),
    ):
        small, large = map(pick, costs)
        say(f"{name}, {when}", large, "ms", f"nothing stored: {small:.3f} ms", small / large, aim)


def flood_costs_ms(net: Network, seconds: float) -> list[float]:
    """Flood for so long; return the CPU time of all relays for a message, of each `MESSAGES`."""
    with net.crowd([PARENT]) as crowd:
        signers, costs, until = lanes(), [], time.monotonic() + seconds
        while time.monotonic() < until:
            before = net.cpu_s()
            flood(net, crowd, signers, MESSAGES, 1)
            costs.append(1000 * (net.cpu_s() - before) / MESSAGES)
    return costs


def measure_peers() -> None:
    """Print what a message costs among many peers."""
    with network(2, others=1) as net:
        few = paced_cost_ms(net)
    with network(2, others=PEERS - 1) as net:
        many = paced_cost_ms(net)
    aim = round(1 / GROWTH_MAX, 3)
    say(f"CPU of a message, {PEERS} peers", many, "ms", f"2 peers: {few:.3f} ms", few / many, aim)


def measure_sustained() -> None:
    """Print what a message costs once the routers forget as many messages as they learn."""
    with network(2) as net:
        costs = flood_costs_ms(net, SUSTAINED_S)
    sent = MESSAGES * len(costs)
    part = max(1, len(costs) // 4)
    first, last = statistics.mean(costs[:part]), statistics.mean(costs[-part:])
    say(
        f"CPU of a message, last quarter of {SUSTAINED_S} s of flood", last, "ms",
        f"first quarter of {sent:,} messages: {first:.3f} ms", first / last,
        round(1 / GROWTH_MAX, 3),
    )  # fmt: skip


PARTS: dict[str, Callable[[], None]] = {
    "way": measure_way,
    "fan-out": measure_fan_out,
    "growth": measure_growth,
    "stored": measure_stored,
    "peers": measure_peers,
    "sustained": measure_sustained,
    "start": measure_start,
}

if __name__ == "__main__":
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
