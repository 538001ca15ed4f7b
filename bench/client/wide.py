"""The CPU time of finished features, through what users call, each beside a floor of the same run.

A row is the CPU time of a whole program for one item, less that of a program that only starts. The
ratio is the floor's time over the row's, so 0.5 is twice the floor. One relay of ``cluster init``
serves all. The rows of Node need ``make npm``, and are left out without it; those of the archive
need Java.

Prints one JSON line a result. Usage: ``python -m bench.client.wide [--scale 0.1] [SUBJECT ...]``
"""

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import chdir
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from bench.support.systems import our_servers, servers_cpu_s
from luxrelay import Client
from luxrelay.node.folder import RuntimeInfo, read_runtime

PACKAGE = Path(__file__).resolve().parents[2] / "clients/js/dist/index.js"
LINE_BYTES = 147
RUN_S = 900
RELAY = Path("cluster/relay-1")
LUXRELAY = sys.executable, "-m", "luxrelay"


class Program(NamedTuple):
    """A command line; ``start`` is the one whose time is taken off."""

    words: tuple[str, ...]
    start: tuple[str, ...] = ()
    lines: int = 0
    """So many lines are its input."""
    output: str = os.devnull
    is_of_relay: bool = False
    """The relay's CPU time counts, and not the program's."""


class Job(NamedTuple):
    """A row; ``floor`` names an earlier one of its subject."""

    name: str
    items: int
    program: Program
    floor: str = ""
    aim: float | None = None


def python(code: str, options: str = "") -> Program:
    """Return a program that has a ``client`` and a ``line``."""

    def words(body: str) -> tuple[str, ...]:
        opening = (
            "import logging, os\nfrom itertools import islice\nfrom luxrelay import *\n"
            f"line = 'x' * {LINE_BYTES}\nURL = os.environ['BENCH_URL']\n"
            f"with Client(URL, os.environ['LUXRELAY_TOKEN'], {options}) as client:\n"
        )
        lines = "".join(f"    {each}\n" for each in body.splitlines())
        return sys.executable, "-c", opening + lines

    return Program(words(code), words("client.publish('/bench/one', line)"))


def node(code: str, options: str = "") -> Program:
    """Return the same for Node."""

    def words(body: str) -> tuple[str, ...]:
        return "node", "--input-type=module", "-e", (
            f"import {{ Client, connect, memoryStore }} from {json.dumps(PACKAGE.as_uri())};"
            f"const line = 'x'.repeat({LINE_BYTES}), {{ BENCH_URL, LUXRELAY_TOKEN }} = process.env;"
            f"const client = new Client(connect(BENCH_URL, LUXRELAY_TOKEN), {{ {options} }});"
            f"let n = 0; {body}; await client.close();"
        )  # fmt: skip

    return Program(words(code), words("await client.publish('/bench/one', line)"))


def command(*words: object, lines: int = 0) -> Program:
    """Return a command of LuxRelay that talks to the relay."""
    at = "--gateway", os.environ["BENCH_URL"]
    start = (*LUXRELAY, "pub", "/bench/one", "x", *at)
    return Program((*LUXRELAY, *map(str, words), *at), start, lines)


def local_command(*words: object) -> Program:
    """Return a command that takes no gateway; the time of its help is taken off."""
    return Program((*LUXRELAY, *map(str, words)), (*LUXRELAY, str(words[0]), "--help"))


def relay() -> RuntimeInfo:
    """Return where the relay listens."""
    runtime = read_runtime(RELAY / "data")
    assert runtime is not None
    return runtime


def python_sends(count: int, options: str = "pack=False") -> Program:
    """Return the floor of sending."""
    return python(f"for _ in range({count}): client.send('/bench/scratch', line)", options)


def python_reads(topic: str, count: int) -> Program:
    """Return the floor of reading so many records."""
    return python(f"for message in islice(client.subscribe('{topic}'), {count}): message.text")


