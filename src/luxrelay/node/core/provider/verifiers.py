"""The checks of fee kinds 2 to 4 that need no provider: signatures, paths and the price."""

import hashlib
from collections.abc import Collection
from dataclasses import replace
from typing import Final

from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.fees.fee import FeeKind, FeeProof, OnChain
from luxrelay.bus.fees.fee_verifiers import (
    ChannelTerms,
    FeeVerifier,
    StakeVerifier,
    StateChannelVerifier,
)
from luxrelay.bus.fees.quota import Charge
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.policy import MAX_U256
from luxrelay.bus.verdict import ACCEPTED, Verdict
from luxrelay.node.core.provider.config import ProviderConfig


class _DeferringVerifier:
    """Says yes to the rules, which would REJECT a no; `ProviderChecks` decides after them."""

    def holds(self, *_: object, **__: object) -> bool:
        return True

    matches = known = holds

    def terms(self, *_: object, **__: object) -> ChannelTerms:
        return ChannelTerms(MAX_U256, MAX_U64)


DEFERRED: Final = _DeferringVerifier()


class _PaymentVerifier:
    """Treats a payment as credit, so that a provider need not track which messages it has paid."""

    def __init__(self, price: int) -> None:
        self._price = price

    def form(self, *_: object, **__: object) -> Verdict:
        return ACCEPTED

    prove = form

    def charge(self, proof: FeeProof, header: MsgHeader) -> Charge:
        assert isinstance(proof.body, OnChain)
        # Without the amount, or claiming a part of a payment would open another account. Without
        # the payer too: a log entry is one payment, for whomever the provider confirms it.
        log_entry = replace(proof.body, amount=0).encode()
        return Charge(
            account=hashlib.sha3_256(b"lux.payment.v1" + log_entry).digest(),
            message=header.content_id,
            messages_limit=MAX_U64,
            units_limit=proof.body.amount,
            units=self._price,
            expires_ms=MAX_U64,
        )


class _ChannelVerifier(StateChannelVerifier):
    """Gives each payer its own account, because a channel id is unique only for one address."""

    def charge(self, proof: FeeProof, header: MsgHeader) -> Charge:
        charge, payer = super().charge(proof, header), proof.payer_address
        assert charge is not None  # `DEFERRED` has terms for every channel
        assert payer is not None  # its signature is verified
        name = b"lux.channel.payer.v1" + payer + charge.account
        return replace(charge, account=hashlib.sha3_256(name).digest())


def verifiers_of(
    network: str, config: ProviderConfig, methods: Collection[str]
) -> dict[FeeKind, FeeVerifier]:
    """Return a verifier for each fee kind that a provider with these methods can confirm."""
    every: dict[str, tuple[FeeKind, FeeVerifier]] = {
        "paid": (FeeKind.ON_CHAIN, _PaymentVerifier(config.price)),
        "channel": (FeeKind.STATE_CHANNEL, _ChannelVerifier(network, DEFERRED, config.price)),
        "is_stake_root": (FeeKind.STAKE, StakeVerifier(DEFERRED, config.stake_min)),
    }
    return dict(entry for method, entry in every.items() if method in methods)
