"""Draws a history from a seed: relays, senders, a query's options, and what goes wrong when.

A third of the seeds have only faults that lose nothing, a third any fault of honest relays, and a
third a liar. Each history enables a random part of its kind's features, because a few features at
a time reach deeper than all at once.
"""

import json
import logging
import os
import re
import tempfile
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, fields, replace
from functools import partial
from pathlib import Path
from random import Random
from unittest.mock import patch

from luxrelay.bus import topic_namespace
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.errors import LuxRelayError
from luxrelay.spark.source.checkpoint.packed_lanes import unpacked
from luxrelay.spark.source.relays import resting

from . import seams
from .law import Law
from .relay import ALL_LIES, Relay, Setting
from .spark import CHECKPOINTS, Killed, Query, plan_batch
from .world import START_MS, Lane, Violation, World, listed

MINUTE_MS = 60_000
A, B, NEW, AUDIT = TOPICS = "/shop/a", "/shop/b", "/shop/new/1", "/audit/log"
SELECTIONS = {
    ("subscribe", A): {A},
    ("subscribe", f"{A},{B}"): {A, B},
    ("subscribe", f"{A},{B},{AUDIT}"): {A, B, AUDIT},
    ("subscribePattern", "/shop/*"): {A, B},
    ("subscribePattern", "/shop/**"): {A, B, NEW},
    ("subscribePattern", "/shop/**,/audit/*"): {*TOPICS},
    ("namespaces", "all"): {*TOPICS},
}
_HARMLESS = """outages kills interruptions tokens narrow_tasks narrow_tokens unequal_ttls long_topic
unequal_topics late_cycles forgetting skew lag late_payloads returns basic_relays old_checkpoint
changed_relays changed_topics starts limits batch_reads other_starts copies clusters"""
_LOSSY = (
    "stops slow_tasks eviction blob_ttl erasure skips restarts partitions no_payloads large_reads"
)
FEATURES = {
    "healthy": _HARMLESS.split(),
    "faulty": f"{_HARMLESS} {_LOSSY} wipes short_memory".split(),
    "liar": f"{_HARMLESS} {_LOSSY}".replace(" clusters", "").split(),
}
_TOGETHER = (
    "changed_relays unequal_ttls",
    "changed_relays changed_topics outages",
    "tokens late_cycles limits",
    "tokens late_cycles stops",
    "narrow_tasks kills",
    "unequal_topics slow_tasks",
    "forgetting stops lag",
    "forgetting returns restarts",
    "lag late_payloads outages",
    "batch_reads stops outages",
    "starts other_starts",
    "copies stops batch_reads",
    "clusters outages",
)
"""Features that act on each other; each history has one of these groups."""
_BATCHES_MAX = 120


@dataclass(frozen=True)
class Job:
    """The options of a run."""

    relays: tuple
    selection: tuple
    strict: bool
    passes_erasures: bool = False
    starts_latest: bool = False
    starting_ms: int = 0
    starting_seqs: dict = field(default_factory=dict)
    ahead: int = 0
    """The option names sequences this far above `starting_seqs`, which nobody has sent."""
    more: dict = field(default_factory=dict)

    @property
    def topics(self):
        return SELECTIONS[self.selection]

    @property
    def names_topics(self):
        return self.selection[0] != "namespaces"

    @property
    def is_denied(self):
        """Whether it names a topic that its only relay denies."""
        is_alone = len(self.relays) == 1 and self.selection[0] == "subscribe"
        return is_alone and not self.topics.isdisjoint(self.relays[0].setting.denies)

    @property
    def from_earliest(self):
        more = {x: y for x, y in self.more.items() if x != "startingOffsets"}
        return replace(
            self, starts_latest=False, starting_ms=0, starting_seqs={}, ahead=0, more=more
        )

    def options(self, token_file):
        tokens = {relay.address: str(token_file) for relay in self.relays if relay.setting.gateway}
        seqs = {lane.id.hex(): seq + self.ahead for lane, seq in self.starting_seqs.items()}
        options = {
            "relays": ",".join(relay.address for relay in self.relays),
            self.selection[0]: self.selection[1],
            "failOnDataLoss": str(self.strict),
            "failOnUnknown": "false",
            "passErasures": str(self.passes_erasures),
            "tokenFile": tokens and json.dumps(tokens),
            "startingOffsets": "latest" if self.starts_latest else seqs and json.dumps(seqs),
            "startingTimestamp": self.starting_ms,
        }
        return {name: str(value) for name, value in (options | self.more).items() if value}


@dataclass
class Outcome:
    seed: int | str
    violation: Violation | None
    story: list
    seen: dict

    def __str__(self):
        return "\n".join([*self.story, f"seed {self.seed}: {self.violation or 'passed'}"])


