"""LuxRelay: a message bus with signed messages.

This module exports the names that most programs need. Each is imported on first use, so ``import
luxrelay`` is fast. The other public names are in the subpackages.
"""

TYPE_CHECKING = False  # importing typing would take longer than the rest of this module
if TYPE_CHECKING:
    from luxrelay.bus import MsgHeader, NamespaceId, SigningKey, lane
    from luxrelay.channel import AsyncChannel, Channel, create_reliable_channel
    from luxrelay.client import (
        AsyncClient,
        AsyncRelayClient,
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
        Receipt,
        RelayClient,
        Request,
        Responder,
        Subscriber,
        TopicMessage,
        connect,
    )
    from luxrelay.errors import LuxRelayError, PublishError, RequestFailedError, RequestTimeoutError

__version__ = "0.10.0"

__all__ = [
    "AsyncChannel",
    "AsyncClient",
    "AsyncRelayClient",
    "AsyncResponder",
    "AsyncSubscriber",
    "Channel",
    "Client",
    "DeadLetter",
    "Gap",
    "Group",
    "LaneSigner",
    "Last",
    "LogHandler",
    "LuxRelayError",
    "Missed",
    "MsgHeader",
    "NamespaceId",
    "PublishError",
    "Receipt",
    "RelayClient",
    "Request",
    "RequestFailedError",
    "RequestTimeoutError",
    "Responder",
    "SigningKey",
    "Subscriber",
    "TopicMessage",
    "__version__",
    "connect",
    "create_reliable_channel",
    "lane",
]

_HOMES = {
    "Client": "client",
    "AsyncClient": "client",
    "AsyncResponder": "client",
    "Responder": "client",
    "connect": "client",
    "Last": "client",
    "LogHandler": "client",
    "Subscriber": "client",
    "AsyncSubscriber": "client",
    "Group": "client",
    "DeadLetter": "client",
    "Channel": "channel",
    "AsyncChannel": "channel",
    "AsyncRelayClient": "client",
    "LaneSigner": "client",
    "LuxRelayError": "errors",
    "MsgHeader": "bus",
    "NamespaceId": "bus",
    "RelayClient": "client",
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


def __getattr__(name: str) -> object:
    """Import the package of a public name when the name is first used."""
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    home = f"{__name__}.{_HOMES[name]}"
    package = __import__(home, fromlist=(name,))  # importlib takes longer
    return getattr(package, name)


def __dir__() -> list[str]:
    """Return the public names, also those that were not used yet."""
    return sorted({*globals(), *__all__})
