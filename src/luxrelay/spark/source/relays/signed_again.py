"""Lanes that were signed again up to an offset that has no date for them.

Once such a lane has grown past its offset, the heads show nothing. But the message at the offset
was then signed and received after the batch that is supposed to have read it.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from luxrelay.bus import MsgHeader
from luxrelay.errors import HeaderError
from luxrelay.spark.source.relays.headers import headers_at
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.messages import WireMessage
from luxrelay.sync.rpc.client import RelaySyncClient

_SKEW_MS: Final = 2_000
"""How far this machine's clock may be behind both the relay's and the sender's."""


def signed_again(
    client: RelaySyncClient, heads: Iterable[PeerHead], offsets: Mapping[str, int], read_ms: int
) -> list[str]:
    """Return the lanes, as hex, whose message at the offset is newer than ``read_ms``.

    Raises:
        SyncUnreachableError: no answer in time.
        SyncRemoteError: an answer that cannot be used.

    """
    edge_ms = read_ms + _SKEW_MS
    slots = [
        (head, seq)
        for head in heads
        if (seq := min(offsets.get(head.namespace_id.hex(), 0), head.latest_seq))
        and head.latest_timestamp > edge_ms
        and head.namespace_id != head.parent_id
    ]
    return [
        head.namespace_id.hex()
        for (head, _), page in headers_at(client, slots)
        if any(_newer(message, edge_ms) for message in page.messages)
    ]


def _newer(message: WireMessage, edge_ms: int) -> bool:
    try:
        return min(MsgHeader.decode(message.header).timestamp, message.received_at) > edge_ms
    except HeaderError:
        return False
