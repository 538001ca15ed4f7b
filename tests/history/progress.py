"""The promise of progress: no client waits longer than a bound for what is due to it. Pure.

A receipt is due once a message is sent, a message or a job once it has a receipt, and an answer
once it is asked for. So a client that gets only old messages makes no progress. An *outage* is a
time in which a client cannot be served, because it does not run or cannot reach two healthy
relays; its wait is counted from the end of that.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from .events import Event, Finding, of_kind, with_faults


class Wait(NamedTuple):
    """One thing that was due."""

    clients: tuple[str, ...]
    """Any of them may get it."""
    what: str
    """Its kind, such as "a receipt"."""
    since: Event
    until: Event | None
    """None while it is due."""


@dataclass
class Outage:
    clients: Collection[str]
    began: float
    ended: float = inf


def answers(
    history: Sequence[Event],
    client: str,
    what: str = "a receipt",
    asked: str = "sent",
    answered: str = "acknowledged",
) -> Iterator[Wait]:
    """Yield the waits of a client that asks again and again; an error ends none but the last."""
    since = last = None
    for last in of_kind((x for x in history if x.who == client), asked, answered, "error"):
        if last.kind == asked:
            since = since or last
        elif last.kind == answered and since:
            yield Wait((client,), what, since, last)
            since = None
    if since:
        yield Wait((client,), what, since, last if last.kind == "error" else None)


def deliveries(
    history: Sequence[Event],
    publishers: Collection[str],
    *readers: str,
    what: str = "a message",
    got: str = "delivered",
) -> Iterator[Wait]:
    """Yield a wait for each message with a receipt, until one of the readers has its word."""
    first = {x["word"]: x for x in reversed(of_kind(history, got)) if x.who in readers}
    for receipt in of_kind(history, "acknowledged"):
        if receipt.who in publishers:
            yield Wait(readers, what, receipt, first.get(receipt["word"]))


def parts(wait: Wait, outages: Iterable[Outage], now: float) -> Iterator[tuple[float, float]]:
    """Yield the start and end of each part of a wait that no outage interrupts."""
    start, end = wait.since.at, wait.until.at if wait.until else now
    for outage in sorted(outages, key=lambda each: each.began):
        if outage.began < end and any(each in outage.clients for each in wait.clients):
            yield start, outage.began
            start = max(start, outage.ended)
    yield start, end


def seconds(wait: Wait, outages: Iterable[Outage], now: float) -> float:
    """Return the length of the longest of `parts`."""
    return max(0.0, *(end - start for start, end in parts(wait, outages, now)))


def explained_by_lag(
    waits: Iterable[Wait],
    outages: Sequence[Outage],
    now: float,
    bound_s: float,
    lag: Callable[[float, float], float],
) -> bool:
    """Return whether every overlong wait has ended, and is within the bound without its lag."""
    return all(
        wait.until and wait.until.kind != "error" and end - start - lag(start, end) <= bound_s
        for wait in waits
        for start, end in parts(wait, outages, now)
        if end - start > bound_s
    )


def longest(
    waits: Iterable[Wait], outages: Sequence[Outage], now: float
) -> list[tuple[float, Wait]]:
    """Return the longest wait of each client for each kind of thing, in descending order."""
    timed = sorted(((seconds(x, outages, now), x) for x in waits), key=lambda each: each[0])
    worst = {(wait.clients, wait.what): (lasted, wait) for lasted, wait in timed}
    return sorted(worst.values(), key=lambda each: -each[0])


def check(
    history: Sequence[Event], timed: Iterable[tuple[float, Wait]], bound_s: float
) -> Iterator[Finding]:
    """Yield a finding for each result of `longest` that exceeds the bound."""
    for lasted, wait in timed:
        if lasted > bound_s:
            what = f"{' and '.join(wait.clients)} waited {lasted:.0f} s for {wait.what}"
            story = with_faults([wait.since, *filter(None, [wait.until])], history)
            yield Finding(f"every client gets on within {bound_s:g} s", what, story)


def summary(timed: Sequence[tuple[float, Wait]]) -> str:
    """Return the longest wait for each kind of thing, from the result of `longest`."""
    worst = {wait.what: lasted for lasted, wait in reversed(timed)}
    return ", ".join(f"{lasted:.1f} s for {what}" for what, lasted in sorted(worst.items()))
