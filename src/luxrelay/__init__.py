"""LuxRelay: a message bus with signed messages.

This module exports the names that most programs need. Each is imported on first use, so ``import
luxrelay`` is fast. The other public names are in the subpackages.
"""

from os.path import isdir as _isdir

TYPE_CHECKING = False  # importing typing would take longer than the rest of this module
if TYPE_CHECKING:
    from luxrelay.bus import MsgHeader, NamespaceId, SigningKey, lane
    from luxrelay.channel import AsyncChannel, Channel, create_reliable_channel
    from luxrelay.client import (
        AsyncClient,
        AsyncPublisher,
        AsyncRelayClient,
        AsyncRequester,
        AsyncResponder,
        AsyncSubscriber,
        Client,
        DeadLetter,
        Gap,
        Group,
        LaneSigner,
        Last,
        LogHandler,
        Missed,
        Publisher,
        Receipt,
        RelayClient,
        Request,
        Requester,
        Responder,
        Subscriber,
        TopicMessage,
        connect,
        request,
        request_async,
    )
    from luxrelay.errors import LuxRelayError, PublishError, RequestFailedError, RequestTimeoutError
    from luxrelay.gossip import GossipRouter
    from luxrelay.store import RelayStore
    from luxrelay.sync import RelaySyncClient

__version__ = "0.7.0"

__all__ = [
    "AsyncChannel",
    "AsyncClient",
    "AsyncPublisher",
    "AsyncRelayClient",
    "AsyncRequester",
    "AsyncResponder",
    "AsyncSubscriber",
    "Channel",
    "Client",
    "DeadLetter",
    "Gap",
    "GossipRouter",
    "Group",
    "LaneSigner",
    "Last",
    "LogHandler",
    "LuxRelayError",
    "Missed",
    "MsgHeader",
    "NamespaceId",
    "PublishError",
    "Publisher",
    "Receipt",
    "RelayClient",
    "RelayStore",
    "RelaySyncClient",
    "Request",
    "RequestFailedError",
    "RequestTimeoutError",
    "Requester",
    "Responder",
    "SigningKey",
    "Subscriber",
    "TopicMessage",
    "__version__",
    "connect",
    "create_reliable_channel",
    "lane",
    "request",
    "request_async",
]

_HOMES = {
    "Client": "client",
    "AsyncClient": "client",
    "AsyncRequester": "client",
    "Requester": "client",
    "request": "client",
    "request_async": "client",
    "AsyncResponder": "client",
    "Responder": "client",
    "connect": "client",
    "Publisher": "client",
    "AsyncPublisher": "client",
    "Last": "client",
    "LogHandler": "client",
    "Subscriber": "client",
    "AsyncSubscriber": "client",
    "Group": "client",
    "DeadLetter": "client",
    "Channel": "channel",
    "AsyncChannel": "channel",
    "AsyncRelayClient": "client",
    "GossipRouter": "gossip",
    "LaneSigner": "client",
    "LuxRelayError": "errors",
    "MsgHeader": "bus",
    "NamespaceId": "bus",
    "RelayClient": "client",
    "RelayStore": "store",
    "RelaySyncClient": "sync",
    "SigningKey": "bus",
    "create_reliable_channel": "channel",
    "lane": "bus",
    "Gap": "client",
    "Missed": "client",
    "Receipt": "client",
    "Request": "client",
    "TopicMessage": "client",
    "PublishError": "errors",
    "RequestFailedError": "errors",
    "RequestTimeoutError": "errors",
}

# Without luxrelay-node, ``from luxrelay import *`` must not ask for its names.
if not TYPE_CHECKING and not _isdir(f"{__path__[0]}/store"):  # noqa: PTH112  pathlib is slow
    __all__ = [x for x in __all__ if _HOMES.get(x) not in {"gossip", "store", "sync"}]


def __getattr__(name: str) -> object:
    """Import the package of a public name when the name is first used."""
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    home = f"{__name__}.{_HOMES[name]}"
    try:
        package = __import__(home, fromlist=(name,))  # importlib takes longer
    except ModuleNotFoundError as error:
        lacks_extra = _HOMES[name] == "sync" and error.name in {"google", "grpc", "numpy"}
        if error.name != home and not lacks_extra:
            raise
        wanted = "luxrelay[spark]" if lacks_extra else "luxrelay-node"
        # Not an ImportError: help() and hasattr() catch only AttributeError.
        raise AttributeError(f"{name} needs {wanted}, which is not installed", name=name) from error
    return getattr(package, name)


def __dir__() -> list[str]:
    """Return the public names, also those that were not used yet."""
    return sorted({*globals(), *__all__})
