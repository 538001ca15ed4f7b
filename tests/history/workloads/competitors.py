"""A shipper and two carriers, each with a topic that is limited to it and the shipper. Runs alone.

The shipper has the cluster of relays 1 and 2, of which the second runs 0.9.0. North has relay 3.
South has relay 4 and a mock that records all it can obtain; so does East, which comes and goes.
"""

import json
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from mock_partner import MockPartner
from partner_lies import send_every_way, signed
from partner_questions import Target, ask_everything
from releases import source_of
from traces import Traces

from luxrelay.node.cluster.consortium.versions import BRANCHES

from .. import progress, promises
from ..clients import Client, program
from ..events import Event, Finding, of_kind
from ..faults import bring_back
from ..firms import SHARED, FirmRelay, Firms
from ..open_network import Announced, links_between
from ..relays import wait_for
from ..stored import stored_at
from ..workload import Run, Workload

NORTH, SOUTH, NEWS = "/freight/north/rush-orders", "/freight/south/rush-orders", "/news/1/ports"
SHARE = SHARED, "/news/**"
LIMITS = {f"/freight/{each}/**": ["shipper", each] for each in ("north", "south")}
SITES = {NORTH: (0, 1, 2), SOUTH: (0, 1, 3), NEWS: (0, 1, 2, 3)}
"""Where each topic belongs."""
AWAY_S = 6


class Network(Firms):
    """It stands in for `Cluster`. A site's clients know its own relay alone."""

    def __init__(self, folder: Path, *_: object, **__: object) -> None:
        self.announced: list[Announced] = []
        super().__init__(folder, SHARE, self._announce, written_by=source_of())
        self.variables: dict[str, str] = {}
        for name, size in ("shipper", 2), ("north", 1), ("south", 1):
            self.found(name, size, share=SHARE)
        self.relays[1].source = source_of()

    def _announce(self, port: int) -> int:
        self.announced.append(Announced(port, self.relays, 4))
        return self.announced[-1].port

    def gateways(self, site: int) -> list[str]:
        return [self.relays[site].gateway]

    def site_of(self, address: str) -> int | None:
        return next((n for n, x in enumerate(self.relays) if address.endswith(x.gateway)), None)

    def start(self, *relays: FirmRelay) -> None:
        super().start(*relays or self.relays)

    def close(self) -> None:
        super().close()
        for link in (x for each in self.announced for x in (each, *each.ways)):
            link.close()


