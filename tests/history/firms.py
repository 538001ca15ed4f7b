"""`Firms`: a steward's roster, and the relays of the firms that it may list."""

import json
import shutil
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from forked import run_command
from ports import held_port
from releases import run_from

from luxrelay import Client, connect
from luxrelay.bus import Identity, IdentityType, SignedPolicy, SigningKey, topic_namespace
from luxrelay.bus.policy import NamespacePolicy, WritersMode
from luxrelay.client import Query

from .relays import Relay, wait_for
from .rights import NETWORK, now_ms

SHARED = "/freight/**"


def allowing(
    topic: str, owner: SigningKey, *writers: SigningKey, version: int = 1, age_ms: int = 0
) -> SignedPolicy:
    """Return a policy that lists its writers."""
    own, *listed = (Identity(IdentityType.RAW_KEY, x.public_field) for x in (owner, *writers))
    rules = {"writers_mode": WritersMode.ALLOWLIST, "writers": tuple(sorted(listed))}
    policy = NamespacePolicy(owner=own, version=version, **rules)
    document = SignedPolicy(network=NETWORK, namespace_id=topic_namespace(topic), policy=policy)
    return replace(document, activation_ms=now_ms() - age_ms).signed_by(owner)


class FirmRelay(Relay):
    """A relay with a roster file of its own."""

    peer_id: str
    address: str
    """As the roster has it."""

    @property
    def roster(self) -> Path:
        return self.folder / "freight.roster"

    @property
    def direct(self) -> str:
        """The address at which it listens."""
        return f"/ip4/127.0.0.1/tcp/{self.ports[0]}/p2p/{self.peer_id}"

    def carry(self, topic: str, *versions: SignedPolicy, **keys: object) -> None:
        """Give a topic an entry of its own in the configuration."""
        entry = f'\n[[namespace]]\ncontent_topic = "{topic}"\n'
        entry += "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items())
        if versions:
            file = self.folder / f"{topic_namespace(topic).hex()}.policy"
            file.write_text("\n".join(each.encode().hex() for each in versions))
            entry += f'policy_file = "{file.name}"\n'
        self.config.write_text(self.config.read_text() + entry)

    def application(self, **options) -> Client:
        return Client(connect(self.url, self.token, timeout_s=60), **options)

    def messages(self, topic: str) -> list:
        with self.client() as client:
            lanes = [each.namespace_id for each in client.heads(topic_namespace(topic))]
            return [x for lane in lanes for x in client.messages(Query(namespace_id=lane))]

    def payloads(self, topic: str) -> set[bytes | None]:
        """Return those of a topic; None stands for any that is missing."""
        return {each.payload for each in self.messages(topic)}

    def erase(self, *words: object):
        key = self.folder.with_name("erase.key")
        return self.command("node", "erase", "--key", key, "--yes", *words)

    def link_to(self, other: FirmRelay) -> str:
        """Return the state of its subscription at another relay."""
        rows = self.get("/v1/status")["consortium"]["relays"]
        return next(each["link"] for each in rows if each["peer_id"] == other.peer_id)

    def roster_version(self) -> int:
        """Return the version in force; 0 if it does not answer."""
        return int(self.metrics().get("luxrelay_roster_version", 0))


class Firms:
    """One token is valid at all relays. ``front`` puts another port before a relay's own.

    ``written_by`` is the source of the release that writes the firms' files.
    """

    def __init__(
        self,
        folder: Path,
        share: Sequence[str] = (SHARED,),
        front: Callable[[int], int] = lambda port: port,
        written_by: Path | None = None,
    ) -> None:
        self._written_by = written_by
        self.folder, self._front, self.token = folder, front, ""
        self.relays: list[FirmRelay] = []
        self.roster = folder / "freight.roster"
        folder.mkdir(parents=True, exist_ok=True)
        self.steward("init", "freight", *(word for each in share for word in ("--share", each)))

    def steward(self, *words: str) -> str:
        done = run_command("consortium", *words, "--roster", self.roster)
        assert done.returncode == 0, done.stderr
        return done.stdout

    @property
    def version(self) -> int:
        return json.loads(self.roster.read_text())["version"]

    def found(
        self,
        name: str,
        size: int = 1,
        *,
        private: Sequence[str] = (),
        share: Sequence[str] | None = (SHARED,),
        listed: bool = True,
    ) -> list[FirmRelay]:
        """Write a firm's files; ``private`` has patterns; without ``share`` it has no roster."""
        home, words = self.folder / name, [x for each in private for x in ("--pattern", each)]
        words += ["--topic", f"/{name}/1/own", "--relays", size, "--out", home, "--json"]
        words += ["--roster", self.roster, *(x for y in share or [SHARED] for x in ("--share", y))]
        made = run_from(self._written_by, "cluster", "init", *words)
        assert made.returncode == 0, made.stderr
        self.token = self.token or (home / "app.token").read_text().strip()
        relays = []
        for each in json.loads(made.stdout)["relays"]:
            gossip, _, monitor, _ = ports = [held_port() for _ in range(4)]
            relays.append(relay := FirmRelay(home / each["name"], ports, self.token))
            relay.name, relay.peer_id = f"{name}-{len(relays)}", each["peerId"]
            announced = f"/ip4/127.0.0.1/tcp/{self._front(gossip)}"
            relay.address = f"{announced}/p2p/{relay.peer_id}"
            relay.set("gossip", listen=[f"/ip4/127.0.0.1/tcp/{gossip}"], announce=[announced])
            relay.set("http", listen=f"127.0.0.1:{monitor}", stranger_ms_per_s=2_000)
            relay.set("gateway", listen=relay.gateway, admin_listen="")
            relay.set("consortium", roster=share and relay.roster.name, share=share)
            if self.relays:
                shutil.copy(self.relays[0].folder / "keys" / "tokens.json", relay.folder / "keys")
        for relay in relays:
            others = [each for each in relays if each is not relay]
            relay.set("gossip", peers=[each.address for each in others])
            relay.set("sync", listen=relay.sync, peers=[each.sync for each in others])
            relay.set("sync", refill_wait_ms=2_000)  # many rosters list members that start later
        self.relays += relays
        if listed:
            self.steward("add", name, *(each.address for each in relays))
        return relays

    def hand_to(self, *relays: FirmRelay) -> None:
        """Copy the newest roster to some relays."""
        for relay in relays:
            shutil.copy(self.roster, draft := relay.roster.with_suffix(".new"))
            draft.replace(relay.roster)

    def wait_for_version(self, *relays: FirmRelay) -> None:
        version = self.version
        wait_for(lambda: all(x.roster_version() == version for x in relays), f"version {version}")

    def start(self, *relays: FirmRelay) -> None:
        """Start relays with the newest roster, and wait until they are ready."""
        self.hand_to(*relays)
        for relay in relays:
            relay.launch()
        for relay in relays:
            relay.wait_ready()

    def close(self) -> None:
        for relay in self.relays:
            relay.end()
