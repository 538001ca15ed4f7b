"""An open network of five relays: kills, cuts, a newcomer and bursts. It runs alone."""

import time
from collections.abc import Iterator, Sequence
from itertools import pairwise

from .. import progress, promises
from ..clients import Client, program
from ..events import Event, Finding, of_kind, with_faults
from ..open_network import NEWCOMER, OpenNetwork
from ..relays import Relay, wait_for
from ..stored import stored_at
from ..workload import Run, Workload

TOPIC = "/history/1/freight"
BURST = 3_000
"""Twice what a peer takes at once."""
AWAY_S = 8
"""Longer than gossip remembers a message, and than four failed dials take."""


def _peers(relay: Relay) -> float:
    return relay.metrics().get("relay_peer_count", 0)


class Mesh(Workload):
    """Each site has a subscriber, and all but the newcomer's have a publisher."""

    topics = (TOPIC,)
    network = OpenNetwork
    common_faults = False
    meets_every_fault = True
    bound_s = 15

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self.relays = run.cluster.relays
        self.publishers: list[Client] = []
        self.subscribers: list[Client] = []
        self._found: list[Finding] = []

    def start(self) -> None:
        running = self.relays[:NEWCOMER]
        wait_for(lambda: all(_peers(x) >= NEWCOMER - 1 for x in running), "all finding each other")
        for site in range(NEWCOMER):
            self._add_subscriber(site)
        for site in range(NEWCOMER):
            name, settings = f"writer-{site + 1}", {"topic": TOPIC, "burst": BURST}
            self.publishers.append(self.run.add_client(name, program("firm"), site, **settings))
        wait_for(lambda: all(x.events() for x in self.publishers), "the first receipts")

    def _add_subscriber(self, site: int) -> None:
        client = self.run.add_client(f"reader-{site + 1}", program("subscriber"), site, topic=TOPIC)
        self.subscribers.append(client)
        wait_for(client.events, f"the start of {client.name}")
        client.outages[-1].ended = time.monotonic()

    def _at(self, *sites: int) -> list[Client]:
        return [each for each in self.run.clients if each.site in sites]

    def faults(self):
        def then_level(fault):
            return lambda run: (fault(), run.wait_for_progress())

        faults = {
            "kill": self._kill,
            "kill-bootstrap": self._kill_bootstrap,
            "cut": lambda: self._cut(self._some(1)),
            "cut-without-bootstrap": self._cut_without_bootstrap,
            "split": lambda: self._cut(self._some(2)),
            "newcomer": self._newcomer,
            "burst": self._burst,
            "burst-then-kill": self._burst_then_kill,
        }
        return {name: then_level(fault) for name, fault in faults.items()}

    def _some(self, count: int) -> list[int]:
        """Return sites with a publisher, but not the bootstrap relay's."""
        return self.run.rng.sample(range(1, NEWCOMER), count)

    def _kill(self, site: int | None = None, meanwhile=lambda: time.sleep(AWAY_S)) -> None:
        site = self._some(1)[0] if site is None else site
        relay = self.relays[site]
        with self.run.outage(self._at(site)) as outage:
            # What it had not passed on cannot arrive before its return.
            outage.began -= self.bound_s
            self.run.note("kill", relay=relay.name)
            relay.end()
            meanwhile()
            relay.launch()
            wait_for(lambda: _peers(relay), f"a peer for {relay.name}", every_s=0.5)
            self.run.note("connected", relay=relay.name)
        relay.wait_ready()

    def _kill_bootstrap(self) -> None:
        """Another relay restarts meanwhile, and must find a peer before the first is back."""
        self._kill(0, self._kill)

    def _cut_without_bootstrap(self) -> None:
        self._kill(0, lambda: self._cut(self._some(1)))

    def _cut(self, sites: Sequence[int], seconds: float = AWAY_S) -> None:
        links, relay = self.run.cluster.links_between(sites), self.relays[sites[0]]
        with self.run.outage(self._at(*sites)):
            self.run.note("cut", sites=[site + 1 for site in sites])
            for link in links:
                link.cut(silently=False)
            time.sleep(seconds)
            for link in links:
                link.heal()
            self.run.note("heal")
            wait_for(lambda: _peers(relay) >= len(sites), "a connection across", every_s=0.5)
            self.run.note("connected", relay=relay.name)

    def _newcomer(self) -> None:
        relay = self.relays[NEWCOMER]
        with self.run.outage(self._at(NEWCOMER)):
            relay.end()
            self.run.cluster.make_new(relay)
            # Younger ones may still be on their way to the relays that it asks.
            history, before = self.run.history(), time.monotonic() - 2
            due = {x["word"] for x in of_kind(history, "acknowledged") if x.at < before}
            self.run.note("join", relay=relay.name)
            relay.launch()
            relay.wait_ready()
        if lacking := due - {each.word for each in stored_at(relay, TOPIC).values()}:
            what = f"it lacked {len(lacking):,} of {len(due):,}"
            self._found.append(Finding("a newcomer is ready when it has caught up", what))
        if not self._at(NEWCOMER):
            self._add_subscriber(NEWCOMER)

    def _burst(self, site: int | None = None) -> None:
        client = self.publishers[self._some(1)[0] if site is None else site]
        self.run.note("burst", client=client.name)
        (asked := client.home / "burst").touch()
        wait_for(lambda: not asked.exists(), "the receipts of a burst")

    def _burst_then_kill(self) -> None:
        """The relay dies with announcements that still wait for their turn."""
        (site,) = self._some(1)
        self._burst(site)
        self._kill(site)

    def stop(self) -> None:
        if not self.relays[NEWCOMER].runs:
            self._newcomer()
        for each in self.publishers:
            each.ask_to_stop()
        wait_for(lambda: not any(each.runs for each in self.publishers), "the publishers' end")

    def waits(self, history: Sequence[Event]) -> Iterator[progress.Wait]:
        for reader in self.subscribers:
            for wait in progress.deliveries(
                history, [x.name for x in self.publishers], reader.name
            ):
                # An outage at either end excuses the wait.
                yield wait._replace(clients=(reader.name, wait.since.who))

    def findings(self) -> list[Finding]:
        stores = {each.name: stored_at(each, TOPIC) for each in self.relays}
        self.history = self.run.history()
        return promises.check(self.history, stores, [each.name for each in self.subscribers])

    def _gaps_of_bursts(self, history: Sequence[Event]) -> list[Event]:
        spans = [
            (x.at, y.at) for x, y in pairwise(of_kind(history, "fault")) if x["name"] == "burst"
        ]
        return [x for x in of_kind(history, "gap") if any(a < x.at < b for a, b in spans)]

    def verdicts(self, history: Sequence[Event]) -> Iterator[Finding]:
        yield from self._found
        if gaps := self._gaps_of_bursts(history):
            story = with_faults(gaps[:3], history)
            yield Finding("a burst opens no gap", f"it opened {len(gaps)}", story)

    def provoked_gaps(self, history: Sequence[Event]) -> list[Event]:
        """After an absence each lane's next message may come before the repair, at each reader."""
        return of_kind(history, "gap")

    def summary(self) -> str:
        late = sum(each["late"] for each in of_kind(self.history, "delivered"))
        return (
            f"{len(of_kind(self.history, 'acknowledged')):,} acknowledged, {late:,} deliveries late"
        )


WORKLOAD = Mesh
