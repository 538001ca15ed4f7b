"""The files of `cluster init` with other addresses, and clients without options.

Nothing that is acknowledged is lost, and nothing reaches an outsider. It needs `make npm`, Java,
curl and a C compiler. The relays see a small volume, so that a topic is full at 256 MiB.
"""

import hashlib
import json
import shutil
import signal
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from urllib.error import HTTPError

from forked import run_command
from ports import held_port

from luxrelay import Client
from luxrelay.errors import PublishError

from .. import faults
from ..clients import program
from ..events import Event, Finding, of_kind, with_faults
from ..hardware import Hardware
from ..relays import Cluster, Relay, StuckError, wait_for
from ..stored import stored_at
from ..workload import Fault, Run, Workload

TOPIC, FULL_TOPIC = "/history/1/defaults", "/history/1/full"
PUBLISHERS = ("python", "typescript", "pub", "curl", "log", "sink")
_VOLUME_BYTES = 5 * 2**29
_FILLING_BYTES = 2_000_000
_FILLINGS_MAX = 200
_LEAKED_TOKENS = 4
_TYPESCRIPT = ("node", str(Path(__file__).parents[1] / "programs" / "plain.mjs"))


class GeneratedCluster(Cluster):
    """Only the ports differ from the generated files."""

    def _adapt(self, relay: Relay) -> None:
        pass


def _must(*words: object) -> str:
    if (done := run_command(*words)).returncode:
        raise StuckError(f"{words[:3]} has failed: {done.stderr[-600:]}")
    return done.stdout


def _described(payload: bytes) -> tuple[str, str]:
    return payload.partition(b" ")[0].decode(), hashlib.sha256(payload).hexdigest()[:16]


def _records_at(relay: Relay, token: str, topic: str) -> set[tuple[str, str]]:
    found, cursor = set(), None
    with Client(relay.url, token) as client:
        while True:
            page = client.history(topic, 20 if topic == FULL_TOPIC else 1_000, cursor)
            found |= {_described(each.payload) for x in page.messages for each in x.records}
            if (cursor := page.cursor) is None:
                return found


def _admits(relay: Relay, token: str) -> bool:
    """Return whether a gateway serves the topic to a token; an empty one stands for none."""
    try:
        relay.get(f"/v1/history?topic={TOPIC}&limit=1", token)
    except HTTPError as error:
        error.close()
        return False
    return True