def run(kind, seed, *, features=(), verbose=False):
    """Run a `History` or a `Script`; ``verbose`` adds offsets and warnings to its story.

    Given ``features`` take the place of those that the seed would choose.
    """
    world, memory = World(TOPICS), Path("/dev/shm")  # noqa: S108  a store syncs at each opening
    with ExitStack() as stack:
        place = memory if os.access(memory, os.W_OK) else None
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=place)))
        stack.enter_context(patch.dict(os.environ, XDG_STATE_HOME=str(folder)))
        stack.enter_context(_warnings_to(world.tell if verbose else str))
        stack.enter_context(seams.virtual(world))
        stack.callback(lambda: [relay.close() for relay in world.relays])
        history, found = kind(seed, world, folder, verbose=verbose), None
        history.has = {*features} or history.has
        if history.kind == "liar":  # it names no cluster, so the source cannot tell them apart
            history.has.discard("clusters")
        if "resting" in history.has:  # as if the stream had very many lanes
            stack.enter_context(patch.object(resting, "AWAKE_MAX", 0))
        try:
            history.play()
        except Violation as violation:
            found = violation
    return Outcome(seed, found, world.story, history.law.seen)


@contextmanager
def _warnings_to(tell):
    logger = logging.getLogger("luxrelay.archive")
    with patch.object(logger, "handle", lambda record: tell(f"    {record.getMessage()}")):
        yield


