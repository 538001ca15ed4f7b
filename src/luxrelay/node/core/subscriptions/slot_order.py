"""Puts the contents of contested slots among a subscriber's events, by their sequences. Pure."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence

from luxrelay.bus import NamespaceId
from luxrelay.node.core.subscriptions.live_chunks import ChunkEvent
from luxrelay.node.core.subscriptions.values import Event, MessageEvent

_Events = list[Event | ChunkEvent]


def _singly(events: Iterable[Event | ChunkEvent]) -> Iterator[Event]:
    for event in events:
        if isinstance(event, ChunkEvent):
            yield from (MessageEvent(each, event.parent) for each in event.chunk.messages)
        else:
            yield event


def last_slots(events: Iterable[Event | ChunkEvent]) -> list[tuple[NamespaceId, int]]:
    """Return the highest sequence of each lane, in the order of the lanes' first messages."""
    found: dict[NamespaceId, int] = {}
    for event in _singly(events):
        if isinstance(event, MessageEvent):
            lane = event.message.namespace_id
            found[lane] = max(found.get(lane, 0), event.message.seq)
    return list(found.items())


def merged(events: Iterable[Event | ChunkEvent], contents: Iterable[Event | ChunkEvent]) -> _Events:
    """Return the events with each content ahead of the first higher sequence of its lane."""
    lanes: dict[NamespaceId, deque[MessageEvent]] = {}
    for each in contents:
        assert isinstance(each, MessageEvent)
        lanes.setdefault(each.message.namespace_id, deque()).append(each)
    found: _Events = []
    for event in _singly(events):
        if isinstance(event, MessageEvent):
            waiting = lanes.get(event.message.namespace_id)
            while waiting and waiting[0].message.seq < event.message.seq:
                found.append(waiting.popleft())
        found.append(event)
    return [*found, *(each for waiting in lanes.values() for each in waiting)]


def split(
    events: Sequence[Event | ChunkEvent], owes: Callable[[NamespaceId, int], bool]
) -> tuple[_Events, _Events]:
    """Cut the events at the first message that must wait for an undelivered, lower sequence."""
    single: _Events = list(_singly(events))
    for at, event in enumerate(single):
        message = event.message if isinstance(event, MessageEvent) else None
        if message is not None and owes(message.namespace_id, message.seq - 1):
            return single[:at], single[at:]
    return single, []
