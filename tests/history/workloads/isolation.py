"""One topic fills, one has a worker that fails every job, and one floods; the others get on."""

from collections.abc import Callable, Iterator, Mapping, Sequence

from luxrelay.bus import topic_namespace

from .. import progress
from ..clients import program
from ..events import Event, Finding, of_kind, with_faults
from ..relays import wait_for
from ..workload import Fault, Run
from .messages import Messages

ORDERS, READINGS, FULL, JOBS, FLOODED = (
    f"/history/isolation/{name}" for name in ("orders", "readings", "full", "jobs", "flooded")
)
STORE_BYTES, QUOTA_BYTES = 16 * 2**20, 2**20
GROUP = "broken"
TROUBLES = {"fill": (FULL, 300), "fail": (JOBS, 200_000), "flood": (FLOODED, 300)}
"""The topic and the size of a payload. A hundred dead letters would fill the store."""
BURST = 2_500
"""More records than a client stores within the bound if it awaits each."""
_EVICTS = 'when_full = "evict"\n'
_TABLES = {FULL: "", JOBS: f'queue_groups = ["{GROUP}"]\n', FLOODED: _EVICTS, READINGS: _EVICTS}


class Isolation(Messages):
    """The orders have clients of their own; the readings share theirs with the troubled topics.

    The full topic and the failing queue stay full to the end. It runs alone: its store is small.
    """

    topics = (ORDERS, READINGS, FULL, JOBS, f"{JOBS}/dead-letters", FLOODED)
    common_faults = False
    meets_every_fault = True

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        for relay in run.cluster.relays:
            relay.set("store", max_storage_bytes=STORE_BYTES)
            text = relay.config.read_text()
            for topic, more in _TABLES.items():
                line = f'content_topic = "{topic}"\n'
                assert text.count(line) == 1
                text = text.replace(line, f"{line}quota_bytes = {QUOTA_BYTES}\n{more}")
            relay.config.write_text(text)

    def start(self) -> None:
        add = self.run.add_client
        light = {"topic": ORDERS, "without": self.run.without, "state": False, "largest": 6_000}
        self.publishers = [add("orderer", program("publisher"), 0, batch=2, **light)]
        self.subscribers = [add("order-reader", program("subscriber"), 1, topic=ORDERS)]
        sound = {"topic": ORDERS, "group": "sound", "reliable": True}
        self.worker = add("order-worker", program("worker"), 2, ordered=False, **sound)
        broken = {"topic": JOBS, "group": GROUP, "failing_percent": 100, "max_attempts": 1}
        self.broken = add("broken-worker", program("worker"), 1, ordered=False, **broken)
        self.sharer = add(
            "sharer", program("sharer"), 0, topic=READINGS, burst=BURST, troubles=TROUBLES
        )
        with self.run.outage(self.run.clients):  # so many starts at once occupy a small machine
            wait_for(lambda: all(each.events() for each in self.run.clients), "the clients' start")
            self.run.wait_for_progress()

    def faults(self) -> Mapping[str, Fault]:
        return {"fill": self._fill, "fail": self._fail, "flood": self._flood}

    def _fill(self, _: Run) -> None:
        self._cause("fill", lambda: self._warns("filling", FULL), "a full topic")

    def _fail(self, _: Run) -> None:
        self._cause("fail", lambda: self._warns("group-blocked", GROUP), "a full room for letters")

    def _flood(self, run: Run) -> None:
        def evicted() -> int:
            with run.cluster.relays[0].client() as client:
                return sum(each.floor_seq for each in client.heads(topic_namespace(FLOODED)))

        before = evicted()
        self._cause("flood", lambda: evicted() > before, "an eviction")
        (self.sharer.home / "flood").unlink()

    def _cause(self, trouble: str, is_there: Callable[[], bool], what: str) -> None:
        """Begin a trouble, and return when the others have got what was due while it lasts."""
        (self.sharer.home / trouble).touch()
        wait_for(is_there, what, every_s=1)
        self.run.note("trouble", what=what)
        self.run.wait_for_progress()

    def _warns(self, check: str, name: str) -> bool:
        problems = (each for relay in self.run.cluster.relays for each in relay.health()[1])
        return any(each["check"] == check and name in each["text"] for each in problems)

    def stop(self) -> None:
        self.sharer.ask_to_stop()
        super().stop()
        wait_for(lambda: not self.sharer.runs, "the end of the last burst")

    def findings(self) -> list[Finding]:
        due = [x for x in self._jobs(self.run.history()) if not x.until]
        promise = "every job of a healthy topic is finished"
        return super().findings() + [
            Finding(promise, f"{len(due)} are not", [x.since]) for x in due[:1]
        ]

    def verdicts(self, history: Sequence[Event]) -> Iterator[Finding]:
        if errors := of_kind(history, "error"):
            what = f"{len(errors)} calls failed, the first with: {errors[0]['text']}"
            yield Finding("no healthy topic is refused", what, with_faults(errors[:1], history))

    def _jobs(self, history: Sequence[Event]) -> Iterator[progress.Wait]:
        names = [each.name for each in self.publishers]
        return progress.deliveries(history, names, self.worker.name, what="a job", got="finished")

    def waits(self, history: Sequence[Event]) -> Iterator[progress.Wait]:
        yield from self.waits_for_messages(history)
        yield from self._jobs(history)
        yield from progress.answers(history, self.sharer.name, "a burst", "sending", "stored")

    def summary(self) -> str:
        bursts = len(of_kind(self.sharer.events(), "stored"))
        failed = len(of_kind(self.broken.events(), "failed"))
        return f"{bursts:,} bursts, {failed:,} failed jobs; {super().summary()}"


WORKLOAD = Isolation
