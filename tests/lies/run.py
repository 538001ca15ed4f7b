"""Runs cases side by side against a client program, each in its own topic at three relays."""

from __future__ import annotations

import asyncio
import json
import re
import sys
import time
import urllib.request
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path

from clusters import Cluster
from forked import run_command
from tests.history.relays import wait_for

from luxrelay import LaneSigner, RelayClient, SigningKey
from luxrelay.bus import SignatureScheme, lane, sender_address, topic_namespace
from luxrelay.client import Outgoing, Query

from .forwarder import Forwarder, Json, Lie, Record
from .lies import LIES
from .table import LAST, LIAR, LISTS, PUBLISHED, STORED, Case, Seen

HERE = Path(__file__).parent
PROGRAMS = {
    "python": (sys.executable, str(HERE / "client.py")),
    "node": ("node", str(HERE / "client.mjs")),
}
PATIENCE, WATCHED = 30, 5
"""In units of ``failover_s``: for what is due, and for how long nothing wrong may happen."""
_SLOWER = 3
_INEXCUSABLE = re.compile("accepted|twice|out of order|crash")
_SEEDS = {sender: sender.encode() * 32 for sender in "abz"}
_KEYS = {x: SigningKey.from_seed(SignatureScheme.ED25519, seed) for x, seed in _SEEDS.items()}
_WEB = urllib.request.build_opener(urllib.request.ProxyHandler({}))
_NUMBERS = count(1)


class Relays:
    """Three honest relays of one cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self.folder = cluster.folder
        self.token = (cluster.folder / "app.token").read_text().strip()
        self.addresses = [cluster.moved(f"127.0.0.1:{port}") for port in (9643, 9663, 9683)]

    def store(self, topic: str, messages: Sequence[Outgoing]) -> None:
        """Give messages to each relay; the liar's is the last, so that it is never ahead."""
        headers = {"Authorization": f"Bearer {self.token}", "Luxrelay-Topic": topic}
        headers["Content-Type"] = "application/vnd.luxrelay.messages"
        body = b"".join(each.encode() for each in messages)
        for address in reversed(self.addresses):
            request = urllib.request.Request(f"http://{address}/v1/messages", body, headers)
            with _WEB.open(request, timeout=120) as answer:
                receipts = json.load(answer)["receipts"]
            assert all(each["stored"] for each in receipts), receipts

    def numbered(self, lane_id: bytes) -> Iterator[tuple[str, int]]:
        """Yield the payloads of a lane with their sequences, from the honest relays."""
        for address in self.addresses[1:]:
            with RelayClient(address, token=self.token) as client:
                for each in client.messages(Query(namespace_id=lane_id)):
                    yield each.payload.decode(), each.header.seq


def _is_healthy(address: str) -> bool:
    with suppress(OSError), _WEB.open(f"http://{address}/healthz", timeout=60):
        return True
    return False


@contextmanager
def started(folder: Path) -> Iterator[Relays]:
    made = run_command("cluster", "init", "--pattern", "/lies/**", "--out", folder)
    assert made.returncode == 0, made.stderr
    for path in folder.glob("*/relay.toml"):  # all clients come from one address
        more = "connections_per_address_max = 4096\naccepts_per_s = 10000\ngap_wait_ms = 200\n"
        path.write_text(path.read_text().replace("[gateway]\n", f"[gateway]\n{more}"))
    cluster = Cluster(folder)
    try:
        cluster.start(1, 2, 3)
        for port in (9642, 9662, 9682):  # clients would leave a relay that is still refilling
            wait_for(partial(_is_healthy, cluster.moved(f"127.0.0.1:{port}")), "a relay's health")
        yield Relays(cluster)
    finally:
        cluster.close()


