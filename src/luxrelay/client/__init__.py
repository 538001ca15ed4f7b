"""Blocking and asynchronous clients of a relay's HTTP and WebSocket API."""

from importlib import import_module
from typing import TYPE_CHECKING

from luxrelay.bus.answers import Gap, Head
from luxrelay.bus.model.blocks import Block
from luxrelay.bus.model.events import (
    Beyond,
    Displaced,
    Dropped,
    Live,
    Missed,
    Refused,
    Waiting,
    Withheld,
)
from luxrelay.bus.model.groups import Blocked
from luxrelay.bus.model.resolution import Holder, MemberShare, PossibleLoss, Resolution
from luxrelay.bus.model.topics import TopicInfo
from luxrelay.bus.records.dead_letter import DeadLetter
from luxrelay.bus.records.record import Record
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
    from luxrelay.client.blocks import BlockFilter, subscribe_blocks, subscribe_blocks_async
    from luxrelay.client.client import AsyncClient, Client
    from luxrelay.client.config import PublisherConfig
    from luxrelay.client.connection import Connection, connect
    from luxrelay.client.core.backoff import NO_RETRY, Retry
    from luxrelay.client.core.history import HistoryPage
    from luxrelay.client.core.lanes.sender import PublisherStats
    from luxrelay.client.core.requests.envelopes import Reply, Request
    from luxrelay.client.core.status import ClientStatus
    from luxrelay.client.core.subscriptions.start import Last
    from luxrelay.client.group import Group
    from luxrelay.client.log_handler import LogHandler
    from luxrelay.client.responder import AsyncResponder, Responder
    from luxrelay.client.subscriber import (
        AsyncSubscriber,
        Subscriber,
        SubscriberConfig,
        TopicMessage,
    )
    from luxrelay.client.table import AsyncTable, Change, Table

__all__ = [
    "NO_RETRY",
    "AsyncClient",
    "AsyncRelayClient",
    "AsyncResponder",
    "AsyncSubscriber",
    "AsyncTable",
    "Beyond",
    "Block",
    "BlockFilter",
    "Blocked",
    "Change",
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
    "Table",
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
    "BlockFilter": "blocks",
    "subscribe_blocks": "blocks",
    "subscribe_blocks_async": "blocks",
    "AsyncResponder": "responder",
    "Responder": "responder",
    "AsyncTable": "table",
    "Change": "table",
    "Table": "table",
    "HistoryPage": "core.history",
    "Last": "core.subscriptions.start",
    "Reply": "core.requests.envelopes",
    "Request": "core.requests.envelopes",
    "Connection": "connection",
    "connect": "connection",
    "Group": "group",
    "LogHandler": "log_handler",
    "PublisherConfig": "config",
    "PublisherStats": "core.lanes.sender",
    "NO_RETRY": "core.backoff",
    "Retry": "core.backoff",
    "ClientStatus": "core.status",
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
