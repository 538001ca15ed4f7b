"""Finds out by headers alone whether a relay has messages that another has not served.

Verified rows have each message once, so a task takes the payloads from one relay. The others still
count: one of them may have a message that the first withholds, or a second one for a sequence.
"""

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from luxrelay.bus import constants as c
from luxrelay.bus.header import NamespaceId
from luxrelay.errors import SyncRemoteError
from luxrelay.spark.source.connection import CONTENTS_MAX, PAGE_BYTES
from luxrelay.spark.source.relays.headers import HEADERS_ONLY
from luxrelay.sync.heads import SeqRange
from luxrelay.sync.messages import SLOT, LaneRange, SyncStatus
from luxrelay.sync.rpc.client import RelaySyncClient

Ranges = Mapping[bytes, Sequence[SeqRange]]
"""Ascending ranges by namespace."""


class ListedHeaders(NamedTuple):
    """What one relay has of some ranges."""

    headers: set[bytes]
    statuses: dict[bytes, SyncStatus]

    def beside(self, served: AbstractSet[bytes]) -> Ranges:
        """Return, by namespace, the range of this relay's headers that are not in ``served``."""
        seqs: dict[bytes, list[int]] = {}
        for header in self.headers - served:
            name, seq = SLOT.unpack_from(header, c.OFFSET_NAMESPACE)
            seqs.setdefault(name, []).append(seq)
        return {name: [SeqRange(min(own), max(own))] for name, own in sorted(seqs.items())}


def lanes_of(wanted: Ranges) -> list[LaneRange]:
    """Return for each namespace one range that covers its own."""
    return [
        LaneRange(namespace_id=NamespaceId(x), from_seq=parts[0].first - 1, to_seq=parts[-1].last)
        for x, parts in wanted.items()
    ]


def list_headers(client: RelaySyncClient, wanted: Ranges) -> ListedHeaders | None:
    """Return a relay's headers; None if it cannot list them, so that it must be read whole.

    Raises:
        SyncUnreachableError: no answer in time.

    """
    listed, lanes = ListedHeaders(set(), {}), lanes_of(wanted)
    room = CONTENTS_MAX * sum(lane.to_seq - lane.from_seq for lane in lanes)
    try:
        for page in client.iter_lanes(lanes, max_bytes=PAGE_BYTES, held=True, flow=HEADERS_ONLY):
            if (room := room - len(page.messages)) < 0:
                return None
            listed.headers.update([message.header for message in page.messages])
            listed.statuses[page.namespace_id] = page.status
    except SyncRemoteError:  # a relay of the base protocol knows no call with lanes
        return None
    return listed
