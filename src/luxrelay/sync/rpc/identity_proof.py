"""How a relay proves its identity at another relay's sync port.

gRPC without client certificates shows only an address. So a relay that catches up adds a signature
of its identity key to each call, and the call is charged to that peer. The proof can be copied; it
grants no access, and counts only from the address of the peer's gossip connection. Relays that do
not know it ignore it.
"""

from functools import lru_cache
from typing import Final

import grpc

from luxrelay.bus.crypto.schemes import SignatureScheme
from luxrelay.bus.crypto.vouching import vouch, vouches, who_vouches
from luxrelay.bus.keys import SigningKey

IDENTITY_METADATA: Final = "luxrelay-identity-bin"
_TAG: Final = b"lux.relay.sync-caller.v1\x00"
_PROOF_BYTES: Final = 2 + 33 + 64
_PEER_ID_PREFIX: Final = bytes.fromhex("002408011220")
"""What libp2p puts before an Ed25519 key to make a peer id: an identity multihash of a protobuf."""
_CHECKED_MAX: Final = 1_024


def identity_proof(identity: SigningKey) -> bytes:
    """Return what a relay with this Ed25519 identity shows."""
    return vouch(identity, _TAG, b"")


def proven_peer(context: grpc.ServicerContext) -> bytes:
    """Return the peer id that a call proves; empty when it proves none."""
    for name, value in context.invocation_metadata() or ():
        if name == IDENTITY_METADATA and isinstance(value, bytes) and len(value) == _PROOF_BYTES:
            return _peer_of(value)
    return b""


@lru_cache(maxsize=_CHECKED_MAX)
def _peer_of(proof: bytes) -> bytes:
    key = who_vouches(proof)
    if key[:1] == bytes([SignatureScheme.ED25519]) and vouches(proof, _TAG, b"", {key}):
        return _PEER_ID_PREFIX + key[1:]
    return b""
