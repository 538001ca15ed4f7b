"""Publishers of jobs and of packs, and two groups whose workers are killed and stopped."""

import signal
import time
from collections import Counter
from collections.abc import Container, Iterator, Sequence

from luxrelay import DeadLetter
from luxrelay.bus import topic_namespace
from luxrelay.bus.model.groups import id_of_job
from luxrelay.client import Query

from ..clients import program
from ..events import Event, Finding, of_kind, with_faults
from ..relays import wait_for
from ..workload import Run
from .messages import Messages

TOPIC = "/history/1/jobs"
DEAD = f"{TOPIC}/dead-letters"


def _place(event: Event) -> tuple[int, int]:
    return event["seq"], event["index"]


def _scope(event: Event) -> tuple[str, str | None]:
    """Return what the jobs share that have an order: their sender, and their key if any."""
    return event["lane"], event.fields.get("key")


def _turn(event: Event) -> tuple[int, int]:
    """Return the process that has sent a job, and the job's number there."""
    _, run, number = event["word"].rsplit(".", 2)
    return int(run), int(number)


def overtaken(history: Sequence[Event], dead: Container[str]) -> Iterator[tuple[Event, Event]]:
    """Yield the end of each acknowledged job, with the start of a later one that has preceded it.

    The order is that of the sender's receipts, whatever the sequences. Only a reported gap or a
    dead letter excuses a job, and the mark ``late`` does not.
    """
    acknowledged = {each["word"] for each in of_kind(history, "acknowledged")}
    gaps = of_kind(history, "skipped")
    ended: set[str] = set()
    furthest: dict[tuple, Event] = {}
    for event in of_kind(history, "started", "finished"):
        if event["group"] != "ordered" or (word := event["word"]) not in acknowledged:
            continue
        ahead = furthest.setdefault(_scope(event), event)
        if event.kind == "started":
            furthest[_scope(event)] = max(ahead, event, key=_turn)
        elif word not in ended:
            ended.add(word)
            told = (x for x in gaps if x.who.startswith("ordered") and x["lane"] == event["lane"])
            is_told = any(x["first"] <= event["seq"] <= x["last"] for x in told)
            if _turn(event) < _turn(ahead) and not (is_told or word in dead):
                yield event, ahead


