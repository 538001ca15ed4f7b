"""The reader's model: seeded histories in virtual time, and the promises that each must keep.

A history has up to three relays, of which one may lie, and a real subscription that is restarted
from its position. docs/development/reader.md lists what is drawn and what is checked.
"""

import json
import logging
import math
import random
from collections import Counter, defaultdict
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from unittest.mock import patch

import trio
from tests.unit.client.virtual import EPOCH_MS, VirtualRuntime, in_virtual_time, true_ms

from luxrelay.client import Gap, Message, SubscriberConfig, Withheld
from luxrelay.client.core.activity import Receiving
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.patterns import Patterns
from luxrelay.client.core.relay_choice import RelayChoice
from luxrelay.client.core.subscriptions.start import StoredStart
from luxrelay.client.core.subscriptions.subscription import ClientSubscription
from luxrelay.client.core.topics import Topics
from luxrelay.errors import ClientRemoteError, ClientUnreachableError

from .relays import LIES, SUBTLE, TOPICS, HonestRelay, Liar, seq_of, signed, signer

PERIOD_S = 5.0
START_S, BUSY_S, END_S = 100, 250, 420
"""When the reader first opens, when the last thing happens, and when the history ends."""
SINCE_S = 35
"""The start of a reader that begins at a time."""
LAG_S = 2


def bound_s(relays, chatter):
    """Return the longest delay that docs/reference/failover.md allows, with a second for calls."""
    periods = 3 if relays < 3 else 15
    return 1 + PERIOD_S * (periods + {"none": 0, "backdated": 12}.get(chatter, 1))


class MemoryLog:
    """A `PositionLog` whose file is a list: a snapshot and its records."""

    name, needs_snapshot = "position", False

    def __init__(self, file, topics, snapshot):
        self.file, self.topics, self._snapshot = file, dict.fromkeys(topics), snapshot

    @contextmanager
    def opened(self, restore):
        if self.file:
            restore(json.loads(self.file[0]), [json.loads(each) for each in self.file[1:]])
        yield

    def add(self, record, **_):
        self.file.append(record)

    @property
    def appender(self):
        return self

    def cell(self):
        return None

    def append(self, records):
        self.file += records

    async def compact(self):
        self.file[:] = [json.dumps(self._snapshot())]

    async def sync_periodically(self):
        pass


@dataclass(eq=False)
class Published:
    message: Message
    at: float
    era: int
    """How often its lane had begun again."""
    kept: dict = field(default_factory=dict)
    """From when to when each honest relay has had it."""
    precedes_start: bool = False
    lagged_at: object = None
    """The honest relay that has got it over a period late."""

    def __str__(self):
        lane = self.message.header.namespace_id.hex()[:4]
        return f"{lane}:{seq_of(self.message)} of {self.at:.1f} s"