class Program:
    """A client's process, which does any number of tasks at once."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self._listeners: dict[int, Callable[[Json], None]] = {}
        self._reading = asyncio.create_task(self._read())

    async def _read(self) -> None:
        async for text in self._process.stdout:
            line = json.loads(text)
            self._listeners[line["id"]](line)
        for listener in self._listeners.values():
            listener({"type": "crash", "text": "the program has ended"})

    def begin(self, task: Json, listener: Callable[[Json], None]) -> int:
        self._listeners[number := next(_NUMBERS)] = listener
        self.send(task | {"id": number})
        return number

    def send(self, line: Json) -> None:
        self._process.stdin.write(json.dumps(line).encode() + b"\n")


@asynccontextmanager
async def running(command: Sequence[str], log: Path) -> AsyncIterator[Program]:
    with log.open("ab") as errors:
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            *command, stdin=pipe, stdout=pipe, stderr=errors
        )
    try:
        yield Program(process)
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


def _signed(topic: str, name: str, time_ms: int, **options) -> Outgoing:
    signer = LaneSigner(_KEYS[name[0]], topic_namespace(topic), next_seq=int(name[1]), **options)
    return signer.sign(name.encode(), time_ms)


class Trial:
    """One run of a case."""

    def __init__(self, case: Case, relays: Relays, program: Program, failover_s: float) -> None:
        self._case, self._relays, self._program = case, relays, program
        self._failover_s, self._number = failover_s, next(_NUMBERS)
        self._topic, self._began_ms = f"/lies/{self._number}/room", time.time_ns() // 1_000_000
        parent = topic_namespace(self._topic)
        self._lanes = {x: lane(parent, key.public_field) for x, key in _KEYS.items()}
        self._liar = Forwarder(int(relays.addresses[LIAR].rpartition(":")[2]))
        self.seen = Seen(case, self._topic, self._liar.address)

    async def faults(self) -> list[str]:
        """Run it, and return how the client differs from the table."""
        async with self._liar:
            await self._play()
        found = [*self.seen.wrongs(), *self.seen.lacks(), *self._use_of_the_liar()]
        if self._case.client == "publish":
            found += await asyncio.to_thread(self._numbering)
        return found

    async def _play(self) -> None:
        case, stored = self._case, STORED
        if case.client == "resumed":
            await self._store(stored[:2])
            async with self._client(LISTS[case.listed]):
                await self._until(lambda: len(self.seen.texts) >= 2)
            stored = stored[2:]
        if case.client != "live":
            await self._store(("a1", "a2") if case.client == "publish" else stored)
        self._liar.lies = self._lies()
        async with self._client(LISTS[case.listed]):
            if case.client == "live":
                await self._until(lambda: self.seen.of_type("live"))
                await self._store(stored)
            if LAST in case.genuine:
                await self._until(lambda: self.seen.of_type("live"))
                await asyncio.sleep(2 * self._failover_s)
            if case.listed != "afterwards":
                await self._store([LAST] * (LAST in case.genuine))
                return await self._watch()
        await self._store([LAST])
        async with self._client([1]):
            return await self._watch()

    async def _watch(self) -> None:
        began = time.monotonic()
        await self._until(lambda: not any(self.seen.lacks()) and not self._is_untold())
        await self._until(lambda: time.monotonic() > began + WATCHED * self._failover_s)

    async def _until(self, condition: Callable[[], object]) -> None:
        """Wait for a condition, for the task's end, or for too long."""
        deadline = time.monotonic() + PATIENCE * self._failover_s
        while not (condition() or self._ended) and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    async def _store(self, names: Iterable[str]) -> None:
        order = (*STORED, LAST)
        messages = [
            _signed(self._topic, name, self._began_ms + order.index(name))
            for name in names
            if name not in self._case.absent.split()
        ]
        if messages:
            await asyncio.to_thread(self._relays.store, self._topic, messages)

    def _lies(self) -> list[Lie]:
        seqs = defaultdict(list)
        for sender, seq in self._case.of.split():
            seqs[f"0x{self._lanes[sender].hex()}"].append(int(seq))
        target = {lane_id: range(min(each), max(each) + 1) for lane_id, each in seqs.items()}
        return [
            LIES[name](target, self._foreign(value) if name == "add" else value)
            for name, value in self._case.lie.items()
        ]

    def _foreign(self, kind: str) -> Record:
        """Return a validly signed message that the reader must not take."""
        topic = f"/lies/0/{self._number}" if kind.startswith("other-topic") else self._topic
        network = "other" if kind == "other-network" else ""
        made = _signed(topic, "z1", self._began_ms + len(STORED), bound_network=network)
        record = Record(1, made.parent, self._began_ms, 2 * self._began_ms, made.header, made.blob)
        if kind == "other-topic-as-this":
            return replace(record, parent=topic_namespace(self._topic))
        return record

    @asynccontextmanager
    async def _client(self, listed: Sequence[int]) -> AsyncIterator[None]:
        case, self._ended = self._case, False
        addresses = [self._liar.address if x == LIAR else self._relays.addresses[x] for x in listed]
        task = {"relays": addresses, "token": self._relays.token, "failoverS": self._failover_s}
        task |= {"do": "subscribe", "topic": self._topic, "seed": _SEEDS["a"].hex()}
        if case.client == "resumed" or case.listed == "afterwards":
            (folder := self._relays.folder / f"client-{self._number}").mkdir(exist_ok=True)
            task["folder"] = str(folder)
        task |= {
            "pattern": {"pattern": f"/lies/{self._number}/*"},
            "last": {"last": 50},
            "live": {"start": "latest"},
            "history": {"do": "history"},
            "work": {"do": "work"},
            "publish": {"do": "publish", "texts": PUBLISHED},
        }.get(case.client, {})
        number = self._program.begin(task | self._options(), self._hear)
        yield
        self._program.send({"do": "stop", "id": number})
        if case.client != "publish":
            await self._until(lambda: False)

    def _options(self) -> Json:
        options = dict(self._case.options)
        if "senders" in options:
            fields = (_KEYS[each].public_field for each in options["senders"].split())
            options["senders"] = [sender_address(each).hex() for each in fields]
        return options

    def _hear(self, line: Json) -> None:
        senders = {lane_id.hex(): sender for sender, lane_id in self._lanes.items()}
        self._ended |= line["type"] in {"ended", "crash"}
        if line["type"] != "ended":
            self.seen.lines.append(line | {"lane": senders.get(line.get("lane"), "?")})

    def _is_untold(self) -> bool:
        return bool(self._case.lie) and not self._liar.changes

    def _use_of_the_liar(self) -> Iterator[str]:
        case, asked = self._case, self._liar.asked
        if self._is_untold():
            yield "never met the lie"
        if case.listed == "second" and (asked["subscribe"] or asked["join"]):
            yield "moved to the liar"
        if case.requests_max is not None and asked["http"] > case.requests_max:
            yield f"sent the liar {asked['http']} requests"

    def _numbering(self) -> list[str]:
        """Check that the payload a3 has the sequence 3 and no other, and so on."""
        stored = set(self._relays.numbered(self._lanes["a"]))
        signed = stored | {(x.blob.decode(), x.header.seq) for x in self._liar.published}
        signed |= {(each["text"], each["seq"]) for each in self.seen.of_type("receipt")}
        if self._case.listed == "alone":  # it tries 1 on the condition that the lane is empty
            signed.discard((PUBLISHED[0], 1))
        found = [f"signed {text} as {seq}" for text, seq in sorted(signed) if text != f"a{seq}"]
        if 0 < len(signed) - len({text for text, _ in signed}) <= self._case.copies_max:
            found = []
        if "replicas" in self._case.options:
            lost = set(self.seen.texts) - {text for text, _ in stored}
            found += [f"no honest relay has {text}" for text in sorted(lost)]
        return found


async def run(
    cases: Sequence[Case], relays: Relays, language: str, failover_s: float, at_once: int
) -> dict[str, str]:
    """Return the cases that have failed, with the faults and what the client said.

    On a busy machine so short a ``failover_s`` makes clients leave honest relays. So a case that
    fails is run again with a longer one, unless its fault is one that no delay can excuse.
    """
    failed, turns = {}, asyncio.Semaphore(at_once)

    async def one(place: int, case: Case) -> None:
        await asyncio.sleep(min(place, at_once) * 0.1)  # or the first ones would time out
        for factor in (1, _SLOWER):
            async with turns:
                trial = Trial(case, relays, program, factor * failover_s)
                faults = "; ".join(await trial.faults())
            if not faults:
                return
            if factor == _SLOWER or _INEXCUSABLE.search(faults):
                break
            print(f"{language}: {case}: again, because it {faults}", flush=True)
        failed[str(case)] = f"{faults}\n      said: {trial.seen.story()}"

    async with running(PROGRAMS[language], relays.folder / f"{language}.log") as program:
        await asyncio.gather(*(one(*each) for each in enumerate(cases)))
    return {str(case): failed[str(case)] for case in cases if str(case) in failed}
