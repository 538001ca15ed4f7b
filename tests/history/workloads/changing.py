"""Three firms make planned changes under traffic, while a job at each closes every period.

Its "faults" are the manual's procedures, and it runs the commands that `luxrelay` prints, in their
order. The steward signs some of its changes only after the next procedure. Each period must be
complete, and lack no message. In the end each firm proves the whole time. It runs alone.
"""

import re
import shlex
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from random import Random

from forked import run_command
from partner_lies import new_sender, now_ms, signed
from ports import held_port, held_ports

from luxrelay.bus import topic_namespace
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.client import Outgoing, Query
from luxrelay.errors import LuxRelayError
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.node.net.addresses import peer_text

from .. import periods
from ..events import Event, Finding
from ..firms import SHARED, FirmRelay, Firms
from ..periods import Acknowledged, Closed
from ..relays import PATIENCE_S, StuckError, wait_for
from ..workload import Run, Workload

ORDERS, QUOTES, SCANS = "/freight/1/orders", "/freight/north/quotes", "/scans/1/all"
WIDE = SHARED, "/scans/**"
FIRMS = frozenset({"shipper", "north", "south"})
PERIOD_MS = 10_000


class ChangingFirms(Firms):
    """It stands in for `Cluster`. South is not in the roster at first."""

    def __init__(self, folder: Path, *_: object, **__: object) -> None:
        super().__init__(folder, WIDE)
        self.variables: dict[str, str] = {}
        self.clusters = {
            "shipper": self.found("shipper", 2, share=WIDE),
            "north": self.found("north"),
            "south": self.found("south", listed=False),
        }

    def site_of(self, _: str) -> None:
        return None

    def start(self, *relays: FirmRelay) -> None:
        super().start(*relays or self.relays[:-1])