class History:
    """What a seed draws, and what the reader has made of it."""

    end_s = END_S

    def __init__(self, seed):
        self.seed, self.rng = seed, (rng := random.Random(seed))
        self.is_pattern = rng.random() < 0.3
        self.start = rng.choice(["earliest", "earliest", "latest", "latest", "time"])
        self.topics = list(TOPICS)[: 2 if self.is_pattern else rng.choice([1, 1, 2])]
        count, drawn = rng.choice([1, 2, 2, 2, 3, 3]), {x: rng.choice(y) for x, y in LIES.items()}
        if count == 1:  # alone it would only cost a reconnection every tenth of a second
            drawn["closes_after_s"] = drawn["closes_after_s"] or 20
        drawn |= rng.choice([{}, SUBTLE])
        self.liar = Liar(rng, drawn) if rng.random() < 0.75 else None
        ttls = (rng.choice([20, 120, 600, 600]) for _ in range(count - bool(self.liar)))
        self.honest = [HonestRelay(each) for each in ttls]
        for relay in self.honest if self.is_pattern and rng.random() < 0.4 else ():
            relay.allowed = {rng.choice(self.topics)}
        self.relays = list(self.honest)
        if self.liar:
            self.relays.insert(rng.choice([0, 0, 0, len(self.honest)]), self.liar)
        kinds = "erasure", "restarted lane", "outage", "cut", "restart", "loss", "lost ids"
        self.faults = [each for each in kinds if rng.random() < 0.4]
        self.signers = [signer(n, rng.choice(self.topics)) for n in range(1, rng.randint(2, 4))]
        episodes = self._hidden_beginning, self._erased_end, self._absent_keeper
        self.episode = random.Random(f"episode {seed}").choice([*episodes, *[None] * 12])
        """A coincidence that independent draws almost never give; it has a sender of its own."""
        if self.episode == self._absent_keeper:
            for relay in self.honest:
                relay.ttl_ms = 600_000 if relay is self.honest[-1] else 20_000
        self.eras, self.published, self.story = Counter(), {}, []
        self.delivered, self.gaps, self.named, self.open_gaps = defaultdict(list), [], [], []
        self.disturbed, self.started_at = [], math.inf
        """From when to when the reader or an honest relay was away."""
        self._stop, self._file, self._erased_lanes = trio.Event(), [], set()

    def tell(self, *words):
        self.story.append(f"{trio.current_time():7.2f} " + " ".join(map(str, words)))

    async def run(self):
        rng, plan = self.rng, []
        for number in range(len(self.signers)):
            hidden = rng.choice([0, 0.3, 0.3, 1])
            for _ in range(rng.randint(1, 5)):
                at = rng.uniform(0, BUSY_S)
                burst = [at + n / 8 for n in range(rng.choice([1, 1, 2, 3, 7]))]
                plan += [(x, partial(self._publish, number, rng.random() < hidden)) for x in burst]
        actions = {
            "erasure": self._erase,
            "restarted lane": self._restart_lane,
            "cut": self._cut,
            "restart": self._restart,
        }
        for kind in self.faults:
            count = rng.randint(1, 3) * (kind in actions)
            plan += [(rng.uniform(START_S, BUSY_S), actions[kind]) for _ in range(count)]
        if "outage" in self.faults and len(self.relays) > 1 and self.honest:
            plan.append((rng.uniform(START_S - 20, BUSY_S), self._outage))
        if self.episode:
            self.signers.append(signer(len(self.signers) + 1, self.topics[0]))
            plan.append((START_S - 30, partial(self.episode, len(self.signers) - 1)))
        async with trio.open_nursery() as self._tasks:
            self._begin()
            for at, action in sorted(plan, key=lambda each: each[0]):
                await trio.sleep_until(at)
                self._tasks.start_soon(action)
            await trio.sleep_until(self.end_s)
            lanes = {each.namespace_id for each in self.published}
            self._last_heads = {(x, y): x.true_head(y) for x in self.honest for y in lanes}
            self._tasks.cancel_scope.cancel()

    def _begin(self):
        self._tasks.start_soon(self._read)

    # What happens.

    async def _publish(self, number, is_hidden):
        lane = self.signers[number]
        message = self._signed(number, true_ms() + 3000 * (number == 2))  # its clock is fast
        era = self.eras[lane.namespace_id]
        self.published[message.header] = entry = Published(message, trio.current_time(), era)
        self.tell("publish", entry, "hidden" * is_hidden)
        if self.liar:
            self.liar.hidden |= {message.header} if is_hidden else set()
            self.liar.store(message)
        if "erasure" in self.faults and self.rng.random() < 0.05:  # while it is a gap
            self._erased_lanes.add(lane.namespace_id)
            await trio.sleep(3)
            for relay in self.honest if era == self.eras[lane.namespace_id] else ():
                relay.store(message)
                relay.erase(lane.namespace_id, seq_of(message))
            return
        lost = self.rng.choice([*self.honest, *[None] * 6]) if "loss" in self.faults else None
        for relay in (each for each in self.honest if each is not lost):
            await trio.sleep(self.rng.choice([0, 0, LAG_S / 2]))
            if era == self.eras[lane.namespace_id]:
                relay.store(message)
                entry.kept[relay] = [trio.current_time(), entry.at + relay.ttl_ms / 1000]

    def _signed(self, number, time_ms):
        return signed(self.signers[number], time_ms)

    def _remove(self, entry):
        for times in entry.kept.values():
            times[1] = min(times[1], trio.current_time())

    async def _erase(self, lane=None):
        """Erase a recent message, or the last one of a lane."""
        settled = [x for x in self.published.values() if x.at < trio.current_time() - LAG_S]
        settled = [x for x in settled if lane in {None, x.message.header.namespace_id}]
        if settled := [x for x in settled if x.era == self.eras[x.message.header.namespace_id]]:
            self.tell("erase", entry := settled[-1] if lane else self.rng.choice(settled[-8:]))
            self._remove(entry)
            self._erased_lanes.add(entry.message.header.namespace_id)
            for relay in self.honest:
                relay.erase(entry.message.header.namespace_id, seq_of(entry.message))

    async def _restart_lane(self, number=None):
        number = self.rng.randrange(len(self.signers)) if number is None else number
        old = self.signers[number]
        lane, above = old.namespace_id, self.rng.choice([0, self.rng.randrange(old.next_seq)])
        self.tell("restart lane", lane.hex()[:4], "above", above)
        self.signers[number] = signer(number + 1, self._parent(old), above + 1)
        self.eras[lane] += 1
        for header, entry in self.published.items():
            if header.namespace_id == lane and header.seq > above:
                self._remove(entry)
        for relay in self.relays:
            relay.lose(lane, above)
        for relay in self.honest:
            relay.cut()
        self._disturb(0)

    def _parent(self, lane):
        number = self.signers.index(lane) + 1
        return next(x for x in TOPICS if signer(number, x).namespace_id == lane.namespace_id)

    async def _cut(self):
        self.tell("cut", self.relays.index(relay := self.rng.choice(self.relays)))
        relay.cut()
        if relay is not self.liar:
            self._disturb(0)

    async def _outage(self, relay=None):
        seconds = 30
        if relay is None:
            relay, seconds = self.rng.choice(self.honest), self.rng.choice([3, 30])
        self.tell("outage of", self.relays.index(relay), "for", seconds)
        relay.outages += 1
        relay.cut()
        self._disturb(seconds)
        await trio.sleep(seconds)
        relay.outages -= 1

    def _disturb(self, seconds):
        """A witness that has failed is tried again after up to a turn."""
        self.disturbed.append([trio.current_time(), trio.current_time() + seconds + 12 * PERIOD_S])

    async def _restart(self):
        self._stop.set()

    # Episodes, which begin half a minute before the reader does.

    async def _burst(self, number, *hidden):
        for is_hidden in hidden:
            self._tasks.start_soon(self._publish, number, is_hidden)
            await trio.sleep(1 / 8)
        await trio.sleep(LAG_S + 1)

    async def _hidden_beginning(self, number):
        """A lane begins again, and the liar shows only its second message."""
        await trio.sleep_until(START_S + 1)
        await self._burst(number, False, False, False)
        await self._restart_lane(number)
        await self._burst(number, True, False)

    async def _erased_end(self, number):
        """The liar hides a whole lane, whose head names a message that is erased."""
        await self._burst(number, True, True)
        await self._erase(self.signers[number].namespace_id)

    async def _absent_keeper(self, number):
        """Only one relay still has a message when the reader starts, and that one is away."""
        await self._burst(number, True)
        await trio.sleep_until(START_S - 10)
        await self._burst(number, False)
        if len(self.relays) > 1:
            await self._outage(self.honest[-1])

    # The reader.

    async def _read(self):
        await trio.sleep_until(START_S)
        away_since = 0.0
        while True:
            self.disturbed.append(away := [away_since, math.inf])
            self._stop = trio.Event()
            try:
                await self._one_run(away)
            except ClientUnreachableError:  # as a supervisor would, it is started again
                self.tell("no relay answers")
            except ClientRemoteError:
                if self.honest:
                    raise
            away_since = trio.current_time()
            away[1] = min(away[1], away_since)
            await trio.sleep(self.rng.choice([1, 1, 40]))

    async def _one_run(self, away):
        relays, places = self.relays, [str(n) for n in range(len(self.relays))]
        probes = relays if len(relays) > 1 else ()
        choice = RelayChoice(relays, places, probes, PERIOD_S, clock=trio.current_time)
        core = ClientCore(VirtualRuntime(self.seed), choice, connect_s=5.0)
        names = Patterns("/model/**") if self.is_pattern else Topics(map(TOPICS.get, self.topics))
        log = partial(MemoryLog, self._file, names.names)
        options = {"on_event": self._note, **self._options(core)}
        since = StoredStart(since_ms=EPOCH_MS + 1000 * SINCE_S)
        options |= {"latest": self.start == "latest", "start": {"time": since}.get(self.start)}
        reader = ClientSubscription(core, names, log=log, **options)
        reader.load()
        try:
            await core.open()
            if not self._file:
                self._mark_start()
            await reader.open()
            away[1] = trio.current_time()
            self.started_at = min(self.started_at, away[1])
            self.tell("opened")
            await core.runtime.race([self._stop.wait, partial(self._receive, reader)])
            if self.rng.random() < 0.5:  # otherwise it is killed
                await reader.close(None)
            if "lost ids" in self.faults:  # as after 32,768 further messages
                await reader.close(None)
                ids = (saved := json.loads(self._file[0]))["handled"]
                ids["forgotten"], ids["current"] = max(ids["forgotten"], ids["current"][0]), [0, ""]
                self._file[:] = [json.dumps(saved)]
            self.tell("stopped")
        finally:
            self.open_gaps = [(x.name, *y) for x in reader.position.lanes.values() for y in x.gaps]
            with trio.CancelScope(shield=True):
                await reader.stop()
                for watch in core.owners.values():
                    await watch.stop()
                await core.witnesses.aclose()

    def _options(self, _core):
        return {"config": SubscriberConfig()}

    def _mark_start(self):
        """Mark what the reader can know to be older; ``latest`` needs an honest answer."""
        now, answering = trio.current_time(), [each for each in self.honest if each.is_up]
        for header, entry in self.published.items():
            parent, lane = entry.message.parent, header.namespace_id
            heads = [x.true_head(lane) for x in answering if parent in x.allowed]
            shown = (x for x in heads if x.messages and (x.latest_seq,) * 2 not in x.erased)
            is_shown = any(x.latest_seq >= header.seq and not x.erased for x in shown)
            entry.precedes_start = {
                "latest": bool(heads) and (is_shown or entry.at < now - 64),
                "time": entry.at < SINCE_S - 3,
            }.get(self.start, False)

    async def _receive(self, reader):
        while True:
            message = await reader.take(None, Receiving())
            if entry := self.published.get(message.header):
                self.tell("deliver", entry, "late" * message.late)
                self.delivered[entry].append((trio.current_time(), message.late))
                await self._handle(entry)

    async def _handle(self, _entry):
        """This application takes no time."""

    def _note(self, event):
        self.tell(str(event)[:150])
        if isinstance(event, Gap) and event.reason != "displaced":
            self.gaps.append(event)
        elif isinstance(event, Withheld):
            self.named.append(event)

    # The promises.

    def broken(self):
        """Return each promise that was broken, with the message or the event."""
        checks = self._late, self._early, self._holes, self._accused, self._endless
        return [each for check in checks for each in check()]

    def _is_after_start(self, entry):
        return self.start == "earliest" or entry.at > self.started_at

    def _is_outgrown(self, entry, due):
        """A liar can pass off a restarted lane as the old one, if it outgrows that in time."""
        header = entry.message.header
        lane = [y for x, y in self.published.items() if x.namespace_id == header.namespace_id]
        old = [each for each in lane if each.era < entry.era]
        # The reader's position is below the old end if the last messages never reached it.
        ends = {(x.era, x in self.delivered): seq_of(x.message) for x in old}
        old_ends = [
            seq for (era, is_read), seq in ends.items() if is_read or seq > ends.get((era, True), 0)
        ]
        until = min(due, entry.at + 20 * PERIOD_S)
        end = max(seq_of(x.message) for x in lane if entry.at <= x.at < until)
        return self.liar and any(header.seq <= each < end for each in old_ends)

    def _late(self):
        for entry in filter(self._is_after_start, self.published.values()):
            kept = [y for x, y in entry.kept.items() if entry.message.parent in x.allowed]
            bound = bound_s(len(self.relays), self.liar.lies["chatter"] if self.liar else "none")
            # The message before an erased head waits for its own period.
            bound += 2 * PERIOD_S * (entry.message.header.namespace_id in self._erased_lanes)
            for since, until in kept:
                due = since + bound
                for first, last in sorted(self.disturbed):
                    due = max(due, last + bound) if first <= due else due
                times = [at for at, _ in self.delivered.get(entry, ())]
                if due < min(until, self.end_s, *times) and not self._is_outgrown(entry, due):
                    yield f"not delivered by {due:.0f} s: {entry}"
                    break

    def _early(self):
        for entry, deliveries in self.delivered.items():
            yield from [f"from before the start: {entry}"] * entry.precedes_start
            # Only its id shows that a message which is flagged or signed again is a repeat.
            is_flagged = self.liar and self.liar.lies["replays"] != "none"
            may_repeat = "lost ids" in self.faults and (is_flagged or self.eras)
            yield from [f"repeated: {entry}"] * (len(deliveries) > 1 and not may_repeat)

    def _holes(self):
        lanes, slots = defaultdict(list), set()
        for entry, ((_, is_late), *_) in self.delivered.items():
            lane, seq = entry.message.header.namespace_id, seq_of(entry.message)
            slots.add((lane, seq))
            # Nothing shows whether a late message of a restarted lane is of its new beginning.
            if self._is_after_start(entry) and not (is_late and self.eras[lane]):
                lanes[lane, entry.era].append(seq)
        for (lane, _), seqs in lanes.items():
            for seq in range(min(seqs), max(seqs)):
                gaps = (x for x in self.gaps if x.namespace_id == lane)
                if (lane, seq) not in slots and not any(x.first <= seq <= x.last for x in gaps):
                    yield f"unreported hole: {lane.hex()[:4]}:{seq}"

    def _accused(self):
        for event in self.named:
            relay = self.relays[int(event.relay)]
            lane = (y for x, y in self.published.items() if x.namespace_id == event.namespace_id)
            named = [each for each in lane if event.first <= seq_of(each.message) <= event.last]
            is_allowed = all(each.message.parent in relay.allowed for each in named)
            has_lost = self.eras[event.namespace_id] or any(relay not in x.kept for x in named)
            has_lost = has_lost or any(each.lagged_at is relay for each in named)
            if relay is not self.liar and not (is_allowed and has_lost):
                yield f"honest relay named: {event}"

    def _endless(self):
        for lane, first, last in () if self.liar else self.open_gaps:
            erased = [self._last_heads[each, lane].erased for each in self.honest]
            is_allowed = all(len(each.allowed) > 1 for each in self.honest)
            for seq in range(first, last + 1) if is_allowed else ():
                if all(any(a <= seq <= b for a, b in each) for each in erased):
                    yield f"erased gap still open: {lane.hex()[:4]}:{seq}"

    def __str__(self):
        relays = [
            "liar" if x is self.liar else f"{x.ttl_ms // 1000} s, {len(x.allowed)} topics"
            for x in self.relays
        ]
        start = self.start, "pattern" * self.is_pattern
        return "\n".join([f"{relays} {start} {self.liar and self.liar.lies}", *self.story])


def play(history):
    """Run a history, and return it; its seed also fixes the order of its tasks."""
    scheduler = trio._core._run
    scheduler._r.seed(history.seed)
    logging.disable(logging.WARNING)
    try:
        with patch.object(scheduler, "_ALLOW_DETERMINISTIC_SCHEDULING", True):
            in_virtual_time(history.run)
    finally:
        logging.disable(logging.NOTSET)
    return history
