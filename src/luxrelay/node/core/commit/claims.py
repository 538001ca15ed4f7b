"""The requests for replicas that share a commit, and the few signatures that answer them all.

A relay signs the root of a `ProofTree` over the requests whose messages it has synced, and each
request gets its path. A client that cannot verify a path gets a signature of its own. The source of
the commit and each peer build the trees themselves, from the messages that they have.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from luxrelay.bus import ContentId
from luxrelay.bus.proofs.storage_proof import LEAVES_MAX, ProofTree
from luxrelay.bus.proofs.storage_receipt import StorageReceipt, is_signed, statement

SEED_BYTES: Final = 16


class Claimed(NamedTuple):
    """What one request wants signed."""

    nonce: bytes
    ids: Sequence[ContentId]
    """Empty if this relay is not asked."""
    shared: bool
    """Whether its client verifies a path."""


class Signed(NamedTuple):
    """A relay's answer to the claims of a commit."""

    held: bytes
    """For each claim, 1 if all its messages are synced."""
    signatures: Sequence[bytes]
    """One for each tree."""


class _Tree(NamedTuple):
    root: bytes
    claims: Sequence[int]
    proofs: ProofTree | None


class ClaimDigests:
    """The digests that are signed for some claims; ``seed`` hides the claims from each other."""

    def __init__(self, seed: bytes, claims: Sequence[Claimed]) -> None:
        self.seed, self.claims = seed, claims
        self._trees: dict[bytes, list[_Tree]] = {}

    def trees(self, held: bytes) -> list[_Tree]:
        """Return what a relay signs that holds these claims; usually all relays hold the same."""
        if (trees := self._trees.get(held)) is None:
            trees = self._trees[held] = self._build(held)
        return trees

    def _build(self, held: bytes) -> list[_Tree]:
        claims = self.claims
        leaves = {at: statement(x.nonce, x.ids) for at, x in enumerate(claims) if held[at]}
        trees = [_Tree(leaf, [at], None) for at, leaf in leaves.items() if not claims[at].shared]
        shared = [at for at in leaves if claims[at].shared]
        for first in range(0, len(shared), LEAVES_MAX):
            part = shared[first : first + LEAVES_MAX]
            # No two trees may share a salt, because a client learns its own.
            tree = ProofTree([leaves[at] for at in part], self.seed + first.to_bytes(4) + held)
            trees.append(_Tree(tree.root, part, tree))
        return trees


@dataclass(slots=True, eq=False)
class Claim:
    """One request for replicas; the thread of its commit has it first, and then the loop."""

    nonce: bytes
    shared: bool
    counted: Collection[str]
    """The relays whose receipts count."""
    changed: Callable[[Claim], None]
    """Called on the loop when a link has answered, or will not."""
    ids: Sequence[ContentId] = ()
    receipts: dict[str, StorageReceipt] = field(default_factory=dict)
    awaited: set[str] = field(default_factory=set)
    """The peers whose links carry it, and have not answered."""
    over: bool = False


class CommitClaims:
    """The claims whose messages one commit has all stored as new."""

    def __init__(self, claims: Sequence[Claim], seed: bytes) -> None:
        self.claims = claims
        self.statements = ClaimDigests(seed, [Claimed(x.nonce, x.ids, x.shared) for x in claims])

    @property
    def over(self) -> bool:
        """Whether no request waits any more."""
        return all(each.over for each in self.claims)

    def add(self, relay: str, signed: Signed) -> None:
        """Give each claim its receipt of a relay."""
        for tree, signature in zip(
            self.statements.trees(signed.held), signed.signatures, strict=True
        ):
            for leaf, at in enumerate(tree.claims):
                if not (claim := self.claims[at]).over and relay in claim.counted:
                    claim.receipts[relay] = StorageReceipt(
                        relay=relay,
                        messages=tuple(range(len(claim.ids))),
                        signature=signature,
                        path=b"" if tree.proofs is None else tree.proofs.path(leaf),
                    )

    def answered(self, relay: str, signed: Signed | None) -> None:
        """Take a peer's unverified answer, or None if its link gives none; on the loop."""
        if self.over:  # the answer of the slower peer is not even verified
            return
        if signed is not None and self._is_valid(relay, signed):
            self.add(relay, signed)
        for claim in self.claims:
            if relay in claim.awaited:
                claim.awaited.remove(relay)
                claim.changed(claim)

    def _is_valid(self, relay: str, signed: Signed) -> bool:
        if len(signed.held) != len(self.claims):
            return False
        trees = self.statements.trees(signed.held)
        return len(trees) == len(signed.signatures) and all(
            is_signed(relay, tree.root, signature)
            for tree, signature in zip(trees, signed.signatures, strict=True)
        )