class History:
    def __init__(self, seed, world, folder, *, verbose):
        self.rng = rng = Random(seed)
        self.world, self.law, self.tell, self._verbose = world, Law(world), world.tell, verbose
        self.kind, share = [*FEATURES][seed % 3], rng.choice([0.15, 0.3, 0.5])
        self.has = {name for name in FEATURES[self.kind] if rng.random() < share}
        self.has |= {*rng.choice(_TOGETHER).split()} & {*FEATURES[self.kind]}
        if self.kind == "faulty":
            self.has.add(rng.choice(["stops", "stops", "slow_tasks"]))
        self.has |= {"packs"} if seed % 2 else set()
        self.has |= {"resting"} if seed % 4 > 1 else set()
        self.has |= {"absent_at_start"} if seed % 11 in {8, 9} else set()
        self.ttl_ms = rng.choice([40_000, 4 * MINUTE_MS, 4 * MINUTE_MS, 10 * MINUTE_MS])
        self.token_file = folder / "token"
        self.token_file.write_text("token")
        self._folder, self.lanes, self.job = folder, [], None
        self.query = Query(world, self._between)
        self._planned_with = self._available_now = None
        self._is_calm = False
        """No fault begins within a micro-batch."""
        self._accepts_loss = False
        """The operator runs the query with failOnDataLoss=false until it has caught up."""
        self._back_ms = {}
        """When each relay's fault ends."""

    def chance(self, feature, probability):
        return feature in self.has and self.rng.random() < probability

    def _open_relays(self):
        count = self.rng.choice([2, 2, 3] if self.kind == "liar" else [1, 2, 2, 3])
        for name in "ABC"[:count]:
            setting = self._draw_setting(name, count)
            self.world.relays.append(Relay(self.world, name, setting, self._folder / name))
            unusual = (x.name for x in fields(setting) if getattr(setting, x.name) != x.default)
            self.tell(f"relay {name}: " + ", ".join(f"{x}={getattr(setting, x)}" for x in unusual))

    def _draw_setting(self, name, count):
        rng, chance = self.rng, self.chance
        ttl_ms = self.ttl_ms * (rng.choice([1, 3, 10]) if "unequal_ttls" in self.has else 1)
        if self.kind == "liar" and name == "B":
            return Setting(ttl_ms, lying=True)
        cluster = (2 if name == "ABC"[count - 1] else 1) if "clusters" in self.has else 0
        is_basic = not cluster and chance("basic_relays", 0.3)
        has_tokens = not self.has.isdisjoint({"tokens", "narrow_tasks", "narrow_tokens"})
        gateway = has_tokens and not is_basic and rng.random() < 0.85
        # The liar's word counts for a topic that no other relay offers, so the first has them all.
        may_lack = count > 1 and (name != "A" or self.kind != "liar")
        lacking = (rng.choice(TOPICS),) if may_lack and chance("unequal_topics", 0.6) else ()
        is_denied, longer = gateway and rng.random() < 0.4, rng.choice(["/audit/**", B])
        forgets = not is_basic and (chance("forgetting", 0.9) or chance("stops", 0.3))
        return Setting(
            ttl_ms,
            longer_ttls_ms=((longer, 20 * ttl_ms),) if chance("long_topic", 0.8) else (),
            lacks=() if is_denied else lacking,
            gateway=gateway,
            denies=(lacking if is_denied else ())
            + ("/private",) * (gateway and rng.random() < 0.7),
            cycle_ms=2 * self.ttl_ms if chance("late_cycles", 0.7) else 1_000,
            quota_bytes=4_000 if chance("eviction", 0.7) else None,
            blob_ttl_ms=self.ttl_ms // 3 if chance("blob_ttl", 0.7) else None,
            lasting_heads_max=1 if forgets else None,
            forgotten_max=2 if forgets and chance("short_memory", 0.8) else 1_000_000,
            skew_ms=rng.randrange(-4_000, 4_000) if "skew" in self.has else 0,
            is_basic=is_basic,
            cluster=cluster,
        )

    def _draw_relays(self):
        """Return some of the relays; beside a liar the first, which is honest."""
        relays = self.world.relays
        count = self.rng.randint(1, len(relays)) if "changed_relays" in self.has else len(relays)
        some = self.rng.sample(relays, count)
        return (*some, *(relays[:1] if self.kind == "liar" and relays[0] not in some else ()))

    def _draw_selection(self):
        """Return one that the relays can serve."""
        # A basic relay knows no names, and a token must allow one of the named topics.
        named = any(relay.setting.is_basic for relay in self.world.relays)
        possible = [
            selection
            for selection, topics in SELECTIONS.items()
            if not (named and selection[0] == "subscribePattern")
            if not any(topics <= {*relay.setting.denies} for relay in self.world.relays)
        ]
        return self.rng.choice(possible)

    def _draw_job(self):
        rng, relays = self.rng, self._draw_relays()
        more = {
            "rows": rng.choice(["messages", "records"]),
            "readMode": rng.choice(["all", "any"]),
            "numPartitions": rng.choice([1, 1, 2]),
            "holePatienceMs": rng.choice([1_000, 3_000]),
            "outageTimeoutMs": rng.choice(["0", "3000"]),
            "timeoutMs": 2_000,
        }
        if "limits" in self.has:
            more |= rng.choice([{"maxRowsPerTrigger": 3}, {"maxBytesPerTrigger": 1_500}])
        job = Job(relays, self._draw_selection(), rng.random() < 0.6, more=more)
        job = replace(job, passes_erasures=self.chance("erasure", 0.5))
        return self._with_start(job) if "starts" in self.has else job

    def _with_start(self, job):
        rng, job = self.rng, job.from_earliest
        lanes = [lane for lane in self.lanes if lane.topic in job.topics and not lane.cluster]
        match rng.randrange(5):
            case 0:
                return replace(job, starts_latest=True)
            case 1:
                return replace(job, starting_ms=rng.randint(START_MS, self.world.now_ms))
            case 2 if lanes:
                lane = rng.choice(lanes)
                return replace(job, starting_seqs={lane: rng.randint(1, lane.last_seq)})
            case 3 if lanes:
                return replace(job, starting_seqs={lanes[-1]: lanes[-1].last_seq}, ahead=20)
        return job

    # The plot.

    def play(self):
        rng = self.rng
        self.tell(f"a {self.kind} history")
        self._open_relays()
        self.world.wait(rng.choice([10_000, 3 * self.ttl_ms]))
        for _ in range(rng.randrange(4)):  # before the query
            self.publish()
            self.wait(rng.choice([100, 100, self.ttl_ms // 2, self.ttl_ms + 5_000]))
        if rng.random() < 0.5:
            self.publish()
        self.job = self._draw_job()
        start = {
            x: getattr(self.job, x)
            for x in ("starts_latest", "starting_ms", "starting_seqs", "ahead")
        }
        start["starting_ms"] = start["starting_ms"] and start["starting_ms"] - START_MS
        self.tell(f"options: {self.job.more | {x: y for x, y in start.items() if y}}")
        if "absent_at_start" in self.has and len(self.job.relays) > 1:
            time_ms = 8_000 if self.kind == "healthy" else rng.choice([8_000, 2 * self.ttl_ms])
            self._impair(rng.choice(self.job.relays), "cut off", time_ms)
        steps = {
            self.publish: 6,
            self.trigger: 5,
            self.catch_up: 1,
            self.pause: 2,
            self.idle: 0.7,
            self.fault: 1.5,
            self.stop: 1,
            self.long_stop: 1.5 * ("stops" in self.has),
            self.change_options: 1.5 * bool(self.has & {"changed_relays", "changed_topics"}),
            self.erase: 1 * ("erasure" in self.has),
            self.wipe: 0.6 * ("wipes" in self.has),
            self.batch_read: 1 * ("batch_reads" in self.has),
            self.downgrade_checkpoint: 0.7 * ("old_checkpoint" in self.has),
            self.copy_offsets: 1.5 * ("copies" in self.has),
            self.large_read: 0.4 * ("large_reads" in self.has),
            self.lie: 3 * (self.kind == "liar"),
            self.alternate_clusters: 1.5 * (self.has >= {"clusters", "outages"}),
        }
        for step in (self.trigger, *rng.choices([*steps], [*steps.values()], k=rng.randint(8, 24))):
            step()
        self.finish()

    def finish(self):
        self.tell("the faults end")
        self.has, self._is_calm = set(), True
        self.settle()
        self.catch_up()
        self.law.check_caught_up()
        self.law.check_missing(self.query.status)
        self.lie(())
        self.idle()
        longest_ms = max(x.ttl_ms_of(topic) for x in self.world.relays for topic in TOPICS)
        if longest_ms > self.ttl_ms:
            self.idle(longest_ms)
        self.law.check_end(self.query.status)

    def wait(self, time_ms):
        if time_ms:
            self.tell(f"{time_ms / 1000:g} s pass")
        self.world.wait(time_ms)

    def pause(self):
        self.wait(self.rng.choice([50, 1_500, 4_000] + [self.ttl_ms // 2] * ("stops" in self.has)))

    def settle(self):
        """Wait until the relays are back and have their copies."""
        if self.world.last_event_ms:
            if self.kind == "healthy":
                self.catch_up()
            self.wait(self.world.last_event_ms)

    def idle(self, ttl_ms=0):
        """Let the running query outlast the retention, and then look at its offset."""
        self.settle()
        self.catch_up()
        ttl_ms = ttl_ms or self.ttl_ms
        for time_ms in (ttl_ms + 5_000, ttl_ms + 3 * MINUTE_MS):
            self.wait(time_ms)
            self.catch_up()
        was_calm, self._is_calm, before = self._is_calm, True, self.query.committed
        for _ in range(2):  # an idle query need not write offsets
            if topics := [x for x in sorted(self.job.topics) if self._carriers(x, self.job.relays)]:
                carriers = self._carriers(topics[0], self.job.relays)
                self.send(self._new_lane(topics[0], carriers), 1, plain=True)
            self.catch_up()
        self._is_calm = was_calm
        is_sound = not any(x.lies or x.is_impaired for x in self.job.relays)
        if is_sound and not self.world.last_event_ms and self.query.committed != before:
            self.law.check_size(unpacked(self.query.committed), self.lanes)

    def stop(self):
        if self.query.reader:
            self.tell("the query stops")
            self.query.reader = None

    def long_stop(self):
        self.stop()
        for _ in range(self.rng.randint(1, 3)):
            self.publish()
        self.wait(int(self.ttl_ms * self.rng.choice([0.5, 1.1, 1.1, 2, 4, 40])))
        if self.rng.random() < 0.5:
            self.publish()

    def change_options(self):
        if self.kind == "healthy":  # what only a removed relay has would be lost
            self.settle()
            self.catch_up()
        if self.rng.random() < 0.4:  # the offset has forgotten what an added relay may still have
            self.idle()
        self.stop()
        relays = self._draw_relays() if self.rng.random() < 0.6 else (*self.world.relays,)
        has_other = self.chance("changed_topics", 0.8)
        selection = self._draw_selection() if has_other else self.job.selection
        self.job = replace(self.job, relays=relays, selection=selection)

    def copy_offsets(self):
        """Go on with a new query, or for once with a batch read, from the query's offset."""
        self.catch_up()
        if not (self.query.committed or {}).get("complete") or self.query.logged is not None:
            return
        if self.query.reader is None or self.law.old_checkpoint:
            return
        self.stop()
        if "stops" in self.has:
            self.long_stop()
        job = self.job.from_earliest
        if self.chance("batch_reads", 0.5):
            self._read_from(
                replace(job, more=job.more | {"startingOffsets": json.dumps(self.query.committed)})
            )
            return
        self.tell("a new query goes on from its offset")
        self.job = replace(job, more=job.more | {"startingOffsets": self.query.begin_again()})
        self.catch_up()

    def downgrade_checkpoint(self):
        """Give the checkpoint one of the formats without a version."""
        self.settle()
        self.catch_up()
        if self.query.committed is None or self.query.logged is not None:
            return
        if "clusters" in self.has or "from" in self.query.committed:
            return  # those formats have no keys for them
        release = self.rng.choice(CHECKPOINTS)
        owes = any(key.startswith(("owed:", "open:")) for key in self.query.committed)
        if release < "0.6" and owes:
            return  # that release would have judged these ranges in its own way
        if any(re.match("horizon:[^*]", key) for key in self.query.committed):
            return  # that release would have kept this topic's lanes for longer
        lanes = (lane for lane in self.lanes if lane.topic in self.job.topics)
        if release < "0.3" and any(x.id.hex() not in unpacked(self.query.committed) for x in lanes):
            return  # that release kept every lane
        self.stop()
        self.tell(f"the checkpoint is one of {release}")
        self.query.rewrite_as(release)
        self.law.old_checkpoint = release

    # Senders.

    def _new_lane(self, topic, origins=None):
        """Return a new sender, or a known one at another cluster."""
        skew_ms = self.rng.randrange(-15_000, 15_000) if "skew" in self.has else 0
        clusters = sorted({x.setting.cluster for x in origins or self.world.relays})
        cluster = self.rng.choice(clusters) if any(clusters) else 0
        known = {x.sender for x in self.lanes if x.topic == topic}
        known -= {x.sender for x in self.lanes if x.cluster == cluster}
        sender = max(known) if known and self.chance("clusters", 0.8) else len(self.lanes) + 1
        self.lanes.append(Lane(topic, sender, skew_ms, cluster, "packs" in self.has))
        return self.lanes[-1]

    def _carriers(self, topic, relays):
        return [x for x in relays if x.offers(topic) and x.fault != "down" and not x.setting.lying]

    def publish(self):
        rng, now_ms = self.rng, self.world.now_ms
        topic = rng.choice([A, A, B, B, AUDIT] + [NEW] * (self.job is not None))
        lanes = [
            lane
            for lane in self.lanes
            if lane.topic == topic
            if "returns" in self.has or now_ms - lane.messages[-1].sent_ms < self.ttl_ms
        ]
        if lanes and rng.random() < 0.6:
            lane = rng.choice(lanes)
        elif origins := self._origins(topic):
            lane = self._new_lane(topic, origins)
        else:
            return
        self.send(lane, rng.choice([1, 1, 2, 4, 8]))
        # A topic's newest lane never rests, so such a history needs more of them.
        if self.chance("resting", 0.7) and (origins := self._origins(topic)):
            self.send(self._new_lane(topic, origins), 1)

    def _origins(self, topic):
        """Return the relays at which a sender may publish."""
        if self.kind == "healthy":
            return self._carriers(topic, self.job.relays if self.job else self.world.relays)
        return [x for x in self.world.relays if topic not in x.setting.lacks and x.fault != "down"]

    def send(self, lane, count, *, plain=False):
        """Publish at one relay; with ``plain`` the others have the messages at once."""
        rng, notes = self.rng, []
        origins = (
            self._carriers(lane.topic, self.job.relays) if plain else self._origins(lane.topic)
        )
        origins = [x for x in origins if x.setting.cluster == lane.cluster]
        if not origins:
            return
        origin, chance = rng.choice(origins), (lambda *_: False) if plain else self.chance
        others = [x for x in self.world.relays if x is not origin]
        others = [x for x in others if x.gets(lane)]
        is_empty = not any(x.store.head(lane.id).messages for x in self.world.relays)
        if lane.messages and is_empty and not self.world.last_event_ms and chance("restarts", 0.7):
            lane.last_seq = origin.store.head(lane.id).latest_seq
            notes.append("restarted")
        if chance("skips", 0.3):
            notes.append(f"skips {[self._sign(lane).header.seq for _ in range(rng.randint(1, 2))]}")
        delays = {relay: 0 if plain else self._draw_delay_ms() for relay in others}
        notes += [
            f"{x} {'never' if y is None else f'+{y} ms'}" for x, y in delays.items() if y != 0
        ]
        messages = [self._sign(lane) for _ in range(count)]
        special = rng.choice(messages)
        is_withheld, is_late = chance("no_payloads", 0.25), chance("late_payloads", 0.4)
        notes += [f"no payload of {special.header.seq}"] * is_withheld
        notes += [f"late payload of {special.header.seq}"] * (is_late and not is_withheld)
        for message in messages:
            is_bare = message is special and (is_withheld or is_late)
            for relay, delay_ms in {origin: 0, **delays}.items():
                if delay_ms is None:
                    continue
                # Copies may overtake each other.
                delay_ms += rng.randrange(delay_ms) if 0 < delay_ms < 10_000 else 0  # noqa: PLW2901
                self._copy(message, relay, delay_ms, bare=is_bare)
                if is_bare and not is_withheld:
                    self._copy(message, relay, delay_ms + 5_000)
        seqs = f"{messages[0].header.seq}" + f"-{lane.last_seq}" * (count > 1)
        self.tell(", ".join([f"{lane} sends {seqs} to {origin}", *notes]))

    def _draw_delay_ms(self):
        """Return how long a copy takes to reach another relay; None for ever."""
        if self.chance("partitions", 0.4):
            return self.rng.choice([None, None, self.ttl_ms // 2, 2 * self.ttl_ms])
        return self.rng.choice([20, 2_000, 8_000]) if self.chance("lag", 0.5) else 0

    def _sign(self, lane):
        self.world.elapsed_ms += 1
        self.law.signed(message := lane.sign(self.world.now_ms))
        return message

    def _copy(self, message, relay, delay_ms, *, bare=False):
        if delay_ms or relay.fault == "down":
            again = partial(self._copy, message, relay, 0, bare=bare)
            self.world.later(delay_ms or max(1, self._back_ms[relay] - self.world.now_ms), again)
        elif relay.put(message, bare=bare):
            self.law.stored(message, relay, bare=not relay.holds(message))

    # Faults.

    def fault(self):
        rng, relay = self.rng, self.rng.choice(self.world.relays)
        kinds = ["down", "cut off", "hangs"] * ("outages" in self.has)
        if relay.setting.gateway:
            kinds += ["refuses the token"] * ("outages" in self.has)
            kinds += ["narrowed"] * 2 * ("narrow_tokens" in self.has)
            kinds += ["narrowed_in_tasks"] * 3 * ("narrow_tasks" in self.has)
        if not kinds or relay.is_impaired:
            return
        kind = rng.choice(kinds)
        time_ms = rng.choice([500, 2_000, 8_000] + [2 * self.ttl_ms] * (self.kind != "healthy"))
        self.law.was_impaired |= not relay.setting.lying
        if kind.startswith("narrowed"):
            topic = rng.choice([A, B])
            # A job usually has one token for all of its relays.
            affected = [relay] if rng.random() < 0.3 else self.world.relays
            affected = [x for x in affected if x.setting.gateway and not x.is_impaired]
            whose = "the executors'" if kind == "narrowed_in_tasks" else "the"
            self.tell(f"{whose} token for {affected} lacks {topic} for {time_ms / 1000:g} s")
            for each in affected:
                setattr(each, kind, frozenset({topic}))
                self.world.later(time_ms, partial(setattr, each, kind, frozenset()))
            return
        self._impair(relay, kind, time_ms)

    def _impair(self, relay, kind, time_ms):
        self.tell(f"{relay}: {kind}, for {time_ms / 1000:g} s")
        relay.fault = kind
        self._back_ms[relay] = self.world.now_ms + time_ms
        self.world.later(time_ms, partial(self._return, relay))

    def _return(self, relay):
        self.tell(f"{relay} is back")
        was_down, relay.fault = relay.fault == "down", ""
        if was_down:
            relay.restart()

    def alternate_clusters(self):
        """Let two runs see one cluster each, while a key publishes a topic at both."""
        rng, relays, topic = self.rng, self.job.relays, self.rng.choice(sorted(self.job.topics))
        self.settle()
        clusters = sorted({x.setting.cluster for x in self._carriers(topic, relays)})
        if len(clusters) < 2:
            return
        sender = len(self.lanes) + 1
        lanes = [Lane(topic, sender, cluster=x) for x in rng.sample(clusters, 2)]
        self.lanes += lanes
        for seen, unseen in (lanes, lanes[::-1]):
            for relay in (x for x in relays if x.setting.cluster == unseen.cluster):
                self._impair(relay, "cut off", 8_000)
            for lane in rng.sample(lanes, 2):
                if not lane.messages or rng.random() < 0.5:
                    self.send(lane, rng.choice([1, 2, 4]), plain=True)
            self.trigger(interrupted=seen is lanes[0] and rng.random() < 0.3)
            self.stop()
            self.wait(self.world.last_event_ms)

    def wipe(self):
        rng, relays = self.rng, self.world.relays
        wiped = relays if rng.random() < 0.2 else [rng.choice(relays)]
        delay_ms = rng.choice([None, 10, 5_000, self.ttl_ms // 2])
        self.tell(f"{wiped} lose their stores" + f", refilled in {delay_ms} ms" * bool(delay_ms))
        for relay in wiped:
            relay.restart(wiped=True)
            self.law.wiped(relay)
            if delay_ms:  # a catch-up brings the newest messages first
                self.world.later(delay_ms // 2, partial(self._refill, relay, newest=True))
                self.world.later(delay_ms, partial(self._refill, relay, newest=False))

    def _refill(self, relay, *, newest):
        for lane in (each for each in self.lanes if relay.gets(each)):
            for message in lane.messages[-1:] if newest else lane.messages:
                if any(each.holds(message) for each in self.world.relays):
                    self._copy(message, relay, 0)

    def erase(self):
        if not self.lanes:
            return
        lane = self.rng.choice(self.lanes[-3:])
        message = self.rng.choice(lane.messages)
        scope, target, covered = self.rng.choice(
            [
                (OrderScope.MESSAGE, message.content_id, [message]),
                (OrderScope.LANE, lane.id, [x for x in self.law.records if x.lane.id == lane.id]),
                (
                    OrderScope.TOPIC,
                    topic_namespace(lane.topic),
                    [x for x in self.law.records if x.topic == lane.topic],
                ),
            ]
        )
        self.enforce(scope, target, message, covered)

    def enforce(self, scope, target, message, covered, *, is_dated=True):
        """Erase a message, its lane or its topic at all relays."""
        until_ms = max(each.header.timestamp for each in covered)
        self.tell(f"the {scope} of {message} is erased")
        for relay in self.world.relays:
            relay.store.eraser.enforce([Order(scope, target, until_ms)])
            clock_ms = relay.clock_ms if is_dated else lambda: 0
            relay.store.eraser.sweep([Order(scope, target, until_ms)], clock_ms=clock_ms)
        for each in covered:
            record = self.law.records[each]
            record.erased = record.erased or self.world.now_ms

    def lie(self, lies=None):
        for relay in (each for each in self.world.relays if each.setting.lying):
            count = self.rng.choice([0, 1, 1, 2, 3])
            relay.lies = self.rng.sample(sorted(ALL_LIES), count) if lies is None else lies
            self.law.last_lie_ms = self.world.now_ms
            relay.seed = self.rng.random()
            self.tell(f"{relay} lies: {', '.join(relay.lies) or 'no more'}")

    def _disturb(self):
        """Let something happen while Spark or the source is at work."""
        actions = [self.publish, self.fault, self.fault]
        actions += [self.lie] * (self.kind == "liar") + [self.erase] * ("erasure" in self.has)
        actions += [lambda: self.wait(self.ttl_ms + 5_000)] * 2 * ("slow_tasks" in self.has)
        self.rng.choice(actions)()

    def _between(self, step):
        if self._is_calm:
            return
        if self.rng.random() < 0.15:
            told = len(self.world.story)
            self._disturb()
            if len(self.world.story) > told:
                self.world.story[told] += f" (before {step})"
        if step == "a task" and self.chance("slow_tasks", 0.15):
            self.tell("a task starts late")
            self.wait(self.ttl_ms + 5_000)
        is_first = self.query.committed is None
        if self.chance("kills", 0.1) or (is_first and self.chance("other_starts", 0.3)):
            self.tell(f"the driver is killed before {step}")
            raise Killed
        self._arm()

    def _arm(self):
        if not self._is_calm and self.chance("interruptions", 0.15):
            self.world.interruption = self.rng.randrange(8), self._disturb

    # The query.

    def _draw_run(self):
        """Return whether a run ends after one batch, and whether it ends by itself at all."""
        is_once, ends = self.rng.random() < 0.3, self.rng.random() < 0.25
        return is_once and ends, ends

    def _start(self):
        if self.query.logged is not None and self.chance("other_starts", 0.8):
            self.job = self._with_start(self.job)
            self.tell(f"other starting options: {self.job.options('token')}")
        job = replace(self.job, strict=False) if self._accepts_loss else self.job
        once, self._available_now = self._draw_run()
        how = ["strict" if job.strict else "lax", *["passErasures"] * job.passes_erasures]
        how += ["once" if once else "availableNow"] * self._available_now
        self.tell(f"the query starts: {job.selection[1]} at {[*job.relays]}, {', '.join(how)}")
        is_new = self.query.logged is None and self.query.committed is None
        self.law.starts(job, is_new=is_new and "startingOffsets" not in job.more)
        options = job.options(self.token_file)
        self.query.start(options, once=once, available_now=self._available_now)

    def _note_faults(self):
        self.law.was_impaired = any(x.is_impaired for x in self.job.relays if not x.setting.lying)

    def trigger(self, batches=0, *, interrupted=False):
        """Let Spark plan and run one micro-batch; return whether there may be more to do."""
        query = self.query
        if query.reader is None or not self._available_now:
            self._note_faults()
        try:
            if query.reader is None:
                self._start()
            has_batch = self._run_batch(interrupted=interrupted)
        except Killed:
            query.reader = None
            return True
        except Exception as error:  # noqa: BLE001  the law judges it
            self.tell(f"the query fails: {self._shown(error)}")
            # A sequence that nobody has sent is refused in other words while a liar is away.
            is_unsent = self.job.ahead and "can be read serves sequence" in str(error)
            if ("startingOffsets names" in str(error) or is_unsent) and query.committed is None:
                self.law.check_refused_start(self.job)
                self.job, query.reader = self.job.from_earliest, None
                return True
            if self.law.is_denial(error, self.job):
                self.job, query.reader = replace(self.job, relays=(*self.world.relays,)), None
                return True
            self.law.failed(error)
            self._accepts_loss |= error.code == "archive.data_loss" or not self.law.was_impaired
            query.reader = None
            return not self.law.was_impaired
        finally:
            self.world.interruption = None
        if not self._available_now:
            return has_batch
        if has_batch and not query.is_once:
            if batches == _BATCHES_MAX:
                raise Violation("stall", "a run with availableNow does not end")
            return self.trigger(batches + 1)
        self.tell("the run ends")
        query.reader = None
        return True

    def _run_batch(self, *, interrupted):
        query, law = self.query, self.law
        away = {x.address: x.fault for x in self.job.relays if x.fault}
        is_new = query.logged is None
        law.gone()
        if is_new:
            self._arm()
            law.will_plan()
            is_planned = query.plan()
            law.has_planned_again(query.away)
            if is_planned:
                self._planned_with = law.job
                law.planned()
        if interrupted:
            self.tell("the driver is killed before the tasks")
            raise Killed
        away = {x.address: x.fault for x in self.job.relays if away.get(x.address) == x.fault}
        if has_batch := query.logged is not None:
            if self._verbose:
                self.tell(f"    end: {self._shown(json.dumps(unpacked(query.logged)))}")
            rows = query.run()
            self._tell_batch(rows, is_new=is_new)
            law.seen["resting"] += any(key.startswith("lanes:") for key in query.committed)
            law.committed(self._planned_with, rows, query.status)
            law.note_missing(query.committed, self.lanes)
        if away and not (has_batch or self._available_now):
            law.check_away(query.status, away)
        return has_batch

    def _tell_batch(self, rows, *, is_new):
        status = self.query.status
        whole = [self.law.by_id.get(row["content_id"]) for row in rows if row["payload"]]
        names = ("lost", "missing", "missed", "disputed_losses")
        shown = [f"{x}={getattr(status, x)}" for x in names if getattr(status, x, None)]
        delivered = listed({*whole} - {None}) + " null" * (len(rows) - len(whole))
        line = self._shown(" ".join(["batch" if is_new else "replay", f"[{delivered}]", *shown]))
        if self._verbose or not self.world.story[-1].endswith(line):
            self.tell(line)

    def _shown(self, text):
        """Return a text with the story's names in place of ids, addresses and Unix times."""
        names = {lane.id.hex(): lane for lane in self.lanes}
        names |= {topic_namespace(topic).hex(): topic for topic in TOPICS}
        names |= {relay.address: relay for relay in self.world.relays}
        text = re.sub(
            r"[0-9a-f]{40}|127[0-9.:]+\b", lambda x: str(names.get(x[0], x[0])), str(text)
        )
        return re.sub(r"\b1[78][0-9]{11}\b", lambda x: f"{(int(x[0]) - START_MS) / 1000}s", text)

    def catch_up(self):
        """Run the query until it has nothing to do, or fails for a relay that is away."""
        for is_last in (False, True):
            for _ in range(_BATCHES_MAX):
                if not self.trigger():
                    break
            else:
                raise Violation("stall", f"the query has not caught up in {_BATCHES_MAX} triggers")
            status = self.query.committed is not None and self.query.status
            if is_last or not (self._is_calm or (status and (status.lag or status.missing))):
                break
            # A lane waits at a hole, and a relay that has hung is left alone for a while.
            self.world.wait(15_000 if self._is_calm else 3_000)
        if self.query.reader and not (self.law.was_impaired or self.query.status.lag):
            self.law.has_no_lag(self.query.status)
        if self._accepts_loss and self.query.reader and self.query.logged is None:
            self._accepts_loss = False
            self.stop()

    def _read_from(self, job):
        """Read what follows the query's offset, which `job` has."""
        self.tell("a batch read goes on from its offset")
        self._note_faults()
        unread = [x for x, y in self.law.records.items() if y.due_from and not y.delivered]
        deleted = [x for x in unread if self.law.is_lost_for_certain(x, job)]
        try:
            rows = plan_batch(self.world, job.options(self.token_file))(str)
        except Exception as error:  # noqa: BLE001  the law judges it
            self.tell(f"it fails: {self._shown(error)}")
            self.law.check_error(error)
            self.law.check_failed_continuation(error, job)
            return
        stored = [x for x in unread if self.law.holders(x, job) and not self.law.was_impaired]
        self.law.check_batch_read(rows, stored + deleted * job.strict)

    def large_read(self):
        """Read a lane that is divided among tasks, and that expires before the first of them."""
        job = replace(self.job.from_earliest, strict=True, more={"numPartitions": 2})
        self._note_faults()
        topic = min(job.topics)
        if self.law.was_impaired or not (carriers := self._carriers(topic, job.relays)):
            return
        lane = self._new_lane(topic, carriers)
        lane.size = 600_000
        self.send(lane, 4, plain=True)
        lane.size = 0
        self._check_read(job, late_ms=self.ttl_ms + 5_000)

    def batch_read(self):
        job = self.job.from_earliest
        lanes = [lane for lane in self.lanes if lane.topic in job.topics and not lane.cluster]
        if lanes and self.rng.random() < 0.5:
            lane = self.rng.choice(lanes)
            job = replace(job, starting_seqs={lane: self.rng.randrange(lane.last_seq)})
        if self.rng.random() < 0.5:
            self.fault()
        self._check_read(job)

    def _check_read(self, job, late_ms=0):
        lanes = [lane for lane in self.lanes if lane.topic in job.topics]
        start = f", after {job.starting_seqs}" * bool(job.starting_seqs)
        how = "strict" if job.strict else "lax"
        self.tell(f"a {how} batch read of {job.selection[1]} at {[*job.relays]}{start}")
        selected = [
            message
            for lane in lanes
            for message in lane.messages
            if message.header.seq > job.starting_seqs.get(lane, 0)
        ]
        asked = [message for message in selected if message.lane in job.starting_seqs]
        deleted = [message for message in asked if self.law.is_deleted_by_all(message, job)]
        before = {message: {*self.law.holders(message, job)} for message in selected}
        self._note_faults()
        narrow_only = not any(x.fault or x.narrowed for x in job.relays)

        def between(_):
            if not late_ms and self.chance("slow_tasks", 0.2):
                self.wait(self.ttl_ms + 5_000)

        try:
            action = plan_batch(self.world, job.options(self.token_file))
            self.wait(late_ms)
            rows = action(between)
        except Exception as error:  # noqa: BLE001  the law judges it
            self.tell(f"it fails: {self._shown(error)}")
            self.law.check_error(error)
            if self.law.is_uncontradicted(error, job) or self.law.is_denial(error, job):
                return
            if "startingOffsets names" in str(error):
                self.law.check_refused_start(job)
                return
            is_gone = any(y and not self.law.holders(x, job) for x, y in before.items())
            is_gone |= any(not before[message] for message in asked)
            is_loss = error.code == "archive.data_loss"
            is_gone &= not (late_ms and is_loss)  # what precedes a lane's first row fails nothing
            is_impaired = self.law.was_impaired or (
                any(relay.is_impaired for relay in job.relays) and not any(before.values())
            )
            if not (job.strict and is_gone) and (is_loss or not is_impaired):
                raise Violation("needless failure", "a batch read fails without a cause") from None
            return
        stored = [x for x, y in before.items() if y.intersection(self.law.holders(x, job))]
        # With a fault at its planning, a batch read only warns.
        is_exact = narrow_only and (job.strict or not self.law.was_impaired)
        self.law.check_batch_read(rows, stored * is_exact + deleted * job.strict)
        if not job.starting_seqs and self.rng.random() < 0.5:
            self._act_again(job, action, stored * is_exact)

    def _act_again(self, job, action, planned):
        """Run the tasks of a batch read once more, after its topics have moved on."""
        began_ms = self.world.now_ms + 1
        self.pause()
        self.publish()
        self.tell("a second action runs the same tasks")
        self._note_faults()
        selected = [x for x in self.law.records if x.topic in job.topics]
        before = [x for x in selected if self.law.holders(x, job)]
        try:
            rows = action(str)
        except LuxRelayError:  # the plan may be too old
            return
        # A relay that was away at the planning, or a copy that fills a hole, is not looked for.
        due = [x for x in before if x in planned or x.sent_ms >= began_ms]
        stored = [x for x in due if self.law.holders(x, job)]
        self.law.check_batch_read(rows, [] if self.law.was_impaired else stored)
