"""A table through expiry, deletions, erasures and the common faults, beside a relay that lies.

Three writers share the keys, and a dictionary has what each was last told is stored.
"""

import time
from contextlib import ExitStack, suppress
from functools import partial

from lying_table import LIES, lying_relay

from luxrelay import Client, connect
from luxrelay.bus import SigningKey, sender_address, topic_namespace
from luxrelay.bus.records.envelope import MessageEnvelope
from luxrelay.client import LaneSigner
from luxrelay.errors import LuxRelayError

from ..events import Finding
from ..faults import FAULTS, bring_back
from ..relays import Relay, wait_for
from ..workload import Run, Workload

TOPIC = "/latest/1/shipments"
KEYS = [f"shipment-{number}" for number in range(40)]
_TTL_S = 6
_OF_RELAYS = "kill", "pause", "restart", "wipe", "old-disk", "flip", "isolate", "link"


class Latest(Workload):
    patterns = ("/latest/**",)
    common_faults = False
    """Each of them comes with writes instead."""
    meets_every_fault = True

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        for relay in run.cluster.relays:
            line = 'pattern = "/latest/**"'
            kept = f"{line}\nkeep_latest = true\nttl_ms = {1000 * _TTL_S}"
            relay.config.write_text(relay.config.read_text().replace(line, kept))
            relay.set("store", expire_interval_ms=1000)
        self._keys = [SigningKey.generate() for _ in range(3)]
        self._senders = [sender_address(each.public_field) for each in self._keys]
        self._expected: dict[str, bytes] = {}
        self._erased: set[str] = set()
        self._signed: list = []
        self._stack = ExitStack()
        self._found: list[Finding] = []
        self.writes = self.erasures = 0

    def _client(self, addresses, **options) -> Client:
        return Client(connect(addresses, self.run.cluster.token, connect_s=60), **options)

    def start(self) -> None:
        cluster, enter = self.run.cluster, self._stack.enter_context
        self._writers = [
            enter(self._client(cluster.gateways(site), key=key, pack=bool(site)))
            for site, key in enumerate(self._keys)
        ]
        self._liar = enter(lying_relay(cluster.relays[0].gateway, TOPIC, KEYS, self._signed))
        self._with_liar = [self._liar.address, *cluster.gateways(0)]
        self._live = {
            "the reader": enter(self._client(cluster.gateways(1))).table(TOPIC),
            "the liar's reader": enter(self._client(self._with_liar)).table(
                TOPIC, senders=self._senders
            ),
        }
        self._sign_for_the_liar()
        self._write()

    def _sign_for_the_liar(self) -> None:
        """Give it genuine records that are older than any that relays will have."""
        signer = LaneSigner(self._keys[0], topic_namespace(TOPIC))
        for key in KEYS[:8]:
            blob = MessageEnvelope(key=key).encode() + b"stale"
            self._signed.append(signer.sign(blob, int(time.time() * 1000) - 1000))
            self._writers[0].publish(TOPIC, b"first", key=key)
            self._expected[key] = b"first"

    def _write(self) -> None:
        rng = self.run.rng
        self._liar.lie = rng.choice(LIES)
        for writer in rng.sample(self._writers, 2):
            for key in rng.choices(KEYS, k=15):
                value = None if rng.random() < 0.2 else rng.randbytes(40)
                writer.send(TOPIC, value or b"", key=key, deleted=value is None)
                self._expected[key] = value
                self._erased.discard(key)
                self.writes += 1
            writer.flush()
            time.sleep(0.1)  # so that the next writer's records are dated later
        self.run.note("written", lie=self._liar.lie)

    def faults(self):
        own = {name: partial(self._after_writes, FAULTS[name]) for name in _OF_RELAYS}
        return own | {"long-absence": self._long_absence, "erase-key": self._erase}

    def _after_writes(self, fault, run: Run) -> None:
        self._write()
        fault(run)

    def _long_absence(self, run: Run) -> None:
        """A relay misses changes, and returns when no log has them."""
        away = run.rng.choice(run.cluster.relays)
        run.note("kill", relay=away.name)
        away.end()
        self._write()
        time.sleep(_TTL_S + 3)
        bring_back(run, away)
        if not away.health()[1]:  # no warning says that it lacks something
            self._found += self._compare(f"{away.name}, when ready,", self._read([away.gateway]))

    def _erase(self, run: Run) -> None:
        if any(each.source for each in run.cluster.relays):  # the order is refused beside 0.9.0
            return
        key = run.rng.choice([x for x in KEYS if self._expected.get(x)])
        relay: Relay = run.rng.choice(run.cluster.relays)
        run.note("erase", relay=relay.name, key=key)
        words = "--topic", TOPIC, "--record-key", key, "--allow-unmatched", "--yes"
        order = partial(relay.command, "node", "erase", "--key", relay.folder.parent / "erase.key")
        wait_for(lambda: not order(*words).returncode, "the confirmation of all")
        self._expected[key] = None
        self._erased.add(key)
        self.erasures += 1

    def _read(self, addresses, **options):
        with self._client(addresses) as client:
            return client.table(TOPIC, **options)

    def _compare(self, who: str, table) -> list[Finding]:
        shown = {key: each.payload for key, each in table.items()}
        wrong = [key for key in KEYS if shown.get(key) != self._expected.get(key)]
        unreported = [key for key in self._erased if not table.is_erased(key)]
        broken = {"all have the same table": wrong, "an erased key is reported": unreported}
        return [Finding(promise, f"{who} differs in {x}") for promise, x in broken.items() if x]

    def findings(self) -> list[Finding]:
        found = [x for who, table in self._live.items() for x in self._compare(who, table)]
        for relay in self.run.cluster.relays:
            try:
                found += self._compare(relay.name, self._read([relay.gateway]))
            except LuxRelayError as error:
                found.append(Finding("each relay serves the table", str(error)))
        new = self._read(self._with_liar, senders=self._senders)
        return found + self._compare("a new reader of the liar", new)

    def verdicts(self, history):  # noqa: ARG002
        return self._found

    def summary(self) -> str:
        values = sum(each is not None for each in self._expected.values())
        return f"{self.writes} writes, {self.erasures} erasures, {values} keys with a value"

    def close(self) -> None:
        with suppress(LuxRelayError):
            self._stack.close()


WORKLOAD = Latest
