"""The last message of each lane in which a peer is ahead, for senders that ask during catch-up.

A signed message proves a head, which a peer's word does not. It is stored only when a sender asks
for the head of its lane: stored at once, it would put a hole before every reader of every lane.
"""

import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from dataclasses import replace
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.node.store import RelayStore
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.messages import LaneRange, PageFlow, WireMessage
from luxrelay.sync.rpc.config import LANES_MAX

BYTES_MAX: Final = 8 * 1024 * 1024
"""Bytes of headers that are kept of one peer: about 40,000 with Ed25519."""
PEERS_MAX: Final = 8
_HEADERS_ONLY: Final = PageFlow(silence_s=5.0, blob_bytes=1)

_Last = dict[NamespaceId, tuple[NamespaceId, WireMessage]]
"""Lane to its parent and its last message."""


class PeerHeads:
    """Unverified last messages, by peer, so that a forged one hides no real one. Thread-safe.

    Args:
        store: What the relay holds.
        accept: Verifies and stores messages of a parent that a peer has served.

    """

    def __init__(
        self, store: RelayStore, accept: Callable[[NamespaceId, Sequence[WireMessage], str], object]
    ) -> None:
        self._store = store
        self._accept = accept
        self._lock = threading.Lock()
        self._by_peer: dict[str, _Last] = {}

    def wants(self, peer: str) -> bool:
        """Return whether a peer is still to be asked."""
        return peer not in self._by_peer and len(self._by_peer) < PEERS_MAX

    def learn(
        self,
        client: RelaySyncClient,
        parents: Iterable[NamespaceId | None],
        caught_up: Callable[[], bool],
    ) -> None:
        """Fetch the last headers of one peer; give up once the relay has ``caught_up``.

        Raises:
            LuxRelayError: it does not answer.

        """
        ahead: dict[NamespaceId, tuple[NamespaceId, int]] = {}
        for parent in parents:
            with closing(client.list_heads(parent)) as heads:
                for head in heads:
                    if caught_up():  # listing 20,000 lanes can outlast the catch-up by a minute
                        return
                    if head.latest_seq > self._store.head(head.namespace_id).latest_seq:
                        ahead[head.namespace_id] = head.parent_id, head.latest_seq
        ranges = [
            LaneRange(namespace_id=lane, from_seq=seq - 1, to_seq=seq)
            for lane, (_, seq) in ahead.items()
        ]
        found: _Last = {}
        size = 0
        while ranges and size < BYTES_MAX and not caught_up():
            pages = client.sync_lanes(ranges[:LANES_MAX], flow=_HEADERS_ONLY)
            for asked, page in zip(ranges, pages, strict=False):
                for message in page.messages[:1]:
                    lane = asked.namespace_id
                    found[lane] = ahead[lane][0], replace(message, blob=b"")
                    size += len(message.header)
            del ranges[: max(1, len(pages))]
        with self._lock:
            self._by_peer[client.address] = found

    def prove(self, lane: NamespaceId) -> None:
        """Raise the store's head of a lane to the last valid message that a peer has shown."""
        if not self._by_peer:
            return
        with self._lock:  # held while storing, or a second sender would read the old head
            for peer, last in self._by_peer.items():
                parent, message = last.pop(lane, (lane, None))
                if message is not None and message.seq > self._store.head(lane).latest_seq:
                    self._accept(parent, [message], peer)
