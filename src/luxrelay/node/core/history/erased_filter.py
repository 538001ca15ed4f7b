"""`ErasedFilter`: keeps a gateway from serving erased messages that its archive still has."""

import threading
from collections import OrderedDict
from dataclasses import replace
from functools import lru_cache
from typing import Final

from luxrelay.bus import NamespaceId, lane
from luxrelay.bus.erasure.orders import Erasures, OrderScope
from luxrelay.node.store import StoredMessage
from luxrelay.sync import RelaySyncClient

_REMEMBERED_MAX: Final = 16_384
"""Topics of lanes, and commitments of messages that were served."""


class ErasedFilter:
    """Any thread may call it; it may ask the archive, and raises what that call raises."""

    def __init__(self, erasures: Erasures, archive: RelaySyncClient) -> None:
        self._erasures = erasures
        # The store may have forgotten the lane.
        self._parent = lru_cache(_REMEMBERED_MAX)(lambda name: archive.get_head(name).parent_id)
        self._served: OrderedDict[bytes, None] = OrderedDict()
        self._served_at = 0
        """The number of orders with which those were checked."""
        self._lock = threading.Lock()

    def without_erased(self, messages: list[StoredMessage]) -> list[StoredMessage]:
        """Return the messages that no order covers, without their erased records."""
        if not (count := self._erasures.count):
            return messages
        # Asking for a lane's topic costs a call, and only an order for a topic needs it.
        topic = self._topic if self._erasures.until_ms[OrderScope.TOPIC] else lambda _: b""
        kept = [x for x in messages if not self._erasures.covers(x.header, topic(x), x.blob)]
        kept = [*filter(None, map(self._without_records, kept))]
        with self._lock:
            if self._served_at != count:
                self._served, self._served_at = OrderedDict(), count
            for header in (
                each.header
                for each in kept
                if not self._erasures.records_of(each.header.content_id)
            ):
                self._served[header.blob_commitment] = None
                if header.tfhe_sidecar is not None:
                    self._served[header.tfhe_sidecar.commitment] = None
            while len(self._served) > _REMEMBERED_MAX:
                self._served.popitem(last=False)
        return kept

    def _without_records(self, message: StoredMessage) -> StoredMessage | None:
        rest = self._erasures.rest_of(message.header, message.blob, message.excerpt)
        if rest is None:
            return None if self._erasures.cannot_cut(message.header, message.blob) else message
        return replace(message, blob=None, excerpt=rest) if rest else None

    def lane_until_ms(self, message: StoredMessage) -> int:
        """Return up to when all of a message's lane is erased, so that a read can begin after."""
        topic = self._topic(message)
        is_lane = lane(topic, message.header.sender_pub_key) == message.namespace_id
        return self._erasures.lane_until_ms(message.header, topic) if is_lane else -1

    def allows(self, commitment: bytes) -> bool:
        """Return whether a payload is known not to be erased; it does not show whose it is."""
        count = self._erasures.count
        return not count or (self._served_at == count and commitment in self._served)

    def _topic(self, message: StoredMessage) -> NamespaceId:
        return NamespaceId(self._parent(message.namespace_id))