class Defaults(Workload):
    """Every kind of publisher on one topic, and a subscriber."""

    topics = (TOPIC, FULL_TOPIC)
    network = GeneratedCluster
    common_faults = False
    meets_every_fault = True

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._relays, self._token = run.cluster.relays, run.cluster.token
        self._hardware = [Hardware(each, _VOLUME_BYTES) for each in self._relays]
        self._leaked = self._issue_tokens()
        self._revoked: list[str] = []
        self._fillings: set[tuple[str, str]] = set()
        self._outsider: Relay | None = None
        self._broken: list[Finding] = []
        for relay in self._relays:
            shutil.copytree(relay.folder / "keys", relay.folder / "keys-backup")

    def _issue_tokens(self) -> list[tuple[str, str]]:
        """Return ids and secrets of tokens that all relays know, as they know the generated one."""
        first, *others = self._relays
        words = ("node", "token", "new", "--config", first.config, "--scope", "read", "--json")
        made = [json.loads(_must(*words, f"leaked-{n}")) for n in range(_LEAKED_TOKENS)]
        for relay in others:
            shutil.copy(first.folder / "keys" / "tokens.json", relay.folder / "keys")
        return [(each["id"], each["token"]) for each in made]

    def start(self) -> None:
        self._publishers = [
            self.run.add_client(
                name, _TYPESCRIPT if name == "typescript" else program("plain"), n % 3, topic=TOPIC
            )
            for n, name in enumerate(PUBLISHERS)
        ]
        self.run.add_client("reader", program("plain"), 0, topic=TOPIC)
        self._wait_for_receipts()

    def _wait_for_receipts(self) -> None:
        now = time.monotonic()
        for client in self._publishers:

            def acknowledged(client=client) -> bool:
                if not client.runs:
                    raise StuckError(f"{client.name} has ended: {client.crashes()}")
                return any(each.at > now for each in of_kind(client.events(), "acknowledged"))

            wait_for(acknowledged, f"a receipt for {client.name}")

    # Faults

    def faults(self) -> Mapping[str, Fault]:
        return {
            "kill": faults.kill,
            "wipe": self._wipe,
            "wipe-alone": lambda run: self._wipe(run, stall_peers=True),
            "full-disk": self._fill_disk,
            "full-topic": self._fill_topic,
            "revoke": self._revoke,
            "outsider": self._bring_outsider,
        }

    def _wipe(self, run: Run, *, stall_peers: bool = False, relay: Relay | None = None) -> None:
        """A relay loses its disk; its keys come from the backup that was made at the start."""
        relay = relay or run.rng.choice(self._relays)
        stalled = [each for each in self._relays if each is not relay and stall_peers]
        for each in stalled:
            run.note("pause", relay=each.name)
            each.send_signal(signal.SIGSTOP)
        time.sleep(3 if stalled else 0)
        run.note("wipe", relay=relay.name)
        relay.end()
        for link in run.cluster.links(self._relays.index(relay)):
            link.reset()  # or they would deliver what the dead relay has sent
        for each in stalled:
            each.send_signal(signal.SIGCONT)
        relay.wipe()
        shutil.rmtree(relay.folder / "keys")
        shutil.copytree(relay.folder / "keys-backup", relay.folder / "keys")
        faults.bring_back(run, relay)
        self._check_tokens()
        self._wait_for_receipts()

    def _fill_disk(self, run: Run) -> None:
        site = run.rng.randrange(3)
        run.note("disk", relay=self._relays[site].name, state="full")
        self._hardware[site].set_disk("full")
        time.sleep(5)
        self._wait_for_receipts()  # one sick relay of three stops nobody
        self._hardware[site].set_disk("healthy")
        self._relays[site].wait_ready()

    def _fill_topic(self, run: Run) -> None:
        """Publish until the topic refuses; its receipts count as all others do."""
        try:
            with Client(run.cluster.gateways(0), self._token) as client:
                while len(self._fillings) < _FILLINGS_MAX:
                    word = f"filling.{time.monotonic_ns()} ".encode()
                    client.publish(FULL_TOPIC, payload := word + run.rng.randbytes(_FILLING_BYTES))
                    self._fillings.add(_described(payload))
        except PublishError as error:
            run.note("refused", after=len(self._fillings), text=str(error)[:300])
        else:
            self._break("a full topic refuses", f"it took {len(self._fillings)} messages of 2 MB")
        self._wait_for_receipts()

    def _revoke(self, run: Run) -> None:
        """A token is revoked at one relay, which then loses its disk."""
        if not self._leaked:
            return
        (name, token), relay = self._leaked.pop(), run.rng.choice(self._relays)
        wait_for(lambda: all(_admits(each, token) for each in self._relays), "a use of the token")
        run.note("revoke", relay=relay.name)
        revoke = ("node", "token", "revoke", "--config", relay.config, name)
        wait_for(lambda: run_command(*revoke).returncode == 0, "the revocation", every_s=2)
        self._revoked.append(token)
        time.sleep(2)  # the manual allows a second
        self._check_tokens()
        self._wipe(run, relay=relay)

    def _check_tokens(self) -> None:
        for relay in self._relays:
            if any(_admits(relay, token) for token in self._revoked):
                self._break("a revoked token opens nothing", f"{relay.name} serves one")
            if _admits(relay, ""):
                self._break("a gateway needs a token", f"{relay.name} serves without")

    def _bring_outsider(self, run: Run) -> None:
        """A relay of `node init` bootstraps from the cluster's, and stays until the end."""
        if self._outsider is not None:
            return
        folder, ports = run.folder / "outsider", [held_port() for _ in range(5)]
        folder.mkdir()
        _must("node", "init", "--out", config := folder / "relay.toml", "--topic", TOPIC)
        outsider = self._outsider = Relay(folder, ports, "")
        addresses = {address for each in self._relays for address in each.peers()}
        listen = [f"/ip4/127.0.0.1/tcp/{ports[0]}"]
        outsider.set("gossip", listen=listen, bootstrap=sorted(addresses))
        outsider.set("sync", listen=outsider.sync)
        outsider.set("http", listen=f"127.0.0.1:{ports[2]}")
        outsider.set("gateway", listen=outsider.gateway, admin_listen=f"127.0.0.1:{ports[4]}")
        scopes = ("--scope", "read", "--scope", "publish")
        made = _must("node", "token", "new", "--config", config, *scopes, "--json", "app")
        outsider.token = json.loads(made)["token"]
        run.note("outsider")
        outsider.launch()
        wait_for(lambda: outsider.health()[0], "the outsider's start")
        time.sleep(10)
        with Client(outsider.url, outsider.token) as client:
            client.publish(TOPIC, "outsider.1 forged")

    def _break(self, promise: str, what: str) -> None:
        self._broken.append(Finding(promise, what))

    # Promises

    def stop(self) -> None:
        self._wait_for_receipts()
        for each in self._publishers:
            each.ask_to_stop()
        wait_for(lambda: not any(each.runs for each in self._publishers), "the publishers' end")
        self._check_tokens()

    def findings(self) -> list[Finding]:
        history = self.run.history()
        found = []
        for relay in self._relays:
            held = _records_at(relay, self._token, TOPIC)
            found += _missing(history, held, "is at every relay", relay.name)
            if any(word.startswith("outsider") for word, _ in held):
                found.append(Finding("an outsider publishes nothing", f"{relay.name} has its own"))
            if lost := self._fillings - _records_at(relay, self._token, FULL_TOPIC):
                what = f"{len(lost)} of {len(self._fillings)} are not at {relay.name}"
                found.append(Finding("a full topic keeps what it has acknowledged", what))
        got = {(each["word"], each["hash"]) for each in of_kind(history, "record")}
        found += _missing(history, got, "reaches the subscriber", "reader")
        return found + list(self._leaks())

    def _leaks(self) -> Iterator[Finding]:
        if self._outsider is not None:
            words = {each.word for each in stored_at(self._outsider, TOPIC).values()}
            if words != {"outsider.1"}:
                what = f"it has {len(words)} messages, and not just its own"
                yield Finding("nothing reaches an outsider", what)

    def verdicts(self, history: Sequence[Event]) -> list[Finding]:  # noqa: ARG002
        return self._broken

    def summary(self) -> str:
        history = self.run.history()
        counts = Counter(each.who for each in of_kind(history, "acknowledged"))
        acknowledged = ", ".join(f"{counts[name]:,} by {name}" for name in PUBLISHERS)
        return (
            f"acknowledged: {acknowledged}; {len(of_kind(history, 'error'))} errors; "
            f"{len(self._fillings)} fill a topic; {len(self._revoked)} tokens revoked"
        )

    def close(self) -> None:
        if self._outsider is not None:
            self._outsider.end()


def _missing(
    history: Sequence[Event], held: set[tuple[str, str]], promise: str, where: str
) -> list[Finding]:
    lost = [x for x in of_kind(history, "acknowledged") if (x["word"], x["hash"]) not in held]
    if not lost:
        return []
    what = f"{where} lacks {dict(Counter(each.who for each in lost))}"
    return [Finding(f"an acknowledged message {promise}", what, with_faults(lost[:1], history))]


WORKLOAD = Defaults
