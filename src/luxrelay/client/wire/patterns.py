"""The frames of subscriptions to many lanes: topics' names, and positions in parts."""

from collections.abc import Mapping
from itertools import islice
from typing import Any

from luxrelay.bus.seq_ranges import NAMED_MAX
from luxrelay.client.wire.events import EventDecoder, StreamEvent, TopicNamed


class PatternDecoder(EventDecoder):
    """Decodes the frames of a subscription by pattern, which also name its topics."""

    def _event_of(self, value: dict[str, Any]) -> StreamEvent | None:
        if value["type"] == "topic":
            return TopicNamed(str(value["topic"]))
        return super()._event_of(value)


def in_parts(request: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the frames of a request: itself, then the positions for which it has no room."""
    if len(request.get("positions", ())) <= NAMED_MAX:
        return [request]
    lanes, frames = iter(request["positions"].items()), list[dict[str, Any]]()
    newest = request.get("timestamps", {})
    while part := dict(islice(lanes, NAMED_MAX)):
        timestamps = {lane: newest[lane] for lane in part if lane in newest}
        frames.append(
            {"type": "positions", "positions": part, "timestamps": timestamps, "more": True}
        )
    frames[-1]["more"] = False
    first = {name: value for name, value in request.items() if name != "timestamps"}
    return [{**first, "positions": {}, "more": True}, *frames]
