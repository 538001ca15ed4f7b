"""A key runs in one worker, and a repeat is marked, with slow handlers; needs `make npm`.

Its faults include no split and no timeout, so nothing excuses a breach. With ``--upgrade`` one more
worker runs the last release, and these two promises count once all relays are upgraded.
"""

import signal
import time
import tomllib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path

from forked import run_command

from luxrelay import Client, Group, connect

from .. import key_laws
from ..clients import program
from ..events import Event, Finding, of_kind, with_faults
from ..faults import bring_back, stop_as_planned
from ..relays import Relay, StuckError, wait_for
from ..workload import Run, Workload

TOPIC = "/history/1/changes"
GROUP = "feed"
IN_NODE = ("node", str(Path(__file__).parents[1] / "programs" / "slow_worker.mjs"))
HANDLER = {"slots": 4, "slow_every_s": 2.5, "slow_s": (1, 3, 6, 13), "failing_every": 97}
"""The longest job outlasts a lease without a connection."""


class Leases(Workload):
    """One sender, so that a key also runs alone while the group is ordered by sender."""

    topics = (TOPIC,)
    common_faults = False
    meets_every_fault = True

    def start(self) -> None:
        self.workers = []
        self._add_worker("python", program("slow_worker"))
        self._add_worker("node", IN_NODE)
        if release := self.run.cluster.relays[0].source:
            self._add_worker("release", ["env", f"PYTHONPATH={release}", *program("slow_worker")])
        self.feeder = self.run.add_client("feeder", program("feeder"), 0, topic=TOPIC, keys=24)
        for each in self.workers:
            self._wait_for_job(each)

    def _add_worker(self, kind: str, command: Sequence[str]) -> None:
        number = len(self.run.clients)
        settings = {"topic": TOPIC, "group": GROUP, **HANDLER}
        self.workers.append(
            self.run.add_client(f"{kind}-{number}", command, number % 3, **settings)
        )

    def _wait_for_job(self, worker) -> None:
        wait_for(
            lambda: of_kind(worker.events(last_run=True), "started"), f"a job of {worker.name}"
        )

    def faults(self):
        return {
            "coordinator-stop": self._stop_coordinator,
            "coordinator-kill": self._kill_coordinator,
            "coordinator-freeze": self._freeze_coordinator,
            "relay-stop": self._stop_other_relay,
            "reset": self._reset,
            "setting": self._change_settings,
            "join": self._join,
            "worker-stop": self._stop_worker,
            "worker-kill": self._kill_worker,
        }

    def _row(self, relay: Relay) -> dict:
        with suppress(OSError):
            return next((x for x in relay.get("/v1/groups")["groups"] if x["topic"] == TOPIC), {})
        return {}

    def _coordinator(self) -> Relay:
        relays, found = self.run.cluster.relays, []
        ids = {each: each.get("/v1/limits")["peerId"] for each in relays}

        def is_known() -> bool:
            found[:] = [x for x in relays if self._row(x).get("coordinator") == ids[x]]
            return len(found) == 1

        wait_for(is_known, "one coordinator", every_s=0.5)
        return found[0]

    def _away(self, run: Run, relay: Relay) -> None:
        time.sleep(run.rng.uniform(1, 8))
        bring_back(run, relay)

    def _stop_coordinator(self, run: Run) -> None:
        stop_as_planned(run, relay := self._coordinator())
        self._away(run, relay)

    def _stop_other_relay(self, run: Run) -> None:
        coordinator = self._coordinator()
        relay = run.rng.choice([x for x in run.cluster.relays if x is not coordinator])
        stop_as_planned(run, relay)
        self._away(run, relay)

    def _kill_coordinator(self, run: Run) -> None:
        relay = self._coordinator()
        run.note("kill", relay=relay.name)
        relay.end()
        self._away(run, relay)

    def _freeze_coordinator(self, run: Run) -> None:
        relay = self._coordinator()
        run.note("pause", relay=relay.name)
        relay.send_signal(signal.SIGSTOP)
        time.sleep(run.rng.uniform(2, 12))
        run.note("resume", relay=relay.name)
        relay.send_signal(signal.SIGCONT)
        relay.wait_ready()

    def _reset(self, run: Run) -> None:
        relay = run.rng.choice(run.cluster.relays)
        admin = tomllib.loads(relay.config.read_text())["gateway"]["admin_listen"]
        token = relay.command(
            "node", "token", "new", f"operator-{time.time_ns()}", "--scope", "admin"
        ).stdout
        words = "group", "reset", TOPIC, GROUP, "--to", "earliest", "--gateway", admin
        run.note("resetting", relay=relay.name)
        done = run_command(*words, variables={"LUXRELAY_TOKEN": token.strip()})
        run.note("reset")
        if done.returncode:
            raise StuckError(f"the reset has failed: {done.stderr[-600:]}")
        time.sleep(key_laws.QUEUED_S)

    def _change_settings(self, run: Run) -> None:
        relay = run.rng.choice(run.cluster.relays)
        wait_s = run.rng.choice((30, 40, 50))
        with Client(connect(relay.url, relay.token)) as client:
            for ordered in True, "key":
                run.note("setting", ordered=ordered, ack_wait_s=wait_s)
                group = Group(GROUP, ordered=ordered, ack_wait_s=wait_s)
                client.subscribe(TOPIC, group=group).close()
                time.sleep(run.rng.uniform(0.5, 3))

    def _join(self, run: Run) -> None:
        run.note("join")
        kind = run.rng.choice(("python", "node"))
        self._add_worker(kind, IN_NODE if kind == "node" else program("slow_worker"))
        self._wait_for_job(self.workers[-1])
        if len(self.workers) > 4:
            self._end(run, self.workers.pop())

    def _end(self, run: Run, worker) -> None:
        self._wait_for_job(worker)
        run.note("stop", client=worker.name)
        worker.send_signal(signal.SIGTERM)
        wait_for(lambda: not worker.runs, f"the end of {worker.name}")

    def _stop_worker(self, run: Run) -> None:
        self._end(run, worker := run.rng.choice(self.workers))
        worker.start()

    def _kill_worker(self, run: Run) -> None:
        worker = run.rng.choice(self.workers)
        run.note("kill", client=worker.name)
        worker.kill()
        worker.start()
        self._wait_for_job(worker)

    def stop(self) -> None:
        for each in (self.feeder, *self.workers):
            each.ask_to_stop()
        wait_for(lambda: not self.feeder.runs, "the feeder's end")

    def findings(self) -> list[Finding]:
        lags = [self._row(each).get("lag") for each in self.run.cluster.relays]
        history = self.run.history()
        finished = {each["number"] for each in of_kind(history, "finished")}
        found = [
            Finding("every job is finished", f"job {x['number']} is not", _story(history, x))
            for x in [x for x in of_kind(history, "sent") if x["number"] not in finished][:1]
        ]
        for event in key_laws.stale_ends(history):
            what = f"job {event['number']} of {event['key']} did"
            found.append(Finding("a key's newest job ends last", what, _story(history, event)))
        if lags != [0] * len(lags):
            found.append(Finding("progress reaches every relay", f"the lags are {lags}"))
        return found

    def verdicts(self, history: Sequence[Event]) -> Iterator[Finding]:
        for event, number in key_laws.overtakers(history):
            what = f"job {event['number']} began before {number} had ended"
            yield Finding("a key keeps its order", what, _story(history, event, number=number))
        upgraded_at = _upgraded_at(history)
        for promise, law in LAWS.items():
            for first, second in (pair for pair in law(history) if pair[1].at > upgraded_at):
                what = f"jobs {first['number']} at {first.who}, {second['number']} at {second.who}"
                yield Finding(promise, what, _story(history, first, second))

    def summary(self) -> str:
        history = self.run.history()
        starts = of_kind(history, "started")
        kinds = Counter(each.who.partition("-")[0] for each in starts)
        counts = {
            "jobs": len(of_kind(history, "sent")),
            **{f"runs in {kind}": count for kind, count in kinds.items()},
            "marked": sum(each["attempt"] > 1 for each in starts),
        }
        if upgraded_at := _upgraded_at(history):
            pairs = chain.from_iterable(law(history) for law in LAWS.values())
            counts["breaches beside the last release"] = sum(x.at < upgraded_at for _, x in pairs)
        return ", ".join(f"{count:,} {name}" for name, count in counts.items())


LAWS = {
    "a key runs in one worker": key_laws.overlaps,
    "a repeat is marked": key_laws.unmarked_repeats,
}


def _upgraded_at(history: Sequence[Event]) -> float:
    """Return when the first fault after an upgrade began; 0 without one."""
    faults = of_kind(history, "fault")
    if not faults or faults[0]["name"] != "upgrade":
        return 0.0
    return next((each.at for each in faults if each["name"] != "upgrade"), float("inf"))


def _story(history: Sequence[Event], *events: Event, number: int | None = None) -> list[Event]:
    numbers = {each["number"] for each in events} | {number} - {None}
    return with_faults([x for x in history if x.fields.get("number") in numbers], history)


WORKLOAD = Leases
