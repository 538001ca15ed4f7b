"""The CPU time of finished features, through what users call, each beside a floor of the same run.

A row is the CPU time of a whole program for one item, less that of a program that only starts. The
ratio is the floor's time over the row's, so 0.5 is twice the floor. One relay with default settings
serves all. The rows of Node need ``make npm``, and are left out without it.

Prints one JSON line a result. Usage: ``python -m bench.client.wide [--scale 0.1] [SUBJECT ...]``
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path
from typing import NamedTuple

from bench.support.relays import default_relay

PACKAGE = Path(__file__).resolve().parents[2] / "clients/js/dist/index.js"
TOPICS = ("/one", "/plain", "/plain/dead-letters", "/packed", "/scratch", "/log")
LINE_BYTES = 147
RUN_S = 900


class Program(NamedTuple):
    """A command line; ``start`` is the one whose time is taken off."""

    words: tuple[str, ...]
    start: tuple[str, ...] = ()
    lines: int = 0
    """So many lines are its input."""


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

    return Program(words(code), words("client.publish('/one', line)"))


def node(code: str, options: str = "") -> Program:
    """Return the same for Node."""

    def words(body: str) -> tuple[str, ...]:
        return "node", "--input-type=module", "-e", (
            f"import {{ Client, connect, memoryStore }} from {json.dumps(PACKAGE.as_uri())};"
            f"const line = 'x'.repeat({LINE_BYTES}), {{ BENCH_URL, LUXRELAY_TOKEN }} = process.env;"
            f"const client = new Client(connect(BENCH_URL, LUXRELAY_TOKEN), {{ {options} }});"
            f"let n = 0; {body}; await client.close();"
        )  # fmt: skip

    return Program(words(code), words("await client.publish('/one', line)"))


def command(*words: object, lines: int = 0) -> Program:
    """Return a command of LuxRelay that talks to the relay."""
    luxrelay = sys.executable, "-m", "luxrelay"
    at = "--gateway", os.environ["BENCH_URL"]
    return Program((*luxrelay, *map(str, words), *at), (*luxrelay, "pub", "/one", "x", *at), lines)


def python_sends(count: int, options: str = "") -> Program:
    """Return the floor of sending."""
    return python(f"for _ in range({count}): client.send('/scratch', line)", options)


def python_reads(topic: str, count: int) -> Program:
    """Return the floor of reading so many records."""
    records = f"(r.text for m in client.subscribe('{topic}') for r in m.records)"
    return python(f"for _ in islice({records}, {count}): pass")


def starts(_some: int, _many: int) -> Iterator[Job]:
    """What a program pays before its first message."""
    empty = "empty Python"
    yield Job(empty, 1, Program((sys.executable, "-c", "pass")))
    for code in ("import luxrelay", "from luxrelay import Client"):
        yield Job(code, 1, Program((sys.executable, "-c", code)), empty)
    for words in (("--help",), ("pub", "/one", "x"), ("sub", "/one", "--count", 1)):
        yield Job(f"luxrelay {words[0]}", 1, Program(command(*words).words), empty)


def commands(some: int, many: int) -> Iterator[Job]:
    """The commands beside the library."""
    yield Job("Client.send", some, python_sends(some))
    yield Job("pub", some, command("pub", "/scratch", lines=some), "Client.send")
    yield Job("Client.send, packed", many, python_sends(many, "pack=True"))
    packing = command("pub", "/scratch", "--pack", lines=many)
    yield Job("pub --pack", many, packing, "Client.send, packed")
    yield Job("Client.subscribe", some, python_reads("/plain", some))
    yield Job("sub", some, command("sub", "/plain", "--count", some), "Client.subscribe")


def readers(some: int, _many: int) -> Iterator[Job]:
    """Positions, history and groups beside a plain subscription."""
    plain = "a subscription"
    yield Job(plain, some, python_reads("/plain", some))
    saving = f"for _ in islice(client.subscribe('/plain', position='position'), {some}): pass"
    yield Job("with a position", some, python(saving), plain)
    for limit in (50, 1000):
        paging = (
            f"page = client.history('/plain', {limit})\n"
            f"while page.cursor: page = client.history('/plain', {limit}, page.cursor)"
        )
        yield Job(f"history, pages of {limit}", some, python(paging), plain)
    acking = f"for job in islice(client.subscribe('/plain', group='g'), {some}): job.ack()"
    yield Job("a group, with ack", some, python(acking), plain)


def logs(_some: int, many: int) -> Iterator[Job]:
    """The logging handler beside a file."""
    handlers = {
        "FileHandler": "logging.FileHandler('file')",
        "LogHandler": "LogHandler('/log', relays=URL, block_s=60)",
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
    loop = "for (; n < {}; n++) await client.{}('/scratch', line)".format
    publishing = python(f"for _ in range({few}): client.publish('/scratch', line)")
    yield from pair("publish", few, publishing, node(loop(few, "publish")))
    yield from pair("send", some, python_sends(some), node(loop(some, "send")))
    packing = (node(loop(many, "send"), f"pack: true, {x}") for x in ("", "store: memoryStore()"))
    yield from pair("send, packed", many, python_sends(many, "pack=True"), *packing)
    for name, topic, count in ("subscribe", "/plain", some), ("subscribe, packed", "/packed", many):
        reading = (
            f"for await (const m of await client.subscribe('{topic}')) "
            f"{{ for (const r of m.records) r.text, n++; if (n >= {count}) break; }}"
        )
        yield from pair(name, count, python_reads(topic, count), node(reading))


SUBJECTS = {each.__name__: each for each in (starts, commands, readers, logs, typescript)}


def cpu_s(words: tuple[str, ...], lines: int = 0) -> float:
    """Run a program, which must succeed, and return its CPU time."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    text = (b"x" * LINE_BYTES + b"\n") * lines
    subprocess.run(words, input=text, stdout=subprocess.DEVNULL, timeout=RUN_S, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def measure(jobs: Iterator[Job]) -> None:
    """Print the rows of one subject."""
    found: dict[str, float] = {}
    starts_s: dict[tuple[str, ...], float] = {(): 0.0}
    for name, items, (words, start, lines), floor, aim in jobs:
        if start not in starts_s:
            starts_s[start] = min(cpu_s(start) for _ in range(2))
        found[name] = (cpu_s(words, lines) - starts_s[start]) / items * 1e6
        ratio = round(found[floor] / found[name], 3) if floor else None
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
    with tempfile.TemporaryDirectory() as name, default_relay(Path(name), TOPICS) as relay:
        runtime, token = relay
        os.environ.update({f"XDG_{x}_HOME": name for x in ("CONFIG", "DATA", "STATE")})
        os.environ.update(BENCH_URL=runtime.gateway, LUXRELAY_TOKEN=token)
        with chdir(name):
            cpu_s(command("pub", "/one", "x").words)
            cpu_s(command("pub", "/plain").words, some)
            cpu_s(command("pub", "/packed", "--pack").words, many)
            for subject in subjects:
                measure(subject(some, many))


if __name__ == "__main__":
    main()
