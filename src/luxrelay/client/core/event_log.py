"""The warnings that a subscriber logs for its events, unless the application takes them."""

from collections import Counter
from collections.abc import Callable
from typing import Final

from luxrelay.base.times import time_text
from luxrelay.bus.answers import Gap
from luxrelay.bus.model.events import (
    Beyond,
    Displaced,
    Dropped,
    Live,
    Missed,
    Refused,
    Waiting,
    Withheld,
)
from luxrelay.bus.model.groups import Blocked
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.ports import Runtime
from luxrelay.client.values import Event

PERIOD_S: Final = 60.0
LINES_MAX: Final = 10
"""Warnings about single lanes in one period."""
_EVICTED: Final = (
    "evicted before their time to live ended, because the topic's quota or the relay's store was "
    "full; the operator can raise store.namespace_quota_bytes, or the topic's quota_bytes"
)


def describe(event: Event, topic: str = "") -> str:  # noqa: C901  one case for each event
    """Return the warning for an event of ``topic``; empty if no message is affected."""
    words = ""
    match event:
        case Gap(lane, seq, _, "unverifiable"):
            words = f"skipped message {seq} of lane {_short(lane)}: its KZG commitment needs"
            words += " luxrelay[kzg]"
        case Gap(lane, _, _, reason):
            why = _EVICTED if reason == "evicted" else _escaped(reason)
            why = "erased by an operator" if event.erased else why
            words = f"gap in lane {_short(lane)}: {_extent(event)}, {why}"
        case Missed():
            words = _missed(event)
        case Waiting(lane, first, last):
            words = f"the relay lacks {first} to {last} of lane {_short(lane)}, which its peers"
            words += " report"
        case Withheld(relay, witness, lane, first, last):
            words = f"relay {relay} has not delivered {first} to {last} of lane {_short(lane)},"
            words += f" which {witness} has"
        case Refused(_, seq, _, _, reason, _, sender) if sender:
            words = f"refused message {seq} of {sender.hex()}: {reason}"
        case Beyond():
            words = _beyond(event)
        case Displaced(lane, seq, _, digest):
            words = f"message {seq} of lane {_short(lane)} was displaced by another; see GET"
            words += f" /v1/displaced/{digest.hex()}"
        case Blocked(_, seq, _, _, detail):
            words = f"message {seq} is blocked: {detail}"
        case Dropped(lanes, late, blobs):
            words = f"the relay left out {lanes} lanes, {late} late messages, {blobs} payloads"
    if isinstance(event, Gap | Withheld | Refused) and event.topic:
        topic = _escaped(event.topic)
    return f"{words} ({topic})" if words and topic else words


def _extent(gap: Gap) -> str:
    if not gap.records:
        return f"{gap.first} to {gap.last}"
    return f"{len(gap.records):,} of the records in {gap.first}"


def _missed(event: Missed) -> str:
    since = time_text(event.since_ms)
    if event.source:
        return (
            f"you may have missed messages: some of the member {event.source} from {since} on may "
            "never reach the relay; `luxrelay resolved` gives the period and the reason"
        )
    return (
        f"you may have missed messages: this reader was last up to date at {since}, and the relay "
        "has since forgotten senders whose messages it had deleted, or learned of a loss"
    )


def _beyond(event: Beyond) -> str:
    lane = _short(event.namespace_id)
    position = f"the position in {event.file}" if event.file else "the position"
    if event.anew:
        return (
            f"lane {lane} was restarted after {event.held}, {position} was {event.position}: its "
            "new messages are delivered; a publisher with a state file (--state) never reuses a "
            "sequence"
        )
    return (
        f"the relay has lane {lane} up to {event.held}, {position} is {event.position}: messages "
        "up to the position are not repeated; keep the position if the relay is catching up, or "
        "start without it to read everything again"
    )


def _short(lane: bytes) -> str:
    return lane.hex()[:12]


def _escaped(text: str) -> str:
    """Return another user's text in a form that cannot steer a terminal or forge a line."""
    return text if text.isprintable() else repr(text)[1:-1]


class EventLogLimiter:
    """Admits one gap of a kind for each topic, and `LINES_MAX` events in all; counts the rest."""

    def __init__(self) -> None:
        self._shown: set[tuple[object, str]] = set()
        self._held: Counter[str] = Counter()

    def admits(self, event: Event) -> bool:
        """Return whether an event gets a line of its own."""
        key: tuple[object, str]
        if isinstance(event, Gap):
            known = event.expired or event.reason in {"missing", "coming", "unverifiable"}
            reason = "erased" if event.erased else event.reason
            key = event.topic or event.parent_id, f"gaps ({reason})" if known else "gaps"
        elif isinstance(event, Beyond):
            kind = "restarted lanes" if event.anew else "lanes in which the relay is behind"
            key = event.namespace_id, kind
        elif isinstance(event, Refused):
            key = event.sender, "refused messages"
        elif isinstance(event, Waiting):
            key = event.namespace_id, "lanes that wait for messages"
        elif isinstance(event, Blocked):
            key = event.reason, "blocked jobs"
        else:
            return True
        if key in self._shown or len(self._shown) >= LINES_MAX:
            self._held[key[1]] += 1
            return False
        self._shown.add(key)
        return True

    def summary(self) -> str:
        """Return, once, a line for the events that got none; empty if there are none."""
        held, self._held = self._held, Counter()
        counts = ", ".join(f"{count:,} more {kind}" for kind, count in held.items())
        return counts and f"not shown: {counts}"

    def next_period(self) -> None:
        """Admit every kind again."""
        self._shown.clear()


class EventLog:
    """An ``on_event`` whose warnings do not grow with the number of senders and topics.

    Args:
        topics: What the subscriber follows, for events that name no topic.
        then: Is given every event afterwards.
    """

    def __init__(self, topics: str, then: Callable[[Event], None] = lambda _: None) -> None:
        self._topics, self._then = topics, then
        self._repeats = EventLogLimiter()

    def __call__(self, event: Event) -> None:
        """Log an event; one that is only counted has the level DEBUG."""
        if isinstance(event, Live):
            self.flush()
        elif words := describe(event, self._topics):
            (LOG.warning if self._repeats.admits(event) else LOG.debug)("%s", words)
        self._then(event)

    def flush(self) -> None:
        """Log the counts."""
        if summary := self._repeats.summary():
            LOG.warning("%s (%s)", summary, self._topics)

    def next_period(self) -> None:
        """Log the counts, and admit every kind again."""
        self.flush()
        self._repeats.next_period()


async def summarize(on_event: Callable[[Event], None], runtime: Runtime) -> None:
    """End the periods of an `EventLog`, the last one when cancelled; any other has none."""
    while isinstance(on_event, EventLog):
        try:
            await runtime.sleep(PERIOD_S)
        finally:
            on_event.next_period()


def log_event(event: Event, topic: str = "") -> None:
    """Warn of whatever means that messages do not come; the default of ``on_event``.

    As the default it logs one gap of a kind for each topic in a minute, ten in all, and counts the
    others.
    """
    if words := describe(event, topic):
        LOG.warning("%s", words)
