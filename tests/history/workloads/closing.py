"""Three firms, whose relays are asked all the time which periods are complete. It runs alone.

The shipper has the cluster of relays 1 and 2, the carrier has relay 3 and the queue, and the third
firm lies in its marks. Each honest firm keeps one topic only briefly, so a long cut loses messages
at the sender and at the receiver. Senders' clocks are off by up to 25 s. With
``--without deletions`` the relays keep everything, so only a wipe may cause a loss.
"""

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count, product
from pathlib import Path
from random import Random

from mock_partner import MockPartner
from partner_lies import frame, mark, new_sender, now_ms, signed
from ports import held_port

from luxrelay.bus import topic_namespace
from luxrelay.client import Outgoing, Query
from luxrelay.errors import LuxRelayError
from luxrelay.node.core.resolved.values import AHEAD_MS

from .. import periods
from ..clients import program
from ..events import Event, Finding, of_kind
from ..faults import bring_back
from ..firms import FirmRelay, Firms
from ..links import Link
from ..periods import Acknowledged, Closed
from ..relays import StuckError, wait_for
from ..workload import Run, Workload
from .consortium import AWAY_S, CARRIER, SHIPPER

ORDERS, JOBS, QUOTES, SCANS = (f"/freight/1/{x}" for x in ("orders", "jobs", "quotes", "scans"))
PRIVATE = "/shipper/1/own"
BRIEF = {QUOTES: SHIPPER, SCANS: CARRIER}
"""The sites that keep a topic for `BRIEF_S`. Each message has its own lane, whose head outlasts it
and so shows that it was stored."""
BRIEF_S = 20
HONEST = ("shipper", "carrier")
SKEW_MS = 25_000
PERIOD_MS = 5_000


class ThreeFirms(Firms):
    """It stands in for `Cluster`. The carrier only dials, so each link has one known caller."""

    def __init__(self, folder: Path, *_: object, **__: object) -> None:
        super().__init__(folder, front=lambda _: held_port())
        self.variables: dict[str, str] = {}
        self._links: dict[tuple[int, int], Link] = {}
        self.found("shipper", 2, listed=False)
        self.found("carrier")
        self.steward("add", "shipper", *(self._address(2, site) for site in SHIPPER))
        for site, relay in enumerate(self.relays):
            relay.name = f"relay-{site + 1}"
            if site in SHIPPER:
                relay.set("gossip", peers=[self._address(site, 1 - site)], outbound_target=0)
                relay.set("sync", peers=[])  # a catch-up would get around a cut

    def _address(self, caller: int, site: int) -> str:
        link = self._links[caller, site] = Link((relay := self.relays[site]).ports[0])
        return f"/ip4/127.0.0.1/tcp/{link.port}/p2p/{relay.peer_id}"

    def gateways(self, site: int) -> list[str]:
        return [self.relays[site].gateway]

    def site_of(self, address: str) -> int | None:
        return next((n for n, x in enumerate(self.relays) if address.endswith(x.gateway)), None)

    def links_between(self, sites: Sequence[int]) -> list[Link]:
        return [x for (one, other), x in self._links.items() if (one in sites) != (other in sites)]

    def start(self, *relays: FirmRelay) -> None:
        super().start(*relays or self.relays)

    def close(self) -> None:
        super().close()
        for link in self._links.values():
            link.close()


