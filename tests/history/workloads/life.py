"""A long life: a hundred times ``lanes_max`` of lanes come and go; needs `make npm`.

That takes over a hundred times to live, and one that outlasts a fault would make it hours. So the
run goes in rounds. In each, the senders publish, every reader must get all that was acknowledged,
and then the clock of all processes jumps by just over half a time to live. Faults go on meanwhile,
so a relay may be away for many times to live, but no reader may miss anything on any machine.
"""

import re
import threading
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

from ..clients import Client, program
from ..events import Event, Finding, of_kind, with_faults
from ..relays import PATIENCE_S, StuckError, wait_for
from ..shared_clock import SharedClock
from ..tables import Sizes, lanes_named, rows_at
from ..workload import Run, Workload
from .node import COMMAND

PREFIX = "/history/life/"
PATTERN, JOBS = f"{PREFIX}*", f"{PREFIX}jobs"
LANES_MAX = 72
KEYS, TOPICS, NODE_TOPICS, RETURNING = 4, 9, 6, 2
NEW_LANES = KEYS + 2 * TOPICS + NODE_TOPICS
"""Of one round. Those of two rounds live at a time, and must stay below 7/8 of `LANES_MAX`."""
TTL_MS = 1000 * PATIENCE_S + 60_000
STEP_MS = TTL_MS * 11 // 20
ROUNDS_A_FAULT = 12
POOLS = (2, 19)
"""Sizes of two pools of senders that take turns: those of the first return just beyond the horizon,
the others when a relay no longer has their heads on disk."""


