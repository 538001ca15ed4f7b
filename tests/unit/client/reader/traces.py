"""Records what a `Reader` takes and says in histories of the model; see vectors/reader/FORMAT.md.

Usage: ``python -m tests.unit.client.reader.traces`` writes the file again.
"""

import json
import math
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

from tests.unit.client.virtual import EPOCH_MS

from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.model.events import Beyond, Dropped, Live, Missed, Progress, Waiting, Withheld
from luxrelay.client import Gap, Message
from luxrelay.client.core.reader import saved
from luxrelay.client.core.reader.actions import (
    FetchRanges,
    Lacks,
    Leave,
    Passed,
    Prove,
    Started,
)
from luxrelay.client.core.reader.lanes import LaneTable
from luxrelay.client.core.reader.machine import Reader
from luxrelay.client.core.reader.saved import HandledLane
from luxrelay.client.core.reader.verdicts import RangeAnswer
from luxrelay.client.core.subscriptions import opening
from luxrelay.client.wire.events import Began

from .histories import History, play
from .loads import LoadedHistory

FILE = Path(__file__).parents[4] / "vectors" / "reader" / "traces.jsonl"
SEEDS = (
    *(7, 33, 40, 50, 63, 71, 74, 78, 124, 129, 133, 140, 172, 197, 209, 244, 247, 262, 270, 738),
    *(2437, 2782, 3825, 8512, 39883),
)
"""Histories of one topic that reach many branches of the machine in few steps."""
LOADED_SEEDS = 0, 6, 9, 24, 27, 33, 53, 246, 2219
SHIFT_MS = EPOCH_MS - 10**9
"""Is taken off every timestamp, to keep the file short."""


def time(time_ms):
    return time_ms - SHIFT_MS if time_ms > SHIFT_MS else time_ms


def lane(name):
    return name.hex()[-4:]


def mark(seq, time_ms):
    return {"seq": seq, "timestamp": time(time_ms)}


def head(end):
    return {"lane": lane(end.lane), "latestSeq": end.seq, "latestTimestamp": time(end.timestamp)}


def doubt(x):
    read = {"unreadTo": x.unread_to, "foundMs": time(x.found_ms), "found": x.found}
    return mark(x.seq, x.date_ms) | read


def position(x):
    sought = {"gaps": x.gaps, "quiet": x.quiet, "doubt": x.doubt and doubt(x.doubt)}
    sought["toldMs"] = time(x.told_ms)
    sought["former"] = [(first, last, time(ms)) for first, last, ms in x.former]
    return mark(x.seq, x.newest_ms) | {"origin": mark(*x.origin), **sought}


def span(x):
    return {"lane": lane(x.namespace_id), "first": x.first, "last": x.last}


def encoded(x, topic):  # noqa: C901, PLR0912  one row for each kind
    def positions(lanes):
        return [[lane(each.name), position(each)] for each in lanes if each.name != topic]

    def starts(lanes, dates):
        return [[lane(a), mark(b, dates.get(a, 0))] for a, b in lanes.items() if a != topic]

    match x:
        case Message(header=h):
            flags = {"late": x.late or x.completes, "contested": x.contested}
            ids = {"lane": lane(h.namespace_id), "id": h.content_id.hex()[:16]}
            return {"type": "record", **ids, **mark(h.seq, h.timestamp), **flags}
        case Passed():
            return {"type": "passed", "record": encoded(x.message, topic)}
        case Gap():
            more = {"reason": x.reason, "newestMs": time(x.newest_ms), "erased": x.erased}
            return {"type": "gap", **span(x), **more, "firstMs": time(x.first_ms)}
        case Began():
            times = {"nowMs": x.now_ms, "expiredMs": x.expired_ms, "horizonMs": x.horizon_ms}
            later = {"forgottenMs": x.forgotten_ms, "since": x.since_ms}
            times = {k: time(v) for k, v in (times | later).items()}
            return {"type": "subscribed", "lanes": starts(x.positions, x.timestamps), **times}
        case Live():
            return {"type": "live", "lanes": starts(x.positions, {})}
        case Progress():
            return {
                "type": "progress",
                "completeMs": time(x.complete_ms),
                "horizonMs": time(x.horizon_ms),
            }
        case Beyond():
            more = {"held": x.held, "position": x.position, "anew": x.anew}
            return {"type": "beyond", "lane": lane(x.namespace_id), **more}
        case Dropped():
            return {"type": "dropped", "late": x.late}
        case Waiting():
            return {"type": "waiting", **span(x)}
        case Withheld():
            return {"type": "withheld", "relay": x.relay, "witness": x.witness, **span(x)}
        case Missed():
            return {"type": "missed", "sinceMs": time(x.since_ms)}
        case HandledLane():
            return {"type": "lane", "name": lane(x.name), "position": position(x)}
        case Started():
            return {"type": "started", "lanes": positions(x.lanes)}
        case FetchRanges():
            more = {"limit": x.limit, "sinceMs": time(x.since_ms), "storedOnly": x.stored_only}
            ranges = {"lane": lane(x.lane), "ranges": x.ranges, "isPatient": not x.is_urgent}
            return {"type": "fetch", "relay": x.relay, **ranges, **more}
        case Prove():
            return {"type": "prove", "relay": x.relay, "head": head(x.end)}
        case Lacks():
            return {"type": "lacks", "head": head(x.end)}
        case Leave():
            return {"type": "leave", "witness": x.witness, "withheld": x.withheld is not None}
        case RangeAnswer():
            found = {
                "messages": [encoded(each, topic) for each in x.messages],
                "hasMore": x.has_more,
            }
            found |= {"expiredTo": x.expired_to, "deletedTo": x.deleted_to, "erased": x.erased}
            found["expiredMs"] = time(x.expired_ms)
            found["heldTo"] = [x.held_to] * (x.held_to < MAX_U64)
            return found | ({} if x.window_ms is None else {"windowMs": max(1, time(x.window_ms))})
    return x


