"""Blocking and asynchronous clients of a relay's HTTP and WebSocket API."""

from importlib import import_module
from typing import TYPE_CHECKING

from luxrelay.bus._model.blocks import Block
from luxrelay.bus._model.dead_letter import DeadLetter
from luxrelay.bus._model.events import (
    Beyond,
    Displaced,
    Dropped,
    Live,
    Missed,
    Refused,
    Waiting,
    Withheld,
)
from luxrelay.bus._model.groups import Blocked
from luxrelay.bus._model.record import Record
from luxrelay.bus._model.resolution import Holder, MemberShare, PossibleLoss, Resolution
from luxrelay.bus._model.topics import TopicInfo
from luxrelay.bus.answers import Gap, Head
from luxrelay.bus.verdict import Receipt
from luxrelay.client.calls import Query, Search
from luxrelay.client.http import AsyncRelayClient, RelayClient
from luxrelay.client.lane import LaneSigner
from luxrelay.client.values import (
    Checks,
    CountedQuota,
    Event,
    FollowedNamespace,
    Message,
    Outgoing,
    Page,
    Reconnected,
)

if TYPE_CHECKING:
    from luxrelay.client._blocks import BlockFilter, subscribe_blocks, subscribe_blocks_async
    from luxrelay.client._config import PublisherConfig
    from luxrelay.client._core.backoff import NO_RETRY, Retry
    from luxrelay.client._core.history import HistoryPage
    from luxrelay.client._core.lanes.sender import PublisherStats
    from luxrelay.client._core.requests.envelopes import Reply, Request
    from luxrelay.client._core.status import ClientStatus
    from luxrelay.client._core.subscriptions.start import Last
    from luxrelay.client.client import AsyncClient, Client
    from luxrelay.client.connection import Connection, connect
    from luxrelay.client.group import Group
    from luxrelay.client.log_handler import LogHandler
    from luxrelay.client.responder import AsyncResponder, Responder
    from luxrelay.client.subscriber import (
        AsyncSubscriber,
        Subscriber,
        SubscriberConfig,
        TopicMessage,
    )

__all__ = [
    "NO_RETRY",
    "AsyncClient",
    "AsyncRelayClient",
    "AsyncResponder",
    "AsyncSubscriber",
    "Beyond",
    "Block",
    "BlockFilter",
    "Blocked",
    "Checks",
    "Client",
    "ClientStatus",
    "Connection",
    "CountedQuota",
    "DeadLetter",
    "Displaced",
    "Dropped",
    "Event",
    "FollowedNamespace",
    "Gap",
    "Group",
    "Head",
    "HistoryPage",
    "Holder",
    "LaneSigner",
    "Last",
    "Live",
    "LogHandler",
    "MemberShare",
    "Message",
    "Missed",
    "Outgoing",
    "Page",
    "PossibleLoss",
    "PublisherConfig",
    "PublisherStats",
    "Query",
    "Receipt",
    "Reconnected",
    "Record",
    "Refused",
    "RelayClient",
    "Reply",
    "Request",
    "Resolution",
    "Responder",
    "Retry",
    "Search",
    "Subscriber",
    "SubscriberConfig",
    "TopicInfo",
    "TopicMessage",
    "Waiting",
    "Withheld",
    "connect",
    "subscribe_blocks",
    "subscribe_blocks_async",
]

_HOMES = {
    "Client": "client",
    "AsyncClient": "client",
    "BlockFilter": "_blocks",
    "subscribe_blocks": "_blocks",
    "subscribe_blocks_async": "_blocks",
    "AsyncResponder": "responder",
    "Responder": "responder",
    "HistoryPage": "_core.history",
    "Last": "_core.subscriptions.start",
    "Reply": "_core.requests.envelopes",
    "Request": "_core.requests.envelopes",
    "Connection": "connection",
    "connect": "connection",
    "Group": "group",
    "LogHandler": "log_handler",
    "PublisherConfig": "_config",
    "PublisherStats": "_core.lanes.sender",
    "NO_RETRY": "_core.backoff",
    "Retry": "_core.backoff",
    "ClientStatus": "_core.status",
    "AsyncSubscriber": "subscriber",
    "Subscriber": "subscriber",
    "SubscriberConfig": "subscriber",
    "TopicMessage": "subscriber",
}


def __getattr__(name: str) -> object:
    """Load `Client` and its parts on first use; single calls need none of them."""
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