class Competitors(Workload):
    network = Network
    common_faults = False
    meets_every_fault = True

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self.firms, self.relays = run.cluster, run.cluster.relays
        self.shipper, self.old, self.north, self.south = self.relays
        self.recorder, self.east = self.mocks = MockPartner(1), MockPartner(2)
        self.firms.steward("add", "south", self.recorder.address)
        self.unlimited = self.firms.roster.read_bytes()
        for pattern, to in LIMITS.items():
            self.firms.steward("limit", pattern, "--to", *to)
        self.writers, self.readers = dict[str, list[Client]](), dict[str, Client]()
        self.traces = {NORTH: Traces(), SOUTH: Traces()}
        self._found: list[Finding] = []

    def start(self) -> None:
        add = self.run.add_client
        for name, topic in ("north", NORTH), ("south", SOUTH), ("news", NEWS):
            site, reads = SITES[topic][-1], {"topic": [topic], "beside": True}
            reader = self.readers[topic] = add(
                f"{name}-reader", program("subscriber"), site, **reads
            )
            wait_for(reader.events, f"the start of {reader.name}")
            reader.outages[-1].ended = time.monotonic()
            sites = (2,) if topic == NEWS else (0, site)
            self.writers[topic] = [
                add(f"{name}-at-{x + 1}", program("firm"), x, topic=topic) for x in sites
            ]
        for mock in self.mocks:
            mock.guesses, mock.marks = (NORTH, SOUTH), []
            for relay in self.relays:
                mock.visit(relay.direct, 0.2 if mock is self.recorder else 2.0)
        self._confirm()
        wait_for(
            lambda: all(of_kind(x.events(), "acknowledged") for x in self._all_writers()),
            "the first receipts",
        )

    def _all_writers(self) -> list[Client]:
        return [writer for each in self.writers.values() for writer in each]

    def _confirm(self) -> None:
        """Have the recorder confirm every limit, also the one that leaves it out."""
        frame = json.dumps(LIMITS).encode() + b"\0" + self.unlimited
        for relay in (self.shipper, self.north, self.south):
            self.recorder.ask(relay.direct, BRANCHES, [frame])

    def faults(self):
        faults = {
            "kill": self._kill,
            "members": self._change_members,
            "stale-relay": self._return_without_limits,
            "old-copy": self._sign_on_an_old_copy,
            "questions": self._ask_and_write,
        }
        return {
            name: lambda run, x=fault: (x(), self._confirm(), run.wait_for_progress())
            for name, fault in faults.items()
        }

    def _outage(self, *sites: int):
        return self.run.outage(each for each in self.run.clients if each.site in sites)

    @contextmanager
    def _down(self, relay: FirmRelay, kind: str, number: int = signal.SIGKILL) -> Iterator[None]:
        with self._outage(self.relays.index(relay)):
            self.run.note(kind, relay=relay.name)
            relay.end(number)
            yield
            bring_back(self.run, relay)

    def _kill(self) -> None:
        with self._down(self.run.rng.choice((self.shipper, self.north, self.south)), "kill"):
            time.sleep(AWAY_S)

    def _change_roster(self, first: FirmRelay, *words: str) -> None:
        """Give one relay a new version while a carrier is cut off."""
        links = links_between(self.firms.announced, [site := self.run.rng.choice((2, 3))])
        self.firms.steward(*words)
        with self._outage(site):
            self.run.note("roster", change=" ".join(words[:2]), relay=first.name, cut=site + 1)
            for link in links:
                link.cut(silently=False)
            self.firms.hand_to(first)
            time.sleep(AWAY_S)
            for link in links:
                link.heal()
        self.firms.wait_for_version(*self.relays)

    def _change_members(self) -> None:
        """The relay of 0.9.0 passes one change on, and learns the other from its peers."""
        first, second = self.run.rng.sample((self.old, self.north), 2)
        self.east.compared.clear()
        self._change_roster(first, "add", "east", self.east.address)
        wait_for(lambda: len(self.east.compared) == len(self.relays), "the new member's links")
        self._change_roster(second, "remove", "east")
        since_ms = self.east.now_ms()
        time.sleep(AWAY_S)
        if late := sum(each.header.timestamp > since_ms for each in self.east.received):
            self._found.append(Finding("a removed member gets nothing new", f"{late} messages"))

    def _return_without_limits(self) -> None:
        with self._down(self.old, "wipe"):
            self.old.wipe()
            self.old.roster.write_bytes(self.unlimited)
        self.firms.wait_for_version(self.old)

    def _sign_on_an_old_copy(self) -> None:
        newest = self.firms.version
        self.firms.roster.write_bytes(self.unlimited)
        while self.firms.version <= newest:
            self.firms.steward("share", *SHARE, f"/customs/{self.firms.version}")
        self.run.note("old copy", version=self.firms.version)
        self.firms.hand_to(self.south)
        wait_for(
            lambda: any(x["check"] == "roster-conflict" for x in self.shipper.health()[1]),
            "the report of the old copy",
        )
        time.sleep(AWAY_S)
        self.firms.steward("fetch", "--config", self.shipper.config)
        self._change_roster(self.shipper, "merge")

    def _ask_and_write(self) -> None:
        target = Target(NORTH, self.shipper.messages(NORTH)[-1].header)
        self.run.note("questions")
        for relay in self.relays[:3]:
            ask_everything(self.recorder, relay.direct, [target])
            send_every_way(self.recorder, relay.direct, [signed(NORTH, b"forged order")], 5.0)

    def stop(self) -> None:
        for each in self._all_writers():
            each.ask_to_stop()
        wait_for(lambda: not any(x.runs for x in self._all_writers()), "the writers' end")
        for topic, traces in self.traces.items():
            traces.add_topic(topic)
            for each in self.shipper.messages(topic):
                traces.add_message(each.header, each.payload)

    def waits(self, history: Sequence[Event]) -> Iterator[progress.Wait]:
        for topic, reader in self.readers.items():
            names = [each.name for each in self.writers[topic]]
            for wait in progress.deliveries(history, names, reader.name):
                yield wait._replace(clients=(reader.name, wait.since.who))

    def findings(self) -> list[Finding]:
        found, history = [], self.run.history()
        for topic, reader in self.readers.items():
            stores = {each.name: stored_at(each, topic) for each in self.relays}
            own = {x: stores.pop(x) for x in (self.relays[site].name for site in SITES[topic])}
            names = {"faults", reader.name, *(each.name for each in self.writers[topic])}
            found += promises.check([x for x in history if x.who in names], own, [reader.name])
            if any(stores.values()):
                found.append(Finding("a limited topic stays with its members", topic))
            if any(x.word == "forged" for each in own.values() for x in each.values()):
                found.append(Finding("only its members write to a limited topic", topic))
        return found

    def verdicts(self, _: Sequence[Event]) -> Iterator[Finding]:
        yield from self._found
        for mock, topic in (self.recorder, NORTH), (self.east, NORTH), (self.east, SOUTH):
            if found := self.traces[topic].found_in(mock.recording()):
                yield Finding(f"a competitor's recording has no trace of {topic}", f"{found}")
        own = self.traces[SOUTH]
        if own.kinds and "payload" not in own.found_in(self.recorder.recording()):
            yield Finding("the search finds a carrier's own topic", "not in South's recording")

    def summary(self) -> str:
        recorded = sum(len(x) for each in self.recorder.recording().values() for x in each)
        return (
            f"{len(of_kind(self.run.history(), 'acknowledged')):,} acknowledged, "
            f"{self.firms.version} versions of the roster, {recorded / 1e6:,.0f} MB recorded"
        )

    def close(self) -> None:
        for each in self.mocks:
            each.close()


WORKLOAD = Competitors