class Closing(Workload):
    """Writers ask for one receipt, so a lost disk loses messages too."""

    network = ThreeFirms
    common_faults = False
    meets_every_fault = True

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self.firms, self.relays, self.liar = run.cluster, run.cluster.relays, MockPartner(1)
        self.firms.steward("add", "liar", self.liar.address)
        self._deletes = "deletions" not in run.without
        queue = {"queue_groups": ["drivers"], "quota_bytes": 2**20} if self._deletes else {}
        brief = {"ttl_ms": 1000 * BRIEF_S} if self._deletes else {}
        for site, relay in enumerate(self.relays):
            relay.carry(ORDERS)
            relay.carry(JOBS, **(queue if site in CARRIER else {}))
            for topic, sites in BRIEF.items():
                relay.carry(topic, **(brief if site in sites else {}))
        self.messages, self.closed = list[Acknowledged](), list[Closed]()
        self._words: dict[bytes, str] = {}
        """By lane, of the brief topics."""
        self._closed_ms: dict[tuple[str, str], int] = {}
        self._last: dict[tuple[str, str], object] = {}
        self._whole: dict[tuple[int, bytes], set[str]] = {}
        """The words that were read of each lane, by the relay's process."""
        self._writers = {each.name: each.client() for each in self.relays}
        self._wiped_at: dict[str, float] = {}
        self._stopped, self._over = threading.Event(), threading.Event()
        self._threads, self._tasks, self._lies = ThreadPoolExecutor(8), [], 0

    def _topics(self, relay: FirmRelay) -> list[str]:
        return [ORDERS, JOBS, *BRIEF, *[PRIVATE] * (relay is not self.relays[2])]

    def start(self) -> None:
        self._recorded_ms = now_ms()
        """From then on every relay has kept records, so no period may be unknown."""
        rules = {"group": "drivers", "ordered": False, "reliable": True}
        self.worker = self.run.add_client("driver", program("worker"), 2, topic=JOBS, **rules)
        self._repeat(partial(self._lie, Random(self.run.seed)), 0.7, self._over)
        for relay in self.relays:
            self.liar.visit(relay.direct)
            rng, numbers = Random(f"{self.run.seed} {relay.name}"), count(1)
            self._repeat(partial(self._write, relay, rng, numbers, {}), 0.5, self._stopped)
            self._repeat(partial(self._ask, relay), 8, self._over)
        wait_for(lambda: self._raise_errors() or (self._finished() and self._last), "the first job")

    def _repeat(self, step: Callable[[], None], pause_s: float, until: threading.Event) -> None:
        def repeat() -> None:
            while not until.wait(pause_s):
                with suppress(LuxRelayError):  # the relay is down, or refills
                    step()

        self._tasks.append(self._threads.submit(repeat))

    def _write(self, relay: FirmRelay, rng: Random, numbers: Iterator[int], lanes: dict) -> None:
        topic, word = rng.choice(self._topics(relay)), f"{relay.name}.{next(numbers)}"
        skew_ms = 0 if topic in BRIEF else rng.randint(-SKEW_MS, SKEW_MS)
        key, seq, skew_ms = lanes.pop(topic, None) or (new_sender(), 1, skew_ms)
        size = 20_000 if topic == JOBS else rng.choices((20, 70_000), (9, 1))[0]
        payload = f"{word} ".encode() + rng.randbytes(size)
        header = signed(topic, payload, key, seq=seq, timestamp=now_ms() + skew_ms).header
        self._words[header.namespace_id] = word
        sent = Outgoing(header=header.encode(), blob=payload, parent=topic_namespace(topic))
        (receipt,) = self._writers[relay.name].publish([sent])
        if receipt.stored:
            self.messages.append(Acknowledged(relay.name, topic, header.timestamp, word))
            if topic not in BRIEF and rng.random() < 0.9:
                lanes[topic] = key, seq + 1, skew_ms

    def _lie(self, rng: Random) -> None:
        relay, time_ms = rng.choice(self.relays), rng.choice((0, now_ms(), 2**63))
        sources = "liar", *HONEST, *(each.peer_id for each in self.relays)
        lost = rng.sample(("**", ORDERS, JOBS, PRIVATE), rng.randrange(3))
        lies = (
            mark(sources, time_ms, lost, behind=rng.random() < 0.5, yours_ms=rng.randrange(2)),
            frame([signed(ORDERS, b"late", timestamp=now_ms() - 600_000)]),
        )
        self._lies += self.liar.call(relay.direct, rng.choices(lies, (9, 1))[0], 2.0) is not None

    def _ask(self, relay: FirmRelay) -> None:
        """Record the periods that have closed since the last call."""
        pid = relay.pid
        with relay.application() as client:
            for topic in self._topics(relay):
                ask = partial(client.resolved, topic, members=None if topic == PRIVATE else HONEST)
                key, answers = (relay.name, topic), []
                self._last[key] = latest = ask(now_ms() - PERIOD_MS)
                since_ms = max(latest.known_since_ms, self._closed_ms.get(key, 0))
                for start in range(since_ms, (latest.resolved_ms or 0) - PERIOD_MS, PERIOD_MS):
                    self._last[key] = answer = ask(start, start + PERIOD_MS)
                    if answer.state == "unknown" and start < self._recorded_ms:
                        continue
                    if answer.state not in {"complete", "lost"}:
                        break
                    answers.append((range(start, start + PERIOD_MS), answer))
                had = self._had(relay, topic) if answers else ()
                # The carrier's queue deletes its own finished jobs, whether or not they crossed.
                deletes = self._deletes and (topic in BRIEF or topic == JOBS)
                for period, answer in answers if relay.pid == pid else ():
                    may_lose = deletes or bool(self._wiped_at)
                    self.closed.append(Closed(*key, period, answer, had, may_lose))
                    self._closed_ms[key] = period.stop

    def _had(self, relay: FirmRelay, topic: str) -> set[str]:
        words, pid = set[str](), relay.pid
        with relay.client() as client:
            heads = [each for each in client.heads(topic_namespace(topic)) if each.latest_seq]
            if topic in BRIEF:
                return {self._words[each.namespace_id] for each in heads}
            for head in (each for each in heads if each.namespace_id in self._words):
                known = self._whole.setdefault((pid, head.namespace_id), set())
                if len(known) < head.latest_seq:  # this process also carries the relays' links
                    stored = client.messages(Query(namespace_id=head.namespace_id))
                    known |= {x.payload.partition(b" ")[0].decode() for x in stored if x.payload}
                words |= known
        if topic == JOBS and relay is self.relays[2]:
            return words | self._finished(self._wiped_at.get(relay.name, 0))
        return words

    def _finished(self, since: float = 0) -> set[str]:
        return {x["word"] for x in of_kind(self.worker.events(), "finished") if x.at > since}

    def faults(self):
        faults = {
            "kill": self._kill,
            "wipe-in-cluster": lambda: self._wipe(SHIPPER),
            "wipe-lone": lambda: self._wipe(CARRIER),
            "cut": lambda: self._last_cut([self.run.rng.randrange(3)], AWAY_S),
            "long-cut": lambda: self._last_cut(CARRIER, 2 * BRIEF_S),
            "kill-in-cut": self._kill_in_cut,
        }
        # A wiped relay knows nothing of the time before, so periods must close between the faults.
        return {name: lambda _, x=x: (x(), self._until_closed()) for name, x in faults.items()}

    def _kill(self) -> None:
        relay = self.run.rng.choice(self.relays)
        self.run.note("kill", relay=relay.name)
        relay.end()
        time.sleep(AWAY_S / 2)
        bring_back(self.run, relay)

    @contextmanager
    def _cut(self, sites: Sequence[int]) -> Iterator[None]:
        links, silently = self.firms.links_between(sites), self.run.rng.random() < 0.5
        self.run.note("cut", sites=[each + 1 for each in sites], silently=silently)
        for link in links:
            link.cut(silently=silently)
        yield
        self.run.note("heal")
        for link in links:
            link.heal()

    def _last_cut(self, sites: Sequence[int], seconds: float) -> None:
        with self._cut(sites):
            time.sleep(seconds)

    def _kill_in_cut(self) -> None:
        with self._cut(CARRIER):
            time.sleep(BRIEF_S + AWAY_S)
            self._kill()

    def _wipe(self, sites: Sequence[int]) -> None:
        """After a cut, so that the disk has the only copy of some messages."""
        relay = self.relays[site := self.run.rng.choice(sites)]
        with self._cut([site]):
            time.sleep(AWAY_S)
            self.run.note("wipe", relay=relay.name)
            relay.end()
            self._wiped_at[relay.name] = time.monotonic()
            relay.wipe()
        bring_back(self.run, relay)
        if not relay.peers():  # it does not vouch for its first minute
            time.sleep(AHEAD_MS / 1000)
        self._recorded_ms = now_ms()

    def _raise_errors(self) -> None:
        for task in self._tasks:
            if task.done():
                task.result()

    def _open(self, time_ms: int) -> list[tuple[str, str]]:
        self._raise_errors()
        keys = (key for x in self.relays for key in product([x.name], self._topics(x)))
        return [key for key in keys if self._closed_ms.get(key, 0) <= time_ms]

    def _until_closed(self) -> None:
        if self.run.rng.random() < 0.5:
            ended_ms = now_ms()
            try:
                wait_for(lambda: not self._open(ended_ms), "the closing of the fault's periods")
            except StuckError as error:
                last = {key: self._last.get(key) for key in self._open(ended_ms)}
                raise StuckError(f"{error}: {last}") from None

    def stop(self) -> None:
        self._stopped.set()

    def findings(self) -> list[Finding]:
        still_open = self._open(max(each.timestamp for each in self.messages))
        found = [Finding("each period closes", f"{x}: {self._last.get(x)}") for x in still_open]
        if not found and (left := self._had(self.relays[0], JOBS) - self._finished()):
            found.append(Finding("a queue runs each job that a partner has", f"{sorted(left)}"))
        return found

    def verdicts(self, _: Sequence[Event]) -> Iterator[Finding]:
        yield from periods.check(self.closed, self.messages)

    def summary(self) -> str:
        states = Counter(each.answer.state for each in self.closed)
        reasons = Counter(x for y in self.closed for x in {z.reason for z in y.answer.losses})
        lacking = sum(len(each.lacking(self.messages)) for each in self.closed)
        return (
            f"{len(self.messages):,} acknowledged, {states['complete']:,} periods complete, "
            f"{states['lost']:,} with losses {dict(reasons)} that lack {lacking:,} messages, "
            f"{len(self._finished()):,} jobs, {self._lies:,} lies"
        )

    def close(self) -> None:
        self._stopped.set()
        self._over.set()
        self._threads.shutdown()
        for each in (self.liar, *self._writers.values()):
            each.close()


WORKLOAD = Closing
