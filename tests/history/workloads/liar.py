"""One of three listed relays lies, while the other faults go on; needs `make npm`.

Each fault begins with new lies, and with a publisher and two subscribers that start again at the
liar. The last lie outlasts the faults: it withholds the end of every lane from all subscribers.
The relay behind the liar's gateway is honest to its peers, and the publishers keep their files.
"""

import asyncio
import threading
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from random import Random

from tests.lies.forwarder import Forwarder
from tests.lies.lies import LIES

from .. import progress
from ..clients import Client, program
from ..events import Event, Finding, of_kind, with_faults
from ..faults import FAULTS, restart_client
from ..relays import wait_for
from ..workload import Fault, Run
from .messages import Messages
from .node import COMMAND

SITE = 2
TOPIC, PATTERN = "/history/1/liar", "/history/*/liar"
SOME, ALL = slice(3, 6), slice(1, None)
"""Which of a lane's coming messages a lie is about."""
TO_READERS = {
    "hole": (SOME, {"omit": True}),
    "end": (ALL, {"omit": True, "live": "lowered"}),
    "lag": (ALL, {"omit": True, "live": "lowered", "lower-heads": True}),
    "expired": (SOME, {"gap": {"reason": "expired", "dated_s": -86_400}, "floor": True}),
    "horizon": (SOME, {"horizon": 60, "omit": True}),
    "forgery": (SOME, {"alter": "payload"}),
    "disorder": (SOME, {"swap": True, "repeat": "late"}),
    "heads": (ALL, {"raise-heads": 1_000_000, "invent-lanes": 100}),
}
TO_PUBLISHERS = {
    "taken": (ALL, {"deny": {"reason": "slot"}}),
    "refused": (ALL, {"deny": {"reason": "policy"}}),
    "dropped": (SOME, {"swallow": True}),
    "dropped-as-taken": (ALL, {"swallow": True, "deny": {"reason": "slot", "times": 1000}}),
}


class Liar(Messages):
    """A publisher and two subscribers, one of them by pattern, in Python and in Node."""

    topics = (TOPIC,)
    bound_s = 75
    """As docs/explanation/guarantees.md promises."""

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._relay, self._rng = run.cluster.relays[SITE], Random(f"liar {run.seed}")
        self._forwarder = Forwarder(int(self._relay.gateway.rpartition(":")[2]))
        run.cluster.put_in_front(SITE, self._forwarder.port)
        self.stores = {}
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        asyncio.run_coroutine_threadsafe(self._forwarder.__aenter__(), self._loop).result()

    def start(self) -> None:
        add = partial(self.run.add_client, site=SITE, topic=TOPIC, without=self.run.without)
        self.publishers = [
            add("writer", program("publisher"), batch=2, state=True, largest=70_000),
            add("node-writer", COMMAND, role="publish", batch=2),
        ]
        self.subscribers = [
            add("reader", program("subscriber"), beside=True),
            add("node-reader", COMMAND, role="subscribe"),
            add("pattern-reader", program("subscriber"), pattern=PATTERN),
            add("node-pattern-reader", COMMAND, role="subscribe", pattern=PATTERN),
        ]
        self._wait_for_receipts()
        wait_for(lambda: all(each.events() for each in self.subscribers), "the subscribers' start")
        wait_for(lambda: len(self._latest()) == len(self.publishers), "a delivery of each lane")
        self._lie(["hole", "dropped-as-taken"], [])
        self.run.wait_for_progress()

    def faults(self) -> Mapping[str, Fault]:
        kinds = zip(self._turns(TO_READERS), self._turns(TO_PUBLISHERS), strict=True)

        def with_lies(fault: Fault, run: Run) -> None:
            chosen = self._rng.sample(self.subscribers, 2), self._rng.sample(self.publishers, 1)
            self._lie(next(kinds), [each for some in chosen for each in some])
            fault(run)

        return {name: partial(with_lies, fault) for name, fault in FAULTS.items()}

    def _turns(self, kinds: Mapping[str, object]) -> Iterator[str]:
        while True:
            yield from self._rng.sample(list(kinds), len(kinds))

    def _latest(self) -> dict[str, int]:
        """Return the highest sequence of each lane that any subscriber has got."""
        latest: dict[str, int] = defaultdict(int)
        for each in of_kind(self.run.history(), "delivered"):
            latest[each["lane"]] = max(latest[each["lane"]], each["seq"])
        return latest

    def _lie(self, kinds: Sequence[str], clients: Sequence[Client]) -> None:
        """Bring clients to the liar, and lie from now on."""
        self._forwarder.lies = []
        for each in clients:
            restart_client(self.run, each, SITE)
        wait_for(lambda: all(x.events(last_run=True) or not x.runs for x in clients), "their start")
        self.run.note("lie", relay=self._relay.name, kinds=kinds)
        coming = {f"0x{lane}": range(seq, 2**40) for lane, seq in self._latest().items()}
        self._forwarder.lies = [
            LIES[name]({lane: seqs[which] for lane, seqs in coming.items()}, value)
            for which, lies in ((TO_READERS | TO_PUBLISHERS)[kind] for kind in kinds)
            for name, value in lies.items()
        ]

    def stop(self) -> None:
        self._lie(["end", "taken"], [*self.subscribers, *self.publishers])
        self._wait_for_receipts()
        super().stop()

    def waits(self, history: Sequence[Event]) -> Iterator[progress.Wait]:
        return self.waits_for_messages(history)

    def verdicts(self, history: Sequence[Event]) -> Iterator[Finding]:
        """The liar may keep what it was sent, so that counts like what the relays have."""
        numbers = defaultdict(set)
        for each in (x for store in self.stores.values() for x in store.values()):
            numbers[each.word].add(each.seq)
        for each in self._forwarder.published:
            numbers[each.blob.partition(b" ")[0].decode()].add(each.header.seq)
        if twice := [word for word, seqs in numbers.items() if word and len(seqs) > 1]:
            what = f"{len(twice)} have, such as {twice[0]}: {sorted(numbers[twice[0]])}"
            story = [each for each in history if each.fields.get("word") == twice[0]]
            yield Finding("no payload has two numbers", what, with_faults(story, history))

    def summary(self) -> str:
        return f"{self._forwarder.changes:,} lies, {super().summary()}"

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self._forwarder.__aexit__(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)


WORKLOAD = Liar
