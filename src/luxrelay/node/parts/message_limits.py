"""Limits of messages before the store: rates, fees, finality."""

import time
from dataclasses import dataclass
from typing import Any

from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.commit.fees import FeeCollector
from luxrelay.node.core.commit.rates import NodeRates
from luxrelay.node.core.limits.meters import Meters
from luxrelay.node.core.provider.checks import ProviderChecks
from luxrelay.node.core.provider.verifiers import verifiers_of
from luxrelay.node.finality import FinalityFile
from luxrelay.node.store import RelayStore


@dataclass(frozen=True, slots=True, kw_only=True)
class MessageLimits:
    """The guards of one node."""

    rates: NodeRates
    fees: FeeCollector
    finality: FinalityFile | None
    """None leaves every message pending, since only consensus can finalize one."""
    store: RelayStore
    provider: ProviderChecks | None
    meters: Meters | None

    @property
    def charged_fees(self) -> FeeCollector | None:
        """`fees`, if any message can cost one."""
        return self.fees if self.fees.charges else None

    def public(self) -> dict[str, Any]:
        """Return what is taken of live messages now, as `/v1/limits` names it."""
        return {**self.rates.public(), **self.fees.public()}

    def learn_finality(self) -> None:
        """Read what is new of finality into the store; one thread at a time.

        Raises:
            StoreError: the store could not write; the next call goes on.

        """
        if self.finality is not None:
            self.finality.refresh()
            self.finality.hand_over(self.store.apply_finality)

    def upkeep(self, now_ms: int) -> None:
        """Forget the accounts that have ended.

        Args:
            now_ms: The wall clock, Unix milliseconds.

        Raises:
            StoreError: the store could not write; the next call goes on.

        """
        self.fees.forget(now_ms)


def make_guards(
    config: NodeConfig, store: RelayStore, provider: ProviderChecks | None, meters: Meters | None
) -> MessageLimits:
    """Return the guards that a configuration asks for; without ``meters`` no peer is trusted.

    Raises:
        ConfigError: the finality file cannot be read.
        NodeError: a quota's account in the store cannot be read.
        StoreError: the store could not take finality over.

    """
    finality = None
    if config.finality_file is not None:
        finality = FinalityFile(
            config.finality_file, config.network, config.finality_signers, store=store
        )
        finality.hand_over(store.apply_finality)
    verifiers = verifiers_of(config.network, config.provider, provider.lookups if provider else ())
    return MessageLimits(
        rates=NodeRates(
            config.limits,
            time.monotonic,
            lambda peer: meters is not None and meters.peers.is_named(peer),
        ),
        fees=FeeCollector(
            config.network,
            store.documents,
            issuers=config.prepaid_issuers,
            verifiers=verifiers,
            free_tier=config.free_tier,
        ),
        finality=finality,
        store=store,
        provider=provider,
        meters=meters,
    )
