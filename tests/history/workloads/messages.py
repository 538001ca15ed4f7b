"""Three publishers with two replicas and two subscribers with position files, on one topic."""

import time
from collections.abc import Iterator, Sequence

from .. import progress, promises
from ..clients import Client, program
from ..events import Event, Finding, of_kind
from ..relays import wait_for
from ..stored import stored_at
from ..workload import Workload

TOPIC = "/history/1/orders"


class Messages(Workload):
    """One publisher awaits each message, one sends batches, and one has a state file."""

    topics = (TOPIC,)

    def start(self) -> None:
        self.publishers = [
            self._publisher("single", 0, batch=1, state=False),
            self._publisher("batches", 1, batch=4, state=False),
            self._publisher("stateful", 2, batch=1, state="record" not in self.run.without),
        ]
        self.subscribers = [
            self.run.add_client(f"reader-{site + 1}", program("subscriber"), site, topic=TOPIC)
            for site in range(2)
        ]
        self._wait_for_receipts()

    def _publisher(self, name: str, site: int, **settings) -> Client:
        settings |= {"topic": TOPIC, "without": self.run.without, "may_lose_files": True}
        return self.run.add_client(name, program("publisher"), site, **settings)

    def _wait_for_receipts(self) -> None:
        now = time.monotonic()
        for client in self.publishers:

            def acknowledged(client=client) -> bool:
                events = of_kind(client.events(last_run=True), "acknowledged")
                return not client.runs or any(each.at > now for each in events)

            wait_for(acknowledged, f"a receipt for {client.name}")

    def stop(self) -> None:
        self._wait_for_receipts()
        for each in self.publishers:
            each.ask_to_stop()
        wait_for(lambda: not any(each.runs for each in self.publishers), "the publishers' end")

    def written(self) -> set[str]:
        """Return the topics of the publishers' messages."""
        return {self.topics[0]}

    def findings(self) -> list[Finding]:
        topics = self.written()
        self.stores = {each.name: stored_at(each, *topics) for each in self.run.cluster.relays}
        names = {each.name for each in (*self.publishers, *self.subscribers)} | {"faults"}
        self.history = [each for each in self.run.history() if each.who in names]
        return promises.check(self.history, self.stores, [each.name for each in self.subscribers])

    def waits_for_messages(self, history: Sequence[Event]) -> Iterator[progress.Wait]:
        """Yield the waits for receipts and deliveries, for a workload that bounds them."""
        publishers = [each.name for each in self.publishers]
        for name in publishers:
            yield from progress.answers(history, name)
        for each in self.subscribers:
            yield from progress.deliveries(history, publishers, each.name)

    def summary(self) -> str:
        store = next(iter(self.stores.values())).values()
        counts = {
            "acknowledged": len(of_kind(self.history, "acknowledged")),
            "errors": len(of_kind(self.history, "error")),
            "displaced": sum(each.displaced for each in store),
            "signed twice": len(store) - len({each.word for each in store}),
            "deliveries late": sum(each["late"] for each in of_kind(self.history, "delivered")),
        }
        return ", ".join(f"{count:,} {name}" for name, count in counts.items())


WORKLOAD = Messages
