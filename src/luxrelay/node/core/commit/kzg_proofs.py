"""Verifies the KZG proofs of a batch, each after charging the client or peer that sent it.

A proof costs as much as 20 to 200 signatures. The header's signer is not charged: no signature
covers the proofs, so anybody can attach wrong ones to another sender's header.

Source: LP-6411 §2.4; decision H2.
"""

import math
from collections.abc import Iterable, Iterator
from concurrent.futures import Executor
from typing import Final, Protocol

from luxrelay.base.limits.cost import Payer, Price
from luxrelay.base.limits.metering import PAYER
from luxrelay.bus import Code, Verdict, VerdictKind
from luxrelay.bus.crypto.kzg import polynomial_count
from luxrelay.bus.crypto.kzg_blob import has_proofs
from luxrelay.bus.header import check_wire_blob
from luxrelay.bus.verdict import ignore
from luxrelay.node.core.commit.batch import Batch, Origin

_OVER_BUDGET: Final = "the sender's CPU budget does not cover another KZG proof now"
_AFTER_FORGERY: Final = ignore(Code.RATE_LIMITED, "not checked: the page has a wrong KZG proof")


class ProofBudgets(Protocol):
    """CPU budgets; a call charges and returns 0, or returns the seconds until it could."""

    def take_from_client(self, payer: Payer, cost_us: float) -> float:
        """Charge a client."""

    def take_from_peer(self, peer: bytes, cost_us: float) -> float:
        """Charge a gossip peer."""


class KzgProofs:
    """The validator's check of KZG proofs; any thread may call it."""

    def __init__(self, pool: Executor, meters: ProofBudgets | None) -> None:
        """Verify in ``pool``; without ``meters`` nobody is charged."""
        self._pool = pool
        self._meters = meters

    def refusals(
        self, batch: Batch, rows: Iterable[int], origin: Origin
    ) -> Iterator[tuple[int, Verdict]]:
        """Yield those of ``rows`` that have a wrong proof or whose sender is over its budget."""
        if batch.proofs_checked:
            return
        forged = False
        for row in rows:
            header, blob = batch.headers[row], batch.blobs[row]
            if not has_proofs(header):
                continue
            if forged and origin is Origin.SYNC:  # history has no budget that would stop a forger
                yield row, _AFTER_FORGERY
            # A header without its blob pays for the check that follows the fetch.
            elif wait_s := self._charge(origin, batch.sources[row], header.blob_len):
                yield row, ignore(Code.RATE_LIMITED, _OVER_BUDGET, math.ceil(1000 * wait_s))
            elif blob is not None:
                # This thread's time is charged too: the caller would pay twice, and for the setup.
                verdict = self._pool.submit(check_wire_blob, header, blob).result()
                if not verdict.accepted:
                    forged |= verdict.kind is VerdictKind.REJECT
                    yield row, verdict

    def _charge(self, origin: Origin, peer: bytes, size: int) -> float:
        """Charge one check and return 0, or return the seconds until its payer is out of debt."""
        if (meters := self._meters) is None:
            return 0.0
        cost_us = Price.KZG * (1 + polynomial_count(size))
        if origin is Origin.GOSSIP:
            return meters.take_from_peer(peer, cost_us)
        if origin is Origin.CLIENT and (payer := PAYER.get()):
            return meters.take_from_client(payer, cost_us)
        return 0.0
