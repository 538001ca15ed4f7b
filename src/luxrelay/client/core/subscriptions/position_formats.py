"""Converts what a position file of any version has into today's `SubscriberPosition`.

Opening replaces the file by a snapshot, so no other code meets an old format. Members and fields
were also added within a version, so each is looked for by itself.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import NamespaceId
from luxrelay.client.core.reader.handled import HandledMessages
from luxrelay.client.core.reader.saved import HandledLane
from luxrelay.client.core.subscriptions.position import PROGRESS, SubscriberPosition, TopicProgress

_TABLES: Final = (
    "checkpoints",
    "origins",
    "quiet",
    "past",
    "doubts",
    "since",
    "starts",
    "progress",
    "lanes",
    "packs",
)


def load_position(position: SubscriberPosition, snapshot: Any, records: Iterable[Any]) -> None:
    """Load a snapshot and the records after it; raises what a wrong form raises."""
    whole: dict[str, Any] = {name: {} for name in _TABLES}
    whole |= {"handled": HandledMessages().snapshot(), "retired": [0, ""], **snapshot}
    whole["doubts"] = {name: _doubt(each) for name, each in whole["doubts"].items()}
    position.restore(whole, _records(position, records))
    lanes = position.lanes.values()
    if "retired" not in snapshot:  # every lane was forgotten at the horizon
        horizons = (each.horizon_ms for each in position.progress.values())
        position.retired.forgotten_ms = max(horizons, default=0)
    if "handled" not in snapshot:  # before version 3, no message is known by its id
        position.ids.forgotten_ms = max((each.newest_ms for each in lanes), default=0)
    for topic in position.topics:
        if topic in position.lanes and topic not in position.progress:
            # It was up to date no later than with its newest message.
            own = (each.newest_ms for each in lanes if each.parent in {None, topic})
            if newest_ms := max(own, default=0):
                position.progress[topic] = TopicProgress(newest_ms)


def _doubt(saved: list[Any]) -> list[Any]:
    """What it does not call read counts as unread: a repeat is better than a loss."""
    defaults: list[Any] = [*saved[:2], *saved[:1], 0, []]
    return saved and [*saved, *defaults[len(saved) :]]


def _records(position: SubscriberPosition, records: Iterable[Any]) -> Iterator[Any]:
    """Yield today's records; each is applied before the next is converted."""
    for record in records:
        match record:
            case [marker, *_] if marker == PROGRESS:
                yield record
            case [name, seq, int(time_ms), *_]:
                lane = _lane(position, name)
                if seq < lane.dated_seq and time_ms > lane.newest_ms:
                    lane.set_back(seq)  # it has begun again, without a record of that
                yield record
            case [name, seq, checkpoint, *rest]:
                lane = _lane(position, name)
                dated_seq, newest_ms, *more = checkpoint or (0, 0)
                origin, quiet, *doubt = more or (lane.origin, ())
                past = doubt.pop(0) if doubt and isinstance(doubt[0], list) else ()
                checkpoint = dated_seq, newest_ms, origin, quiet, past, *_doubt(doubt)
                yield [name, lane.seq if seq is None else seq, checkpoint, *rest]
            case _:
                yield record


def _lane(position: SubscriberPosition, digits: str) -> HandledLane:
    name = NamespaceId(from_hex(digits))
    return position.lanes.get(name) or HandledLane(name)
