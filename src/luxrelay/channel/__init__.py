"""Reliable channels: the public names for applications.

A channel sends payloads of any size and reports whether another participant received them.

The names of `luxrelay.channel.runtime` load on first use: a relay reads the parameters of channels
from its file, and opens none.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from luxrelay.channel.encryption import Encryption, SealedBoxEncryption, SharedKeyEncryption
from luxrelay.channel.events import (
    EVENT_NAMES,
    ChannelEvent,
    MessageDelivered,
    MessageDeliveryError,
    MessageDispatched,
    MessageLost,
    MessageReceived,
    MessageSendError,
    MessageSent,
    ReliableSendId,
    RequestId,
    SenderClash,
)
from luxrelay.channel.params import (
    ChannelConfig,
    ChannelDefaults,
    Counting,
    EncryptionPosition,
    EventProfile,
    RateLimitConfig,
    RepairConfig,
    SdsConfig,
    SegmentationConfig,
    SegmentRevision,
)
from luxrelay.channel.providers import ProofProvider, Quota, QuotaProvider
from luxrelay.channel.requests import SegmentRequest
from luxrelay.channel.state import ChannelScope, Persistence, Row, RowStore, StateTable

if TYPE_CHECKING:
    from luxrelay.channel.runtime import (
        AsyncChannel,
        Channel,
        ChannelOpening,
        ChannelReceipt,
        Envelope,
        MemoryPersistence,
        MessageEvents,
        Messaging,
        MessagingNode,
        ReliableChannel,
        SqlitePersistence,
        Subscription,
        create_reliable_channel,
    )

__all__ = [
    "EVENT_NAMES",
    "AsyncChannel",
    "Channel",
    "ChannelConfig",
    "ChannelDefaults",
    "ChannelEvent",
    "ChannelOpening",
    "ChannelReceipt",
    "ChannelScope",
    "Counting",
    "Encryption",
    "EncryptionPosition",
    "Envelope",
    "EventProfile",
    "MemoryPersistence",
    "MessageDelivered",
    "MessageDeliveryError",
    "MessageDispatched",
    "MessageEvents",
    "MessageLost",
    "MessageReceived",
    "MessageSendError",
    "MessageSent",
    "Messaging",
    "MessagingNode",
    "Persistence",
    "ProofProvider",
    "Quota",
    "QuotaProvider",
    "RateLimitConfig",
    "ReliableChannel",
    "ReliableSendId",
    "RepairConfig",
    "RequestId",
    "Row",
    "RowStore",
    "SdsConfig",
    "SealedBoxEncryption",
    "SegmentRequest",
    "SegmentRevision",
    "SegmentationConfig",
    "SenderClash",
    "SharedKeyEncryption",
    "SqlitePersistence",
    "StateTable",
    "Subscription",
    "create_reliable_channel",
]


def __getattr__(name: str) -> object:
    """Load all that runs a channel when the first name of it is used."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.runtime"), name)


def __dir__() -> list[str]:
    """Return the public names, also those that were not used yet."""
    return sorted({*globals(), *__all__})