class Workers(Messages):
    """A worker that a fault moves lists the relays in another order, and is then forwarded."""

    topics = (TOPIC, DEAD)
    groups = (("plain", False), ("ordered", True))
    keys = 0
    """How many the publishers draw from."""

    def start(self) -> None:
        add = self.run.add_client
        self.workers = [
            add(f"{name}-{n}", program("worker"), 0, topic=TOPIC, group=name, ordered=ordered)
            for name, ordered in self.groups
            for n in (1, 2)
        ]
        more = {"topic": TOPIC, "without": self.run.without, "state": False, "may_lose_files": True}
        more["keys"] = self.keys
        self.publishers = [
            add(f"submitter-{site + 1}", program("publisher"), site, batch=batch, **more)
            for site, batch in enumerate((1, 4))
        ]
        more |= {"packs": True, "batch": 24, "largest": 20, "pause_s": 0.08}
        self.publishers.append(add("packer", program("publisher"), 2, **more))
        self._wait_for_receipts()

    def faults(self):
        return {"worker-kill": self._kill, "worker-stop": self._stop, "worker-pause": self._pause}

    def _kill(self, run: Run) -> None:
        worker = run.rng.choice(self.workers)
        run.note("kill", client=worker.name)
        worker.kill()
        worker.start()
        time.sleep(2)

    def _stop(self, run: Run) -> None:
        worker = run.rng.choice(self.workers)
        wait_for(lambda: of_kind(worker.events(last_run=True), "opened"), "a worker's start")
        time.sleep(1)
        run.note("stop", client=worker.name)
        worker.send_signal(signal.SIGTERM)
        wait_for(lambda: not worker.runs, f"the end of {worker.name}")
        worker.start()

    def _pause(self, run: Run) -> None:
        worker = run.rng.choice(self.workers)
        run.note("pause", client=worker.name)
        worker.send_signal(signal.SIGSTOP)
        time.sleep(run.rng.uniform(1, 6))
        worker.send_signal(signal.SIGCONT)

    def _dead_letters(self) -> dict[tuple[str, str], str]:
        """Return the content id of the original by group and word."""
        found = {}
        with self.run.cluster.relays[0].client() as client:
            for head in client.heads(topic_namespace(self.topics[1])):
                for each in client.messages(Query(namespace_id=head.namespace_id)):
                    if each.payload is not None:
                        letter = DeadLetter.decode(each.payload)
                        # A member that takes no records fails a pack whole.
                        is_whole = letter.index is None and letter.envelope
                        for record in letter.records:
                            word = record.payload.partition(b" ")[0].decode()
                            index = record.index if is_whole else None
                            found[letter.group, word] = id_of_job(
                                letter.header.content_id, index
                            ).hex()
        return found

    def findings(self) -> list[Finding]:
        names = {each.name for each in (*self.publishers, *self.workers)} | {"faults"}
        self.history = [each for each in self.run.history() if each.who in names]
        self.dead = self._dead_letters()
        return [*self._unfinished(), *self._out_of_order(), *self._overtaken(), *self._lagging()]

    def _story(self, *words: str) -> list[Event]:
        return with_faults([x for x in self.history if x.fields.get("word") in words], self.history)

    def _unfinished(self) -> Iterator[Finding]:
        finished = {(x["group"], x["word"]) for x in of_kind(self.history, "finished")}
        jobs = {
            (name, x["word"])
            for x in of_kind(self.history, "acknowledged")
            for name, _ in self.groups
        }
        if lost := sorted(jobs - finished - self.dead.keys()):
            promise = "every job with a receipt is finished or a dead letter"
            yield Finding(
                promise, f"{len(lost)} are not, such as {lost[0]}", self._story(lost[0][1])
            )

    def _out_of_order(self) -> Iterator[Finding]:
        """Yield first starts that precede the end of an earlier job, unless that came late."""
        events = [
            x for x in of_kind(self.history, "started", "finished") if x["group"] == "ordered"
        ]
        excused = {x["id"] for x in events if x["late"]}
        excused |= {each for (group, _), each in self.dead.items() if group == "ordered"}
        ended: set[str] = set()
        furthest: dict[tuple, Event] = {}
        for event in events:
            ahead = furthest.setdefault(_scope(event), event)
            if event.kind == "started" and _place(event) > _place(ahead):
                furthest[_scope(event)] = event
            elif event.kind == "finished" and event["id"] not in ended:
                ended.add(event["id"])
                if _place(event) < _place(ahead) and event["id"] not in excused:
                    what = f"job {_place(ahead)} of a sender began before {_place(event)} had ended"
                    story = self._story(event["word"], ahead["word"])
                    yield Finding("an ordered group keeps its order", what, story)

    def _overtaken(self) -> Iterator[Finding]:
        dead = {word for group, word in self.dead if group == "ordered"}
        for event, ahead in overtaken(self.history, dead):
            promise = "an ordered group runs jobs in the order of their receipts"
            what = f"{ahead['word']} began before {event['word']} had ended"
            yield Finding(promise, what, self._story(event["word"], ahead["word"]))

    def _lag_allowed(self) -> int:
        return 0

    def _lagging(self) -> Iterator[Finding]:
        for relay in self.run.cluster.relays:
            groups = relay.get("/v1/groups")["groups"]
            ours = (x for x in groups if x["topic"] == self.topics[0])
            for group in (x for x in ours if x["lag"] > self._lag_allowed()):
                what = f"{group['group']} has a lag of {group['lag']} at {relay.name}"
                yield Finding("progress reaches every relay", what)

    def summary(self) -> str:
        runs = Counter((x["group"], x["id"]) for x in of_kind(self.history, "finished"))
        repeats = Counter(group for (group, _), count in runs.items() for _ in range(count - 1))
        jobs = len(of_kind(self.history, "acknowledged"))
        repeated = ", ".join(f"{repeats[name]:,} repeats in {name}" for name, _ in self.groups)
        packed = len({x["id"] for x in of_kind(self.history, "finished") if x["index"]})
        counts = f"{jobs:,} jobs with a receipt, {packed:,} finished behind the first of a pack"
        return f"{counts}, {len(self.dead):,} dead letters, {repeated}"


WORKLOAD = Workers
