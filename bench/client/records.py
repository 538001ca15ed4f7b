"""The CPU time of a record in the shapes that applications send, beside the last release.

Each tree runs its own client against its own three relays, with the files of ``cluster init`` and
no option. A row has the CPU time of the clients and the relays together. It includes the third
copy, and leaves out a client's start and what the relays use while idle. Trees and shapes take
turns in each round, since the machine's speed changes within minutes. The shapes in TypeScript are
left out until ``make npm`` has built that client. `arrow` sends `key-and-id` as one table, which
the release has to do with a loop.

Prints one JSON line a result; its ratio is this tree's time over the release's, and
``client_ratio`` is that of the clients alone.
Usage: ``python -m bench.client.records [SHAPE ...] [--rounds 3] [--scale 1]``
"""

import json
import math
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import starmap
from pathlib import Path
from typing import Any, NamedTuple

from bench.support.last_release import RELEASE, ROOT, build_release_js, unpack_release
from bench.support.rounds import median_round
from bench.support.systems import Figure, our_servers, parse_options
from bench.support.trees import JS_ENTRY, Tree, hear, tell


class Shape(NamedTuple):
    """What `records_client` sends, and who then takes it."""

    records: int
    """Of each sender."""
    options: str = ""
    size_bytes: int = 0
    """0 for lines of JSON of about 130 bytes."""
    is_random: bool = False
    topics: int = 1
    per_s: float = math.inf
    senders: int = 1
    taker: str = ""
    is_typescript: bool = False


SHAPES = {
    "plain": Shape(400_000, taker="read"),
    "key": Shape(400_000, "key"),
    "key-file": Shape(400_000, "key-file"),
    "async": Shape(400_000, "async"),
    "id": Shape(400_000, "id", taker="read"),
    "key-and-id": Shape(400_000, "key-and-id", taker="read"),
    "attributes": Shape(200_000, "attributes", taker="read"),
    "arrow": Shape(400_000, "arrow"),
    "1kB": Shape(50_000, size_bytes=1000),
    "10kB": Shape(5000, size_bytes=10_000, taker="read"),
    "100kB": Shape(500, size_bytes=100_000, taker="read"),
    "random": Shape(200_000, size_bytes=130, is_random=True, taker="read"),
    "random-10kB": Shape(5000, size_bytes=10_000, is_random=True, taker="read"),
    "steady-500": Shape(2500, per_s=500),
    "steady-5000": Shape(25_000, per_s=5000),
    "steady-20000": Shape(100_000, per_s=20_000),
    "8-senders": Shape(1250, per_s=250, senders=8),
    "group": Shape(100_000, taker="work"),
    "group-async": Shape(50_000, "async", taker="work"),
    "group-id": Shape(100_000, "id", taker="work"),
    "group-by-key": Shape(100_000, "key", taker="work"),
    "100-topics": Shape(100_000, topics=100),
    "2000-topics": Shape(100_000, topics=2000),
    "typescript": Shape(400_000, taker="read", is_typescript=True),
    "typescript-key-and-id": Shape(400_000, "key-and-id", taker="read", is_typescript=True),
    "typescript-group": Shape(100_000, taker="work", is_typescript=True),
}
AIMS = {"plain": 0.4}
OTHER_AIM = 0.5
KEYED_AIM = 1.5


def figures(tree: Tree, name: str, topic: str, scale: float) -> Iterator[tuple[str, Figure]]:
    """Yield the rows of a shape."""
    shape = SHAPES[name]
    job = shape._asdict() | {"records": math.ceil(scale * shape.records), "topic": topic}
    sent = run(tree, job | {"role": "send"}, shape.senders)
    if shape.taker != "work":
        yield name, sent
    if shape.taker:
        yield f"{name}, {shape.taker}", run(tree, job | {"role": shape.taker}, 1)


def run(tree: Tree, job: dict[str, Any], count: int) -> Figure:
    """Return the figure of some clients that have the same job."""
    with tree.clients(job, count) as clients, tree.relays_s() as relays_s:
        began = time.monotonic()
        for client in clients:
            tell(client, "go")
        clients_s = sum(float(hear(client)) for client in clients)
        took_s = time.monotonic() - began
    records = count * job["records"]
    return Figure(records / took_s, 1e6 * clients_s / records, 1e6 * sum(relays_s) / records)


def total_us(figure: Figure) -> float:
    """Return the CPU time of a record in all processes."""
    return figure.client_us + figure.servers_us


def described(figure: Figure) -> str:
    """Return the parts of a figure."""
    parts = f"clients {figure.client_us:,.1f}, relays {figure.servers_us:,.1f}"
    return f"{parts}; {figure.rate:,.0f} records/s"


def result(name: str, rounds: list[tuple[Figure, Figure]]) -> dict[str, Any]:
    """Return the row of the round whose ratio is the median."""
    ours, theirs = median_round(rounds, total_us)
    return {
        "part": "records",
        "name": name,
        "value": total_us(ours),
        "unit": "µs of all processes' CPU",
        "against": f"{RELEASE}: {total_us(theirs):,.1f} ({described(theirs)})",
        "ratio": total_us(ours) / total_us(theirs),
        "aim": AIMS.get(name, OTHER_AIM),
        "cpu_us": described(ours),
        "client_ratio": ours.client_us / theirs.client_us,
    }


def keyed_results(rounds: dict[str, list[tuple[Figure, Figure]]]) -> Iterator[dict[str, Any]]:
    """Yield what a key and an id cost beside a bare record of this tree, in the same round."""
    for taker in ("", ", read"):
        keyed, bare = (rounds.get(name + taker, []) for name in ("key-and-id", "plain"))
        if pairs := [(x[0], y[0]) for x, y in zip(keyed, bare, strict=False)]:
            row = result(f"key-and-id{taker}, beside plain", pairs)
            yield row | {"against": row["against"].replace(RELEASE, "plain"), "aim": KEYED_AIM}


def main() -> None:
    """Measure and print."""
    options = parse_options("the CPU time of a record, beside the last release", SHAPES)
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        has_js = (ROOT / JS_ENTRY).exists()
        names = [each for each in options.shapes if has_js or not SHAPES[each].is_typescript]
        if any(SHAPES[each].is_typescript for each in names):
            build_release_js(home)
        trees = []
        for number, source in enumerate((ROOT / "src", unpack_release(home))):
            folder = home / str(number)
            servers = our_servers(folder, replicated=True, source=source, pattern="/records/**")
            trees.append(Tree(source, stack.enter_context(servers), folder))
        rounds: dict[str, list[tuple[Figure, Figure]]] = defaultdict(list)
        for number in range(options.rounds):
            order = -1 if number % 2 else 1
            for name in names:
                topic = f"/records/{name}/{number}"
                found = [dict(figures(x, name, topic, options.scale)) for x in trees[::order]]
                ours, theirs = found[::order]
                for row, figure in ours.items():
                    rounds[row].append((figure, theirs[row]))
    for row in (*starmap(result, rounds.items()), *keyed_results(rounds)):
        print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
