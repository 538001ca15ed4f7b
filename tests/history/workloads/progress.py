"""Every kind of client gets on, and nothing is lost, while one relay of three is in trouble."""

from collections.abc import Iterator, Sequence

import luxrelay

from .. import progress, readings
from ..clients import Client, program
from ..events import Event, Finding, of_kind
from ..relays import wait_for
from ..stored import stored_at
from ..troubles import Troubles, check_health
from ..workload import Run
from .messages import Messages

PATTERN = "/history/progress/*"
TOPIC, ROOM = "/history/progress/jobs", "/history/progress/room"
SENDERS, LINES = 6, 50
"""Of the room, and its messages from each."""


class Progress(Messages):
    """With TLS. The relays carry the topics by name with an odd seed, otherwise by a pattern."""

    topics = ()
    patterns = (PATTERN,)
    tls = True
    meets_every_fault = True

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        named = "".join(f'\n[[namespace]]\ncontent_topic = "{x}"\n' for x in (TOPIC, ROOM))
        for relay in run.cluster.relays if run.seed % 2 else ():
            relay.config.write_text(relay.config.read_text() + named)
        self.troubles, self.site = Troubles(run, self.bound_s), run.rng.randrange(2)

    def start(self) -> None:
        self._fill_room()
        self.publishers, self.subscribers, self.workers, self.historians = [], [], [], []
        self.add_producers()
        wait_for(lambda: self._receipts() >= readings.PAGE, "a page of messages")
        self.add_consumers()
        with self.run.outage(self.run.clients):  # so many starts at once occupy a small machine
            wait_for(lambda: all(each.events() for each in self.run.clients), "the clients' start")
            self.run.wait_for_progress()

    def _fill_room(self) -> None:
        cluster = self.run.cluster
        relays = luxrelay.connect(cluster.relays[0].url, cluster.token, tls=cluster.tls)
        for sender in range(SENDERS):
            with luxrelay.Client(relays, replicas=2) as client:
                for line in range(LINES):
                    client.send(ROOM, f"line.{sender}.{line} ".ljust(2000, "x"))
        for each in cluster.relays:
            wait_for(lambda each=each: len(stored_at(each, ROOM)) == SENDERS * LINES, "the room")
        with luxrelay.Client(relays) as client:
            lines = client.history(ROOM, SENDERS * LINES).messages
        self.room = [each.text.partition(" ")[0] for each in lines]
        assert len(self.room) == SENDERS * LINES
        before = lines[readings.OLDEST].cursor
        self.questions = {"room": ROOM, "limit": readings.PAGE, "before": before}

    def _receipts(self) -> int:
        return sum(len(of_kind(each.events(), "acknowledged")) for each in self.publishers)

    def add(self, name: str, command: Sequence[str], **settings) -> Client:
        return self.run.add_client(name, command, self.site, topic=TOPIC, **settings)

    def add_producers(self) -> None:
        light = {"without": self.run.without, "pause_s": 1, "largest": 70_000, "state": False}
        self.publishers += [
            self.add("publisher", program("publisher"), batch=1, **light),
            self.add("client", program("publisher"), batch=2, beside=f"{TOPIC}-beside", **light),
            self.add("one-shot", program("publisher"), batch=1, one_shot=True, **light),
        ]

    def add_consumers(self) -> None:
        self.subscribers += [
            self.add("reader", program("subscriber")),
            self.add("pattern-reader", program("subscriber"), pattern="/history/*/jobs"),
        ]
        self.workers += [
            self.add(f"{name}-worker", program("worker"), group=name, ordered=order, reliable=True)
            for name, order in (("plain", False), ("ordered", True))
        ]
        self.historians.append(self.add("historian", program("historian"), **self.questions))

    def faults(self):
        return self.troubles.faults()

    def written(self) -> set[str]:
        return {TOPIC}

    def findings(self) -> list[Finding]:
        """Leave what will not change to `verdicts`, and wait for the jobs too."""
        waits = self.waits(self.run.history())
        due = [x for x in waits if x.what == "a job" and not x.until]
        promise = "every job with a receipt is finished"
        return super().findings() + [
            Finding(promise, f"{len(due)} are not", [x.since]) for x in due[:1]
        ]

    def verdicts(self, history: Sequence[Event]) -> Iterator[Finding]:
        yield from readings.check(history, self.room)
        yield from check_health(history, self.bound_s)

    def waits(self, history: Sequence[Event]) -> Iterator[progress.Wait]:
        publishers = [each.name for each in self.publishers]
        yield from self.waits_for_messages(history)
        for each in self.workers:
            yield from progress.deliveries(
                history, publishers, each.name, what="a job", got="finished"
            )
        for each in self.historians:
            yield from readings.waits(history, each.name)


WORKLOAD = Progress
