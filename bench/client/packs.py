"""Records of 100 random bytes through `Client`, one call for each: packed, batched and awaited.

There are three relays of `cluster init` and ``replicas=2``, beside a stream of JetStream with three
replicas that sync. JetStream runs twice: as it is, and with a client that signs and verifies.
bench/figures.md describes each row. A rate is the median of the rounds, to two digits.

``LUXRELAY_SPEEDUPS=0`` measures without luxrelay-speedups where that is installed; the shape
`speedups` measures both.

Prints one JSON line a result.
Usage: ``python -m bench.client.packs [SHAPE ...] [--rounds 3] [--scale 1]``
"""

import asyncio
import json
import math
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from statistics import median_low
from typing import Any, NamedTuple
from unittest.mock import patch

from nacl.signing import SigningKey

from bench.client.defaults import FETCH_MAX
from bench.client.packs_client import RECORD_BYTES, SAMPLES, records
from bench.support.last_release import RELEASE, ROOT, unpack_release
from bench.support.rounds import median_round, median_rows, spread
from bench.support.systems import WAIT_S, JetStream, Ours, our_servers, parse_options, their_servers
from luxrelay.bus.crypto.ed25519 import SWITCH
from luxrelay.bus.records.pack import PACK_BYTES_MAX

CLIENT = Path(__file__).with_name("packs_client.py")
PACKED, PLAIN, AWAITED, LONG = 1_000_000, 16_000, 800, 10_000_000
"""Records of one run."""
LENGTH_BYTES = 4
PEER = "nats-py and JetStream, synced"
SIGNED = ", both sign"
"""Ends the name of a row for which JetStream's client signs and verifies."""
KEY = SigningKey(bytes(32))
Row = dict[str, Any]


class Step(NamedTuple):
    """One run of `packs_client`."""

    role: str
    topic: str
    records: int
    pack: bool = False


STEPS = {
    "send, packed": Step("send", "large", PACKED, pack=True),
    "read, packed": Step("read", "large", PACKED, pack=True),
    "send, batched": Step("send", "bulk", PLAIN),
    "read, plain": Step("read", "bulk", PLAIN),
    "publish, awaited": Step("publish", "hop", AWAITED),
}
AGAINST_PLAIN = {"send, packed": ("send, batched", 3), "read, packed": ("read, plain", 10)}
"""JetStream's step without packing, and the ratio aimed at."""


def run(system: Ours, step: Step, scale: float, source: Path = ROOT / "src") -> Any:
    """Return what a client with the package in ``source`` has measured."""
    options = system.options() | {"pack": step.pack}
    options |= {"topic": f"/bench/1/{step.topic}", "count": math.ceil(scale * step.records)}
    command = [sys.executable, str(CLIENT), step.role, json.dumps(options)]
    variables = os.environ | {"PYTHONPATH": str(source)}
    return json.loads(subprocess.check_output(command, env=variables))


def packed_by_hand(payloads: Iterable[bytes]) -> Iterator[bytes]:
    """Yield messages as large as our packs, with a length before each record."""
    message = bytearray()
    for payload in payloads:
        if len(message) + LENGTH_BYTES + len(payload) > PACK_BYTES_MAX:
            yield bytes(message)
            message.clear()
        message += len(payload).to_bytes(LENGTH_BYTES) + payload
    yield bytes(message)


def unpacked_by_hand(message: bytes) -> Iterator[bytes]:
    """Yield the records of such a message."""
    end = 0
    while end < len(message):
        start = end + LENGTH_BYTES
        end = start + int.from_bytes(message[end:start])
        yield message[start:end]


def signed(message: bytes) -> bytes:
    """Return a message after its Ed25519 signature."""
    return bytes(KEY.sign(message))


async def consumed(stream: Any, subject: str) -> AsyncIterator[bytes]:
    """Yield the stored messages of a subject, and acknowledge each."""
    consumer = await stream.pull_subscribe(subject, subject.removeprefix("b."))
    left = (await consumer.consumer_info()).num_pending
    while left:
        for message in await consumer.fetch(min(left, FETCH_MAX), timeout=WAIT_S):
            yield message.data
            await message.ack()
            left -= 1