def starts(_some: int, _many: int) -> Iterator[Job]:
    """What a program pays before its first message."""
    empty = "empty Python"
    yield Job(empty, 1, Program((sys.executable, "-c", "pass")))
    for code in ("import luxrelay", "from luxrelay import Client"):
        yield Job(code, 1, Program((sys.executable, "-c", code)), empty)
    for words in (("--help",), ("pub", "/bench/one", "x"), ("sub", "/bench/one", "--count", 1)):
        yield Job(f"luxrelay {words[0]}", 1, Program(command(*words).words), empty)


def commands(some: int, many: int) -> Iterator[Job]:
    """The commands beside the library."""
    yield Job("Client.send", some, python_sends(some))
    yield Job("pub", some, command("pub", "/bench/scratch", "--no-pack", lines=some), "Client.send")
    yield Job("Client.send, packed", many, python_sends(many, "pack=True"))
    packing = command("pub", "/bench/scratch", "--pack", lines=many)
    yield Job("pub --pack", many, packing, "Client.send, packed")
    yield Job("Client.subscribe", some, python_reads("/bench/plain", some))
    yield Job("sub", some, command("sub", "/bench/plain", "--count", some), "Client.subscribe")


def readers(some: int, _many: int) -> Iterator[Job]:
    """Positions, history and groups beside a plain subscription."""
    plain = "a subscription"
    yield Job(plain, some, python_reads("/bench/plain", some))
    saving = f"for _ in islice(client.subscribe('/bench/plain', position='position'), {some}): pass"
    yield Job("with a position", some, python(saving), plain)
    for limit in (50, 1000):
        paging = (
            f"page = client.history('/bench/plain', {limit})\n"
            f"while page.cursor: page = client.history('/bench/plain', {limit}, page.cursor)"
        )
        yield Job(f"history, pages of {limit}", some, python(paging), plain)
    acking = f"for job in islice(client.subscribe('/bench/plain', group='g'), {some}): job.ack()"
    yield Job("a group, with ack", some, python(acking), plain)


