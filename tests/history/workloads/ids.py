"""Jobs that are submitted again with their id, or delayed, for a plain and an ordered group.

Near a fault a job may run twice, as one without an id may. So repeats are judged where they have no
excuse: before the first fault, and when every id is submitted once more after the last.
"""

import math
import time
from collections import Counter
from collections.abc import Iterator, Sequence

from luxrelay import Client, connect

from ..clients import program
from ..events import Event, Finding, of_kind, with_faults
from ..relays import wait_for
from ..workload import Run
from .messages import Messages

TOPIC = "/history/1/jobs-with-ids"
GROUPS = {"plain": False, "ordered": True}
AGAIN = "again"
"""The payload of the copies that are submitted at the end."""
CLOCK_ERROR_S = 0.5
"""A client corrects its timestamps by the relays' time, which it knows only roughly."""
QUIET_JOBS = 20
FEW_IN_MEMORY = """
from luxrelay.node.core.groups.waiting import jobs
assert jobs.IN_MEMORY_MAX and jobs.HOLES_MAX
jobs.IN_MEMORY_MAX = jobs.HOLES_MAX = 4
"""


class Ids(Messages):
    """The relays keep few waiting jobs in memory, so that the faults meet those on disk."""

    topics = (TOPIC,)

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        for relay in run.cluster.relays:
            relay.prelude += "" if relay.source else FEW_IN_MEMORY

    def start(self) -> None:
        add, command = self.run.add_client, program("worker")
        self.workers = [
            add(f"ids-{name}-{n}", command, n, topic=TOPIC, group=name, ordered=x, reliable=True)
            for name, x in GROUPS.items()
            for n in (0, 1)
        ]
        more = {"topic": TOPIC, "without": self.run.without, "may_lose_files": True}
        self.publishers = [add(f"producer-{n}", program("resubmitter"), n, **more) for n in (0, 2)]
        wait_for(lambda: len(of_kind(self._history(), "finished")) > QUIET_JOBS, "the first jobs")

    def faults(self):
        return {"producer-kill": self._kill}

    def _kill(self, run: Run) -> None:
        producer = run.rng.choice(self.publishers)
        run.note("kill", client=producer.name)
        producer.kill()
        producer.start()
        time.sleep(2)

    def stop(self) -> None:
        super().stop()
        self._resubmitted = False

    def _resubmit(self, words: set[str]) -> None:
        cluster, with_id = self.run.cluster, "id" not in self.run.without
        with Client(connect(cluster.gateways(0), cluster.token), replicas=2) as client:
            for word in words:
                client.send(TOPIC, f"{AGAIN} ", id=word if with_id else None)

    def _history(self) -> list[Event]:
        names = {each.name for each in (*self.publishers, *self.workers)} | {"faults"}
        return [each for each in self.run.history() if each.who in names]

    def _story(self, word: str) -> list[Event]:
        return with_faults([x for x in self.history if x.fields.get("word") == word], self.history)

    def findings(self) -> list[Finding]:
        self.history = self._history()
        words = {each["word"] for each in of_kind(self.history, "acknowledged")}
        if not (found := [*self._unfinished(words), *self._lagging()]) and not self._resubmitted:
            self._resubmit(words)
            self._resubmitted = True
            return [Finding("every copy is finished", "the last ones were just submitted")]
        return found

    def _unfinished(self, words: set[str]) -> Iterator[Finding]:
        finished = {(x["group"], x["word"]) for x in of_kind(self.history, "finished")}
        if lost := sorted({(group, word) for group in GROUPS for word in words} - finished):
            what = f"{len(lost)} have not, such as {lost[0]}"
            yield Finding("every job with a receipt runs", what, self._story(lost[0][1]))

    def _lagging(self) -> Iterator[Finding]:
        for relay in self.run.cluster.relays:
            groups = relay.get("/v1/groups")["groups"]
            for group in (x for x in groups if x["topic"] == TOPIC and x["lag"]):
                what = f"{group['group']} has a lag of {group['lag']} at {relay.name}"
                yield Finding("every copy is finished", what)

    def verdicts(self, history: Sequence[Event]) -> Iterator[Finding]:  # noqa: ARG002
        self.history = self._history()
        started, due = of_kind(self.history, "started"), dict[str, float]()
        for sent in of_kind(self.history, "sent"):
            due.setdefault(sent["word"], sent.at + sent["delay_s"] - CLOCK_ERROR_S)
        if early := [x for x in started if x.at < due.get(x["word"], 0)]:
            what = f"{len(early)} have, such as {early[0]['word']}"
            yield Finding("no job starts early", what, self._story(early[0]["word"]))
        first_fault = next((x.at for x in self.history if x.who == "faults"), math.inf)
        quiet = Counter((x["group"], x["word"]) for x in started if x.at < first_fault)
        if twice := [word for (_, word), count in quiet.items() if count > 1]:
            what = f"{len(twice)} ran twice before any fault, such as {twice[0]}"
            yield Finding("an id runs once", what, self._story(twice[0]))
        if again := sum(each["word"] == AGAIN for each in started):
            yield Finding("an id runs once", f"{again} ran again after the last fault")

    def summary(self) -> str:
        runs = Counter((x["group"], x["word"]) for x in of_kind(self.history, "finished"))
        jobs = len({each["word"] for each in of_kind(self.history, "acknowledged")})
        sent = len(of_kind(self.history, "sent"))
        return f"{jobs:,} ids in {sent:,} submissions, {runs.total() - len(runs):,} repeats"


WORKLOAD = Ids
