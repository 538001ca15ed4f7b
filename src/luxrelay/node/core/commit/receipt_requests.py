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


class ToSign(NamedTuple):
    """The storage receipt that one request wants signed."""

    nonce: bytes
    ids: Sequence[ContentId]
    """Empty if this relay is not asked."""
    shared: bool
    """Whether its client verifies a path."""


class Signed(NamedTuple):
    """A relay's answer to the receipt requests of a commit."""

    held: bytes
    """Has a byte for each receipt request, which is 1 if all its messages are synced."""
    signatures: Sequence[bytes]
    """One for each tree."""


class _Tree(NamedTuple):
    root: bytes
    receipt_requests: Sequence[int]
    proofs: ProofTree | None


class ReceiptDigests:
    """The digests that are signed for some requests; ``seed`` hides them from each other."""

    def __init__(self, seed: bytes, receipt_requests: Sequence[ToSign]) -> None:
        self.seed, self.receipt_requests = seed, receipt_requests
        self._trees: dict[bytes, list[_Tree]] = {}

    def trees(self, held: bytes) -> list[_Tree]:
        """Return what a relay signs that holds these requests; usually all relays hold the same."""
        if (trees := self._trees.get(held)) is None:
            trees = self._trees[held] = self._build(held)
        return trees

    def _build(self, held: bytes) -> list[_Tree]:
        receipt_requests = self.receipt_requests
        leaves = {
            at: statement(x.nonce, x.ids) for at, x in enumerate(receipt_requests) if held[at]
        }
        trees = [
            _Tree(leaf, [at], None)
            for at, leaf in leaves.items()
            if not receipt_requests[at].shared
        ]
        shared = [at for at in leaves if receipt_requests[at].shared]
        for first in range(0, len(shared), LEAVES_MAX):
            part = shared[first : first + LEAVES_MAX]
            # No two trees may share a salt, because a client learns its own.
            tree = ProofTree([leaves[at] for at in part], self.seed + first.to_bytes(4) + held)
            trees.append(_Tree(tree.root, part, tree))
        return trees


@dataclass(slots=True, eq=False)
class ReceiptRequest:
    """One request for replicas; the thread of its commit has it first, and then the loop."""

    nonce: bytes
    shared: bool
    counted: Collection[str]
    """The relays whose receipts count."""
    changed: Callable[[ReceiptRequest], None]
    """Called on the loop when a link has answered, or will not."""
    ids: Sequence[ContentId] = ()
    receipts: dict[str, StorageReceipt] = field(default_factory=dict)
    awaited: set[str] = field(default_factory=set)
    """The peers whose links carry it, and have not answered."""
    over: bool = False
    lacking: int = 1
    """How many more peers have to sign for it."""


class ReceiptRequests:
    """The receipt requests whose messages one commit has all stored as new."""

    def __init__(self, receipt_requests: Sequence[ReceiptRequest], seed: bytes) -> None:
        self.receipt_requests = receipt_requests
        self.statements = ReceiptDigests(
            seed, [ToSign(x.nonce, x.ids, x.shared) for x in receipt_requests]
        )

    @property
    def over(self) -> bool:
        """Whether no request waits any more."""
        return all(each.over for each in self.receipt_requests)

    @property
    def has_enough_peers(self) -> bool:
        """Whether no request needs the receipt of a further peer."""
        return all(each.over or each.lacking <= 0 for each in self.receipt_requests)

    def can_spare(self, relay: str) -> bool:
        """Return whether the other peers' links are expected to bring enough receipts."""
        return all(
            each.over or len(each.awaited - {relay}) >= each.lacking
            for each in self.receipt_requests
        )

    def add(self, relay: str, signed: Signed) -> None:
        """Give each receipt request its receipt of a relay."""
        for tree, signature in zip(
            self.statements.trees(signed.held), signed.signatures, strict=True
        ):
            for leaf, at in enumerate(tree.receipt_requests):
                if (
                    not (receipt_request := self.receipt_requests[at]).over
                    and relay in receipt_request.counted
                ):
                    receipt_request.receipts[relay] = StorageReceipt(
                        relay=relay,
                        messages=tuple(range(len(receipt_request.ids))),
                        signature=signature,
                        path=b"" if tree.proofs is None else tree.proofs.path(leaf),
                    )

    def answered(self, relay: str, signed: Signed | None) -> None:
        """Take a peer's unverified answer, or None if its link gives none; on the loop."""
        if self.over:  # the answer of the slower peer is not even verified
            return
        if signed is not None and self._is_valid(relay, signed):
            self.add(relay, signed)
        for receipt_request in self.receipt_requests:
            if relay in receipt_request.awaited:
                receipt_request.awaited.remove(relay)
                receipt_request.lacking -= relay in receipt_request.receipts
                receipt_request.changed(receipt_request)

    def _is_valid(self, relay: str, signed: Signed) -> bool:
        if len(signed.held) != len(self.receipt_requests):
            return False
        trees = self.statements.trees(signed.held)
        return len(trees) == len(signed.signatures) and all(
            is_signed(relay, tree.root, signature)
            for tree, signature in zip(trees, signed.signatures, strict=True)
        )