def logs(_some: int, many: int) -> Iterator[Job]:
    """The logging handler beside a file."""
    handlers = {
        "FileHandler": "logging.FileHandler('file')",
        "LogHandler": "LogHandler('/bench/log', relays=URL, block_s=60)",
    }
    for name, handler in handlers.items():
        code = (
            f"log = logging.getLogger('audit'); log.addHandler(handler := {handler})\n"
            f"for _ in range({many // 2}): log.error('%s', line)\nhandler.flush()"
        )
        yield Job(name, many // 2, python(code), "FileHandler" if name == "LogHandler" else "")


def typescript(some: int, many: int) -> Iterator[Job]:
    """Node beside Python."""

    def pair(name: str, items: int, floor: Program, *ours: Program) -> Iterator[Job]:
        yield Job(f"Python, {name}", items, floor)
        for each, variant in zip(ours, ("", ", with a store in memory"), strict=False):
            yield Job(f"Node, {name}{variant}", items, each, f"Python, {name}", aim=0.5)

    if not PACKAGE.exists():
        return
    few = max(1, some // 10)
    loop = "for (; n < {}; n++) await client.{}('/bench/scratch', line)".format
    publishing = python(f"for _ in range({few}): client.publish('/bench/scratch', line)")
    yield from pair("publish", few, publishing, node(loop(few, "publish")))
    yield from pair("send", some, python_sends(some), node(loop(some, "send"), "pack: false"))
    packing = (node(loop(many, "send"), f"pack: true, {x}") for x in ("", "store: memoryStore()"))
    yield from pair("send, packed", many, python_sends(many, "pack=True"), *packing)
    for name, topic, count in (
        ("subscribe", "/bench/plain", some),
        ("subscribe, packed", "/bench/packed", many),
    ):
        reading = (
            f"for await (const m of await client.subscribe('{topic}')) "
            f"{{ m.text; if (++n >= {count}) break; }}"
        )
        yield from pair(name, count, python_reads(topic, count), node(reading))


def channel(some: int, _many: int) -> Iterator[Job]:
    """Both ends of a reliable channel beside a client that sends and receives."""
    for label, size, count in ("100 bytes", 100, max(1, some // 40)), ("1 MB", 10**6, 10):
        topic, sending = f"/bench/channel-{size}", f"for _ in range({count}): "
        floor = (
            f"{sending}client.send('{topic}/floor', os.urandom({size}))\n"
            f"for _ in islice(client.subscribe('{topic}/floor'), {count}): pass"
        )
        yield Job(f"Client, {label}", count, python(floor, "pack=False"))
        code = (
            "relay = connect(URL, os.environ['LUXRELAY_TOKEN'])\n"
            f"a, b = (Channel('{topic}', name, relay=relay) for name in 'ab')\n"
            f"{sending}a.send(os.urandom({size}))\n{sending}b.receive()\na.close(), b.close()"
        )
        yield Job(f"Channel, {label}", count, python(code), f"Client, {label}")


def curl(some: int, _many: int) -> Iterator[Job]:
    """The relay's time for plain HTTP beside that for the Python client, and for a trivial call."""

    def fetching(path: str, times: int = 1) -> Program:
        header = f"Authorization: Bearer {os.environ['LUXRELAY_TOKEN']}"
        urls = [f"http://{os.environ['BENCH_URL']}/v1/{path}"] * times
        return Program(("curl", "-sf", "--noproxy", "*", "-H", header, *urls), is_of_relay=True)

    floor = "the relay, for a WebSocket"
    yield Job(floor, some, python_reads("/bench/plain", some)._replace(is_of_relay=True))
    for form in ("sse", "ndjson"):
        events = fetching(f"events?topic=/bench/plain&follow=false&format={form}")
        yield Job(f"the relay, for curl and {form}", some, events, floor)
    calls, floor = max(1, some // 100), "the relay, for /v1/limits"
    yield Job(floor, calls, fetching("limits", calls))
    history = fetching("history?topic=/bench/plain&limit=50", calls)
    yield Job("the relay, for /v1/history of 50", calls, history, floor)


def next_second() -> str:
    """Wait for the next whole second, and return it."""
    second = int(time.time()) + 1
    time.sleep(max(0.0, second - time.time()))
    return datetime.fromtimestamp(second, UTC).isoformat()


def prove(some: int, _many: int) -> Iterator[Job]:
    """The proof of a period beside a subscription; it waits until the period has closed."""
    topic, since = "/bench/proven", next_second()
    cpu_s(command("pub", topic, "--no-pack", lines=some))
    period = "--since", since, "--until", next_second()
    yield Job(plain := "a subscription to the period", some, python_reads(topic, some))
    yield Job("prove", some, command("prove", topic, *period)._replace(output="proof"), plain)
    checks = "--topic", topic, *period, "--stored-by", relay().peer_id
    yield Job("verify", some, local_command("verify", "proof", *checks), plain)


def store(some: int, _many: int) -> Iterator[Job]:
    """Backups and erasure beside a subscription."""
    yield Job(plain := "a subscription to a topic", some, python_reads("/bench/plain", some))
    cpu_s(command("pub", "/bench/erased", "--no-pack", lines=some))
    exporting = "store", "export", RELAY / "data", "--with-state", "--out"
    cpu_s(local_command(*exporting, "counted"))
    count = Path("counted").read_bytes().count(b"\n")
    yield Job("store export", count, local_command(*exporting, "export"), plain)
    importing = local_command("store", "import", "restored", "export", "--with-state")
    yield Job("store import", count, importing, plain)
    yield Job("store verify", count, local_command("store", "verify", "restored"), plain)
    with Client(os.environ["BENCH_URL"], os.environ["LUXRELAY_TOKEN"]) as client:
        (last,) = client.history("/bench/erased", 1).messages
    erasing = (
        "node",
        "erase",
        "--config",
        RELAY / "relay.toml",
        "--key",
        "cluster/erase.key",
        "--yes",
    )
    one = local_command(*erasing, "--message", last.header.content_id.hex())
    yield Job("node erase --message", 1, one)
    yield Job(
        "node erase --topic", some, local_command(*erasing, "--topic", "/bench/erased"), plain
    )


def archive(some: int, many: int) -> Iterator[Job]:
    """Queries of an archive, with their start, beside one that reads nothing."""
    topics = "--namespaces", "topic:/bench/plain,topic:/bench/packed"
    cpu_s(local_command("archive", "ingest", "--relay", relay().sync, "--out", "archive", *topics))

    def query(*words: str) -> Program:
        return Program((*LUXRELAY, "archive", "query", "--out", "archive", *words))

    yield Job(nothing := "archive query, SELECT 1", 1, query("--sql", "SELECT 1"))
    page = "--topic", "/bench/plain", "--limit", "100", "--json"
    yield Job("archive query, a page of 100", 1, query(*page), nothing)
    yield Job("the same with --proof", 1, query(*page, "--proof"), "archive query, a page of 100")
    everything = query("--sql", "SELECT * FROM records", "--json")
    start = query("--sql", "SELECT 1").words
    yield Job("archive query, all records", some + many, everything._replace(start=start))


SUBJECTS = {
    each.__name__: each
    for each in (starts, commands, readers, logs, typescript, channel, curl, prove, store, archive)
}


def cpu_s(program: Program) -> float:
    """Run a program, which must succeed, and return its CPU time or the relay's."""

    def used_s() -> float:
        if program.is_of_relay:
            return servers_cpu_s([relay().pid])
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    before_s, text = used_s(), (b"x" * LINE_BYTES + b"\n") * program.lines
    with Path(program.output).open("wb") as output:
        subprocess.run(program.words, input=text, stdout=output, timeout=RUN_S, check=True)
    return used_s() - before_s


def measure(jobs: Iterator[Job]) -> None:
    """Print the rows of one subject."""
    found: dict[str, float] = {}
    starts_s: dict[Program, float] = {}
    for name, items, program, floor, aim in jobs:
        start = Program(program.start, is_of_relay=program.is_of_relay)
        if start not in starts_s:
            starts_s[start] = min(cpu_s(start) for _ in range(2)) if start.words else 0.0
        found[name] = (cpu_s(program) - starts_s[start]) / items * 1e6
        is_measurable = min(found.get(floor, 0), found[name]) > 0  # not within the start's noise
        ratio = round(found[floor] / found[name], 3) if is_measurable else None
        row = {"part": "wide", "name": name, "value": round(found[name], 1), "unit": "µs of CPU"}
        row |= {"against": floor, "ratio": ratio, "aim": aim}
        print(json.dumps(row), flush=True)


def main() -> None:
    """Fill two topics, and measure the subjects."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0)
    parser.add_argument("subjects", nargs="*", metavar="SUBJECT", help=", ".join(SUBJECTS))
    arguments = parser.parse_args()
    subjects = [SUBJECTS[each] for each in arguments.subjects or SUBJECTS]
    some, many = (int(each * arguments.scale) for each in (20_000, 200_000))
    with tempfile.TemporaryDirectory() as name, chdir(name):
        os.environ.update({f"XDG_{x}_HOME": name for x in ("CONFIG", "DATA", "STATE")})
        with our_servers(Path(name, RELAY.parent), replicated=False) as relays:
            os.environ.update(BENCH_URL=relays.addresses[0], LUXRELAY_TOKEN=relays.token)
            cpu_s(command("pub", "/bench/one", "x"))
            cpu_s(command("pub", "/bench/plain", "--no-pack", lines=some))
            cpu_s(command("pub", "/bench/packed", "--pack", lines=many))
            for subject in subjects:
                measure(subject(some, many))


if __name__ == "__main__":
    main()
