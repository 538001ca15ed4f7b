"""`Applications`: a user and a worker in Python and in Node, whose connections are harmed.

A workload says what stands between them and the relays, and has its faults.
"""

import secrets
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

from luxrelay.bus.model.groups import LEASE_S

from . import progress, promises
from .clients import program
from .events import Event, Finding, of_kind, with_faults
from .relays import wait_for
from .stored import stored_at
from .workload import Run, Workload

COMMANDS = {
    "python": program("application"),
    "node": ["node", str(Path(__file__).parent / "programs" / "application.mjs")],
}
USERS, WORKERS = ("python-user", "node-user"), ("node-worker", "python-worker")
"""Each user asks the worker in the same place."""
NAMES = (*USERS, *WORKERS)
"""Each reads the readings of the one before it."""
PREFIX = "/history/1/applications/"
CHAT, JOBS = f"{PREFIX}chat", f"{PREFIX}jobs"
TOKEN_S, READINGS, READING_BYTES = 10, 160, 4096
JOB_S, SLOTS = 1.5, 3
"""A worker does two jobs a second. The users submit more, so that both workers are needed."""
BACKOFF_S = 3
"""The longest pause of a client between two attempts to connect, in which it is away too."""


def readings(name: str) -> str:
    return f"{PREFIX}readings-{name}"


def requests(name: str) -> str:
    return f"{PREFIX}requests-{NAMES.index(name) % 2}"


def of_use(history: Sequence[Event], use: str) -> list[Event]:
    """Return the events of one kind of traffic, with the faults."""
    return [x for x in history if x.who == "faults" or x.fields.get("use") == use]


def repeated_jobs(history: Sequence[Event], away: Sequence[progress.Outage]) -> list[Finding]:
    """Return the jobs that ran again although their worker was back within the reservation."""
    long = [each for each in away if each.ended - each.began + BACKOFF_S > LEASE_S]
    starts: dict[str, list[Event]] = defaultdict(list)
    for event in of_kind(history, "started"):
        starts[event["word"]].append(event)
    repeats = [
        (first, again)
        for runs in starts.values()
        for first, again in pairwise(runs)
        # Its acknowledgement may have been under way when the outage began.
        if not any(
            first.who in x.clients and first.at < x.ended and x.began < again.at for x in long
        )
    ]
    if not repeats:
        return []
    word = repeats[0][0]["word"]
    story = with_faults([x for x in history if x.fields.get("word") == word], history)
    promise = "a job runs twice only if its worker was away for longer than the reservation"
    return [Finding(promise, f"{len(repeats)} ran again, such as {word}", story)]


