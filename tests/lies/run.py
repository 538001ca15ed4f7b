"""Runs cases side by side against a client program, each in its own topic at three relays.

A client leaves a relay that is silent for ``failover_s``, so on a busy machine it would leave
honest ones. Its clock therefore advances only by ticks. A tick waits until each relay has answered
a query, and the forwarders and the client have handled what was waiting. All waits use that clock.
"""

import asyncio
import json
import math
import sys
import time
import tomllib
import urllib.request
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import cache, partial
from itertools import count
from pathlib import Path
from urllib.error import HTTPError

from clusters import Cluster
from forked import run_command
from tests.history.relays import wait_for

from luxrelay import LaneSigner, RelayClient, SigningKey
from luxrelay.bus import SignatureScheme, lane, sender_address, topic_namespace
from luxrelay.bus.encryption.keyring import Keyring
from luxrelay.bus.encryption.keys import key_id, public_key_of
from luxrelay.bus.encryption.records import RecordDecryptor, RecordEncryptor, named_key
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import Identity, IdentityType, NamespacePolicy, WritersMode, default_policy
from luxrelay.client import Outgoing, Query

from .forwarder import Forwarder, Json, Lie, Record
from .lies import LIES
from .table import LAST, LIAR, LISTS, PUBLISHED, STORED, Case, Seen
from .table import cases as all_cases

HERE = Path(__file__).parent
PROGRAMS = {
    "python": (sys.executable, str(HERE / "client.py")),
    "node": ("node", str(HERE / "client.mjs")),
}
PATIENCE, WATCHED = 30, 5
"""In units of ``failover_s``: for what is due, and for how long nothing wrong may happen."""
_IDLE = "/lies/0/idle"
_TICK_S = 0.25
_TURNS = 10
"""Turns of each event loop in a tick; a request takes about so many."""
_JOBS_AHEAD_MS = 25_000
"""A worker seeks only recent jobs, by the wall clock, which ticks cannot stop. So jobs are dated
nearly as late as relays allow, and their cases run last, when the others are mostly idle."""
_SEEDS = {sender: sender.encode() * 32 for sender in "aboz"}
_KEYS = {x: SigningKey.from_seed(SignatureScheme.ED25519, seed) for x, seed in _SEEDS.items()}
_WEB = urllib.request.build_opener(urllib.request.ProxyHandler({}))
_NUMBERS = count(1)
_OWNED = range(10**6, 10**6 + len(PROGRAMS) * sum("owner" in x.options for x in all_cases()))
"""The numbers of the topics whose owner is o. Version 1 lists a, b and z, version 2 a and b."""
_ENCRYPTED = range(
    _OWNED.stop, _OWNED.stop + len(PROGRAMS) * sum("readers" in x.options for x in all_cases())
)
"""The same for topics whose writers are also their readers. Each version adds a topic key."""
_TOPIC_SECRETS = [bytes([number]) * 32 for number in (1, 2, 3)]
_PRESENT_KEY = public_key_of(_TOPIC_SECRETS[1])


def _is_encrypted(topic: str) -> bool:
    return int(topic.split("/")[2]) in _ENCRYPTED


@cache
def _keyring(topic: str, number: int, readers: str) -> Keyring:
    listed = {_KEYS[each].public_field: 0 for each in f"o{readers}"}
    return Keyring.make(topic_namespace(topic), _TOPIC_SECRETS[:number], listed)


def _version(topic: str, network: str, number: int, writers: str, by: str = "o") -> SignedPolicy:
    keys = {x: Identity(IdentityType.RAW_KEY, key.public_field) for x, key in _KEYS.items()}
    listed = {
        "writers_mode": WritersMode.ALLOWLIST,
        "writers": tuple(sorted(map(keys.get, writers))),
    }
    policy = NamespacePolicy(owner=keys[by], version=number, **listed)
    if _is_encrypted(topic):
        policy = _keyring(topic, number, writers).put_into(policy)
    scope = {"network": network, "namespace_id": topic_namespace(topic)}
    return SignedPolicy(policy=policy, activation_ms=number, **scope).signed_by(_KEYS[by])


