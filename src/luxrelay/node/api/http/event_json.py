"""The events of a subscription as the JSON of WebSockets and event streams."""

import json
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Final

from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.model.events import (
    Beyond,
    Displaced,
    Dropped,
    Live,
    Missed,
    Notice,
    Progress,
    Refused,
    Waiting,
)
from luxrelay.bus.seq_ranges import NAMED_MAX
from luxrelay.node.core.subscriptions.horizon import StartTimes

_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":"))


def json_text(value: dict[str, Any]) -> str:
    """Return compact JSON."""
    return _ENCODER.encode(value)


def subscribed_json(
    positions: Mapping[NamespaceId, int], timestamps: Mapping[NamespaceId, int], since_ms: int = 0
) -> dict[str, Any]:
    """Return the confirmation of a subscription."""
    value: dict[str, Any] = {"type": "subscribed", "positions": _by_lane(positions)}
    if timestamps:
        value["timestamps"] = _by_lane(timestamps)
    if since_ms:
        value["since"] = since_ms
    return value


def start_parts(
    positions: Mapping[NamespaceId, int], timestamps: Mapping[NamespaceId, int]
) -> Iterator[str]:
    """Yield ``subscribed``, without its times, and the frames with the rest of the positions."""
    rows, left, kind = iter(positions.items()), len(positions), "subscribed"
    while kind == "subscribed" or left:
        part = dict(islice(rows, NAMED_MAX))
        left -= len(part)
        value = subscribed_json(part, {x: timestamps[x] for x in part if x in timestamps})
        more = {"more": left > 0} if left or kind == "positions" else {}
        yield json_text(value | {"type": kind} | more)
        kind = "positions"


def with_times(subscribed: str, times: StartTimes) -> str:
    """Add its times to the first of `start_parts`, whose text several subscribers may share."""
    names = "nowMs", "horizonMs", "forgottenMs", "expiredMs", "positionsMax"
    value: dict[str, Any] = dict(zip(names, times, strict=False))
    if losses := times.losses:
        value["losses"] = [
            {"source": x.source, "sinceMs": x.since_ms, "atMs": x.at_ms, "lossId": x.loss_id}
            for x in losses
        ]
        # ``forgottenMs`` covers the losses too, so that a client that reads only it misses none.
        value["ownForgottenMs"] = times.forgotten_ms
        value["forgottenMs"] = max(times.forgotten_ms, *(each.at_ms for each in losses))
    return f"{subscribed[:-1]},{json_text(value)[1:]}"


def with_skips(subscribed: str, skips: Mapping[ContentId, int]) -> str:
    """Add to a confirmation the packs that the start lies in."""
    if not skips:
        return subscribed
    value = {"skip": {to_hex(x): index for x, index in islice(skips.items(), NAMED_MAX)}}
    return f"{subscribed[:-1]},{json_text(value)[1:]}"


def progress_json(event: Progress) -> dict[str, Any]:
    """Return the notice of progress."""
    return {"type": "progress", "completeMs": event.complete_ms, "horizonMs": event.horizon_ms}


def notice_json(event: Notice | Missed) -> dict[str, Any]:  # noqa: C901  a case for each event
    """Return any other event but a message."""
    value: dict[str, Any]
    match event:
        case Gap():
            value = {"type": "gap", **event.to_json()}
        case Live(positions, not_carried):
            value = {"type": "live", "positions": _by_lane(positions)}
            if not_carried:
                value["notCarried"] = sorted(map(to_hex, not_carried))
        case Dropped(lanes, late, blobs):
            value = {"type": "dropped", "lanes": lanes, "late": late, "blobs": blobs}
        case Missed(since_ms, source, loss_id):
            value = {"type": "missed", "sinceMs": since_ms, "source": source}
            value |= {"lossId": loss_id} if loss_id else {}
        case Beyond(lane, held, position, anew):
            value = _of_lane("beyond", lane, held=held, position=position)
            if anew:
                value["anew"] = True
        case Refused(lane, seq, content_id, code, reason):
            content = to_hex(content_id)
            value = _of_lane("refused", lane, seq=seq, contentId=content, code=code, reason=reason)
        case Waiting(lane, first, last):
            value = _of_lane("waiting", lane, first=first, last=last)
        case Displaced(lane, seq, content_id, digest, winner):
            ids = {"contentId": content_id, "digest": digest, "supersededBy": winner}
            value = _of_lane("displaced", lane, seq=seq, **{k: to_hex(v) for k, v in ids.items()})
    return value


def _of_lane(kind: str, lane: NamespaceId, **members: object) -> dict[str, Any]:
    return {"type": kind, "namespaceId": to_hex(lane), **members}


def _by_lane(numbers: Mapping[NamespaceId, int]) -> dict[str, int]:
    return {to_hex(lane): number for lane, number in numbers.items()}
