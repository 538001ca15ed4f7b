"""An operator erases messages, records, senders, topics and dead letters while relays fail."""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from forked import run_command
from packed import id_of, signed_pack

from luxrelay import Client, connect
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import Gap, LaneSigner, Withheld
from luxrelay.errors import LuxRelayError

from ..events import Event, Finding
from ..faults import FAULTS, bring_back
from ..hardware import Hardware
from ..relays import PATIENCE_S, Relay, wait_for
from ..workload import Run
from .messages import Messages

ROOM, PURGED, JOBS = (f"/history/1/{name}" for name in ("moderated", "purged", "private-jobs"))
LETTERS = f"{JOBS}/dead-letters"
_SIZES = 0, 6_000, 70_000
_KINDS = "record", "message", "second-record", "sender", "topic", "job", "retry"
_WAIT_S = 20
_FULL_S = 8
_WRONG_MS = 600_000


class Erasure(Messages):
    """The clients of `messages` run meanwhile, and keep all their promises."""

    topics = (*Messages.topics, ROOM, PURGED, JOBS, LETTERS)
    common_faults = False
    """Each of them comes with an order instead."""
    meets_every_fault = True

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._hardware = {each.name: Hardware(each) for each in run.cluster.relays}
        self._premature: list[Finding] = []
        self.searches = 0

    def start(self) -> None:
        self.erased: list[bytes] = []
        self.kept: set[bytes] = set()
        self.orders = 0
        self._spare: list[tuple[bytes, str]] = []
        """Payload and id of records that a later order may take out of their excerpt."""
        super().start()

    def faults(self):
        common = {name: each for name, each in FAULTS.items() if name != "lost-files"}
        own = {f"erase-{name}": self._during(fault) for name, fault in common.items()}
        return own | {
            "erase-away": self._while_away,
            "erase-backup": self._before_a_restore,
            "erase-full-disk": partial(self._on_a_full_disk, "full"),
            "erase-filling-disk": partial(self._on_a_full_disk, "fills"),
            "erase-clock-ahead": partial(self._by_a_wrong_clock, _WRONG_MS),
            "erase-clock-back": partial(self._by_a_wrong_clock, -_WRONG_MS),
            "erase-dated-ahead": self._dated_ahead,
        }

    def _during(self, fault):
        def erase(run: Run) -> None:
            self._order(words := self._publish_secret(), run.rng.choice(run.cluster.relays))
            fault(run)
            self._until_confirmed(words)

        return erase

    def _while_away(self, run: Run, *, restored: bool = False) -> None:
        words, (away, other) = self._publish_secret(), run.rng.sample(run.cluster.relays, 2)
        run.note("kill", relay=away.name)
        away.end()
        backup = away.data.with_name("backup")
        if restored:
            shutil.copytree(away.data, backup)
            bring_back(run, away)
            self._until_confirmed(words)
            away.end()
            away.wipe()
            backup.rename(away.data)
        else:
            self._order(words, other)
        bring_back(run, away)
        # No new order: the relay has to learn of the one that it has missed.
        wait_for(lambda: self._erase(other, "--wait-s", _WAIT_S), "the confirmation of all")

    def _before_a_restore(self, run: Run) -> None:
        self._while_away(run, restored=True)

    def _on_a_full_disk(self, state: str, run: Run) -> None:
        words, (full, other) = self._publish_secret(), run.rng.sample(run.cluster.relays, 2)
        wait_for(lambda: self._files_with_secrets(full), f"the secret's arrival at {full.name}")
        run.note("disk", relay=full.name, state=state)
        self._hardware[full.name].set_disk(state)
        self._order(words, other, _FULL_S)
        self._hardware[full.name].set_disk("healthy")
        # No new order and no restart: the relay has to finish by itself.
        wait_for(lambda: self._erase(other, "--wait-s", _WAIT_S), "the confirmation of all")
        full.wait_ready()

    def _by_a_wrong_clock(self, shift_ms: int, run: Run) -> None:
        """The command runs on the machine whose clock has jumped."""
        words, relay = self._publish_secret(), run.rng.choice(run.cluster.relays)
        run.note("clock", relay=relay.name, shift_ms=shift_ms)
        (clock := self._hardware[relay.name].clock).advance(shift_ms)
        self._order(words, relay, _WAIT_S)
        clock.advance(-shift_ms)
        wait_for(lambda: self._erase(relay, "--wait-s", _WAIT_S), "the confirmation of all")
        relay.wait_ready()

    def _dated_ahead(self, run: Run) -> None:
        """A relay has a message from a time when its clock was ahead."""
        relay, key = run.rng.choice(run.cluster.relays), SigningKey.generate()
        self.erased.append(secret := run.rng.randbytes(48))
        now_ms, topic = time.time_ns() // 1_000_000, topic_namespace(ROOM)
        header = LaneSigner(key, topic).sign(secret, now_ms + _WRONG_MS).header
        line = {"header": header.hex(), "blob": secret.hex(), "parentId": topic.hex()}
        (file := run.folder / "ahead.jsonl").write_text(json.dumps(line | {"receivedAt": now_ms}))
        run.note("kill", relay=relay.name)
        relay.end()
        imported = run_command("store", "import", relay.data, file)
        assert "1 messages stored" in imported.stdout, imported.stderr
        bring_back(run, relay)
        words = "--sender", key.public_field.hex()
        wait_for(lambda: self._order(words, relay, _WAIT_S), "the confirmation of all")

    def _client(self, *sites: int, **options) -> Client:
        cluster = self.run.cluster
        relays = [cluster.relays[site].gateway for site in sites or range(3)]
        return Client(connect(relays, cluster.token, timeout_s=60), **options)

    def _publish_secret(self) -> tuple[str, str]:
        """Return the arguments that erase it."""
        rng, kind = self.run.rng, _KINDS[len(self.erased) % len(_KINDS)]
        if kind.endswith("record"):
            return "--message", self._record(is_second=kind == "second-record")
        self.erased.append(secret := rng.randbytes(48))
        topic = {"topic": PURGED, "job": JOBS, "retry": JOBS}.get(kind, ROOM)
        payload = secret + rng.randbytes(rng.choice(_SIZES))
        with self._client(replicas=2) as client:
            neighbours = [rng.randbytes(16) for _ in range(rng.randint(1, 2) * (kind == "message"))]
            self.kept.update(neighbours)
            payloads = [*neighbours[:1], payload, *neighbours[1:]]
            receipt = [client.publish(topic, each) for each in payloads][payloads.index(payload)]
            if topic == JOBS:
                with client.subscribe(JOBS, group="rejecting") as jobs:
                    jobs.receive(60).reject("it is private")
                    wait_for(lambda: list(client.history(LETTERS)), "a dead letter")
            if kind == "retry":
                self._retry()
            named = {"sender": ("--sender", client.sender), "topic": ("--topic", PURGED)}
        return named.get(kind, ("--message", receipt.content_id.hex()))

    def _record(self, *, is_second: bool) -> str:
        """Return the id of a secret record, which may be in a pack that has lost one already."""
        if not (is_second and self._spare):
            self._publish_pack()
        secret, name = self._spare.pop()
        self.kept.remove(secret)
        self.erased.append(secret[:48])
        return name

    def _publish_pack(self) -> None:
        rng, cluster = self.run.rng, self.run.cluster
        payloads = [rng.randbytes(48) for _ in range(rng.choice((3, 200)))]
        payloads[0] += rng.randbytes(rng.choice(_SIZES))
        is_switched = all("pack_format = 2" in x.config.read_text() for x in cluster.relays)
        signer = LaneSigner(SigningKey.generate(), topic_namespace(ROOM))
        sent = signed_pack(signer, *payloads, version=rng.choice((1, 2)) if is_switched else 1)

        def is_stored(relay: Relay) -> bool:
            with suppress(LuxRelayError), connect(relay.gateway, cluster.token).client() as raw:
                return raw.publish([sent])[0].stored
            return False

        for relay in rng.sample(cluster.relays, 2):
            wait_for(partial(is_stored, relay), "the receipt for a pack")
        self.kept.update(payloads)
        self._spare = [(payloads[x], id_of(sent, x)) for x in rng.sample(range(len(payloads)), 2)]

    def _retry(self) -> None:
        cluster = self.run.cluster
        token = cluster.relays[0].folder.with_name("app.token")
        where = "--gateway", cluster.relays[0].gateway, "--token-file", token
        retry = partial(run_command, "group", "retry", JOBS, "--all", "--json", *where)
        wait_for(lambda: json.loads(retry().stdout or "{}").get("retried"), "a retry")

    def _erase(self, relay: Relay, *words: object) -> bool:
        for each in self.run.cluster.relays:  # as the command says
            shutil.rmtree(each.data / "store.damaged", ignore_errors=True)
        key = relay.folder.with_name("erase.key")
        command = "node", "erase", "--key", key, "--yes", *words
        if (clock := self._hardware[relay.name].clock).shift_ms:
            line = [sys.executable, "-m", "luxrelay", *map(str, command), "--config", relay.config]
            options = {"env": os.environ | clock.variables, "timeout": PATIENCE_S}
            done = subprocess.run(line, capture_output=True, check=False, **options)
        else:
            done = relay.command(*command)
        if not done.returncode:
            self.searches += 1
            self._premature += [
                Finding("what is confirmed is in no file", f"{each.name}: {files}, after {words}")
                for each in self.run.cluster.relays
                if (files := self._files_with_secrets(each))
            ]
        return not done.returncode

    def _order(self, words: tuple[str, str], relay: Relay, wait_s: int = 0) -> bool:
        self.run.note("erase", relay=relay.name, what=" ".join(words))
        self.orders += 1
        anyway = "--allow-unmatched", "--keep-copies"  # this relay may have lost its disk
        return self._erase(relay, *words, *anyway, "--wait-s", wait_s)

    def _until_confirmed(self, words: tuple[str, str]) -> None:
        """Give the order again, since the only relay that had it may have lost its disk."""
        relay = self.run.rng.choice(self.run.cluster.relays)
        wait_for(lambda: self._order(words, relay, _WAIT_S), "the confirmation of all")

    def findings(self) -> list[Finding]:
        found = super().findings()
        for site, relay in enumerate(self.run.cluster.relays):
            if files := self._files_with_secrets(relay):
                found.append(Finding("no file has an erased payload", f"{relay.name}: {files}"))
            if warnings := [x for x in relay.health()[1] if x["check"] == "refill"]:
                found.append(Finding("no relay waits for erased messages", f"{warnings}"))
            found += self._read(site)
        return found + self._read(0, 1, 2)

    def verdicts(self, history: Sequence[Event]) -> list[Finding]:
        return [*super().verdicts(history), *self._premature]

    def _files_with_secrets(self, relay: Relay) -> list[str]:
        found = []
        for path in relay.data.rglob("*"):
            with suppress(FileNotFoundError, IsADirectoryError):
                content = path.read_bytes()
                found += [path.name] * any(each in content for each in self.erased)
        return found

    def _read(self, *sites: int) -> list[Finding]:
        payloads, events = [], []
        with (
            self._client(*sites) as client,
            client.subscribe([ROOM, PURGED, JOBS, LETTERS], on_event=events.append) as reader,
        ):
            while (message := reader.receive(2)) is not None:
                payloads.append(message.payload)
        broken = {
            "a new reader gets nothing erased": len(set(payloads) - self.kept),
            "a new reader gets everything else": len(self.kept - set(payloads)),
            "a new reader gets nothing twice": len(payloads) - len(set(payloads)),
            "the gaps of erased messages are final, and blame no relay": [
                each
                for each in events
                if isinstance(each, Withheld) or (isinstance(each, Gap) and not each.erased)
            ],
        }
        return [Finding(x, f"at sites {sites}: {what}") for x, what in broken.items() if what]

    def summary(self) -> str:
        erased = f"{len(self.erased)} secrets erased by {self.orders} orders"
        return f"{erased}, files searched at {self.searches} confirmations, {super().summary()}"


WORKLOAD = Erasure
