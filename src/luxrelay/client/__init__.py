"""A small client of a node's HTTP and WebSocket API, blocking and asynchronous."""

from luxrelay.bus.answers import Gap, Head
from luxrelay.bus.verdict import Receipt
from luxrelay.client.calls import Query, Search
from luxrelay.client.http import AsyncRelayClient, RelayClient
from luxrelay.client.lane import LaneSigner
from luxrelay.client.session import LATEST, Place, Subscribe
from luxrelay.client.stream import (
    NO_RETRY,
    PublishStream,
    Retry,
    subscribe,
    subscribe_async,
)
from luxrelay.client.values import (
    Beyond,
    Checks,
    CountedQuota,
    Dropped,
    Event,
    FollowedNamespace,
    Live,
    Message,
    Outgoing,
    Page,
    Reconnected,
    Refused,
    Waiting,
)

__all__ = [
    "LATEST",
    "NO_RETRY",
    "AsyncRelayClient",
    "Beyond",
    "Checks",
    "CountedQuota",
    "Dropped",
    "Event",
    "FollowedNamespace",
    "Gap",
    "Head",
    "LaneSigner",
    "Live",
    "Message",
    "Outgoing",
    "Page",
    "Place",
    "PublishStream",
    "Query",
    "Receipt",
    "Reconnected",
    "Refused",
    "RelayClient",
    "Retry",
    "Search",
    "Subscribe",
    "Waiting",
    "subscribe",
    "subscribe_async",
]
