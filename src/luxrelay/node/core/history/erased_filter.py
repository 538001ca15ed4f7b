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
    """Keeps a gateway from serving erased messages that its archive still has.

    Any thread may call it; it may ask the archive, and raises what that call raises.
    """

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
        # Asking for a lane's topic costs a call, and only an order for a topic or a key needs it.
        needs_topic = self._erasures.until_ms[OrderScope.TOPIC] or self._erasures.keyed_topics
        rests = (self._rest_of(x, self._topic(x) if needs_topic else b"") for x in messages)
        kept = [*filter(None, rests)]
        with self._lock:
            if self._served_at != count:
                self._served, self._served_at = OrderedDict(), count
            for header in (each.header for each in kept if not self._may_be_cut(each)):
                self._served[header.blob_commitment] = None
                if header.tfhe_sidecar is not None:
                    self._served[header.tfhe_sidecar.commitment] = None
            while len(self._served) > _REMEMBERED_MAX:
                self._served.popitem(last=False)
        return kept

    def _may_be_cut(self, message: StoredMessage) -> bool:
        """Return whether the archive's blob of a served message may have an erased record."""
        header, erasures = message.header, self._erasures
        if erasures.records_of(header.content_id):
            return True
        is_unseen = not message.blob and bool(erasures.keyed_topics)
        return is_unseen and erasures.may_have_key(header, self._topic(message))

    def _rest_of(self, message: StoredMessage, topic: bytes) -> StoredMessage | None:
        subject = message.header, topic, message.blob
        if self._erasures.covers(*subject):
            return None
        if (rest := self._erasures.rest_of(*subject, message.excerpt)) is None:
            return None if self._erasures.cannot_cut(*subject) else message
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
