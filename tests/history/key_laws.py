"""What the runs of a group's jobs must show if the group is ordered by key.

A worker tells ``started`` and then ``finished`` or ``failed``, each with the job's ``key`` and the
``number`` in which its only sender has sent it.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from .events import Event, of_kind

QUEUED_S = 5.0
"""A job that was delivered before a reset may begin so long after it."""

type Pair = tuple[Event, Event]


def overlaps(history: Sequence[Event]) -> Iterator[Pair]:
    """Yield the starts of two jobs of one key that have run at the same time."""
    events = of_kind(history, "started", "finished", "failed")
    # A killed worker has run its jobs at least until its last word.
    last_word = {(each.who, each.run): each.at for each in events}
    running: dict[str, list[Event]] = defaultdict(list)
    for event in events:
        others = [x for x in running[event["key"]] if last_word[x.who, x.run] >= event.at]
        if event.kind == "started":
            yield from ((each, event) for each in others)
            others.append(event)
        else:
            own = event.who, event.run, event["number"]
            others = [x for x in others if (x.who, x.run, x["number"]) != own]
        running[event["key"]] = others


def unmarked_repeats(history: Sequence[Event]) -> Iterator[Pair]:
    """Yield two starts of a job of which the second says that it is the first."""
    begins, ends = (of_kind(history, kind) for kind in ("resetting", "reset"))
    resets = [(x.at, y.at + QUEUED_S) for x, y in zip(begins, ends, strict=False)]
    last: dict[int, Event] = {}
    for event in of_kind(history, "started"):
        earlier = last.get(event["number"])
        last[event["number"]] = event
        if earlier is None or event["attempt"] > 1:
            continue
        if not any(earlier.at < until and since < event.at for since, until in resets):
            yield earlier, event


def overtakers(history: Sequence[Event]) -> Iterator[tuple[Event, int]]:
    """Yield each start before any success of the key's previous job, and that job's number."""
    previous: dict[int, int] = {}
    newest: dict[str, int] = {}
    for event in of_kind(history, "sent"):
        if event["key"] in newest:
            previous[event["number"]] = newest[event["key"]]
        newest[event["key"]] = event["number"]
    finished = set[int]()
    for event in of_kind(history, "started", "finished"):
        if event.kind == "finished":
            finished.add(event["number"])
        elif (number := previous.get(event["number"])) is not None and number not in finished:
            yield event, number


def stale_ends(history: Sequence[Event]) -> Iterator[Event]:
    """Yield the last success of each key whose newest job did not end last."""
    newest = {each["key"]: each["number"] for each in of_kind(history, "sent")}
    last = {each["key"]: each for each in of_kind(history, "finished")}
    yield from (event for key, event in last.items() if event["number"] != newest[key])