class Life(Workload):
    """Two senders, a pattern's reader in Python and one in Node, and two workers of a group."""

    topics = (JOBS, f"{JOBS}/dead-letters")
    patterns = (PATTERN,)
    expiry_s = PATIENCE_S
    """In which the relays must have deleted what has expired."""
    look_s = 0.1

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        for relay in run.cluster.relays:
            relay.set("store", lanes_max=LANES_MAX, ttl_ms=TTL_MS, expire_interval_ms=200)
            relay.set("http", stranger_ms_per_s=2_000)  # its metrics are read in every round
        self.clock, self.sizes = SharedClock(run), Sizes()
        self.round, self.rounds = 0, -(-run.turnover * LANES_MAX // NEW_LANES)
        self._broken: list[Finding] = []
        self._thread = threading.Thread(target=self._live, daemon=True)

    def start(self) -> None:
        add, self._due = self.run.add_client, self.run.folder / "round"
        self._due.write_text("0")
        given = {"round": str(self._due), "prefix": PREFIX}
        self.publishers = [
            add(
                "visitors",
                program("visitors"),
                0,
                **given,
                jobs=JOBS,
                keys=KEYS,
                topics=TOPICS,
                pools=POOLS,
            ),
            add("node-visitors", COMMAND, 1, role="visit", **given, topics=NODE_TOPICS),
        ]
        self.readers = [
            add("life-reader", program("subscriber"), 1, pattern=PATTERN, log_bytes=16_384),
            add("node-life-reader", COMMAND, 2, role="subscribe", pattern=PATTERN),
        ]
        work = {"topic": JOBS, "group": "life", "ordered": True, "reliable": True}
        self.workers = [add(f"life-worker-{n}", program("worker"), 0, **work) for n in (1, 2)]
        clients = [*self.publishers, *self.readers, *self.workers]
        wait_for(lambda: all(each.events() for each in clients), "the applications' start")
        self._thread.start()

    def wants_faults(self) -> bool:
        later = self.round + ROUNDS_A_FAULT
        while self._thread.is_alive() and self.round < later:  # each round has a deadline
            time.sleep(0.1)
        return self._thread.is_alive()

    def _live(self) -> None:
        try:
            while self.round < self.rounds and not self._broken:
                self._play_round()
        except StuckError as error:
            self._broken = self._missed() or [Finding("the rounds go on", str(error))]
        except Exception as error:
            self._broken = [Finding("the checker works", repr(error))]
            raise

    def _play_round(self) -> None:
        self.round += 1
        (draft := self._due.with_suffix(".new")).write_text(str(self.round))
        draft.replace(self._due)
        wait_for(lambda: all(map(self._is_done, self.publishers)), f"round {self.round}")
        wait_for(lambda: not any(self._unread().values()), "reading", PATIENCE_S / 2)
        self._broken = self._refused()
        self.before_jump()
        self.clock.advance(STEP_MS)
        self._sample(self._wait_for_room())

    def before_jump(self) -> None:
        """Wait for whatever else must happen before a round's messages grow old."""

    def _is_done(self, sender: Client) -> bool:
        with suppress(FileNotFoundError):
            return (sender.home / "done").read_text() == str(self.round)
        return False

    def _wait_for_room(self) -> list[dict[str, float]]:
        """Return the relays' metrics once they have deleted the round before last."""
        metrics: list[dict[str, float]] = []

        def has_room() -> bool:
            metrics[:] = [relay.metrics() for relay in self.run.cluster.relays]
            live = max(each.get("luxrelay_store_lanes", 0) for each in metrics)
            return live + NEW_LANES + RETURNING <= LANES_MAX

        what = f"the expiry of old lanes after round {self.round}"
        wait_for(has_room, what, self.expiry_s, self.look_s)
        return metrics

    def _sample(self, metrics: list[dict[str, float]]) -> None:
        largest: dict[str, int] = {}
        for rows in map(rows_at, self.run.cluster.relays, metrics, strict=False):
            largest |= {table: max(count, largest.get(table, 0)) for table, count in rows.items()}
        self.sizes.add(largest | self.rows_of_clients())

    def rows_of_clients(self) -> dict[str, int]:
        python, node = (each.files for each in self.publishers)
        return {
            "Python's position": lanes_named(self.readers[0].files / "position"),
            "Node's position": lanes_named(*self.readers[1].files.glob("*position*")),
            "Python's sequences": len(list(python.glob("luxrelay/lanes/*/*"))),
            "Node's store": len(list(node.iterdir())),
        }

    def acknowledged(self) -> list[Event]:
        return [x for each in self.publishers for x in of_kind(each.events(), "acknowledged")]

    def _unread(self) -> dict[str, set[str]]:
        def words(kind: str, *clients: Client) -> set[str]:
            return {x["word"] for each in clients for x in of_kind(each.events(), kind)}

        due = self.acknowledged()
        jobs, everything = {x["word"] for x in due if x["topic"] == JOBS}, {x["word"] for x in due}
        unread = {each.name: everything - words("delivered", each) for each in self.readers}
        return unread | {"the group": jobs - words("finished", *self.workers)}

    def _missed(self) -> list[Finding]:
        found, history = [], self.run.history()
        for reader, words in self._unread().items():
            if words:
                story = [x for x in history if x.fields.get("word") == min(words)]
                what = f"{reader} lacks {len(words)} in round {self.round}, such as {min(words)}"
                found.append(Finding("nothing is missed", what, with_faults(story, history)))
        return found

    def _refused(self) -> list[Finding]:
        errors = [x for each in self.publishers for x in of_kind(each.events(), "error")]
        if not errors:
            return []
        what = f"{errors[0].who} in round {self.round}: {errors[0]['text']}"
        return [Finding("nobody is refused", what, with_faults(errors[:1], self.run.history()))]

    def stop(self) -> None:
        self._thread.join()

    def findings(self) -> list[Finding]:
        return self._broken or self.sizes.findings(slack=LANES_MAX // 2)

    def provoked_gaps(self, history: Sequence[Event]) -> list[Event]:
        """A sender that goes on after the relays have dropped its head has a gap before it."""
        forgotten = re.compile(rf"{POOLS[1]}-\d+, with its state")
        words = {
            x["word"] for x in of_kind(history, "sent") if forgotten.match(x.fields.get("by", ""))
        }
        returns = [x for x in of_kind(history, "delivered") if x["word"] in words]
        holes = {(x["lane"], 1, x["seq"] - 1) for x in returns}
        return [x for x in of_kind(history, "gap") if (x["lane"], x["first"], x["last"]) in holes]

    def summary(self) -> str:
        told = Counter(x.kind for each in self.readers for x in each.events())
        return (
            f"{len(self.acknowledged()):,} acknowledged in {self.round} rounds and "
            f"{self.clock.shift_ms / 3_600_000:.1f} hours, {told['gap']} gaps; "
            f"most rows: {self.sizes}"
        )


WORKLOAD = Life
