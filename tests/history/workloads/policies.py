"""Policies, fees and providers' answers change under traffic, and no history becomes invalid.

At the end a new relay that admits nothing and an archive must reach the cluster's contents. A
removed writer then backdates through clients, an unlisted peer and, after its lane is closed, a
configured one. That waits for the minute of grace and needs Java. Run it without other workloads:
its fees apply to whole relays.
"""

import json
import os
import shutil
import signal
import time
from collections import Counter
from contextlib import suppress
from dataclasses import replace

from forked import run_command
from ports import held_port

from luxrelay.archive import ArchiveReader
from luxrelay.bus import (
    Identity,
    IdentityType,
    MsgHeader,
    SignedPolicy,
    SigningKey,
    topic_namespace,
)
from luxrelay.bus.policy import EncryptionMode, NamespacePolicy, TokenGate, TokenKind, WritersMode
from luxrelay.client import LaneSigner, Query
from luxrelay.errors import ClientRefusedError
from luxrelay.keyfile import create_key_file
from luxrelay.node.core.provider.checks import METHODS
from luxrelay.node.folder import read_runtime

from ..clients import ROOT, program
from ..events import Finding, of_kind
from ..faults import _cut, bring_back, stop_as_planned
from ..relays import PATIENCE_S, Relay, StuckError, wait_for
from ..rights import GATED, KEYS, NAMED, NETWORK, PAID, ROOM, SEALED, TOPICS, now_ms
from ..stored import stored_at
from ..workload import Workload

GRACE_MS = 60_000
SENDERS = (
    [(each, ROOM) for each in ("stays", "leaves", "varies", "outsider")],
    [(each, PAID) for each in ("free", "quota", "voucher", "payment", "stake")],
    [("holder", GATED), ("named", NAMED), ("sealed", SEALED)],
)
GATE = TokenGate(kind=TokenKind.NATIVE, chain_id=1, contract=bytes(20), min_balance=1)
FIXED_RULES = {
    GATED: {"writers_mode": WritersMode.TOKEN_GATED, "token_gate": GATE},
    NAMED: {"writers_mode": WritersMode.ALLOWLIST, "writers": (Identity(IdentityType.ENS, b"a"),)},
    SEALED: {"encryption_mode": EncryptionMode.TFHE, "tfhe_orch": True},
}


def _identity(name: str) -> Identity:
    return Identity(IdentityType.RAW_KEY, KEYS[name].public_field)


def _signed(topic: str, by: str, owner: str, **rules) -> SignedPolicy:
    policy = NamespacePolicy(owner=_identity(owner), **rules)
    name = topic_namespace(topic)
    document = SignedPolicy(network=NETWORK, namespace_id=name, policy=policy)
    return replace(document, activation_ms=now_ms()).signed_by(KEYS[by])


def _contents(relay: Relay) -> dict[str, object]:
    return {k: v for topic in TOPICS for k, v in stored_at(relay, topic).items()}