def short(value):
    """Return JSON without the members that are 0, false or empty."""
    if isinstance(value, dict):
        return {key: found for key, each in value.items() if (found := short(each))}
    return [short(each) for each in value] if isinstance(value, list | tuple) else value


class Recorded(Reader):
    """Its times are whole multiples of 1/8 s, which are exact in seconds and in milliseconds."""

    cases: list

    def __init__(self, table, claims, settings):
        (self.topic,), emit, add = table.topics, table.emit, claims.add
        self.steps, self.is_inside, self.start = [], False, None
        ids, ends = table.ids.snapshot(), table._retired
        names = [*table.ids._previous, *table.ids._current]
        given = {
            "places": settings.places,
            "periodMs": int(1000 * settings.period_s),
            "since": time(settings.since_ms),
            "completeMs": time(settings.complete_ms),
            "horizonMs": time(settings.horizon_ms),
            "expectsOldest": settings.expects_oldest,
            "lanes": encoded(Started([*map(table.position, table.lanes)]), self.topic)["lanes"],
            "ids": "".join(sorted(each.hex() for each in names)),
            "contested": "".join(each.hex() for each in table.ids._contested),
            "idsForgottenMs": time(ids["forgotten"]),
            "retiredMax": saved.RETIRED_MAX,
            "retired": [
                time(ends.forgotten_ms),
                *([lane(x), y[0], time(y[1]), y[2]] for x, y in ends._ends.items()),
            ],
        }
        self.cases.append({"given": given, "steps": self.steps})

        def emitted(item):
            said = {"type": "live"} if isinstance(item, Live) else encoded(item, self.topic)
            self.steps[-1].setdefault("items", []).append(said)
            emit(item)

        def added(witness, ends, now):
            if not self.is_inside:
                self.set_time(now, EPOCH_MS + int(1000 * now))
                self.note("heads", witness=witness, heads=[*map(head, ends := list(ends))])
            add(witness, ends, table.now)

        table.emit, claims.add = emitted, added
        super().__init__(table, claims, settings)
        self._refill, self.search.refill = self.search.refill, self.refill
        self._check, self.ends.check = self.ends.check, self.check

    def set_time(self, now, clock_ms):
        is_first = not self.table.clock_ms
        super().set_time(math.floor(8 * now) / 8, clock_ms)
        if is_first:
            self.note("nothing")

    def note(self, call, **arguments):
        step = {"do": call, "at": int(1000 * self.table.now), "clockMs": time(self.table.clock_ms)}
        if (start := self.table.start_of(self.topic, None)) != self.start:
            self.start, step["start"] = start, [*map(time, start)]
        self.steps.append(step | arguments)

    def opened(self, relay, *, has_start):
        self.note("opened", relay=relay, hasStart=has_start)
        super().opened(relay, has_start=has_start)

    def closed(self):
        self.note("closed")
        super().closed()

    def take(self, event):
        return self.recorded("take", super().take(event), event=encoded(event, self.topic))

    def refill(self):
        return self.recorded("refill", self._refill())

    def check(self, load):
        names = "receivedBytes", "wasPaused", "isWaiting", "hasWaited"
        return self.recorded("check", self._check(load), load=dict(zip(names, load, strict=True)))

    def recorded(self, task, steps, **arguments):
        self.note(task, **arguments)
        reply = None
        while True:
            self.is_inside = True
            try:
                request = steps.send(reply)
            except StopIteration:
                return
            finally:
                self.is_inside = False
            self.steps[-1]["request"] = encoded(request, self.topic)
            reply = yield request
            self.note("reply", task=task, reply=[encoded(reply, self.topic)])


def traces(history):
    """Return a trace for each run of a history's reader; none unless it has one topic."""
    seed, cases = history.seed, []
    is_flagged = history.liar and history.liar.lies["replays"] == "completes"
    if history.is_pattern or len(history.topics) > 1 or is_flagged:
        return []
    with ExitStack() as stack:
        stack.enter_context(patch.object(Recorded, "cases", cases, create=True))
        stack.enter_context(patch.object(opening, "Reader", Recorded))
        stack.enter_context(patch.object(LaneTable, "compare", lambda *_: None))
        stack.enter_context(patch.object(saved, "RETIRED_MAX", 1 + 99 * (seed % 3 > 0)))
        play(history)
    name = "loaded history" if isinstance(history, LoadedHistory) else "history"
    return [short({"name": f"{name} {seed}, run {n}", **x}) for n, x in enumerate(cases, 1)]


def text():
    rows, histories = [], [*map(History, SEEDS), *map(LoadedHistory, LOADED_SEEDS)]
    for case in (each for history in histories for each in traces(history)):
        steps = case.pop("steps")
        rows += [case, *steps]
    return "".join(json.dumps(each, separators=(",", ":")) + "\n" for each in rows)


if __name__ == "__main__":
    FILE.write_text(text())
