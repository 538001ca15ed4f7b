"""A relay, a validator, a DA operator and two light nodes, which know one address. It runs alone.

Nothing of `TOPIC` expires, so all of it must reach every node and subscriber. The first light node
keeps `BRIEF` for less time than its longest cut lasts, and must say what that has cost.
"""

import re
import time
from collections.abc import Iterator, Sequence

from luxrelay.bus.constants import MAX_BLOB_BYTES

from .. import progress, promises
from ..clients import program
from ..events import Event, Finding, of_kind
from ..open_network import SIZE, OpenNetwork
from ..relays import wait_for
from ..stored import stored_at
from .mesh import TOPIC, Mesh, _peers

BRIEF = "/history/1/brief"
BRIEF_TTL_S = 40
PROFILES = ("relay", "validator", "da-operator", "light", "light")
RELAY, VALIDATOR, OPERATOR, LIGHT, OTHER_LIGHT = range(SIZE)
SIZES = [(0, 20), (20, 310), (4_000, 30), (6_000, 30), (50_000, 10), (600_000, 1)]
"""Bytes of a payload with their weights. All links are threads of one process, so few are large."""
BURST = [4_200] * 1_100 + [50_000] * 20 + [0, MAX_BLOB_BYTES]
"""More payloads than a relay lists as missing for one sender."""
EDGE_MAX = 6
"""Messages that a peer may have got just before a cut, which then kept it from confirming them."""


class FourTypes(OpenNetwork):
    """Each site has its profile. The DA operator lists no topic, and has no subscriber."""

    def __init__(self, folder, topics, patterns, *, tls) -> None:
        super().__init__(folder, topics, patterns, tls=tls)
        for site, (relay, profile) in enumerate(zip(self.relays, PROFILES, strict=True)):
            relay.set("node", profile=profile)
            relay.set("store", max_storage_bytes=2**32, namespace_quota_bytes=2**30)
            text = relay.config.read_text()
            if site == OPERATOR:
                text = re.sub(r"\[\[namespace]]\ncontent_topic = .*\n", "", text)
            elif site == LIGHT:
                text = text.replace(f'"{BRIEF}"\n', f'"{BRIEF}"\nttl_ms = {1000 * BRIEF_TTL_S}\n')
            relay.config.write_text(text)

    def start(self) -> None:
        for relay in self.relays:
            relay.launch()
        for relay in self.relays:
            relay.wait_ready()


class NodeTypes(Mesh):
    """Every node but the DA operator has a subscriber; the relay and the light nodes publish."""

    topics = (TOPIC, BRIEF)
    network = FourTypes
    bound_s = 30

    def start(self) -> None:
        wait_for(lambda: all(_peers(x) >= 2 for x in self.relays), "all finding each other")
        for site in RELAY, VALIDATOR, LIGHT, OTHER_LIGHT:
            self._add_subscriber(site)
        add = self.run.add_client
        self._brief_reader = add("brief-reader", program("subscriber"), RELAY, topic=BRIEF)
        wait_for(self._brief_reader.events, "the start of brief-reader")
        for site in RELAY, LIGHT, OTHER_LIGHT:
            settings = {"topic": TOPIC, "sizes": SIZES, "burst_sizes": BURST}
            self.publishers.append(add(f"writer-{site + 1}", program("firm"), site, **settings))
        sizes = [(20, 1), (9_000, 1)]
        self._brief_writer = add("brief-writer", program("firm"), LIGHT, topic=BRIEF, sizes=sizes)
        wait_for(lambda: all(x.events() for x in self.publishers), "the first receipts")

    def faults(self):
        def then_level(fault):
            return lambda run: (fault(), self._wait_for_payloads(), run.wait_for_progress())

        faults = {
            "kill-relay": lambda: self._kill(RELAY),
            "kill-validator": lambda: self._kill(VALIDATOR),
            "kill-operator": lambda: self._kill(OPERATOR),
            "cut": lambda: self._cut(self.run.rng.sample(range(SIZE), 1)),
            "split": lambda: self._cut([OPERATOR, OTHER_LIGHT]),
            "long-cut": lambda: self._cut([LIGHT], BRIEF_TTL_S + 10),
            "burst": lambda: self._burst(self.run.rng.randrange(len(self.publishers))),
            "burst-then-kill": lambda: (self._burst(1), self._kill(LIGHT)),
        }
        return {name: then_level(fault) for name, fault in faults.items()}

    def _wait_for_payloads(self) -> None:
        """Wait without reading the history, which takes the interpreter from the links' threads."""
        deadline = time.monotonic() + self.bound_s
        while time.monotonic() < deadline:
            time.sleep(2)
            if all(x.metrics().get("luxrelay_blobs_wanted", 0) < 10 for x in self.relays):
                return

    def stop(self) -> None:
        writers = [*self.publishers, self._brief_writer]
        for each in writers:
            each.ask_to_stop()
        wait_for(lambda: not any(each.runs for each in writers), "the publishers' end")

    def _lasting(self, history: Sequence[Event]) -> list[Event]:
        """Leave out `BRIEF`, and the empty payloads, which have no word to be known by."""
        return [x for x in history if "brief" not in x.who and x.fields.get("word") != ""]

    def waits(self, history: Sequence[Event]) -> Iterator[progress.Wait]:
        return super().waits(self._lasting(history))

    def findings(self) -> list[Finding]:
        stores = {each.name: stored_at(each, TOPIC) for each in self.relays}
        self.history, readers = self.run.history(), [each.name for each in self.subscribers]
        found = promises.check(self._lasting(self.history), stores, readers)
        return [*found, *self._empty_payloads(readers), *self._reported_losses()]

    def _empty_payloads(self, readers: Sequence[str]) -> Iterator[Finding]:
        empty = [each for each in self.history if each.fields.get("word") == ""]
        due = len(of_kind(empty, "acknowledged"))
        for reader in readers:
            if (got := len({each["id"] for each in empty if each.who == reader})) < due:
                yield Finding("an empty payload reaches every subscriber", f"{reader}: {got}/{due}")

    def _reported_losses(self) -> Iterator[Finding]:
        """Both ways: the light node counts each message that is lost, and hardly another."""
        brief = [each for each in self.history if "brief" in each.who]
        lost = {x["word"] for x in of_kind(brief, "acknowledged")}
        lost -= {x["word"] for x in of_kind(brief, "delivered")}
        self._lost = len(lost)
        for site, relay in enumerate(self.relays):
            texts = [x["text"] for x in relay.health()[1] if x["check"] == "only-copy-lost"]
            told = sum(int(re.search(r": ([\d,]+)", x)[1].replace(",", "")) for x in texts)
            due = len(lost) if site == LIGHT else 0
            what = f"{relay.name} reports {told} of {due}"
            if told < due:
                yield Finding("a message reaches every subscriber, or its loss is reported", what)
            elif told > due + EDGE_MAX * bool(due):
                yield Finding("a reported loss is real", what)
        logs = self._brief_writer.home.glob("*.log")
        if lost and not any("cut off" in each.read_text() for each in logs):
            yield Finding("a publisher at a cut-off node is warned", "brief-writer was not")

    def verdicts(self, history: Sequence[Event]) -> Iterator[Finding]:  # noqa: ARG002
        return iter(())

    def summary(self) -> str:
        return f"{super().summary()}, {self._lost} lost and reported"


WORKLOAD = NodeTypes