async def run_peer(system: JetStream, step: Step, scale: float, *, signs: bool = False) -> float:
    """Return JetStream's records a second; with ``signs``, its client signs and verifies."""
    count, subject = math.ceil(scale * step.records), f"b.{step.topic}"
    payloads = records(count)

    async def send() -> None:
        messages = packed_by_hand(payloads) if step.pack else payloads
        pending: list[Awaitable[object]] = []
        for message in map(signed, messages) if signs else messages:
            pending.append(await stream.publish_async(subject, message))
            if step.pack and len(pending) % FETCH_MAX == 0:  # 32 MiB, as our queue
                await pending[-FETCH_MAX // 2]
        await asyncio.gather(*pending)

    async def publish() -> None:
        for message in map(signed, payloads) if signs else payloads:
            await stream.publish(subject, message)

    async def read() -> None:
        async for data in consumed(stream, subject):
            message = KEY.verify_key.verify(data) if signs else data
            received = unpacked_by_hand(message) if step.pack else [message]
            if any(payload != next(payloads) for payload in received):
                raise RuntimeError("a record is missing or out of order")

    async with AsyncExitStack() as stack:
        stream, began = await system.connect(stack), time.perf_counter()
        await {"send": send, "publish": publish, "read": read}[step.role]()
        return count / (time.perf_counter() - began)


def two_digits(value: float) -> float:
    """Round to what differs little between runs."""
    return float(f"{value:.2g}")


def compared(name: str, pair: tuple[float, float], peer: str, aim: float | None = None) -> Row:
    """Return the row of two rates, ours and theirs."""
    ours, theirs = pair
    return {
        "name": name,
        "value": two_digits(ours),
        "unit": "records/s",
        "against": f"{peer}: {two_digits(theirs):,.0f}/s",
        "ratio": two_digits(ours / theirs),
        "aim": aim,
    }


def median_compared(
    name: str, pairs: list[tuple[float, float]], peer: str, aim: float | None = None
) -> Row:
    """Return the row of the round whose ratio is the median, with the spread of rate and ratio."""
    ratios = spread((ours / theirs for ours, theirs in pairs), "ratio_spread")
    return compared(name, median_round(pairs), peer, aim) | spread(x for x, _ in pairs) | ratios


def rates(folder: Path, rounds: int, scale: float) -> Iterator[Row]:
    """Each of `STEPS` beside JetStream, with new servers in each round."""
    found = []
    for number in range(rounds):
        with our_servers(folder / f"ours-{number}", replicated=True) as relays:
            ours = {name: run(relays, step, scale)["rate"] for name, step in STEPS.items()}
        with their_servers(folder / f"theirs-{number}", replicated=True) as peer:
            theirs = {name: asyncio.run(run_peer(peer, x, scale)) for name, x in STEPS.items()}
        with their_servers(folder / f"signing-{number}", replicated=True) as peer:
            signing = {
                name: asyncio.run(run_peer(peer, x, scale, signs=True)) for name, x in STEPS.items()
            }
        found.append((ours, theirs, signing))
    # A rate stands in several rows, so each is its own median and is the same in all of them.
    ours, theirs, signing = (
        {name: median_low(each[name] for each in side) for name in STEPS}
        for side in zip(*found, strict=True)
    )
    spreads = {name: spread(each[name] for each, *_ in found) for name in STEPS}
    for name, (plain, aim) in AGAINST_PLAIN.items():
        yield compared(name, (ours[name], theirs[plain]), PEER, aim) | spreads[name]
    for name, step in STEPS.items():
        label = f"{name} on both sides" if step.pack else name
        yield compared(label, (ours[name], theirs[name]), PEER) | spreads[name]
    for name in STEPS:
        yield compared(name + SIGNED, (ours[name], signing[name]), PEER) | spreads[name]


def release(folder: Path, rounds: int, scale: float) -> Iterator[Row]:
    """The steps without ``pack``, by this tree's client and by the release's in turn."""
    sources = ROOT / "src", unpack_release(folder)
    steps = {name: step for name, step in STEPS.items() if not step.pack}
    found: dict[str, list[Any]] = {name: [] for name in steps}
    with our_servers(folder / "ours", replicated=True) as relays:
        run(relays, steps["send, batched"], scale)
        for number in range(rounds):
            turn = -1 if number % 2 else 1
            for name, step in steps.items():
                # All readers get the same messages, so the writers use another topic.
                own = step._replace(topic="load") if step.role == "send" else step
                pair = [run(relays, own, scale, each)["rate"] for each in sources[::turn]]
                found[name].append(pair[::turn])
    for name, pairs in found.items():
        ratios = [x / y for x, y in pairs]
        peer = f"rounds {min(ratios):.2f} to {max(ratios):.2f}; the client of {RELEASE}"
        yield compared(f"{name}, beside the release", median_round(pairs), peer, 1)


def speedups(folder: Path, rounds: int, scale: float) -> Iterator[Row]:
    """Each of `STEPS` with luxrelay-speedups in relays and client, and without it, in turn."""
    if find_spec("luxrelay_speedups") is None:
        print("luxrelay-speedups is not installed, so its rows are left out", file=sys.stderr)
        return

    def measure(number: int, switch: str) -> dict[str, float]:
        with (
            patch.dict(os.environ, {SWITCH: switch}),
            our_servers(folder / f"ours-{number}-{switch}", replicated=True) as relays,
        ):
            return {name: run(relays, step, scale)["rate"] for name, step in STEPS.items()}

    found = [{x: measure(n, x) for x in ("01" if n % 2 else "10")} for n in range(rounds)]
    for name in STEPS:
        pairs = [(each["1"][name], each["0"][name]) for each in found]
        yield median_compared(f"{name}, with speedups", pairs, "without")


def disk(folder: Path, scale: float) -> Iterator[Row]:
    """The files of one stopped server, divided by its records."""
    steps = {"packed": STEPS["send, packed"], "plain": Step("send", "bulk", 2 * PLAIN)}
    for name, step in steps.items():
        homes = folder / f"ours-{name}", folder / f"theirs-{name}"
        with our_servers(homes[0], replicated=True) as relays:
            run(relays, step, scale)
        with their_servers(homes[1], replicated=True) as peer:
            asyncio.run(run_peer(peer, step, scale))
        ours, theirs = (
            max(map(_bytes_in, home.glob("*/data"))) / math.ceil(scale * step.records)
            for home in homes
        )
        yield {
            "name": f"disk, {name}",
            "value": round(ours),
            "unit": f"bytes for {RECORD_BYTES}",
            "against": f"JetStream: {theirs:,.0f}",
            "ratio": two_digits(theirs / ours),
        }


def _bytes_in(folder: Path) -> int:
    return sum(each.stat().st_size for each in folder.rglob("*") if each.is_file())


def memory(folder: Path, scale: float) -> Iterator[Row]:
    """A writer and a reader at once; the most memory in the last fifth, beside the second."""
    steps = [Step(role, "large", LONG, pack=True) for role in ("send", "read")]
    with our_servers(folder, replicated=True) as relays, ThreadPoolExecutor() as threads:
        found = list(threads.map(partial(run, relays, scale=scale), steps))
    for who, each in zip(("writer", "reader"), found, strict=True):
        fifth = SAMPLES // 5
        early, late = max(each["memory"][fifth : 2 * fifth]), max(each["memory"][-fifth:])
        yield {
            "name": f"memory of the {who}, {scale * LONG:,.0f} records",
            "value": round(late),
            "unit": "MiB",
            "against": f"{0.4 * scale * LONG:,.0f} records: {early:,.0f}",
            "ratio": two_digits(early / late),
            "aim": 1,
        }


def repeated(
    once: Callable[[Path, float], Iterator[Row]], folder: Path, rounds: int, scale: float
) -> list[Row]:
    """Return the median rows of a measure that needs new servers in each round."""
    return median_rows(once(folder / str(number), scale) for number in range(rounds))


SHAPES = {each.__name__: each for each in (rates, speedups, release)}
SHAPES |= {each.__name__: partial(repeated, each) for each in (disk, memory)}


def main() -> None:
    """Measure and print."""
    options = parse_options("records in packs, beside nats-py and JetStream", SHAPES)
    for name in options.shapes:
        with tempfile.TemporaryDirectory() as folder:
            os.environ["XDG_STATE_HOME"] = str(Path(folder, "state"))
            for each in SHAPES[name](Path(folder, name), options.rounds, options.scale):
                row = {"part": "packs", **each}
                print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
