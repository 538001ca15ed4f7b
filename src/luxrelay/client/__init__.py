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
    from luxrelay.client._core.history import HistoryPage
    from luxrelay.client._core.requests.envelopes import Reply, Request
    from luxrelay.client._core.status import ClientStatus
    from luxrelay.client._core.subscriptions.start import Last
    from luxrelay.client.client import AsyncClient, Client
    from luxrelay.client.connection import Connection, connect
    from luxrelay.client.group import Group
    from luxrelay.client.log_handler import LogHandler
    from luxrelay.client.publisher import AsyncPublisher, Publisher, PublisherConfig, PublisherStats
    from luxrelay.client.requester import AsyncRequester, Requester, request, request_async
    from luxrelay.client.responder import AsyncResponder, Responder
    from luxrelay.client.session import LATEST, Place, Subscribe
    from luxrelay.client.stream import NO_RETRY, PublishStream, Retry, subscribe, subscribe_async
    from luxrelay.client.subscriber import (
        AsyncSubscriber,
        Subscriber,
        SubscriberConfig,
        TopicMessage,
    )

__all__ = [
    "LATEST",
    "NO_RETRY",
    "AsyncClient",
    "AsyncPublisher",
    "AsyncRelayClient",
    "AsyncRequester",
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
    "Place",
    "PossibleLoss",
    "PublishStream",
    "Publisher",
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
    "Requester",
    "Resolution",
    "Responder",
    "Retry",
    "Search",
    "Subscribe",
    "Subscriber",
    "SubscriberConfig",
    "TopicInfo",
    "TopicMessage",
    "Waiting",
    "Withheld",
    "connect",
    "request",
    "request_async",
    "subscribe",
    "subscribe_async",
    "subscribe_blocks",
    "subscribe_blocks_async",
]

_HOMES = {
    "Client": "client",
    "AsyncClient": "client",
    "BlockFilter": "_blocks",
    "subscribe_blocks": "_blocks",
    "subscribe_blocks_async": "_blocks",
    "AsyncRequester": "requester",
    "Requester": "requester",
    "request": "requester",
    "request_async": "requester",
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
    "AsyncPublisher": "publisher",
    "Publisher": "publisher",
    "PublisherConfig": "publisher",
    "PublisherStats": "publisher",
    "LATEST": "session",
    "Place": "session",
    "Subscribe": "session",
    "NO_RETRY": "stream",
    "PublishStream": "stream",
    "Retry": "stream",
    "subscribe": "stream",
    "subscribe_async": "stream",
    "ClientStatus": "_core.status",
    "AsyncSubscriber": "subscriber",
    "Subscriber": "subscriber",
    "SubscriberConfig": "subscriber",
    "TopicMessage": "subscriber",
}


def __getattr__(name: str) -> object:
    """Load streams, publishers and subscribers on first use; single calls need none of them."""
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
