"""The promise to subscribers of every workload that an alarm has a cause. Pure."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from math import inf

from .events import Event, Finding, of_kind, with_faults

RECOVERY_S = 30
"""For how long after a fault a relay may still be behind."""


def _harms(step: Event, site: int) -> bool:
    """Return whether a step of a fault can keep messages from the readers of a site's relay."""
    fields = step.fields
    # A site that is cut off alone has lost its link to every other.
    cut = step.kind == "cut" and (len(sites := fields.get("sites", ())) < 2 or site + 1 in sites)
    return cut or fields.get("relay") == f"relay-{site + 1}"


def _is_healthy(history: Sequence[Event], site: int, at: float) -> bool:
    """Return whether a relay has told no lie so far, and no recent fault has harmed it."""
    steps = [each for each in history if each.who == "faults" and each.at < at]
    if any(_harms(each, site) for each in of_kind(steps, "lie")):
        return False
    starts = [each.at for each in of_kind(steps, "fault")]
    recent = [began for began, ended in pairwise([*starts, inf]) if ended + RECOVERY_S > at]
    return not any(_harms(each, site) for each in steps if each.at >= min(recent, default=inf))


def check(history: Sequence[Event], site_of: Callable[[str], int | None]) -> Iterator[Finding]:
    """Yield the alarms that have no cause."""
    yield from _blames(history, site_of)
    if not of_kind(history, "lie"):
        yield from _gaps(history)


def _gaps(history: Sequence[Event]) -> Iterator[Finding]:
    """Their number depends on timing. This bounds those of all subscribers together."""
    faults = len(of_kind(history, "fault")) - 1
    gaps = [x for x in of_kind(history, "gap") if x["reason"] not in {"expired", "evicted"}]
    for reader, count in Counter(each.who for each in gaps).items():
        if count > faults:
            story = with_faults([each for each in gaps if each.who == reader][:5], history)
            promise = "a subscriber has at most one open gap for each fault"
            yield Finding(promise, f"{reader} had {count} in {faults}", story)


def _blames(history: Sequence[Event], site_of: Callable[[str], int | None]) -> Iterator[Finding]:
    """Yield the events `Withheld` that name a healthy relay, or no message that was delivered."""
    delivered = of_kind(history, "delivered")
    for event in of_kind(history, "withheld"):
        site, seqs = site_of(event["relay"]), range(event["first"], event["last"] + 1)
        named = [
            each
            for each in delivered
            if each.who == event.who and each["lane"] == event["lane"] and each["seq"] in seqs
        ]
        story = with_faults([*named[:2], event], history)
        if site is not None and _is_healthy(history, site, event.at):
            yield Finding("no healthy relay is blamed", f"{event.who}: relay-{site + 1}", story)
        if not named:
            yield Finding("a relay is blamed only for a message in hand", event.who, story)


def summary(history: Sequence[Event]) -> list[str]:
    """Return a line with what the subscribers got, if there are any."""
    delivered = [(each.who, each["id"]) for each in of_kind(history, "delivered")]
    counts = {
        "deliveries": len(delivered),
        "repeats": len(delivered) - len(set(delivered)),
        "gaps": len(of_kind(history, "gap")),
        "withheld": len(of_kind(history, "withheld")),
    }
    line = ", ".join(f"{count:,} {name}" for name, count in counts.items())
    return [f"subscribers: {line}"] if delivered else []
