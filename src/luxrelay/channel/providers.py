"""Interfaces through which an application supplies rate quotas and rate limit proofs."""

from dataclasses import dataclass
from typing import Protocol, runtime_checkable


@dataclass(frozen=True, slots=True)
class Quota:
    """The number of messages that may be sent in an epoch."""

    epoch: int
    """Number of the epoch."""
    limit: int
    """Messages in it."""
    ends_ms: int
    """When the next one begins, Unix milliseconds."""


@runtime_checkable
class QuotaProvider(Protocol):
    """Says how much may leave; the configuration stays the upper bound."""

    def quota(self, now_ms: int) -> Quota:
        """Return the quota in force; must not block."""
        ...


@runtime_checkable
class ProofProvider(Protocol):
    """Makes and checks rate limit proofs.

    A channel's nonces repeat, and with RLN two proofs with one nonce in an epoch reveal the secret.
    Each channel counts from 0 by itself, and counts again after a restart without saved state.
    So an RLN prover must keep one durable counter for its membership, and ignore ``nonce``.
    """

    def prove(self, payload: bytes, epoch: int, nonce: int) -> bytes:
        """Return a proof for the ``nonce``-th message of an epoch, from 0; must not block.

        The same ``epoch`` and ``nonce`` may come again with another payload; see the class.
        """
        ...

    def verify(self, payload: bytes, proof: bytes, now_ms: int) -> bool:
        """Return whether another participant's proof is valid; must not block."""
        ...
