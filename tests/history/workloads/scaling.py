"""Workers scale to zero and come back at other relays, of which the first keeps jobs briefly.

A fifth of the jobs always fail. A subscriber, which stays, records where each job is.
"""

import signal
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise

from ..clients import program
from ..events import Event, Finding, of_kind
from ..faults import kill, restart
from ..relays import wait_for
from ..workload import Run
from .workers import Workers

TOPIC = "/history/1/scaled"
TTLS_S = 8, 70, 80
MAX_ATTEMPTS, RETRY_S = 3, 4.0
WINDOW_S = 1.0
"""What happened to a job this long before its coordinator ended may be lost."""


class Scaling(Workers):
    """Its promises need the relays to agree, so it has no faults that split them."""

    topics = (TOPIC, f"{TOPIC}/dead-letters")
    common_faults = False

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        line = f'content_topic = "{TOPIC}"\n'
        for relay, ttl_s in zip(run.cluster.relays, TTLS_S, strict=True):
            text = relay.config.read_text()
            assert line in text
            relay.config.write_text(text.replace(line, f"{line}ttl_ms = {1000 * ttl_s}\n"))
            relay.set("store", expire_interval_ms=500)

    def rules(self) -> dict[str, object]:
        """Return the settings of the workers."""
        rules = {"max_attempts": MAX_ATTEMPTS, "retry_s": RETRY_S, "failing_percent": 20}
        return rules | {"topic": TOPIC, "group": "scaled", "ordered": False, "ack_wait_s": 30}

    def start(self) -> None:
        add = self.run.add_client
        self.reader = add("recorder", program("subscriber"), 1, topic=TOPIC)
        self.workers = [add(f"scaled-{n}", program("worker"), 0, **self.rules()) for n in (1, 2)]
        relay = self.run.cluster.relays[0]
        wait_for(lambda: relay.get("/v1/groups")["groups"], "the creation of the group")
        more = {"without": self.run.without, "state": False, "largest": 20, "pause_s": 0.25}
        self.publishers = [add("producer", program("publisher"), 1, topic=TOPIC, batch=1, **more)]
        self._wait_for_receipts()

    def faults(self):
        return {
            "kill": kill,
            "restart": restart,
            "zero": lambda run: self._scale_to_zero(run, 18, run.rng.randrange(3)),
            "zero-short": lambda run: self._scale_to_zero(run, 18, 0),
            "zero-beyond-ttl": lambda run: self._scale_to_zero(run, max(TTLS_S) + 3, 0),
        }

    def _scale_to_zero(self, run: Run, seconds: float, site: int) -> None:
        """For longer than a coordinator keeps its role."""
        time.sleep(2 * RETRY_S)  # so that jobs are between their attempts
        run.note("scale", workers=0)
        for worker in self.workers:
            worker.send_signal(signal.SIGTERM)
        wait_for(lambda: not any(each.runs for each in self.workers), "the workers' end")
        time.sleep(seconds)
        run.note("scale", workers=len(self.workers), site=site + 1)
        for worker in self.workers:
            worker.site = site
            worker.start()
        time.sleep(2 * RETRY_S)

    def findings(self) -> list[Finding]:
        self.history, self.dead = self.run.history(), self._dead_letters()
        ended = {x["word"] for x in of_kind(self.history, "finished")} | {x for _, x in self.dead}
        open_jobs = {x["word"] for x in of_kind(self.history, "acknowledged")} - ended
        self.lost = {word: x for word, x in reported(self.history).items() if word in open_jobs}
        if not (silent := sorted(open_jobs - self.lost.keys())):
            return []
        promise = "every job runs, is a dead letter or is reported as lost"
        return [
            Finding(promise, f"{len(silent)} are not, such as {silent[0]}", self._story(silent[0]))
        ]

    def verdicts(self, history: Sequence[Event]) -> Iterator[Finding]:
        self.history = history
        for promise, word, what in broken_promises(history):
            yield Finding(promise, f"{word} {what}", self._story(word))

    def summary(self) -> str:
        jobs, runs = (len(of_kind(self.history, each)) for each in ("acknowledged", "started"))
        dead, lost = len(self.dead), len(self.lost)
        return f"{jobs:,} jobs, {runs:,} runs, {dead:,} dead letters, {lost:,} lost"


def reported(history: Sequence[Event]) -> dict[str, Event]:
    """Return the first report of each job that workers were told is lost."""
    words = {(x["lane"], x["seq"]): x["word"] for x in of_kind(history, "delivered")}
    found: dict[str, Event] = {}
    for gap in of_kind(history, "lost"):
        for seq in range(gap["first"], gap["last"] + 1):
            if (word := words.get((gap["lane"], seq))) is not None:
                found.setdefault(word, gap)
    return found


def broken_promises(history: Sequence[Event]) -> Iterator[tuple[str, str, str]]:
    """Yield promise, job and what happened; the first case of each promise only."""
    ends = [x.at for x in of_kind(history, "kill", "stop") if "relay" in x.fields]
    runs, found = defaultdict(list), {}
    for event in of_kind(history, "started", "failed"):
        runs[event["word"]].append(event)

    def may_be_lost(event: Event) -> bool:
        # A relay that is asked to stop serves for a moment longer.
        return any(at - WINDOW_S <= event.at <= at + WINDOW_S for at in ends)

    for word, events in runs.items():
        counted = [x for x in events if x.kind == "failed" and not may_be_lost(x)]
        if len(counted) > MAX_ATTEMPTS:
            found.setdefault("no job exceeds its attempts", (word, f"failed {len(counted)} times"))
        for failed, started in pairwise(events):
            if failed in counted and (waited_s := started.at - failed.at) < RETRY_S - 0.05:
                found.setdefault("no job cuts its wait short", (word, f"waited {waited_s:.1f} s"))
    sent = {x["word"]: x.at for x in of_kind(history, "sent")}
    for word, gap in reported(history).items():
        if (age_s := gap.at - sent[word]) < sorted(TTLS_S)[1] - 1:
            found.setdefault("no job is given up that a peer has", (word, f"was {age_s:.0f} s old"))
    return ((promise, *case) for promise, case in found.items())


WORKLOAD = Scaling
