"""A block announcement as applications see it (LP-6420 §3.3)."""

import struct
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Self

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus import SignatureScheme, VerifyKey
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.proofs.storage_receipt import _PEER_ID_PREFIX, SIGNATURE_BYTES, peer_key
from luxrelay.errors import LuxRelayError

STATES: Final = ("proposed", "finalized")
RECENT_MAX: Final = 1024
"""Announcements that a relay keeps, and replays to a new subscription."""
_ENVELOPE_START: Final = b"lux.relay.v1\x00\x01\x03"
"""The signature's tag, the envelope's version and its type."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Block:
    """A validator's signed statement about a block; repeats of it compare equal."""

    state: str
    """``proposed`` or ``finalized``."""
    height: int
    """The block's height."""
    hash: bytes
    """The block's hash, 32 bytes. Relays do not interpret it."""
    proposer: str
    """The peer id of the validator's relay, which signed."""
    network: str
    """The network for which it was signed."""
    timestamp_ms: int = field(compare=False)
    """When it was signed, Unix milliseconds."""
    signature: bytes = field(compare=False, repr=False)
    """The signature of its gossip envelope."""

    @classmethod
    def of(cls, value: Mapping[str, Any]) -> Self:
        """Return the block of a JSON event."""
        return cls(
            state=str(value["state"]),
            height=int(value["height"]),
            hash=from_hex(value["hash"], HASH_BYTES),
            proposer=str(value["proposer"]),
            network=str(value["network"]),
            timestamp_ms=int(value["timestamp"]),
            signature=from_hex(value["signature"], SIGNATURE_BYTES),
        )

    def to_json(self) -> dict[str, Any]:
        """Return its JSON event."""
        return {
            "type": "block",
            "state": self.state,
            "height": self.height,
            "hash": to_hex(self.hash),
            "proposer": self.proposer,
            "network": self.network,
            "timestamp": self.timestamp_ms,
            "signature": to_hex(self.signature),
        }

    def verify(self) -> bool:
        """Return whether the proposer has signed every field."""
        # The envelope is rebuilt here because clients are installed without `luxrelay.gossip`.
        try:
            key = peer_key(self.proposer)
            peer = _PEER_ID_PREFIX + key
            topic = f"/lux/{self.network}/relay/blocks/{self.state}".encode()
            payload = self.hash + struct.pack(
                ">QH38sQ", self.height, len(peer), peer, self.timestamp_ms
            )
            signed = len(topic).to_bytes(2) + topic + len(payload).to_bytes(4) + payload
            signer = VerifyKey.from_field(bytes([SignatureScheme.ED25519]) + key)
        except ValueError, OverflowError, struct.error, LuxRelayError:
            return False
        return signer.verify(_ENVELOPE_START + signed, self.signature)