class Applications(Workload):
    """Their receipts are of one relay, so the relays stay whole. Needs `make npm`."""

    topics = (
        CHAT,
        JOBS,
        f"{JOBS}/dead-letters",
        *map(readings, NAMES),
        *(requests(name) + suffix for name in USERS for suffix in ("", "/replies")),
    )
    common_faults = False
    meets_every_fault = True
    bound_s = 20

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._secret, self.clients = secrets.token_hex(32), {}
        self._absences: list[progress.Outage] = []
        self._issuer = {"iss": "https://history.example", "aud": "luxrelay"}
        (key_file := run.folder / "issuer.secret").touch(0o600)
        key_file.write_text(self._secret)
        for relay in run.cluster.relays:
            relay.set("gateway", jwt_issuer=self._issuer["iss"], jwt_audience=self._issuer["aud"])
            relay.set("gateway", jwt_algorithm="HS256", jwt_key_file=str(key_file))

    def gateways(self, name: str) -> list[str]:
        """Return the addresses at which an application reaches the relays."""
        raise NotImplementedError

    @contextmanager
    def away(self, names: Sequence[str]) -> Iterator[None]:
        """Record that these have no connection meanwhile, so that their requests may time out."""
        self._absences.append(absence := progress.Outage(names, time.monotonic()))
        yield
        absence.ended = time.monotonic()

    def start(self) -> None:
        for names in (WORKERS, USERS):
            for name in names:
                self._add(name)
            self._wait_until_told("opened", names)
        self._wait_until_told("replied", USERS)
        self._wait_until_told("started", WORKERS)

    def _add(self, name: str) -> None:
        language, role = name.split("-")
        # Only tokens of one subject can share a group.
        subject = name if role == "user" else "workers"
        claims = {"sub": subject, "scope": "read publish", "topic_prefixes": [PREFIX]}
        topics = {"chat": CHAT, "jobs": JOBS, "requests": requests(name)}
        topics |= {"readings": readings(name), "followed": readings(NAMES[NAMES.index(name) - 1])}
        self.clients[name] = self.run.add_client(
            name, COMMANDS[language], 0, role=role, gateways=self.gateways(name), topics=topics,
            claims=self._issuer | claims, secret=self._secret, token_s=TOKEN_S, job_s=JOB_S,
            slots=SLOTS, readings=READINGS, reading_bytes=READING_BYTES,
        )  # fmt: skip

    def _wait_until_told(self, kind: str, names: Sequence[str]) -> None:
        clients = [self.clients[name] for name in names]
        wait_for(
            lambda: all(of_kind(x.events(), kind) or not x.runs or x.crashes() for x in clients),
            f"'{kind}' of {' and '.join(names)}",
        )

    def stop(self) -> None:
        self.run.note("stop")
        for each in self.clients.values():
            each.ask_to_stop()
        self._wait_until_told("stopped", NAMES)

    def waits(self, history: Sequence[Event]) -> Iterator[progress.Wait]:
        chat, jobs, asking = (of_use(history, use) for use in ("chat", "jobs", "requests"))
        for user in USERS:
            yield from progress.answers(chat, user)
            yield from progress.answers(jobs, user)
            yield from progress.answers(asking, user, "a reply", "asked", "replied")
            yield from progress.deliveries(chat, USERS, user)
        yield from progress.deliveries(jobs, USERS, *WORKERS, what="a job's end", got="finished")
        # One worker could do most jobs, and so hide that the other has not come back.
        stop = next((x for x in history if x.who == "faults" and x.kind == "stop"), None)
        for worker in WORKERS:
            steps = [x for x in of_kind(history, "started", "limit") if x.who in {worker, "faults"}]
            slow = False  # then the users submit no more than one worker can do
            for since, until in pairwise([*(x for x in steps if not stop or x.at < stop.at), stop]):
                if not (slow := since.fields.get("bytes_per_s", slow)):
                    yield progress.Wait((worker,), "the next job", since, until)

    def findings(self) -> list[Finding]:
        history = self.run.history()
        found = self._check(of_use(history, "chat"), CHAT, USERS)
        found += self._check(of_use(history, "jobs"), JOBS, ())
        for sender, reader in zip(NAMES, (*NAMES[1:], NAMES[0]), strict=True):
            told = of_use(history, "readings")
            own = [x for x in told if x.fields.get("word", sender).startswith(sender)]
            found += self._check(own, readings(sender), [reader])
        return [*found, *self._unfinished(history)]

    def verdicts(self, history: Sequence[Event]) -> list[Finding]:
        return [*repeated_jobs(history, self._absences), *self._unanswered(history)]

    def _check(self, history: Sequence[Event], topic: str, readers: Sequence[str]) -> list[Finding]:
        stores = {each.name: stored_at(each, topic) for each in self.run.cluster.relays}
        found = promises.check(history, stores, readers)
        for name, store in stores.items():
            if twice := len(store) - len({each.word for each in store.values()}):
                found.append(Finding("a message is stored once", f"{twice} of {topic} at {name}"))
        return found

    def _unfinished(self, history: Sequence[Event]) -> Iterator[Finding]:
        jobs = of_use(history, "jobs")
        for wait in progress.deliveries(jobs, USERS, *WORKERS, got="finished"):
            if wait.until is None:
                story = with_faults([wait.since], history)
                yield Finding("every job is finished", f"{wait.since['word']} is not", story)
                return
        if letters := stored_at(self.run.cluster.relays[0], f"{JOBS}/dead-letters"):
            yield Finding("no job is a dead letter", f"{len(letters)} are")

    def _unanswered(self, history: Sequence[Event]) -> Iterator[Finding]:
        """Yield the requests that timed out although all could have been served meanwhile."""
        missed = [
            error
            for error in of_kind(of_use(history, "requests"), "error")
            if not any(
                error.who in x.clients and x.began < error.at < x.ended + self.bound_s
                for x in self._absences
            )
        ]
        if missed:
            what = f"{len(missed)} timed out, such as {missed[0]['word']}"
            story = with_faults(missed[:1], history)
            yield Finding("a request is answered unless a line is down", what, story)

    def summary(self) -> str:
        history = self.run.history()
        starts = of_kind(history, "started")
        counts = {
            "acknowledged": len(of_kind(history, "acknowledged")),
            "jobs": len(jobs := {each["word"] for each in starts}),
            "repeats": len(starts) - len(jobs),
            "replies": len(of_kind(history, "replied")),
            "requests timed out": len(of_kind(history, "error")),
        }
        return ", ".join(f"{count:,} {name}" for name, count in counts.items())
