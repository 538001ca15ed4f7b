"""The history of a run: what each client was told, and which faults it met."""

import json
import threading
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Event:
    """One line of a history."""

    at: float
    """Monotonic seconds, which all processes of a machine share."""
    who: str
    """A client's name, or ``faults``."""
    run: int
    """Which process of that client, from 1."""
    kind: str
    fields: dict[str, Any] = field(default_factory=dict)

    def __getitem__(self, name):
        return self.fields[name]

    def line(self, began: float) -> str:
        """Return it for people."""
        who = f"{self.who}#{self.run}" if self.run else self.who
        shown = (f"{k}={str(v)[:12] if k in _IDS else v}" for k, v in self.fields.items())
        return f"{self.at - began:7.2f} s  {who:14} {self.kind} {' '.join(shown)}"


_IDS = {"lane", "id", "hash", "slot"}


@dataclass(frozen=True)
class Finding:
    """A broken promise."""

    promise: str
    what: str
    story: Sequence[Event] = ()
    """The events that explain one case of it."""


class EventFile:
    """Reads the JSON lines of one process while it writes them."""

    def __init__(self, path: Path, who: str, run: int) -> None:
        self._path, self._who, self._run = path, who, run
        self._offset = 0
        self._events: list[Event] = []
        self._lock = threading.Lock()

    def read(self) -> list[Event]:
        """Return all whole lines so far."""
        with self._lock, self._path.open("rb") as file:
            file.seek(self._offset)
            whole = file.read().rpartition(b"\n")[0]
            self._offset += len(whole) + bool(whole)
            for fields in map(json.loads, whole.splitlines()):
                at, kind = fields.pop("at"), fields.pop("kind")
                self._events.append(Event(at, self._who, self._run, kind, fields))
        return self._events


def of_kind(events: Iterable[Event], *kinds: str) -> list[Event]:
    return [each for each in events if each.kind in kinds]


def with_faults(story: Sequence[Event], history: Sequence[Event]) -> list[Event]:
    """Return events in order of time, with every step of the faults that they may have met."""
    steps = [each for each in history if each.who == "faults"]
    first, last = min(x.at for x in story), max(x.at for x in story)
    starts = [each.at for each in steps if each.kind == "fault"]
    since = max((at for at in starts if at <= first), default=0.0)
    until = min((at for at in starts if at > last), default=float("inf"))
    return sorted(
        {id(x): x for x in (*story, *(x for x in steps if since <= x.at < until))}.values(),
        key=lambda x: x.at,
    )