def _add_owned_topics(config: Path) -> None:
    text = config.read_text()
    network = tomllib.loads(text)["node"]["network"]
    for number in (*_OWNED, *_ENCRYPTED):
        topic, name = f"/lies/{number}/room", f"{number}.policy"
        versions = _version(topic, network, 1, "abz"), _version(topic, network, 2, "ab")
        config.with_name(name).write_text("".join(f"{x.encode().hex()}\n" for x in versions))
        text += f'\n[[namespace]]\ncontent_topic = "{topic}"\npolicy_file = "{name}"\n'
    config.write_text(text)


def _receipts(request: urllib.request.Request) -> list[dict]:
    """Publish, and send the same bytes again while a busy relay asks for that."""
    deadline = time.monotonic() + 120
    while True:
        try:
            with _WEB.open(request, timeout=120) as answer:
                return json.load(answer)["receipts"]
        except HTTPError as error:
            error.add_note(error.read().decode())
            if error.code != 503 or time.monotonic() > deadline:
                raise
        time.sleep(0.2)


class Relays:
    """Three honest relays of one cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self.folder = cluster.folder
        self.token = (cluster.folder / "app.token").read_text().strip()
        self.addresses = [cluster.moved(f"127.0.0.1:{port}") for port in (9643, 9663, 9683)]
        config = tomllib.loads((cluster.folder / "relay-1" / "relay.toml").read_text())
        self.network, self.owned = config["node"]["network"], iter(_OWNED)
        self.encrypted = iter(_ENCRYPTED)

    def store(self, topic: str, messages: Sequence[Outgoing]) -> None:
        """Give messages to each relay; the liar's is the last."""
        headers = {"Authorization": f"Bearer {self.token}", "Luxrelay-Topic": topic}
        headers["Content-Type"] = "application/vnd.luxrelay.messages"
        body = b"".join(each.encode() for each in messages)
        for address in reversed(self.addresses):
            request = urllib.request.Request(f"http://{address}/v1/messages", body, headers)
            receipts = _receipts(request)
            assert all(each["stored"] for each in receipts), receipts

    def await_answers(self) -> None:
        """Return once each relay has served a query, as it serves those of the clients."""
        for address in self.addresses:
            with RelayClient(address, token=self.token, timeout_s=120) as client:
                list(client.messages(Query(namespace_id=topic_namespace(_IDLE))))

    def numbered(self, lane_id: bytes) -> Iterator[tuple[bytes, int]]:
        """Yield the payloads of a lane with their sequences, from the honest relays."""
        for address in self.addresses[1:]:
            with RelayClient(address, token=self.token) as client:
                for each in client.messages(Query(namespace_id=lane_id)):
                    yield each.payload, each.header.seq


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
        _add_owned_topics(path)
    cluster = Cluster(folder)
    try:
        cluster.start(1, 2, 3)
        for port in (9642, 9662, 9682):  # clients would leave a relay that is still refilling
            wait_for(partial(_is_healthy, cluster.moved(f"127.0.0.1:{port}")), "a relay's health")
        relays = Relays(cluster)
        relays.store(_IDLE, [_signed(_IDLE, "a1", time.time_ns() // 1_000_000)])
        yield relays
    finally:
        cluster.close()


class Program:
    """A client's process, which does any number of tasks at once."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self._listeners: dict[int, Callable[[Json], None]] = {}
        self.now = 0.0
        """Seconds on the client's clock, as of the last tick."""
        self._holds = 0

    async def read(self) -> None:
        async for text in self._process.stdout:
            line = json.loads(text)
            self._listeners[line["id"]](line)
        raise RuntimeError("the client's program has ended")

    async def pace(self, relays: Relays) -> None:
        answers = asyncio.Queue()
        self._listeners[0] = answers.put_nowait
        while True:
            await asyncio.gather(
                asyncio.sleep(0.8 * _TICK_S), asyncio.to_thread(relays.await_answers)
            )
            for _ in range(_TURNS):
                await asyncio.sleep(0)
            if not self._holds:
                self.send({"id": 0, "do": "tick", "seconds": _TICK_S, "turns": _TURNS})
                self.now = (await asyncio.wait_for(answers.get(), 300))["now"]

    @contextmanager
    def held(self) -> Iterator[None]:
        """Stop the client's clock."""
        self._holds += 1
        try:
            yield
        finally:
            self._holds -= 1

    async def until(self, condition: Callable[[], object], seconds: float) -> None:
        deadline = self.now + seconds
        while not condition() and self.now < deadline:  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    def begin(self, task: Json, listener: Callable[[Json], None]) -> int:
        self._listeners[number := next(_NUMBERS)] = listener
        self.send(task | {"id": number})
        return number

    def send(self, line: Json) -> None:
        self._process.stdin.write(json.dumps(line).encode() + b"\n")


@asynccontextmanager
async def running(command: Sequence[str], log: Path, relays: Relays) -> AsyncIterator[Program]:
    with log.open("ab") as errors:
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            *command, stdin=pipe, stdout=pipe, stderr=errors
        )
    try:
        async with asyncio.TaskGroup() as group:
            program = Program(process)
            tasks = [group.create_task(each) for each in (program.read(), program.pace(relays))]
            await program.until(lambda: program.now, math.inf)
            yield program
            for each in tasks:
                each.cancel()
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


def _signed(topic: str, name: str, time_ms: int, **options) -> Outgoing:
    signer = LaneSigner(_KEYS[name[0]], topic_namespace(topic), next_seq=int(name[1]), **options)
    payload = name.encode()
    if _is_encrypted(topic):
        sender = sender_address(_KEYS[name[0]].public_field)
        encryptor = RecordEncryptor(_PRESENT_KEY, topic_namespace(topic), sender)
        payload = encryptor.encrypt_blob(payload)
    return signer.sign(payload, time_ms)


def _text_of(topic: str, payload: bytes) -> str:
    """Return the text of a payload of a, or what is wrong with its encryption."""
    if not _is_encrypted(topic):
        return payload.decode()
    if (named := named_key(payload)) != key_id(_PRESENT_KEY):
        return "clear text" if named is None else "a record for another key"
    secrets = _keyring(topic, 2, "ab").unlock(topic_namespace(topic), _KEYS["o"])
    sender = sender_address(_KEYS["a"].public_field)
    return RecordDecryptor(secrets).decrypt(sender, ([payload], None)).payloads[0].decode()


class Trial:
    """One run of a case."""

    def __init__(self, case: Case, relays: Relays, program: Program, failover_s: float) -> None:
        self._case, self._relays, self._program = case, relays, program
        # A join also waits for an election and a disk, which no tick waits for.
        self._failover_s = failover_s * (2 if case.client == "work" else 1)
        owned = relays.encrypted if "readers" in case.options else relays.owned
        is_owned = bool({"owner", "readers"} & case.options.keys())
        self._number = next(owned if is_owned else _NUMBERS)
        self._topic, self._signed_ms, self._ended = f"/lies/{self._number}/room", 0, True
        self._version = partial(_version, self._topic, relays.network)
        self._named = {"policy_hash": self._version(2, "ab").policy.policy_hash} if is_owned else {}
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
                await self._until(lambda: False, 2)
            if case.listed != "afterwards":
                await self._store([LAST] * (LAST in case.genuine))
                return await self._watch()
        await self._store([LAST])
        async with self._client([1]):
            return await self._watch()

    async def _watch(self) -> None:
        end = self._program.now + WATCHED * self._failover_s
        await self._until(lambda: not any(self.seen.lacks()) and not self._is_untold())
        await self._until(lambda: self._program.now > end)

    async def _until(self, condition: Callable[[], object], periods: int = PATIENCE) -> None:
        """Wait for a condition, for the task's end, or for so many times ``failover_s``."""
        await self._program.until(lambda: condition() or self._ended, periods * self._failover_s)

    async def _store(self, names: Iterable[str]) -> None:
        def store() -> None:  # signed here, since relays refuse a message that has waited long
            messages = [
                _signed(self._topic, name, self._next_ms(), **self._named) for name in present
            ]
            self._relays.store(self._topic, messages)

        if present := [name for name in names if name not in self._case.absent.split()]:
            # A running client must not find an honest relay behind the liar, whose own relay may
            # get the messages from a peer first.
            self._liar.passing.clear()
            with nullcontext() if self._ended else self._program.held():
                await asyncio.to_thread(store)
            self._liar.passing.set()

    def _next_ms(self) -> int:
        now_ms = time.time_ns() // 1_000_000 + _JOBS_AHEAD_MS * (self._case.client == "work")
        self._signed_ms = max(self._signed_ms + 1, now_ms)
        return self._signed_ms

    def _lies(self) -> list[Lie]:
        seqs = defaultdict(list)
        for sender, seq in self._case.of.split():
            seqs[f"0x{self._lanes[sender].hex()}"].append(int(seq))
        target = {lane_id: range(min(each), max(each) + 1) for lane_id, each in seqs.items()}
        made = {"add": self._foreign, "policy": self._documents, "keyring": self._other_keyring}
        return [
            LIES[name](target, made[name](value) if name in made else value)
            for name, value in self._case.lie.items()
        ]

    def _documents(self, kind: str) -> list[str]:
        """Return a policy that admits z, or none."""
        own = self._version(3, "abz", "z")
        forged = replace(self._version(3, "abz"), signature=own.signature)
        elsewhere = _version(self._topic, "other", 3, "abz")
        found = {"old": [self._version(1, "abz")], "none": [], "false": [own, forged, elsewhere]}
        return [each.encode().hex() for each in found[kind]]

    def _other_keyring(self, kind: str) -> tuple[list[str], NamespacePolicy]:
        """Return documents, and a policy in force, with a key that z has or with none."""
        policies = {
            "none": default_policy(topic_namespace(self._topic)),
            "old": self._version(1, "abz").policy,
            "false": self._version(3, "abz").policy,
        }
        return self._documents(kind), policies[kind]

    def _foreign(self, kind: str) -> Record:
        """Return a validly signed message that the reader must not take."""
        topic = f"/lies/0/{self._number}" if kind.startswith("other-topic") else self._topic
        network = "other" if kind == "other-network" else ""
        made = _signed(topic, "z1", now_ms := self._next_ms(), bound_network=network)
        record = Record(1, made.parent, now_ms, 2 * now_ms, made.header, made.blob)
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
        if owner := options.pop("owner", None) or options.pop("readers", None):
            options["owners"] = {self._topic: sender_address(_KEYS[owner].public_field).hex()}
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
        text_of = partial(_text_of, self._topic)
        stored = {(text_of(x), seq) for x, seq in self._relays.numbered(self._lanes["a"])}
        signed = stored | {(text_of(x.blob), x.header.seq) for x in self._liar.published}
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
    """Return the cases that have failed, with the faults and what the client said."""
    failed, turns = {}, asyncio.Semaphore(at_once)

    async def one(place: int, case: Case) -> None:
        await program.until(lambda: False, min(place, at_once) * 0.1)  # spreads the starts
        async with turns:
            trial = Trial(case, relays, program, failover_s)
            if faults := "; ".join(await trial.faults()):
                failed[str(case)] = f"{faults}\n      said: {trial.seen.story()}"

    async with running(PROGRAMS[language], relays.folder / f"{language}.log", relays) as program:
        in_order = sorted(cases, key=lambda case: case.client == "work")
        await asyncio.gather(*(one(*each) for each in enumerate(in_order)))
    return {str(case): failed[str(case)] for case in cases if str(case) in failed}
