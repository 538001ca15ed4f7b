"""`Subscribe`: what a stream asks a relay for.

Source: docs/reference/http.md.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from luxrelay.bus import NamespaceId
from luxrelay.client.values import Message

LATEST: Final = "latest"
"""Begin with what comes from now on."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Subscribe:
    """A subscription request."""

    namespaces: Sequence[NamespaceId]
    """Namespaces, 20 bytes each."""
    after: int | str = 0
    """Start after this sequence in every lane; `LATEST` for new messages only."""
    gap_wait_ms: int | None = None
    """Milliseconds to wait for a missing message; None for the relay's default."""
    ordered: bool = False
    """Deliver as a validator reads: strictly in sequence, one message per sequence.

    A message must not be older than its predecessor and must satisfy the policy. One that fails
    arrives as `Refused`, and missing ones are reported as `Waiting`.
    """
    senders: Sequence[bytes] = ()
    """Deliver only these senders, as 20-byte addresses or key fields; empty for all."""
    blobs: str = "held"
    """Which payloads to deliver.

    ``held``: those that the relay has when it delivers the message. ``later``: a message is also
    delivered again, with `Message.completes`, when its payload arrives.
    """
    displaced: bool = False
    """Whether to yield `Displaced` when a delivered message loses its slot."""
    payload_prefix: bytes = b""
    """Deliver only messages whose payload starts with these bytes, 256 at most.

    With ``blobs="later"``, one whose payload is late comes only then, with `Message.completes`.
    """
    last: int = 0
    """Start with this many of each topic's newest messages, 10,000 at most; not with ``after``."""
    since_ms: int = 0
    """Start at this timestamp, Unix milliseconds; not with ``after`` or ``last``."""

    def wants(self, message: Message) -> bool:
        """Return True if the message is from one of the requested senders, and has the prefix."""
        if self._lacks_prefix(message):
            return False
        header = message.header
        return not self.senders or any(
            each in {header.sender_address, header.sender_pub_key} for each in self.senders
        )

    def _lacks_prefix(self, message: Message) -> bool:
        if message.blob is None:
            return bool(self.payload_prefix)
        return not message.blob.startswith(self.payload_prefix)

    def frame(
        self,
        positions: Mapping[NamespaceId, int],
        timestamps: Mapping[NamespaceId, int] | None,
        handled: Sequence[bytes] | None,
    ) -> dict[str, Any]:
        """Return the request, which starts after ``positions`` where they are known."""
        # "Latest" is the moment of the first subscription: a lane that began since is all new.
        resumed = self.after == LATEST and all(each in positions for each in self.namespaces)
        value: dict[str, Any] = {
            "type": "subscribe",
            "namespaces": [each.hex() for each in self.namespaces],
            "after": 0 if resumed else self.after,
            "lanes": True,
            "format": "binary",
            "progress": True,
            "positions": {each.hex(): seq for each, seq in positions.items()},
        }
        if self.gap_wait_ms is not None:
            value["gapWaitMs"] = self.gap_wait_ms
        if newest := {k.hex(): v for k, v in (timestamps or {}).items() if v and positions.get(k)}:
            value["timestamps"] = newest
        if self.ordered:
            value["ordered"] = True
        if self.senders:
            value["senders"] = [each.hex() for each in self.senders]
        if self.blobs != "held":
            value["blobs"] = self.blobs
        if self.displaced:
            value["displaced"] = True
        if self.payload_prefix:
            value["payloadPrefix"] = self.payload_prefix.hex()
        value |= {k: v for k, v in (("last", self.last), ("since", self.since_ms)) if v}
        if handled is not None:
            value["handled"] = [each.hex() for each in handled]
        return value
