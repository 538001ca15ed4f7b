"""Workers behind a round-robin forwarder, beside a producer whose jobs always fail."""

import time
from collections import Counter
from collections.abc import Iterator, Sequence

from ..clients import program
from ..events import Event, Finding, of_kind
from ..links import RoundRobin
from ..progress import Wait, deliveries
from ..relays import wait_for
from .workers import GROUPS, Workers

TOPIC = "/history/1/shared-jobs"
FAILING = "failing"
BACKLOG = 1500
"""Jobs that have failed before a run ends; more than a group may have in flight."""


class Neighbours(Workers):
    """Repeats and waits are judged only in a run whose only fault is ``calm``."""

    topics = (TOPIC, f"{TOPIC}/dead-letters")

    def __init__(self, run) -> None:
        super().__init__(run)
        # A port for each worker, which begins at another relay: chance could put all at one.
        ports = [int(relay.gateway.rpartition(":")[2]) for relay in run.cluster.relays]
        self.forwarders = [RoundRobin(ports[n % 3 :] + ports[: n % 3]) for n in range(6)]

    def start(self) -> None:
        add, ports = self.run.add_client, (each.port for each in self.forwarders)
        common = {"topic": TOPIC, "reliable": True, "failing": FAILING, "retry_s": 3600}
        common["ack_wait_s"] = 30  # on a busy machine a timeout would count as a repeat
        self.workers = [
            add(
                f"shared-{name}-{n}",
                program("worker"),
                0,
                group=name,
                ordered=ordered,
                through=f"127.0.0.1:{next(ports)}",
                **common,
            )
            for name, ordered in GROUPS.items()
            for n in (1, 2, 3)
        ]
        wait_for(self._are_spread, "workers of each group at three relays")
        more = {"topic": TOPIC, "without": self.run.without, "state": False, "may_lose_files": True}
        self.publishers = [
            add(f"neighbour-{site + 1}", program("publisher"), site, batch=batch, **more)
            for site, batch in enumerate((1, 4))
        ]
        more |= {"batch": 50, "largest": 20, "pause_s": 0.01}
        self.failing = add(FAILING, program("publisher"), 2, **more)
        self._wait_for_receipts()

    def _groups(self, relay) -> list[dict]:
        return [each for each in relay.get("/v1/groups")["groups"] if each["topic"] == TOPIC]

    def _are_spread(self) -> bool:
        found = [each for relay in self.run.cluster.relays for each in self._groups(relay)]
        return sum(bool(each["members"]) for each in found) == len(self.workers)

    def faults(self):
        return super().faults() | {"calm": lambda _: time.sleep(5)}

    def wants_faults(self) -> bool:
        return self.failing.runs and len(of_kind(self.failing.events(), "acknowledged")) < BACKLOG

    def stop(self) -> None:
        self.failing.ask_to_stop()
        super().stop()
        wait_for(lambda: not self.failing.runs, "the end of the failing producer")

    def _lag_allowed(self) -> int:
        return len(of_kind(self.failing.events(), "sent"))

    def _starts(self, history: Sequence[Event]) -> list[Event]:
        names = {each.name for each in self.workers}
        return [each for each in of_kind(history, "started") if each.who in names]

    def verdicts(self, history: Sequence[Event]) -> Iterator[Finding]:
        runs = Counter((x["group"], x["word"]) for x in self._starts(history))
        if _is_calm(history) and (twice := [job for job, count in runs.items() if count > 1]):
            what = f"{len(twice)} did, such as {twice[0]}"
            yield Finding("without faults no job runs twice", what, self._story(twice[0][1]))

    def waits(self, history: Sequence[Event]) -> Iterator[Wait]:
        """Jobs run oldest first, so one is due once the failing ones before it have been tried."""
        if not _is_calm(history):
            return
        others = [each.name for each in self.publishers]
        plain, ordered = (
            [each.name for each in self.workers if each.settings["group"] == name]
            for name in GROUPS
        )
        yield from deliveries(history, others, *ordered, what="an ordered job", got="started")
        backlog = list(
            deliveries(history, [FAILING], *plain, what="a first attempt", got="started")
        )
        yield from backlog
        tried = None
        for wait in deliveries(history, others, *plain, what="a job", got="started"):
            while backlog and backlog[0].since.at < wait.since.at:
                tried = max(backlog.pop(0).until or wait.since, tried or wait.since, key=_time)
            yield wait._replace(since=max(wait.since, tried or wait.since, key=_time))

    def summary(self) -> str:
        failed = len(of_kind(self.failing.events(), "acknowledged"))
        return f"{super().summary()}, beside {failed:,} that always fail"

    def close(self) -> None:
        for each in self.forwarders:
            each.close()


def _time(event: Event) -> float:
    return event.at


def _is_calm(history: Sequence[Event]) -> bool:
    return all(each["name"] in {"calm", "none"} for each in of_kind(history, "fault"))


WORKLOAD = Neighbours
