"""What a client hands to a relay, and what the relay has counted of its prepaid quota."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class PublishItem:
    """A signed message handed to a node."""

    header: bytes
    """LP-6411 header with its signature."""
    blob: bytes = b""
    """Payload the header commits to."""
    parent_id: bytes = b""
    """Parent namespace of a lane, 20 bytes; empty when the header's namespace is no lane."""
    sidecar: bytes = b""
    """The TFHE sidecar that the header refers to; empty when it refers to none."""
    topic: str = ""
    """The name of its topic, which the node learns; empty withholds it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class QuotaUse:
    """A node's count of a prepaid quota's use; all zeros if it never charged that quota."""

    account: bytes
    """The quota's hash, 32 bytes."""
    messages_limit: int = 0
    """The number of messages that it covers."""
    bytes_limit: int = 0
    """The number of blob bytes that it covers."""
    messages_used: int = 0
    """Messages charged to it at this node."""
    bytes_used: int = 0
    """Blob bytes charged to it at this node."""
    expires_ms: int = 0
    """When it ends, Unix milliseconds."""

    @property
    def charged(self) -> bool:
        """Whether this node has ever charged it."""
        return self.messages_limit > 0