class Policies(Workload):
    """Odd seeds use bound signatures."""

    topics = TOPICS

    def __init__(self, run) -> None:
        super().__init__(run)
        self.relays, self.bound = run.cluster.relays, NETWORK * (run.seed % 2)
        self.owner, self.version = "owner", 0
        self.first = {x: _signed(x, "owner", "owner", **rules) for x, rules in FIXED_RULES.items()}
        self.ending: list[Finding] | None = None
        os.environ["PYTHONPATH"] = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
        for relay in self.relays:
            signing = "bound" if self.bound else None
            relay.set("node", signing=signing, unsigned_sidecars=not self.bound)
            relay.set("provider", entry_point="tests.history.rights:Directory", cache_ms=1000)
            relay.set("fees", prepaid_issuers=[KEYS["issuer"].public_field.hex()])
            self._deny(relay, [])
            for topic in self.first:
                self._trust(relay, topic)

    def _trust(self, relay: Relay, topic: str) -> None:
        file = self.run.folder / f"{topic.rpartition('/')[2]}.policy"
        file.write_text(self.first[topic].encode().hex())
        line = f'content_topic = "{topic}"\n'
        text = relay.config.read_text()
        relay.config.write_text(text.replace(line, f'{line}policy_file = "{file}"\n'))

    def _deny(self, relay: Relay, methods: list[str]) -> None:
        (draft := relay.folder / "denied.new").write_text(json.dumps(methods))
        draft.replace(relay.folder / "denied.json")

    def _room(self, *writers: str, owner: str = "") -> SignedPolicy:
        """Return the room's next version."""
        listed = tuple(sorted(map(_identity, ("stays", "witness", *writers))))
        rules = {"writers_mode": WritersMode.ALLOWLIST, "writers": listed}
        return _signed(ROOM, self.owner, owner or self.owner, version=self.version + 1, **rules)

    def start(self) -> None:
        """The room gets its first policy while one relay is down, and then loses a writer."""
        self.writers = [
            self.run.add_client(
                f"writer-{site + 1}", program("rights_writer"), site, senders=each, bound=self.bound
            )
            for site, each in enumerate(SENDERS)
        ]
        everybody = {name for each in SENDERS for name, _ in each}
        wait_for(lambda: {x["sender"] for x in self._told()} == everybody, "a receipt for each")
        away = self.run.rng.choice(self.relays)
        away.end()
        self.first[ROOM], self.version = self._room("leaves", "varies"), 1
        for relay in self.relays:
            self._trust(relay, ROOM)
            if relay is not away:
                relay.send_signal(signal.SIGHUP)
        time.sleep(3)
        bring_back(self.run, away)
        self.removal = self._room("varies")
        self._publish({away: self.removal})

    def _told(self, kind: str = "acknowledged") -> list:
        return of_kind((event for each in self.writers for event in each.events()), kind)

    def _publish(self, documents: dict[Relay, SignedPolicy], *, wait: bool = True) -> None:
        for relay, document in documents.items():
            self.run.note("policy", relay=relay.name, version=document.policy.version)
            with relay.client() as client:
                client.publish_policy(document.namespace_id, [document.encode()])
        self.version += 1
        if wait:
            self._wait_for_agreement()

    def _wait_for_agreement(self) -> None:
        def newest(relay: Relay) -> tuple[int, str]:
            found = relay.get(f"/v1/namespaces/{topic_namespace(ROOM).hex()}/policy")["versions"]
            return found[-1]["version"], found[-1]["policyHash"]

        wait_for(lambda: len(set(map(newest, self.relays))) == 1, "agreement on the policy")

    def faults(self):
        return {
            "policy": self._new_version,
            "hand-over": self._hand_over,
            "rival": self._rivals,
            "fees": self._other_fees,
            "provider": self._other_answers,
        }

    def _new_version(self, run, owner: str = "") -> None:
        writers = ["varies"] * run.rng.randrange(2)
        self._publish({run.rng.choice(self.relays): self._room(*writers, owner=owner)})

    def _hand_over(self, run) -> None:
        buyer = "buyer" if self.owner == "owner" else "owner"
        self._new_version(run, buyer)
        self.owner = buyer

    def _rivals(self, run) -> None:
        """Two administrators publish one version on the two sides of a cut."""
        site = run.rng.randrange(3)
        sides = [self.relays[site], self.relays[site - 1]]
        run.rng.shuffle(sides)
        with _cut(run, site):
            self._publish({sides[0]: self._room(), sides[1]: self._room("varies")}, wait=False)
            time.sleep(run.rng.uniform(3, 8))
        self._wait_for_agreement()

    def _other_fees(self, run) -> None:
        relay = run.rng.choice(self.relays)
        stop_as_planned(run, relay)
        issuers = [KEYS["issuer"].public_field.hex()] * run.rng.randrange(2)
        fees = {"free_tier": run.rng.random() < 0.3, "price": run.rng.randint(1, 3)}
        relay.set("fees", **fees, prepaid_issuers=issuers, stake_min=run.rng.choice((1, 99)))
        run.note("fees", relay=relay.name, issuers=len(issuers), **fees)
        bring_back(run, relay)

    def _other_answers(self, run) -> None:
        for relay in self.relays:
            self._deny(relay, denied := run.rng.sample(sorted(METHODS), run.rng.randrange(6)))
            run.note("provider", relay=relay.name, denied=denied)
        time.sleep(2)

    def stop(self) -> None:
        time.sleep(max(0, self.removal.activation_ms + GRACE_MS + 3000 - now_ms()) / 1000)
        for each in self.writers:
            each.ask_to_stop()
        wait_for(lambda: not any(each.runs for each in self.writers), "the writers' end")

    def findings(self) -> list[Finding]:
        stores = [_contents(each) for each in self.relays]
        self.contents = stores[0]
        found = [
            Finding(
                "acknowledged messages are kept", f"{relay.name} lacks {each['sender']}", [each]
            )
            for relay, store in zip(self.relays, stores, strict=True)
            for each in self._told()
            if each["id"] not in store
        ]
        for relay, store in zip(self.relays[1:], stores[1:], strict=True):
            found += self._differences(relay.name, store)
        if not found and self.ending is None:
            self.ending = self._ending()
        return found or self.ending

    def _differences(self, name: str, store) -> list[Finding]:
        words = sorted({each.word for _, each in store.items() ^ self.contents.items()})
        return [Finding("stores agree", f"{name} differs in {words[:8]}")] if words else []

    def _ending(self) -> list[Finding]:
        backdated, witness = self._backdated()
        others = [self._other_relay("rogue"), self._other_relay("empty")]
        try:
            found = self._through_clients() + self._through(others[0], backdated, witness)
            self.contents = _contents(self.relays[0])
            self._close_lanes()
            return found + self._from_nothing(*others) + self._archive(others[0])
        finally:
            for each in others:
                each.end()

    def _signer(self, sender: str, named: SignedPolicy | None) -> LaneSigner:
        policy_hash = named.policy.policy_hash if named else b""
        signer = LaneSigner(
            KEYS[sender], topic_namespace(ROOM), policy_hash=policy_hash, bound_network=self.bound
        )
        with self.relays[0].client() as client:
            signer.next_seq = client.head(signer.namespace_id).latest_seq + 1
        return signer

    def _backdated(self):
        """Return messages that would have been valid at their time, and an honest one."""
        first = self.first[ROOM]
        return [
            self._signer("leaves", first).sign(b"backdated ", first.activation_ms),
            self._signer("issuer", None).sign(b"backdated ", first.activation_ms - 1),
        ], self._signer("witness", first).sign(b"witness ", first.activation_ms)

    def _through_clients(self) -> list[Finding]:
        late = [
            each
            for each in self._told()
            if each["sender"] == "leaves" and each["dated"] > self.removal.activation_ms + GRACE_MS
        ]
        found = [Finding("a removed writer is refused", "it got a receipt", [x]) for x in late]
        message = self._signer("leaves", self.first[ROOM]).sign(b"late ", now_ms() - 25_000)
        for relay in self.relays:
            with relay.client() as client, suppress(ClientRefusedError):
                if client.publish([message])[0].stored:
                    found.append(Finding("a removed writer is refused", f"not by {relay.name}"))
        return found

    def _other_relay(self, name: str) -> Relay:
        """Return a relay with the first policies, no provider, and no peers yet."""
        folder = self.run.folder / name
        keys = shutil.ignore_patterns("identity.pem")
        shutil.copytree(self.relays[0].folder / "keys", folder / "keys", ignore=keys)
        create_key_file(folder / "keys" / "identity.pem", SigningKey.generate())
        relay = Relay(folder, [held_port() for _ in range(4)], self.run.cluster.token)
        tables = "".join(f'\n[[namespace]]\ncontent_topic = "{each}"\n' for each in TOPICS)
        relay.config.write_text(f'\n[node]\nname = "{name}"\nnetwork = "{NETWORK}"\n{tables}')
        relay.set("node", data_dir="data", keys_dir="keys", signing="bound" if self.bound else None)
        relay.set("store", ttl_ms=86_400_000)
        relay.set("gossip", listen=[f"/ip4/127.0.0.1/tcp/{relay.ports[0]}"])
        relay.set("sync", listen=relay.sync)
        relay.set("http", listen=f"127.0.0.1:{relay.ports[2]}")
        relay.set("gateway", listen=relay.gateway, admin_listen="")
        for topic in self.first:
            self._trust(relay, topic)
        return relay

    def _through(self, rogue: Relay, backdated, witness) -> list[Finding]:
        """The honest message shows that the cluster has looked at what the unlisted peer has."""
        relay = self.relays[0]
        stop_as_planned(self.run, relay)
        relay.set("fees", free_tier=True)
        relay.set("gossip", open=True)
        bring_back(self.run, relay)
        lines = [
            {
                "header": each.header.hex(),
                "blob": each.blob.hex(),
                "parentId": each.parent.hex(),
                "receivedAt": now_ms(),
            }
            for each in (*backdated, witness)
        ]
        (file := rogue.folder / "lines").write_text("\n".join(map(json.dumps, lines)))
        bound = ["--bound", NETWORK] if self.bound else []
        self._command("store", "import", rogue.data, file, "--ttl-hours", 24, *bound)
        rogue.set("gossip", bootstrap=list(read_runtime(relay.data).gossip[:1]))
        rogue.launch()
        rogue.wait_ready()
        content = MsgHeader.decode(witness.header).content_id.hex()
        wait_for(lambda: all(content in stored_at(x, ROOM) for x in self.relays), "the witness")
        return [
            Finding("an unlisted peer cannot backdate", each.name)
            for each in self.relays
            if any(x.word == "backdated" for x in stored_at(each, ROOM).values())
        ]

    def _command(self, *words) -> None:
        token = {"LUXRELAY_TOKEN": self.run.cluster.token}
        if (done := run_command(*words, variables=token, timeout=3 * PATIENCE_S)).returncode:
            raise StuckError(f"{words[0]} {words[1]} has failed: {done.stderr[-600:]}")

    def _close_lanes(self) -> None:
        path = f"/v1/namespaces/{topic_namespace(ROOM).hex()}/policy"
        wait_for(lambda: all(len(x.get(path)["policyHashes"]) == 1 for x in self.relays), "grace")
        create_key_file(key := self.run.folder / "owner.pem", KEYS[self.owner])
        gateways = ",".join(each.gateway for each in self.relays)
        self._command("policy", "close", "--topic", ROOM, "--key", key, "--gateway", gateways)

    def _from_nothing(self, rogue: Relay, empty: Relay) -> list[Finding]:
        empty.set("fees", free_tier=False)
        empty.set("sync", peers=[each.sync for each in (rogue, *self.relays)])
        empty.launch()
        empty.wait_ready()
        with suppress(StuckError):
            wait_for(lambda: _contents(empty) == self.contents, "the new relay's catch-up", 60)
        with empty.client() as client:
            for head in client.heads(topic_namespace(SEALED)):
                for each in client.messages(Query(namespace_id=head.namespace_id)):
                    client.sidecar(each.header)
        return self._differences(empty.name, _contents(empty))

    def _archive(self, rogue: Relay) -> list[Finding]:
        words = ["--network", NETWORK, "--heads", "latest", *["--bound"] * bool(self.bound)]
        for file in self.run.folder.glob("*.policy"):
            words += ["--policies", file]
        for relay in (rogue, *self.relays):
            words += ["--relay", relay.sync]
        self._command("archive", "ingest", "--out", out := self.run.folder / "archive", *words)
        reader = ArchiveReader(out)
        archived = {x.hex() for lane in reader.namespaces() for x in reader.content_ids(lane)}
        lacks, more = len(self.contents.keys() - archived), len(archived - self.contents.keys())
        what = f"it lacks {lacks} messages and has {more} more"
        return [Finding("the archive has the relays' contents", what)] if lacks or more else []

    def summary(self) -> str:
        refused = Counter(each["sender"] for each in self._told("refused"))
        debts = sum(each.log.read_text().count("overdrawn") for each in self.relays)
        return (
            f"{len(self._told()):,} acknowledged, {len(self.contents):,} stored, {self.version} "
            f"versions, {debts} debts logged, refused {dict(refused)}"
        )


WORKLOAD = Policies
