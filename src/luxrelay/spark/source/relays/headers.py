"""The planner's requests for single headers, batched over many lanes."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from luxrelay.base.proto.relay_sync_pb2 import ForgottenLane
from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import SECONDS_LOOKALIKE_MAX
from luxrelay.errors import SyncRemoteError
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.connection import CHUNK_ALONE, timestamp_of
from luxrelay.spark.source.offsets import Span
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.messages import LaneRange, PageFlow, SyncPage, WireMessage
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.config import LANES_MAX
from luxrelay.sync.rpc.frames import decode_pauses

HEADERS_ONLY: Final = PageFlow(silence_s=10.0, blob_bytes=1)
MARKS: Final = PageFlow(silence_s=10.0, blob_marks=True)
"""This flow also shows which messages have their payloads."""
_PAGES_MAX: Final = 10_000
"""Most empty pages that a relay may return in a search by time."""

Slot = tuple[PeerHead, int]
"""A lane and one of its sequences."""


class First(NamedTuple):
    """The first message of a lane that fits."""

    seq: int
    timestamp: int
    message: WireMessage | None = None
    """None if the relay has not shown it."""


def headers_at(
    client: RelaySyncClient, slots: Sequence[Slot], flow: PageFlow = HEADERS_ONLY
) -> Iterator[tuple[Slot, SyncPage]]:
    """Yield each slot with a page of its messages; raises as `firsts_since`."""
    done = 0
    while some := slots[done : done + LANES_MAX]:
        lanes = [LaneRange(namespace_id=x.namespace_id, from_seq=n - 1, to_seq=n) for x, n in some]
        pages = _pages(client, lanes, CHUNK_ALONE, flow=flow)
        yield from zip(some, pages, strict=False)
        done += len(pages)


def message_near(
    client: RelaySyncClient, head: PeerHead, seq: int, *, below: bool = False
) -> list[WireMessage]:
    """Return the first header from a sequence upwards or downwards; raises as `firsts_since`."""
    bounds = (0, seq) if below else (seq - 1, MAX_I64)
    asked: dict[str, Any] = {"held": True, "flow": HEADERS_ONLY, "descending": below}
    try:
        return client.sync_page(head.namespace_id, *bounds, 1, **asked).messages
    except SyncRemoteError as error:
        if below and error.unimplemented:
            return []
        raise


def headers_within(client: RelaySyncClient, span: Span) -> Sequence[WireMessage]:
    """Return the first page of a range; raises as `firsts_since`."""
    name, first, last = span
    if first > last:
        return []
    return client.sync_page(
        name, first - 1, last, CHUNK_ALONE, held=True, flow=HEADERS_ONLY
    ).messages


def firsts_since(
    client: RelaySyncClient, heads: Sequence[PeerHead], time_ms: int
) -> Iterator[tuple[str, First]]:
    """Yield the first message of each lane that was signed at ``time_ms`` or later.

    Raises:
        SyncUnreachableError: no answer in time.
        SyncRemoteError: an answer that cannot be used.

    """
    earliest = {head.namespace_id: head.earliest_seq for head in heads}
    lanes = [LaneRange(namespace_id=x.namespace_id, to_seq=x.latest_seq) for x in heads]
    # A false head can give a lane such a date, and relays refuse it as a number of seconds.
    from_ms, empty = 0 if time_ms < SECONDS_LOOKALIKE_MAX else time_ms, 0
    while some := lanes[:LANES_MAX]:
        pages = _pages(client, some, LANES_MAX if len(some) > 1 else 1, from_time=from_ms)
        del lanes[: len(pages)]
        for lane, page in zip(some, pages, strict=False):
            name = lane.namespace_id
            if page.messages:
                first = page.messages[0]
                yield name.hex(), First(first.seq, timestamp_of(first), first)
            elif page.status.has_more and (empty := empty + 1) < _PAGES_MAX:
                lanes.insert(0, replace(lane, cursor=page.status.next_cursor))
            # The search has given up, so read the whole lane rather than miss a message.
            elif page.status.has_more:
                yield name.hex(), First(earliest[name], time_ms)


def _pages(
    client: RelaySyncClient,
    lanes: Sequence[LaneRange],
    count: int,
    from_time: int = 0,
    flow: PageFlow = HEADERS_ONLY,
) -> Sequence[SyncPage]:
    asked: dict[str, Any] = {"from_time": from_time, "held": True, "flow": flow}
    if len(lanes) == 1:  # a relay of the base protocol knows only this call
        (x,) = lanes
        return [
            client.sync_page(x.namespace_id, x.from_seq, x.to_seq, count, cursor=x.cursor, **asked)
        ]
    if not (pages := client.sync_lanes(lanes, count, **asked)):
        raise SyncRemoteError("the relay answers for no lane", where=client.address)
    return pages


def head_of(lane: ForgottenLane) -> PeerHead:
    """Return the empty head of a lane that a relay no longer lists."""
    return PeerHead(
        namespace_id=NamespaceId(lane.namespace_id),
        parent_id=NamespaceId(lane.parent_id),
        contiguous_seq=lane.last_seq,
        latest_seq=lane.last_seq,
        latest_timestamp=lane.newest_timestamp,
        pauses=decode_pauses(lane.pauses),
    )