class Changing(Workload):
    """The first relay of each firm keeps its store, and has the job."""

    network = ChangingFirms
    common_faults = False
    meets_every_fault = True

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self.firms, self.clusters = run.cluster, run.cluster.clusters
        self.shippers = self.clusters["shipper"]
        self.messages: list[tuple[Acknowledged, frozenset[str]]] = []
        """Each with the firms that it was shared with."""
        self.closed: list[tuple[str, Closed]] = []
        self._readers = {ORDERS: FIRMS, QUOTES: FIRMS, SCANS: frozenset({"shipper"})}
        self._whole: dict[tuple[str, str], dict[bytes, str]] = {}
        """The word of each lane that was read, by firm and topic."""
        self._all_since_ms, self._proven = 0, set()
        self._quiet: set[str] = set()
        self._closed_ms: dict[str, int] = {}
        self._holders: dict[str, set[str]] = {}
        """The sources that each firm's job last waited for."""
        self._chores: list[Sequence[str]] = []
        """The steward's commands that it has not run yet."""
        self._stopped, self._over = threading.Event(), threading.Event()
        self._threads, self._tasks, self._numbers = ThreadPoolExecutor(32), [], count(1)

    def start(self) -> None:
        wait_for(lambda: self.clusters["north"][0].link_to(self.shippers[0]) == "live", "a link")
        with self.shippers[0].application() as client:
            for topic in self._readers:  # a bare header can follow only a message with the name
                client.publish(topic, b"first")
        self._readers |= dict.fromkeys((ORDERS, QUOTES), FIRMS - {"south"})
        for firm in "shipper", "north":
            self._begin(firm)
        wait_for(lambda: len(self.messages) > 10, "the first messages", 60)
        (south,) = self.clusters["south"]
        self._sign("add", "south", south.address)
        self.firms.start(south)
        wait_for(lambda: all(south.link_to(x) == "live" for x in self.firms.relays[:-1]), "links")
        self._readers |= dict.fromkeys((ORDERS, QUOTES), FIRMS)
        self._all_since_ms = now_ms()
        self._begin("south")

    # The applications.

    def _begin(self, firm: str) -> None:
        self._closed_ms[firm] = now_ms()
        self._repeat(partial(self._close_period, firm), 1, self._over)
        for relay in self.clusters[firm]:
            self._write_to(firm, relay)

    def _repeat(self, step: Callable[[], None], pause_s: float, until: threading.Event) -> None:
        def repeat() -> None:
            while not until.wait(pause_s):
                with suppress(LuxRelayError):  # the relay restarts, or is retired
                    step()

        self._tasks.append(self._threads.submit(repeat))

    def _write_to(self, firm: str, relay: FirmRelay) -> None:
        rng = Random(f"{self.run.seed} {relay.name}")
        self._repeat(partial(self._write, firm, relay, rng), 0.7, self._stopped)

    def _write(self, firm: str, relay: FirmRelay, rng: Random) -> None:
        topic, word = rng.choice(sorted(self._readers)), f"{relay.name}.{next(self._numbers)}"
        if topic in self._quiet or not relay.runs:
            return
        before, size = self._readers[topic], rng.choices((20, 70_000), (19, 1))[0]
        payload, dated_ms = f"{word} ".encode() + bytes(size), now_ms() + rng.randint(-9000, 9000)
        header = signed(topic, payload, new_sender(), timestamp=dated_ms).header
        sent = Outgoing(header=header.encode(), blob=payload, parent=topic_namespace(topic))
        if topic == SCANS and firm not in before:
            return  # its relay does not carry the topic
        with relay.client() as client:
            (receipt,) = client.publish([sent])
        if receipt.stored:
            readers = before & self._readers[topic]
            message = Acknowledged(relay.name, topic, dated_ms, word)
            self.messages.append((message, readers if firm in readers else frozenset({firm})))

    def _close_period(self, firm: str) -> None:
        relay, since_ms = self.clusters[firm][0], self._closed_ms[firm]
        period = range(since_ms, since_ms + PERIOD_MS)
        with relay.application() as client:
            answer = client.resolved("**", period.start, period.stop, timeout_s=5)
        self._holders[firm] = {each.source for each in answer.holders}
        if answer.state != "open":
            topics = [x for x, firms in self._readers.items() if x != SCANS or firm in firms]
            had = {topic: self._had(firm, relay, topic) for topic in topics}
            closed = (Closed(relay.name, x, period, answer, had[x], False) for x in topics)
            self.closed += [(firm, each) for each in closed]
            self._closed_ms[firm] = period.stop

    def _wait_for_whole_period(self, what: str) -> None:
        """Return when each firm has closed a period that has not begun yet."""
        end_ms = now_ms() + 2 * PERIOD_MS
        wait_for(lambda: min(self._closed_ms.values()) >= end_ms, f"a closed period {what}")

    def _wait_for_marks(self) -> None:
        """Return when each firm's resolved time shows that it has heard all relays since now."""
        until_ms = now_ms() - LIVE_TOLERANCE_MS + 5000
        for relay, *_ in self.clusters.values():
            with relay.application() as client:
                client.resolved("**", until_ms - 1, until_ms, timeout_s=PATIENCE_S)

    def _had(self, firm: str, relay: FirmRelay, topic: str) -> set[str]:
        known = self._whole.setdefault((firm, topic), {})
        with relay.client() as client:
            for lane in {x.namespace_id for x in client.heads(topic_namespace(topic))} - {*known}:
                for each in (x for x in client.messages(Query(namespace_id=lane)) if x.payload):
                    known[lane] = each.payload.partition(b" ")[0].decode()
        return set(known.values())

    # The operators and the steward.

    def _run(self, *words: object) -> str:
        self.run.note("command", words=shlex.join(map(str, words)))
        done = run_command(*words, timeout=2 * PATIENCE_S)
        if done.returncode:
            raise StuckError(f"{words} failed: {done.stdout} {done.stderr}")
        return done.stdout

    def _follow(self, advice: str) -> None:
        """Run the printed commands for the shipper; a relay restarts when `can-stop` says yes."""
        for line in re.findall(r"(?m)^  luxrelay (.*)$", advice):
            words = ["shipper" if each == "MEMBER" else each for each in shlex.split(line)]
            relay = next((x for x in self.shippers if str(x.config) in words), None)
            if words[0] == "consortium":
                self._chores.append(words[1:])
            elif words[0] == "node":
                relay.launch()
            elif words[1] == "can-stop":
                self._run(*words, "--wait-s", PATIENCE_S)
                self._restart(relay)
            else:
                self._run(*words)

    def _restart(self, relay: FirmRelay) -> None:
        self.run.note("restart", relay=relay.name)
        relay.end(signal.SIGTERM), relay.launch(), relay.wait_ready()

    def _can_stop(self, relay: FirmRelay) -> str:
        waiting = "--replicas", len(self.shippers) - 1, "--wait-s", PATIENCE_S
        return self._run("cluster", "can-stop", "--config", relay.config, *waiting)

    def _sign(self, *words: str, meanwhile: Callable[[], object] = tuple) -> None:
        self._run("consortium", *words, "--roster", self.firms.roster)
        meanwhile()
        self.firms.hand_to(self.shippers[0])
        self.firms.wait_for_version(*(each for each in self.firms.relays if each.runs))

    def _finish_chores(self) -> None:
        while self._chores:
            self._sign(*self._chores.pop(0))

    def faults(self):
        procedures = {
            "add-relay": self._add_relay,
            "remove-relay": self._remove_relay,
            "replace-disk": self._replace_disk,
            "add-topic": self._add_topic,
            "absent-member": self._add_absent_member,
            "share": self._change_share,
            "limit": self._limit,
        }

        def perform(procedure: Callable[[], None], _: Run) -> None:
            is_late = bool(self._chores)
            procedure()
            if is_late or self.run.rng.random() < 0.5:
                self._finish_chores()
            self._raise_errors()

        return {name: partial(perform, each) for name, each in procedures.items()}

    def _add_relay(self) -> None:
        if len(self.shippers) > 2:
            return
        ports, home = held_ports(5), self.firms.folder / "shipper"
        advice = self._run("cluster", "add", "--dir", home, "--port", ports[3])
        relay = FirmRelay(home / re.search(r"relay-\d+", advice)[0], ports, self.firms.token)
        self.shippers.append(relay), self.firms.relays.append(relay)
        self._follow(advice)
        relay.wait_ready()
        self._write_to("shipper", relay)

    def _remove_relay(self) -> None:
        self._add_relay()
        self._finish_chores()
        self._follow(self._can_stop(relay := self.shippers[1]))
        relay.end(signal.SIGTERM), self.shippers.remove(relay), self.firms.relays.remove(relay)
        self._follow(
            self._run("cluster", "remove", relay.folder.name, "--dir", relay.folder.parent)
        )

    def _replace_disk(self) -> None:
        self._follow(self._can_stop(relay := self.shippers[-1]))
        relay.end(signal.SIGTERM), relay.wipe(), self.firms.start(relay)

    def _add_topic(self) -> None:
        topic = f"/shipper/1/{next(self._numbers)}"
        for relay in self.shippers:
            relay.carry(topic)
        for relay in self.shippers:
            self._can_stop(relay), self._restart(relay)

    def _add_absent_member(self) -> None:
        name, peer = f"east{next(self._numbers)}", peer_text(peer_id_of(self.run.rng.randbytes(32)))
        self._sign("add", name, f"/ip4/127.0.0.1/tcp/{held_port()}/p2p/{peer}")
        wait_for(lambda: all(x == {name} for x in self._holders.values()), f"a wait for {name}")
        self._sign("remove", name)

    def _change_share(self) -> None:
        """North shares the scans for a while. Their publishers stop before it narrows its share."""
        (north,), before = self.clusters["north"], self._readers[SCANS]
        north.set("consortium", share=WIDE), self._restart(north)
        wait_for(lambda: all(north.link_to(x) == "live" for x in self.shippers[:1]), "the link")
        self._readers[SCANS] = before | {"north"}
        self._wait_for_whole_period("with the scans")
        self._quiet.add(SCANS)
        quiet_ms = now_ms() + 15_000
        wait_for(lambda: min(self._closed_ms.values()) > quiet_ms, "the last scans' period")
        self._readers[SCANS] = before
        north.set("consortium", share=[SHARED]), self._restart(north)
        self._wait_for_marks()
        self._quiet.clear()

    def _limit(self) -> None:
        """Limit a pattern while all three firms publish to it, and lift the limit again."""
        self._wait_for_marks()
        limited = partial(self._readers.update, {QUOTES: FIRMS - {"south"}})
        self._sign("limit", "/freight/north/**", "--to", "shipper", "north", meanwhile=limited)
        self._wait_for_whole_period("under the limit")
        self._sign("limit", "/freight/north/**", "--lift")
        self._readers[QUOTES] = FIRMS

    # The end.

    def _raise_errors(self) -> None:
        for task in self._tasks:
            if task.done():
                task.result()

    def stop(self) -> None:
        self._finish_chores()
        self._stopped.set()

    def findings(self) -> list[Finding]:
        self._raise_errors()
        last_ms = max(message.timestamp for message, _ in self.messages)
        behind = {firm: ms for firm, ms in self._closed_ms.items() if ms <= last_ms}
        found = [Finding("each period closes", f"{x} is at {ms}") for x, ms in behind.items()]
        return found or [
            x for firm in sorted(FIRMS - self._proven) for x in self._prove(firm, last_ms)
        ]

    def _prove(self, firm: str, last_ms: int) -> Iterator[Finding]:
        """The export of all orders since the last firm joined verifies against every firm."""
        period = "--since", self._all_since_ms, "--until", last_ms + 1, "--wait", 0
        token = self.firms.folder / "shipper" / "app.token"
        relay = "--gateway", self.clusters[firm][0].url, "--token-file", token
        done = run_command("prove", ORDERS, *period, *relay, timeout=2 * PATIENCE_S)
        orders = (x for x, _ in self.messages if x.topic == ORDERS and x.timestamp >= period[1])
        is_whole = all(f"{x.word} ".encode().hex() in done.stdout for x in orders)
        if done.returncode or not is_whole or done.stderr.count("--stored-by") != len(FIRMS):
            yield Finding("planned work leaves a period provable", f"{firm}: {done.stderr}")
        else:
            self._proven.add(firm)

    def verdicts(self, _: Sequence[Event]) -> Iterator[Finding]:
        for firm in sorted(FIRMS):
            closed = [each for asker, each in self.closed if asker == firm]
            yield from periods.check(closed, [x for x, firms in self.messages if firm in firms])
            for each in (x for x in closed if x.topic == ORDERS and not x.answer.complete):
                yield Finding("planned work leaves a period complete", f"{firm}: {each.answer}")

    def summary(self) -> str:
        answers = [each.answer for _, each in self.closed if each.topic == ORDERS]
        complete = sum(each.complete for each in answers)
        closed = f"{complete} of {len(answers)} periods complete"
        return f"{len(self.messages):,} acknowledged, {closed}, proven at {len(self._proven)} firms"

    def close(self) -> None:
        self._stopped.set()
        self._over.set()
        self._threads.shutdown()


WORKLOAD = Changing
