"""Subscription events to protobuf frames and back.

Source: decision P23.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import Final

from luxrelay.base.parsing.text import clean
from luxrelay.base.proto import relay_node_pb2 as pb
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.model.events import Missed
from luxrelay.sync.following import (
    Followed,
    FollowedBeyond,
    FollowedDisplaced,
    FollowedDropped,
    FollowedGap,
    FollowedLive,
    FollowedRefused,
    FollowedWaiting,
    FollowEvent,
    SubscribeWanted,
)
from luxrelay.sync.rpc.frames import from_message, to_message

FRAME_BYTES: Final = 1024 * 1024
"""Bytes of messages in one frame; one message always fits."""
KNOWS: Final = 12
"""Highest field of SubscribeRequest that is read here."""
_BLOBS: Final = {
    "held": pb.SubscribeRequest.HELD,
    "later": pb.SubscribeRequest.LATER,
    "none": pb.SubscribeRequest.NONE,
}
_BLOBS_OF: Final = {value: name for name, value in _BLOBS.items()}


def from_wanted(wanted: SubscribeWanted) -> pb.SubscribeRequest:
    """Return the request."""
    return pb.SubscribeRequest(
        namespaces=wanted.namespaces,
        after=wanted.after or 0,
        latest=wanted.after is None,
        without_lanes=not wanted.lanes,
        positions=_positions(wanted.positions, wanted.timestamps),
        gap_wait_ms=wanted.gap_wait_ms,
        ordered=wanted.ordered,
        senders=wanted.senders,
        max_rate=wanted.max_rate,
        blobs=_BLOBS[wanted.blobs],
        displaced=wanted.displaced,
        missed_since_ms=wanted.missed_since_ms,
    )


def to_wanted(frame: pb.SubscribeRequest) -> SubscribeWanted:
    """Return what is asked for.

    Raises:
        SyncArgumentError: a value is out of range.

    """
    return SubscribeWanted(
        namespaces=[NamespaceId(each) for each in frame.namespaces],
        after=None if frame.latest else frame.after,
        lanes=not frame.without_lanes,
        positions={NamespaceId(each.namespace_id): each.seq for each in frame.positions},
        timestamps={
            NamespaceId(x.namespace_id): x.timestamp for x in frame.positions if x.timestamp
        },
        gap_wait_ms=frame.gap_wait_ms if frame.HasField("gap_wait_ms") else None,
        ordered=frame.ordered,
        senders=tuple(frame.senders),
        max_rate=frame.max_rate,
        blobs=_BLOBS_OF.get(frame.blobs, ""),
        displaced=frame.displaced,
        missed_since_ms=frame.missed_since_ms,
    )


def from_events(events: Sequence[FollowEvent]) -> Iterator[pb.SubscribeReply]:
    """Yield the events as frames."""
    frame, size = pb.SubscribeReply(knows=KNOWS), 0
    for event in events:
        weight = 64
        if isinstance(event, Followed):
            weight = len(event.message.blob or event.message.excerpt) + 512
        if size and size + weight > FRAME_BYTES:
            yield frame
            frame, size = pb.SubscribeReply(knows=KNOWS), 0
        frame.events.append(_from_event(event))
        size += weight
    if frame.events:
        yield frame


def to_events(frame: pb.SubscribeReply) -> list[FollowEvent]:
    """Return the events of a frame; unknown events of a newer node are skipped.

    Raises:
        ValueError: an event is malformed.

    """
    found = [_to_event(each) for each in frame.events]
    return [each for each in found if each is not None]


def _from_event(event: FollowEvent) -> pb.SubscribeEvent:  # noqa: C901  a case for each event
    frame = pb.SubscribeEvent()
    match event:
        case Followed(message, parent, late, regressed, completes):
            followed = pb.FollowedMessage(
                message=from_message(message),
                parent_id=parent,
                late=late,
                regressed=regressed,
                completes=completes,
            )
            if not message.excerpt:
                return pb.SubscribeEvent(message=followed)
            # A reader that knows no excerpts sees the whole pack as erased.
            lane, seq = message.namespace_id, message.seq
            frame = _from_event(FollowedGap(lane, seq, seq, "evicted", None, parent, erased=True))
            frame.gap.rest.CopyFrom(followed)
        case FollowedGap(lane, first, last, reason):
            gap = pb.FollowedGap(namespace_id=lane, first=first, last=last, reason=reason)
            if reason == "evicted":  # on the wire it is an expiry with a flag
                gap.reason, gap.evicted = "expired", True
            gap.parent_id, gap.newest_ms = event.parent_id or b"", event.newest_ms
            gap.first_ms = event.first_ms
            gap.expired, gap.coming, gap.erased = event.expired, event.coming, event.erased
            frame.gap.CopyFrom(gap)
        case FollowedLive(positions, not_carried):
            frame.live.CopyFrom(
                pb.FollowedPositions(
                    positions=_positions(positions), not_carried=sorted(not_carried)
                )
            )
        case FollowedDropped():
            frame.dropped.CopyFrom(pb.FollowedDropped(**asdict(event)))
        case FollowedBeyond(lane, held, position, anew):
            frame.beyond.CopyFrom(
                pb.FollowedBeyond(namespace_id=lane, held=held, position=position, anew=anew)
            )
        case FollowedRefused():
            fields = asdict(event)
            del fields["topic"], fields["sender"]  # only a client sets them
            frame.refused.CopyFrom(pb.FollowedRefused(**fields))
        case FollowedWaiting():
            frame.waiting.CopyFrom(pb.FollowedWaiting(**asdict(event)))
        case FollowedDisplaced():
            frame.displaced.CopyFrom(pb.FollowedDisplaced(**asdict(event)))
        case Missed(since_ms, source):
            frame.missed.CopyFrom(pb.FollowedMissed(since_ms=since_ms, source=source))
    return frame


def _to_event(frame: pb.SubscribeEvent) -> FollowEvent | None:  # noqa: C901  a case for each event
    event: FollowEvent | None = None
    match frame.WhichOneof("event"):
        case "message":
            event = _followed(frame.message)
        case "gap" if frame.gap.HasField("rest"):
            event = _followed(frame.gap.rest)
        case "gap":
            gap = frame.gap
            flagged = "expired" if gap.expired else "coming" if gap.coming else "missing"
            reason = "evicted" if gap.evicted else gap.reason or flagged
            lane, topic = _id(gap.namespace_id), _id(gap.parent_id) if gap.parent_id else None
            deletion = gap.newest_ms, gap.erased
            event = FollowedGap(
                lane, gap.first, gap.last, reason, None, topic, *deletion, first_ms=gap.first_ms
            )
        case "live":
            positions = {_id(each.namespace_id): each.seq for each in frame.live.positions}
            event = FollowedLive(positions, frozenset(map(_id, frame.live.not_carried)))
        case "dropped":
            event = FollowedDropped(frame.dropped.lanes, frame.dropped.late, frame.dropped.blobs)
        case "beyond":
            beyond = frame.beyond
            event = FollowedBeyond(
                _id(beyond.namespace_id), beyond.held, beyond.position, beyond.anew
            )
        case "refused":
            refused = frame.refused
            lane, content = _id(refused.namespace_id), _hash(refused.content_id)
            event = FollowedRefused(lane, refused.seq, content, refused.code, refused.reason)
        case "waiting":
            waiting = frame.waiting
            event = FollowedWaiting(_id(waiting.namespace_id), waiting.first, waiting.last)
        case "displaced":
            lost = frame.displaced
            content, digest, winner = map(_hash, (lost.content_id, lost.digest, lost.superseded_by))
            event = FollowedDisplaced(_id(lost.namespace_id), lost.seq, content, digest, winner)
        case "missed":
            event = Missed(frame.missed.since_ms, clean(frame.missed.source, 80))
    return event


def _followed(sent: pb.FollowedMessage) -> Followed:
    message, parent = to_message(sent.message), _id(sent.parent_id)
    return Followed(message, parent, sent.late, sent.regressed, sent.completes)


def _hash(data: bytes) -> ContentId:
    if len(data) != c.HASH_BYTES:
        raise ValueError("a content id or digest that has not 32 bytes")
    return ContentId(data)


def _positions(
    positions: Mapping[NamespaceId, int], timestamps: Mapping[NamespaceId, int] | None = None
) -> list[pb.LanePosition]:
    newest = timestamps or {}
    return [
        pb.LanePosition(namespace_id=each, seq=seq, timestamp=newest.get(each, 0))
        for each, seq in positions.items()
    ]


def _id(data: bytes) -> NamespaceId:
    if len(data) != c.NAMESPACE_BYTES:
        raise ValueError(f"an id of {len(data)} bytes")
    return NamespaceId(data)
