"""Whose block announcements a relay accepts."""

from collections.abc import Callable
from functools import lru_cache, partial
from typing import Final

from luxrelay.gossip import PeerId
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.gossip.roles import proves_validator
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.mesh.catch_up.listed_peers import listed_peers
from luxrelay.node.net.addresses import peer_id_from_text
from luxrelay.node.net.hello import Hello

_PROOFS_MAX: Final = 256
_ED25519_FIELD_BYTES: Final = 33


class Proposers:
    """The validators whose blocks are trusted; thread-safe. ``hello_of`` returns a peer's hello."""

    def __init__(self, config: NodeConfig, hello_of: Callable[[PeerId], Hello | None]) -> None:
        keys = config.peering.validators
        self._only = frozenset(map(peer_id_from_text, config.following.block_proposers))
        self._everybody = not keys
        self._named = listed_peers(config).union(
            peer_id_of(each[1:]) for each in keys if len(each) == _ED25519_FIELD_BYTES
        )
        self._hello_of = hello_of
        self._proves = lru_cache(_PROOFS_MAX)(partial(proves_validator, validators=keys))

    def trusts(self, proposer: bytes, peer: bytes) -> bool:
        """Return whether to accept what a proposer has signed and a connected peer has brought."""
        if self._only:
            return proposer in self._only
        if self._everybody or self._is_known(PeerId(proposer)):
            return True
        # A validator's proof reaches only its neighbours, so the others rely on their check.
        hello = self._hello_of(PeerId(peer))
        return hello is not None and hello.checks_blocks and self._is_known(PeerId(peer))

    def _is_known(self, peer: PeerId) -> bool:
        if peer in self._named:
            return True
        hello = self._hello_of(peer)
        return hello is not None and self._proves(peer, hello.proof)
