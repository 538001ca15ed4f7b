"""`progress` with one address for each client, of a balancer that gives out whole connections.

Each site has such a balancer, as each node has for a Service of Kubernetes. It passes over a relay
whose health page does not answer at all, and keeps one that says that it is impaired.
"""

import threading
from collections import defaultdict
from collections.abc import Iterator, Sequence

from ..events import Event, Finding, of_kind, with_faults
from ..links import RoundRobin
from ..workload import Run
from .progress import Progress


class Balanced(Progress):
    bound_s = 60

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._closed, self._balancers = threading.Event(), []
        run.cluster.balancers = [self.balance(run.cluster.gateway_ports(x)) for x in range(3)]
        for site in range(3):
            threading.Thread(target=self._check_health, args=(site,), daemon=True).start()

    def balance(self, ports: Sequence[int]) -> int:
        """Start a balancer, and return its port."""
        self._balancers.append(RoundRobin(ports))
        return self._balancers[-1].port

    def _check_health(self, site: int) -> None:
        cluster = self.run.cluster
        while not self._closed.wait(1):
            answers = cluster.relays[site].health()[0]
            for at, each in enumerate(self._balancers):
                port = cluster.gateway_ports(at)[(site - at) % 3]
                (each.avoided.discard if answers else each.avoided.add)(port)

    def add_producers(self) -> None:
        super().add_producers()
        for each in self.publishers:
            each.settings["may_lose_files"] = True

    def verdicts(self, history: Sequence[Event]) -> Iterator[Finding]:
        yield from super().verdicts(history)
        slots, words = defaultdict(set), defaultdict(set)
        for each in (x for store in getattr(self, "stores", {}).values() for x in store.values()):
            slots[each.word].add((each.lane, each.seq))
            words[each.lane, each.seq].add(each.word)
        acknowledged = {x["word"] for x in of_kind(history, "acknowledged")}
        lost = {x["client"] for x in of_kind(history, "restart") if x.fields.get("without_files")}

        def is_admitted(rivals: set[str]) -> bool:
            """A sender that has lost its files may reuse a sequence that had no receipt."""
            senders = {each.partition(".")[0] for each in rivals}
            return len(rivals & acknowledged) < 2 and senders <= lost

        broken = {
            "no payload has two numbers": [{x} for x, own in slots.items() if len(own) > 1],
            "no number has two payloads": [
                x for x in words.values() if len(x) > 1 and not is_admitted(x)
            ],
        }
        for promise, cases in broken.items():
            for named in cases[:1]:
                story = with_faults([x for x in history if x.fields.get("word") in named], history)
                yield Finding(promise, f"{len(cases)} have, such as {sorted(named)}", story)

    def close(self) -> None:
        self._closed.set()
        for each in self._balancers:
            each.close()


WORKLOAD = Balanced
