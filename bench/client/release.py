"""The relay of this tree beside that of a release, in alternating rounds.

Both serve this tree's client, with the shapes of `shapes` and new relays in each round. The tree
that begins changes from round to round, and a row shows the round whose ratio is the median. For a
lone publish they also take turns within a round, since the machine's speed changes within seconds.
The release is taken from the repository's history, and runs in this environment.

Prints one JSON line a result; the exit code is 1 if a lone publish misses `LONE_CPU_MAX`.
Usage: ``python -m bench.client.release [SHAPE ...] [--rounds 3] [--scale 1]``
``LUXRELAY_BENCH_RELEASE`` names another commit.
"""

import asyncio
import json
import math
import os
import sys
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from operator import attrgetter
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from bench.client.shapes import SHAPES, measure_round
from bench.support.last_release import RELEASE, ROOT, unpack_release
from bench.support.rounds import median_round
from bench.support.systems import SMALL, Call, Figure, Ours, our_servers, parse_options, timed

LONE_CPU_MAX = 1.05
"""The relay's CPU time for a lone publish, over the release's; rounds vary by about 3 %."""
TURNS = 12
TURN_MESSAGES = 100


class Compared(NamedTuple):
    """Which field of a shape's `Figure` is compared, and the ratio aimed at."""

    field: str
    unit: str
    aim: float


COMPARED = {
    "publish": Compared("servers_us", "µs of the relay's CPU", 1),
    "publish-replicated": Compared("servers_us", "µs of all relays' CPU", 1),
    "most": Compared("rate", "messages/s", 1),
    "most-replicated": Compared("rate", "messages/s", 1),
}


async def publish_in_turn(systems: Sequence[Ours], count: int) -> list[Figure]:
    """Return each system's mean figure of `TURNS` turns with ``count`` awaited messages."""

    async def repeat(publish: Call) -> None:
        for _ in range(count):
            await publish()

    found: list[list[Figure]] = [[] for _ in systems]
    async with AsyncExitStack() as stack:
        calls = [partial(await each.publisher(stack), "one", SMALL) for each in systems]
        for publish in calls:
            await publish()
        for _ in range(TURNS):
            for system, publish, figures in zip(systems, calls, found, strict=True):
                figures.append(await timed(count, partial(repeat, publish), system.pids))
    return [Figure(*map(fmean, zip(*figures, strict=True))) for figures in found]


def measure(folder: Path, name: str, sources: Sequence[Path], scale: float) -> list[Figure]:
    """Return one round's figure of a shape for each tree."""
    folders = [folder / str(number) for number in range(len(sources))]
    if name not in SHAPES:
        return [
            measure_round(own, [name], scale, alone=True, source=source)[name][0]
            for own, source in zip(folders, sources, strict=True)
        ]
    os.environ["XDG_STATE_HOME"] = str(folder / "state")
    with ExitStack() as stack:
        systems = [
            stack.enter_context(our_servers(own, replicated=SHAPES[name].replicated, source=source))
            for own, source in zip(folders, sources, strict=True)
        ]
        return asyncio.run(publish_in_turn(systems, math.ceil(scale * TURN_MESSAGES)))


def result(name: str, rounds: Sequence[tuple[Figure, Figure]]) -> dict[str, Any]:
    """Return the row of a shape; its ratio is this tree's figure over the release's."""
    field, unit, aim = COMPARED[name]
    value = attrgetter(field)
    ours, theirs = median_round(rounds, value)
    ratios = sorted(value(x) / value(y) for x, y in rounds)
    return {
        "part": "release",
        "name": name,
        "value": value(ours),
        "unit": unit,
        "against": f"{RELEASE}: {value(theirs):,.0f}; rounds {ratios[0]:.2f} to {ratios[-1]:.2f}",
        "ratio": value(ours) / value(theirs),
        "aim": aim,
        "cpu_us": f"relays {ours.servers_us:,.0f}, those of the release {theirs.servers_us:,.0f}",
    }


def main() -> int:
    """Measure and print."""
    options = parse_options("this tree's relay beside that of a release", COMPARED)
    rounds: dict[str, list[tuple[Figure, Figure]]] = {name: [] for name in options.shapes}
    with tempfile.TemporaryDirectory() as home:
        sources = ROOT / "src", unpack_release(Path(home))
        for number in range(options.rounds):
            order = -1 if number % 2 else 1
            for name, pairs in rounds.items():
                with tempfile.TemporaryDirectory() as folder:
                    found = measure(Path(folder), name, sources[::order], options.scale)
                ours, theirs = found[::order]
                pairs.append((ours, theirs))
    rows = {name: result(name, pairs) for name, pairs in rounds.items()}
    for row in rows.values():
        print(json.dumps(row), flush=True)
    return int("publish" in rows and rows["publish"]["ratio"] > LONE_CPU_MAX)


if __name__ == "__main__":
    sys.exit(main())
